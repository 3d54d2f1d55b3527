"""Random requests: actd answers like etcd, and a cluster survives them while members are killed.

Each test runs a fixed seed or a new one.
`python -m tools.random_requests` and `python -m tools.chaos` run for any time.
"""

import os
from pathlib import Path

import pytest
from programs import need

from testing.chaos.cluster.target import etcd_binary
from testing.chaos.random_requests.comparison_with_etcd import compare, start_node_pair
from testing.chaos.random_requests.rpc_transports import command
from testing.chaos.run_phases import run
from testing.chaos.scenarios import SCENARIOS, Settings
from testing.launcher.cluster import Cluster

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]
NEW = int(os.environ["ACTD_RANDOM_SEEDS_FROM"])
STEPS = 300
SECONDS = 6.0


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, NEW], ids=["fixed", "new"])
def test_responses_equal_those_of_etcd(seed: int, tmp_path: Path) -> None:
    """A new node of actd and one of etcd get the same requests, and no process ends."""
    if etcd_binary() is None:
        need("etcd")
    with start_node_pair(tmp_path) as pair:
        found = compare(pair, seed, STEPS)
    assert found.difference is None, (
        f"{command(found.difference.step)}\n{found.difference}\nagain: python -m tools.random_requests --seed {seed}"
    )
    assert len(found.answers) > 20, found.answers


@pytest.mark.long
def test_members_survive_random_requests(tmp_path: Path) -> None:
    """Only killed processes end, every member serves at the end, and all stores are equal."""
    verdict = run(Settings(SCENARIOS["survival"], NEW, SECONDS), tmp_path)
    again = f"again: python -m tools.chaos --scenario survival --seed {NEW}"
    assert verdict.ok, "\n".join([*verdict.safety, *verdict.liveness, again])
    assert verdict.faults
    assert len(verdict.answers) > 20, verdict.answers


@pytest.mark.chaos
def test_run_ends_at_once_when_an_actor_ends_that_no_fault_has_killed(tmp_path: Path) -> None:
    def kill_applier(target: Cluster) -> None:
        target.processes_of("n1")["applier"].kill()

    verdict = run(Settings(SCENARIOS["survival"], 1, 3600.0), tmp_path, operate=kill_applier)
    assert "actor_died" in verdict.safety[0]

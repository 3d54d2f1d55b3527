"""Random requests: actd answers like etcd, and a cluster survives them while members are killed.

Each test runs a fixed seed or a new one; `python -m tools.random_requests` runs for any time.
"""

import os
from pathlib import Path

import pytest
from programs import need

from testing.chaos.cluster.target import etcd_binary
from testing.chaos.random_requests import survival_under_kills
from testing.chaos.random_requests.comparison_with_etcd import compare, start_node_pair
from testing.chaos.random_requests.survival_under_kills import command

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]
NEW = int(os.environ["ACTD_RANDOM_SEEDS_FROM"])
AGAIN = "again: python -m tools.random_requests --part {} --seed {}"
STEPS = 300
SECONDS = 15.0


@pytest.mark.parametrize("seed", [1, NEW], ids=["fixed", "new"])
def test_responses_equal_those_of_etcd(seed: int, tmp_path: Path) -> None:
    """A new node of actd and one of etcd get the same requests, and no process ends."""
    if etcd_binary() is None:
        need("etcd")
    with start_node_pair(tmp_path) as pair:
        found = compare(pair, seed, STEPS)
    assert found.difference is None, (
        f"{command(found.difference.step)}\n{found.difference}\n{AGAIN.format('comparison', seed)}"
    )
    assert len(found.answers) > 20, found.answers


def test_members_survive_random_requests(tmp_path: Path) -> None:
    """Only killed processes end, every member serves at the end, and all stores are equal."""
    verdict = survival_under_kills.run(NEW, SECONDS, tmp_path)
    assert not verdict.failures, "\n".join([*verdict.failures, *verdict.latest_requests, AGAIN.format("survival", NEW)])
    assert verdict.kills
    assert len(verdict.answers) > 20, verdict.answers

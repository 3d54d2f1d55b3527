"""All chaos scenarios, each with most clients on gRPC and on ZeroMQ; a seed selects a few for every test run."""

import contextlib
import json
import os
import random
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from clusters import ROOT

from testing.chaos.faults.table import CHANGE_MEMBERS
from testing.chaos.run_phases import run
from testing.chaos.scenarios import SCENARIOS, Settings
from testing.chaos.verdict.trends import TOLERANCES
from testing.chaos.verdict.verdict import TOO_SHORT, RunVerdict
from testing.chaos.workloads import soak
from testing.launcher.machine import cluster_slot
from testing.launcher.process import Process

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]
"""Long timeouts: runs wait for a cluster slot of the machine."""
SECONDS = 10.0
TRANSPORTS = ("grpc", "zmq")
RECORDED = [name for name, scenario in SCENARIOS.items() if scenario.is_recorded and scenario.faults]
ALL = [(name, transport) for name in RECORDED for transport in TRANSPORTS]
QUICK_SEED = int(os.environ.get("ACTD_CHAOS_SEED", "5"))
QUICK = random.Random(QUICK_SEED).sample([pair for pair in ALL if SCENARIOS[pair[0]].nodes == 3], 2)
"""The scenarios of a normal test run; `ACTD_CHAOS_SEED` selects others."""


def shown(verdict: RunVerdict) -> str:
    """Return everything that helps to understand a failure."""
    events = [f"{event.at_us / 1e6:8.1f} s {event.kind} {event.text}" for event in verdict.events]
    tails = [f"--- {name}\n{text[-4000:]}" for name, text in verdict.logs.items()]
    return "\n".join([*verdict.safety, *verdict.liveness, *events, str(verdict.host_pauses), *tails])


def mounting_is_allowed(directory: Path) -> bool:
    words = ["mount", "-t", "tmpfs", "-o", "size=65536", "actd-chaos", str(directory)]
    if subprocess.run(words, check=False, capture_output=True).returncode:
        return False
    subprocess.run(["umount", str(directory)], check=True)
    return True


def run_scenario(name: str, transport: str, seed: int, directory: Path) -> None:
    """Run a scenario; it must find no fault and have successful calls over both transports."""
    if SCENARIOS[name].small_disks and not mounting_is_allowed(directory):
        pytest.skip("small disks need the right to mount a tmpfs")
    verdict = run(Settings(SCENARIOS[name], seed, SECONDS, transport=transport), directory / "run")
    assert verdict.ok, shown(verdict)
    assert verdict.faults, "the scenario has injected no fault"
    outcomes = verdict.outcomes()
    assert all(outcomes[f"{each} ok"] for each in TRANSPORTS), outcomes


@pytest.mark.long
@pytest.mark.parametrize(("name", "transport"), QUICK)
def test_selected_scenario_finds_no_fault(name: str, transport: str, tmp_path: Path) -> None:
    run_scenario(name, transport, QUICK_SEED, tmp_path)


def test_parallel_runs_of_the_command_find_no_fault(tmp_path: Path) -> None:
    """Each run has a temporary directory of its own, and thereby its own slots, so that none waits for the other."""
    runs: dict[Path, Process] = {}
    with cluster_slot(), contextlib.ExitStack() as stack:
        for scenario in ("kill-all", "kill-in-partition"):
            own = tmp_path / scenario
            own.mkdir()
            options = [f"--scenario={scenario}", f"--seed={QUICK_SEED}", f"--minutes={SECONDS / 60}", f"--report={own}"]
            command = [sys.executable, "-m", "tools.chaos", *options]
            runs[own] = Process(command, own / "log", cwd=ROOT, environment=os.environ | {"TMPDIR": str(own)})
            stack.callback(runs[own].kill_tree)
        for own, process in runs.items():
            assert process.wait() == 0, process.log
            assert json.loads((own / "verdict.json").read_text())["faults"]


@pytest.mark.long
def test_cluster_shrinks_and_grows_without_losing_writes(tmp_path: Path) -> None:
    """Members are removed under load, the leader first, and added again: three, one, three."""
    scenario = replace(SCENARIOS["members"], nodes=3)
    verdict = run(Settings(scenario, QUICK_SEED, 5.0), tmp_path / "run")
    assert verdict.ok, shown(verdict)
    assert verdict.faults["shrink-and-grow"], "the members must change"


REPLACEMENTS = [(3, "replace-voter"), (3, "replace-learner"), *((5, name) for name in CHANGE_MEMBERS[1:])]
"""A cluster of three can only add the new member after it has removed the lost one."""


@pytest.mark.long
@pytest.mark.parametrize(
    ("nodes", "fault"),
    [pytest.param(*each, marks=[pytest.mark.chaos] * (each != REPLACEMENTS[0])) for each in REPLACEMENTS],
)
def test_lost_member_is_replaced_without_losing_writes(nodes: int, fault: str, tmp_path: Path) -> None:
    """A node is lost under load; a new one with an empty disk joins, catches up and becomes leader."""
    scenario = replace(SCENARIOS["replace-members"], nodes=nodes, faults=(fault,))
    verdict = run(Settings(scenario, QUICK_SEED, 5.0), tmp_path / "run")
    assert verdict.ok, shown(verdict)
    assert verdict.faults[fault], "a member must be replaced"


@pytest.mark.chaos
@pytest.mark.parametrize(("name", "transport"), ALL)
def test_every_scenario_finds_no_fault(name: str, transport: str, tmp_path: Path) -> None:
    run_scenario(name, transport, 1 + TRANSPORTS.index(transport), tmp_path)


@pytest.mark.chaos
def test_short_soak_measures_every_quantity_and_does_not_pass(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(soak, "SAMPLE_S", 1.0)
    monkeypatch.setattr(soak, "IDLE_CONNECTIONS", 90)
    verdict = run(Settings(SCENARIOS["soak"], 1, 6.0), tmp_path / "run")
    assert (verdict.safety, verdict.liveness) == ([], [TOO_SHORT]), shown(verdict)
    assert verdict.faults
    assert verdict.measurements.keys() == TOLERANCES.keys()

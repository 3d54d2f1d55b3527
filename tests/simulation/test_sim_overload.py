"""The mode for overload finds each defect that the product has had."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from plants_overload import DEFECTS

from testing.simulator.runs.overload import LOADS, WORKLOADS
from testing.simulator.runs.report import Report

ROOT = Path(__file__).parents[2]
pytestmark = pytest.mark.slow


def python(*arguments: str) -> str:
    """Return the output of a Python process."""
    environment = os.environ | {"PYTHONPATH": str(ROOT), "COLUMNS": "120"}
    command = [sys.executable, *arguments]
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.fail(done.stdout[-6000:] + done.stderr[-6000:])
    return done.stdout + done.stderr


def run_with(*workload_and_defect: str) -> Report:
    return Report.from_json(python("tests/simulation/plants_overload.py", *workload_and_defect))


@pytest.mark.long
@pytest.mark.parametrize(
    "workload",
    ["large puts through all members", "costly txns beside a slower follower", "slow txns through all members"],
)
def test_all_rules_hold_without_a_defect(workload: str) -> None:
    report = run_with(workload)
    assert report.failure is None, str(report.failure)
    assert sum(stage.refused_per_s - stage.goodput_per_s / 2 for stage in report.stages) > 0, "it was no overload"
    assert "txns" in workload or report.counts["log_snapshot_installed"]


@pytest.mark.long
@pytest.mark.parametrize("defect", DEFECTS)
def test_defect_breaks_its_rule(defect: str) -> None:
    failure, rule = run_with(DEFECTS[defect].workload, defect).failure, DEFECTS[defect].rule
    assert failure is not None, f"no rule detects {DEFECTS[defect].bug}"
    assert f"{rule}: " in str(failure)


@pytest.mark.long
def test_goodput_of_costly_txns_holds() -> None:
    seed = list(WORKLOADS).index("costly txns")
    output = python("-m", "tools.simulate", "--overload", "--seed", str(seed), "--nodes", "1")
    goodputs = {int(load): int(percent) for load, percent in re.findall(r"^ +(\d+)x +(\d+)%", output, re.MULTILINE)}
    assert tuple(goodputs) == LOADS
    # At 1x some 75 calls arrive at random, so the goodput shows their number. The run's own rule covers that stage.
    assert min(goodputs[load] for load in LOADS[1:]) >= 90

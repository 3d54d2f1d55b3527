"""The mode for overload finds each defect that the product has had, and shows the collapse that it still has."""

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
    """Return the output of a Python process. Its failure is no `AssertionError`, so `xfail` does not excuse it."""
    environment = os.environ | {"PYTHONPATH": str(ROOT), "COLUMNS": "120"}
    command = [sys.executable, *arguments]
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.fail(done.stdout[-6000:] + done.stderr[-6000:])
    return done.stdout + done.stderr


def run_with(defect: str) -> Report:
    return Report.from_json(python("tests/simulation/plants_overload.py", defect))


def test_large_puts_keep_goodput_and_backlogs_without_a_defect() -> None:
    report = run_with("none")
    assert report.failure is None, str(report.failure)
    assert not report.known_failures
    assert all(stage.refused_per_s > stage.goodput_per_s / 2 for stage in report.stages), "it was no overload"
    assert report.counts["log_snapshot_installed"]


@pytest.mark.parametrize("defect", DEFECTS)
def test_defect_breaks_its_rule(defect: str) -> None:
    failure, rule = run_with(defect).failure, DEFECTS[defect].rule
    assert failure is not None
    assert f"{rule}: " in str(failure)
    assert f"- {DEFECTS[defect].bug}: {rule}\n" in (ROOT / "docs" / "planted-bugs.md").read_text()


@pytest.mark.xfail(raises=AssertionError, reason="limits count calls and bytes, not time; see `is_known_to_fail`")
def test_goodput_of_costly_txns_holds() -> None:
    """When this passes, clear `is_known_to_fail` of each workload that holds now, and remove the mark."""
    seed = list(WORKLOADS).index("costly txns")
    output = python("-m", "tools.simulate", "--overload", "--seed", str(seed), "--nodes", "1")
    goodputs = {int(load): int(percent) for load, percent in re.findall(r"^ +(\d+)x +(\d+)%", output, re.MULTILINE)}
    if tuple(goodputs) != LOADS or (min(goodputs.values()) < 50 and "known failure in 1 of 1 seeds" not in output):
        pytest.fail(f"the command does not report its stages and their failure: {output}")
    assert "known failure in 1 of 1 seeds: goodput holds" not in output

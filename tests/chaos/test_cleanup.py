"""No process of a chaos run outlives it."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from clusters import ROOT, wait_until

from testing.chaos.run_phases import run
from testing.chaos.scenarios import SCENARIOS, Settings
from testing.launcher.machine import cluster_slot
from testing.launcher.process import send_signal

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]


def processes_in(directory: Path) -> list[psutil.Process]:
    """Return the processes that work in `directory` or below, as actors do, or name it in their command line."""
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):
            if str(directory) in " ".join([process.cwd(), *process.cmdline()]):
                found.append(process)
    return found


def is_alive(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


def test_killed_run_leaves_no_process(tmp_path: Path) -> None:
    """SIGKILL of the command while its nodes are suspended: all processes end within seconds."""
    command = [sys.executable, "-m", "tools.chaos", "--minutes=5", "--scenario=calm"]
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    with cluster_slot(), subprocess.Popen(command, cwd=ROOT, env=environment, stdout=subprocess.DEVNULL) as process:
        wait_until(lambda: len(processes_in(tmp_path)) >= 15, 60, "three launchers and their actors run")
        started = psutil.Process(process.pid).children(recursive=True)
        nodes = [each for each in started if each.name().startswith("actd: ")]
        send_signal(nodes, signal.SIGSTOP)
        # The kernel resumes an orphaned group only if it has stopped already, which takes a while on a busy machine.
        wait_until(lambda: all(not is_alive(each) or each.status() == psutil.STATUS_STOPPED for each in nodes), 20)
        process.send_signal(signal.SIGKILL)
        process.wait()
        wait_until(lambda: not any(map(is_alive, started)), 20, "no process is left")


def test_failed_run_leaves_no_process(tmp_path: Path) -> None:
    def give_up(line: str) -> None:
        raise RuntimeError(f"enough of {line}")

    with pytest.raises(RuntimeError, match="enough"):
        run(Settings(SCENARIOS["kill-nodes"], 1, 5.0), tmp_path / "run", give_up)
    assert not processes_in(tmp_path)

"""No process of a chaos run outlives it."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from clusters import ROOT, wait_until
from etcd_server import ETCD, need_etcd

from testing.chaos.cluster.actd_and_etcd_clusters import ActdTarget, EtcdTarget, await_leader
from testing.chaos.cluster.cluster_slots_and_ports import cluster_slot
from testing.chaos.cluster.process_cleanup import processes_in
from testing.chaos.run_phases import run
from testing.chaos.scenarios import SCENARIOS, Settings

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]


def test_killed_run_leaves_no_process(tmp_path: Path) -> None:
    """SIGKILL of the command while its supervisors are suspended: all processes end within seconds."""
    command = [sys.executable, "-m", "tools.chaos", "--minutes=5", "--scenario=calm"]
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    with cluster_slot(), subprocess.Popen(command, cwd=ROOT, env=environment, stdout=subprocess.DEVNULL) as process:
        wait_until(lambda: len(processes_in(tmp_path)) >= 15, 60, "three nodes run")
        for found in processes_in(tmp_path):
            if "supervisor" in " ".join(found.cmdline()):
                found.suspend()
        process.send_signal(signal.SIGKILL)
        process.wait()
        wait_until(lambda: not processes_in(tmp_path), 20, "no process is left")


def test_failed_run_leaves_no_process(tmp_path: Path) -> None:
    """An exception during a run ends its cluster."""

    def give_up(line: str) -> None:
        raise RuntimeError(f"enough of {line}")

    with pytest.raises(RuntimeError, match="enough"):
        run(Settings(SCENARIOS["kill-nodes"], 1, 5.0), tmp_path / "run", give_up)
    assert not processes_in(tmp_path)


def test_target_can_signal_kill_and_switch_each_node(tmp_path: Path) -> None:
    """Signals reach each process, a killed node can start again, and each node has its own fault switches."""
    with cluster_slot():
        target = ActdTarget(tmp_path / "run", 3, 1, {})
        try:
            target.start()
            await_leader(target, 60.0)
            assert {"launcher", "supervisor", *target.actors} <= set(target.processes("n1"))
            assert not target.signal("n1", "snapshot_receiver", signal.SIGKILL)
            target.kill("n1")
            assert not target.running("n1")
            assert target.processes("n1") == {}
            target.launch("n1")
            wait_until(lambda: target.status("n1") is not None, 60, "n1 answers again")
            target.switches("n2").set("disk_full", 1)
            assert target.switches("n1").get("disk_full") == 0
        finally:
            target.close()
    assert not processes_in(tmp_path)


def test_etcd_with_another_program_name_is_ended(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`go build` names it `server`."""
    need_etcd()
    (tmp_path / "server").symlink_to(ETCD or "")
    monkeypatch.setenv("ACTD_TEST_ETCD", str(tmp_path / "server"))
    target = EtcdTarget(tmp_path / "run", 1, 1)
    try:
        target.launch("n1")
        wait_until(lambda: target.processes("n1")["etcd"] in processes_in(tmp_path), 20, "the cleanup finds etcd")
    finally:
        target.kill("n1")
        target.close()

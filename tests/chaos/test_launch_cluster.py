"""The launcher starts and stops clusters, reports their state, refuses wrong starts, and leaves no process behind."""

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from clusters import (
    RESTART_GROUP,
    ROOT,
    STABLE_LEADER,
    Cluster,
    accessible_to_others,
    put_until_acknowledged,
    wait_until,
)

from actors.supervisor.data_dir import sockets_directory
from commands.inspect.show_store import open_read_only
from storage.mvcc.records import STATE_KEY, unpack_state

pytestmark = [pytest.mark.processes, pytest.mark.slow]
MakeCluster = Callable[..., Cluster]
REFUSED, FAILED = 2, 1


def refused(cluster: Cluster, *names: str, status: int = REFUSED, **options: Path) -> str:
    """Start a launcher that must exit with a failure; return its output."""
    launcher = cluster.launch(*names, **options)
    assert launcher.wait(60) == status, launcher.log
    return launcher.log


def write(cluster: Cluster, count: int, prefix: str = "k") -> None:
    """Put `count` keys; all of them are acknowledged on return."""
    with cluster.client() as client:
        for number in range(count):
            put_until_acknowledged(client, f"{prefix}/{number:04d}", f"value {number}")


def missing(cluster: Cluster, count: int, node: str, prefix: str = "k") -> list[str]:
    """Return the keys of `write` that a node does not have."""
    with cluster.client(node) as client:
        held = {pair.key.decode(): pair.value.decode() for pair in client.get_prefix(f"{prefix}/").pairs}
    return [f"{number}" for number in range(count) if held.get(f"{prefix}/{number:04d}") != f"value {number}"]


def run_sockets(cluster: Cluster) -> list[Path]:
    return [path for name in cluster.names for path in sockets_directory(cluster.data / name).glob("*")]


def flushed_index(cluster: Cluster, node: str) -> int:
    """Return the applied index that the store of a stopped node has on disk, without its log."""
    engine = open_read_only(cluster.data / node)
    try:
        return unpack_state(engine.get(STATE_KEY)).applied
    finally:
        engine.close()


def test_start_elects_leader_and_prints_cluster(
    make_cluster: MakeCluster, record_property: Callable[[str, object], None]
) -> None:
    """Three new nodes elect a leader that accepts a write; the launcher prints every node with role and addresses.

    The time is only recorded here, because other tests run on the machine; test_quiet_machine.py checks it.
    """
    cluster = make_cluster(raft=STABLE_LEADER)
    began = time.monotonic()
    launcher = cluster.launch()
    leader = cluster.await_leader()
    record_property("leader_after_s", round(time.monotonic() - began, 2))
    wait_until(lambda: "print(Client(" in launcher.log, 30, "the launcher reports that the cluster is up")
    output = launcher.log
    assert output.count("actd is up") == 1
    for name in cluster.names:
        [row] = [line.split() for line in output.splitlines() if line.startswith(name)]
        role = "leader" if name == leader else "follower"
        assert row == [name, f"{cluster.member(name):x}", role, cluster.client_address(name), cluster.zmq(name)]
    assert {"raft", "wal", "applier", "gateway", "supervisor"} == {
        title.split()[2] for title in cluster.processes() if title.startswith("actd: n1 ")
    }
    for name in cluster.names:
        supervisor = cluster.processes()[f"actd: {name} supervisor"]
        assert supervisor.num_threads() == 1, "a process that forks must not have threads"
    put, get = (line.strip() for line in output.partition("Try:")[2].splitlines() if line.startswith("  "))
    if shutil.which("etcdctl"):
        assert run_command(put) == "OK\n"
    else:
        with cluster.client() as client:
            client.put("greeting", "hello")
    assert "hello" in run_command(get)


def run_command(command: str) -> str:
    """Run a command from the launcher's output, with this Python interpreter as `python`."""
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    words = shlex.split(command)
    while "=" in words[0]:
        name, _, value = words.pop(0).partition("=")
        environment[name] = value
    done = subprocess.run(words, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=60, check=True)
    return done.stdout


def test_nodes_stop_cleanly_after_launcher_is_killed(cluster: Cluster) -> None:
    """No process and no socket is left, and the next start finds all data."""
    assert len(cluster.processes()) == 3 * 5
    write(cluster, 20)
    cluster.launchers[0].send_signal(signal.SIGKILL)
    cluster.launchers[0].wait(60)
    wait_until(lambda: not cluster.all_processes(), 30, "no process is left")
    assert not run_sockets(cluster)
    cluster.start()
    assert not missing(cluster, 20, "n1")


def test_second_launch_of_running_cluster_is_refused(make_cluster: MakeCluster) -> None:
    """The ports are in use; with other ports, the data directories are. The running cluster is not affected."""
    cluster, other = make_cluster(), make_cluster()
    cluster.start()
    before = {title: process.pid for title, process in cluster.processes().items()}
    text = refused(cluster)
    assert f"n1: client address {cluster.client_address('n1')}: Address already in use" in text
    text = refused(other, data=cluster.data, status=FAILED)
    for name in cluster.names:
        assert f"actd: {name} stopped: {cluster.data / name}: in use by another running node; stop that one" in text
    write(cluster, 10)
    assert {title: process.pid for title, process in cluster.processes().items()} == before


@pytest.mark.parametrize("key", ["client", "peer", "zmq"])
def test_port_in_use_is_refused(make_cluster: MakeCluster, key: str) -> None:
    cluster = make_cluster()
    port = cluster.ports["n2"][("client", "peer", "zmq").index(key)]
    with socket.create_server(("127.0.0.1", port)):
        text = refused(cluster)
    assert text.startswith(f"actd: n2: {key} address 127.0.0.1:{port}: Address already in use; stop what listens there")
    assert not cluster.data.exists()


def test_sigterm_stops_cleanly(cluster: Cluster) -> None:
    """SIGTERM ends a cluster with status 0: all applied entries are flushed, no process and no socket is left."""
    write(cluster, 20)
    applied: dict[str, int] = {}
    for name in cluster.names:
        with cluster.client(name) as client:
            client.get("k/0019")
            applied[name] = client.status().raft_applied_index
    assert run_sockets(cluster)
    assert cluster.stop() == [0]
    assert not cluster.all_processes()
    assert not run_sockets(cluster)
    for name in cluster.names:
        assert flushed_index(cluster, name) >= applied[name] > 20
    assert "actor_killed" not in cluster.log, "all actors have stopped without a SIGKILL"


def test_ctrl_c_stops_cleanly(make_cluster: MakeCluster) -> None:
    """SIGINT to the process group, as from a terminal, stops the cluster cleanly and without a traceback."""
    cluster = make_cluster(nodes=1)
    cluster.start()
    os.killpg(cluster.launchers[0].pid, signal.SIGINT)
    assert cluster.launchers[0].wait(60) == 0
    assert not cluster.all_processes()
    assert not run_sockets(cluster)
    assert "Traceback" not in cluster.log


def test_nodes_with_separate_launchers_form_a_cluster(make_cluster: MakeCluster) -> None:
    """Two of three nodes serve, and the third can start later."""
    cluster = make_cluster()
    cluster.launch("n1")
    cluster.start("n3")
    assert cluster.pid("supervisor", "n2") is None
    write(cluster, 20)
    cluster.launch("n2")
    cluster.await_serving("n2")
    assert not missing(cluster, 20, "n2")


def test_actor_that_always_dies_stops_its_node_with_a_reason(make_cluster: MakeCluster) -> None:
    """After `max_restarts` the node stops, and the launcher prints the reason and fails. All log lines are JSON."""
    cluster = make_cluster(nodes=1, supervision={"max_restarts": 2, "max_backoff_ms": 200})
    launcher = cluster.launch(options=("--log-format", "json", "--log-level", "info"))
    cluster.await_leader()

    def killed_until_it_ended() -> bool:
        pid = cluster.pid("wal", "n1")
        if pid is not None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return launcher.poll() is not None

    wait_until(killed_until_it_ended, 60, "the node gives up")
    assert launcher.wait(30) == FAILED
    assert not cluster.all_processes()
    assert not run_sockets(cluster)
    lines = launcher.log.splitlines()
    assert "actd: n1 stopped: wal died 3 times in a row, last: killed by signal 9" in lines[-1]
    events = [json.loads(line) for line in lines if line.startswith("{")]
    assert {"actor_died", "node_failed", "raft_started"} <= {event["event"] for event in events}
    for event in events:
        assert re.fullmatch(r"[a-z]+(_[a-z]+)+", event["event"]), event
        assert event["node"] == "n1"
        assert {"actor", "level", "timestamp"} <= set(event)


def test_other_users_cannot_read_data_of_a_node(make_cluster: MakeCluster) -> None:
    """This holds for any umask, and for an existing directory that everybody can read."""
    cluster = make_cluster(nodes=1, raft={"snapshot_count": 50, "snapshot_catchup_entries": 10})
    data = cluster.data / "n1"
    data.mkdir(parents=True, mode=0o755)
    cluster.launch(prefix=("sh", "-c", 'umask 0; exec "$@"', "sh"))
    cluster.await_leader()
    write(cluster, 100)
    wait_until(lambda: "log_cut" in cluster.log, 30, "the log was cut: the store was flushed")
    assert accessible_to_others(data) == []
    for actor in RESTART_GROUP:
        status = Path(f"/proc/{cluster.pid(actor, 'n1')}/status").read_text()
        assert re.search(r"^Umask:\t0077$", status, re.MULTILINE), "new files are not readable for others"


def test_log_level_warning_prints_nothing_for_a_normal_start(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(nodes=1)
    launcher = cluster.launch(options=("--log-level", "warning"))
    cluster.await_leader()
    wait_until(lambda: "print(Client(" in launcher.log, 30, "the launcher reports that the cluster is up")
    assert launcher.log.startswith("actd is up")

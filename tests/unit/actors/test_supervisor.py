"""The supervisor with simple actors in real processes: start, restart, notifications, stop and failure."""

import contextlib
import json
import os
import resource
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from datetime import datetime
from itertools import pairwise
from pathlib import Path
from typing import Any

import psutil
import pytest
from clusters import wait_until
from tiny_node import SECRET

from actors.supervisor.data_dir import DataDirectory, sockets_directory
from config.cluster import ClusterConfig

pytestmark = pytest.mark.processes
RESTART_GROUP = ("wal", "applier", "raft")
Line = dict[str, Any]


class Node:
    """A supervisor in its own process, and the journal of its actors."""

    def __init__(self, path: Path, behaviour: dict[str, str], supervision: dict[str, int]) -> None:
        node = {"name": "n1", "client": "127.0.0.1:1", "peer": "127.0.0.1:2", "zmq": "127.0.0.1:3"}
        times = {"max_restarts": 5, "initial_backoff_ms": 10, "max_backoff_ms": 100, "watchdog_timeout_ms": 60_000}
        self.config = ClusterConfig.model_validate({"nodes": [node], "supervision": {**times, **supervision}})
        path.mkdir()
        self.path = path / "n1"
        self._log = path / "log"
        program = str(Path(__file__).with_name("tiny_node.py"))
        arguments = [sys.executable, program, str(self.path), self.config.model_dump_json(), json.dumps(behaviour)]
        with self._log.open("wb") as log:
            self.supervisor = subprocess.Popen(arguments, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    @property
    def log(self) -> list[Line]:
        return [json.loads(line) for line in self.text.splitlines() if line.startswith("{")]

    @property
    def text(self) -> str:
        return self._log.read_text()

    @property
    def journal(self) -> list[Line]:
        with contextlib.suppress(FileNotFoundError):
            return [json.loads(line) for line in (self.path / "journal").read_text().splitlines()]
        return []

    def starts(self, role: str) -> list[Line]:
        return [line for line in self.journal if line["role"] == role and line["event"] == "started"]

    def received(self, role: str, kind: str) -> list[Line]:
        return [line for line in self.journal if line["role"] == role and line.get("kind") == kind]

    def await_starts(self, **starts_by_role: int) -> None:
        """Wait until each actor has started the given number of times."""
        for role, count in starts_by_role.items():
            wait_until(lambda role=role, count=count: len(self.starts(role)) >= count, 20, f"{role} started {count} x")

    def await_up(self) -> None:
        """Wait until all actors have started."""
        self.await_starts(wal=1, applier=1, raft=1, gateway=1)

    def pid(self, role: str) -> int:
        """Return the pid of an actor's latest process."""
        pid = self.starts(role)[-1]["pid"]
        assert isinstance(pid, int)
        return pid

    def pids(self) -> list[int]:
        return [line["pid"] for line in self.journal if line["event"] == "started"]

    def stop(self) -> int:
        """Send SIGTERM and return the exit status."""
        self.supervisor.terminate()
        return self.supervisor.wait(30)

    def close(self) -> None:
        with contextlib.suppress(psutil.NoSuchProcess):
            for process in psutil.Process(self.supervisor.pid).children(recursive=True):
                process.kill()
        self.supervisor.kill()
        self.supervisor.wait(10)


MakeNode = Callable[..., Node]


@pytest.fixture
def make_node(tmp_path: Path) -> Iterator[MakeNode]:
    """Starts nodes, such as `make_node({"raft": "crash"}, max_restarts=2)`, and kills them after the test."""
    made: list[Node] = []

    def make(behaviour: dict[str, str] | None = None, **supervision: int) -> Node:
        made.append(Node(tmp_path / str(len(made)), behaviour or {}, supervision))
        return made[-1]

    yield make
    for node in made:
        node.close()


def test_actors_start_with_incarnations_siblings_and_titles(make_node: MakeNode) -> None:
    """Raft, wal and applier share incarnation 1; the gateway has 2."""
    node = make_node()
    node.await_up()
    wait_until(lambda: node.received("raft", "ActorStarted"), 10, "raft is notified of the gateway")
    assert {role: node.starts(role)[0]["incarnation"] for role in (*RESTART_GROUP, "gateway")} == {
        "wal": 1, "applier": 1, "raft": 1, "gateway": 2,
    }  # fmt: skip
    assert node.starts("gateway")[0]["siblings"] == {"wal": 1, "applier": 1, "raft": 1}
    assert node.starts("raft")[0]["siblings"] == {"wal": 1, "applier": 1}
    assert node.received("raft", "ActorStarted")[0]["message"] == {"actor": "gateway", "incarnation": 2}
    assert psutil.Process(node.pid("wal")).cmdline()[0] == "actd: n1 wal"
    assert psutil.Process(node.supervisor.pid).cmdline()[0] == "actd: n1 supervisor"


def test_what_raft_says_before_it_is_killed_with_its_group_is_remembered(make_node: MakeNode) -> None:
    """The supervisor learns of the death of wal first, and kills raft with a message unread."""
    node = make_node({"raft": "late"})
    node.await_starts(wal=1, applier=1, gateway=1)
    node.supervisor.send_signal(signal.SIGSTOP)
    wal, release = psutil.Process(node.pid("wal")), node.path / "release"
    wal.kill()
    release.touch()
    wait_until(lambda: not release.exists() and wal.status() == psutil.STATUS_ZOMBIE, 10, "raft has sent its message")
    node.supervisor.send_signal(signal.SIGCONT)
    node.await_starts(wal=2)
    wait_until(lambda: any(line["incarnation"] > 1 for line in node.starts("raft")), 10, "raft starts again")
    assert node.starts("raft")[-1]["memory"]["withdrawn_for"] == 7


def test_open_files_limit_is_raised_to_the_hard_limit(make_node: MakeNode) -> None:
    """The default soft limit is often lower than the number of clients."""
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(512, hard_limit), hard_limit))
    try:
        node = make_node()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft_limit, hard_limit))
    node.await_up()
    assert resource.prlimit(node.pid("gateway"), resource.RLIMIT_NOFILE) == (hard_limit, hard_limit)


def test_sigterm_stops_gateway_then_raft_then_wal_and_applier(make_node: MakeNode) -> None:
    """The exit status is 0, and no process or socket file remains."""
    node = make_node()
    node.await_up()
    sockets = sockets_directory(node.path)
    assert len(list(sockets.iterdir())) == 4
    assert all(path.is_file() or path.is_dir() for path in node.path.rglob("*")), "the data directory can be copied"
    assert node.stop() == 0
    stopped = [line["role"] for line in node.journal if line.get("kind") == "StopActor"]
    assert stopped[:2] == ["gateway", "raft"]
    assert sorted(stopped[2:]) == ["applier", "wal"]
    assert not any(psutil.pid_exists(pid) for pid in node.pids())
    assert not sockets.exists()
    again = DataDirectory(node.path, node.config, "n1")
    again.open()
    assert again.next_incarnation() >= 3
    again.close()


@pytest.mark.parametrize("victim", ["raft", "gateway"])
def test_actor_that_dies_after_the_sockets_were_deleted_restarts_all(make_node: MakeNode, victim: str) -> None:
    node = make_node()
    node.await_up()
    shutil.rmtree(sockets_directory(node.path))
    os.kill(node.pid(victim), signal.SIGKILL)
    node.await_starts(wal=2, applier=2, raft=2, gateway=2)
    assert node.stop() == 0


@pytest.mark.parametrize("victim", RESTART_GROUP)
def test_killed_actor_restarts_wal_applier_and_raft_together(make_node: MakeNode, victim: str) -> None:
    """All three have ended before the next incarnation starts. The gateway continues."""
    node = make_node()
    node.await_up()
    old = {role: node.pid(role) for role in (*RESTART_GROUP, "gateway")}
    os.kill(old[victim], signal.SIGKILL)
    node.await_starts(wal=2, applier=2, raft=2)
    for role in RESTART_GROUP:
        assert node.starts(role)[1]["incarnation"] == 3
        assert node.starts(role)[1]["running_earlier"] == [], "a process of the previous incarnation still ran"
        assert node.starts(role)[1]["siblings"]["gateway"] == 2
    assert node.pid("gateway") == old["gateway"]
    wait_until(lambda: len(node.received("gateway", "ActorStarted")) == 3, 10, "the gateway is notified of all three")
    assert {line["message"]["incarnation"] for line in node.received("gateway", "ActorStarted")} == {3}
    sockets = sockets_directory(node.path)
    wait_until(
        lambda: sorted(path.name for path in sockets.iterdir()) == ["applier.3", "gateway.2", "raft.3", "wal.3"],
        10,
        "old socket files are removed",
    )
    assert [line["reason"] for line in node.log if line["event"] == "actor_died"] == ["killed by signal 9"]


def test_killed_gateway_is_restarted_alone(make_node: MakeNode) -> None:
    node = make_node({"gateway": "greet"})
    node.await_up()
    wait_until(lambda: node.received("raft", "LogCut"), 10, "raft receives from the first gateway")
    before = {role: node.pid(role) for role in RESTART_GROUP}
    os.kill(node.pid("gateway"), signal.SIGKILL)
    node.await_starts(gateway=2)
    wait_until(lambda: len(node.received("raft", "LogCut")) == 2, 10, "raft receives from the new gateway")
    assert {role: node.pid(role) for role in RESTART_GROUP} == before
    assert node.starts("gateway")[1]["incarnation"] == 3
    for role in RESTART_GROUP:
        wait_until(lambda role=role: len(node.received(role, "ActorStarted")) == 2, 10, f"{role} is notified")
    kinds = [line["kind"] for line in node.journal if line["role"] == "raft" and line["event"] == "received"]
    assert kinds == ["ActorStarted", "LogCut"] * 2, "the notification comes first"


def test_node_fails_after_max_restarts(make_node: MakeNode) -> None:
    node = make_node({"applier": "crash"}, max_restarts=2)
    assert node.supervisor.wait(30) == 1
    assert len(node.starts("applier")) == 3
    assert "supervisor_failed" not in [line["event"] for line in node.log]
    [failed] = [line for line in node.log if line["event"] == "node_failed"]
    assert failed["reason"] == "applier died 3 times in a row, last: ValueError: test failure"
    assert '"exception"' in node.text
    assert SECRET not in node.text
    assert not any(psutil.pid_exists(pid) for pid in node.pids())


def test_restart_pause_doubles_up_to_its_limit(make_node: MakeNode) -> None:
    """A node that fails repeatedly does not keep the machine busy."""
    node = make_node({"applier": "crash"}, max_restarts=4, initial_backoff_ms=100, max_backoff_ms=300)
    assert node.supervisor.wait(30) == 1
    deaths = [datetime.fromisoformat(line["timestamp"]) for line in node.log if line["event"] == "actor_died"]
    gaps_s = [(later - earlier).total_seconds() for earlier, later in pairwise(deaths)]
    assert len(gaps_s) == 4
    for gap_s, least_s in zip(gaps_s, (0.1, 0.2, 0.3, 0.3), strict=True):
        assert gap_s >= least_s


def test_exception_before_the_actor_loop_is_reported(make_node: MakeNode) -> None:
    """The reason contains the error text, not only an exit status."""
    node = make_node({"gateway": "broken"}, max_restarts=1)
    assert node.supervisor.wait(30) == 1
    [failed] = [line for line in node.log if line["event"] == "node_failed"]
    assert failed["reason"].endswith("last: OSError: [Errno 98] Address already in use: '127.0.0.1:1'")
    assert '"exception"' in node.text
    assert SECRET not in node.text


def test_fatal_halt_ends_the_node_without_a_restart(make_node: MakeNode) -> None:
    node = make_node({"wal": "fatal"})
    assert node.supervisor.wait(30) == 1
    assert len(node.starts("wal")) == 1
    [failed] = [line for line in node.log if line["event"] == "node_failed"]
    assert failed["reason"] == "wal: the disk is full: /somewhere"


def test_actors_end_when_the_supervisor_is_killed(make_node: MakeNode) -> None:
    node = make_node()
    node.await_up()
    node.supervisor.kill()
    node.supervisor.wait(10)
    wait_until(lambda: not any(psutil.pid_exists(pid) for pid in node.pids()), 10, "all actors are gone")
    left = sockets_directory(node.path)
    again = DataDirectory(node.path, node.config, "n1")
    again.open()
    assert not left.exists(), "socket files are removed"
    again.close()


@pytest.mark.parametrize(("behaviour", "failure"), [("done", ""), ("crash", "ValueError: test failure")])
def test_raft_is_notified_of_a_helpers_start_and_end(make_node: MakeNode, behaviour: str, failure: str) -> None:
    node = make_node({"raft": "spawn", "snapshot_sender": behaviour})
    wait_until(lambda: node.received("raft", "HelperEnded"), 20, "raft is notified of the helper's end")
    [ended] = node.received("raft", "HelperEnded")
    assert ended["message"] == {"helper": "snapshot_sender", "failure": failure}
    [started] = node.starts("snapshot_sender")
    assert started["siblings"] == {"raft": 1}
    assert {"actor": "snapshot_sender", "incarnation": started["incarnation"]} in [
        line["message"] for line in node.received("raft", "ActorStarted")
    ]
    assert node.stop() == 0
    assert len(node.starts("raft")) == 1


def test_actor_that_does_not_stop_in_time_is_killed(make_node: MakeNode) -> None:
    node = make_node({"applier": "deaf"}, stop_timeout_ms=300)
    node.await_up()
    assert node.stop() == 0
    assert [line["role"] for line in node.log if line["event"] == "actor_killed"] == ["applier"]
    assert not any(psutil.pid_exists(pid) for pid in node.pids())


@pytest.mark.slow
def test_hanging_gateway_is_reported_to_raft_then_restarted(make_node: MakeNode) -> None:
    node = make_node(watchdog_timeout_ms=4000)
    node.await_up()
    os.kill(node.pid("gateway"), signal.SIGSTOP)
    wait_until(lambda: node.received("raft", "ActorStalled"), 20, "raft is notified that the gateway stalls")
    assert len(node.starts("gateway")) == 1, "raft is notified before the gateway is killed"
    node.await_starts(gateway=2)
    wait_until(lambda: len(node.received("raft", "ActorStalled")) == 2, 10, "raft is notified that the gateway runs")
    stalls = [line["message"] for line in node.received("raft", "ActorStalled")]
    assert stalls == [{"actor": "gateway", "stalled": True}, {"actor": "gateway", "stalled": False}]
    assert len(node.starts("raft")) == 1


@pytest.mark.long
@pytest.mark.parametrize(
    ("behaviour", "how"),
    [("hung", "slept for 3 s without progress"), ("loop", "used 3 s of processor time without progress")],
)
def test_actor_that_hangs_is_killed(make_node: MakeNode, behaviour: str, how: str) -> None:
    """The log tells a deadlock from an endless loop."""
    node = make_node({"wal": behaviour}, watchdog_timeout_ms=3000, max_restarts=0)
    assert node.supervisor.wait(60) == 1
    [hangs] = [line for line in node.log if line["event"] == "actor_hangs"]
    assert (hangs["role"], hangs.get("last_message")) == ("wal", None)
    [failed] = [line for line in node.log if line["event"] == "node_failed"]
    assert failed["reason"] == f"wal died 1 times in a row, last: hangs: {how}"


@pytest.mark.long
@pytest.mark.parametrize(("behaviour", "states"), [("work", ""), ("disk", "D")])
def test_actor_that_works_or_waits_for_a_disk_is_left_alone(make_node: MakeNode, behaviour: str, states: str) -> None:
    """There is no time limit. The log reports the busy actor and its thread states."""
    node = make_node({"applier": behaviour}, watchdog_timeout_ms=3000, max_restarts=0)
    busy: list[Line] = []

    def reported() -> bool:
        busy[:] = [line for line in node.log if line["event"] == "actor_busy"]
        return bool(busy) or node.supervisor.poll() is not None

    wait_until(reported, 60, "the log reports the busy actor")
    assert [(line["role"], line.get("states", "")) for line in busy] == [("applier", states)]
    (node.path / "release").touch()
    wait_until(lambda: node.received("applier", "ActorStarted"), 20, "the applier continues")
    assert len(node.starts("applier")) == 1


@pytest.mark.long
def test_slow_applier_gets_more_time_after_each_kill_until_it_finishes(make_node: MakeNode) -> None:
    """These kills do not count against `max_restarts`."""
    node = make_node({"applier": "slow"}, max_restarts=1)

    def has_finished() -> bool:
        assert node.supervisor.poll() is None, node.text
        return any(line["event"] == "finished" for line in node.journal)

    wait_until(has_finished, 120, "the applier finishes")
    assert len(node.starts("applier")) > 1


def test_successful_start_resets_the_count_of_deaths(make_node: MakeNode) -> None:
    """Only deaths in a row count against `max_restarts`."""
    node = make_node({"raft": "ready"}, max_restarts=1, max_backoff_ms=10)
    for start_count in range(1, 4):
        node.await_starts(wal=start_count, applier=start_count, raft=start_count, gateway=1)
        os.kill(node.pid("applier"), signal.SIGKILL)
    node.await_starts(raft=4)
    assert node.stop() == 0


@pytest.mark.slow
def test_paused_node_continues_without_restarts(make_node: MakeNode) -> None:
    """The pause is longer than `watchdog_timeout_ms`."""
    node = make_node(watchdog_timeout_ms=3000)
    node.await_up()
    before = node.pids()
    all_pids = [node.supervisor.pid, *before]
    for pid in all_pids:
        os.kill(pid, signal.SIGSTOP)
    with contextlib.suppress(subprocess.TimeoutExpired):
        node.supervisor.wait(5)
    for pid in all_pids:
        # The supervisor continues first, and checks its actors before they can report progress.
        os.kill(pid, signal.SIGCONT)
        if pid == node.supervisor.pid:
            wait_until(
                lambda: "supervisor_paused" in [line["event"] for line in node.log],
                10,
                "the supervisor detects the pause",
            )
    with contextlib.suppress(subprocess.TimeoutExpired):
        node.supervisor.wait(4)
    assert node.pids() == before
    assert node.stop() == 0

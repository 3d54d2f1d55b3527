"""Real clusters of `testing.launcher` with what tests ask of them, and helpers that wait."""

import contextlib
import os
import select
import signal
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import psutil

from actd import Client, CurveKeys
from actd.errors import ActdError, Unavailable
from config.loader import load_config
from testing.launcher.cluster import ActdCluster
from testing.launcher.machine import free_ports as free_ports  # many tests import it from here

ROOT = Path(__file__).parent.parent
RESTART_GROUP = ("raft", "wal", "applier")
ACTORS = (*RESTART_GROUP, "gateway")
START_S = 60.0
WAIT_S_MIN = 60.0
"""Minimum timeout of `wait_until`. A test that passes does not wait longer than its conditions need."""
STABLE_LEADER: dict[str, object] = {"election_timeout_ms": 5_000}
"""Section `raft` for clusters that keep their leader on a busy machine.

Calls fail during a leader change. Tests that compare every answer must not have one by chance.
"""
SHORT_TTL_S = 8
"""The shortest TTL that such clusters grant: 1.5 election timeouts, rounded up."""

DEFAULT_LINKS: dict[str, object] = {}
"""Section `links` of all clusters; the option `--link-sockets` sets it."""
RUNNING_CLUSTERS: list[Cluster] = []
"""The clusters that are running."""


def wait_until(condition: Callable[[], object], timeout_s: float, what: str | Callable[[], str] = "") -> None:
    """Return when `condition()` is true.

    Fail after the timeout with the text `what`, or with the text that it returns.
    """
    pause = threading.Event()
    timeout_s = max(timeout_s, WAIT_S_MIN)
    give_up_at = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < give_up_at, (
            f"not within {timeout_s} s: {(what() if callable(what) else what) or condition}"
        )
        pause.wait(0.05)


def readable(files: Sequence[Any], timeout_s: float = 0) -> int:
    """Return how many of them can be read. Unlike `select`, it takes descriptors above 1023."""
    poll = select.poll()
    for file in files:
        poll.register(file, select.POLLIN)
    return len(poll.poll(timeout_s * 1000))


def walk(directory: Path) -> dict[Path, os.stat_result]:
    """Return `directory` and all that is below it. Unlike `rglob`, it bears that a running node deletes meanwhile."""
    found = {}
    for folder, folders, files in os.walk(directory):
        for path in (Path(folder, name) for name in ("", *folders, *files)):
            with contextlib.suppress(FileNotFoundError):
                found[path] = path.lstat()
    return found


def accessible_to_others(directory: Path) -> list[str]:
    """Return the files and folders, including `directory`, that other users can read, write or enter."""
    found = walk(directory) or {directory: directory.lstat()}
    return [str(path) for path, status in found.items() if status.st_mode & 0o077]


def put_until_acknowledged(client: Client, key: str, value: str | bytes) -> int:
    """Put a pair, and retry while the result is unknown because of a leader change; return the revision."""
    revisions: list[int] = []

    def acknowledged() -> bool:
        with contextlib.suppress(Unavailable):
            revisions.append(client.put(key, value).revision)
        return bool(revisions)

    wait_until(acknowledged, 60, f"{key} is put")
    return revisions[0]


class Cluster(ActdCluster):
    """A cluster that is asked through its ZeroMQ ports, which also works with TLS, CURVE and users."""

    def __init__(
        self,
        directory: Path,
        nodes: int = 3,
        *,
        node_lines: Sequence[str] = (),
        curve: CurveKeys | None = None,
        **sections: dict[str, object],
    ) -> None:
        """`curve` has the keys for `client`. For the other arguments see `ActdCluster`."""
        defaults = {
            "supervision": {"max_restarts": 1000, "max_backoff_ms": 1000},
            "storage": {"wal_segment_bytes": 4 << 20},  # a node reads the whole last segment at each start
            "auth": {"bcrypt_cost": 4},
            "links": DEFAULT_LINKS,
        }
        super().__init__(directory, nodes, defaults, sections, node_lines=node_lines)
        self.curve = curve
        self.user = ""
        """The user name of `client`, which is also the password; empty without authentication."""

    @property
    def etcdctl_endpoints(self) -> str:
        """All nodes, in the format of etcdctl."""
        return ",".join(self.client_address(name) for name in self.names)

    def client(self, *names: str, timeout_s: float = 15.0) -> Client:
        """Return a client of the given nodes, or of all."""
        endpoints = [self.zmq(name) for name in names or self.names]
        return Client(endpoints, timeout_s=timeout_s, curve=self.curve, user=self.user, password=self.user)

    # --- running -----------------------------------------------------------------------------------

    def start(self, *names: str) -> None:
        """Start nodes under one launcher, and wait until they serve."""
        self.launch(*names)
        self._await_all(names or self.names)

    def start_separately(self) -> None:
        """Start each node under its own launcher, and wait until they serve."""
        self.launch_separately()
        self._await_all(self.names)

    def _await_all(self, names: Sequence[str]) -> None:
        """A leader needs only a majority, and the others may then have no processes or ports yet."""
        self.await_leader()
        for name in names:
            self.await_serving(name)

    @property
    def log(self) -> str:
        """The logs of all launchers, in the order of their starts."""
        return "\n".join(f"--- launcher {at.pid}\n{at.log}" for at in self.launchers)

    def leader(self) -> str | None:
        """Return the name of the node that reports itself as leader and serves reads; None if there is none."""
        for name in self.names:
            if self.pid("raft", name) is None:
                continue
            with self.client(name, timeout_s=1.0) as client, contextlib.suppress(ActdError):
                status = client.status()
                if status.leader and status.leader == status.member_id == self.member(name):
                    client.get("ready")
                    return name
        return None

    def await_serving(self, name: str, timeout_s: float = START_S) -> None:
        """Wait until a node answers a linearizable read."""

        def serves() -> bool:
            with self.client(name, timeout_s=1.0) as client, contextlib.suppress(ActdError):
                client.get("ready")
                return client.status().member_id == self.member(name)
            return False

        wait_until(serves, timeout_s, f"{name} serves")

    def member(self, name: str) -> int:
        return load_config(self.file).member_id(name)

    def hashes(self, revision: int) -> dict[str, int]:
        found: dict[str, int] = {}
        for name in self.names:
            with self.client(name) as client:
                assert client.status().member_id == self.member(name), f"another node than {name} answered"
                client.get("ready")  # HashKV does not wait for entries that a follower has not applied yet
                found[name] = client.hash_kv(revision, timeout_s=START_S).hash
        return found

    # --- faults ------------------------------------------------------------------------------------

    def processes(self) -> dict[str, psutil.Process]:
        """Return the supervisors, actors and helpers of all nodes, by process title."""
        return {f"actd: {name} {role}": each for name in self.names for role, each in self.processes_of(name).items()}

    def pid(self, actor: str, node: str) -> int | None:
        """Return the pid of a node's actor; None if it does not run."""
        process = self.processes_of(node).get(actor)
        return process.pid if process else None

    def kill(self, actor: str, node: str) -> int:
        """Send SIGKILL to an actor (or "supervisor") of a node; return its pid."""
        pid = self.pid(actor, node)
        assert pid is not None, f"{node} has no running {actor}"
        os.kill(pid, signal.SIGKILL)
        return pid

    def each_node_down(self) -> Iterator[str]:
        """Kill each node in turn, the leader first, and yield its name; start it again before the next one is killed.

        So each client loses its connection, whichever node it has chosen. The last node stays down.
        """
        leader = self.await_leader()
        down = ""
        for name in sorted(self.names, key=leader.__ne__):
            if down:
                self.launch(down)
                self.await_serving(down)
            self.kill_node(name)
            down = name
            yield name


@contextlib.contextmanager
def running(cluster: Cluster) -> Iterator[Cluster]:
    """Return a context with the cluster.

    Its log is printed after a failure, and all processes are killed at the end.
    """
    RUNNING_CLUSTERS.append(cluster)
    try:
        yield cluster
    except BaseException:
        print(cluster.log[-20_000:])
        raise
    finally:
        RUNNING_CLUSTERS.remove(cluster)
        cluster.close()

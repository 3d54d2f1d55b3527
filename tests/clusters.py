"""Real clusters for tests: configuration files with free ports, launchers in their own process groups, and faults."""

import contextlib
import itertools
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import psutil

from actd import Client, CurveKeys
from actd.errors import ActdError, Unavailable
from testing.chaos.cluster.cluster_slots_and_ports import free_ports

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
RUNNING_CLUSTERS: "list[Cluster]" = []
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


def accessible_to_others(directory: Path) -> list[str]:
    """Return the files and folders, including `directory`, that other users can read, write or enter."""
    return [str(path) for path in (directory, *directory.rglob("*")) if path.lstat().st_mode & 0o077]


def put_until_acknowledged(client: Client, key: str, value: str | bytes) -> int:
    """Put a pair, and retry while the result is unknown because of a leader change; return the revision."""
    revisions: list[int] = []

    def acknowledged() -> bool:
        with contextlib.suppress(Unavailable):
            revisions.append(client.put(key, value).revision)
        return bool(revisions)

    wait_until(acknowledged, 60, f"{key} is put")
    return revisions[0]


class Cluster:
    """A cluster's configuration file, its data, and the launchers that run it."""

    def __init__(
        self,
        directory: Path,
        nodes: int = 3,
        *,
        node_lines: Sequence[str] = (),
        curve: CurveKeys | None = None,
        **sections: dict[str, object],
    ) -> None:
        """Write the configuration file.

        Args:
            directory: the directory of the configuration, the data and the logs.
            nodes: the number of nodes.
            node_lines: more lines for each node's table; `{name}` is replaced by its name.
            curve: the keys for `client`.
            sections: more settings, by section.
        """
        self._node_lines = node_lines
        self.curve = curve
        self.user = ""
        """The user name of `client`, which is also the password; empty without authentication."""
        self.directory = directory
        self.data = directory / "data"
        self.file = directory / "cluster.toml"
        self.names = [f"n{number + 1}" for number in range(nodes)]
        ports = free_ports(3 * nodes)
        self.ports = {name: tuple(ports[3 * at : 3 * at + 3]) for at, name in enumerate(self.names)}
        self.launchers: list[subprocess.Popen[bytes]] = []
        self._newest: dict[str, subprocess.Popen[bytes]] = {}
        self._runs = itertools.count(1)
        self._seen: dict[int, psutil.Process] = {}
        self._seen_as: dict[int, str] = {}
        directory.mkdir(parents=True, exist_ok=True)
        self._write(sections)

    def _write(self, sections: dict[str, dict[str, object]]) -> None:
        everything: dict[str, dict[str, object]] = {
            "raft": {"election_timeout_ms": 1000},
            "supervision": {"max_restarts": 1000, "max_backoff_ms": 1000},
            "links": dict(DEFAULT_LINKS),
        }
        for section, values in sections.items():
            everything.setdefault(section, {}).update(values)
        lines = [f'token = "{self.directory.name}"']
        for section, values in everything.items():
            lines += [f"[{section}]", *(f"{key} = {value}" for key, value in values.items())]
        for name, (client, peer, zmq) in self.ports.items():
            lines += ["[[nodes]]", f'name = "{name}"']
            lines += [f'client = "127.0.0.1:{client}"', f'peer = "127.0.0.1:{peer}"', f'zmq = "127.0.0.1:{zmq}"']
            lines += [line.format(name=name) for line in self._node_lines]
        self.file.write_text("\n".join(lines) + "\n")

    # --- addresses ---------------------------------------------------------------------------------

    def zmq(self, name: str) -> str:
        """Return a node's address for ZeroMQ clients."""
        return f"tcp://127.0.0.1:{self.ports[name][2]}"

    def client_address(self, name: str) -> str:
        """Return a node's address for gRPC clients."""
        return f"127.0.0.1:{self.ports[name][0]}"

    @property
    def etcdctl_endpoints(self) -> str:
        """All nodes, in the format of etcdctl."""
        return ",".join(self.client_address(name) for name in self.names)

    def client(self, *names: str, timeout_s: float = 15.0) -> Client:
        """Return a client of the given nodes, or of all."""
        endpoints = [self.zmq(name) for name in names or self.names]
        return Client(endpoints, timeout_s=timeout_s, curve=self.curve, user=self.user, password=self.user)

    # --- running -----------------------------------------------------------------------------------

    def launch(
        self,
        *names: str,
        data: Path | None = None,
        file: Path | None = None,
        prefix: Sequence[str] = (),
        options: Sequence[str] = (),
    ) -> "subprocess.Popen[bytes]":
        """Start a launcher for the given nodes, or for all, and return it immediately.

        Args:
            names: the nodes; all if empty.
            data: the parent of the data directories.
            file: another configuration file.
            prefix: a command that runs the launcher, such as `nsenter`.
            options: more options of the launcher.
        """
        # The kernel stops the launcher if the test run is killed.
        follow = ["setpriv", "--pdeathsig=TERM"] if shutil.which("setpriv") else []
        command = [*follow, *prefix, sys.executable, "-m", "tools.launch", str(file or self.file)]
        command += ["--data-dir", str(data or self.data), *(f"--node={name}" for name in names), *options]
        with self._log_path(next(self._runs)).open("wb") as log:
            launcher = subprocess.Popen(
                command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )
        self.launchers.append(launcher)
        for name in names or self.names:
            self._newest[name] = launcher
        return launcher

    def launcher_of(self, name: str) -> "subprocess.Popen[bytes]":
        """Return the launcher that started a node last."""
        return self._newest[name]

    def start(self, *names: str) -> None:
        """Start nodes under one launcher and wait until there is a leader."""
        self.launch(*names)
        self.await_leader()

    def start_separately(self) -> None:
        """Start each node under its own launcher."""
        for name in self.names:
            self.launch(name)
        self.await_leader()

    def _log_path(self, run: int) -> Path:
        return self.directory / f"launch-{run}.log"

    def log_of(self, launcher: "subprocess.Popen[bytes]") -> str:
        """Return the log of one launcher and its processes."""
        return self._log_path(self.launchers.index(launcher) + 1).read_text(errors="replace")

    @property
    def log(self) -> str:
        """The logs of all launchers, in the order of their starts."""
        return "\n".join(f"--- launcher {at.pid}\n{self.log_of(at)}" for at in self.launchers)

    def leader(self, timeout_s: float = 1.0) -> str | None:
        """Return the name of the node that reports itself as leader and serves reads; None if there is none."""
        for name in self.names:
            if self.pid("raft", name) is None:
                continue
            with self.client(name, timeout_s=timeout_s) as client, contextlib.suppress(ActdError):
                status = client.status()
                if status.leader and status.leader == status.member_id == self.member(name):
                    client.get("ready")
                    return name
        return None

    def await_leader(self, timeout_s: float = START_S) -> str:
        """Wait until a leader serves reads; return its name."""
        found: list[str] = []

        def answers() -> bool:
            name = self.leader()
            found.extend([name] if name else [])
            return bool(found)

        wait_until(answers, timeout_s, "a leader answers")
        return found[0]

    def await_serving(self, name: str, timeout_s: float = START_S) -> None:
        """Wait until a node answers a linearizable read."""

        def serves() -> bool:
            with self.client(name, timeout_s=1.0) as client, contextlib.suppress(ActdError):
                client.get("ready")
                return client.status().member_id == self.member(name)
            return False

        wait_until(serves, timeout_s, f"{name} serves")

    def member(self, name: str) -> int:
        """Return a node's member id."""
        from config.read_cluster_file import load_config

        return load_config(self.file).member_id(name)

    def hashes(self, revision: int) -> dict[str, int]:
        """Return each node's hash at a revision."""
        found: dict[str, int] = {}
        for name in self.names:
            with self.client(name) as client:
                assert client.status().member_id == self.member(name), f"another node than {name} answered"
                client.get("ready")  # HashKV does not wait for entries that a follower has not applied yet
                found[name] = client.hash_kv(revision).hash
        return found

    # --- faults ------------------------------------------------------------------------------------

    def processes(self) -> dict[str, psutil.Process]:
        """Return all processes under the launchers, by process title."""
        found: dict[str, psutil.Process] = {}
        for launcher in self.launchers:
            with contextlib.suppress(psutil.NoSuchProcess):
                for process in psutil.Process(launcher.pid).children(recursive=True):
                    self._seen[process.pid] = process
                    with contextlib.suppress(psutil.NoSuchProcess, psutil.ZombieProcess, IndexError):
                        title = self._seen_as[process.pid] = process.cmdline()[0]
                        found[title] = process
        return found

    def pid(self, actor: str, node: str) -> int | None:
        """Return the pid of a node's actor; None if it does not run."""
        process = self.processes().get(f"actd: {node} {actor}")
        return process.pid if process else None

    def kill(self, actor: str, node: str) -> int:
        """Send SIGKILL to an actor (or "supervisor") of a node; return its pid."""
        pid = self.pid(actor, node)
        assert pid is not None, f"{node} has no running {actor}"
        os.kill(pid, signal.SIGKILL)
        return pid

    def kill_node(self, name: str) -> None:
        """Send SIGKILL to all processes of a node and to its launcher; return when they are dead."""
        launcher = self.launcher_of(name)
        tree = [psutil.Process(launcher.pid), *psutil.Process(launcher.pid).children(recursive=True)]
        for process in tree:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        launcher.wait(60)
        wait_until(lambda: not [process for process in tree if _alive(process)], 10, f"all of {name} is dead")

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

    def kill_everything(self) -> None:
        """Send SIGKILL to all processes of the cluster; return when they are dead."""
        running = list(self.processes().values())
        for launcher in self.launchers:
            if launcher.poll() is None:
                launcher.kill()
        for process in running:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        for launcher in self.launchers:
            launcher.wait(60)
        wait_until(lambda: not self.survivors(), 30, "all processes are dead")

    def survivors(self) -> list[psutil.Process]:
        """Return the running processes of this cluster."""
        self.processes()
        return [process for process in self._seen.values() if _alive(process)]

    def survivors_of(self, name: str) -> list[psutil.Process]:
        """Return the running processes of one node."""
        return [process for process in self.survivors() if self._seen_as.get(process.pid, "").split()[1:2] == [name]]

    def stop(self) -> list[int]:
        """Send SIGTERM to all launchers; return their exit statuses."""
        self.processes()
        for launcher in self.launchers:
            if launcher.poll() is None:
                launcher.terminate()
        return [launcher.wait(60) for launcher in self.launchers]

    def close(self) -> None:
        """Kill all processes. SIGTERM would take longer, because a leader first transfers leadership."""
        self.kill_everything()


def _alive(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    return False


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

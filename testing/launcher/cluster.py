"""Clusters of actd or etcd on free ports of loopback, whose nodes can be started, killed, paused and cut off.

Nothing here needs root, and no process outlives `close` or the thread that has started it.
"""

import contextlib
import http.client
import json
import os
import sys
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from testing.launcher.machine import free_ports
from testing.launcher.process import WAIT_S, Process, wait_for
from testing.launcher.proxy import Listener, Network

ROOT: Final = Path(__file__).parents[2]
LAUNCH: Final = (sys.executable, "-m", "tools.launch")
STATUS_TIMEOUT_S: Final = 1.0

Sections = Mapping[str, Mapping[str, object]]
"""Settings of a cluster file, by section."""


class Ports(NamedTuple):
    """The ports on which a node listens; etcd has no use for the last."""

    client: int
    peer: int
    zmq: int


class Cluster(ABC):
    """The nodes n1, n2, ..., with their data and logs in one directory. None runs before `launch`."""

    kind: str

    def __init__(self, directory: Path, nodes: int, *, proxied: bool) -> None:
        """`proxied` nodes reach each other only through `network`, which can cut, stall and delay their links."""
        self.directory = directory.absolute()
        self.directory.mkdir(parents=True, exist_ok=True)
        self.data = self.directory / "data"
        """The parent of the nodes' data directories."""
        self.names = [f"n{number + 1}" for number in range(nodes)]
        self.ports = {name: Ports(*free_ports(3)) for name in self.names}
        self.cwd = ROOT
        self.environment: dict[str, str] = {}
        """The variables that nodes get besides those of this process."""
        self.launchers: list[Process] = []
        """The processes that `launch` has started, also those that have ended."""
        self._newest: dict[str, Process] = {}
        self._proxy_ports = dict(zip(self.names, free_ports(nodes), strict=True)) if proxied else {}
        self._network: Network | None = None
        if proxied:
            listeners = [Listener(name, port, self.ports[name].peer) for name, port in self._proxy_ports.items()]
            self._network = Network(listeners, {self._known_to_proxy_as(name): name for name in self.names})

    # --- addresses ---------------------------------------------------------------------------------

    @property
    def claimed_ports(self) -> list[int]:
        return [*(port for ports in self.ports.values() for port in ports), *self._proxy_ports.values()]

    def client_address(self, name: str) -> str:
        """Return a node's `host:port` for gRPC and HTTP clients."""
        return f"127.0.0.1:{self.ports[name].client}"

    def zmq(self, name: str) -> str:
        """Return a node's address for ZeroMQ clients."""
        return f"tcp://127.0.0.1:{self.ports[name].zmq}"

    def peer_url(self, name: str) -> str:
        """Return the URL at which the other members reach a node."""
        return f"http://127.0.0.1:{self._proxy_ports.get(name, self.ports[name].peer)}"

    @abstractmethod
    def _known_to_proxy_as(self, name: str) -> str: ...

    # --- start -------------------------------------------------------------------------------------

    @abstractmethod
    def launch(self, name: str, /) -> Process:
        """Start a node, with its data if it ran before. Do not wait for it."""

    def launch_separately(self) -> None:
        """Start each node by itself, so that it can be killed or paused alone. Do not wait for a leader."""
        for name in self.names:
            self.launch(name)

    def _spawn(self, names: Sequence[str], command: Sequence[str | Path]) -> Process:
        log_file = self.directory / f"log-{'-'.join(names)}-{len(self.launchers) + 1}.txt"
        launcher = Process(command, log_file, cwd=self.cwd, environment=os.environ | self.environment)
        self.launchers.append(launcher)
        self._newest |= dict.fromkeys(names, launcher)
        return launcher

    # --- state -------------------------------------------------------------------------------------

    def launcher_of(self, name: str) -> Process:
        """Return the process that has started a node last. It can `pause` and `resume` the node."""
        return self._newest[name]

    def running(self, name: str) -> bool:
        """Return whether the process that has started a node still runs."""
        return name in self._newest and self._newest[name].poll() is None

    @abstractmethod
    def processes_of(self, name: str) -> dict[str, psutil.Process]:
        """Return the processes of a node by role."""

    def all_processes(self) -> list[psutil.Process]:
        """Return the processes of all nodes and their launchers."""
        return [process for launcher in self.launchers for process in launcher.tree()]

    def logs(self) -> dict[str, str]:
        """Return the log of each start, by the name of its file."""
        return {launcher.log_file.name: launcher.log for launcher in self.launchers}

    def term_as_leader(self, name: str) -> int | None:
        """Return the term in which a node reports to be leader; None if it does not, or does not answer."""
        connection = http.client.HTTPConnection(self.client_address(name), timeout=STATUS_TIMEOUT_S)
        with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException, ValueError):
            connection.request("POST", "/v3/maintenance/status", "{}")
            status = json.load(connection.getresponse())
            if "leader" in status and status["leader"] == status["header"]["member_id"]:
                return int(status["raftTerm"])
        return None

    def leader(self) -> str | None:
        """Return the node that reports to be leader, the one with the highest term if there are several."""
        claims = [(term, name) for name in self.names if self.running(name) and (term := self.term_as_leader(name))]
        return max(claims)[1] if claims else None

    def await_leader(self, timeout_s: float = WAIT_S) -> str:
        """Wait until there is a leader; return its name.

        Raises:
            ClusterFailed: there is none in time.
        """
        return wait_for(self.leader, f"a node is leader; see {self.directory}", timeout_s)

    # --- faults and the end ------------------------------------------------------------------------

    @property
    def network(self) -> Network:
        assert self._network is not None, "the cluster was made with `proxied=True`"
        return self._network

    def kill_node(self, name: str) -> None:
        """SIGKILL a node and all others that were started with it; return when they are dead."""
        self._newest[name].kill_tree()

    def kill_everything(self) -> None:
        """SIGKILL all nodes at once, like a power failure; return when they are dead."""
        for launcher in self.launchers:
            launcher.pause()
        for launcher in self.launchers:
            launcher.kill_tree()

    def stop(self) -> list[int]:
        """Stop all nodes with SIGTERM; return the exit statuses of all `launchers`."""
        for launcher in self.launchers:
            launcher.terminate()
        return [launcher.wait(WAIT_S) for launcher in self.launchers]

    def close(self) -> None:
        """End all processes. SIGTERM would take longer, because a leader first transfers its leadership."""
        self.kill_everything()
        if self._network is not None:
            self._network.close()


class ActdCluster(Cluster):
    """Nodes of actd that are started from a cluster file."""

    kind = "actd"

    def __init__(
        self,
        directory: Path,
        nodes: int = 3,
        *sections: Sections,
        node_lines: Sequence[str] = (),
        proxied: bool = False,
        command: Sequence[str] = LAUNCH,
    ) -> None:
        """Write the cluster file.

        Args:
            sections: its settings; later ones override earlier ones.
            node_lines: more lines for the table of each node; `{name}` is replaced by its name.
            command: `actd launch`, or a program with the same arguments.
        """
        super().__init__(directory, nodes, proxied=proxied)
        self._command = command
        self._sections: dict[str, dict[str, object]] = {}
        for given in sections:
            for section, values in given.items():
                self._sections.setdefault(section, {}).update(values)
        self.node_lines = {name: [line.format(name=name) for line in node_lines] for name in self.names}
        """After a change, call `write_file`."""
        self.file = self.directory / "cluster.toml"
        self.write_file(self.file)

    def write_file(self, file: Path, **more: object) -> None:
        """Write a cluster file with all nodes in `ports`, and `more` settings outside of its sections."""
        lines = _toml({"token": self.directory.name, **more})
        for section, values in self._sections.items():
            lines += [f"[{section}]", *_toml(values)]
        for name, ports in self.ports.items():
            node: dict[str, object] = {"name": name}
            node |= {key: f"127.0.0.1:{port}" for key, port in ports._asdict().items()}
            if name in self._proxy_ports:
                node["advertise_peer_urls"] = [self.peer_url(name)]
                node["peer_source_address"] = self._known_to_proxy_as(name)
            lines += ["[[nodes]]", *_toml(node), *self.node_lines.get(name, ())]
        file.write_text("\n".join(lines) + "\n")

    def _known_to_proxy_as(self, name: str) -> str:
        return f"127.0.1.{self.names.index(name) + 1}"

    def launch(
        self,
        *names: str,
        data: Path | None = None,
        file: Path | None = None,
        prefix: Sequence[str] = (),
        options: Sequence[str] = (),
    ) -> Process:
        """Start one launcher for the given nodes, or for all. Do not wait for them.

        Args:
            data: another parent of the data directories.
            file: another cluster file.
            prefix: a command that runs the launcher, such as `nsenter`.
            options: more options of the launcher.
        """
        command = [*prefix, *self._command, str(file or self.file), "--data-dir", str(data or self.data)]
        return self._spawn(names or self.names, [*command, *(f"--node={name}" for name in names), *options])

    def processes_of(self, name: str) -> dict[str, psutil.Process]:
        """Return the supervisor, the actors and the helpers of a node by role."""
        found = {}
        for process in self.all_processes():
            with contextlib.suppress(psutil.NoSuchProcess, IndexError):
                node, _, role = process.cmdline()[0].rpartition(" ")
                if node == f"actd: {name}":
                    found[role] = process
        return found


def _toml(values: Mapping[str, object]) -> list[str]:
    """TOML writes strings, numbers, booleans and lists as JSON does."""
    return [f"{key} = {json.dumps(value)}" for key, value in values.items()]


class EtcdCluster(Cluster):
    """Nodes that are started with etcd's flags: those of etcd, or of `actd` in its place."""

    kind = "etcd"

    def __init__(
        self,
        directory: Path,
        command: Sequence[str],
        nodes: int = 3,
        flags: Mapping[str, object] | None = None,
        *,
        proxied: bool = False,
    ) -> None:
        """`flags` are those of all nodes, without dashes. They override the ones for names, directories and URLs."""
        super().__init__(directory, nodes, proxied=proxied)
        self._command = command
        self.flags: dict[str, dict[str, object]] = {
            name: {
                "name": name,
                "data-dir": self.data / name,
                "listen-client-urls": f"http://{self.client_address(name)}",
                "advertise-client-urls": f"http://{self.client_address(name)}",
                "listen-peer-urls": f"http://127.0.0.1:{self.ports[name].peer}",
                "initial-advertise-peer-urls": self.peer_url(name),
                "initial-cluster": ",".join(f"{each}={self.peer_url(each)}" for each in self.names),
                **(flags or {}),
            }
            for name in self.names
        }
        """By node, for its next start."""

    def _known_to_proxy_as(self, name: str) -> str:
        return self.peer_url(name)

    def launch(self, name: str, /, *more_flags: str) -> Process:
        """Start a node. Do not wait for it."""
        flags = [f"--{flag}={value}" for flag, value in self.flags[name].items()]
        return self._spawn([name], [*self._command, *flags, *more_flags])

    def processes_of(self, name: str) -> dict[str, psutil.Process]:
        """Return a node's main process as "etcd", if it runs."""
        return {"etcd": psutil.Process(self._newest[name].pid)} if self.running(name) else {}

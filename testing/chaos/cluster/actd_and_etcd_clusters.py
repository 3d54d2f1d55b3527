"""The clusters under test: actd or real etcd. Each node can be started, signalled and killed separately.

A target owns the command lines, the processes, the network proxy between the nodes, and the cleanup process. Use it
only from the thread that created it.
Invariant: nodes reach each other only through the proxy; no process of a target outlives `close`.
"""

import contextlib
import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

import psutil

from config.cluster_settings import ClusterConfig
from config.read_cluster_file import load_config
from protocol.node_identity import member_id_of
from protocol.protobuf import rpc_pb2 as rpc
from testing import small_limits
from testing.chaos.clients.transports_and_timeouts import call_once
from testing.chaos.cluster.cluster_slots_and_ports import free_ports
from testing.chaos.cluster.fault_switches import FaultSwitches
from testing.chaos.cluster.process_cleanup import kill_processes_and_unmount

ROOT: Final = Path(__file__).resolve().parents[3]
ELECTION_TIMEOUT_MS: Final = 3000
HEARTBEAT_MS: Final = 300
SNAPSHOT_COUNT: Final = 400
CATCHUP_ENTRIES: Final = 100
SMALL_DISK_BYTES: Final = 64 << 20
START_S: Final = 60.0
"""Time in which a new cluster must have a leader."""


class TargetFailed(RuntimeError):
    """The cluster or its environment could not reach the required state; the text says what failed."""


class Target(ABC):
    """A cluster: the common part of both kinds."""

    kind = ""
    transports: tuple[str, ...] = ()
    actors: tuple[str, ...] = ()
    """The processes of a node that can receive faults separately."""

    def __init__(self, directory: Path, nodes: int, seed: int) -> None:
        self.directory = directory.resolve()
        self.names = [f"n{number + 1}" for number in range(nodes)]
        self.launchers: dict[str, subprocess.Popen[bytes]] = {}
        self._seed = seed
        self._runs = itertools.count(1)
        self.directory.mkdir(parents=True, exist_ok=True)
        self._cleanup_process = self._python(
            "testing.chaos.cluster.process_cleanup", str(self.directory), stdin=subprocess.PIPE, cwd=ROOT
        )
        self._proxy: subprocess.Popen[bytes] | None = None

    # --- addresses ---------------------------------------------------------------------------------

    @abstractmethod
    def grpc(self, name: str) -> str:
        """Return the `host:port` of a node for gRPC clients."""

    @abstractmethod
    def zmq(self, name: str) -> str:
        """Return the address of a node for ZeroMQ clients."""

    # --- running -----------------------------------------------------------------------------------

    def data_dir(self, name: str) -> Path:
        """Return a node's data directory."""
        return self.directory / "data" / name

    def mount_small_disks(self) -> None:
        """Mount a small file system for each node's data; `close` unmounts it.

        Raises:
            TargetFailed: the process is not allowed to mount.
        """
        for name in self.names:
            at = self.data_dir(name)
            at.mkdir(parents=True)
            command = ["mount", "-t", "tmpfs", "-o", f"size={SMALL_DISK_BYTES},mode=700", "actd-chaos", str(at)]
            done = subprocess.run(command, check=False, capture_output=True, text=True)
            if done.returncode:
                raise TargetFailed(f"small disks need the right to mount a tmpfs: {done.stderr.strip()}")

    def start(self) -> None:
        """Start the proxy and the nodes; do not wait for a leader."""
        self._start_proxy()
        for name in self.names:
            self.launch(name)

    def launch(self, name: str) -> None:
        """Start a node."""
        assert not self.running(name), f"{name} runs already"
        self.launchers[name] = self._launch(name)

    @abstractmethod
    def _launch(self, name: str) -> "subprocess.Popen[bytes]": ...

    def _spawn(self, name: str, command: list[str]) -> "subprocess.Popen[bytes]":
        """Start a node's root process in the run's directory, where the cleanup process finds it."""
        # Killed nodes leave the directories of their sockets in TMPDIR.
        environment = {**os.environ, "PYTHONPATH": str(ROOT), "TMPDIR": str(self.directory)}
        with (self.directory / f"log-{name}-{next(self._runs)}.txt").open("wb") as log:
            return subprocess.Popen(
                command,
                cwd=self.directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def running(self, name: str) -> bool:
        """Return whether a node's root process runs."""
        launcher = self.launchers.get(name)
        return launcher is not None and launcher.poll() is None

    def processes(self, name: str) -> dict[str, psutil.Process]:
        """Return the processes of a node by role: "launcher", "supervisor" and the actors, or "etcd"."""
        launcher = self.launchers.get(name)
        found: dict[str, psutil.Process] = {}
        with contextlib.suppress(psutil.Error):
            if launcher is not None and launcher.poll() is None:
                root = psutil.Process(launcher.pid)
                found[self._root_role] = root
                for process in root.children(recursive=True):
                    with contextlib.suppress(psutil.Error, IndexError):
                        title = process.cmdline()[0]
                        if title.startswith(f"actd: {name} "):
                            found[title.rsplit(" ", 1)[1]] = process
        return found

    _root_role = "launcher"

    def signal(self, name: str, role: str, number: int) -> bool:
        """Send a signal to one process of a node; return whether the process exists."""
        process = self.processes(name).get(role)
        if process is None:
            return False
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)
            return True
        return False

    def signal_all(self, name: str, number: int) -> list[int]:
        """Send a signal to every process of a node; return the process ids."""
        reached = []
        processes = self.processes(name)
        # Signal the supervisor first: otherwise it would stop its actors cleanly or start new ones.
        for process in sorted(processes.values(), key=lambda process: process is not processes.get("supervisor")):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(number)
                reached.append(process.pid)
        return reached

    def kill(self, name: str) -> None:
        """SIGKILL a whole node and wait until all its processes have ended."""
        processes = list(self.processes(name).values())
        self.signal_all(name, signal.SIGKILL)
        launcher = self.launchers.get(name)
        if launcher is not None:
            launcher.wait()
        _, left = psutil.wait_procs(processes, timeout=60)
        if left:
            raise TargetFailed(f"{name}: {left} survived SIGKILL")

    # --- status ------------------------------------------------------------------------------------

    def status(self, name: str, timeout_s: float = 1.0) -> rpc.StatusResponse | None:
        """Return a node's status, or None if it does not answer."""
        if not self.running(name):
            return None
        answer = call_once(self.grpc(name), rpc.StatusRequest(), timeout_s)
        assert answer is None or isinstance(answer, rpc.StatusResponse), "Status returns a StatusResponse"
        return answer

    def leader(self) -> str | None:
        """Return the node that reports to be leader, the one with the highest term if there are several, or None."""
        claims = []
        for name in self.names:
            status = self.status(name)
            if status is not None and status.leader and status.leader == status.header.member_id:
                claims.append((status.raftTerm, name))
        return max(claims)[1] if claims else None

    # --- network -----------------------------------------------------------------------------------

    @abstractmethod
    def _proxy_config(self) -> dict[str, Any]: ...

    def _start_proxy(self) -> None:
        file = self.directory / "proxy.json"
        file.write_text(json.dumps({"seed": self._seed, **self._proxy_config()}))
        self._proxy = self._python(
            "testing.chaos.cluster.network_proxy",
            str(file),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd=self.directory,
        )
        self._expect_line("ready")

    def _expect_line(self, word: str) -> None:
        assert self._proxy is not None, "the proxy is started"
        assert self._proxy.stdout is not None, "the proxy answers on a pipe"
        line = self._proxy.stdout.readline().decode().strip()
        if line != word:
            raise TargetFailed(f"the proxy sent {line!r} instead of {word!r}; see {self.directory}")

    def shape(self, changes: Iterable[tuple[str, str, Mapping[str, object]]]) -> None:
        """Change links: (source, target, changed fields of `Link`). The change is in effect on return."""
        assert self._proxy is not None, "the proxy starts with the target"
        assert self._proxy.stdin is not None, "the proxy reads from a pipe"
        self._proxy.stdin.write(json.dumps([*changes]).encode() + b"\n")
        self._proxy.stdin.flush()
        self._expect_line("ok")

    def heal_network(self) -> None:
        """Remove all network faults."""
        plain: dict[str, object] = {"mode": "open", "delay_ms": 0.0, "jitter_ms": 0.0, "loss": 0.0}
        self.shape((a, b, plain) for a in self.names for b in self.names if a != b)

    # --- switches ----------------------------------------------------------------------------------

    def switches(self, name: str) -> FaultSwitches | None:
        """Return the fault switches of a node; None if this kind of target has none."""
        del name
        return None

    def logs(self) -> dict[str, str]:
        """Return all logs by file name."""
        return {path.name: path.read_text(errors="replace") for path in sorted(self.directory.glob("log-*.txt"))}

    def close(self) -> None:
        """Kill all processes of the target and unmount its file systems."""
        left = kill_processes_and_unmount(self.directory)
        for launcher in self.launchers.values():
            launcher.wait()
        for helper in (self._proxy, self._cleanup_process):
            if helper is not None:
                helper.kill()
                helper.wait()
                for pipe in (helper.stdin, helper.stdout):
                    if pipe is not None:
                        with contextlib.suppress(OSError):
                            pipe.close()
        if left:
            raise TargetFailed(f"could not be ended: {left}")

    @staticmethod
    def _python(module: str, *arguments: str, cwd: Path, **pipes: Any) -> "subprocess.Popen[bytes]":
        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        command = [sys.executable, "-m", module, *arguments]
        return subprocess.Popen(command, cwd=cwd, env=environment, start_new_session=True, **pipes)


class ActdTarget(Target):
    """A cluster of this checkout; each node has its own launcher and the roles of
    `testing.chaos.cluster.actors_with_faults`.
    """

    kind = "actd"
    transports = ("grpc", "zmq")
    actors = ("raft", "wal", "applier", "gateway")

    def __init__(self, directory: Path, nodes: int, seed: int, settings: Mapping[str, Mapping[str, object]]) -> None:
        super().__init__(directory, nodes, seed)
        ports = free_ports(3 * nodes + nodes * (nodes - 1))
        self._ports = {name: ports[3 * at : 3 * at + 3] for at, name in enumerate(self.names)}
        pairs = [(a, b) for a in self.names for b in self.names if a != b]
        self._proxy_ports = dict(zip(pairs, ports[3 * nodes :], strict=True))
        self.file = self.directory / "cluster.toml"
        self._joined: dict[str, Path] = {}
        """Cluster files of the nodes that joined later: their member ids come from the cluster, not from `file`."""
        self._write(settings)
        self.config: ClusterConfig = load_config(self.file)
        self._switches = {name: FaultSwitches(self._switches_path(name)) for name in self.names}

    def _write(self, settings: Mapping[str, Mapping[str, object]]) -> None:
        everything: dict[str, dict[str, object]] = {
            "raft": {
                "heartbeat_interval_ms": HEARTBEAT_MS,
                "election_timeout_ms": ELECTION_TIMEOUT_MS,
                "snapshot_count": SNAPSHOT_COUNT,
                "snapshot_catchup_entries": CATCHUP_ENTRIES,
            },
            "storage": {"wal_segment_bytes": 1 << 16},
            "supervision": {"max_restarts": 100_000, "max_backoff_ms": 500},
        }
        for section, values in settings.items():
            everything.setdefault(section, {}).update(values)
        lines = [f'token = "{self.directory.name}"']
        for section, values in everything.items():
            lines += [f"[{section}]", *(f"{key} = {value}" for key, value in values.items())]
        for name, (client, peer, zmq) in self._ports.items():
            lines += ["[[nodes]]", f'name = "{name}"']
            lines += [f'client = "127.0.0.1:{client}"', f'peer = "127.0.0.1:{peer}"', f'zmq = "127.0.0.1:{zmq}"']
        self.file.write_text("\n".join(lines) + "\n")

    def peer_url(self, name: str) -> str:
        """Return a node's peer URL."""
        return f"http://127.0.0.1:{self._ports[name][1]}"

    def other_peer_url(self, name: str) -> str:
        """Return a second URL of the same port; connections to it bypass the proxy."""
        return f"http://localhost:{self._ports[name][1]}"

    def rejoin(self, name: str, url: str) -> None:
        """Start a node with an empty disk, as a new member that was added at `url`."""
        shutil.rmtree(self.data_dir(name), ignore_errors=True)
        joined = self._joined[name] = self.directory / f"joining-{name}.toml"
        own = f'name = "{name}"\n'
        advertised = self.file.read_text().replace(own, f'{own}advertise_peer_urls = ["{url}"]\n')
        joined.write_text(f'initial_cluster_state = "existing"\n{advertised}')
        self.launch(name)

    def _switches_path(self, name: str) -> Path:
        return self.directory / f"switches-{name}"

    def grpc(self, name: str) -> str:
        """See `Target.grpc`."""
        return f"127.0.0.1:{self._ports[name][0]}"

    def zmq(self, name: str) -> str:
        """See `Target.zmq`."""
        return f"tcp://127.0.0.1:{self._ports[name][2]}"

    def _launch(self, name: str) -> "subprocess.Popen[bytes]":
        proxies = [
            f"--proxy={other}=127.0.0.1:{self._proxy_ports[name, other]}" for other in self.names if other != name
        ]
        file = self._joined.get(name, self.file)
        command = [sys.executable, "-m", "tools.chaos.node", str(file), f"--node={name}", *small_limits.flags()]
        command += [f"--data-dir={self.directory / 'data'}", f"--switches={self._switches_path(name)}", *proxies]
        return self._spawn(name, command)

    def _proxy_config(self) -> dict[str, Any]:
        listeners = [
            {"source": a, "target": b, "listen": port, "to": self._ports[b][1]}
            for (a, b), port in self._proxy_ports.items()
        ]
        return {"listeners": listeners, "members": {}, "zmtp": True}

    def switches(self, name: str) -> FaultSwitches:
        """See `Target.switches`."""
        return self._switches[name]


def etcd_binary() -> str | None:
    """Return the etcd binary: `ACTD_TEST_ETCD`, else the one on PATH, else None."""
    return os.environ.get("ACTD_TEST_ETCD") or shutil.which("etcd")


class EtcdTarget(Target):
    """A cluster of real etcd, as the control."""

    kind = "etcd"
    transports = ("grpc",)
    actors = ("etcd",)
    _root_role = "etcd"

    def __init__(self, directory: Path, nodes: int, seed: int) -> None:
        super().__init__(directory, nodes, seed)
        binary = etcd_binary()
        if binary is None:
            raise TargetFailed("there is no etcd on PATH; Debian: apt-get install etcd-server")
        self._binary = binary
        ports = free_ports(3 * nodes)
        self._ports = {name: ports[3 * at : 3 * at + 3] for at, name in enumerate(self.names)}
        """By node: the client port, the peer port, and the proxy's port for the peer port."""
        self._token = self.directory.name

    def grpc(self, name: str) -> str:
        """See `Target.grpc`."""
        return f"127.0.0.1:{self._ports[name][0]}"

    def zmq(self, name: str) -> str:
        """Raise an error: etcd has no ZeroMQ port."""
        raise TargetFailed(f"etcd has no ZeroMQ port: {name}")

    def _advertised(self, name: str) -> str:
        return f"http://127.0.0.1:{self._ports[name][2]}"

    def _launch(self, name: str) -> "subprocess.Popen[bytes]":
        client, peer = (f"http://127.0.0.1:{port}" for port in self._ports[name][:2])
        members = ",".join(f"{each}={self._advertised(each)}" for each in self.names)
        command = [
            *(self._binary, "--name", name, "--data-dir", str(self.data_dir(name))),
            *("--listen-client-urls", client, "--advertise-client-urls", client),
            *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", self._advertised(name)),
            *("--initial-cluster", members, "--initial-cluster-token", self._token, "--log-level", "warn"),
            *("--election-timeout", str(ELECTION_TIMEOUT_MS), "--heartbeat-interval", str(HEARTBEAT_MS)),
            *("--snapshot-count", str(SNAPSHOT_COUNT), "--logger", "zap", "--bcrypt-cost", "4"),
        ]
        self.data_dir(name).mkdir(mode=0o700, parents=True, exist_ok=True)
        return self._spawn(name, command)

    def _proxy_config(self) -> dict[str, Any]:
        listeners = [
            {"source": "", "target": name, "listen": proxy_port, "to": peer}
            for name, (_, peer, proxy_port) in self._ports.items()
        ]
        members = {f"{member_id_of([self._advertised(name)], self._token):x}": name for name in self.names}
        return {"listeners": listeners, "members": members, "zmtp": False}


def make_target(
    kind: str, directory: Path, nodes: int, seed: int, settings: Mapping[str, Mapping[str, object]]
) -> Target:
    """Return a cluster of this kind; no process runs yet."""
    if kind == "actd":
        return ActdTarget(directory, nodes, seed, settings)
    return EtcdTarget(directory, nodes, seed)


def await_leader(target: Target, timeout_s: float) -> str:
    """Wait until a node reports to be leader; return its name.

    Raises:
        TargetFailed: there is no leader within the time limit.
    """
    until = time.monotonic() + timeout_s
    while time.monotonic() < until:
        leader = target.leader()
        if leader is not None:
            return leader
        time.sleep(0.1)
    raise TargetFailed(f"no leader after {timeout_s:.0f} s; see {target.directory}")

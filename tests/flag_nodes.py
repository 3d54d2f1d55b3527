"""Real nodes that are started with etcd's flags."""

import contextlib
import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import psutil
from clusters import START_S, wait_until
from programs import program

from testing.launcher.machine import free_ports
from testing.launcher.process import Process
from testing.launcher.proxy import Listener, Network

ACTD = Path(sys.executable).with_name("actd")
READY = "ready to serve client requests"
ACTORS = ("wal", "applier", "raft", "gateway")


class FlagNode:
    """One node: its flags, its process and its log."""

    def __init__(
        self,
        directory: Path,
        name: str,
        arguments: list[str],
        environment: Mapping[str, str] | None = None,
        command: Sequence[str | Path] = (ACTD,),
    ) -> None:
        self.directory = directory
        self.name = name
        self.arguments = arguments
        self._command = command
        self.log_file = directory / f"{name}.log"
        self._environment = {key: value for key, value in os.environ.items() if not key.startswith(("ETCD_", "ACTD_"))}
        self._environment.update(environment or {})
        self.process: Process | None = None

    def use_release(self, tree: Path | None) -> None:
        """From the next start on, run the sources of release 0.3 in `tree`, or else this checkout."""
        self._command = ("env", f"--chdir={tree}", sys.executable, "-m", "tools.actd") if tree else (ACTD,)

    def start(self) -> None:
        command = [*self._command, *self.arguments]
        self.process = Process(command, self.log_file, cwd=self.directory, environment=self._environment)

    def await_ready(self) -> None:
        """Wait until the log reports that the node is ready."""
        wait_until(lambda: READY in self.log or self.ended, START_S, f"{self.name} is ready")
        assert READY in self.log, self.log

    def await_end(self) -> int:
        """Wait until the node ends; return the exit status."""
        assert self.process is not None, "it was started"
        with contextlib.suppress(subprocess.TimeoutExpired):
            return self.process.wait(START_S)
        raise AssertionError(f"{self.name} still runs after {START_S} s; its log:\n{self.log}")

    @property
    def zmq(self) -> str:
        """The address for ZeroMQ clients, from the flags."""
        (url,) = [text.partition("=")[2] for text in self.arguments if text.startswith("--listen-zmq-urls=")]
        return url.replace("http:", "tcp:")

    @property
    def pid(self) -> int:
        assert self.process is not None, "it was started"
        return self.process.pid

    @property
    def ended(self) -> bool:
        return self.process is None or self.process.poll() is not None

    @property
    def log(self) -> str:
        """The log since the last start."""
        return self.process.log if self.process else ""

    @property
    def lines(self) -> list[dict[str, Any]]:
        """The log since the last start, as JSON."""
        return [json.loads(line) for line in self.log.splitlines()]

    def actors(self) -> dict[str, psutil.Process]:
        found = {}
        for child in psutil.Process(self.pid).children(recursive=True):
            with contextlib.suppress(psutil.NoSuchProcess, psutil.ZombieProcess, IndexError):
                found[child.cmdline()[0].rpartition(" ")[2]] = child
        return {role: found[role] for role in ACTORS if role in found}

    def stop(self) -> int:
        """Send SIGTERM; return the exit status."""
        assert self.process is not None, "it was started"
        self.process.terminate()
        return self.process.wait(START_S)

    def close(self) -> None:
        """Kill the node, even if it is stopped."""
        if self.process is not None:
            self.process.kill_tree()


def etcdctl(endpoints: str, *arguments: str, timeout: str = "50s") -> str:
    command = [program("etcdctl"), f"--endpoints={endpoints}", f"--command-timeout={timeout}", *arguments]
    done = subprocess.run(
        command, capture_output=True, text=True, check=False, env={**os.environ, "ETCDCTL_API": "3"}, timeout=60
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def single_node(directory: Path, **options: Any) -> FlagNode:
    """Return a cluster of one node with a ZeroMQ port, `options` as for `FlagNode`. Its name is s1."""
    client, peer, zmq = (f"http://127.0.0.1:{port}" for port in free_ports(3))
    flags = {
        "name": "s1", "data-dir": "s1", "listen-client-urls": client, "advertise-client-urls": client,
        "listen-peer-urls": peer, "initial-advertise-peer-urls": peer, "initial-cluster": f"s1={peer}",
        "listen-zmq-urls": zmq,
    }  # fmt: skip
    return FlagNode(directory, "s1", [f"--{name}={value}" for name, value in flags.items()], **options)


class FlagCluster:
    """Three nodes that are started with flags. The other members reach the third one through a proxy."""

    def __init__(self, directory: Path) -> None:
        self.client, self.peer, self.metrics = (free_ports(3) for _ in range(3))
        self.dialled = [*self.peer[:2], *free_ports(1)]
        self.initial = ",".join(f"s{at + 1}=http://127.0.0.1:{port}" for at, port in enumerate(self.dialled))
        self.token = f"token-of-{directory.name}"
        self.nodes = [FlagNode(directory, f"s{at + 1}", self.arguments(directory, at)) for at in range(3)]

    def arguments(self, directory: Path, at: int) -> list[str]:
        client = f"http://127.0.0.1:{self.client[at]}"
        return [
            f"--name=s{at + 1}", "--data-dir", str(directory / f"s{at + 1}"),
            "--listen-client-urls", f"{client},unix://s{at + 1}.sock", f"--advertise-client-urls={client}",
            f"-listen-peer-urls=http://127.0.0.1:{self.peer[at]}",
            f"-initial-advertise-peer-urls=http://127.0.0.1:{self.dialled[at]}",
            f"--initial-cluster={self.initial}", f"--initial-cluster-token={self.token}",
            f"--listen-metrics-urls=http://127.0.0.1:{self.metrics[at]}",
            "--snapshot-count=5000", "--logger=zap", "--log-outputs=stderr", "--pre-vote",
            "--election-timeout=3000",  # no leader change on a busy machine
        ]  # fmt: skip

    def endpoint(self, at: int) -> str:
        return f"127.0.0.1:{self.client[at]}"

    @contextlib.contextmanager
    def running(self) -> Iterator[FlagCluster]:
        """Start all nodes; return a context with the cluster, and kill them at the end."""
        proxy = Network([Listener("s3", self.dialled[2], self.peer[2])], {})
        try:
            for node in self.nodes:
                node.start()
            for node in self.nodes:
                node.await_ready()
            yield self
        except BaseException:
            for node in self.nodes:
                print(node.name, node.log[-5000:])
            raise
        finally:
            for node in self.nodes:
                node.close()
            proxy.close()


def http_get(address: tuple[str, int] | str, path: str, *fields: str) -> bytes:
    """Return the whole answer to a GET request to a TCP port or a socket file."""
    if isinstance(address, str):
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(address)
    else:
        connection = socket.create_connection(address)
    with connection:
        connection.settimeout(20)
        lines = [f"GET {path} HTTP/1.1", *(fields or ("Host: localhost",)), "Connection: close"]
        connection.sendall("\r\n".join([*lines, "", ""]).encode())
        answer = b""
        while data := connection.recv(65_536):
            answer += data
        return answer

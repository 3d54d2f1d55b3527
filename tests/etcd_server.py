"""A real etcd on loopback, for comparisons."""

import contextlib
import os
import shutil
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

from clusters import wait_until
from programs import program

from testing.launcher.cluster import EtcdCluster

ETCD = shutil.which("etcd")
START_S = 60.0
CTL_ENVIRONMENT = {
    "PATH": os.environ["PATH"],
    "ETCDCTL_API": "3",
    "ETCDCTL_COMMAND_TIMEOUT": "50s",
    "ETCDCTL_DIAL_TIMEOUT": "50s",
}
"""The environment of etcdctl. Its default timeout of 5 s is too short for a busy machine."""


@contextlib.contextmanager
def running_etcd(
    directory: Path, *options: str, binary: str | None = None, last_signal: signal.Signals = signal.SIGKILL
) -> Iterator[str]:
    """Start a single etcd; return a context with its client address, `host:port`. `last_signal` ends it."""
    binary = binary or program("etcd")
    with contextlib.closing(EtcdCluster(directory, [binary], 1, {"data-dir": directory / "data"})) as cluster:
        cluster.flags["n1"] |= {"name": "default", "initial-cluster": f"default={cluster.peer_url('n1')}"}
        process = cluster.launch("n1", "--log-level=error", *options)
        wait_until(lambda: serves(cluster.client_address("n1")), START_S, lambda: f"etcd is healthy: {process.log}")
        yield cluster.client_address("n1")
        process.send_signal(last_signal)
        process.wait(START_S)


def serves(address: str) -> bool:
    """Return whether `/health` reports success. It does not write, so the store stays at revision 1."""
    host, port = address.split(":")
    with contextlib.suppress(OSError), socket.create_connection((host, int(port)), 1) as connection:
        connection.sendall(f"GET /health HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n".encode())
        connection.settimeout(5)
        answer = b""
        while piece := connection.recv(4096):
            answer += piece
        return b'"health":"true"' in answer
    return False

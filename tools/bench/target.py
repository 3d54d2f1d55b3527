"""The measured servers: a cluster of actd or etcd, with or without TLS."""

import contextlib
import json
import shutil
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from enum import StrEnum
from pathlib import Path
from typing import Final

import psutil

from actors.tls.x509 import issue, write_pair
from protocol.protobuf import rpc_pb2 as rpc
from testing.launcher.cluster import ROOT, ActdCluster, Cluster, EtcdCluster
from testing.launcher.machine import free_ports
from testing.launcher.process import Process
from tools.bench.clients.grpc_load import unary

ACTD: Final = (sys.executable, "-m", "tools.actd")
FLAGS: Final = {"log-level": "warn", "quota-backend-bytes": 8 << 30}
"""Besides the defaults. The quota is the largest that etcd recommends."""


class Tls(StrEnum):
    """Which connections use TLS. Each member also has a client port without it, to check the results."""

    NONE = "none"
    CLIENTS = "clients"
    ALL = "all"


class Target(ABC):
    """A cluster to measure. Its members are known by their client addresses."""

    def __init__(self, name: str, cluster: Cluster, tls: Tls) -> None:
        self.name = name
        self.cluster = cluster
        self.directory = cluster.directory
        self.clients = [cluster.client_address(name) for name in cluster.names]
        secured = [] if tls is Tls.NONE else cluster.names
        self._secure_urls = {name: f"https://127.0.0.1:{free_ports(1)[0]}" for name in secured}
        self._companions: list[Process] = []
        self._last_leader = cluster.names[0]

    def name_of(self, client: str) -> str:
        return self.cluster.names[self.clients.index(client)]

    def zmq(self, client: str) -> str:
        """Return the address for ZeroMQ clients of the member that serves `client`."""
        return self.cluster.zmq(self.name_of(client))

    def pids(self) -> list[int]:
        return [process.pid for process in self.cluster.all_processes()]

    def certificate_files(self) -> tuple[Path, Path]:
        """Return the files of a self-signed certificate for servers and clients, and of its key."""
        files = self.directory / "bench.crt", self.directory / "bench.key"
        if not files[0].exists():
            write_pair(issue(None, "bench", ["127.0.0.1"], 3650, server=True, client=True), *files)
        return files

    def load_url(self, client: str) -> str:
        """Return the URL for loads of the member that serves `client`."""
        return self._secure_urls.get(self.name_of(client), f"http://{client}")

    @abstractmethod
    def start(self) -> None:
        """Start the cluster and wait for a leader."""

    def load_urls(self) -> list[str]:
        """Return the URLs for loads of all members, the leader's first."""
        return [self.load_url(client) for client in sorted(self.clients, key=self.leader().__ne__)]

    def spawn(self, command: list[str]) -> Process:
        """Start a program that uses the cluster and ends with `stop`. It is not in `pids`."""
        self._companions.append(Process(command, self.directory / f"log-{Path(command[0]).name}.txt", cwd=ROOT))
        return self._companions[-1]

    def stop(self) -> None:
        while self._companions:
            self._companions.pop().kill_tree()
        self.cluster.stop()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Run a new cluster. Its logs stay, its data does not."""
        self.wipe()
        try:
            self.start()
            yield
        finally:
            self.cluster.close()
            self.stop()
            self.wipe()

    def wipe(self) -> None:
        shutil.rmtree(self.cluster.data, ignore_errors=True)

    def leader(self) -> str:
        """Wait for a leader and return its client address.

        The last leader is asked first, because a follower of actd that serves a client is not lazy (decision 21).
        """
        if self.cluster.term_as_leader(self._last_leader) is None:
            self._last_leader = self.cluster.await_leader()
        return self.cluster.client_address(self._last_leader)

    def revision(self) -> int:
        """Return the revision of the store, to verify the result of a load."""
        request = rpc.RangeRequest(key=b"\0", limit=1)
        body = unary(self.leader(), "/etcdserverpb.KV/Range", request.SerializeToString())
        return rpc.RangeResponse.FromString(body).header.revision


class Actd(Target):
    """Three nodes of actd from a cluster file, under one launcher. They also serve ZeroMQ clients."""

    cluster: ActdCluster

    def __init__(self, directory: Path, tls: Tls = Tls.NONE) -> None:
        cluster = ActdCluster(directory, 3, {"storage": {"quota_bytes": 0}, "links": {"sockets": "direct"}})
        super().__init__("actd", cluster, tls)
        if tls is Tls.NONE:
            return
        certificate, key = self.certificate_files()
        files = f'cert_file = "{certificate}", key_file = "{key}"'
        for name, lines in cluster.node_lines.items():
            urls = [f"http://{cluster.client_address(name)}", self._secure_urls[name]]
            lines += [f"listen_client_urls = {json.dumps(urls)}", f"client_transport_security = {{{files}}}"]
            if tls is Tls.ALL:
                lines.append(f'peer_transport_security = {{{files}, trusted_ca_file = "{certificate}"}}')
        cluster.write_file(cluster.file)

    def start(self) -> None:
        """Start the cluster and wait for a leader."""
        self.cluster.launch(options=["--log-level", "warning"])
        self.leader()


class Members(Target):
    """Members of actd or etcd, each started by `command` with etcd's flags, as on a machine of its own."""

    cluster: EtcdCluster

    def __init__(
        self,
        name: str,
        directory: Path,
        command: Sequence[str],
        members: int = 3,
        tls: Tls = Tls.NONE,
        more_flags: Mapping[str, object] | None = None,
    ) -> None:
        super().__init__(name, EtcdCluster(directory, command, members, {**FLAGS, **(more_flags or {})}), tls)
        if tls is Tls.NONE:
            return
        certificate, key = self.certificate_files()
        for member, flags in self.cluster.flags.items():
            flags |= {"cert-file": certificate, "key-file": key}
            for flag in ("listen-client-urls", "advertise-client-urls"):
                flags[flag] = f"{flags[flag]},{self._secure_urls[member]}"
            if tls is Tls.ALL:
                flags |= {"peer-cert-file": certificate, "peer-key-file": key, "peer-trusted-ca-file": certificate}
                for flag in ("listen-peer-urls", "initial-advertise-peer-urls", "initial-cluster"):
                    flags[flag] = str(flags[flag]).replace("http:", "https:")

    def start(self) -> None:
        """Start the cluster and wait for a leader."""
        self.cluster.launch_separately()
        self.leader()


class Etcd(Members):
    """Three members of etcd."""

    def __init__(
        self, directory: Path, binary: str, tls: Tls = Tls.NONE, more_flags: Mapping[str, object] | None = None
    ) -> None:
        super().__init__("etcd", directory, [binary], 3, tls, more_flags)


def cpu_seconds(pids: list[int]) -> float:
    total = 0.0
    for pid in pids:
        with contextlib.suppress(psutil.NoSuchProcess):
            times = psutil.Process(pid).cpu_times()
            total += times.user + times.system
    return total


def pss_bytes(pids: list[int]) -> int:
    """Return the total proportional set size of the processes. Shared pages count once."""
    total = 0
    for pid in pids:
        with contextlib.suppress(psutil.Error):
            total += psutil.Process(pid).memory_full_info().pss
    return total


def disk_bytes(directory: Path) -> int:
    """Return the space that a directory uses. Unlike a walk in Python, `du` continues if a file is deleted."""
    return int(subprocess.run(["du", "-sk", directory], capture_output=True, check=False).stdout.split()[0]) * 1024

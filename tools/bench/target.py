"""The measured servers: a cluster of three nodes of actd or etcd, with or without TLS."""

import contextlib
import json
import shutil
import signal
from abc import ABC, abstractmethod
from collections.abc import Mapping
from enum import StrEnum
from pathlib import Path
from typing import Final

import psutil
import typer

from actors.tls.x509 import issue, write_pair
from protocol.protobuf import rpc_pb2 as rpc
from testing.launcher.cluster import ROOT, ActdCluster, Cluster, EtcdCluster
from testing.launcher.machine import free_ports
from testing.launcher.process import Process, send_signal
from tools.bench.clients.grpc_load import unary

ETCD_FLAGS: Final = {"log-level": "error", "quota-backend-bytes": 8 << 30}
"""Besides etcd's defaults. The quota is sufficient for a million keys."""


class Tls(StrEnum):
    """Which connections use TLS. Each member also has a client port without it, to check the results."""

    NONE = "none"
    CLIENTS = "clients"
    ALL = "all"


class Sockets(StrEnum):
    """The sockets between the processes of a node of actd: the setting `links.sockets`."""

    DIRECT = "direct"
    PYZMQ = "pyzmq"


class Target(ABC):
    """A cluster to measure. Its members are known by their client addresses."""

    def __init__(self, name: str, cluster: Cluster, tls: Tls) -> None:
        self.name = name
        self.cluster = cluster
        self.directory = cluster.directory
        self.clients = [cluster.client_address(name) for name in cluster.names]
        self._secure_urls = {name: f"https://127.0.0.1:{free_ports(1)[0]}" for name in cluster.names}
        self._tls = tls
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
        return f"http://{client}" if self._tls is Tls.NONE else self._secure_urls[self.name_of(client)]

    @abstractmethod
    def start(self) -> None:
        """Start the cluster and wait for a leader."""

    @abstractmethod
    def restart(self, client: str) -> None:
        """Kill the member that serves `client`, and restart it with its data."""

    def spawn(self, command: list[str]) -> Process:
        """Start a program that uses the cluster and ends with `stop`. It is not in `pids`."""
        self._companions.append(Process(command, self.directory / "log-clients.txt", cwd=ROOT))
        return self._companions[-1]

    def stop(self) -> None:
        while self._companions:
            self._companions.pop().kill_tree()
        self.cluster.stop()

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
    """Three nodes of actd from a checkout, under one launcher."""

    cluster: ActdCluster

    def __init__(
        self, directory: Path, tls: Tls = Tls.NONE, checkout: Path = ROOT, sockets: Sockets = Sockets.DIRECT
    ) -> None:
        cluster = ActdCluster(directory, 3, {"storage": {"quota_bytes": 0}, "links": {"sockets": sockets}})
        cluster.cwd = checkout
        super().__init__("actd" if checkout == ROOT else "baseline", cluster, tls)
        typer.echo(f"{self.name}: {sockets} sockets")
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

    def restart(self, client: str) -> None:
        """Kill the node's actors. Its supervisor restarts them."""
        send_signal(self.cluster.processes_of(self.name_of(client))["supervisor"].children(), signal.SIGKILL)


class Etcd(Target):
    """Three nodes of etcd."""

    def __init__(
        self, directory: Path, binary: str, tls: Tls = Tls.NONE, more_flags: Mapping[str, object] | None = None
    ) -> None:
        cluster = EtcdCluster(directory, [binary], 3, {**ETCD_FLAGS, **(more_flags or {})})
        super().__init__("etcd", cluster, tls)
        if tls is Tls.NONE:
            return
        certificate, key = self.certificate_files()
        for name, flags in cluster.flags.items():
            flags |= {"cert-file": certificate, "key-file": key}
            for flag in ("listen-client-urls", "advertise-client-urls"):
                flags[flag] = f"{flags[flag]},{self._secure_urls[name]}"
            if tls is Tls.ALL:
                flags |= {"peer-cert-file": certificate, "peer-key-file": key, "peer-trusted-ca-file": certificate}
                for flag in ("listen-peer-urls", "initial-advertise-peer-urls", "initial-cluster"):
                    flags[flag] = str(flags[flag]).replace("http:", "https:")

    def start(self) -> None:
        """Start the cluster and wait for a leader."""
        self.cluster.launch_separately()
        self.leader()

    def restart(self, client: str) -> None:
        self.cluster.kill_node(self.name_of(client))
        self.cluster.launch(self.name_of(client))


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

"""The measured servers: a cluster of three nodes of actd or etcd, on free ports of this machine."""

import contextlib
import functools
import os
import shutil
import signal
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from enum import StrEnum
from pathlib import Path

import psutil

from actors.supervisor.child_process import die_with_parent
from actors.tls.x509_builder import issue, write_pair
from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.cluster.cluster_slots_and_ports import free_ports
from tools.bench.clients.grpc_load import unary
from tools.compile.import_compiled import ROOT

START_TIMEOUT_S = 60.0


class Tls(StrEnum):
    """Which connections use TLS. Each member also has a client port without it, to check the results."""

    NONE = "none"
    CLIENTS = "clients"
    ALL = "all"


class Target(ABC):
    """A cluster to measure. The base class of both servers."""

    name = ""

    def __init__(self, directory: Path, tls: Tls) -> None:
        self.directory = directory
        self.tls = tls
        self.processes: list[subprocess.Popen[bytes]] = []
        self._client_processes: list[subprocess.Popen[bytes]] = []
        addresses = [f"127.0.0.1:{port}" for port in free_ports(9)]
        self.clients = addresses[:3]
        self._secure_urls = [f"https://{address}" for address in addresses[3:6]]
        self._peers = addresses[6:]
        self._peer_urls = [f"{'https' if tls is Tls.ALL else 'http'}://{address}" for address in self._peers]
        self.zmq: list[str] = []
        self.version = ""
        self._last_leader = ""

    def pids(self) -> list[int]:
        """Return the ids of all server processes."""
        found: list[int] = []
        for process in self.processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                root = psutil.Process(process.pid)
                found += [root.pid, *(child.pid for child in root.children(recursive=True))]
        return found

    def certificate_files(self) -> tuple[Path, Path]:
        """Return the files of a self-signed certificate for servers and clients, and of its key."""
        files = self.directory / "bench.crt", self.directory / "bench.key"
        if not files[0].exists():
            self.directory.mkdir(parents=True, exist_ok=True)
            write_pair(issue(None, "bench", ["127.0.0.1"], 30, server=True, client=True), *files)
        return files

    def load_url(self, client: str) -> str:
        """Return the URL for loads of the member that serves `client`."""
        return f"http://{client}" if self.tls is Tls.NONE else self._secure_urls[self.clients.index(client)]

    def start(self) -> None:
        """Start the cluster and wait for a leader."""
        self.spawn_all()
        self.leader()

    @abstractmethod
    def spawn_all(self) -> None:
        """Start all processes of the cluster."""

    @abstractmethod
    def restart(self, client: str) -> None:
        """Kill the member that serves `client`, and restart it with its data."""

    def kill(self) -> None:
        """Kill all processes with SIGKILL, like a power failure."""
        for pid in self.pids():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.stop()

    def stop(self) -> None:
        """Stop all processes."""
        while self._client_processes:
            client = self._client_processes.pop()
            client.kill()
            client.wait()
        for process in self.processes:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGTERM)
        for process in self.processes:
            try:
                process.wait(20)
            except subprocess.TimeoutExpired:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()
        self.processes = []

    def wipe(self) -> None:
        """Delete the data."""
        shutil.rmtree(self.directory, ignore_errors=True)

    def spawn(self, command: list[str], checkout: Path = ROOT, *, is_client: bool = False) -> None:
        """Start one process in its own process group. It ends with this process. Clients are not in `pids`."""
        self.directory.mkdir(parents=True, exist_ok=True)
        follow = functools.partial(die_with_parent, os.getpid(), signal.SIGTERM)
        with (self.directory / f"log-{'client' if is_client else len(self.processes)}").open("ab") as log:
            process = subprocess.Popen(
                command, cwd=checkout, stdout=log, stderr=log, start_new_session=True, preexec_fn=follow
            )
        (self._client_processes if is_client else self.processes).append(process)

    def leader(self) -> str:
        """Wait for a leader and return its client address.

        The last leader is asked first, because a follower of actd that serves a client is not lazy (decision 21).
        """
        until = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < until:
            for address in sorted(self.clients, key=lambda each: each != self._last_leader):
                status = self._status(address)
                if status is not None and status.leader and status.leader == status.header.member_id:
                    self.version, self._last_leader = status.version, address
                    return address
            time.sleep(0.05)
        raise RuntimeError(f"{self.name} has no leader after {START_TIMEOUT_S:.0f} s; see {self.directory}")

    @staticmethod
    def _status(address: str) -> rpc.StatusResponse | None:
        try:
            body = unary(address, "/etcdserverpb.Maintenance/Status", b"")
        except (OSError, RuntimeError):
            return None
        return rpc.StatusResponse.FromString(body)

    def revision(self) -> int:
        """Return the revision of the store, to verify the result of a load."""
        request = rpc.RangeRequest(key=b"\0", limit=1)
        body = unary(self.leader(), "/etcdserverpb.KV/Range", request.SerializeToString())
        return rpc.RangeResponse.FromString(body).header.revision


class Actd(Target):
    """Three nodes of actd from a checkout."""

    name = "actd"

    def __init__(self, directory: Path, tls: Tls = Tls.NONE, checkout: Path = ROOT) -> None:
        super().__init__(directory, tls)
        self.zmq = [f"tcp://127.0.0.1:{port}" for port in free_ports(3)]
        self._checkout = checkout
        if checkout != ROOT:
            self.name = "baseline"

    def spawn_all(self) -> None:
        """Start one launcher with its own cluster file."""
        self.directory.mkdir(parents=True, exist_ok=True)
        lines = [f'data_dir = "{self.directory}"', "[storage]", "quota_bytes = 0"]
        for number in range(3):
            lines += [
                "[[nodes]]",
                f'name = "n{number + 1}"',
                f'client = "{self.clients[number]}"',
                f'peer = "{self._peers[number]}"',
                f'zmq = "{self.zmq[number].removeprefix("tcp://")}"',
                *self._tls_lines(number),
            ]
        file = self.directory / "cluster.toml"
        file.write_text("\n".join(lines))
        self.spawn([sys.executable, "-m", "tools.launch", str(file), "--log-level", "warning"], self._checkout)

    def _tls_lines(self, number: int) -> list[str]:
        if self.tls is Tls.NONE:
            return []
        certificate, key = self.certificate_files()
        files = f'cert_file = "{certificate}", key_file = "{key}"'
        lines = [
            f'listen_client_urls = ["http://{self.clients[number]}", "{self._secure_urls[number]}"]',
            f"client_transport_security = {{{files}}}",
        ]
        if self.tls is Tls.ALL:
            lines.append(f'peer_transport_security = {{{files}, trusted_ca_file = "{certificate}"}}')
        return lines

    def restart(self, client: str) -> None:
        """Kill the node's actors. Its supervisor restarts them."""
        supervisor = f"actd: n{self.clients.index(client) + 1} supervisor"
        for pid in self.pids():
            process = psutil.Process(pid)
            if process.cmdline()[:1] == [supervisor]:
                for actor in process.children():
                    actor.kill()
                return  # other processes may have ended, and then have no command line


class Etcd(Target):
    """Three nodes of etcd."""

    name = "etcd"

    def __init__(self, directory: Path, binary: str, tls: Tls = Tls.NONE) -> None:
        super().__init__(directory, tls)
        self._binary = binary

    def spawn_all(self) -> None:
        """Start three processes with etcd's defaults and a quota that is sufficient for a million keys."""
        for number in range(3):
            self.spawn(self._command(number))

    def restart(self, client: str) -> None:
        """Kill the process and start a new one."""
        number = self.clients.index(client)
        self.processes[number].kill()
        self.processes[number].wait()
        self.spawn(self._command(number))
        self.processes[number] = self.processes.pop()

    def _command(self, number: int) -> list[str]:
        members = ",".join(f"e{each + 1}={url}" for each, url in enumerate(self._peer_urls))
        client, peer = f"http://{self.clients[number]}", self._peer_urls[number]
        name = f"e{number + 1}"
        tls_flags: list[str] = []
        if self.tls is not Tls.NONE:
            certificate, key = self.certificate_files()
            client += f",{self._secure_urls[number]}"
            tls_flags += [f"--cert-file={certificate}", f"--key-file={key}"]
            if self.tls is Tls.ALL:
                tls_flags += [f"--peer-cert-file={certificate}", f"--peer-key-file={key}"]
                tls_flags.append(f"--peer-trusted-ca-file={certificate}")
        return [
            *(self._binary, "--name", name, "--data-dir", str(self.directory / name)),
            *("--listen-client-urls", client, "--advertise-client-urls", client),
            *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
            *("--initial-cluster", members, "--log-level", "error", "--quota-backend-bytes", str(8 << 30)),
            *tls_flags,
        ]


def cpu_seconds(pids: list[int]) -> float:
    """Return the total CPU time of the processes."""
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

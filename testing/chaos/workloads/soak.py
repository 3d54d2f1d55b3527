"""A constant load for a long time, which measures whether anything grows that should not.

Every `SAMPLE_S` it measures the latency of each kind of call, the size of the stores, and the memory and the
descriptors of each process of the first member, which no fault may restart. The load uses at most `KEYS` keys and
compacts the history, so all values should become constant.
"""

import contextlib
import random
import resource
import socket
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

import psutil
from google.protobuf.message import Message

from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.clients import requests
from testing.chaos.clients.transports import CallFailed, GrpcTransport, Transport, ZmqTransport, call_once
from testing.chaos.clients.watch_streams import GrpcWatch
from testing.chaos.cluster.target import status_of
from testing.chaos.workloads.unrecorded import UnrecordedWorkload

SAMPLE_S: Final = 10.0
CLIENTS: Final = 8
CALLS_PER_S: Final = 300.0
WATCHERS: Final = 30
KEYS: Final = 5_000
VALUE_BYTES: Final = 200
LEASE_TTL_S: Final = 20
COMPACT_EVERY: Final = 3
"""In samples, as the next constant."""
DEFRAGMENT_EVERY: Final = 30
IDLE_CONNECTIONS: Final = 5_000
IDLE_REPLACED: Final = 20
"""Idle connections of each member that are replaced with each sample."""
HTTP2_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(3) + b"\x04" + bytes(5)


class SoakWorkload(UnrecordedWorkload):
    """Clients that make calls, watch, or keep idle connections."""

    def prepare(self) -> None:
        _, descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors, descriptors))
        self._took_ms: dict[str, list[float]] = defaultdict(list)
        self._idle: dict[str, list[socket.socket]] = {name: [] for name in self.target.names}
        self.resources.callback(self._close_idle_connections)
        self._random = random.Random(f"{self.seed} idle")
        self._began = time.monotonic()
        self._samples = 0

    def clients(self) -> list[Callable[[], None]]:
        callers = [partial(self._call, number) for number in range(CLIENTS)]
        return [self._sample, *callers, *(partial(self._watch, number) for number in range(WATCHERS))]

    def _sample(self) -> None:
        """Do the maintenance that is due, and measure at the end of the interval."""
        self._samples += 1
        self._replace_idle_connections()
        first = self.target.names[0]
        if self._samples % COMPACT_EVERY == 0 and (status := status_of(self.target, first)) is not None:
            compaction = rpc.CompactionRequest(revision=max(1, status.header.revision - KEYS))
            call_once(self.target.client_address(first), compaction)
        if self._samples % DEFRAGMENT_EVERY == 0:
            for name in self.target.names:
                call_once(self.target.client_address(name), rpc.DefragmentRequest(), 30.0)
        if not self.stopping.wait(max(0.0, self._began + self._samples * SAMPLE_S - time.monotonic())):
            at = time.monotonic() - self._began
            for quantity, source, value in self._measure():
                self.measurements.setdefault(quantity, {}).setdefault(source, []).append((at, value))

    def _measure(self) -> Iterator[tuple[str, str, float]]:
        with self._lock:
            took, self._took_ms = self._took_ms, defaultdict(list)
        for kind, values in sorted(took.items()):
            yield "latency, ms", kind, median(values)
        for role, process in self.target.processes_of(self.target.names[0]).items():
            with contextlib.suppress(psutil.Error):
                yield "memory, MiB", role, _memory_mib(process.pid)
                yield "descriptors", role, process.num_fds()
        for name in self.target.names:
            if (status := status_of(self.target, name)) is not None:
                yield "store, MiB", name, status.dbSize / 2**20

    def _replace_idle_connections(self) -> None:
        """Close some idle connections of each member and all broken ones, and open new ones in their place."""
        for name, connections in self._idle.items():
            self._random.shuffle(connections)
            for number, connection in enumerate(connections):
                if number < IDLE_REPLACED or not _is_open(connection):
                    connection.close()
            connections[:] = [connection for connection in connections if connection.fileno() >= 0]
            host, port = self.target.client_address(name).split(":")
            with contextlib.suppress(OSError):  # a restarting member gets its connections with the next sample
                while len(connections) < IDLE_CONNECTIONS // len(self._idle):
                    connection = socket.create_connection((host, int(port)), 5)
                    connections.append(connection)
                    connection.sendall(HTTP2_PREFACE)
                    connection.setblocking(False)

    def _close_idle_connections(self) -> None:
        for connections in self._idle.values():
            for connection in connections:
                connection.close()

    def _watch(self, number: int) -> None:
        """Watch some keys until the member ends the stream."""
        names = self.target.names
        request = rpc.WatchCreateRequest(key=b"k/%d" % (number % 10), range_end=b"k/%d" % (number % 10) + b"\xff")
        with contextlib.closing(GrpcWatch(self.target.client_address(names[number % len(names)]), request)) as watch:
            while not watch.ended and not self.stopping.is_set():
                watch.take(0.5)
        self.stopping.wait(1.0)

    def _call(self, number: int) -> None:
        """Make calls of every kind at a constant rate."""
        names = self.target.names
        order = [names[(number + step) % len(names)] for step in range(len(names))]
        transport: Transport = (
            ZmqTransport([self.target.zmq(name) for name in order])
            if number % 2
            else GrpcTransport([self.target.client_address(name) for name in order])
        )
        with contextlib.closing(transport):
            for request in _requests(random.Random(f"{self.seed} {number}")):
                if self.stopping.wait(CLIENTS / CALLS_PER_S):
                    return
                kind, began = requests.kind_of(request), time.monotonic()
                try:
                    transport.call(request)
                except CallFailed as failure:
                    self.count(kind, failure.outcome)
                    continue
                with self._lock:
                    self._took_ms[kind].append((time.monotonic() - began) * 1000)
                self.count(kind, "OK")


def _is_open(connection: socket.socket) -> bool:
    try:
        while connection.recv(65_536):
            pass
    except BlockingIOError:
        return True
    except OSError:
        return False
    return False


def _requests(rng: random.Random) -> Iterator[Message]:
    """Yield requests that keep the number of keys and leases constant."""
    while True:
        key = f"k/{rng.randrange(KEYS):04}"
        kind = rng.randrange(100)
        if kind < 40:
            yield requests.put(key, rng.randbytes(VALUE_BYTES // 2).hex())
        elif kind < 70:
            yield requests.get(key)
        elif kind < 80:
            yield requests.scan(key[:-1])
        elif kind < 88:
            yield rpc.DeleteRangeRequest(key=key.encode())
        elif kind < 96:
            compare = rpc.Compare(key=key.encode(), target="VERSION", result="GREATER")  # type: ignore[arg-type]
            yield rpc.TxnRequest(compare=[compare], success=[rpc.RequestOp(request_put=requests.put(key, "txn"))])
        else:
            lease = rng.randrange(1, 1 << 62)
            yield rpc.LeaseGrantRequest(ID=lease, TTL=LEASE_TTL_S)
            yield rpc.PutRequest(key=key.encode(), value=b"leased", lease=lease)
            yield rpc.LeaseKeepAliveRequest(ID=lease)


def _memory_mib(pid: int) -> float:
    """Return the resident memory of a process without files.

    The files are shared with other processes, whose start and end would change this process's share.

    Raises:
        psutil.NoSuchProcess: the process has ended.
    """
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError) as error:
        raise psutil.NoSuchProcess(pid) from error
    return next((int(line.split()[1]) / 1024 for line in status.splitlines() if line.startswith("RssAnon:")), 0.0)

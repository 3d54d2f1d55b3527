"""Run a constant load on three members for a long time, and measure whether anything grows that should not.

Every `SAMPLE_S` the run measures the memory and the descriptors of each process, the latency of each kind of call,
and the size of the stores. The load uses at most `KEYS` keys and compacts the history, so all values should become
constant. The first member never restarts; only its processes are checked for growth.
"""

import contextlib
import random
import resource
import socket
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from statistics import median
from typing import Final

import psutil
from google.protobuf.message import Message

from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.clients import requests
from testing.chaos.clients.transports import CallFailed, GrpcTransport, Transport, ZmqTransport, call_once
from testing.chaos.clients.watch_streams import GrpcWatch
from testing.chaos.cluster.target import make_target, status_of
from testing.chaos.faults.interface import start_stopped_nodes
from testing.chaos.soak.trends import TOLERANCES, Trend, trend_of
from testing.launcher.cluster import Cluster

SAMPLE_S: Final = 10.0
CLIENTS: Final = 8
CALLS_PER_S: Final = 300.0
WATCHERS: Final = 30
KEYS: Final = 5_000
VALUE_BYTES: Final = 200
LEASE_TTL_S: Final = 20
COMPACT_EVERY: Final = 3
"""In samples, as the next two constants."""
DEFRAGMENT_EVERY: Final = 30
RESTART_EVERY: Final = 30
IDLE_REPLACED: Final = 20
"""Idle connections of each member that are replaced with each sample."""
HTTP2_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(3) + b"\x04" + bytes(5)
SETTINGS: Final[dict[str, dict[str, object]]] = {
    "raft": {"snapshot_count": 10_000, "snapshot_catchup_entries": 5_000},
    "storage": {"wal_segment_bytes": 1 << 24, "block_cache_bytes": 1 << 23},
}
"""Caches and log files are small, so that they reach their final size in the first half of the run."""


@dataclass
class Measurements:
    """The measurements of a run."""

    series: dict[str, dict[str, list[tuple[float, float]]]] = field(default_factory=lambda: defaultdict(dict))
    """By quantity and source: pairs of the time in seconds since the start, and the value."""
    restarts: list[float] = field(default_factory=list)
    calls: int = 0
    failed: int = 0

    def add(self, what: str, whose: str, at: float, value: float) -> None:
        self.series[what].setdefault(whose, []).append((at, value))

    def trends(self) -> dict[str, dict[str, Trend | None]]:
        """Return the trend of every series, except those of restarted members."""
        return {
            what: {
                whose: trend_of(points, TOLERANCES[what])
                for whose, points in each.items()
                if "(restarted)" not in whose
            }
            for what, each in self.series.items()
        }


class _Load:
    """Clients that make calls, watch, or keep idle connections."""

    def __init__(self, target: Cluster, seed: int, connections: int) -> None:
        self._target = target
        self._seed = seed
        self._stopping = threading.Event()
        self._lock = threading.Lock()
        self._took_ms: dict[str, list[float]] = defaultdict(list)
        self._idle: dict[str, list[socket.socket]] = {name: [] for name in target.names}
        self._random = random.Random(f"{seed} idle")
        self._connections = connections
        self.calls = 0
        self.failed = 0

    def __enter__(self) -> "_Load":
        self._threads = [threading.Thread(target=self._call, args=(number,)) for number in range(CLIENTS)]
        self._threads += [threading.Thread(target=self._watch, args=(number,)) for number in range(WATCHERS)]
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_exc: object) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()
        for connection in chain.from_iterable(self._idle.values()):
            connection.close()

    def latencies(self) -> dict[str, float]:
        """Return the median latency of each kind of call since the previous call of this method."""
        with self._lock:
            took, self._took_ms = self._took_ms, defaultdict(list)
        return {kind: median(values) for kind, values in sorted(took.items())}

    def replace_idle_connections(self) -> None:
        """Close some idle connections of each member and all broken ones, and open new ones in their place."""
        for name, connections in self._idle.items():
            self._random.shuffle(connections)
            for connection in connections[:IDLE_REPLACED]:
                connection.close()
            connections[:] = [connection for connection in connections[IDLE_REPLACED:] if _is_open(connection)]
            host, port = self._target.client_address(name).split(":")
            with contextlib.suppress(OSError):  # a restarting member gets its connections with the next sample
                while len(connections) < self._connections // len(self._idle):
                    connection = socket.create_connection((host, int(port)), 5)
                    connections.append(connection)
                    connection.sendall(HTTP2_PREFACE)
                    connection.setblocking(False)

    def _watch(self, number: int) -> None:
        """Watch some keys; open a new stream when a member ends the old one."""
        names = self._target.names
        request = rpc.WatchCreateRequest(key=b"k/%d" % (number % 10), range_end=b"k/%d" % (number % 10) + b"\xff")
        while not self._stopping.is_set():
            watch = GrpcWatch(self._target.client_address(names[number % len(names)]), request)
            with contextlib.closing(watch):
                while not watch.ended and not self._stopping.is_set():
                    watch.take(0.5)
            self._stopping.wait(1.0)

    def _call(self, number: int) -> None:
        """Make calls of every kind at a constant rate."""
        names = self._target.names
        order = [names[(number + step) % len(names)] for step in range(len(names))]
        transport: Transport = (
            ZmqTransport([self._target.zmq(name) for name in order])
            if number % 2
            else GrpcTransport([self._target.client_address(name) for name in order])
        )
        with contextlib.closing(transport):
            for request in _requests(random.Random(f"{self._seed} {number}")):
                if self._stopping.wait(CLIENTS / CALLS_PER_S):
                    return
                began = time.monotonic()
                try:
                    transport.call(request)
                except CallFailed:
                    self.failed += 1
                    continue
                took_ms = (time.monotonic() - began) * 1000
                with self._lock:
                    self.calls += 1
                    self._took_ms[requests.kind_of(request)].append(took_ms)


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


def run(
    seconds: float, seed: int, connections: int, directory: Path, print_line: Callable[[str], None]
) -> Measurements:
    """Run the load for `seconds`; return the measurements.

    Raises:
        ClusterFailed: the cluster did not start.
    """
    _, descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors, descriptors))
    target = make_target("actd", directory, 3, SETTINGS)
    found = Measurements()
    try:
        target.launch_separately()
        target.await_leader()
        began = time.monotonic()
        with _Load(target, seed, connections) as load:
            number = 0
            while (at := time.monotonic() - began) < seconds:
                number += 1
                load.replace_idle_connections()
                _maintain(target, number, at, found, print_line)
                time.sleep(max(0.0, began + number * SAMPLE_S - time.monotonic()))
                _measure(target, time.monotonic() - began, load, found)
            found.calls, found.failed = load.calls, load.failed
    finally:
        target.close()
    return found


def _maintain(target: Cluster, number: int, at: float, found: Measurements, print_line: Callable[[str], None]) -> None:
    """Compact, defragment and restart members at their intervals; the first member never restarts."""
    if number % COMPACT_EVERY == 0 and (status := status_of(target, target.names[0])) is not None:
        call_once(
            target.client_address(target.names[0]),
            rpc.CompactionRequest(revision=max(1, status.header.revision - KEYS)),
        )
    if number % DEFRAGMENT_EVERY == 0:
        for name in target.names:
            call_once(target.client_address(name), rpc.DefragmentRequest(), 30.0)
    if number % RESTART_EVERY == 0:
        others = target.names[1:]
        name = others[number // RESTART_EVERY % len(others)]
        print_line(f"{at:6.0f} s: {name} is killed and restarted")
        found.restarts.append(at)
        target.kill_node(name)
        start_stopped_nodes(target, [name])


def _measure(target: Cluster, at: float, load: _Load, found: Measurements) -> None:
    for kind, took_ms in load.latencies().items():
        found.add("latency, ms", kind, at, took_ms)
    for name in target.names:
        mark = "" if name == target.names[0] else " (restarted)"
        for role, process in target.processes_of(name).items():
            with contextlib.suppress(psutil.Error):
                found.add("memory, MiB", f"{name} {role}{mark}", at, _memory_mib(process.pid))
                found.add("descriptors", f"{name} {role}{mark}", at, process.num_fds())
        if (status := status_of(target, name)) is not None:
            found.add("store, MiB", name, at, status.dbSize / 2**20)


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

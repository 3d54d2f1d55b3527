"""Measures a store with a million keys: load time, memory, restart time, and the effect of paging on other clients.

`python -m tools.bench.million_keys ADDRESS` is the paging client. It runs as its own process so that it does not slow
down the measuring client. It reports its first page, reads pages until its standard input ends, and then prints their
number.
"""

import json
import random
import select
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import uvloop
from rich.console import Console

from protocol.protobuf import rpc_pb2 as rpc
from tools.bench.clients import grpc_load
from tools.bench.clients.grpc_load import BenchFailed
from tools.bench.load_runners import PUT_PATH, RANGE_PATH
from tools.bench.target import Actd, Etcd, Sockets, Target, pss_bytes
from tools.command import Command

KEYS: Final = 1_000_000
VALUE_BYTES: Final = 256
PAGE: Final = 500
PART: Final = 50_000
PROBE_S: Final = 10.0
NODES: Final = 3
OVERWRITTEN_SHARE: Final = 10
"""This fraction of the keys is written again before the kill, so that the restart has a log to replay."""
SETTLE_S: Final = 5.0
"""Wait before memory is measured, because both servers release freed memory with a delay."""
PREFIX: Final = b"m/"
PREFIX_END: Final = b"m0"


def load_keys(address: str, keys: int, between: Callable[[], None] = lambda: None) -> float:
    """Put every key once, 1,000 in flight, with values that cannot be compressed. Return puts per second.

    The time to create the requests is excluded, and the time of `between`, which is called after each part.
    """
    rng = random.Random(1)
    took = 0.0
    for start in range(0, keys, PART):
        bodies = [
            rpc.PutRequest(key=PREFIX + b"%012d" % number, value=rng.randbytes(VALUE_BYTES)).SerializeToString()
            for number in range(start, min(start + PART, keys))
        ]
        took += _put_all(address, bodies)
        between()
    return keys / took


def _put_all(address: str, bodies: list[bytes]) -> float:
    connections = next(count for count in (100, 50, 20, 10, 5, 2, 1) if len(bodies) % count == 0)
    began = time.perf_counter()
    latencies = uvloop.run(
        grpc_load.latencies_of(address, PUT_PATH, bodies, connections, 1000 // connections, len(bodies))
    )
    took = time.perf_counter() - began
    if len(latencies) != len(bodies):
        raise BenchFailed(f"{len(latencies)} of {len(bodies)} puts were answered while loading")
    return took


def page_through(address: str) -> int:
    """Read all keys in pages, again and again, until standard input ends. Return the number of pages."""
    pages = 0
    key = PREFIX
    while not select.select([sys.stdin], [], [], 0)[0]:
        request = rpc.RangeRequest(key=key, range_end=PREFIX_END, limit=PAGE)
        response = rpc.RangeResponse.FromString(grpc_load.unary(address, RANGE_PATH, request.SerializeToString(), 60.0))
        assert len(response.kvs) == PAGE or not response.more, "a page that is not the last one is full"
        pages += 1
        if pages == 1:
            print(json.dumps({"paging": True}), flush=True)
        key = response.kvs[-1].key + b"\0" if response.more else PREFIX
    return pages


@contextmanager
def pager(address: str) -> Iterator[list[int]]:
    """Run a paging client. The list contains the number of pages after the end of the block.

    The block starts after the first page, because starting a Python process would disturb the measurement.
    """
    pages: list[int] = []
    command = [sys.executable, "-m", "tools.bench.million_keys", address]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None, "its output is piped"
        try:
            if not process.stdout.readline():
                raise BenchFailed("the paging client did not start")
            yield pages
            output, _ = process.communicate(timeout=90)
        except BaseException:
            process.kill()
            raise
    if process.returncode:
        raise BenchFailed("the paging client failed")
    pages.append(int(json.loads(output)["pages"]))


def probe_put_ms(address: str) -> tuple[float, float]:
    """Return p50 and p99 in ms of puts over `PROBE_S` seconds, 16 in flight."""
    body = rpc.PutRequest(key=b"probe", value=b"v" * VALUE_BYTES).SerializeToString()
    until = time.monotonic() + PROBE_S
    latencies: list[float] = []
    while time.monotonic() < until:
        latencies += uvloop.run(grpc_load.latencies_of(address, PUT_PATH, [body], 16, 1, 1600))
    latencies.sort()
    return tuple(latencies[len(latencies) * share // 100] * 1000 for share in (50, 99))  # type: ignore[return-value]


def count_keys(address: str) -> int:
    request = rpc.RangeRequest(key=PREFIX, range_end=PREFIX_END, count_only=True)
    body = grpc_load.unary(address, RANGE_PATH, request.SerializeToString(), 60.0)
    return rpc.RangeResponse.FromString(body).count


def restart_s(target: Target, keys: int) -> float:
    """Start a stopped cluster. Return the time until its leader answers a linearizable read.

    Raises:
        BenchFailed: keys were lost.
    """
    began = time.monotonic()
    target.start()
    target.revision()
    took = time.monotonic() - began
    held = count_keys(target.leader())
    if held != keys:
        raise BenchFailed(f"{target.name} holds {held} of {keys} keys after a restart")
    return took


def measure(target: Target, keys: int) -> dict[str, float]:
    target.wipe()
    try:
        target.start()
        measurements = {"PSS of a node when empty, MiB": _pss_of_a_node(target, SETTLE_S)}
        measurements |= _loading(target, keys)
        used = sum(file.stat().st_blocks * 512 for file in target.cluster.data.rglob("*") if file.is_file())
        measurements["disk of a node, MiB"] = used / NODES / 2**20
        measurements |= _paging(target.leader())
        target.stop()
        measurements["restart to serving, s"] = restart_s(target, keys)
        load_keys(target.leader(), keys // OVERWRITTEN_SHARE)
        target.cluster.kill_everything()
        measurements["restart after SIGKILL to serving, s"] = restart_s(target, keys)
        measurements["PSS of a node after the restart, MiB"] = _pss_of_a_node(target, SETTLE_S)
    finally:
        target.stop()
    target.wipe()
    return measurements


def _pss_of_a_node(target: Target, after_s: float = 0.0) -> float:
    """Return the mean PSS of a node's processes in MiB, `after_s` seconds from now."""
    time.sleep(after_s)
    return pss_bytes(target.pids()) / NODES / 2**20


def _loading(target: Target, keys: int) -> dict[str, float]:
    """Load all keys and measure the memory after each part, because it peaks during the load."""
    seen: list[float] = []
    rate = load_keys(target.leader(), keys, lambda: seen.append(_pss_of_a_node(target)))
    return {
        "load, puts/s": rate,
        "PSS of a node while loading at most, MiB": max(seen),
        "PSS of a node after the load, MiB": _pss_of_a_node(target, SETTLE_S),
    }


def _paging(leader: str) -> dict[str, float]:
    """Measure puts without other clients, and then while a client reads pages."""
    measurements: dict[str, float] = {}
    measurements["put p50 idle, ms"], measurements["put p99 idle, ms"] = probe_put_ms(leader)
    with pager(leader) as pages:
        began = time.monotonic()
        measurements["put p50 while paging, ms"], measurements["put p99 while paging, ms"] = probe_put_ms(leader)
        paged_s = time.monotonic() - began
    measurements["put p99 paging : idle"] = measurements["put p99 while paging, ms"] / measurements["put p99 idle, ms"]
    measurements[f"pages of {PAGE}/s meanwhile"] = sum(pages) / paged_s
    return measurements


def compare(directory: Path, etcd: str, keys: int, console: Console, sockets: Sockets) -> dict[str, dict[str, float]]:
    """Measure one server after the other. Return the measurements by server name."""
    results: dict[str, dict[str, float]] = {}
    targets: list[Target] = [Etcd(directory / "etcd-million", etcd)] if etcd else []
    for target in (*targets, Actd(directory / "actd-million", sockets=sockets)):
        began = time.monotonic()
        results[target.name] = measure(target, keys)
        console.print(f"{keys:,} keys, {target.name}: {time.monotonic() - began:.0f} s")
    return results


app = Command("million_keys", __doc__)


@app.command()
def main(address: str) -> None:
    """Read all keys in pages until the input ends, and print their number; a process of the benchmark."""
    print(json.dumps({"pages": page_through(address)}))


if __name__ == "__main__":
    app()

"""Compares watches, leases, transactions and Kubernetes' requests of actd and etcd: `python -m tools.bench.watches`.

Each server runs in a new cluster of three nodes. The watches use 100 connections to a follower. After the measurement
the events are checked: each once and in order, also if the follower restarts meanwhile (`resume`). The loads
without watches are in `lease_loads` and `txn_loads`.
"""

import asyncio
import functools
import json
import statistics
import sys
import time
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Annotated, Final

import typer
import uvloop
from rich.console import Console

from protocol.protobuf import rpc_pb2 as rpc
from tools.bench.clients import grpc_load
from tools.bench.clients.grpc_load import BenchFailed
from tools.bench.clients.watch_connection import WatchConnection
from tools.bench.go_programs import default_etcd
from tools.bench.lease_loads import expiry, lease
from tools.bench.target import Actd, Etcd, Target, pss_bytes
from tools.bench.txn_loads import kubernetes, txn
from tools.command import Command

app = Command("bench.watches", __doc__)
console = Console(width=max(Console().width, 120))
VALUE: Final = b"v" * 256
PUT_PATH: Final = "/etcdserverpb.KV/Put"
PUTS: Final = 12_000
RESUME_PUTS: Final = 300
RESUME_PAUSE_S: Final = 0.02
"""Pause between two puts of `resume`, so that some arrive during the restart and some after it."""
CASES: Final = ("watch", "fan", "resume", "idle", "lease", "txn", "kubernetes", "expiry")
CONNECTIONS: Final = 100
POLL_S: Final = 0.02
DELIVERY_S: Final = 60.0
"""Time limit for deliveries after the last put."""


class Watchers:
    """All watches of a load, distributed over the connections."""

    def __init__(self, keys: list[tuple[bytes, bytes]]) -> None:
        """`keys` contains the key and range end of each watch."""
        self.count = len(keys)
        self.resumed = 0
        """Number of streams that were lost and resumed."""
        self._is_reconnecting = False
        self._shares = [keys[number::CONNECTIONS] for number in range(CONNECTIONS)]
        self.connections: list[list[WatchConnection]] = [[] for _ in self._shares]
        """For each share of the watches, its connections in order."""

    async def open(self, address: str) -> None:
        """Connect and wait until all watches are created."""
        for number in range(CONNECTIONS):
            await self._connect(number, address, {})
        await self.wait(0)

    async def reconnect_lost(self, address: str) -> None:
        """Resume every lost stream at the revision after the last event of each watch. Runs until it is cancelled."""
        self._is_reconnecting = True
        while True:
            await asyncio.sleep(POLL_S)
            for number, connections in enumerate(self.connections):
                if connections[-1].lost:
                    try:
                        await self._connect(number, address, self._last_revisions(number))
                    except OSError:
                        break
                    self.resumed += 1

    async def _connect(self, number: int, address: str, received: dict[int, int]) -> None:
        host, _, port = address.rpartition(":")
        creates = [
            rpc.WatchRequest(
                create_request=rpc.WatchCreateRequest(
                    key=key, range_end=end, watch_id=watch, start_revision=received[watch] + 1 if received else 0
                )
            ).SerializeToString()
            for watch, (key, end) in enumerate(self._shares[number], 1)
        ]
        loop = asyncio.get_running_loop()
        _, made = await loop.create_connection(functools.partial(WatchConnection, creates), host, int(port))
        self.connections[number].append(made)

    def _last_revisions(self, number: int) -> dict[int, int]:
        """Return the newest revision that each watch of a share has received, at least that of its creation."""
        received: dict[int, int] = {}
        for connection in self.connections[number]:
            for body in connection.responses:
                response = _response(body)
                newest = response.events[-1].kv.mod_revision if response.events else 0
                if response.created:
                    # A resumed watch starts after its last event, so the revision of its creation must not count.
                    newest = 0 if response.watch_id in received else response.header.revision
                received[response.watch_id] = max(received.get(response.watch_id, 0), newest)
        return received

    @property
    def received(self) -> int:
        return sum(len(connection.responses) for connections in self.connections for connection in connections)

    async def wait(self, events: int) -> None:
        """Wait until all watches are created and `events` events have arrived.

        Raises:
            BenchFailed: they have not arrived in time.
        """
        until = time.perf_counter() + DELIVERY_S
        while self.received < self.count + events:
            before = self.received
            await asyncio.sleep(POLL_S)
            if self.received != before:
                continue
            # Several events can share a response. Count them only if no more responses arrive.
            if self.received >= self.count and self._events() >= events:
                return
            lost = next((connections[-1].lost for connections in self.connections if connections[-1].lost), "")
            if (lost and not self._is_reconnecting) or time.perf_counter() > until:
                raise BenchFailed(f"{self._events()} of {events} events arrived: {lost or 'timed out'}")

    def _events(self) -> int:
        bodies = (body for connections in self.connections for each in connections for body in each.responses)
        return sum(len(_response(body).events) for body in bodies)

    def check(self) -> int:
        """Return the number of delivered events.

        Raises:
            BenchFailed: an event was delivered twice or out of order.
        """
        total = 0
        for connections in self.connections:
            last: dict[int, int] = {}
            for response in (_response(body) for connection in connections for body in connection.responses):
                for event in response.events:
                    if event.kv.mod_revision <= last.get(response.watch_id, 0):
                        raise BenchFailed("an event was delivered twice or out of order")
                    last[response.watch_id] = event.kv.mod_revision
                    total += 1
        return total

    def close(self) -> None:
        for connections in self.connections:
            connections[-1].transport.close()


def _response(body: bytes) -> rpc.WatchResponse:
    return rpc.WatchResponse.FromString(body)


def put_bodies(keys: list[bytes]) -> list[bytes]:
    return [rpc.PutRequest(key=key, value=VALUE).SerializeToString() for key in keys]


async def puts_per_s(target: Target, bodies: list[bytes], count: int) -> float:
    """Return the rate of puts at the leader, 64 in flight."""
    measured = await grpc_load.load(target.leader(), PUT_PATH, bodies, 16, 4, count)
    if measured["failed"]:
        raise BenchFailed("puts failed")
    return measured["per_s"]


async def deliver(target: Target, watchers: Watchers, bodies: list[bytes], count: int, each: int) -> dict[str, float]:
    """Put `count` times with `each` watches per put. Return events per second and memory per watch."""
    member = next(address for address in target.clients if address != target.leader())
    before = pss_bytes(target.pids())
    await watchers.open(member)
    memory = (pss_bytes(target.pids()) - before) / watchers.count
    began = time.perf_counter()
    await puts_per_s(target, bodies, count)
    await watchers.wait(count * each)
    took = time.perf_counter() - began
    delivered = watchers.check()
    watchers.close()
    if delivered != count * each:
        raise BenchFailed(f"{delivered} events were delivered of {count * each}")
    return {"events/s": delivered / took, "KiB per watcher": memory / 1024}


async def watch(target: Target) -> dict[str, float]:
    """Measure 1,000 watches on one prefix."""
    bodies = put_bodies([b"w/%04d" % number for number in range(320)])
    return await deliver(target, Watchers([(b"w/", b"w0")] * 1000), bodies, 320, 1000)


async def fan(target: Target) -> dict[str, float]:
    """Measure 10,000 watches on different keys."""
    keys = [b"f/%05d" % number for number in range(10_000)]
    return await deliver(target, Watchers([(key, b"") for key in keys]), put_bodies(keys), 9_600, 1)


async def resume(target: Target) -> dict[str, float]:
    """Measure 1,000 watches on one prefix while their member is killed and restarted."""
    leader = target.leader()
    member = next(address for address in target.clients if address != leader)
    watchers = Watchers([(b"r/", b"r0")] * 1000)
    await watchers.open(member)
    keeper = asyncio.create_task(watchers.reconnect_lost(member))
    for number, body in enumerate(put_bodies([b"r/%04d" % number for number in range(RESUME_PUTS)])):
        if number == RESUME_PUTS // 3:
            target.restart(member)
        await asyncio.to_thread(grpc_load.unary, leader, PUT_PATH, body)
        await asyncio.sleep(RESUME_PAUSE_S)
    began = time.perf_counter()
    await watchers.wait(RESUME_PUTS * watchers.count)
    took = time.perf_counter() - began
    keeper.cancel()
    delivered = watchers.check()
    watchers.close()
    if delivered != RESUME_PUTS * watchers.count or not watchers.resumed:
        raise BenchFailed(f"{delivered} events were delivered, {watchers.resumed} streams resumed")
    return {"events, each once": delivered, "streams resumed": watchers.resumed, "s until all are delivered": took}


async def idle(target: Target) -> dict[str, float]:
    """Measure puts with 1,000 watches that get no events."""
    bodies = put_bodies([b"i/%04d" % number for number in range(1000)])
    watchers = Watchers([(b"other/%04d" % number, b"") for number in range(1000)])
    await puts_per_s(target, bodies, PUTS)
    alone = [await puts_per_s(target, bodies, PUTS) for _ in range(3)]
    await watchers.open(target.leader())
    beside = [await puts_per_s(target, bodies, PUTS) for _ in range(3)]
    watchers.close()
    share = statistics.median(beside) / statistics.median(alone)
    return {"puts/s beside 1,000 idle watchers": statistics.median(beside), "share of the puts/s alone": share}


LOADS: Final[dict[str, Callable[[Target], Coroutine[object, object, dict[str, float]]]]] = {
    "watch": watch,
    "fan": fan,
    "resume": resume,
    "idle": idle,
    "lease": lease,
    "txn": txn,
    "kubernetes": kubernetes,
    "expiry": expiry,
}


def measure(target: Target, names: list[str]) -> dict[str, dict[str, float]]:
    """Run loads against a new cluster. After a failure, data and logs are kept."""
    target.wipe()
    try:
        target.start()
        found = {}
        for name in names:
            found[name] = uvloop.run(LOADS[name](target))
            console.print(f"{target.name} {name}: {found[name]}")
    finally:
        target.stop()
    target.wipe()
    return found


@app.command()
def bench(
    only: Annotated[str, typer.Option(help=f"any of {', '.join(CASES)}, separated by commas; default: all")] = "",
    skip_etcd: Annotated[bool, typer.Option("--skip-etcd", help="measure only actd")] = False,
    directory: Annotated[Path, typer.Option(help="directory of the data")] = Path("build/bench_events"),
    report: Annotated[Path, typer.Option(help="JSON file for the results")] = Path("build/bench_events.json"),
) -> None:
    """Run the loads, print results and ratios, and write JSON."""
    names = [name.strip() for name in only.split(",") if name.strip()] or list(CASES)
    if unknown := [name for name in names if name not in LOADS]:
        raise typer.BadParameter(f"there is no load {unknown[0]!r}; the loads are {', '.join(CASES)}")
    directory = directory.resolve()
    try:
        theirs = {} if skip_etcd else measure(Etcd(directory / "etcd", default_etcd()), names)
        ours = measure(Actd(directory / "actd"), names)
    except BenchFailed as failed:
        console.print(f"{failed}\ndata and logs are in {directory}", style="red", markup=False)
        raise typer.Exit(1) from failed
    for name in names:
        for figure, value in ours[name].items():
            other = theirs.get(name, {}).get(figure)
            beside = f"  etcd {other:12,.2f}  ratio {value / other:.2f}" if other else ""
            console.print(f"{name:12} {figure:36} actd {value:12,.2f}{beside}")
    report.parent.mkdir(parents=True, exist_ok=True)
    report.write_text(json.dumps({"actd": ours, "etcd": theirs}, indent=2))
    console.print(f"wrote {report}", markup=False)


if __name__ == "__main__":
    sys.exit(app())

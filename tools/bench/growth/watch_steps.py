"""One step of a growing number of watches: their memory, and what they add to a put."""

import asyncio
import random
import time
from collections.abc import Callable
from typing import Final

import uvloop

from protocol.protobuf import rpc_pb2 as rpc
from tools.bench.clients.grpc_load import BenchFailed
from tools.bench.clients.watch_connection import WatchConnection
from tools.bench.growth.lone_member import LoneMember
from tools.bench.growth.store_steps import KEY, REQUESTS, Results, latency_ms, metric
from tools.bench.load_runners import PUT_PATH

CONNECTION_WATCHES: Final = 1000
"""Their requests fit into the first flow-control window of HTTP/2, which `WatchConnection` does not check."""
RESPONSE_TIMEOUT_S: Final = 300.0


def _events(connections: list[WatchConnection]) -> int:
    return sum(len(rpc.WatchResponse.FromString(body).events) for each in connections for body in each.responses)


async def _await_count(connections: list[WatchConnection], count_of: Callable[[], int], count: int) -> None:
    until = time.monotonic() + RESPONSE_TIMEOUT_S
    while (received := count_of()) < count:
        if any(each.lost for each in connections) or time.monotonic() > until:
            raise BenchFailed(f"{received} of {count} responses or events have arrived")
        await asyncio.sleep(0.001)


async def _open(member: LoneMember, numbers: range, *, prefixes: bool) -> WatchConnection:
    """Return a connection with one watch for each of the keys with these numbers, or for each as a prefix."""
    creates = [
        rpc.WatchRequest(
            create_request=rpc.WatchCreateRequest(key=KEY % number, range_end=KEY % (number + 1) if prefixes else b"")
        ).SerializeToString()
        for number in numbers
    ]
    host, _, port = member.address.rpartition(":")
    _, connection = await asyncio.get_running_loop().create_connection(
        lambda: WatchConnection(creates), host, int(port)
    )
    await _await_count([connection], lambda: len(connection.responses), len(numbers))
    connection.responses.clear()
    return connection


async def _measure(member: LoneMember, watches: int, *, prefixes: bool) -> Results:
    rng = random.Random(watches)
    puts = [rpc.PutRequest(key=KEY % rng.randrange(watches), value=b"v").SerializeToString() for _ in range(REQUESTS)]
    empty_mib, cpu_s = member.memory_mib(), member.cpu_s()
    connections = [
        await _open(member, range(first, min(first + CONNECTION_WATCHES, watches)), prefixes=prefixes)
        for first in range(0, watches, CONNECTION_WATCHES)
    ]
    results = {"watch_memory_mib": member.memory_mib() - empty_mib, "create_cpu_s": member.cpu_s() - cpu_s}
    if (found := metric(member, "etcd_debugging_mvcc_watcher_total")) != watches:
        raise BenchFailed(f"the server has {found:.0f} of {watches} watches")
    began = time.monotonic()
    metric(member, "etcd_debugging_mvcc_watcher_total")
    results["metrics_ms"] = (time.monotonic() - began) * 1000
    results |= await asyncio.to_thread(latency_ms, member, "put", PUT_PATH, puts)
    revision = member.read(rpc.RangeRequest(key=b"\0")).header.revision
    await _await_count(connections, lambda: _events(connections), revision - 1)
    for connection in connections:
        connection.transport.abort()
    return results


def watch(member: LoneMember, watches: int, *, prefixes: bool) -> Results:
    """Open watches for different keys in an empty store, and time puts that each send an event to one of them."""
    return uvloop.run(_measure(member, watches, prefixes=prefixes))

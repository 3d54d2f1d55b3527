"""Measures lease grants, and puts while 100,000 leases expire in the same second, until all their keys are deleted.

`tools.bench.watches` runs them as `lease` and `expiry`. Each expiring lease has one key, so each expiry is a write.
"""

import asyncio
import time
from typing import Final

from protocol.protobuf import rpc_pb2 as rpc
from tools.bench.clients import grpc_load
from tools.bench.clients.grpc_load import BenchFailed
from tools.bench.target import Target

GRANTS: Final = 6_000
LEASES: Final = 100_000
PREFIX: Final = b"held/"
PREFIX_END: Final = b"held0"
SETUP_TIMEOUT_S: Final = 60.0
"""Time limit for granting the leases, attaching the keys and measuring the baseline."""
BASELINE_PUTS: Final = 8_000
PUTS_AT_ONCE: Final = 2_000
EXPIRY_TIMEOUT_S: Final = 120.0
"""Time limit for the deletion of all keys."""
GRANT: Final = "/etcdserverpb.Lease/LeaseGrant"
PUT: Final = "/etcdserverpb.KV/Put"
RANGE: Final = "/etcdserverpb.KV/Range"


async def _set_up(leader: str, ends_at: float) -> None:
    """Grant leases that all expire in the same second, and attach one key to each."""
    batch_size = 5_000
    for first in range(1, LEASES + 1, batch_size):
        ttl_s = round(ends_at - time.perf_counter())
        grants = [
            rpc.LeaseGrantRequest(ID=first + number, TTL=ttl_s).SerializeToString() for number in range(batch_size)
        ]
        await _all(leader, GRANT, grants)
    for first in range(1, LEASES + 1, batch_size):
        numbers = range(first, first + batch_size)
        puts = [rpc.PutRequest(key=b"held/%06d" % n, value=b"v", lease=n).SerializeToString() for n in numbers]
        await _all(leader, PUT, puts)


async def _all(leader: str, path: str, bodies: list[bytes]) -> None:
    """Send each request once, 80 in flight."""
    connections = 20
    assert len(bodies) % connections == 0, "each connection sends an equal share"
    done = await grpc_load.load(leader, path, bodies, connections, 4, len(bodies))
    if done["failed"] or done["answered"] != len(bodies):
        raise BenchFailed(f"{done['failed']:.0f} calls of {path} failed")


def _keys_left(leader: str) -> int:
    request = rpc.RangeRequest(key=PREFIX, range_end=PREFIX_END, count_only=True)
    return rpc.RangeResponse.FromString(grpc_load.unary(leader, RANGE, request.SerializeToString(), 30.0)).count


def _p99_ms(latencies: list[float]) -> float:
    return sorted(latencies)[len(latencies) * 99 // 100] * 1000


async def _puts(leader: str, count: int) -> list[float]:
    """Return the duration of each put, 8 in flight, which leaves CPU time for the expiry."""
    bodies = [rpc.PutRequest(key=b"b/%04d" % number, value=b"v" * 256).SerializeToString() for number in range(1000)]
    return await grpc_load.latencies_of(leader, PUT, bodies, 8, 1, count)


async def expiry(target: Target) -> dict[str, float]:
    """Measure puts while 100,000 leases with one key each expire.

    Raises:
        BenchFailed: the setup took too long, or the keys were not deleted in time.
    """
    leader = target.leader()
    ends_at = time.perf_counter() + SETUP_TIMEOUT_S
    await _set_up(leader, ends_at)
    if _keys_left(leader) != LEASES:
        raise BenchFailed(f"{_keys_left(leader)} of {LEASES} keys exist")
    baseline = await _puts(leader, BASELINE_PUTS)
    if time.perf_counter() > ends_at - 1:
        raise BenchFailed(f"setting up took more than {SETUP_TIMEOUT_S:.0f} s")
    await asyncio.sleep(ends_at - 1 - time.perf_counter())
    beside: list[float] = []
    while _keys_left(leader):
        beside += await _puts(leader, PUTS_AT_ONCE)
        if time.perf_counter() > ends_at + EXPIRY_TIMEOUT_S:
            raise BenchFailed(
                f"{_keys_left(leader)} keys exist {EXPIRY_TIMEOUT_S:.0f} s after the expiry of their leases"
            )
    gone_s = time.perf_counter() - ends_at
    return {
        "put p99 ms before": _p99_ms(baseline),
        "put p99 ms while they end": _p99_ms(beside),
        "times the p99 before": _p99_ms(beside) / _p99_ms(baseline),
        "s until all are gone": gone_s,
    }


async def lease(target: Target) -> dict[str, float]:
    """Measure lease grants, 64 in flight."""
    bodies = [rpc.LeaseGrantRequest(TTL=3600).SerializeToString()]
    measured = await grpc_load.load(target.leader(), GRANT, bodies, 16, 4, GRANTS)
    return {"grants/s": measured["per_s"]}

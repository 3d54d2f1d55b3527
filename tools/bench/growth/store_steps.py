"""The phases of one step of a growing store: load and change pairs, time single requests, save a snapshot."""

import random
import time
import urllib.request
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

import grpc
import uvloop

from protocol.protobuf import rpc_pb2 as rpc
from tools.bench.clients import grpc_load
from tools.bench.clients.grpc_load import BenchFailed
from tools.bench.growth.lone_member import MIB, LoneMember
from tools.bench.load_runners import PUT_PATH, RANGE_PATH

Results = dict[str, float]

TXN_PUTS: Final = 128
"""etcd's default limit for the operations of a txn."""
TXNS_IN_FLIGHT: Final = 8
ATTEMPTS_MAX: Final = 20
"""A txn is repeated after a timeout, so a load survives a pause of the machine."""
RANDOM_BYTES: Final = 64 * MIB
"""Values are parts of this many random bytes: far more than the window of a compressor."""
PAGE_KEYS: Final = 500
REQUESTS: Final = 1000
PAGES: Final = 100
PROBE_S: Final = 2.0
SETTLE_S_MAX: Final = 300.0
COMPACTIONS: Final = "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds_count"
PREFIX: Final = b"m/"
PREFIX_END: Final = b"m0"
KEY: Final = PREFIX + b"%012d"


class Shape(NamedTuple):
    """The pairs of a store."""

    value_bytes: int
    changed_percent: int
    """A step overwrites random keys: this percentage of the number of keys that it adds."""


def put_txns(numbers: Sequence[int], value_bytes: int) -> Iterator[bytes]:
    """Yield txns that put the keys with these numbers. They are built from bytes, because protobuf is slower."""
    rng = random.Random(len(numbers))
    pool = rng.randbytes(min(RANDOM_BYTES, (len(numbers) + TXN_PUTS) * value_bytes))
    put = rpc.PutRequest(key=KEY % 0, value=b"v" * value_bytes)
    sample = rpc.TxnRequest(success=[rpc.RequestOp(request_put=put)]).SerializeToString()
    before_key, _, before_value = sample[:-value_bytes].partition(put.key)
    template = before_key.replace(b"%", b"%%") + KEY + before_value.replace(b"%", b"%%") + b"%b"
    for first in range(0, len(numbers), TXN_PUTS):
        start = rng.randrange(len(pool) - TXN_PUTS * value_bytes + 1)
        places = zip(numbers[first : first + TXN_PUTS], range(start, len(pool), value_bytes), strict=False)
        yield b"".join([template % (number, pool[at : at + value_bytes]) for number, at in places])


def _send(member: LoneMember, txns: Iterable[bytes]) -> float:
    """Send the txns with `TXNS_IN_FLIGHT` open. Return the server's largest memory in MiB, sampled once a second."""
    call = member.channel.unary_unary("/etcdserverpb.KV/Txn")
    in_flight: deque[tuple[bytes, grpc.Future]] = deque()

    def await_oldest() -> None:
        body, future = in_flight.popleft()
        for _ in range(ATTEMPTS_MAX):
            if future.exception() is None:
                return
            future = call.future(body)
        raise BenchFailed(f"a txn failed: {future.exception()}")

    peak_mib = sample_at = 0.0
    for body in txns:
        in_flight.append((body, call.future(body)))
        if len(in_flight) == TXNS_IN_FLIGHT:
            await_oldest()
        if time.monotonic() > sample_at:
            peak_mib, sample_at = max(peak_mib, member.memory_mib()), time.monotonic() + 1
    while in_flight:
        await_oldest()
    return max(peak_mib, member.memory_mib())


def _count(member: LoneMember) -> rpc.RangeResponse:
    return member.read(rpc.RangeRequest(key=PREFIX, range_end=PREFIX_END, count_only=True))


def _compact(member: LoneMember) -> None:
    """Compact the whole history, and wait until its space is free."""
    finished = metric(member, COMPACTIONS)
    request = rpc.CompactionRequest(revision=_count(member).header.revision)
    member.channel.unary_unary("/etcdserverpb.KV/Compact")(request.SerializeToString())
    # A request with `physical` would time out in a large store. Both servers report the end in a metric.
    while metric(member, COMPACTIONS) <= finished:
        time.sleep(0.5)


def metric(member: LoneMember, name: str) -> float:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{member.address}/metrics") as page:
        lines = page.read().splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(name.encode()))


def load(member: LoneMember, shape: Shape, keys: int) -> Results:
    """Add keys in ascending order until there are `keys`, overwrite random ones, and compact the history."""
    # An interrupted load may have left gaps among its last txns.
    first = max(0, _count(member).count - TXNS_IN_FLIGHT * TXN_PUTS)
    changed = random.Random(keys).choices(range(keys), k=(keys - first) * shape.changed_percent // 100)
    began, cpu_s = time.monotonic(), member.cpu_s()
    peak_mib = _send(member, put_txns(range(first, keys), shape.value_bytes))
    load_s, loaded_cpu_s = time.monotonic() - began, member.cpu_s()
    peak_mib = max(peak_mib, _send(member, put_txns(list(dict.fromkeys(changed)), shape.value_bytes)))
    changed_cpu_s = member.cpu_s()
    _compact(member)
    return {
        "added_keys": keys - first,
        "load_s": load_s,
        "load_cpu_s": loaded_cpu_s - cpu_s,
        "change_cpu_s": changed_cpu_s - loaded_cpu_s,
        "compaction_cpu_s": member.cpu_s() - changed_cpu_s,
        "load_memory_mib": peak_mib,
    }


def latency_ms(member: LoneMember, name: str, path: str, bodies: list[bytes]) -> Results:
    """Return p50 and p99 of requests that are sent one after the other, for at most about `PROBE_S`."""
    latencies: list[float] = []
    until, size = time.monotonic() + PROBE_S, len(bodies) // 20
    while len(latencies) < len(bodies) and time.monotonic() < until:
        part = bodies[len(latencies) : len(latencies) + size]
        # The first request also waits for the connection, so one more is sent and that one is not counted.
        warmed = [bodies[0], *part]
        latencies += uvloop.run(grpc_load.latencies_of(member.address, path, warmed, 1, 1, len(warmed)))[1:]
    latencies.sort()
    return {f"{name}_p{rank}_ms": latencies[len(latencies) * rank // 100] * 1000 for rank in (50, 99)}


def _settle(member: LoneMember) -> float:
    """Wait until the server is idle, at most `SETTLE_S_MAX`: after a kill it repeats compactions. Return the time."""
    began, cpu_s = time.monotonic(), -1.0
    while member.cpu_s() - cpu_s > 0.05 and time.monotonic() < began + SETTLE_S_MAX:
        cpu_s = member.cpu_s()
        time.sleep(0.2)
    return time.monotonic() - began


def probe(member: LoneMember, shape: Shape, keys: int) -> Results:
    """Return the times of the restart and of single requests for random keys, then memory and disk."""
    results = {"restart_s": member.start_s, "restart_cpu_s": member.cpu_s()}
    if (found := _count(member).count) != keys:
        raise BenchFailed(f"the store has {found} of {keys} keys")
    results["settle_s"] = _settle(member)
    rng = random.Random()  # a repeated run must not find its keys in the page cache

    def some(count: int) -> list[bytes]:
        return [KEY % rng.randrange(keys) for _ in range(count)]

    puts = [rpc.PutRequest(key=key, value=rng.randbytes(shape.value_bytes)) for key in some(REQUESTS)]
    gets = [rpc.RangeRequest(key=key) for key in some(REQUESTS)]
    pages = [rpc.RangeRequest(key=key, range_end=PREFIX_END, limit=PAGE_KEYS) for key in some(PAGES)]
    results |= latency_ms(member, "put", PUT_PATH, [each.SerializeToString() for each in puts])
    results |= latency_ms(member, "get", RANGE_PATH, [each.SerializeToString() for each in gets])
    results |= latency_ms(member, "page", RANGE_PATH, [each.SerializeToString() for each in pages])
    return results | {"memory_mib": member.memory_mib(), "disk_mib": member.disk_mib()}


def snapshot(member: LoneMember, shape: Shape, keys: int) -> Results:
    """Return the time to receive a snapshot, as `etcdctl snapshot save` does."""
    began, cpu_s = time.monotonic(), member.cpu_s()
    responses = member.channel.unary_stream("/etcdserverpb.Maintenance/Snapshot")(b"")
    size = len(next(responses))
    first_byte_s = time.monotonic() - began
    size += sum(map(len, responses))
    if size < keys * shape.value_bytes:
        raise BenchFailed(f"a snapshot of {size} bytes cannot contain {keys} pairs")
    return {
        "snapshot_s": time.monotonic() - began,
        "snapshot_first_byte_s": first_byte_s,
        "snapshot_cpu_s": member.cpu_s() - cpu_s,
        "snapshot_mib": size / MIB,
    }

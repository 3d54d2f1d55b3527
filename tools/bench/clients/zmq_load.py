"""A load from one Python process over ZeroMQ: an `AsyncClient` with one worker per call in flight.

`tools.bench` starts `python -m tools.bench.clients.zmq_load ENDPOINT LOAD INFLIGHT REQUESTS` as its own process.
It prints the result as JSON.
"""

import asyncio
import itertools
import json
import time
from collections.abc import Iterator

import uvloop

from actd import AsyncClient
from tools.bench.clients.grpc_load import sequence_of_keys
from tools.bench.load_table import KEY, KEYS_VARIED, VALUE_BYTES, Case
from tools.command import Command


async def worker(client: AsyncClient, case: Case, count: int, keys: Iterator[bytes], latencies: list[float]) -> None:
    """Make `count` calls one after the other. An error ends the process."""
    value = b"v" * VALUE_BYTES
    for _ in range(count):
        key = next(keys)
        began = time.perf_counter()
        if case.writes:
            await client.put(key, value)
        elif await client.get(key, serializable=case.serializable) is None:
            raise RuntimeError(f"the key {key!r} does not exist")
        latencies.append(time.perf_counter() - began)


async def run(endpoint: str, case: Case) -> dict[str, float]:
    keys = itertools.cycle(sequence_of_keys(case.requests, KEYS_VARIED) if case.varied else [KEY])
    latencies: list[float] = []
    async with AsyncClient(endpoint) as client:
        await client.get(KEY)
        began = time.perf_counter()
        share = case.requests // case.inflight
        await asyncio.gather(*(worker(client, case, share, keys, latencies) for _ in range(case.inflight)))
        took = time.perf_counter() - began
    latencies.sort()
    return {
        "per_s": len(latencies) / took,
        "p50_ms": latencies[len(latencies) // 2] * 1000,
        "p99_ms": latencies[len(latencies) * 99 // 100] * 1000,
        "answered": len(latencies),
        "failed": 0,
    }


app = Command("zmq_load", __doc__)


@app.command()
def main(endpoint: str, load: str, inflight: int, requests: int) -> None:
    """Print the result as JSON."""
    print(json.dumps(uvloop.run(run(endpoint, Case(load, inflight, requests)))))


if __name__ == "__main__":
    app()

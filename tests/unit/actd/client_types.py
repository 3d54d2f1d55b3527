"""What users' type checkers see of both clients. `mypy` checks this file; nothing runs it.

An `ignore` that is not needed is an error, so each one asserts that the mistake is found.
"""

import asyncio
import threading
from collections.abc import Mapping
from concurrent.futures import Future
from typing import assert_type

from actd import (
    AsyncClient,
    AsyncRangeStream,
    AsyncWatch,
    Client,
    Get,
    KeyValue,
    Member,
    Metrics,
    Put,
    PutResult,
    RangeStream,
    TxnResult,
    Watch,
)
from actd.recipes import (
    AsyncElection,
    AsyncLock,
    AsyncMemory,
    AsyncQueue,
    Election,
    Lock,
    Memory,
    Queue,
    Semaphore,
    Taken,
)


def use_blocking(client: Client, memory: Memory) -> None:
    """Methods return results."""
    assert_type(client.get("k"), KeyValue | None)
    assert_type(client.at("a:1").txn().commit(), TxnResult)
    assert_type(client.watch("k"), Watch)
    assert_type(client.range_stream("k"), RangeStream)
    assert_type(client.auth.users(), tuple[str, ...])
    assert_type(Queue(client, "q").dequeue(timeout_s=1), Taken)
    assert_type(memory.get("k"), bytes | None)
    with Semaphore(client, "s", 2) as held:
        assert_type(held.lease.lost, threading.Event)
    client.put("k", leese=3)  # type: ignore[call-arg]
    Lock(client, "l").acquire(timeout_s="1")  # type: ignore[arg-type]
    AsyncLock(client, "l")  # type: ignore[arg-type]


def make_mistakes(client: Client) -> None:
    """Wrong types and misspelled options are found, also in ranges, transactions and pipelines."""
    client.put("a", None)  # type: ignore[arg-type]
    client.put("a", 1)  # type: ignore[arg-type]
    client.put("a", ttl_s=0.5)  # type: ignore[arg-type]
    client.lease(0.5)  # type: ignore[arg-type]
    client.range("a", "b", limt=1)  # type: ignore[call-arg]
    client.get_prefix("a", order="up")  # type: ignore[arg-type]
    client.watch_prefix("a", without="puts")  # type: ignore[arg-type]
    Get("a", limt=1)  # type: ignore[call-arg]
    with client.pipeline() as pipeline, client.lease(10) as lease:
        pipeline.put("a", leese=3)  # type: ignore[call-arg]
        pipeline.get("a", revison=3)  # type: ignore[call-arg]
        assert_type(pipeline.put("a", lease=lease), Future[PutResult])
        client.txn().then(Put("a", lease=lease))
        client.put("a", lease=client.lease_grant(10))


def use_as_mapping_and_context(client: Client) -> Mapping[bytes, KeyValue]:
    assert_type(client.by_member(), dict[Member, Client])
    assert_type(client.metrics(), Metrics)
    with Election(client, "leader", "me") as election:
        assert_type(election, Election)
    assert_type(client.cache("a").get("a"), KeyValue | None)
    return client.cache("a")


async def use_asyncio(client: AsyncClient, memory: AsyncMemory) -> None:
    """Methods return awaitables."""
    assert_type(client.get("k"), asyncio.Future[KeyValue | None])
    assert_type(await client.txn().commit(), TxnResult)
    assert_type(client.watch("k"), AsyncWatch)
    assert_type(await client.range_stream("k"), AsyncRangeStream)
    assert_type(await asyncio.create_task(client.auth.users()), tuple[str, ...])
    assert_type(await AsyncQueue(client, "q").dequeue(), Taken)
    assert_type(await memory.get("k"), bytes | None)
    assert_type(await client.by_member(), dict[Member, AsyncClient])
    async with AsyncElection(client, "leader") as election:
        assert_type(election, AsyncElection)
    async with AsyncLock(client, "l") as held:
        assert_type(held.lease.lost, asyncio.Event)
        held.release()  # type: ignore[unused-coroutine]

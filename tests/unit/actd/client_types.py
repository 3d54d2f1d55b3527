"""What users' type checkers see of both clients. `mypy` checks this file; nothing runs it.

An `ignore` that is not needed is an error, so each one asserts that the mistake is found.
"""

import asyncio
import threading
from typing import assert_type

from actd import AsyncClient, AsyncRangeStream, AsyncWatch, Client, KeyValue, RangeStream, TxnResult, Watch
from actd.recipes import AsyncLock, AsyncMemory, AsyncQueue, Lock, Memory, Queue, Semaphore, Taken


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


async def use_asyncio(client: AsyncClient, memory: AsyncMemory) -> None:
    """Methods return awaitables."""
    assert_type(client.get("k"), asyncio.Future[KeyValue | None])
    assert_type(await client.txn().commit(), TxnResult)
    assert_type(client.watch("k"), AsyncWatch)
    assert_type(await client.range_stream("k"), AsyncRangeStream)
    assert_type(await asyncio.create_task(client.auth.users()), tuple[str, ...])
    assert_type(await AsyncQueue(client, "q").dequeue(), Taken)
    assert_type(await memory.get("k"), bytes | None)
    async with AsyncLock(client, "l") as held:
        assert_type(held.lease.lost, asyncio.Event)
        held.release()  # type: ignore[unused-coroutine]

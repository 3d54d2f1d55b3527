"""Locks, semaphores, elections, barriers, queues and transactional memory (docs/recipes.md)."""

from actd.recipes.asyncio_wrappers import (
    AsyncBarrier,
    AsyncDoubleBarrier,
    AsyncElection,
    AsyncLock,
    AsyncPriorityQueue,
    AsyncQueue,
    AsyncSemaphore,
)
from actd.recipes.barriers_and_queues import Taken
from actd.recipes.blocking_wrappers import Barrier, DoubleBarrier, Election, Lock, PriorityQueue, Queue, Semaphore
from actd.recipes.flow_steps import NotHeld
from actd.recipes.transactional_memory import AsyncMemory, Memory, transact, transact_async

__all__ = [
    "AsyncBarrier",
    "AsyncDoubleBarrier",
    "AsyncElection",
    "AsyncLock",
    "AsyncMemory",
    "AsyncPriorityQueue",
    "AsyncQueue",
    "AsyncSemaphore",
    "Barrier",
    "DoubleBarrier",
    "Election",
    "Lock",
    "Memory",
    "NotHeld",
    "PriorityQueue",
    "Queue",
    "Semaphore",
    "Taken",
    "transact",
    "transact_async",
]

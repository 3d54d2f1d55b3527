"""Locks, semaphores, elections, barriers, queues and transactional memory (docs/recipes.md)."""

from actd.recipes.aio import (
    AsyncBarrier,
    AsyncDoubleBarrier,
    AsyncElection,
    AsyncLock,
    AsyncPriorityQueue,
    AsyncQueue,
    AsyncSemaphore,
)
from actd.recipes.barriers_and_queues import Taken
from actd.recipes.blocking import Barrier, DoubleBarrier, Election, Lock, PriorityQueue, Queue, Semaphore
from actd.recipes.flows import NotHeld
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

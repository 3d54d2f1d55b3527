"""Locks, semaphores, elections, barriers, queues and transactional memory (docs/recipes.md)."""

from actd.recipes._recipe import NotHeld
from actd.recipes.locks import AsyncElection, AsyncLock, AsyncSemaphore, Election, Lock, Semaphore
from actd.recipes.queues import (
    AsyncBarrier,
    AsyncDoubleBarrier,
    AsyncPriorityQueue,
    AsyncQueue,
    Barrier,
    Claim,
    DoubleBarrier,
    PriorityQueue,
    Queue,
    Taken,
)
from actd.recipes.stm import AsyncMemory, Memory, transact, transact_async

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
    "Claim",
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

"""An object store in memory whose requests fail, take long, take effect after they have failed, and are repeated."""

import random
from collections.abc import Callable
from functools import partial
from typing import Final

from backup.bucket import BucketFailed, Stored

CHANCES: Final = (0.0, 0.02, 0.1, 0.3)
"""A seed chooses from these how often each kind of fault hits a request."""


class MemoryBucket(dict[str, bytes]):
    """A bucket in a dict. `unix_ms` is its clock."""

    def __init__(self, unix_ms: Callable[[], int] = lambda: 0) -> None:
        super().__init__()
        self.unix_ms = unix_ms
        self.stored_ms: dict[str, int] = {}

    def list(self, prefix: str) -> dict[str, Stored]:
        found = (name for name in self if name.startswith(prefix))
        return {name: Stored(len(self[name]), self.stored_ms.get(name, 0)) for name in found}

    def get(self, name: str) -> bytes:  # type: ignore[override]  # that of `Bucket`
        if name not in self:
            raise FileNotFoundError(name)
        return self[name]

    def put(self, name: str, data: bytes) -> None:
        self[name], self.stored_ms[name] = data, self.unix_ms()

    def time_of(self, name: str) -> int:
        return self.stored_ms.get(name, 0)

    def delete(self, name: str) -> None:
        self.pop(name, None)


class BucketFaults:
    """The faults of a bucket that all members share."""

    def __init__(self, rng: random.Random, delay_us: int, later: Callable[[int, Callable[[], None]], None]) -> None:
        """A slow or repeated request takes up to `delay_us`. `later` calls a function after some microseconds."""
        self.is_active: Callable[[], bool] = lambda: True
        self.hits = 0
        self._rng, self._delay_us, self._later = rng, delay_us, later
        self._chances = {kind: rng.choice(CHANCES) for kind in ("slow", "refused", "unanswered", "late", "repeated")}
        self._chances |= {kind: rng.choice(CHANCES) / 10 for kind in ("absent", "full")}
        self._outage = ""

    def _hits(self, kind: str) -> bool:
        is_hit = self.is_active() and self._rng.random() < self._chances[kind]
        self.hits += is_hit
        return is_hit

    def request(self, wait: Callable[[int], None], change: Callable[[], None] | None = None, *, puts: bool) -> None:
        """Make a change, or let a read pass; raise `BucketFailed` instead, or afterwards."""
        delay_us = self._rng.randrange(1, self._delay_us)
        wait(delay_us if self._hits("slow") else delay_us // 200)
        for kind in ("absent", "full"):
            if not self._outage and self._hits(kind):
                self._outage = kind
                self._later(2 * delay_us, partial(setattr, self, "_outage", ""))
        if self._outage == "absent" or (self._outage and puts) or self._hits("refused"):
            raise BucketFailed("simulated fault: refused")
        if change is None:
            return
        if self._hits("late"):
            self._later(delay_us, change)
            raise BucketFailed("simulated fault: timed out")
        change()
        if self._hits("repeated"):
            self._later(delay_us, change)
        if self._hits("unanswered"):
            raise BucketFailed("simulated fault: no answer")


class FaultyBucket:
    """One member's connection to `files`. `wait` gets the microseconds that a request takes."""

    def __init__(self, files: MemoryBucket, faults: BucketFaults, wait: Callable[[int], None]) -> None:
        self._files = files
        self._request = partial(faults.request, wait)

    def list(self, prefix: str) -> dict[str, Stored]:
        self._request(puts=False)
        return self._files.list(prefix)

    def get(self, name: str) -> bytes:
        self._request(puts=False)
        return self._files.get(name)

    def put(self, name: str, data: bytes) -> None:
        self._request(partial(self._files.put, name, data), puts=True)

    def time_of(self, name: str) -> int:
        self._request(puts=False)
        return self._files.time_of(name)

    def delete(self, name: str) -> None:
        self._request(partial(self._files.delete, name), puts=False)

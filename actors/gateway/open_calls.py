"""Open calls with their deadlines.

Invariants: a call is open until it is answered, cancelled or expired; the open calls stay within the limits of number
and bytes; no data of a closed call remains, except in queues and batches that are cleaned later.
"""

from collections.abc import Callable
from enum import Enum
from typing import Final

from actors.gateway.sharing.holder import Holder
from actors.gateway.sharing.limit import SharedLimit
from protocol.errors import ErrorCode
from protocol.types import Millis

BUCKET_MS: Final = 100
"""Deadlines are grouped in buckets of this width, so a timeout is up to this late."""


class ResponseStep(Enum):
    """What the gateway does with the applier's answer to a request before it responds."""

    ADD_HEADER = "add_header"
    """Add the response header, which answers about leases do not have."""
    COMPLETE_STATUS = "complete_status"
    """Add the leader, the term and the members."""
    LIST_MEMBERS = "list_members"
    """Ask raft for the member list. The answer is empty: the request only waited for a read index."""


class OpenCalls:
    """The calls that wait for an answer, with their deadlines and sizes."""

    def __init__(self, calls_max: int, bytes_max: int, evicted_code: Callable[[int], ErrorCode]) -> None:
        """`evicted_code` returns the error for a call that loses its place to another client's."""
        self.evicted: list[tuple[int, ErrorCode]] = []
        """Calls that have lost their place. They are closed, and the next `expire` returns them."""
        self._calls_max = calls_max
        self._bytes_max = bytes_max
        self._evicted_code = evicted_code
        self._limit: SharedLimit[int] = SharedLimit(calls_max * bytes_max, self._evict)
        """A call counts with its part of `calls_max` or of `bytes_max`, whichever is larger."""
        self._calls: dict[int, int] = {}
        """The bucket of each call."""
        self._buckets: dict[int, dict[int, ErrorCode]] = {}
        self._first_bucket: int | None = None

    def open(
        self, call_id: int, holder: Holder, size: int, now: Millis, deadline: Millis | None, timeout_ms: int
    ) -> bool:
        """Add a call and return True, or return False if a limit is reached and `holder` is the largest.

        The call expires at `deadline` or `timeout_ms` from now, whichever is first.
        """
        if not self._limit.take(holder, call_id, max(self._bytes_max, size * self._calls_max)):
            return False
        code = ErrorCode.TIMEOUT
        until = now + timeout_ms
        if deadline is not None and deadline < until:
            # A client can send any deadline; one in the past becomes "now", so that bucket numbers stay in range.
            until = deadline if deadline > now else now
            code = ErrorCode.DEADLINE_EXCEEDED
        self._add(call_id, until, code)
        return True

    def extend(self, call_id: int, until: Millis) -> None:
        """Let an open call expire later, unless it expires at its client's deadline."""
        waiting = self._buckets[self._calls[call_id]]
        if waiting[call_id] is ErrorCode.TIMEOUT:
            self._add(call_id, until, waiting.pop(call_id))

    def _add(self, call_id: int, until: int, code: ErrorCode) -> None:
        bucket = -(-until // BUCKET_MS)
        self._calls[call_id] = bucket
        waiting = self._buckets.get(bucket)
        if waiting is None:
            self._buckets[bucket] = {call_id: code}
            if self._first_bucket is None or bucket < self._first_bucket:
                self._first_bucket = bucket
        else:
            waiting[call_id] = code

    def __len__(self) -> int:
        return len(self._calls)

    def is_open(self, call_id: int) -> bool:
        """Return whether a call still waits for an answer."""
        return call_id in self._calls

    def close(self, call_id: int) -> bool:
        """Remove a call; return False if it was not open."""
        bucket = self._calls.pop(call_id, -1)
        if bucket < 0:
            return False
        self._limit.release(call_id)
        del self._buckets[bucket][call_id]
        return True

    def holder_of(self, call_id: int) -> Holder:
        """Return the holder of an open call."""
        return self._limit.holder_of(call_id)

    def _evict(self, call_id: int) -> None:
        self.close(call_id)
        self.evicted.append((call_id, self._evicted_code(call_id)))

    def all(self) -> list[int]:
        """Return every open call, oldest first."""
        return list(self._calls)

    @property
    def deadline(self) -> Millis | None:
        """The earliest time at which `expire` can return a call."""
        if self.evicted:
            return Millis(0)
        return None if self._first_bucket is None else Millis(self._first_bucket * BUCKET_MS)

    def expire(self, now: Millis) -> list[tuple[int, ErrorCode]]:
        """Remove the calls whose deadline has passed, and return them and the evicted ones with their errors."""
        expired, self.evicted = self.evicted, []
        while self._first_bucket is not None and self._first_bucket * BUCKET_MS <= now:
            late = self._buckets.pop(self._first_bucket)
            for call_id in late:
                del self._calls[call_id]
                self._limit.release(call_id)
            expired += late.items()
            self._first_bucket = min(self._buckets, default=None)
        return expired

    def check(self) -> None:
        """Assert the invariants."""
        self._limit.check()
        assert len(self._limit) == len(self._calls), "calls miscounted"
        assert self._first_bucket == min(self._buckets, default=None), "a bucket was forgotten"
        in_buckets = sum(len(bucket) for bucket in self._buckets.values())
        assert in_buckets == len(self._calls), f"{in_buckets} deadlines for {len(self._calls)} open calls"

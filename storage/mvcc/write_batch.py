"""The changes of a raft entry before they are written, merged with the engine's data for reads.

Invariant: `get` and `scan` return the same as if the changes were written.
"""

from bisect import bisect_left, insort
from collections.abc import Iterator
from itertools import islice
from operator import itemgetter
from typing import Final, Protocol

from storage.engine.engine import Engine, Timings


class Reader(Protocol):
    """Read access to the engine, with or without unwritten changes."""

    @property
    def timings(self) -> Timings: ...

    def get(self, key: bytes) -> bytes | None:
        """Return the value of `key`, or None."""
        ...

    def scan(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Return the pairs with `start <= key < end`, in order."""
        ...

    def scan_keys(self, start: bytes, end: bytes) -> Iterator[bytes]:
        """Return the keys with `start <= key < end`, in order."""
        ...


_PIECE_BYTES: Final = 256 << 10


def scan_in_pieces(reader: Reader, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
    """Yield the pairs of a range to a caller that writes meanwhile, but not to the rows that it has yet to get.

    An open scan keeps all files of the store, also those that these writes replace, so the store could double.
    """
    while True:
        piece, has_ended = _first_piece(reader.scan(start, end, reverse=reverse))
        yield from piece
        if has_ended:
            return
        last = piece[-1][0]
        start, end = (start, last) if reverse else (last + b"\x00", end)


def _first_piece(pairs: Iterator[tuple[bytes, bytes]]) -> tuple[list[tuple[bytes, bytes]], bool]:
    """Return some pairs, and whether the scan has ended."""
    piece: list[tuple[bytes, bytes]] = []
    size = 0
    for pair in pairs:
        piece.append(pair)
        size += len(pair[0]) + len(pair[1])
        if size >= _PIECE_BYTES:
            return piece, False
    return piece, True


_ABSENT: Final = object()
_KEYS_SORTED_PER_INSERTION: Final = 500
"""Sorting this number of keys, which are mostly in order, takes about as long as the insertion of one.

A txn can alternate tens of thousands of puts and scans, so each scan must not sort all keys again.
"""


class UnwrittenChanges:
    """Unwritten changes over an engine. Hot loops write to `changes` directly; None is a deletion."""

    __slots__ = ("_order", "_ordered", "changes", "engine")

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.changes: dict[bytes, bytes | None] = {}
        self._order: list[bytes] = []
        self._ordered = 0

    @property
    def timings(self) -> Timings:
        return self.engine.timings

    def get(self, key: bytes) -> bytes | None:
        """Return the unwritten value of `key`, or the stored one."""
        value = self.changes.get(key, _ABSENT)
        return self.engine.get(key) if value is _ABSENT else value  # type: ignore[return-value]

    def scan(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Return the merged pairs as of this call."""
        pending = self._pending(start, end)
        stored = self.engine.scan(start, end, reverse=reverse)
        if not pending:
            return stored
        if reverse:
            pending.reverse()
        return _merge(stored, pending, reverse)

    def scan_keys(self, start: bytes, end: bytes) -> Iterator[bytes]:
        """Return the merged keys as of this call."""
        if not self._pending(start, end):
            return self.engine.scan_keys(start, end)
        return map(itemgetter(0), self.scan(start, end))

    def take(self, tables: bytes) -> dict[bytes, bytes | None]:
        """Remove and return the changes in some tables, to be written now."""
        taken: dict[bytes, bytes | None] = {}
        left: dict[bytes, bytes | None] = {}
        for key, value in self.changes.items():
            if key[0] in tables:
                taken[key] = value
            else:
                left[key] = value
        self.clear()
        self.changes = left
        return taken

    def clear(self) -> None:
        """Remove all changes after they were written. A loop that holds `changes` must fetch it again."""
        self.changes = {}
        self._order = []
        self._ordered = 0

    def _pending(self, start: bytes, end: bytes) -> list[tuple[bytes, bytes | None]]:
        if not self.changes:
            return []
        assert self._ordered <= len(self.changes), "a deletion sets a key to None, and never removes it"
        if self._ordered != len(self.changes):
            # A dict keeps insertion order and no key is removed, so only the new keys have to be added.
            new = list(islice(reversed(self.changes), len(self.changes) - self._ordered))
            if len(new) * _KEYS_SORTED_PER_INSERTION < self._ordered:
                for key in new:
                    insort(self._order, key)
            else:
                self._order += new
                self._order.sort()
            self._ordered = len(self._order)
        order = self._order
        changes = self.changes
        return [(key, changes[key]) for key in order[bisect_left(order, start) : bisect_left(order, end)]]


def _merge(
    stored: Iterator[tuple[bytes, bytes]], pending: list[tuple[bytes, bytes | None]], reverse: bool
) -> Iterator[tuple[bytes, bytes]]:
    """Yield both streams in key order. A pending value replaces the stored one; a pending None removes it."""
    position = 0
    count = len(pending)
    for key, value in stored:
        while position < count and (pending[position][0] > key if reverse else pending[position][0] < key):
            pending_key, pending_value = pending[position]
            position += 1
            if pending_value is not None:
                yield pending_key, pending_value
        if position < count and pending[position][0] == key:
            pending_value = pending[position][1]
            position += 1
            if pending_value is not None:
                yield key, pending_value
        else:
            yield key, value
    for pending_key, pending_value in pending[position:]:
        if pending_value is not None:
            yield pending_key, pending_value

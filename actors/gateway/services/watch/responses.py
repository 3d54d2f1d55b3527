"""Encodes WatchResponses. Each event is encoded once for all watchers; only header, watch id and flags differ.

Invariants: the bytes are valid protobuf messages; only fragments divide the events of a revision, and all fragments of
a response but the last have the flag `fragment`.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from protocol.varint import varint
from storage.mvcc.records import PUT, frame, trailer
from storage.spool import Body, slice_of

CHUNK_BYTES: Final = 1024 * 1024
"""Events of several revisions share a response up to this size; the events of one revision always do."""
INVALID_WATCH_ID: Final = -1
"""The watch id of responses that belong to no watcher."""

CREATED: Final = b"\x18\x01"
CANCELED: Final = b"\x20\x01"
_FRAGMENT: Final = b"\x38\x01"
_DELETE: Final = b"\x08\x01"

WITH_PREVIOUS: Final = 1
NO_PUT: Final = 2
NO_DELETE: Final = 4
VARIANT: Final = WITH_PREVIOUS | NO_PUT | NO_DELETE
"""The flags of a watcher that change how its events are encoded."""


class Event:
    """One change of a key; its encoded forms are made at the first use."""

    __slots__ = ("_full", "_plain", "is_put", "main", "previous", "record")

    def __init__(self, record: bytes, previous: bytes) -> None:
        position = trailer(record)
        self.record = record
        self.previous = previous
        """The replaced pair as a protobuf field, or b""."""
        self.main: int = position.main
        self.is_put = position.kind == PUT
        self._plain = b""
        self._full = b""

    def field(self, variant: int) -> bytes:
        """Return the event as an entry of `events`, or b"" if the variant filters it out."""
        if variant and variant & (NO_PUT if self.is_put else NO_DELETE):
            return b""
        if not variant & WITH_PREVIOUS or not self.previous:
            if not self._plain:
                self._plain = _entry(self._body())
            return self._plain
        if not self._full:
            # `previous` starts with the tag of field 2; `prev_kv` is field 3.
            self._full = _entry(self._body() + b"\x1a" + self.previous[1:])
        return self._full

    def _body(self) -> bytes:
        pair = frame(self.record)
        return pair if self.is_put else _DELETE + pair


def _entry(body: bytes) -> bytes:
    return b"\x5a" + varint(len(body)) + body


class Chunk(NamedTuple):
    """The events of one response."""

    first: int
    """The revision of the first event."""
    last: int
    """After this response the watcher has all events up to this revision."""
    ends: Sequence[int]
    """Where each event ends in `payload`."""
    payload: Body


def _chunk(first: int, last: int, fields: list[bytes]) -> Chunk:
    ends: list[int] = []
    size = 0
    for field in fields:
        size += len(field)
        ends.append(size)
    return Chunk(first, last, ends, b"".join(fields))


def split_events(events: Sequence[Event], variant: int, through: int) -> list[Chunk]:
    """Return the events as responses of about `CHUNK_BYTES`; the last one covers all revisions up to `through`."""
    fields: list[bytes] = []
    chunks: list[Chunk] = []
    size = first = last = 0
    for event in events:
        field = event.field(variant)
        if not field:
            continue
        if size >= CHUNK_BYTES and event.main != last:
            chunks.append(_chunk(first, last, fields))
            fields, size = [], 0
        if not fields:
            first = event.main
        last = event.main
        fields.append(field)
        size += len(field)
    if fields:
        chunks.append(_chunk(first, through, fields))
    return chunks


def watch_id_field(watch_id: int) -> bytes:
    """Return the encoded field `watch_id`; protobuf leaves out zero."""
    return b"\x10" + varint(watch_id) if watch_id else b""


def canceled_response(
    header: bytes, watch_id: int, *, created: bool = False, compacted: int = 0, reason: str = ""
) -> bytes:
    """Return the response that cancels a watcher, or with `created` refuses a new one."""
    parts = [header, watch_id_field(watch_id), CREATED if created else b"", CANCELED]
    if compacted:
        parts.append(b"\x28" + varint(compacted))
    if reason:
        raw = reason.encode()
        parts.append(b"\x32" + varint(len(raw)) + raw)
    return b"".join(parts)


def fragments(head: bytes, chunk: Chunk, bytes_max: int) -> Iterator[tuple[bytes, Body]]:
    """Yield the parts of one response, each at most `bytes_max` bytes unless one event alone is larger."""
    ends = chunk.ends
    sent = begin = 0
    while sent < len(ends):
        sent = max(sent + 1, bisect_right(ends, begin + bytes_max - len(head)))
        yield head + _FRAGMENT if sent < len(ends) else head, slice_of(chunk.payload, begin, ends[sent - 1])
        begin = ends[sent - 1]

"""Responses that are too large to be made at once, and are read from the history later, in slices.

A small command can have a huge response: the previous pairs of a deletion, or the ranges of a txn. Applying it must not
take that time and memory, and a limit that the commands of an entry share would make a response depend on its
neighbours. So what does not fit into the entry's `Room` is only described, and the description is read afterwards. The
bytes are the same either way.
Invariant: a read of a `Postponed` gives the same bytes whenever it runs, until the history that it needs is compacted.
"""

from collections.abc import Callable, Generator
from typing import Final

from protocol.errors import ClientError, ErrorCode
from protocol.types import RESPONSE_BYTES_MAX
from protocol.varint import varint
from storage.engine.engine import SLICE_ROWS

ROOM_BYTES: Final = 4 * 1024 * 1024
"""Bytes of the responses of one entry, or of one txn that only reads, that are made at once."""
ROOM_ROWS: Final = 2 * SLICE_ROWS

Slices = Generator[bytes | None, None, bytes]
"""A read that pauses after each slice. It yields the next piece of its response or None, and returns the last piece."""


class Room:
    """What is left for responses which are made at once: bytes, and the rows that their ranges can read."""

    def __init__(self, size_bytes: int) -> None:
        self.left = size_bytes
        self.rows_left = ROOM_ROWS

    def take(self, size: int) -> bool:
        """Subtract `size` bytes and return True, or return False if there are fewer."""
        if size > self.left:
            return False
        self.left -= size
        return True


class Postponed:
    """A part of a response. Each call of `read` starts a new read of it."""

    def __init__(self, read: Callable[[], Slices]) -> None:
        self.read = read
        self._size = -1

    def size(self) -> Generator[None, None, int]:
        """Return the number of bytes, in slices. The first call reads them all."""
        if self._size < 0:
            self._size = yield from self._measure()
        return self._size

    def _measure(self) -> Generator[None, None, int]:
        size = 0
        slices = self.read()
        while True:
            yield None  # also before the first slice: a txn has many parts, which can each be nearly a slice
            try:
                size = _checked(size + len(next(slices) or b""))
            except StopIteration as stop:
                return size + len(stop.value)


Encoded = bytes | Postponed


class _Sequence(Postponed):
    """Parts one after the other; with a tag, as the content of a protobuf field."""

    def __init__(self, tag: bytes, parts: list[Encoded]) -> None:
        super().__init__(self._slices)
        self._tag = tag
        self._parts = parts

    def _content_size(self) -> Generator[None, None, int]:
        size = 0
        for part in self._parts:
            part_size = len(part) if isinstance(part, bytes) else (yield from part.size())
            size = _checked(size + part_size)
        return size

    def _head(self, size: int) -> bytes:
        return self._tag + varint(size) if self._tag else b""

    def _measure(self) -> Generator[None, None, int]:
        size = yield from self._content_size()
        return len(self._head(size)) + size

    def _slices(self) -> Slices:
        # A field's length precedes it, so its content is read twice.
        piece = self._head((yield from self._content_size())) if self._tag else b""
        for part in self._parts:
            if isinstance(part, bytes):
                piece += part
            else:
                yield piece
                piece = yield from part.read()
        return piece


def _checked(size: int) -> int:
    if size > RESPONSE_BYTES_MAX:
        raise ClientError(ErrorCode.RESPONSE_TOO_LARGE)
    return size


def joined(parts: list[Encoded]) -> Encoded:
    """Return `parts` one after the other; as bytes if none of them is postponed."""
    made = [part for part in parts if isinstance(part, bytes)]
    return b"".join(made) if len(made) == len(parts) else _Sequence(b"", parts)


def framed(tag: bytes, content: Encoded) -> Encoded:
    """Return `content` as a protobuf field of bytes or a message, whose encoded tag is `tag`."""
    return tag + varint(len(content)) + content if isinstance(content, bytes) else _Sequence(tag, [content])

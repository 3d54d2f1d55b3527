"""Recognises batches that were already applied, with a bounded, replicated window per proposing member.

A forwarded proposal can be duplicated by the network or by a retry. Its (member, incarnation, batch number) identifies
it, and a duplicate has no effect.
Invariants: a window only moves forward; batches below it are treated as duplicates, because they can be.
"""

from struct import Struct
from typing import Final

from protocol.commands import Origin
from protocol.errors import Corruption
from protocol.types import MemberId
from storage.engine.engine import Engine
from storage.mvcc.records import WINDOW_END, WINDOW_PREFIX

WINDOW_BITS: Final = 1024
"""Batches further behind the highest number of their incarnation are treated as duplicates."""

_HEADER: Final = Struct(">QQ")
_BITMAP_BYTES: Final = WINDOW_BITS // 8
_MASK: Final = (1 << WINDOW_BITS) - 1


class BatchWindow:
    """The applied batches of one member's gateway. Bit n of `bitmap` is batch number `highest - n`."""

    __slots__ = ("bitmap", "highest", "incarnation")

    def __init__(self, incarnation: int = 0, highest: int = 0, bitmap: int = 0) -> None:
        self.incarnation = incarnation
        self.highest = highest
        self.bitmap = bitmap

    def admit(self, incarnation: int, batch_number: int) -> bool:
        """Record the batch and return True, or return False if it is a duplicate, too old, or of an earlier
        incarnation.
        """
        if incarnation < self.incarnation:
            return False
        if incarnation > self.incarnation:
            self.incarnation = incarnation
            self.highest = batch_number
            self.bitmap = 1
            return True
        ahead = batch_number - self.highest
        if ahead > 0:
            self.bitmap = (self.bitmap << ahead | 1) & _MASK if ahead < WINDOW_BITS else 1
            self.highest = batch_number
            return True
        if -ahead >= WINDOW_BITS or self.bitmap >> -ahead & 1:
            return False
        self.bitmap |= 1 << -ahead
        return True

    def pack(self) -> bytes:
        """Return the stored form, without leading zero bytes of the bitmap."""
        return _HEADER.pack(self.incarnation, self.highest) + self.bitmap.to_bytes(
            (self.bitmap.bit_length() + 7) // 8, "big"
        )

    @classmethod
    def unpack(cls, data: bytes) -> BatchWindow:
        if not _HEADER.size <= len(data) <= _HEADER.size + _BITMAP_BYTES:
            raise Corruption(f"window of applied batches of {len(data)} bytes")
        incarnation, highest = _HEADER.unpack_from(data)
        return cls(incarnation, highest, int.from_bytes(data[_HEADER.size :], "big"))


class AppliedBatches:
    """The windows of all members."""

    def __init__(self, engine: Engine, prefix: bytes = b"") -> None:
        """`prefix` comes before the keys of its rows."""
        self._prefix = prefix
        self._windows: dict[bytes, BatchWindow] = {}
        """By their `window_key`."""
        for key, data in engine.scan(prefix + WINDOW_PREFIX, prefix + WINDOW_END):
            self._windows[key[len(prefix) :]] = BatchWindow.unpack(data)

    def last_of(self, member: MemberId) -> tuple[int, int]:
        """Return the highest incarnation and number of a member's batches; zeros if it has none."""
        window = self._windows.get(window_key(member)) or BatchWindow()
        return window.incarnation, window.highest

    def admit(self, origin: Origin, changes: dict[bytes, bytes | None]) -> bool:
        """Record the batch in `changes` and return True, or return False if it must not be applied."""
        key = window_key(origin.member, origin.batch_number)
        window = self._windows.get(key)
        if window is None:
            window = self._windows[key] = BatchWindow()
        if not window.admit(origin.incarnation, origin.batch_number):
            return False
        changes[self._prefix + key] = window.pack()
        return True


def window_key(member: MemberId, batch_number: int = 0) -> bytes:
    """Return the key of the window for a member's batch.

    Old logs can have several interleaved series of one member, which the bits 48 to 53 of the number tell apart
    (decision 0033). In one window, their replay would skip acknowledged writes as those of an earlier incarnation.
    """
    key, series = WINDOW_PREFIX + member.to_bytes(8, "big"), batch_number >> 48 & 63
    return key + bytes((series,)) if series else key

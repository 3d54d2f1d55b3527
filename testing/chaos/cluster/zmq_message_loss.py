"""The boundaries of ZeroMQ messages in a byte stream, so that the proxy can drop whole messages.

Pure. Parses ZMTP 3's greeting and frame headers only.
"""

import random
from typing import Final

GREETING_BYTES: Final = 64
_MORE: Final = 1
_LONG: Final = 2
_COMMAND: Final = 4


class MessageLoss:
    """Filters one direction of a connection and drops some of its messages.

    The greeting and commands always pass: over TCP they cannot get lost alone. Incomplete messages are buffered.
    """

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._data = bytearray()
        self._greeting_left = GREETING_BYTES
        self._at = 0
        """`_data` up to this position is complete frames of a message that is not complete yet."""
        self.lost = 0

    def feed(self, data: bytes, loss: float) -> bytes:
        """Return the complete messages of the buffer and `data`; each message is dropped with probability `loss`."""
        # Do not buffer the greeting: each side waits for the other's first half before it sends its second half.
        greeting, data = data[: self._greeting_left], data[self._greeting_left :]
        self._greeting_left -= len(greeting)
        self._data += data
        return greeting + self._messages(loss)

    def _messages(self, loss: float) -> bytes:
        out: list[bytes] = []
        begin, at = 0, self._at
        while (size := self._frame_size(at)) is not None:
            flags = self._data[at]
            at += size
            if flags & _MORE:
                continue
            if flags & _COMMAND or self._rng.random() >= loss:
                out.append(bytes(self._data[begin:at]))
            else:
                self.lost += 1
            begin = at
        del self._data[:begin]
        self._at = at - begin
        return b"".join(out)

    def _frame_size(self, at: int) -> int | None:
        """Return the size of the frame at `at`, header included, or None if the frame is incomplete."""
        head = 9 if len(self._data) > at and self._data[at] & _LONG else 2
        if len(self._data) < at + head:
            return None
        size = head + int.from_bytes(self._data[at + 1 : at + head], "big")
        return size if len(self._data) >= at + size else None

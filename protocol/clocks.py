"""What a leader has learnt about the members' time from the clock of the backup's bucket (`actors.backup.clock`).

It is in the log, as the command `CLOCK_CHECK`, so that every member answers a time alike, also without the bucket.
"""

from collections.abc import Iterable
from itertools import starmap
from struct import Struct
from typing import Final, NamedTuple

from protocol.errors import Corruption

CLOCK_CHECK_FORMAT_VERSION: Final = 1
CLOCK_ERRORS_MAX: Final = 100
_ERROR: Final = Struct(">qqqq")
_HEAD: Final = Struct(">Bqq")


class ClockError(NamedTuple):
    """The times of the revisions after `after` and up to `last` can be so far ahead of the bucket's."""

    after: int
    last: int
    """0 while it lasts."""
    ahead_ms: int
    """0 if that was not measured."""
    until_ms: int = 0
    """They were all made before this time; 0 if that is unknown."""


class ClockCheck(NamedTuple):
    """All errors that are known. Unless `confirmed_ms` is 0, the clock was `was_ahead_ms` ahead, and is right then."""

    errors: bytes
    """As `pack_errors` gives them."""
    confirmed_ms: int = 0
    was_ahead_ms: int = 0

    def pack(self) -> bytes:
        return _HEAD.pack(CLOCK_CHECK_FORMAT_VERSION, self.confirmed_ms, self.was_ahead_ms) + self.errors

    @classmethod
    def unpack(cls, body: bytes) -> ClockCheck:
        """Raise `Corruption` for a body that `pack` has not made."""
        count, rest = divmod(len(body) - _HEAD.size, _ERROR.size)
        if rest or not 0 <= count <= CLOCK_ERRORS_MAX or body[0] != CLOCK_CHECK_FORMAT_VERSION:
            raise Corruption(f"undecodable clock check of {len(body)} bytes")
        return cls(body[_HEAD.size :], *_HEAD.unpack_from(body)[1:])


def pack_errors(errors: Iterable[ClockError]) -> bytes:
    """Return up to `CLOCK_ERRORS_MAX`. The oldest of more become one whose size is unknown, so none is forgotten."""
    ordered = sorted(set(errors), key=lambda each: (not each.last, each.last, each))
    if len(ordered) > CLOCK_ERRORS_MAX:
        oldest = ordered[: 1 - CLOCK_ERRORS_MAX]
        ordered[: len(oldest)] = [ClockError(min(each.after for each in oldest), oldest[-1].last, 0)]
    return b"".join([_ERROR.pack(*each) for each in ordered])


def ended(errors: list[ClockError], revision: int) -> list[ClockError]:
    return [each._replace(last=each.last or revision) for each in errors]


def lasts(packed: bytes) -> bool:
    """Return whether one of these errors has not ended."""
    return any(not each.last for each in unpack_errors(packed[-_ERROR.size :]))


def unpack_errors(packed: bytes) -> list[ClockError]:
    return list(starmap(ClockError, _ERROR.iter_unpack(packed)))

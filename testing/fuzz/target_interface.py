"""The definition of a fuzz target, and helpers for targets."""

from collections.abc import Callable
from typing import NamedTuple


class FuzzTarget(NamedTuple):
    """Code that reads bytes from outside.

    `run` takes an input. It raises an exception only for a fault: a failed `expect`, or an error that the code under
    test does not declare.
    """

    name: str
    what: str
    """Description of the input and of the code that reads it."""
    run: Callable[[bytes], None]
    seeds: Callable[[], list[bytes]]
    """Valid inputs and known critical ones; mutation starts with them."""
    words: tuple[bytes, ...] = ()
    """The fuzzing dictionary: byte strings with a meaning in this format."""


class CheckFailed(Exception):
    """A check of a fuzz target has failed; the text says which one."""


def expect(holds: object, failure_text: str) -> None:
    """Raise `CheckFailed` with the text in `failure_text` unless `holds` is true."""
    if not holds:
        raise CheckFailed(failure_text)


class FuzzedData:
    """Reads values from an input, from its beginning; at the end of the input, values are zero or empty."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0

    def number(self, below: int) -> int:
        """Return a number in `[0, below)`; it uses the minimum number of bytes."""
        size = ((below - 1).bit_length() + 7) // 8
        return int.from_bytes(self.take(size), "big") % below

    def take(self, size: int) -> bytes:
        taken = self._data[self._at : self._at + size]
        self._at += len(taken)
        return taken

    def rest(self) -> bytes:
        return self.take(len(self._data))

    def __bool__(self) -> bool:
        return self._at < len(self._data)

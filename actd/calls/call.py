"""`Call`, an encoded request with the decoder of its response, and what the calls of all services share."""

from collections.abc import Callable
from typing import Any, Final, Generic, NamedTuple, TypeVar

Key = str | bytes
R = TypeVar("R")
FROM_KEY: Final = b"\0"
"""As `range_end`: all keys from `key` on."""
WATCH_METHOD: Final = 102


class Call(NamedTuple, Generic[R]):
    """A request and the function that decodes its response."""

    method: int
    body: bytes
    read: Callable[[bytes], R]
    repeatable: bool
    """Whether sending it twice does no harm."""
    timeout_s: float | None = None
    """Its time limit; None is that of the client."""


def as_bytes(value: Key) -> bytes:
    """Return text as UTF-8 and bytes as they are."""
    return value.encode() if isinstance(value, str) else value


def prefix_end(prefix: bytes) -> bytes:
    """Return the range end that selects all keys with this prefix."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes((stripped[-1] + 1,)) if stripped else FROM_KEY


def prefix_range(prefix: Key, range_end: Key | None = None) -> tuple[bytes, bytes]:
    """Return the key and the range end that select all keys with this prefix, or from it up to `range_end`."""
    first = as_bytes(prefix)
    if range_end is not None:
        return first, as_bytes(range_end)
    return first or FROM_KEY, prefix_end(first)


def revision_of(fields: dict[str, Any]) -> int:
    """Return the revision in the header of a decoded response."""
    header: dict[str, int] = fields.get("header", {})
    return header.get("revision", 0)


def without_header(fields: dict[str, Any]) -> dict[str, Any]:
    """Return the other fields of a decoded response."""
    return {name: value for name, value in fields.items() if name != "header"}

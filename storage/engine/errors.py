"""Turns the errors of an engine's lookups into ours. `Engine.get` leaves that to its callers, because it is hot."""

from collections.abc import Iterator
from contextlib import contextmanager
from struct import error as StructError  # noqa: N812

from google.protobuf.message import DecodeError

from protocol.errors import Corruption, StoreDamaged
from storage.engine.engine import Engine


@contextmanager
def classifying(engine: Engine) -> Iterator[None]:
    """Return a context in which a lookup of `engine` raises `StoreDamaged` or `DiskFailed`."""
    try:
        yield
    except Exception as error:
        classified = engine.classify_error(error)
        if classified is error:
            raise
        raise classified from error


@contextmanager
def decoding(engine: Engine) -> Iterator[None]:
    """As `classifying`, and a row that has valid checksums but cannot be decoded raises `StoreDamaged` too."""
    try:
        with classifying(engine):
            yield
    except StoreDamaged:
        raise
    except (Corruption, DecodeError, StructError, ValueError, TypeError, LookupError, AssertionError) as error:
        raise StoreDamaged(f"the store cannot be decoded: {error}") from error


def is_of_disk(error: Exception) -> bool:
    """Return whether the disk has failed a read, without reading again as `Engine.classify_error` does."""
    return "IO error" in str(error)


def is_of_memory(reason: str) -> bool:
    """Return whether the text of an error names a row that has changed in a memtable or in the block cache."""
    return "Corrupted memtable entry" in reason or "per key-value checksum" in reason

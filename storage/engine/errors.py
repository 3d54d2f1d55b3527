"""Turns the errors of an engine's lookups into ours. `Engine.get` leaves that to its callers, because it is hot."""

from collections.abc import Iterator
from contextlib import contextmanager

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


def is_of_disk(error: Exception) -> bool:
    """Return whether the disk has failed a read, without reading again as `Engine.classify_error` does."""
    return "IO error" in str(error)

"""Reads a whole store, so that the engine checks the checksum of every block."""

from collections.abc import Callable, Generator
from contextlib import closing

from protocol.types import NO_MEMBER, ClusterId
from storage.engine.engine import Engine, SliceBudget
from storage.mvcc.store import open_store


def scrub_slices(open_engine: Callable[[str], Engine], path: str) -> Generator[None, None, None]:
    """Read the checkpoint in `path`, in slices.

    It gets an engine of its own, because the block cache of one that is in use would answer in place of the files.

    Raises:
        Corruption: a block is damaged.
        DiskFailed: a file cannot be read.
    """
    with closing(open_engine(path)) as engine:
        budget = SliceBudget(engine.timings)
        for _, row in engine.scan_for_damage():
            if budget.is_spent_by(row):
                yield


def copy_check_slices(open_engine: Callable[[str], Engine], path: str) -> Generator[None, None, None]:
    """As `scrub_slices`, and then open it as a store, in one step: a row with valid checksums can prevent that."""
    yield from scrub_slices(open_engine, path)
    with closing(open_engine(path)) as engine:
        open_store(engine, ClusterId(0), NO_MEMBER)

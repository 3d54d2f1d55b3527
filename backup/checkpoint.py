"""Reads the checkpoint of a store before it becomes a full copy. All calls block."""

from collections.abc import Callable
from contextlib import closing
from typing import NamedTuple

from backup.names import Point
from backup.replay import finish, keys_hash_slices
from storage.engine.engine import Engine
from storage.hash import complete_check_slices, tables_hash_slices
from storage.mvcc.records import AUTH_KEY, STATE_KEY, unpack_state
from storage.mvcc.stamps import taken_back
from storage.scrub import scrub_slices
from storage.skipped_entries import last_index_of, rows_to_skip


class Checkpoint(NamedTuple):
    """What a copy says about its store; see `Manifest`."""

    point: Point
    hash: int
    files: list[str]
    taken_back: list[tuple[int, int]]
    skipped: int
    auth: bytes | None
    keys_hash: tuple[int, int]
    is_compared: bool = False


def describe(open_engine: Callable[[str], Engine], path: str) -> Checkpoint:
    """Read the whole store in `path`. Raises `Corruption` at a damaged block."""
    for _ in scrub_slices(open_engine, path):  # the hash alone would not read all blocks
        pass
    with closing(open_engine(path)) as engine:
        point, keys = Point.of(unpack_state(engine.get(STATE_KEY))), finish(keys_hash_slices(engine))
        hashed, skipped = finish(tables_hash_slices(engine, keys[1])), last_index_of(rows_to_skip(engine))
        return Checkpoint(point, hashed, engine.files(), taken_back(engine), skipped, engine.get(AUTH_KEY), keys)


def check(open_engine: Callable[[str], Engine], path: str) -> int:
    """Return what `complete_check_slices` does for the store in `path`."""
    with closing(open_engine(path)) as engine:
        return finish(complete_check_slices(engine))

"""Reads an archive on the user's machine, with the user's own credentials and keys."""

import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from datetime import datetime
from pathlib import Path
from typing import Final

from backup.archive import THREADS, Archive, read_identities
from backup.bucket import open_bucket
from backup.catalog import ENTRY_PREFIX, NOWHERE, ArchiveError, History, OutOfReach, Target
from backup.clocks import WrongClock, future_ms, misleading
from backup.names import Point
from backup.replay import Replay
from backup.witnesses import is_needed
from config.cluster import StorageConfig
from protocol.documents.history import V2_LEASE
from protocol.protobuf.mvcc_pb2 import KeyValue
from storage.engine.disk import PosixDisk
from storage.engine.engine import Engine
from storage.engine.rocksdb import RocksEngine
from storage.mvcc.records import key_value_bytes, kv_bounds
from storage.mvcc.stamps import is_break
from storage.mvcc.values import with_value
from storage.scratch import scratch_directory
from storage.snapshot_dirs import STORE_DIR
from storage.v2.nodes import expires

DOWNLOADS_MAX: Final = 8
"""Files that are fetched at once."""


def open_archive(url: str, identity_files: Sequence[Path]) -> Archive:
    return Archive(open_bucket(url), identities=read_identities(identity_files), threads=THREADS)


@contextmanager
def replaying(archive: Archive, directory: Path, planned: History) -> Iterator[Replay]:
    """Return a context in which stores are restored below `directory`, after a listing has shown `planned`."""
    replay = Replay(archive, PosixDisk(directory), lambda path: RocksEngine(directory, path, StorageConfig()))
    replay.known = planned
    with ThreadPoolExecutor(DOWNLOADS_MAX) as executor:
        replay.map = executor.map
        try:
            yield replay
        finally:
            executor.shutdown(cancel_futures=True)


def future_text(history: History, others: list[History], target: Target) -> str:
    """Return why no time of a generation is sure, or "". Ask right after the listing, because the evidence fades."""
    error_ms = target.unix_ms is not None and future_ms(history, others, int(time.time() * 1000))
    ahead = f"the backup's last time is {round(error_ms / 1000)} s after this machine's, or a later generation's start"
    return f"{ahead}, so a clock can be wrong" if error_ms else ""


def check_clock(
    replay: Replay, history: History, target: Target, found: Point, *, is_for_keys: bool, future: str = ""
) -> None:
    """Raise `ArchiveError` if the bucket's clock may give a time another moment than the cluster's, which is `found`.

    Users and leases change without a revision, so only hash checks may lie between, unless it `is_for_keys`.
    `future` is the result of `future_text`.
    """
    if target.unix_ms is not None:
        for clock in misleading(history, target.unix_ms, found, found):
            _check_against(replay, history, clock, target.unix_ms, found, is_for_keys=is_for_keys)
    if future:
        entry = f" ({ENTRY_PREFIX}{found.index})" * (not is_for_keys)
        raise ArchiveError(f"{future}; give revision {found.revision}{entry} only if the cluster's clock was right")


def _check_against(
    replay: Replay, history: History, clock: WrongClock, unix_ms: int, found: Point, *, is_for_keys: bool
) -> None:
    def moment(point: Point) -> str:
        return f"revision {point.revision}" + f" ({ENTRY_PREFIX}{point.index})" * (not is_for_keys)

    first = found if (clock.ahead_ms or 0) > 0 else clock.after
    last = found if (clock.ahead_ms or 0) < 0 else clock.last or history.end
    choice = (
        f"one of the revisions from {max(first.revision, 1)} to {last.revision}; it is {moment(found)} only if the "
        "time is by the cluster's clock"
    )
    if clock.ahead_ms is None:
        if first.index <= found.index:
            raise ArchiveError(f"{clock.text}; give {choice}")
        return
    is_bounded = clock.last is not None or clock.ahead_ms < 0  # otherwise writes after the end can be missing
    with suppress(ArchiveError):
        other = replay.point_at(history.generation, Target(unix_ms=unix_ms + clock.ahead_ms))
        choice = f"{moment(other)} if the time is by the bucket's clock, or {moment(found)} if by the cluster's"
        first, last = (first, min(last, other)) if clock.ahead_ms > 0 else (max(first, other), last)
        is_bounded = True
    with suppress(ArchiveError):
        between = replay.entries(history.generation, first.index, last.index)
        changes = (is_break(each) or (not is_for_keys and is_needed([each])) for each in between)
        if is_bounded and first.revision >= last.revision and not any(changes):
            return
    raise ArchiveError(f"{clock.text}; give {choice}")


def read_range(
    url: str,
    identity_files: Sequence[Path],
    cluster: int,
    to: int | datetime,
    start: bytes,
    end: bytes | None,
    generation: int | None = None,
    timeline: int = 0,
    written_ms: int = 0,
    written_end: Sequence[int] = NOWHERE,
    *,
    may_be_rolled_back: bool = False,
) -> tuple[int, list[KeyValue]]:
    """Return the revision of a moment, and its pairs from `start` to before `end`. The store needs room in TMPDIR.

    Without a `generation`, the moment is one of the past of `timeline`, if that is known (`Catalog.choose_for`).
    With `may_be_rolled_back`, one before a gap is refused. Pairs that expire by v2 have `V2_LEASE`.

    Raises:
        NodeError: the backup cannot be read, does not have this moment, or shows that the clock was wrong then.
    """
    archive, target = open_archive(url, identity_files), Target.of(to)
    written = Point(*written_end)
    catalog = archive.catalog(None if generation else cluster)
    if timeline and not generation:
        for own in [each for each in catalog.of_timeline(timeline) if each.generation.began_ms == written_ms]:
            archive.check_written(own, written)
        history = catalog.choose_for(timeline, target, written_ms)
    else:
        history = catalog.choose(target, generation)
    future = future_text(history, catalog.with_data(), target)
    with scratch_directory("actd-backup-") as work, replaying(archive, Path(work), history) as replay:
        try:
            if may_be_rolled_back:
                catalog.refuse_before_gap(history, target, "--no-rollback")
            store = replay.restore(STORE_DIR, history.generation, target)
        except OutOfReach as error:
            raise error.for_keys from None
        with closing(store.engine):
            last = written.index - (target.unix_ms is not None)  # a time needs a later entry
            if history.generation.began_ms == written_ms and store.applied > last:
                raise ArchiveError("the cluster has not uploaded that moment yet; see `actdctl backup status`")
            check_clock(replay, history, target, Point.of(store.state()), is_for_keys=True, future=future)
            if target.unix_ms is not None and store.revision == 1:
                raise ArchiveError("that time is before the first write; to delete all keys, give revision 1")
            records = (with_value(store.engine, row) for _, row in store.engine.scan(*kv_bounds(start, end)))
            return store.revision, [_pair(store.engine, record) for record in records]


def _pair(engine: Engine, record: bytes) -> KeyValue:
    pair = KeyValue.FromString(key_value_bytes(record))
    pair.lease = V2_LEASE if expires(engine, record) else pair.lease
    return pair

"""The engine on RocksDB (`rocksdict`), without RocksDB's write-ahead log, because the raft log serves as one.

Owns all RocksDB options. Invariants: there is only one column family, because `flush` and `close` of rocksdict flush
only one, even with atomic flush, and the applied index must not become durable before its data. The status of iterators
is always checked, because an unreadable block otherwise looks like the end of the data. No range is deleted as
such, because iterators skip the blocks below that, and a scrub must read them before a merge does.

rocksdict holds the GIL in write, get and iteration, and releases it in flush, compact_range and close.
"""

import errno
import fcntl
import os
import re
import resource
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from mmap import PAGESIZE, mmap
from operator import itemgetter
from pathlib import Path
from time import perf_counter, sleep
from typing import Any, Final
from uuid import UUID

from rocksdict import (
    AccessType,
    BlockBasedIndexType,
    BlockBasedOptions,
    Cache,
    DBCompressionType,
    Options,
    Rdict,
    ReadOptions,
    WriteBatch,
    WriteOptions,
)

from config.cluster import StorageConfig
from protocol.errors import Corruption, DiskFailed, StoreDamaged
from protocol.files import exists
from storage.engine import checkpoint
from storage.engine.checkpoint import CURRENT, link_store, manifest_of
from storage.engine.disk import DISK_HINTS, MEDIUM_ERRORS
from storage.engine.engine import PROGRESS_ROWS, SNAPSHOT, UNREADABLE, ProgressCallback, Rows, Timings, no_report

_BACKGROUND_JOBS_MAX: Final = 3
"""One flush and two compactions. RocksDB starts the second compaction only when it falls behind."""
_LEVEL_0_FILES: Final = 8
"""So many small ones are merged at once; large ones when they have `_FIRST_LEVEL_BYTES` together."""
_FIRST_LEVEL_BYTES: Final = 64 << 20
"""Each merge of level 0 rewrites all small rows of the next level, and RocksDB passes them on only after the values.

With its default of 256 MiB, those of a million keys stayed there, and took half a core at 1,000 updates a second.
"""
_LEVEL_0_FILES_SLOWDOWN: Final = 40
_LEVEL_0_FILES_STOP: Final = 60
"""A write that RocksDB delays also delays all reads. Level 0 grows by two files a second while a store is loaded."""
_COMPACTION_FILES_MAX: Final = 6
"""Level 0 fills while a compaction runs, and RocksDB's default allows 25 files."""
_OPEN_FILES_MAX: Final = 16_384
"""Enough for 256 GB. RocksDB divides them among 64 shards, and a read of a closed file loads its index again."""
_BLOCK_BYTES: Final = 8 << 10
_KEYS_PER_BLOCK: Final = 8
"""The index has a whole key for each block, and a compaction holds several copies of it. With one key in a block,
140 MB of keys took 4 GB of memory. So blocks grow once the store has a file's worth of keys that are too long."""
_LONG_KEY_BYTES: Final = _BLOCK_BYTES // _KEYS_PER_BLOCK
_BLOCK_BYTES_MAX: Final = 256 << 10
"""Half a shard of the cache. A block that does not fit is read and decompressed again for each lookup."""
_METADATA_BLOCK_BYTES: Final = 4 << 10
_BLOOM_BITS_PER_KEY: Final = 10
_MEMTABLE_BLOOM_RATIO: Final = 0.02
"""Of its size. The lookup of a key that is new, or in a file, then searches no memtable."""
_KEY_OF: Final = itemgetter(0)
_WRITE_BUFFERS_MAX: Final = 3
_INFO_LOG_BYTES_MAX: Final = 1 << 20
_MANIFEST_BYTES_MAX: Final = 16 << 20
_FILE_BYTES: Final = 16 << 20
"""The deletion of a larger file delays the log's fsync."""
_DEFAULT_WINDOW_BITS: Final = -14
_ZSTD_LEVEL: Final = 1
_DICTIONARY_BYTES: Final = 32 << 10
"""The block cache holds one for each file that is read, and a larger one gains little."""
_DISK_BYTES_PER_CACHE_BYTE: Final = 32
"""Indexes, filters and dictionaries grow with the store. With 32 MiB for 7 GB, each update read ten blocks again."""
_READAHEAD_BYTES: Final = 256 << 10
"""With one read of the disk for each value, a busy member hashed 400 of them a second."""
_SYNC_EVERY_BYTES: Final = 1 << 20
_FOLIO_BYTES_MAX: Final = 2 << 20
_OPTIONS: Final = Path(checkpoint.__file__).with_name("options")
"""Not by this module's file: a compiled one is in another folder."""
_FLUSH_POLL_S: Final = 0.002
_DELETIONS_IN_A_ROW: Final = 4096
"""A file in which so many of twice as many neighbours are deletions is merged early, because scans must skip them.

Far fewer would make each compaction of revisions rewrite all values, because it deletes some in every file.
"""


def _file_bytes(config: StorageConfig) -> int:
    """A compaction needs free space and memory for its files, so they shrink with the write buffer."""
    return min(_FILE_BYTES, config.memtable_bytes // 2)


def _load_options(name: str, cache: Cache) -> tuple[Options, dict[str, Options]]:
    """Return the options in a file of the package, for the store and for each column family."""
    try:
        return Options.load_latest(str(_OPTIONS / name), cache=cache)
    except Exception as error:  # it says nothing about the store
        raise DiskFailed(f"{_OPTIONS / name}: cannot be read: {error}; install actd again") from error


def rocks_options(config: StorageConfig, cache: Cache) -> Options:
    """Return the options of a store, chosen for little memory first, then for point reads and short scans."""
    options = _load_options("store", cache)[1]["default"]
    options.create_if_missing(True)
    options.set_write_buffer_size(config.memtable_bytes)
    options.set_max_write_buffer_number(_WRITE_BUFFERS_MAX)
    options.set_memtable_prefix_bloom_ratio(_MEMTABLE_BLOOM_RATIO)
    options.set_memtable_whole_key_filtering(True)
    options.set_max_background_jobs(_BACKGROUND_JOBS_MAX)
    options.set_max_subcompactions(1)
    options.set_max_open_files(min(_OPEN_FILES_MAX, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 2))
    options.set_max_file_opening_threads(1)
    options.set_keep_log_file_num(2)
    options.set_max_log_file_size(_INFO_LOG_BYTES_MAX)
    options.set_max_manifest_file_size(_MANIFEST_BYTES_MAX)
    options.set_stats_dump_period_sec(0)
    options.set_stats_persist_period_sec(0)
    options.set_level_compaction_dynamic_level_bytes(True)
    file_bytes = _file_bytes(config)
    options.set_max_bytes_for_level_base(_FIRST_LEVEL_BYTES // _FILE_BYTES * file_bytes)
    options.set_level_zero_file_num_compaction_trigger(_LEVEL_0_FILES)
    options.set_level_zero_slowdown_writes_trigger(_LEVEL_0_FILES_SLOWDOWN)
    options.set_level_zero_stop_writes_trigger(_LEVEL_0_FILES_STOP)
    options.set_target_file_size_base(file_bytes)
    options.set_max_compaction_bytes(_COMPACTION_FILES_MAX * file_bytes)
    options.set_bytes_per_sync(_SYNC_EVERY_BYTES)
    options.set_allow_concurrent_memtable_write(False)  # there is one writer, for which this is faster
    options.set_paranoid_checks(True)
    options.set_skip_stats_update_on_db_open(True)
    options.set_avoid_unnecessary_blocking_io(True)  # otherwise the end of a scan deletes files in the caller's thread
    # The upper levels are rewritten soon, and have what is read most. In the last, each file has a dictionary of
    # samples of its own rows, so what is deleted also leaves the dictionaries (docs/decisions/0051).
    options.set_compression_per_level([DBCompressionType.none(), DBCompressionType.lz4()])
    options.set_bottommost_compression_type(DBCompressionType.zstd())
    options.set_bottommost_compression_options(_DEFAULT_WINDOW_BITS, _ZSTD_LEVEL, 0, _DICTIONARY_BYTES, True)
    options.add_compact_on_deletion_collector_factory(2 * _DELETIONS_IN_A_ROW, _DELETIONS_IN_A_ROW, 0.0)
    table = BlockBasedOptions()
    table.set_block_cache(cache)
    table.set_block_size(_BLOCK_BYTES)
    table.set_bloom_filter(_BLOOM_BITS_PER_KEY, False)
    # Index and filter are in the cache, so they are split into small blocks. Whole ones are larger than a shard of
    # the cache, so every read would load and decompress them again.
    table.set_index_type(BlockBasedIndexType.two_level_index_search())
    table.set_partition_filters(True)
    table.set_metadata_block_size(_METADATA_BLOCK_BYTES)
    table.set_pin_top_level_index_and_filter(True)
    table.set_cache_index_and_filter_blocks(True)
    table.set_pin_l0_filter_and_index_blocks_in_cache(True)
    table.set_format_version(5)
    options.set_block_based_table_factory(table)
    return options


def _can_read_directly(file: Path) -> bool:
    """Return whether the file system can read past the page cache."""
    try:
        with os.fdopen(os.open(file, os.O_RDONLY | os.O_DIRECT), "rb", 0) as opened, mmap(-1, PAGESIZE) as page:
            return bool(opened.readinto(page))
    except OSError, AttributeError:  # macOS has no such flag
        return False


class RocksEngine:
    """A RocksDB store at `root/path`. Opens or creates it; `close` must be called.

    With `direct` it reads the disk and not the page cache, where the file system can do that.
    """

    def __init__(
        self, root: Path, path: str, config: StorageConfig, *, read_only: bool = False, direct: bool = False
    ) -> None:
        self._root, self._path = root, path
        self.on_progress: ProgressCallback = no_report
        self.timings = Timings(perf_counter)
        access = AccessType.read_only(False) if read_only else AccessType.read_write()
        self._cache = Cache(config.block_cache_bytes)
        self._cache_bytes_min, self._cache_bytes_max = config.block_cache_bytes, config.max_block_cache_bytes
        options = rocks_options(config, self._cache)
        self._is_direct = direct and _can_read_directly(root / path / CURRENT)
        options.set_use_direct_reads(self._is_direct)
        self._merges = not exists(root / path / UNREADABLE)
        options.set_disable_auto_compactions(not self._merges)
        try:
            # Without options for the column family, rocksdict takes those in the files of an existing store, with a
            # cache of 8 MiB and without bloom filters.
            self._db = Rdict(str(root / path), options, {"default": options}, access_type=access)
        except Exception as error:
            raise _failure(f"{root / path}: cannot be opened", error) from error
        self._write_options = WriteOptions()
        self._write_options.disable_wal = True  # type: ignore[method-assign, assignment]  # a property since 0.3.29
        self._get: Callable[[bytes], bytes | None] = self._db.get
        self._block_bytes = _BLOCK_BYTES
        self._long_keys_bytes_left = _file_bytes(config)
        if not read_only:  # a checkpoint is read once
            self._fit_cache()
            tables = self._db.property_value("rocksdb.aggregated-table-properties") or ""
            if keys := re.search(r"raw key size=(\d+); raw average key size=(\d+)", tables):
                self._fit_blocks(int(keys[2]), int(keys[1]))

    def _fit_blocks(self, key_bytes: int, total_bytes: int) -> None:
        """Count keys of one length, and enlarge the blocks of new files if they need that."""
        self._long_keys_bytes_left -= total_bytes if key_bytes > _LONG_KEY_BYTES else 0
        block_bytes = min(1 << (_KEYS_PER_BLOCK * key_bytes - 1).bit_length(), _BLOCK_BYTES_MAX)
        if self._long_keys_bytes_left < 0 and block_bytes > self._block_bytes:
            self._block_bytes = block_bytes
            try:
                self._db.set_options({"block_based_table_factory": f"{{block_size={block_bytes};}}"})
            except Exception as error:
                raise _failure("options cannot be written", error) from error

    def _fit_cache(self) -> None:
        wanted = self.disk_bytes() // _DISK_BYTES_PER_CACHE_BYTE
        self._cache.set_capacity(max(self._cache_bytes_min, min(wanted, self._cache_bytes_max or wanted)))

    def get(self, key: bytes) -> bytes | None:
        self.on_progress()
        return self._get(key)

    def classify_error(self, error: Exception) -> Exception:
        """Return our error for a bare `Exception`, which is what `get` of rocksdict raises."""
        return _failure("read failed", error) if type(error) is Exception else error

    def scan(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Return the pairs of the range as of this call, because it creates the RocksDB iterator immediately."""
        iterator, bounds = self._iterator(end)
        if reverse:
            iterator.seek_for_prev(end)
            return _backward(iterator, start, end, bounds, self.on_progress)
        iterator.seek(start)
        return _forward(iterator, bounds, self.on_progress)

    def scan_keys(self, start: bytes, end: bytes) -> Iterator[bytes]:
        """Return the keys of the range as of this call."""
        iterator, bounds = self._iterator(end)
        iterator.seek(start)
        return _keys(iterator, bounds, self.on_progress)

    def scan_for_damage(self) -> Iterator[tuple[bytes, bytes]]:
        """Open the files once more. A damaged filter fails a whole table, but not one that was opened at the start."""
        options, families = _load_options("scrub", self._cache)
        try:
            options.set_use_direct_reads(self._is_direct)
            db = Rdict(str(self._root / self._path), options, families, access_type=AccessType.read_only(False))
        except Exception as error:
            raise _failure("store cannot be read", error) from error
        bounds = ReadOptions()
        iterator = db.iter(bounds)  # the files stay open as long as it lives
        iterator.seek_to_first()
        return _forward(iterator, bounds, self.on_progress)

    def cursor(self, end: bytes) -> Rows:
        return _Cursor(self.seeker(end, _READAHEAD_BYTES))

    def seeker(self, end: bytes, readahead_bytes: int = 0) -> Callable[[bytes], tuple[bytes, bytes] | None]:
        """Return a function that finds pairs as of this call."""
        iterator, bounds = self._iterator(end, readahead_bytes)

        def first_from(key: bytes) -> tuple[bytes, bytes] | None:
            self.on_progress()
            iterator.seek(key)
            if iterator.valid():
                return iterator.key(), iterator.value()
            _check(iterator, bounds)
            return None

        return first_from

    def snapshot(self) -> Rows:
        return _Snapshot(self._db.snapshot())

    def write(self, changes: Iterable[tuple[bytes, bytes | None]]) -> None:
        self.on_progress()
        batch = WriteBatch(raw_mode=True)
        put = batch.put
        for key, value in sorted(changes, key=_KEY_OF):  # the memtable needs no search to insert after the last key
            if len(key) > _LONG_KEY_BYTES:
                self._fit_blocks(len(key), len(key))
            if value is None:
                batch.delete(key)
            else:
                put(key, value)
        try:
            self._db.write(batch, self._write_options)
        except Exception as error:
            raise _failure("write failed", error) from error

    def flush(self) -> None:
        """Write the memtable to a table file and sync it; releases the GIL."""
        try:
            self._db.flush(True)
        except Exception as error:
            raise _failure("flush failed", error) from error
        self._fit_cache()

    def checkpoint(self, path: str) -> Callable[[], bool]:
        """Begin a new memtable. The files have the store as of now from the flush of the old one to that of the new."""
        db, began = self._db, perf_counter()
        sequence, errors = db.latest_sequence_number(), self._count("background-errors")
        try:
            db.flush(False)
        except Exception:  # noqa: BLE001 - RocksDB refuses while it stops writes; another error comes again
            self.flush()

        def has_same_memtable() -> bool:
            # Each change has a sequence number. In this order, a write between the two calls gives a harmless False.
            return bool(self._count("num-entries-active-mem-table") == db.latest_sequence_number() - sequence)

        def complete() -> bool:
            # `flush(True)` would begin another memtable.
            while self._count("num-immutable-mem-table") and has_same_memtable():
                if self._count("background-errors") > errors:
                    self.flush()  # which names the error
                    raise DiskFailed(f"{path}: checkpoint failed: the store cannot be flushed")
                sleep(_FLUSH_POLL_S)
            is_flushed = not self._count("num-immutable-mem-table")
            try:
                link_store(self._root / self._path, self._root / path)
            except OSError as error:
                # Not a file of the checkpoint, which somebody can have dropped meanwhile.
                is_lost = error.errno == errno.ENOENT and Path(error.filename).parent == self._root / self._path
                raise (StoreDamaged if is_lost else DiskFailed)(f"{path}: checkpoint failed: {error}") from error
            self.timings.note(SNAPSHOT, perf_counter() - began)
            return is_flushed and has_same_memtable()

        return complete

    def files(self) -> list[str]:
        tables = sorted(table["name"].lstrip("/") for table in self._db.live_files())
        return [f"{self._path}/{name}" for name in (*tables, manifest_of(self._root / self._path), CURRENT)]

    def compact_range(self, start: bytes | None, end: bytes | None) -> bool:
        """Merge the files of the range; releases the GIL. rocksdict drops the result, so only a counter tells it."""
        if not self._merges:
            return False
        errors = self._count("background-errors")
        try:
            self._db.compact_range(start, end)
        except Exception as error:
            raise _failure("compaction failed", error) from error
        return self._count("background-errors") == errors

    def needs_reopening(self) -> bool:
        has_failed = self._merges and self._count("background-errors") > 0
        return has_failed and exists(self._root / self._path / UNREADABLE)

    def disk_bytes(self) -> int:
        """Return the size of table files and memtables."""
        return self._count("total-sst-files-size") + self._count("cur-size-all-mem-tables")

    def database_id(self) -> int:
        """RocksDB writes this file at each opening, from the manifest, which a checkpoint has too."""
        with suppress(OSError, ValueError):
            return UUID((self._root / self._path / "IDENTITY").read_text().strip()).int % (1 << 63)
        return 0

    def _count(self, name: str) -> int:
        count = self._db.property_int_value(f"rocksdb.{name}")
        assert count is not None, f"RocksDB has no property {name}"
        return count

    def close(self) -> None:
        """Flush and close."""
        try:
            self._db.close()
        except Exception as error:
            raise _failure("close failed", error) from error

    def _iterator(self, end: bytes, readahead_bytes: int = 0) -> tuple[Any, ReadOptions]:
        """Return an iterator that ends at `end`, and its options, which must live as long as the iterator.

        Only the upper bound is set. After `set_iterate_lower_bound` of rocksdict 0.3.29, RocksDB has a pointer to
        invalid memory, and iterators end at any key. A contract test covers both bounds.
        """
        self.on_progress()
        options = ReadOptions()
        options.set_iterate_upper_bound(end)
        options.set_readahead_size(readahead_bytes)
        return self._db.iter(options), options


class _Cursor:
    def __init__(self, first_from: Callable[[bytes], tuple[bytes, bytes] | None]) -> None:
        self._first_from = first_from

    def get(self, key: bytes) -> bytes | None:
        found = self._first_from(key)
        return found[1] if found is not None and found[0] == key else None


class _Snapshot:
    """Only lookups: the iterators of rocksdict's snapshots show later writes."""

    def __init__(self, snapshot: Any) -> None:
        self._snapshot = snapshot

    def get(self, key: bytes) -> bytes | None:
        try:
            value: bytes = self._snapshot[key]
        except Exception as error:
            if str(error) != "key not found":
                raise
            return None
        return value


def _forward(iterator: Any, bounds: ReadOptions, on_progress: ProgressCallback) -> Iterator[tuple[bytes, bytes]]:
    valid, key, value, step = iterator.valid, iterator.key, iterator.value, iterator.next
    rows = 0
    while valid():
        yield key(), value()
        step()
        rows += 1
        if rows % PROGRESS_ROWS == 0:
            on_progress()
    _check(iterator, bounds)


def _keys(iterator: Any, bounds: ReadOptions, on_progress: ProgressCallback) -> Iterator[bytes]:
    valid, key, step = iterator.valid, iterator.key, iterator.next
    rows = 0
    while valid():
        yield key()
        step()
        rows += 1
        if rows % PROGRESS_ROWS == 0:
            on_progress()
    _check(iterator, bounds)


def _backward(
    iterator: Any, start: bytes, end: bytes, bounds: ReadOptions, on_progress: ProgressCallback
) -> Iterator[tuple[bytes, bytes]]:
    valid, step = iterator.valid, iterator.prev
    rows = 0
    if valid() and iterator.key() >= end:
        step()
    while valid():
        key = iterator.key()
        if key < start:
            return
        yield key, iterator.value()
        step()
        rows += 1
        if rows % PROGRESS_ROWS == 0:
            on_progress()
    _check(iterator, bounds)


def _check(iterator: Any, bounds: ReadOptions) -> None:
    """Raise if the iterator ended at an unreadable block. `bounds` is a parameter to keep it alive until here."""
    assert bounds is not None, "the bounds exist as long as the iterator"
    try:
        iterator.status()
    except Exception as error:
        raise _failure("store cannot be read", error) from error


def _is_bad_sector(message: str) -> bool:
    """Return whether a read has failed that fails again while the disk answers others, unlike in an outage.

    ZFS and btrfs report every wrong checksum in this way too. The page cache fails a whole folio for one sector, so
    the neighbours are read as well; and past the cache the error can be another one, such as ENODATA.
    """
    found = re.search(r"While (?:pread offset (\d+) len (\d+)|reading file sequentially): (.+?): ", message)
    if found is None:
        return False
    file, offset, size = Path(found[3]), int(found[1] or 0), int(found[2] or 2 * _MANIFEST_BYTES_MAX)
    if _read_error(file.with_name("IDENTITY" if file.name == CURRENT else CURRENT), 0, 1):
        return False
    before = offset % _FOLIO_BYTES_MAX
    # First the range itself: without direct reads a longer one can end early, without an error.
    errors = [_read_error(file, offset, size)]
    errors.append(_read_error(file, offset - before, before + size + -(offset + size) % _FOLIO_BYTES_MAX))
    return not set(errors).isdisjoint(MEDIUM_ERRORS)


def _read_error(file: Path, offset: int, size: int) -> int | None:
    """Return the number of the error with which the disk, and not the page cache, answers a read; None if none."""
    before = offset % PAGESIZE
    try:
        with file.open("rb", 0) as opened, mmap(-1, (before + size) // PAGESIZE * PAGESIZE + PAGESIZE) as pages:
            with suppress(OSError, AttributeError):  # not every file system can do that
                fcntl.fcntl(opened, fcntl.F_SETFL, os.O_DIRECT)
            opened.seek(offset - before)
            opened.readinto(pages)
    except OSError as error:
        return error.errno
    return None


def _failure(what: str, error: Exception) -> Corruption | DiskFailed:
    """Return `StoreDamaged` if the message names corruption, a bad sector or a missing file; else `DiskFailed`."""
    text = f"{what}: {error}"
    if "Corruption" in text or _is_bad_sector(text) or os.strerror(errno.ENOENT) in text:
        return StoreDamaged(text)
    hint = next((hint for number, hint in DISK_HINTS.items() if os.strerror(number) in text), "")
    return DiskFailed(f"{text} ({hint})" if hint else text)

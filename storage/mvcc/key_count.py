"""Counts the live keys of a range without scanning it, from counts per block of neighbouring keys.

The counts are in memory: some tens of bytes per several hundred keys. Neighbouring blocks form a section, which has a
total and is saved as one row. So neither a count nor a save visits all blocks: 10^8 keys have 390,000.
Invariants: boundaries ascend, the first is the empty key, and each count is the number of keys in the `k` table from
its boundary to the next. A section starts at a boundary.

Example: with boundaries ``"", "m"`` and counts ``3, 2``, the count of ``[a, z)`` scans the part of the first block from
``a`` on and the part of the second block before ``z``. Blocks between them are not scanned.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Generator, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from struct import Struct
from typing import Final

import msgpack

from protocol.errors import Corruption, StoreDamaged
from storage.engine.engine import Engine, SliceBudget
from storage.mvcc.records import (
    COUNTS_END,
    COUNTS_KEY,
    KEY_BYTES_KEY,
    KV,
    KV_END,
    LOG_END,
    PUT,
    kv_bounds,
    log_key,
    record_key,
    trailer,
)
from storage.mvcc.write_batch import Reader, scan_in_pieces
from storage.v2.records import DIRECTORY, DIRECTORY_END

BLOCK_KEYS_MAX: Final = 1024
"""Larger blocks are split."""
BLOCK_KEYS_SPLIT: Final = 256
"""Size of the blocks after a split. It is a quarter of the maximum, so a split costs less than two scanned keys per
insert.
"""
SECTION_BLOCKS_MAX: Final = 1024
"""Larger sections are split into halves of this size when they are saved."""
COUNTS_SAVED_EVERY_REVISIONS: Final = 100_000
"""Key counts are saved at least this often, which limits the revisions to scan when the store opens."""
_KEY_BYTES: Final = Struct(">qqq")


def headroom_for(keys: int, key_bytes: int) -> int:
    """Return the free disk that it takes to delete so many keys and to compact them, if they do not compress.

    Both write before they free: the rows have the key six times, and a merge that has fallen behind copies them all.
    Measured peaks were 0.1 to 0.4 of this, and 0.8 if the merges got no processor.
    """
    return 2 * (6 * key_bytes + 128 * keys)


def compaction_bytes(key: bytes) -> int:
    """Return the part of that for compacting one old version. A deletion makes two."""
    return headroom_for(1, len(key)) // 4


class _Section:
    """The number of live keys in neighbouring blocks."""

    def __init__(self, total: int, *, is_saved: bool) -> None:
        self.total = total
        self.is_saved = is_saved


class KeyCount:
    """Counts of live keys per block."""

    def __init__(self, section_blocks_max: int = SECTION_BLOCKS_MAX) -> None:
        self._section_blocks_max = section_blocks_max
        self._section_starts: list[bytes] = [b""]
        self._sections = [_Section(0, is_saved=False)]
        self._boundaries: list[bytes] = [b""]
        self._counts: list[int] = [0]
        self._large_blocks: dict[bytes, None] = {}
        self.total = 0
        self.key_bytes = 0
        self.history_bytes = 0
        """The `compaction_bytes` of all old versions and tombstones."""
        self.directory_bytes = 0
        """The headroom of v2's directories, which are no keys."""
        self._saved = (0, 0, 0)

    @property
    def headroom_bytes(self) -> int:
        """What the volume must keep free, because nobody can refuse the end of a lease."""
        return headroom_for(self.total, self.key_bytes) + self.history_bytes + self.directory_bytes

    def add(self, key: bytes) -> None:
        index = bisect_right(self._boundaries, key) - 1
        counts = self._counts
        counts[index] += 1
        self._change_totals(key, 1)
        if counts[index] > BLOCK_KEYS_MAX:
            self._large_blocks[self._boundaries[index]] = None

    def discard(self, key: bytes) -> None:
        index = bisect_right(self._boundaries, key) - 1
        assert self._counts[index] > 0, "a block lost more keys than it had"
        self._counts[index] -= 1
        self._change_totals(key, -1)
        self.history_bytes += 2 * compaction_bytes(key)

    def _change_totals(self, key: bytes, change: int) -> None:
        section = self._sections[bisect_right(self._section_starts, key) - 1]
        section.total += change
        section.is_saved = False
        self.total += change
        self.key_bytes += change * len(key)

    def _blocks_of(self, section: int) -> tuple[int, int]:
        """Return the index of a section's first block, and the index after its last one."""
        first = bisect_left(self._boundaries, self._section_starts[section])
        if section + 1 == len(self._sections):
            return first, len(self._boundaries)
        return first, bisect_left(self._boundaries, self._section_starts[section + 1])

    def _keys_in(self, first: int, end: int) -> int:
        """Return the number of keys in the blocks from index `first` to before `end`, which is a block too."""
        if end - first <= self._section_blocks_max:
            return sum(self._counts[first:end])
        return self._keys_before(end) - self._keys_before(first)

    def _keys_before(self, block: int) -> int:
        section = bisect_right(self._section_starts, self._boundaries[block]) - 1
        first, _ = self._blocks_of(section)
        return sum([each.total for each in self._sections[:section]]) + sum(self._counts[first:block])

    def count(self, reader: Reader, start: bytes, end: bytes | None) -> int:
        """Return the number of live keys in `[start, end)`, without upper bound if `end` is None; scans at most two
        blocks.
        """
        if end is not None and end <= start:
            return 0
        self.split_large_blocks(reader)
        first = bisect_right(self._boundaries, start) - 1
        last = len(self._boundaries) if end is None else bisect_left(self._boundaries, end)
        # Blocks between the first and last one are not scanned; `last` is the first block at or after `end`.
        if self._boundaries[first] == start:
            whole = self._keys_in(first, last - 1)
            head = 0
        else:
            whole = self._keys_in(first + 1, last - 1)
            if first == last - 1:
                return _walk(reader, start, end)
            head = _walk(reader, start, self._boundaries[first + 1])
        if end is None or (last < len(self._boundaries) and self._boundaries[last] == end):
            return head + whole + self._counts[last - 1]
        return head + whole + _walk(reader, self._boundaries[last - 1], end)

    def at_least(self, start: bytes, end: bytes | None) -> int:
        """As `count`, but without a scan, and so without the first and the last block."""
        first = bisect_right(self._boundaries, start)
        last = (len(self._boundaries) if end is None else bisect_left(self._boundaries, end)) - 1
        return self._keys_in(first, last) if first < last else 0

    def ranges_with_keys(self, start: bytes, end: bytes | None) -> list[tuple[bytes, bytes | None]]:
        """Return the parts of `[start, end)` that have live keys.

        A scan of only these parts avoids RocksDB's tombstones of deleted keys, which can be millions.
        """
        if end is not None and end <= start:
            return []
        first = bisect_right(self._boundaries, start) - 1
        last = len(self._boundaries) if end is None else bisect_left(self._boundaries, end)
        spans: list[tuple[bytes, bytes | None]] = []
        begun = False
        begin = start
        for index in range(first, last):
            if self._counts[index]:
                if not begun:
                    begin = start if index == first else self._boundaries[index]
                begun = True
            elif begun:
                spans.append((begin, self._boundaries[index]))
                begun = False
        if begun:
            spans.append((begin, end))
        return spans

    def live_pairs(
        self, reader: Reader, start: bytes, end: bytes | None, *, deletes: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of `[start, end)` in the `k` table. The caller changes nothing, or `deletes` them."""
        self.split_large_blocks(reader)
        for first, last in self.ranges_with_keys(start, end):
            bounds = kv_bounds(first, last)
            yield from scan_in_pieces(reader, *bounds) if deletes else reader.scan(*bounds)

    def split_large_blocks(self, reader: Reader) -> None:
        """Split all blocks above `BLOCK_KEYS_MAX`. Called after each entry and before scans, because one txn can add
        tens of thousands of keys to a block and then use parts of it.
        """
        for boundary in self._large_blocks:
            index = bisect_right(self._boundaries, boundary) - 1
            if self._counts[index] > BLOCK_KEYS_MAX:
                self._split(reader, index)
        self._large_blocks.clear()

    def rebuild(self, reader: Reader) -> None:
        """Count all keys with a scan of a store that has no saved counts."""
        boundaries, counts = [b""], [0]
        self.key_bytes = 0
        for key in reader.scan_keys(KV, KV_END):
            self.key_bytes += len(key) - 1
            if counts[-1] == BLOCK_KEYS_SPLIT:
                boundaries.append(key[1:])
                counts.append(0)
            counts[-1] += 1
        self._boundaries, self._counts, self.total = boundaries, counts, sum(counts)
        self._section_starts, self._sections = [b""], [_Section(self.total, is_saved=False)]
        self._large_blocks.clear()

    def rows_to_save(self, revision: int) -> dict[bytes, bytes | None]:
        """Return the changes of the rows since the last call, for one atomic write. None deletes a row.

        The key of a row is `COUNTS_KEY` and the start of its section. The first row is always written: its revision
        applies to all rows.
        """
        rows: dict[bytes, bytes | None] = {}
        for index in range(len(self._sections) - 1, -1, -1):
            section = self._sections[index]
            if index and section.is_saved:
                continue
            if index and section.total <= BLOCK_KEYS_SPLIT:
                rows[COUNTS_KEY + self._section_starts[index]] = None
                previous = self._sections[index - 1]
                self._sections[index - 1] = _Section(previous.total + section.total, is_saved=False)
                del self._section_starts[index], self._sections[index]
            else:
                self._save_section(index, revision, rows)
        return rows

    def row_of_bytes(self, revision: int) -> dict[bytes, bytes | None]:
        """Return the row that is written with `rows_to_save`."""
        self._saved = (revision, self.key_bytes, self.history_bytes)
        return {KEY_BYTES_KEY: _KEY_BYTES.pack(*self._saved)}

    def count_compacted(self, history_bytes: int) -> dict[bytes, bytes | None]:
        """Take off versions that were old at the last save, and return that row anew.

        Those that release 0.3 or a restore has left were never counted.
        """
        revision, key_bytes, saved_bytes = self._saved
        known_bytes = min(history_bytes, saved_bytes)
        self.history_bytes -= known_bytes
        self._saved = (revision, key_bytes, saved_bytes - known_bytes)
        return {KEY_BYTES_KEY: _KEY_BYTES.pack(*self._saved)} if known_bytes else {}

    def _save_section(self, index: int, revision: int, rows: dict[bytes, bytes | None]) -> None:
        """Add the row of a section to `rows`. A large section is replaced by several."""
        first, end = self._blocks_of(index)
        assert self._boundaries[first] == self._section_starts[index], "a section starts at a boundary"
        boundaries, counts = _joined(self._boundaries[first:end], self._counts[first:end])
        assert sum(counts) == self._sections[index].total, "a wrong count, once saved, would outlive every restart"
        self._boundaries[first:end], self._counts[first:end] = boundaries, counts
        size = len(counts) if len(counts) <= self._section_blocks_max else self._section_blocks_max // 2
        sections = []
        for at in range(0, len(counts), size):
            part = counts[at : at + size]
            rows[COUNTS_KEY + boundaries[at]] = msgpack.packb((revision, boundaries[at : at + size], part))
            sections.append(_Section(sum(part), is_saved=True))
        self._section_starts[index : index + 1] = boundaries[::size]
        self._sections[index : index + 1] = sections

    def restore(self, reader: Reader) -> int:
        """Read the saved key counts and update them from the log, or count all keys. Return the saved revision."""
        self.directory_bytes = 0
        with suppress(StoreDamaged):  # one bad block must not close the store
            for key in reader.scan_keys(DIRECTORY, DIRECTORY_END):
                self.directory_bytes += headroom_for(1, len(key))
        if reader.get(COUNTS_KEY) is None:
            self.rebuild(reader)
            return 0
        revision = self.load(reader.scan(COUNTS_KEY, COUNTS_END))
        row = reader.get(KEY_BYTES_KEY)
        if row is not None and len(row) == _KEY_BYTES.size and _KEY_BYTES.unpack(row)[0] == revision:
            self._saved = _KEY_BYTES.unpack(row)
        sized_at, self.key_bytes, self.history_bytes = self._saved
        for _, record in reader.scan(log_key(revision + 1, 0), LOG_END):
            version = trailer(record)
            if version.kind != PUT:
                self.discard(record_key(record))
            elif not version.previous_main:
                self.add(record_key(record))
            else:
                self.history_bytes += compaction_bytes(record_key(record))
        self.split_large_blocks(reader)
        if sized_at != revision:
            self.key_bytes = _key_bytes(reader)
        return revision

    def load(self, rows: Iterable[tuple[bytes, bytes]]) -> int:
        """Load the saved rows, in the order of their keys. There must be some. Return their revision."""
        revisions = []
        self._boundaries, self._counts, self._section_starts, self._sections = [], [], [], []
        for _, data in rows:
            try:
                revision, boundaries, counts = msgpack.unpackb(data)
            except ValueError as error:
                raise Corruption("undecodable key counts") from error
            revisions.append(revision)
            self._boundaries += boundaries
            self._counts += counts
            self._section_starts.append(boundaries[0])
            self._sections.append(_Section(sum(counts), is_saved=True))
        self.total = sum(self._counts)
        return int(revisions[0])

    def are_right(self, engine: Engine) -> Generator[None, None, bool]:
        """Count each block in slices, as it is at this call. All writes must have reached `engine`."""
        keys = engine.scan_keys(KV, KV_END)
        return _recount(keys, list(self._boundaries), list(self._counts), SliceBudget(engine.timings))

    def check(self, reader: Reader) -> None:
        """Assert that every count is right; scans all keys, so only for tests."""
        assert self._boundaries[0] == b"", "the first block begins at the empty key"
        assert self._boundaries == sorted(set(self._boundaries)), "boundaries ascend"
        for index, count in enumerate(self._counts):
            end = self._boundaries[index + 1] if index + 1 < len(self._boundaries) else None
            walked = _walk(reader, self._boundaries[index], end)
            assert walked == count, f"block {index} has {walked} keys, not {count}"
        assert self.total == sum(self._counts), "the total is the sum"
        assert self.key_bytes == _key_bytes(reader), "the bytes are those of the live keys"
        for index, section in enumerate(self._sections):
            first, after = self._blocks_of(index)
            assert self._boundaries[first] == self._section_starts[index], "a section starts at a boundary"
            assert section.total == sum(self._counts[first:after]), "the total of a section is the sum of its blocks"

    def _split(self, reader: Reader, index: int) -> None:
        end = self._boundaries[index + 1] if index + 1 < len(self._boundaries) else None
        keys: Iterator[bytes] = reader.scan_keys(*kv_bounds(self._boundaries[index], end))
        boundaries = [self._boundaries[index]]
        # It stops at the last key, after which RocksDB can have the tombstones of any number of deleted ones.
        boundaries.extend(key[1:] for key in islice(keys, BLOCK_KEYS_SPLIT, self._counts[index], BLOCK_KEYS_SPLIT))
        counts = [BLOCK_KEYS_SPLIT] * len(boundaries)
        counts[-1] = self._counts[index] - BLOCK_KEYS_SPLIT * (len(boundaries) - 1)
        assert 0 < counts[-1] <= BLOCK_KEYS_SPLIT, f"a split left {counts[-1]} keys: counts and keys disagree"
        self._boundaries[index : index + 1] = boundaries
        self._counts[index : index + 1] = counts


def _recount(
    keys: Iterator[bytes], boundaries: list[bytes], counts: list[int], budget: SliceBudget
) -> Generator[None, None, bool]:
    for key in keys:
        counts[bisect_right(boundaries, key[1:]) - 1] -= 1
        if budget.is_spent_by(key):
            yield
    return not any(counts) and boundaries == sorted(boundaries)


def _joined(boundaries: list[bytes], counts: list[int]) -> tuple[list[bytes], list[int]]:
    """Return the blocks with small neighbours joined; otherwise, blocks of deleted keys would remain."""
    joined_boundaries, joined_counts = boundaries[:1], counts[:1]
    for boundary, count in zip(boundaries[1:], counts[1:], strict=True):
        if joined_counts[-1] + count <= BLOCK_KEYS_SPLIT:
            joined_counts[-1] += count
        else:
            joined_boundaries.append(boundary)
            joined_counts.append(count)
    return joined_boundaries, joined_counts


def _walk(reader: Reader, start: bytes, end: bytes | None) -> int:
    return sum(1 for _ in reader.scan_keys(*kv_bounds(start, end)))


def _key_bytes(reader: Reader) -> int:
    return sum(len(key) - 1 for key in reader.scan_keys(KV, KV_END))

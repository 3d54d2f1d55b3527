"""Finds v2 nodes among the keys of v3.

A path is a directory if it has a row in the `d` table, otherwise a file if it is a key, otherwise a directory if keys
begin with it and a slash. So neither a key nor a directory of a v2 client disappears because a v3 client writes a key
with the same path, above or below it.

Commands of format 1 could make a row below a file, and so without the rows above it. With `by_rows`, such a row implies
the directories above it, as a key does.
"""

from protocol.v2 import V2Error, V2ErrorCode, is_root, is_v2_path, parent_of, path_in_space
from storage.mvcc.range import record_at
from storage.mvcc.records import (
    KV,
    create_revision_and_version,
    main_and_sub,
    old_bounds,
    parse_old_key,
    record_key,
    value_of,
)
from storage.mvcc.values import with_checked_value, with_value
from storage.mvcc.write_batch import Reader
from storage.v2.records import (
    DIRECTORY,
    directory_key,
    event_key,
    index_of,
    range_below,
    unpack_directory,
    unpack_event,
)


class Node:
    """A file or directory as v2 clients see it. Not a named tuple, which compiled code creates much more slowly."""

    def __init__(
        self, path: bytes, value: bytes | None, is_directory: bool, modified: int, created: int, expires_ns: int = 0
    ) -> None:
        self.path = path
        self.value = value
        """None for a directory, and for a file in the event that deletes it."""
        self.is_directory = is_directory
        self.modified = modified
        self.created = created
        self.expires_ns = expires_ns
        self._unloaded_at: int | None = None

    def unload(self, revision: int) -> None:
        """Free the memory of a file's value, which the store has at `revision`, until `load`."""
        if self.value:
            self.value, self._unloaded_at = b"", revision

    def load(self, reader: Reader) -> None:
        """Read the value again if it was unloaded."""
        if self._unloaded_at is not None:
            record = record_at(reader, self.path, (self._unloaded_at + 1, 0))
            assert record is not None, "a compaction waits for the reads that need a revision"
            self.value, self._unloaded_at = value_of(with_value(reader, record)), None


def path_error(code: V2ErrorCode, path: bytes) -> V2Error:
    return V2Error(code, path_in_space(path))


FirstRows = dict[bytes, tuple[bytes, bytes] | None]
"""By table, the first row below a path."""


def _first_below(reader: Reader, table: bytes, path: bytes, above: FirstRows) -> bytes | None:
    start, end = range_below(table, path)
    first = above.get(table, (b"", b""))
    if first is not None and first[0] < start:
        first = above[table] = next(reader.scan(start, end), None)
    return first[1] if first is not None and first[0] < end else None


def find_node(reader: Reader, path: bytes, by_rows: bool = False, above: FirstRows | None = None) -> Node | None:
    """Return the node at `path`, or None.

    A caller that goes down a path passes the same `above` each time, or each level would scan the same deleted rows.
    """
    if is_root(path):
        return Node(path, None, True, 0, 0)
    data = reader.get(directory_key(path))
    if data is not None:
        return directory_node(path, data)
    record = reader.get(KV + path)
    if record is not None:
        return file_node(reader, path, record)
    above = {} if above is None else above
    if (record := _first_below(reader, KV, path, above)) is not None:
        return implied_directory(path, record)
    if by_rows and (data := _first_below(reader, DIRECTORY, path, above)) is not None:
        return directory_above(path, data)
    return None


def need_node(reader: Reader, path: bytes, by_rows: bool = False) -> Node:
    """Return the node at `path`.

    Raises:
        V2Error: there is none. It names the first part of the path that is missing, or is a file.
    """
    node = find_node(reader, path, by_rows)
    if node is not None:
        return node
    end = path.index(b"/")
    first_rows: FirstRows = {}
    while (end := path.find(b"/", end + 1)) > 0:
        above = find_node(reader, path[:end], by_rows, first_rows)
        if above is None:
            raise path_error(V2ErrorCode.KEY_NOT_FOUND, path[:end])
        if not above.is_directory:
            raise path_error(V2ErrorCode.NOT_A_DIRECTORY, path[:end])
    raise path_error(V2ErrorCode.KEY_NOT_FOUND, path)


def directory_node(path: bytes, data: bytes) -> Node:
    """Return the directory with the row `data` in the `d` table. Its `modifiedIndex` never changes, as in etcd."""
    record = unpack_directory(data)
    return Node(path, None, True, record.created, record.created, record.expires_ns)


def implied_directory(path: bytes, record: bytes) -> Node:
    """Return a directory that exists only because of the keys below it; `record` is the first one's."""
    created = index_of(create_revision_and_version(record)[0], 0)
    return Node(path, None, True, created, created)


def directory_above(path: bytes, data: bytes) -> Node:
    """Return a directory that exists only because of the rows below it; `data` is the first one."""
    created = unpack_directory(data).created
    return Node(path, None, True, created, created)


def file_node(reader: Reader, path: bytes, record: bytes) -> Node:
    """Return the file whose version is `record`. If v2 wrote nothing about it, it was set, so it is new."""
    main, sub = main_and_sub(record)
    index = index_of(main, sub)
    value = value_of(with_checked_value(reader, record))
    data = reader.get(event_key(main)) if not sub else None
    if data is None:
        return Node(path, value, False, index, index)
    event = unpack_event(data)
    return Node(path, value, False, index, event.created, event.expires_ns)


def expires(reader: Reader, record: bytes) -> bool:
    """Return whether a version has a time to live, or is in a directory that has one or has ended with one."""
    path, (main, sub) = record_key(record), main_and_sub(record)
    if not is_v2_path(path):
        return False
    if not sub and (data := reader.get(event_key(main))) is not None and unpack_event(data).expires_ns:
        return True
    newest_old = next(reader.scan_keys(*old_bounds(path, (1 << 63) - 1)), None)
    last = parse_old_key(newest_old)[0] if newest_old else 0
    data = reader.get(event_key(last)) if last > main else None
    if data is not None and (removal := unpack_event(data)).directory and removal.previous_expires_ns:
        return True
    while not is_root(path := parent_of(path)):
        if (data := reader.get(directory_key(path))) is not None and unpack_directory(data).expires_ns:
            return True
    return False

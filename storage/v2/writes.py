"""Applies v2 commands to the keys of v3.

Invariants: a command that changes something makes one main revision, and one event. A directory with a row in the `d`
table has rows for all directories above it; every write through v2 adds the missing ones, so these directories stay
when they are empty. Directories that only v3 clients use have no rows, because those clients would never remove them.
All rows count towards the size of the store.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final

from protocol.v2 import V2Action, V2Command, V2Error, V2ErrorCode, is_root, parent_of, path_in_space
from storage.mvcc.key_count import headroom_for
from storage.mvcc.records import KV
from storage.mvcc.write_batch import scan_in_pieces
from storage.mvcc.writer import KeyWriter
from storage.v2.json import Event
from storage.v2.nodes import FirstRows, Node, file_node, find_node, need_node, path_error
from storage.v2.records import (
    DIRECTORY,
    EXPIRY,
    DirectoryRecord,
    EventRecord,
    directory_key,
    event_key,
    expiry_key,
    index_of,
    pack_directory,
    pack_event,
    parse_expiry_key,
    range_below,
    row_bytes,
    unpack_directory,
)

EXPIRATION_NS_MIN: Final = 946_684_800_000_000_000
"""The year 2000: a new node with an earlier expiry never expires, as in etcd."""
EXPIRED_NODES_MAX: Final = 500
"""Limit for one entry. The next entry removes the others."""
ROW_DELETION_BYTES: Final = 150
"""Memory for the deletion of a directory or an expiry, without its path, which two rows contain."""


def compare_failure(command: V2Command, file: Node) -> V2Error | None:
    """Return the error for the conditions of a `COMPARE_...` command that do not hold, or None if all do."""
    wanted_value, wanted_index = command.previous_value, command.previous_index
    failed = []
    if wanted_value and wanted_value != file.value:
        failed.append(b"[%b != %b]" % (wanted_value, file.value or b""))
    if wanted_index and wanted_index != file.modified:
        failed.append(b"[%d != %d]" % (wanted_index, file.modified))
    return V2Error(V2ErrorCode.COMPARE_FAILED, b" ".join(failed)) if failed else None


class V2Writer:
    """Adds the changes of v2 commands to those of the entry being applied.

    Before each command, the caller opens the main revision `writer.main`.
    """

    def __init__(self, writer: KeyWriter) -> None:
        self._writer = writer
        self._reader = writer.unwritten
        self._actions = {
            V2Action.SET: self._set,
            V2Action.CREATE: self._create,
            V2Action.CREATE_IN_ORDER: self._create,
            V2Action.UPDATE: self._update,
            V2Action.COMPARE_AND_SWAP: self._compare_and_swap,
            V2Action.DELETE: self._delete,
            V2Action.COMPARE_AND_DELETE: self._compare_and_delete,
        }

    def apply(self, command: V2Command) -> Event:
        """Apply a command; return its event.

        Raises:
            V2Error: the command is refused and has changed nothing.
        """
        return self._actions[command.action](command)

    def expired_paths(self, now_ns: int) -> Iterator[bytes]:
        """Yield the nodes whose time to live has ended, the earliest first, at most `EXPIRED_NODES_MAX`.

        The caller removes each with `expire` before it takes the next.
        """
        for key in list(islice(self._reader.scan_keys(EXPIRY, expiry_key(now_ns + 1, b"")), EXPIRED_NODES_MAX)):
            expires_ns, path = parse_expiry_key(key)
            self._set_row(key, None)
            node = find_node(self._reader, path)
            if node is not None and node.expires_ns == expires_ns:
                yield path

    def expire(self, path: bytes, now_ns: int) -> Event:
        """Remove a node whose time to live has ended, and everything below it."""
        return self._remove(need_node(self._reader, path), V2Action.EXPIRE, now_ns)

    def raise_index(self) -> int:
        """Store the index of the opened revision as the last one that another server can have given; return it."""
        index = index_of(self._writer.main, 0)
        self._set_row(event_key(0), pack_event(EventRecord(V2Action.RAISE_INDEX, False, index, 0, 0, 0)))
        return index

    # --- create and change ------------------------------------------------------------------------

    def _set(self, command: V2Command) -> Event:
        path = command.path
        node = find_node(self._reader, path, command.has_strict_tree)
        if command.refresh and node is None:
            need_node(self._reader, path)
        if is_root(path):
            raise path_error(V2ErrorCode.ROOT_IS_READ_ONLY, path)
        if node is not None and node.is_directory:
            raise path_error(V2ErrorCode.NOT_A_FILE, path)
        return self._create_node(command, path, node)

    def _create(self, command: V2Command) -> Event:
        path = command.path
        if command.action == V2Action.CREATE_IN_ORDER:
            path = b"%b/%020d" % (path.rstrip(b"/"), index_of(self._writer.main, 0))
        if is_root(path):
            raise path_error(V2ErrorCode.ROOT_IS_READ_ONLY, path)
        if find_node(self._reader, path, command.has_strict_tree) is not None:
            raise path_error(V2ErrorCode.KEY_EXISTS, path)
        return self._create_node(command, path, None)

    def _create_node(self, command: V2Command, path: bytes, replaced: Node | None) -> Event:
        """Create a file or directory, in place of the file `replaced` if there is one."""
        is_new = replaced is None or (command.directory and command.has_strict_tree)
        self._keep_directories_above(path, is_new=is_new)
        index = index_of(self._writer.main, 0)
        expires_ns = command.expires_ns if command.expires_ns >= EXPIRATION_NS_MIN else 0
        value = replaced.value if command.refresh and replaced is not None else command.value
        node = Node(path, None if command.directory else value, command.directory, index, index, expires_ns)
        if command.directory and replaced is not None:
            record = self._writer.record(path)
            assert record is not None, "a file is a key"
            self._writer.delete(path, record)
        return self._write(command, node, replaced)

    def _update(self, command: V2Command) -> Event:
        path = command.path
        if is_root(path):
            raise path_error(V2ErrorCode.ROOT_IS_READ_ONLY, path)
        node = need_node(self._reader, path, command.has_strict_tree)
        if node.is_directory and command.value:
            raise path_error(V2ErrorCode.NOT_A_FILE, path)
        return self._change(command, node)

    def _compare_and_swap(self, command: V2Command) -> Event:
        if is_root(command.path):
            raise path_error(V2ErrorCode.ROOT_IS_READ_ONLY, command.path)
        return self._change(command, self._compared_node(command))

    def _change(self, command: V2Command, node: Node) -> Event:
        """Give a node another value or expiry; it keeps its `createdIndex`."""
        self._keep_directories_above(node.path, is_new=node.is_directory and command.has_strict_tree)
        value = node.value if command.refresh or node.is_directory else command.value
        index = index_of(self._writer.main, 0)
        changed = Node(node.path, value, node.is_directory, index, node.created, command.expires_ns)
        return self._write(command, changed, node)

    def _compared_node(self, command: V2Command) -> Node:
        """Return the file of a `COMPARE_...` command whose conditions hold."""
        node = need_node(self._reader, command.path)
        if node.value is None:
            # For the top directory, etcd names no cause.
            raise V2Error(V2ErrorCode.NOT_A_FILE, b"" if is_root(node.path) else path_in_space(node.path))
        failure = compare_failure(command, node)
        if failure is not None:
            raise failure
        return node

    def _write(self, command: V2Command, node: Node, previous: Node | None) -> Event:
        """Write a created or changed node with what its version does not say."""
        if previous is not None and previous.expires_ns:
            self._set_row(expiry_key(previous.expires_ns, node.path), None)
        if node.expires_ns:
            self._set_row(expiry_key(node.expires_ns, node.path), b"")
        if node.value is None:
            self._set_row(directory_key(node.path), pack_directory(DirectoryRecord(node.created, node.expires_ns)))
        else:
            self._writer.put(node.path, node.value, 0)
            if command.refresh:
                self._writer.count_pending(len(node.value))
        event = Event(command.action, node, previous, command.now_ns)
        is_new = command.action in (V2Action.CREATE, V2Action.CREATE_IN_ORDER)
        self._record(event, refresh=command.refresh and not is_new)
        return event

    def _record(self, event: Event, *, refresh: bool = False) -> None:
        """Write the `EventRecord`, unless the version says the same: a value was set, or a key deleted."""
        action, node, previous, now_ns = event.action, event.node, event.previous, event.now_ns
        previous_expires_ns = previous.expires_ns if previous is not None else 0
        is_plain = action in (V2Action.SET, V2Action.DELETE) and not (refresh or node.is_directory)
        if is_plain and not node.expires_ns and not previous_expires_ns:
            return
        record = EventRecord(
            action,
            refresh,
            node.created,
            node.expires_ns,
            previous_expires_ns,
            now_ns,
            node.path if node.is_directory else b"",
        )
        self._replace_row(event_key(self._writer.main), None, pack_event(record))

    def _set_row(self, key: bytes, value: bytes | None) -> None:
        """Write a row of a table of v2, or delete it if `value` is None."""
        self._replace_row(key, self._reader.get(key), value)

    def _replace_row(self, key: bytes, old: bytes | None, value: bytes | None) -> None:
        """As `_set_row`, for a row whose value `old` is known."""
        self._reader.changes[key] = value
        if key.startswith(DIRECTORY):
            self._writer.keys.directory_bytes += (int(old is None) - int(value is None)) * headroom_for(1, len(key))
        self._writer.count_freed(row_bytes(key, old))
        self._writer.size_in_use += row_bytes(key, value)

    # --- delete -----------------------------------------------------------------------------------

    def _delete(self, command: V2Command) -> Event:
        path = command.path
        if is_root(path):
            raise path_error(V2ErrorCode.ROOT_IS_READ_ONLY, path)
        node = need_node(self._reader, path, command.has_strict_tree)
        if node.is_directory and not command.recursive:
            if not command.directory:
                raise path_error(V2ErrorCode.NOT_A_FILE, path)
            if self._has_nodes(path):
                raise path_error(V2ErrorCode.DIRECTORY_NOT_EMPTY, path)
        return self._remove(node, command.action, command.now_ns)

    def _compare_and_delete(self, command: V2Command) -> Event:
        return self._remove(self._compared_node(command), command.action, command.now_ns)

    def _has_nodes(self, path: bytes) -> bool:
        return any(next(self._reader.scan_keys(*range_below(table, path)), None) for table in (DIRECTORY, KV))

    def _remove(self, node: Node, action: V2Action, now_ns: int) -> Event:
        """Remove a node and everything below it, in one revision with one event."""
        path = node.path
        writer = self._writer
        self._keep_directories_above(path, is_new=False)
        if node.expires_ns:
            self._set_row(expiry_key(node.expires_ns, path), None)
        record = writer.record(path)
        if record is not None:
            writer.delete(path, record)
        if node.is_directory:
            self._set_row(directory_key(path), None)
            self._remove_below(path)
        removed = Node(path, None, node.is_directory, index_of(writer.main, 0), node.created)
        event = Event(action, removed, node, now_ns)
        self._record(event)
        return event

    def _remove_below(self, path: bytes) -> None:
        """Remove all nodes below a directory. Each deletion can cause an early write."""
        writer, reader = self._writer, self._reader
        for key, data in scan_in_pieces(reader, *range_below(DIRECTORY, path)):
            self._replace_row(key, data, None)
            writer.count_pending(ROW_DELETION_BYTES + 2 * len(key))
            self._remove_expiry(key[1:], unpack_directory(data).expires_ns)
        start, end = range_below(b"", path)
        for row_key, record in writer.keys.live_pairs(reader, start, end, deletes=True):
            self._remove_expiry(row_key[1:], file_node(reader, row_key[1:], record).expires_ns)
            writer.delete(row_key[1:], record)

    def _remove_expiry(self, path: bytes, expires_ns: int) -> None:
        if expires_ns:
            self._set_row(expiry_key(expires_ns, path), None)
            self._writer.count_pending(ROW_DELETION_BYTES + 2 * len(path))

    # --- directories ------------------------------------------------------------------------------

    def _keep_directories_above(self, path: bytes, *, is_new: bool) -> None:
        """Give all directories above `path` a row in the `d` table.

        Raises:
            V2Error: one of them is a file, and the node `is_new` or gets a row. A key below a file can be changed.
        """
        paths: list[bytes] = []
        above = parent_of(path)
        while not is_root(above) and self._reader.get(directory_key(above)) is None:
            paths.append(above)
            above = parent_of(above)
        missing: list[Node] = []
        first_rows: FirstRows = {}
        index = index_of(self._writer.main, 0)
        for above in reversed(paths):
            node = find_node(self._reader, above, False, first_rows) or Node(above, None, True, index, index)
            if not node.is_directory:
                if is_new:
                    raise path_error(V2ErrorCode.NOT_A_DIRECTORY, above)
                return
            missing.append(node)
        for node in missing:
            self._replace_row(directory_key(node.path), None, pack_directory(DirectoryRecord(node.created)))

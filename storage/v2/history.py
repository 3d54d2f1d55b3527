"""The history of v2 events: read for clients that wait from an index on, and deleted by compaction.

Changes by v3 clients are `set`, `delete`, and `expire` when a lease has expired. Nodes that are hidden from a listing
are hidden from a recursive wait too.

Invariant: the event of a version exists as long as the version, because it has the node's `createdIndex` and expiry.
"""

from collections.abc import Iterator

from protocol.v2 import V2_REMOVALS, V2Action, is_v2_path
from storage.engine.engine import Engine, further_steps
from storage.mvcc.records import LOG, PUT, log_key, parse_log_key, record_key, trailer, value_of
from storage.mvcc.values import record_bytes, with_value
from storage.mvcc.write_batch import Reader
from storage.v2.json import Event
from storage.v2.nodes import Node, file_node
from storage.v2.records import (
    EVENT,
    EVENT_END,
    EventRecord,
    event_key,
    index_of,
    lease_expiry_key,
    parse_event_key,
    row_bytes,
    unpack_event,
)


def concerns(event: Event, path: bytes, *, recursive: bool) -> bool:
    """Return whether a wait for `path` ends with the event."""
    changed = event.node.path
    if changed == path:
        return True
    if event.action in V2_REMOVALS and event.node.is_directory and path.startswith(changed + b"/"):
        return True
    above = path.rstrip(b"/") + b"/"
    return recursive and changed.startswith(above) and b"/_" not in changed[len(above) - 1 :]


def read_events(reader: Reader, main: int, sub: int, revision: int) -> Iterator[tuple[int, int, Event | None]]:
    """Yield main and sub-revision of all changes from (main, sub) up to `revision`, each with its event.

    Changes without an event have None: a refresh, a key that v2 cannot name, and the keys of a removed directory.
    Large values are followed by further items with None, which make the slices of the caller shorter.
    """
    of_directories = _directory_events(reader, main + (sub > 0), revision)
    event_main, event = next(of_directories, (revision + 1, None))
    covered_main = main if sub and _is_directory_event(reader, main) else -1
    for row_key, version in reader.scan(log_key(main, sub), log_key(revision + 1, 0)):
        row_main, row_sub = parse_log_key(row_key)
        while event_main <= row_main:
            yield event_main, 0, event
            covered_main = event_main
            event_main, event = next(of_directories, (revision + 1, None))
        # A directory's event stands for all versions of its revision.
        if row_main != covered_main:
            of_row = _version_event(reader, row_main, row_sub, version)
            yield row_main, row_sub, of_row
            previous = None if of_row is None or of_row.previous is None else of_row.previous.value
            for step in further_steps(record_bytes(version) + len(previous or b"")):
                yield row_main, row_sub, step
        elif row_sub:
            yield row_main, row_sub, None
    while event_main <= revision:
        yield event_main, 0, event
        event_main, event = next(of_directories, (revision + 1, None))


def _directory_events(reader: Reader, main: int, revision: int) -> Iterator[tuple[int, Event | None]]:
    for key, data in reader.scan(event_key(main), event_key(revision + 1)):
        record = unpack_event(data)
        if record.directory:
            at = parse_event_key(key)
            yield at, _directory_event(reader, at, record)


def _is_directory_event(reader: Reader, main: int) -> bool:
    data = reader.get(event_key(main))
    return data is not None and bool(unpack_event(data).directory)


def _directory_event(reader: Reader, main: int, record: EventRecord) -> Event | None:
    path = record.directory
    previous: Node | None = None
    if record.action in V2_REMOVALS or record.action == V2Action.UPDATE:
        previous = Node(path, None, True, record.created, record.created, record.previous_expires_ns)
    else:
        replaced = reader.get(log_key(main, 0))
        if replaced is not None:
            previous = _replaced_file(reader, replaced)
    node = Node(path, None, True, index_of(main, 0), record.created, record.expires_ns)
    return None if record.refresh else Event(record.action, node, previous, record.now_ns)


def _version_event(reader: Reader, main: int, sub: int, version: bytes) -> Event | None:
    """Return the event of a change of one key, or None if v2 clients do not see it."""
    path = record_key(version)
    if not is_v2_path(path):
        return None
    previous = _replaced_file(reader, version)
    data = reader.get(event_key(main)) if not sub else None
    if data is not None:
        record = unpack_event(data)
        if record.refresh:
            return None
        action, created, expires_ns, now_ns = record.action, record.created, record.expires_ns, record.now_ns
    else:
        is_put = trailer(version).kind == PUT
        action, expires_ns, now_ns = V2Action.SET, 0, 0
        if not is_put:
            has_expired = reader.get(lease_expiry_key(main)) is not None
            action = V2Action.EXPIRE if has_expired else V2Action.DELETE
        created = index_of(main, sub) if is_put or previous is None else previous.created
        # The time of a change by v3 is unknown, and so is the time to live that the pair had left.
        if previous is not None:
            previous.expires_ns = 0
    value = None if action in V2_REMOVALS else value_of(with_value(reader, version))
    return Event(action, Node(path, value, False, index_of(main, sub), created, expires_ns), previous, now_ns)


def _replaced_file(reader: Reader, version: bytes) -> Node | None:
    """Return the file that a version replaced, or None if there was none or it is compacted."""
    _, _, _, previous_main, previous_sub = trailer(version)
    record = reader.get(log_key(previous_main, previous_sub)) if previous_main else None
    return None if record is None else file_node(reader, record_key(record), record)


def delete_events(engine: Engine, changes: dict[bytes, bytes | None], begin: int, end: int) -> int:
    """Add the deletions of events to the `changes` of a compaction slice; return their logical bytes.

    Args:
        engine: the store.
        changes: the rows of versions that the slice deletes.
        begin: the first main revision of the slice.
        end: the main revision after its last one. That of the compaction itself is left to the next compaction.
    """
    for key in engine.scan_keys(lease_expiry_key(max(begin, 0)), lease_expiry_key(max(end, 0))):
        changes[key] = None
    if next(iter(engine.scan_keys(EVENT, EVENT_END)), None) is None:
        return 0
    events = engine.scan(event_key(max(begin, 0)), event_key(max(end, 0)))
    deleted = {key: data for key, data in events if unpack_event(data).directory}
    for row_key in changes:
        if row_key[:1] == LOG:
            of_version = event_key(parse_log_key(row_key)[0])
            if (data := engine.get(of_version)) is not None:
                deleted[of_version] = data
    changes.update(dict.fromkeys(deleted))
    return sum(row_bytes(key, data) for key, data in deleted.items())

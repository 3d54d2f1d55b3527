"""Deletes v2 events together with the history that they describe.

Invariant: the event of a version exists as long as the version, because it has the node's `createdIndex` and expiry.
"""

from storage.engine.engine_interface import Engine
from storage.mvcc.record_format import LOG, parse_log_key
from storage.v2.v2_record_format import EVENT, EVENT_END, event_key, lease_expiry_key, row_bytes, unpack_event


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

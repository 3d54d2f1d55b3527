"""Tables that the v2 API adds to those of `storage.mvcc.records`, and the v2 index.

* ``d`` path -> `DirectoryRecord`: a directory that stays when it is empty. All directories above it have rows too.
*
  ``e`` main revision (8 bytes) -> `EventRecord`: what the versions of that revision do not say about a change by v2.
  The row of revision 0 has the last index that `RAISE_INDEX` has made.
* ``t`` time of expiry (8), path -> empty: the nodes with a time to live. A row counts only if its node still has this
  time, so a change by v3 need not delete it. Changes by v2 do.
* ``x`` main revision (8) -> empty: a lease has expired, and this revision deleted its keys.

The v2 index of a change is ``1000 * main revision + sub-revision``. So each change has its own index, changes by v3
need no extra record, and a wait for an index is a read of the history from that revision.
"""

from struct import Struct
from typing import Final, NamedTuple

from protocol.errors import Corruption
from protocol.v2 import V2Action
from storage.mvcc.write_batch import Reader

DIRECTORY: Final = b"d"
DIRECTORY_END: Final = b"e"
EVENT: Final = b"e"
EVENT_END: Final = b"f"
EXPIRY: Final = b"t"
EXPIRY_END: Final = b"u"
LEASE_EXPIRY: Final = b"x"
_FORMAT: Final = 1
_DIRECTORY: Final = Struct(">BQq")
_EVENT: Final = Struct(">BBBBQqqq")
_U64: Final = Struct(">Q")

INDEXES_PER_REVISION: Final = 1000
SUB_MAX: Final = INDEXES_PER_REVISION - 2
"""Later changes of one revision share this index. The next index then belongs to no change: who waits for it after the
last event that it got has missed changes.
"""


class DirectoryRecord(NamedTuple):
    """A directory: the index that created it, and when it expires (nanoseconds since 1970; 0: never)."""

    created: int
    expires_ns: int = 0


class EventRecord(NamedTuple):
    """A change by v2. Times are nanoseconds since 1970; 0: none."""

    action: V2Action
    refresh: bool
    """No watcher is notified."""
    created: int
    """The node's `createdIndex`."""
    expires_ns: int
    """When the changed node expires."""
    previous_expires_ns: int
    """When a changed directory would have expired before."""
    now_ns: int
    """When the gateway accepted the request."""
    directory: bytes = b""
    """The path of the changed directory; b"": the revision has one version, of a key."""


def directory_key(path: bytes) -> bytes:
    """Return the key of a directory in the `d` table."""
    return DIRECTORY + path


def event_key(main: int) -> bytes:
    """Return the key of a revision in the `e` table."""
    return EVENT + _U64.pack(main)


def parse_event_key(key: bytes) -> int:
    """Return the revision of a key in the `e` table."""
    return int(_U64.unpack_from(key, 1)[0])


def lease_expiry_key(main: int) -> bytes:
    """Return the key of a revision in the `x` table."""
    return LEASE_EXPIRY + _U64.pack(main)


def raised_index(reader: Reader) -> int:
    """Return the index up to which clients can have indexes of another server, or 0."""
    data = reader.get(event_key(0))
    return 0 if data is None else unpack_event(data).created


def expiry_key(expires_ns: int, path: bytes) -> bytes:
    """Return the key of a node in the `t` table."""
    return EXPIRY + _U64.pack(expires_ns) + path


def parse_expiry_key(key: bytes) -> tuple[int, bytes]:
    """Return the time and the path of a key in the `t` table."""
    return _U64.unpack_from(key, 1)[0], key[9:]


def next_expiry(reader: Reader) -> int:
    """Return the next time at which a node expires, or 0 if none has a time to live."""
    for key in reader.scan_keys(EXPIRY, EXPIRY_END):
        return parse_expiry_key(key)[0]
    return 0


def row_bytes(key: bytes, value: bytes | None) -> int:
    """Return what a row of the tables `d`, `e` and `t` counts towards the quota; `value` is None if there is none."""
    return 0 if value is None else len(key) + len(value)


def pack_directory(record: DirectoryRecord) -> bytes:
    return _DIRECTORY.pack(_FORMAT, *record)


def unpack_directory(data: bytes) -> DirectoryRecord:
    if len(data) != _DIRECTORY.size or data[0] != _FORMAT:
        raise Corruption(f"directory record of {len(data)} bytes and format {data[:1].hex()}")
    return DirectoryRecord._make(_DIRECTORY.unpack(data)[1:])


def pack_event(record: EventRecord) -> bytes:
    action, refresh, *numbers, directory = record
    return _EVENT.pack(_FORMAT, action, refresh, 0, *numbers) + directory


def unpack_event(data: bytes) -> EventRecord:
    if len(data) < _EVENT.size or data[0] != _FORMAT:
        raise Corruption(f"v2 event of {len(data)} bytes and format {data[:1].hex()}")
    _, action, refresh, _, created, expires_ns, previous_expires_ns, now_ns = _EVENT.unpack_from(data)
    directory = data[_EVENT.size :]
    return EventRecord(V2Action(action), bool(refresh), created, expires_ns, previous_expires_ns, now_ns, directory)


def range_below(table: bytes, path: bytes) -> tuple[bytes, bytes]:
    """Return the engine bounds of all rows below the directory `path` in a table whose keys are paths."""
    parent = path.removesuffix(b"/")
    return table + parent + b"/", table + parent + b"0"


def index_of(main: int, sub: int) -> int:
    return main * INDEXES_PER_REVISION + min(sub, SUB_MAX)

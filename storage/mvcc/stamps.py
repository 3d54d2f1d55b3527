"""When revisions were made, and by whom.

The table ``w`` has one row for the revisions that one author has made in one entry: the last of them (8 bytes) -> the
first, the entry's time, whether they are expiries, and the user's name. So a forward seek finds the row of a revision.
Revisions from before cluster version 0.3, or from a snapshot file, have no row.

Invariants: the rows depend only on the log, and their times never decrease. No hash and no size of the store counts
them, because those are etcd's.
"""

from struct import Struct
from typing import Final, NamedTuple

from protocol.errors import ClientError, ErrorCode
from storage.engine.engine import Engine
from storage.mvcc.records import STAMP, STAMP_END, STATE_KEY, StoreState, unpack_state
from storage.mvcc.write_batch import UnwrittenChanges

USER_CHARACTERS_MAX: Final = 128
"""A longer name is cut, because a name can have the size of a request."""
_KEY: Final = Struct(">cQ")
_HEAD: Final = Struct(">QQ?")


class Stamp(NamedTuple):
    """The time and the author of the revisions `first` to `last`."""

    first: int
    last: int
    unix_ms: int
    user: str
    """Empty without authentication."""
    is_expiry: bool
    """Whether the cluster itself has made them, because a lease or a node of v2 has expired."""


class StampWriter:
    """Adds the stamps of an entry's revisions to its changes."""

    def __init__(self, unwritten: UnwrittenChanges, state: StoreState) -> None:
        self.unix_ms = state.unix_ms
        """The time of the last entry that has one; 0: none has."""
        self._unwritten = unwritten
        self._written: int = state.revision
        self._last: int = state.revision
        self._user = ""
        self._is_expiry = False

    def attribute(self, revision: int, user: str = "", *, is_expiry: bool = False) -> None:
        """Note the author of the revisions after the last call, up to `revision`."""
        if revision > self._last:
            if user != self._user or is_expiry != self._is_expiry:
                self._write()
                self._user, self._is_expiry = user, is_expiry
            self._last = revision

    def end_entry(self, revision: int) -> None:
        self.attribute(revision)
        self._write()

    def _write(self) -> None:
        if self._last > self._written and self.unix_ms:
            head = _HEAD.pack(self._written + 1, self.unix_ms, self._is_expiry)
            self._unwritten.changes[_KEY.pack(STAMP, self._last)] = head + self._user[:USER_CHARACTERS_MAX].encode()
        self._written = self._last


def _stamp_from(engine: Engine, revision: int) -> Stamp | None:
    """Return the stamp of `revision`, or else of the next revision that has one."""
    for key, data in engine.scan(_KEY.pack(STAMP, revision), STAMP_END):
        first, unix_ms, is_expiry = _HEAD.unpack_from(data)
        return Stamp(first, _KEY.unpack(key)[1], unix_ms, data[_HEAD.size :].decode(), is_expiry)
    return None


def stamp_of(engine: Engine, revision: int) -> Stamp | None:
    """Return the stamp of a revision that is not compacted, or None if its time is unknown."""
    stamp = _stamp_from(engine, revision)
    return stamp if stamp is not None and stamp.first <= revision else None


def revision_at(engine: Engine, state: StoreState, unix_ms: int) -> int:
    """Return the revision that the store had at the end of the millisecond `unix_ms`.

    Raises:
        ClientError: `COMPACTED`, if that revision is compacted or its time is unknown.
    """
    oldest = max(state.compacted, 1)
    low, high = oldest - 1, int(state.revision)
    while low < high:  # the revisions above `high` are later, and those up to `low` are not known to be
        middle = (low + high + 1) // 2
        stamp = stamp_of(engine, middle)
        if stamp is not None and stamp.unix_ms > unix_ms:
            high = middle - 1
        else:
            low = middle
    # Revision 1 is the empty store, and nothing has changed the current revision since the time of the last entry.
    is_certain = low == 1 or (low == state.revision and 0 < state.unix_ms <= unix_ms)
    if low < oldest or not (is_certain or stamp_of(engine, low)):
        raise ClientError(ErrorCode.COMPACTED)
    return low


def is_of_other_history(earlier: Engine, later: Engine) -> bool:
    """Return whether the times of two stores show that the later one lacks the last revision of the earlier one."""
    revision, later_revision = [unpack_state(each.get(STATE_KEY)).revision for each in (earlier, later)]
    ours, theirs = stamp_of(earlier, revision), _stamp_from(later, revision)
    if ours is None or theirs is None:
        return later_revision < revision
    return theirs.unix_ms != ours.unix_ms if theirs.first <= revision else theirs.unix_ms < ours.unix_ms


def delete_stamps(engine: Engine, changes: dict[bytes, bytes | None], first: int, end: int) -> None:
    """Delete the stamps whose last revision is from `first` up to, but not including, `end`."""
    for key in engine.scan_keys(_KEY.pack(STAMP, max(first, 0)), _KEY.pack(STAMP, max(end, 0))):
        changes[key] = None

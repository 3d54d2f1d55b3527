"""The service `actd.History`: when keys have changed, and who has changed them. Its RPCs have one response each."""

from datetime import UTC, datetime, timedelta
from typing import Annotated, Final, Literal

from pydantic import Field

from protocol.documents.rpc import Document, Rpc

CHANGES_MAX: Final = 1000
"""Limit of the changes in one page."""
PREVIEW_BYTES: Final = 100
V2_LEASE: Final = -(1 << 63)
"""Stands for a time to live of v2 where a lease is expected. Neither etcd nor actd chooses this id."""
EPOCH: Final = datetime.fromtimestamp(0, UTC)
_Number = Annotated[int, Field(ge=0, lt=1 << 63)]
Position = tuple[_Number, _Number]
"""A revision, and the number of a change within it."""


def unix_ms_of(moment: datetime) -> int:
    """Return the millisecond in which a moment lies, so that the history and the backup read it alike."""
    return round(moment.timestamp() * 1_000_000) // 1000


class Time(Document):
    """Asks for the revision that the store had at this millisecond. `now_ms` is the asker's clock. Any user may ask."""

    unix_ms: int
    now_ms: int = 0


class RevisionAt(Document):
    """The last revision that was made at or before the time; or, if the cluster's times are doubtful, its bounds."""

    revision: int | None = None
    between: tuple[int, int] | None = None
    """The second is 0 if a read-only copy may not have that revision yet."""
    is_gap: bool = False
    """Writes of that time can be lost, so that no revision of this cluster need be the right one."""
    by_cluster: int = 0
    """Unless it is 0, only the backup's bucket casts doubt on this revision."""
    ahead_ms: int = 0
    """How far the cluster's clock was then ahead of the bucket's; 0 if that was not measured."""


class ChangesRequest(Document):
    """Asks for a page of the changes of a key or a range, which the user must be able to read."""

    key: Annotated[bytes, Field(min_length=1)]
    range_end: bytes = b""
    first_revision: _Number = 0
    before: Position | None = None
    limit: Annotated[int, Field(ge=1, le=CHANGES_MAX)] = CHANGES_MAX


class Change(Document):
    """One change of one key."""

    revision: int
    unix_ms: int | None
    """None for a revision from before cluster version 0.3, or from a snapshot file."""
    user: str
    """Empty without authentication, for an expiry, and if the time is unknown."""
    kind: Literal["create", "put", "delete", "expire"]
    key: bytes
    preview: bytes
    """The first `PREVIEW_BYTES` of the new value."""
    value_bytes: int

    @property
    def time(self) -> datetime | None:
        return None if self.unix_ms is None else EPOCH + timedelta(milliseconds=self.unix_ms)


class Changes(Document):
    """Changes, newest first. A page can be empty although more follow, because it covers a limited part of the log."""

    changes: tuple[Change, ...]
    following: Position | None
    """The `before` of the next page; None after the last."""
    compacted: int
    """The changes before this revision are gone; 0 if none are."""


class Revisions(Document):
    """As a request: which of these have written one key, which the user may read, and which v2 lets expire?"""

    revisions: Annotated[tuple[_Number, ...], Field(max_length=CHANGES_MAX)]


REVISION_AT: Final = Rpc(90, "actd.History", "RevisionAt", RevisionAt)
CHANGES: Final = Rpc(91, "actd.History", "Changes", Changes)
EXPIRING: Final = Rpc(92, "actd.History", "Expiring", Revisions)

"""Messages between gateway and applier: responses, watch events, v2 waits, authentication and maintenance.

The gateway subscribes to events while a client watches, and grants credit for what it has handled. It reads all events
that it did not get, for example for lack of credit, from the store with `ReadEvents`. When it requests a snapshot file,
a helper process writes it.
"""

from typing import Literal

from pydantic import Field

from protocol.entries import MemberHash
from protocol.message import LocalMessage
from protocol.types import Incarnation, Index, MemberId, Revision

Ticket = tuple[Incarnation, int, int]
"""Names a call: the incarnation of its gateway, the number of its batch, and its position in that."""


class CommandsApplied(LocalMessage):
    """Responses to this gateway's batch `batch_number`: one `(code, body)` per command, in order.

    `code` is an `ErrorCode`. With OK, `body` is the complete protobuf response with its header, otherwise empty.
    With `PENDING` or `QUEUED`, the response follows in `CallAnswered`.
    `applied` and `revision` are those of the store after the batch, on which it has worked for `took_us`.
    Before that, the batch has waited in the applier for `waited_ms`.
    """

    incarnation: Incarnation
    batch_number: int
    results: tuple[tuple[int, bytes], ...]
    applied: Index
    revision: Revision
    took_us: int = 0
    waited_ms: int = 0
    crc: int | None = None
    """The CRC-32 of the batch. A machine that resumes with its memory gives another batch the same number."""


class CallAnswered(LocalMessage):
    """The response to a command or read whose result in its batch was `PENDING` or `QUEUED`.

    A large response is not in `body` but in the file `spool` of the data directory, which the gateway takes.
    `applied` and `revision` are those of the store now.
    """

    ticket: Ticket
    code: int
    body: bytes
    spool: str | None
    applied: Index
    revision: Revision


class ResumeCall(LocalMessage):
    """From gateway to applier: it is the turn of a call whose result was `QUEUED`; answered by `CallAnswered`.

    `read` has the kind and body of a read again, because the applier does not keep them. A command has None.
    """

    ticket: Ticket
    read: tuple[int, bytes] | None


class DropCalls(LocalMessage):
    """From gateway to applier: nobody waits for the responses of these calls any more."""

    tickets: tuple[Ticket, ...]


class ReadsServed(LocalMessage):
    """Responses to the reads of the batch `batch_number`; the fields are those of `CommandsApplied`."""

    incarnation: Incarnation
    batch_number: int
    results: tuple[tuple[int, bytes], ...]
    applied: Index
    revision: Revision
    took_us: int = 0
    waited_ms: int = 0


class StoreProgressed(LocalMessage):
    """State of the store: sent after it opened, after an installation, once a second while entries are applied, and
    whenever it has grown by 1 MiB.

    `headroom_bytes`: the free disk that the deletion of all keys takes.
    `alarms` are `(AlarmType, member)`; a change of them, or of `is_following`, is sent immediately.
    `v2_expiry_ns` is the next time at which a v2 node expires, in nanoseconds since 1970; 0: none has a time to live.
    `copied_at`: the store is a copy that is not verified yet, and was installed or opened at this index.
    `is_doubted`: no client is to get the pairs of this copy.
    `last_batch`: the highest incarnation and number of this member's batches that it has applied.
    `is_first`: since a start of the store or the gateway.
    `ages`: only then, for a periodic compaction: revisions with their least age in ms.
    """

    applied: Index
    revision: Revision
    compacted: Revision
    logical_bytes: int
    headroom_bytes: int = 0
    alarms: tuple[tuple[int, MemberId], ...] = ()
    v2_expiry_ns: int = 0
    copied_at: Index | None = None
    is_doubted: bool = False
    last_batch: tuple[int, int] = (0, 0)
    has_followed: bool = False
    is_following: bool = False
    differs: bool = False
    is_first: bool = False
    ages: tuple[tuple[int, int], ...] = ()


class AuthChanged(LocalMessage):
    """State of authentication as of entry `applied`; sent before any response that depends on it.

    `root_users` are not subject to permissions. `token_changes` are the changes to tokens by this entry, in order, as
    `(user, hashed token)`. An empty token removes all tokens of the user; an empty user removes all tokens.
    `refuses_plain_tokens` is set from cluster version 0.4 on; the tokens from before that end.
    `restricted_users` may have lost a right or a password since the auth revision `restricted_since`.
    """

    applied: Index
    enabled: bool
    revision: int
    root_users: tuple[str, ...]
    token_changes: tuple[tuple[str, str], ...]
    refuses_plain_tokens: bool = False
    restricted_since: int = 0
    restricted_users: tuple[str, ...] = ()
    password_ids: dict[str, str] = Field(default_factory=dict)
    """By user: of those that this entry has changed, "" for a deleted one; or, with `has_all_users`, of all."""
    has_all_users: bool = False
    has_branched: bool = False
    """Whether the timeline has begun otherwise than by a founding, so that auth revisions can have been repeated."""


class PasswordHashFinished(LocalMessage):
    """From the gateway's worker thread to the gateway: a password is hashed or checked."""

    job_number: int
    code: int
    result: bytes


class SubscribeEvents(LocalMessage):
    """From gateway to applier: publish events from now on; answered by `EventsSubscribed`.

    Sent again with the same session, it only changes `previous`: whether events include the replaced pairs.
    """

    incarnation: Incarnation
    session: int
    previous: bool


class UnsubscribeEvents(LocalMessage):
    """From gateway to applier: no client watches any more, so publish no events."""

    session: int


class EventsSubscribed(LocalMessage):
    """All events after `revision` will be published; `previous` says whether with the replaced pairs.

    `lost` is `storage.mvcc.store.MvccStore.lost`.
    """

    session: int
    previous: bool
    revision: Revision
    lost: tuple[tuple[int, int], ...] = ()


class EventsApplied(LocalMessage):
    """The events of all revisions after `after` up to `through`, in order.

    `records` are records of the store's revision log, as in `storage.mvcc.records`. `previous` is empty, or has
    for each record the framed pair that it replaced (b"": none). If `after` is higher than the last revision that the
    gateway got, the events in between were not sent; the gateway reads them with `ReadEvents`.
    """

    session: int
    after: Revision
    through: Revision
    records: tuple[bytes, ...]
    previous: tuple[bytes, ...]


class EventsConsumed(LocalMessage):
    """From gateway to applier: `size` bytes of `EventsApplied` were handled, so as many more can be sent."""

    session: int
    size: int


class EventsCaughtUp(LocalMessage):
    """From gateway to applier: the events up to `revision` that were not published have been read."""

    session: int
    revision: Revision


class ReadEvents(LocalMessage):
    """From gateway to applier: read a part of the revision log from revision (main, sub) on, for these keys and ranges.

    `ranges` are (key, range end) pairs as in requests.
    """

    read_number: int
    main: Revision
    sub: int
    ranges: tuple[tuple[bytes, bytes], ...]
    previous: bool


class EventsUnreadable(LocalMessage):
    """Response to `ReadEvents` if reading failed because of a bug, or because the store `is_damaged`."""

    read_number: int
    is_damaged: bool = False


class EventsRead(LocalMessage):
    """Response to `ReadEvents`: matching records before revision (next_main, next_sub).

    It has no revision that was not published on this link before. With `next_sub` above 0 the part ends inside a
    revision. With `kept_from` above the requested revision, the history there is incomplete and nothing was read.
    `kept_from` is `compacted`, or lower while the compaction waits for `EventsCaughtUp`.
    While the store is not open, nothing is read either.
    """

    read_number: int
    records: tuple[bytes, ...]
    previous: tuple[bytes, ...]
    next_main: Revision
    next_sub: int
    compacted: Revision
    kept_from: Revision


class BeginV2Wait(LocalMessage):
    """From gateway to applier: find the first event for `path` from `first_index` on; 0 means the next change.

    Answered by two `V2WaitAnswered`: immediately, and with the event.
    """

    wait_number: int
    path: bytes
    recursive: bool
    first_index: int


class EndV2Wait(LocalMessage):
    """From gateway to applier: the client does not wait any more."""

    wait_number: int


class V2WaitAnswered(LocalMessage):
    """A packed `V2Response` for some waits.

    The first one of a wait has the index at which it began, and no text unless it is an error.
    """

    wait_numbers: tuple[int, ...]
    response: bytes


class ExportSnapshot(LocalMessage):
    """From gateway to applier to exporter: send the checkpoint `name` as a file, at first only `pieces` pieces."""

    name: str
    pieces: int


class ContinueExport(LocalMessage):
    """From gateway to applier to exporter: the client has room for more `pieces`."""

    name: str
    pieces: int


class ExportPiece(LocalMessage):
    """From exporter to gateway: the next bytes of the file, and the number of those that follow."""

    name: str
    data: bytes
    remaining_bytes: int


class ExportFailed(LocalMessage):
    """From exporter or applier to gateway: no more pieces follow, and the log says why."""

    name: str
    is_bug: bool = False
    is_damaged: bool = False


class DropExport(LocalMessage):
    """From gateway to applier to exporter: the stream has ended, so its checkpoint is no longer needed."""

    name: str


class ExportClosed(LocalMessage):
    """From exporter to applier, after `DropExport`: the checkpoint can be deleted."""

    name: str


# --- hash checks -----------------------------------------------------------------------------------


class HashComputed(LocalMessage):
    """From applier to gateway: this member's hash, to be proposed; and `CheckWalk.spans_ahead`."""

    hash: MemberHash
    is_unagreed: bool = False
    """The store has not "agreed" since it began a complete check, or was "doubted" (see `StoreCompared`)."""
    spans_ahead: tuple[int, ...] = ()


class HashFailed(LocalMessage):
    """From applier to gateway: this member has no hash for a check, because of a bug in a read."""


class MemberHashLogged(LocalMessage):
    """From applier to gateway: the hash that a member has reported through the log."""

    hash: MemberHash


ComparisonResult = Literal["differs", "doubted", "decided", "agreed", "verified", "unopposed"]


class StoreCompared(LocalMessage):
    """From gateway to applier: what the hash check in entry `number` says about this member's store.

    "differs": it must be replaced. "verified": it is a copy, and from now on a witness of its own. "unopposed": it is a
    copy, and only its source and other copies have answered. "doubted": it differs from another, and nobody has
    decided. "agreed": all of it is like that of another witness.
    """

    number: Index
    result: ComparisonResult
    missing: tuple[MemberId, ...] = ()
    """The voters without a hash in an unopposed check."""
    witnesses: int = 0
    """Those with this member's hash, including its own."""


class StoreWasWrong(LocalMessage):
    """From applier to gateway: a checksum shows that clients can have got wrong pairs from this member."""


# --- defragmentation -------------------------------------------------------------------------------


class TableDefragmented(LocalMessage):
    """From the applier's background thread to the applier: one table is rewritten."""

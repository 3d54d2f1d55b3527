"""Messages between applier and gateway: responses to commands and reads."""

from protocol.message import LocalMessage
from protocol.types import Incarnation, Index, MemberId, Revision


class CommandsApplied(LocalMessage):
    """Responses to this gateway's batch `batch_number`: one `(code, body)` per command, in order.

    `code` is an `ErrorCode`. With OK, `body` is the complete protobuf response with its header, otherwise empty.
    `applied` and `revision` are those of the store after the batch.
    """

    incarnation: Incarnation
    batch_number: int
    results: tuple[tuple[int, bytes], ...]
    applied: Index
    revision: Revision


class CommandAnswered(LocalMessage):
    """The response to the command at `position` of batch `batch_number`: a compaction with `physical` set.

    Its code in `CommandsApplied` was `PENDING`.
    """

    incarnation: Incarnation
    batch_number: int
    position: int
    code: int
    body: bytes


class AnswerPiece(LocalMessage):
    """A part of a response that is too large for one message; `position` is that of the read or command in its batch.

    Pieces arrive in order, before the message that has the last piece as its body.
    """

    incarnation: Incarnation
    batch_number: int
    position: int
    piece: bytes


class ReadsUnconfirmed(LocalMessage):
    """The following answers to the reads `batch_number` are valid only after raft's `ReadsConfirmed`."""

    incarnation: Incarnation
    batch_number: int


class ReadsServed(LocalMessage):
    """Responses to reads of the batch `batch_number`: `(position in the batch, code, body)` each.

    A batch can have several of these messages, because long reads are answered later than short ones.
    """

    incarnation: Incarnation
    batch_number: int
    results: tuple[tuple[int, int, bytes], ...]
    applied: Index
    revision: Revision


class V2ReadsOutdated(LocalMessage):
    """The store has changed since it has served a v2 read. Sent before all other messages about this change."""


class PiecesConsumed(LocalMessage):
    """From gateway to applier: `size_bytes` of `AnswerPiece`s were handled, so as many more can be sent."""

    size_bytes: int


class StoreProgressed(LocalMessage):
    """State of the store: sent after it opened, after an installation, and at most once a second while entries are
    applied.

    `alarms` are `(AlarmType, member)`; a change of them is sent immediately.
    `v2_expiry_ns` is the next time at which a v2 node expires, in nanoseconds since 1970; 0: none has a time to live.
    """

    applied: Index
    revision: Revision
    compacted: Revision
    logical_bytes: int
    alarms: tuple[tuple[int, MemberId], ...] = ()
    v2_expiry_ns: int = 0

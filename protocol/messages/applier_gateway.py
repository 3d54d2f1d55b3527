"""Messages between applier and gateway: responses to commands and reads."""

from protocol.message import LocalMessage
from protocol.types import Incarnation, Index, MemberId, Revision

Ticket = tuple[Incarnation, int, int]
"""Names a call: the incarnation of its gateway, the number of its batch, and its position in that."""


class CommandsApplied(LocalMessage):
    """Responses to this gateway's batch `batch_number`: one `(code, body)` per command, in order.

    `code` is an `ErrorCode`. With OK, `body` is the complete protobuf response with its header, otherwise empty.
    With `PENDING` or `QUEUED`, the response follows in `CallAnswered`.
    `applied` and `revision` are those of the store after the batch.
    """

    incarnation: Incarnation
    batch_number: int
    results: tuple[tuple[int, bytes], ...]
    applied: Index
    revision: Revision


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

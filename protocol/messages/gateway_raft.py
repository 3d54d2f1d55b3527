"""Messages between gateway and raft: proposals, reads, lease requests, membership and leadership.

A batch can be answered at commit, before it is applied. `ProposeBatch.after` requests this, and `ApplyEntries.answered`
prevents a second response.
"""

from protocol.message import LocalMessage
from protocol.messages.membership import MemberChange, MemberView
from protocol.types import Incarnation, Index, MemberId, Term
from protocol.versions import NEWEST, Version


class ProposeBatch(LocalMessage):
    """Append `data` (a `protocol.commands`) to the log, here or at the leader, at most once.

    With `after`, the gateway already knows the responses, provided that no entry comes between the entry `after` and
    this batch. Raft then reports the commit (`BatchCommitted`). `wait_ms` marks a slow one (`ForwardSlowProposal`).
    After `timeout_ms`, unless that is 0, nobody waits for it, so it is not forwarded again.
    """

    batch_number: int
    data: bytes
    after: Index | None = None
    wait_ms: int = 0
    timeout_ms: int = 0


class RequestReads(LocalMessage):
    """Confirm leadership, then let the applier serve `data` from a state that has everything committed by now.

    `data` is a `protocol.commands` of `ReadKind`s whose origin is this gateway.
    """

    batch_number: int
    data: bytes


class SendLeaseRequests(LocalMessage):
    """Let the leader's lessor answer `data`, here or at another member, after its leadership is confirmed.

    `data` is a `protocol.commands` of lease `ReadKind`s.
    """

    batch_number: int
    data: bytes


class ServingClientsChanged(LocalMessage):
    """Clients watch or read at this node, so for an election timeout the leader must replicate to it without delay."""


class TransferLeadership(LocalMessage):
    """Transfer leadership to `target`; answered by `LeadershipTransferEnded`."""

    batch_number: int
    target: MemberId


class ChangeMembers(LocalMessage):
    """Change the membership, here or at the leader, at most once; answered by `MembersAnswered`."""

    batch_number: int
    change: MemberChange


class ListMembers(LocalMessage):
    """Return the members as of everything committed by now; answered by `MembersAnswered`."""

    batch_number: int


class TraceRaft(LocalMessage):
    """Report what Raft does (`RaftTraced`), or stop. A repeated request returns the recent events again."""

    enabled: bool


class RaftTraced(LocalMessage):
    """State, messages and events of this member's Raft as JSON; `actors.raft.trace` describes them."""

    report: bytes


class ProposalRefused(LocalMessage):
    """The batch `batch_number` is in no log and never will be; `code` is an `ErrorCode`."""

    batch_number: int
    code: int


class ReadsRefused(LocalMessage):
    """The reads `batch_number` will not be served; `code` is an `ErrorCode`."""

    batch_number: int
    code: int


class LeaseRequestsAnswered(LocalMessage):
    """The lessor's responses to the batch `batch_number`: one `(code, body)` per call, in order; bodies have no header.

    The code `NOT_LEADER` means that the lessor cannot answer this call yet: send it again. At the leader the applier
    sends this message itself, with the `incarnation` of the gateway that has asked.
    """

    batch_number: int
    results: tuple[tuple[int, bytes], ...]
    incarnation: Incarnation | None = None


class LeaseRequestsRefused(LocalMessage):
    """The batch `batch_number` will not be answered; `code` is an `ErrorCode`. The gateway can send it again."""

    batch_number: int
    code: int


BatchRefused = ProposalRefused | ReadsRefused | LeaseRequestsRefused


class LeadershipTransferEnded(LocalMessage):
    """The transfer `batch_number` has succeeded (code 0) or failed."""

    batch_number: int
    code: int


class MembersAnswered(LocalMessage):
    """Response to `ChangeMembers` or `ListMembers`: an `ErrorCode`, and with OK the members after the change.

    `NO_LEADER` means that the change was not made, `LEADER_CHANGED` that its outcome is unknown.
    """

    batch_number: int
    code: int
    members: tuple[MemberView, ...]


class LeadershipChanged(LocalMessage):
    """Term, leader, committed members or cluster version changed. `leader` is NO_MEMBER while none is known.

    Proposals that were pending under another term or leader may be lost. `is_sudden`: the last leader was heard within
    the election timeout, so the lack of one does not show that this member is cut off. `is_joining`: the change that
    makes this member a voter is not complete, although `members` shows it as one. `alone_from`: this is the
    only member, and stays so until this gateway asks to add one. No other has known an entry after that index.
    `is_stuck`: it applies no entries until a copy has come, or its disk answers again.
    """

    term: Term
    leader: MemberId
    members: tuple[MemberView, ...]
    version: Version = NEWEST
    is_sudden: bool = False
    is_joining: bool = False
    alone_from: Index | None = None
    is_stuck: bool = False


class BatchCommitted(LocalMessage):
    """The batch `batch_number` is committed as entry `index`, directly after the entry `ProposeBatch.after`.

    The gateway must answer its commands, because the applier will not.
    """

    batch_number: int
    term: Term
    index: Index


class AwaitEntry(LocalMessage):
    """From gateway to applier: serve the next messages on this link after entry `index`, which is already answered.

    Raft sends that entry to this applier, or has sent it.
    """

    index: Index


class VolumeFilled(LocalMessage):
    """This member's volume is nearly full. Raft answers with `VolumeNeeded`, or not at all."""


class VolumeNeeded(LocalMessage):
    """The other voters that run and have space are no quorum, so the writes must stop before this member does."""


class ListSilentMembers(LocalMessage):
    """Raft answers with `SilentMembersListed`."""


class SilentMembersListed(LocalMessage):
    """The members that have sent no ping for some seconds."""

    members: tuple[MemberId, ...]

"""Messages between members. `protocol.versions` has their versions, `protocol.peer_header` their packets.

The network can lose, duplicate, delay and reorder messages; every kind here tolerates all four.
"""

import hashlib
from typing import Annotated, ClassVar, Final, Literal, NamedTuple

from pydantic import AfterValidator, Field

from protocol.entries import LOG_START, Entry, LogPosition, validated_by_position
from protocol.errors import ErrorCode
from protocol.message import Message
from protocol.messages.membership import MemberChange, MemberView
from protocol.sightings import SIGHTINGS_MAX, Run, Sighting
from protocol.timeline import LINEAGE_MAX, NO_TIMELINE, Lineage, Timeline, TimelineId
from protocol.types import COUNT_MAX, NO_MEMBER, NO_STORE, ClusterId, Count, Index, MemberId, StoreId, Term
from protocol.versions import NEWEST, Version


def _known_code(number: int) -> int:
    return int(ErrorCode(number))


Code = Annotated[int, AfterValidator(_known_code)]
"""An `ErrorCode` that this version knows, so that the gateway finds its text."""


class PeerMessage(Message):
    """A raft message. `term` is the sender's term unless the kind says otherwise."""

    abstract: ClassVar[bool] = True

    term: Term


class RequestVote(PeerMessage):
    """Request a vote in `term` (thesis 3.4); with `pre_vote`, ask whether the receiver would vote (thesis 9.6).

    `transfer`: the leader requested this election (thesis 3.10), so voters grant it although they have a leader.
    """

    last: LogPosition
    pre_vote: bool
    transfer: bool


class RequestVoteReply(PeerMessage):
    """Grant or refuse the vote for `requested_term`; `term` is the voter's own term."""

    requested_term: Term
    granted: bool
    pre_vote: bool


class AppendEntries(PeerMessage):
    """Append `entries` after `previous` (thesis 3.5); the follower replies after its fsync.

    `commit_only`: the message only updates the commit index; the follower replies only if the logs do not match.
    """

    previous: LogPosition
    entries: tuple[Entry, ...]
    commit: Index
    commit_only: bool


class ChainedAppend(AppendEntries):
    """An `AppendEntries` with the checksum of the entry at `previous`.

    Term and index do not identify that: a leader that resumes with its memory fills the same positions again.
    """

    checksum: bytes


class AppendEntriesReply(PeerMessage):
    """With `rejected` False, the log matches the leader's and is durable up to `matched`.

    With `rejected` True, it does not match at index `matched`; `conflict` is the last position that can match.
    """

    matched: Index
    rejected: bool
    conflict: LogPosition


class Heartbeat(PeerMessage):
    """The leader of `term` is alive; `commit` is never beyond the entries that the follower is known to have.

    `round` identifies the newest ReadIndex round of the term (0: none yet). `commit_term` is the term of the entry at
    `commit`, or 0 if the leader no longer has it; a follower with another one has lost entries.
    """

    commit: Index
    round: Count
    commit_term: Term = Term(0)


class SoleHeartbeat(Heartbeat):
    """The `Heartbeat` of an only voter. It was elected by nobody, so it can be an old image of a member.

    `voter_changes` is that of its configuration. It sends entries only to members that have answered.
    """

    voter_changes: Count = 0


class VotersChanged(PeerMessage):
    """Refuses a `SoleHeartbeat`: the sender has committed so many changes of voters."""

    voter_changes: Count


class HeartbeatReply(PeerMessage):
    """The follower received the heartbeat and still follows; `round` is that of the heartbeat.

    `serving_clients`: clients write, read or watch at this follower, so late replication delays them.
    `newest_version`: the newest cluster version that the follower can read.
    `lacks_store`: the follower has its log, but needs a snapshot in place of its lost or damaged store.
    """

    round: Count
    serving_clients: bool = False
    newest_version: Version = NEWEST
    lacks_store: bool = False


class UnverifiedHeartbeatReply(HeartbeatReply):
    """The `HeartbeatReply` of a follower whose store is a copy that no hash check has covered: it is not promoted."""


class ForwardProposal(PeerMessage):
    """A follower's gateway proposes a batch to the leader of `term`; no other leader accepts it.

    `context` grows with every forwarded batch of that member, also across restarts, so the leader recognises
    duplicates.
    """

    context: Count
    data: bytes


class ForwardSlowProposal(ForwardProposal):
    """The same for a batch that takes long to apply. It is refused if it waits over `wait_ms` for others like it."""

    wait_ms: Count


class ForwardProposalReply(PeerMessage):
    """The batch `context` was not proposed, and `code` says why."""

    context: Count
    code: Code


class ProbeProposal(PeerMessage):
    """Ask the leader of `term` whether the batch `context` is lost; `copies` of it went before on the same link."""

    context: Count
    copies: Count


class ProposalMissing(PeerMessage):
    """The leader has got the `ProbeProposal` with these values, but not its batch."""

    context: Count
    copies: Count


class RequestReadIndex(PeerMessage):
    """A follower requests a read index. The member never reuses `context`."""

    context: Count


class ReadIndexReply(PeerMessage):
    """The read index for `context`, or a refusal (`code` not 0)."""

    context: Count
    index: Index
    code: Code


class ForwardLeaseRequests(PeerMessage):
    """A follower's gateway sends lease calls to the leader's lessor: a `protocol.commands` of lease
    `ReadKind`s.

    The member uses `context` for one batch only, but can send that batch several times.
    """

    context: Count
    data: bytes


class ForwardLeaseRequestsReply(PeerMessage):
    """The lessor's responses to the batch `context`: for each call an `ErrorCode` and a body without header.

    With `code` not 0, all calls are refused.
    """

    context: Count
    code: Code
    results: tuple[tuple[Code, bytes], ...]


class ForwardMemberChange(PeerMessage):
    """A follower forwards a membership change to the leader of `term`; no other leader accepts it.

    The member uses `context` for one change only, but can send that change several times.
    """

    context: Count
    change: MemberChange


class ForwardMemberChangeReply(PeerMessage):
    """The result of the change `context`: an `ErrorCode`, and the new members if the change is committed."""

    context: Count
    code: Code
    members: tuple[MemberView, ...]


class TimeoutNow(PeerMessage):
    """Start an election immediately: the leader transfers its leadership to the receiver (thesis 3.10)."""


class ConfirmMembership(PeerMessage):
    """Ask another member whether the sender still belongs to the cluster. Has no effect on consensus.

    A member sends it at its start, and when it has no leader and cannot campaign or has campaigned without success: it
    may have missed the notice of its removal. `peer_urls` are the sender's. At cluster version 0.3 it also serves as
    `Announcement`.
    `store` is the receiver's data directory, if the sender's log has it. It shows that the sender was a member.
    """

    peer_urls: tuple[str, ...] = ()
    store: StoreId = NO_STORE


class Announcement(ConfirmMembership):
    """Where the sender is, for members that do not answer or while it moves. The receiver tries these URLs too.

    The machine that a member has left has its directory too. So it counts only if the sender's log, which ends at
    `last`, is not behind the receiver's, or if the sender has seen its address change while it ran (`is_moving`).
    """

    last: LogPosition
    is_moving: bool
    voter_changes: Count | None = None
    """As in `SoleHeartbeat`; None unless the sender is the only voter."""


class PeerRefused(Message):
    """The receiver's packets are refused; `reason` is for operators. It is not a raft message and has no term.

    `removed`: the receiver was removed from the cluster, and its id can never return.
    `may_return`: lets a receiver of release 0.3 repair itself. A later one goes by `store`.
    `store`: the data directory that was refused. A receiver with another data directory ignores the message, because
    another node has used its id.
    """

    reason: str
    removed: bool = False
    may_return: bool = False
    store: StoreId = NO_STORE


class Ping(Message):
    """Ask for a `PingReply`, to measure the link and the clocks. `sent_at` is of the sender's monotonic clock."""

    sent_at: Count


class DamagedPing(Ping):
    """The `Ping` of a member whose store is damaged, so that no copy waits for its hash."""

    checksum_error: Count = 0
    """As in `StoreRechecked`; 0 if none is known."""


class LedPing(Ping):
    """The `Ping` of a member that leads this term, or that its leader hears."""

    term: Count


class PingReply(Message):
    """Answers the `Ping` with this `sent_at`. `unix_ms` is the wall clock of the member that answers."""

    sent_at: Count
    unix_ms: Count


@validated_by_position
class Fitness(NamedTuple):
    """How well a member would lead (`actors.raft.handover`)."""

    hears_all: bool = False
    url: Count = 0
    recipients: Count = 0
    """Checksums of these settings of its backup; 0 if it has none."""
    fails_backup: bool = False
    """It leads, and its uploads are late."""
    misses_backup: bool = False
    """It has just noted in the bucket that its leader's files are late, so it can write there."""
    keeps_up: bool = False
    """At its last ping it had applied all that was committed at the one before."""


class DurablePingReply(PingReply):
    """Also names a committed entry on this member's disk, and the last one that the `asker` has named so."""

    durable: LogPosition
    asker: LogPosition
    has_leader: bool = False
    shares_leader: bool = False
    fitness: Fitness = Fitness()
    committed: LogPosition = LOG_START
    """Its last committed entry. Unlike `durable`, it is also told to a member that has not answered yet."""
    sightings: Annotated[tuple[Sighting, ...], Field(max_length=SIGHTINGS_MAX + 1)] = ()
    """Also that of its own marks. They must outlast the disk of any member, and a rollout can be fast."""
    ended: Annotated[tuple[Run, ...], Field(max_length=2 * SIGHTINGS_MAX)] = ()
    """The runs that a person has ended, and those whose writes its directory has."""


class ApplierBehind(Message):
    """Entries wait `behind_ms` in the sender's applier, so the others should slow down (`actors.applier.throttle`)."""

    behind_ms: Count


class VolumeFull(Message):
    """The sender's volume is nearly full, so no quorum can count on it. It is repeated while entries are applied."""


class JoinRequest(Message):
    """A node without data asks for its cluster and its id; its packet header has zeros for both.

    `founds`: the node is an initial member of this cluster, and asks only whether it must not start as such.
    `newest_version`: the newest cluster version that the node can read.
    """

    peer_urls: tuple[str, ...]
    founds: ClusterId | None = None
    newest_version: Version = NEWEST


class ClusterDescription(Message):
    """The members of the cluster, for the member in the packet header; or `refusal` says why that member cannot join.

    It answers a `JoinRequest`. Leaders and candidates also send it to members that do not reply, because those may not
    know the cluster or the sender's address. `store` is the receiver's data directory according to the sender's log.
    Only members know that number, so the receiver trusts a sender that its own log does not contain yet. With a
    refusal it says that the node has lost this directory.
    """

    members: tuple[MemberView, ...]
    refusal: str
    store: StoreId = NO_STORE


class RepairRequest(Message):
    """A damaged node asks for its repair; its packet header has zeros for cluster and member.

    `member` is its old id, or 0 if it knows none; `damage` is a `protocol.damage.Damage`; `store` is the id that its
    data directory will have with a new identity; `ticket` is from the leader's last answer. `old_store` is the id that
    the directory has had, if the node knows it.
    """

    peer_urls: tuple[str, ...]
    member: MemberId
    damage: Literal["store", "log", "empty", "outdated", "differs", "removed"]
    store: StoreId
    ticket: bytes
    newest_version: Version = NEWEST
    old_store: StoreId = NO_STORE

    @property
    def has_data(self) -> bool:
        """Whether it has a part of a member's data. One whose log's volume is missing is `empty` too."""
        return self.damage != "empty" or self.old_store != NO_STORE


RepairVerdict = Literal["wait", "keep", "replaced", "refused"]


class RepairReply(Message):
    """The answer to the `RepairRequest` with this `store`. It goes to the address of the member in the packet header.

    "wait": ask again; `reason` says for what. "keep": only replace the store (for 0.3). "replaced": start without data
    as the member in the header. "refused": stop, for `reason`.
    """

    store: StoreId
    verdict: RepairVerdict
    reason: str
    ticket: bytes
    members: tuple[MemberView, ...]


RESTART_NUMBER: Final = COUNT_MAX
"""The number of the requests of a confirmed `Restart`; those of a `Move` have 0. Release 0.3 would drop a new field."""


class RequestLogState(Message):
    """`actd recover` at the sender asks for `LogState`.

    `peer_urls` has only the sender, and says where the answer goes. After the operator has confirmed a plan it has all
    members that have answered, and the receiver uses these addresses for everything.
    """

    number: Count
    peer_urls: tuple[tuple[MemberId, tuple[str, ...]], ...]


class LogState(Message):
    """The end of a member's log and its latest configuration. `peer_urls` are all at which it may be."""

    number: Count
    member: MemberId
    name: str
    peer_urls: tuple[str, ...]
    leader: MemberId
    last: LogPosition
    commit: Index
    configuration: bytes


class DamagedLogState(LogState):
    """The `LogState` of a member that has found damage in its store."""

    has_store: bool = True
    """It still applies entries. Otherwise it only votes, and cannot continue alone."""


class ContinueAlone(Message):
    """Remove all other members, if there is still no leader and the log still ends at `last`; answer `LogState`."""

    number: Count
    last: LogPosition


@validated_by_position
class Writes(NamedTuple):
    """The writes in a log since it has parted from another one. Unless `is_exact`, there can be more."""

    number: Count
    is_exact: bool
    cut: Count = 0
    """The entries since then that were cut off the log before they could be counted."""

    @property
    def has_some(self) -> bool:
        return bool(self.number or self.cut)


Urls = Annotated[tuple[Annotated[str, Field(max_length=500)], ...], Field(max_length=200)]


class TimelineReport(Message):
    """A member tells whoever is at an address its history; the packet header has zeros for cluster and member.

    `addresses` are those of its members that have run, also the awaited ones, and `expected` those of the others.
    `age_ms` is that of a cluster that was founded empty in the past, and otherwise the largest number. `unix_ms` is the
    sender's time. `ticket` is a secret that the sender tells only the addresses in its member table. `proofs` shows the
    tickets that it has got and the data directories that its log has, `removed` those that may return
    (`actors.raft.timelines`). `called` is the name and the URL of its member at whose address this arrives, if any.
    """

    cluster: ClusterId
    name: Annotated[str, Field(max_length=500)]
    peer_urls: Urls
    timeline: TimelineId
    lineage: Annotated[Lineage, Field(max_length=LINEAGE_MAX)]
    last: LogPosition
    has_leader: bool
    age_ms: Count
    unix_ms: Count
    addresses: Urls
    expected: Urls
    writes: tuple[tuple[TimelineId, Writes], ...]
    ticket: Count
    proofs: tuple[bytes, ...]
    removed: tuple[bytes, ...]
    called: tuple[str, str] = ("", "")
    rolled_back: tuple[TimelineId, ...] = ()
    """The timelines with which the sender has no entry in common for sure, because one side was rolled back.
    Its own one is in the answer to a report that contradicts its log."""
    committed: tuple[Index, Count] = (Index(0), 0)
    """The sender's commit index, and the time of the last entry up to there that has one; or 0."""
    voter_changes: Count = 0
    """As in its committed configuration. Unlike an entry, that can still be compared after the logs are cut."""
    member: MemberId = NO_MEMBER
    runs: tuple[Run, Run] = (Run(), Run())
    """Those of its term and of its process, as `actors.raft.vanished.Vanished.runs`."""
    shown: Annotated[tuple[Run, ...], Field(max_length=SIGHTINGS_MAX)] = ()
    """The earlier ones whose writes its directory has."""

    def calls(self, cluster: ClusterId, name: str, peer_urls: tuple[str, ...], *, is_guess: bool) -> bool:
        """Return whether it is for this node. An address can have gone to any other cluster, and to a namesake.

        So the name alone counts only if the node has the caller's cluster id, or its URLs are a guess.
        """
        return self.called[0] == name and (is_guess or self.cluster == cluster or self.called[1] in peer_urls)

    def proof(self, secret: int) -> bytes:
        """Return what shows that its sender knows `secret`. It fits no report of another timeline or address."""
        return hashlib.sha256(f"{secret} {self.timeline} {self.peer_urls}".encode()).digest()[:8]


BLANK_REPORT: Final = TimelineReport(
    cluster=ClusterId(0), name="", peer_urls=(), timeline=NO_TIMELINE, lineage=(), last=LOG_START, has_leader=False,
    age_ms=0, unix_ms=0, addresses=(), expected=(), writes=(), ticket=0, proofs=(), removed=(),
)  # fmt: skip
"""It claims nothing."""


def brief_report(cluster: ClusterId, name: str, peer_urls: Urls, timeline: Timeline) -> TimelineReport:
    """Return the report of a member of which only the timeline is known. It has no log, and counts as old."""
    own = {"cluster": cluster, "name": name, "peer_urls": peer_urls, "addresses": peer_urls, "age_ms": COUNT_MAX}
    return BLANK_REPORT.model_copy(update=own | {"timeline": timeline.id, "lineage": (timeline,)})


class TimelineChosen(Message):
    """An operator at the sender has chosen this timeline: the receiver's own, or one for which it is to leave."""

    timeline: TimelineId


class OfferSnapshot(Message):
    """Start a snapshot transfer: names, sizes and CRC-32C of the files, and the position of the snapshot in the log."""

    transfer: Count
    name: str
    index: Index
    term: Term
    configuration: bytes
    files: tuple[tuple[str, Count, Count], ...]


class ChainedOffer(OfferSnapshot):
    """An `OfferSnapshot` with the `protocol.terms` of its store, which show if it lacks a committed entry."""

    terms: bytes


class SnapshotChunk(Message):
    """A part of one file; `chunk_number` counts the chunks of the transfer from 0."""

    transfer: Count
    chunk_number: Count
    file: Count
    offset: Count
    data: bytes


TransferState = Literal["receiving", "staged", "refused"]


class SnapshotProgress(Message):
    """The receiver has all chunks before `next_chunk` and accepts a window of chunks from there.

    A refusal after the last chunk says that the files have arrived as they were offered, and cannot be read.
    """

    transfer: Count
    next_chunk: Count
    state: TransferState


class ProbeSnapshot(Message):
    """Ask the receiver which chunks it has. The probe follows them on the same link, so the others are lost."""

    transfer: Count
    number: Count


class ProbeSnapshotReply(Message):
    """The receiver had all chunks before `next_chunk` when the probe `number` arrived."""

    transfer: Count
    number: Count
    next_chunk: Count


PEER_KINDS: Final = frozenset(
    {kind.__name__ for kind in PeerMessage.__subclasses__()}
    | {"ClusterDescription", "OfferSnapshot", "PeerRefused", "Ping", "PingReply", "ProbeSnapshot", "VolumeFull"}
    | {
        "RequestLogState",
        "LogState",
        "DamagedLogState",
        "ContinueAlone",
        "TimelineChosen",
        "DurablePingReply",
        "LedPing",
        "ForwardSlowProposal",
        "ChainedOffer",
    }
    | {"Announcement", "ApplierBehind", "ChainedAppend", "DamagedPing", "SoleHeartbeat", "UnverifiedHeartbeatReply"}
)
"""The kinds that the raft actor accepts from other members."""
HELPER_KINDS: Final = {
    "snapshot_sender": frozenset({"SnapshotProgress", "ProbeSnapshotReply"}),
    "snapshot_receiver": frozenset({"SnapshotChunk"}),
}
"""The helpers that other members send messages to, and the kinds that the raft process relays to each."""
JOINER: Final = "joiner"
"""The actor in the packet header of an answer to `JoinRequest` or `RepairRequest`."""
JOINING_NODE_KINDS: Final = frozenset({"JoinRequest", "RepairRequest", "TimelineReport"})
"""The kinds that a node accepts with a header without cluster."""

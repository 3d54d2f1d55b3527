"""Linearizable reads without a log write: ReadIndex (thesis, section 6.4).

A read is served when an entry of the leader's own term is committed, a majority has answered a heartbeat round that
started after the read arrived, and the applier has received all entries that were committed when it arrived.

Invariants: a round number is used once in a term, so an old heartbeat reply confirms no new read (etcd#20418); contexts
are unique over restarts of a member; all reads of a turn share one round or one request; every read is released or
refused, unless its gateway restarts.
"""

from dataclasses import dataclass
from typing import NamedTuple

from protocol.errors import ErrorCode
from protocol.messages.peer import ForwardLeaseRequestsReply, PeerMessage, ReadIndexReply, RequestReadIndex
from protocol.types import NO_MEMBER, Index, MemberId, Millis
from raft.leader_state import LeaderState
from raft.member_state import FAR_FUTURE, MemberState
from raft.quorum_arithmetic import VoteResult, vote_result

READS_QUEUED_MAX = 10_000
"""Limit of read batches queued here. The gateway limits its own requests, but forgets them when it restarts."""
GIVE_UP_ELECTION_TIMEOUTS = 5
"""Election timeouts until a request without a reply is given up."""


class ReleasedRead(NamedTuple):
    """A read batch of this node's gateway that can be served once entry `index` is applied."""

    index: Index  # type: ignore[assignment]  # hides tuple.index
    batch_number: int
    data: bytes


class ReleasedLeaseRequests(NamedTuple):
    """A batch of lease requests that this leader's lessor can answer once entry `index` is applied."""

    index: Index  # type: ignore[assignment]  # hides tuple.index
    requester: MemberId
    context: int
    data: bytes
    confirmed_at: Millis


class PendingRead(NamedTuple):
    """A read that waits for its round at the leader; `requester` is NO_MEMBER for this node's gateway."""

    requester: MemberId
    context: int
    index: Index  # type: ignore[assignment]  # hides tuple.index
    round: int
    batch_number: int
    data: bytes
    is_lease_request: bool = False
    """The leader's own applier serves it for every requester: see `forwarded_lease_requests`."""


@dataclass(slots=True)
class ReadsAwaitingIndex:
    """Reads of this node's gateway for which the leader was asked for a read index."""

    reads: list[tuple[int, bytes]]
    retry_at: Millis
    give_up_at: Millis


class ReadIndexQueue:
    """This node's reads, and at the leader all reads and lease requests that wait for the confirmation."""

    def __init__(self, state: MemberState, first_context: int) -> None:
        self._state = state
        self.context = first_context
        self.unsent: list[tuple[int, bytes]] = []
        self.awaiting_index: dict[int, ReadsAwaitingIndex] = {}
        self._unconfirmed: list[PendingRead] = []
        """At the leader, in the order of arrival."""
        self.released: list[ReleasedRead] = []
        self.released_lease_requests: list[ReleasedLeaseRequests] = []
        self.refused: list[tuple[int, ErrorCode]] = []

    @property
    def due(self) -> Millis:
        """Return when a request must be sent again."""
        if not self.awaiting_index:
            return FAR_FUTURE
        return min(request.retry_at for request in self.awaiting_index.values())

    @property
    def held(self) -> int:
        """Return the number of read batches queued here."""
        return len(self.unsent) + sum(len(each.reads) for each in self.awaiting_index.values()) + len(self.released)

    def take_released(self, applying: Index) -> list[ReleasedRead]:
        """Return the reads whose entries the applier has received, in the order of arrival."""
        if not self.released:
            return []
        ready = [waiting for waiting in self.released if waiting.index <= applying]
        if ready:
            self.released = [waiting for waiting in self.released if waiting.index > applying]
        return ready

    def take_released_lease_requests(self, applying: Index) -> list[ReleasedLeaseRequests]:
        """Return the lease requests whose entries the applier has received, in the order of arrival."""
        ready = [waiting for waiting in self.released_lease_requests if waiting.index <= applying]
        if ready:
            self.released_lease_requests = [each for each in self.released_lease_requests if each.index > applying]
        return ready

    def take_refused(self) -> list[tuple[int, ErrorCode]]:
        """Return the refusals since the last call."""
        refused, self.refused = self.refused, []
        return refused

    def _refuse(self, reads: list[tuple[int, bytes]], code: ErrorCode) -> None:
        """Refuse these reads with `code`."""
        self.refused.extend((batch_number, code) for batch_number, _ in reads)

    # --- requests of this node's gateway ----------------------------------------------------------

    def read(self, batch_number: int, data: bytes) -> None:
        """Queue a batch of reads; refuse it if there is no leader or the queue is full."""
        state = self._state
        if state.leading is not None:
            if len(self._unconfirmed) + len(self.released) >= READS_QUEUED_MAX:
                self.refused.append((batch_number, ErrorCode.TOO_MANY_REQUESTS))
                return
            self._register(NO_MEMBER, 0, batch_number, data)
        elif state.leader == NO_MEMBER:
            self.refused.append((batch_number, ErrorCode.NO_LEADER))
        elif self.held >= READS_QUEUED_MAX:
            self.refused.append((batch_number, ErrorCode.TOO_MANY_REQUESTS))
        else:
            self.unsent.append((batch_number, data))

    def ask(self) -> None:
        """Send the leader one request for all reads of this turn."""
        if not self.unsent:
            return
        reads, self.unsent = self.unsent, []
        self.context += 1
        state = self._state
        config = state.config
        retry_at = Millis(state.now + 2 * config.heartbeat_interval_ms)
        give_up_at = Millis(state.now + GIVE_UP_ELECTION_TIMEOUTS * config.election_timeout_ms)
        self.awaiting_index[self.context] = ReadsAwaitingIndex(reads, retry_at, give_up_at)
        state.send(state.leader, RequestReadIndex(term=state.term, context=self.context))

    def retry(self) -> None:
        """Send unanswered requests again; refuse the reads of those that are too old."""
        state = self._state
        for context, request in list(self.awaiting_index.items()):
            if state.now >= request.give_up_at:
                del self.awaiting_index[context]
                self._refuse(request.reads, ErrorCode.TIMEOUT)
            elif state.now >= request.retry_at:
                request.retry_at = Millis(state.now + 2 * state.config.heartbeat_interval_ms)
                state.send(state.leader, RequestReadIndex(term=state.term, context=context))

    def on_read_index_reply(self, _sender: MemberId, message: PeerMessage) -> None:
        """Release the reads of a request, or refuse them if the sender was not the leader.

        The sender has confirmed its leadership after the request was sent, so the index is valid in any term.
        """
        assert isinstance(message, ReadIndexReply), f"{message.kind} reached on_read_index_reply"
        request = self.awaiting_index.pop(message.context, None)
        if request is None:
            return
        if message.code:
            self._refuse(request.reads, ErrorCode.LEADER_CHANGED)
            return
        self.released.extend(ReleasedRead(message.index, batch_number, data) for batch_number, data in request.reads)

    def leader_changed(self) -> None:
        """Refuse the reads that wait for a reply of the previous leader; drop the lease requests for our lessor."""
        for request in self.awaiting_index.values():
            self._refuse(request.reads, ErrorCode.LEADER_CHANGED)
        self.awaiting_index = {}
        self._refuse(self.unsent, ErrorCode.LEADER_CHANGED)
        self.unsent = []
        self.released_lease_requests = []

    def forget_gateway(self) -> None:
        """Drop the reads of the previous gateway process."""
        self.unsent, self.awaiting_index, self.released, self.refused = [], {}, [], []
        self._unconfirmed = [waiting for waiting in self._unconfirmed if waiting.requester != NO_MEMBER]

    # --- confirmation by the leader ---------------------------------------------------------------

    def register_lease_requests(self, requester: MemberId, context: int, data: bytes) -> None:
        """Queue a batch for the lessor until a round confirms the leader, like a read."""
        self._register(requester, context, 0, data, is_lease_request=True)

    def _register(
        self, requester: MemberId, context: int, batch_number: int, data: bytes, *, is_lease_request: bool = False
    ) -> None:
        state = self._state
        leading = state.leading
        assert leading is not None, "only a leader confirms reads"
        number = leading.request_round()
        index = state.commit if state.commit >= leading.first_own_index else Index(0)
        self._unconfirmed.append(PendingRead(requester, context, index, number, batch_number, data, is_lease_request))
        if index and self._is_confirmed(number):
            self.round_acknowledged()

    def own_term_committed(self) -> None:
        """Set the index of reads that arrived before the first commit of this term."""
        state = self._state
        if not self._unconfirmed or state.leading is None or state.commit < state.leading.first_own_index:
            return
        if any(waiting.index == 0 for waiting in self._unconfirmed):
            self._unconfirmed = [
                waiting if waiting.index else waiting._replace(index=state.commit) for waiting in self._unconfirmed
            ]
            self.round_acknowledged()

    def round_acknowledged(self) -> bool:
        """Release every read whose round a majority has answered; return whether there was one."""
        state = self._state
        leading = state.leading
        if leading is None or not self._unconfirmed:
            return False
        kept: list[PendingRead] = []
        confirmed: dict[int, bool] = {}
        for waiting in self._unconfirmed:
            if waiting.round not in confirmed:
                confirmed[waiting.round] = self._is_confirmed(waiting.round)
            if not waiting.index or not confirmed[waiting.round]:
                kept.append(waiting)
            elif waiting.is_lease_request:
                self.released_lease_requests.append(
                    ReleasedLeaseRequests(waiting.index, waiting.requester, waiting.context, waiting.data, state.now)
                )
            elif waiting.requester == NO_MEMBER:
                self.released.append(ReleasedRead(waiting.index, waiting.batch_number, waiting.data))
            else:
                self._reply(leading, waiting.requester, waiting.context, waiting.index)
        has_released = len(kept) < len(self._unconfirmed)
        self._unconfirmed = kept
        return has_released

    def _reply(self, leading: LeaderState, requester: MemberId, context: int, index: Index) -> None:
        leading.expect_commit(requester, index)
        self._state.send(requester, ReadIndexReply.make(term=self._state.term, context=context, index=index, code=0))

    def _is_confirmed(self, number: int) -> bool:
        """Whether a majority has answered round `number` or a later one."""
        state = self._state
        leading = state.leading
        assert leading is not None, "only a leader counts replies"
        return self._is_quorum([each.member for each in leading.progress.values() if each.round_acked >= number])

    def _is_quorum(self, followers: list[MemberId]) -> bool:
        """Whether these followers and this member are a majority."""
        state = self._state
        votes = dict.fromkeys(followers, True)
        votes[state.member] = True
        return vote_result(state.configuration.voters, state.configuration.outgoing, votes) is VoteResult.WON

    def on_request_read_index(self, sender: MemberId, message: PeerMessage) -> None:
        """Reply to a follower's request when a majority has confirmed this leader.

        The follower has sent the request after its reads arrived. So a request of this term shows the same as a reply
        to a new round: the follower was in no later term then. Of three voters, no other is needed.
        """
        assert isinstance(message, RequestReadIndex), f"{message.kind} reached on_request_read_index"
        state = self._state
        leading = state.leading
        if leading is None:
            self._refuse_member(sender, message.context)
            return
        if message.term == state.term and state.commit >= leading.first_own_index and self._is_quorum([sender]):
            self._reply(leading, sender, message.context, state.commit)
            return
        if len(self._unconfirmed) >= READS_QUEUED_MAX:
            return
        if all((waiting.requester, waiting.context) != (sender, message.context) for waiting in self._unconfirmed):
            self._register(sender, message.context, 0, b"")

    def _refuse_member(self, member: MemberId, context: int) -> None:
        reply = ReadIndexReply(term=self._state.term, context=context, index=Index(0), code=ErrorCode.NOT_LEADER)
        self._state.send(member, reply)

    def leadership_lost(self) -> None:
        """Refuse all unconfirmed reads."""
        for waiting in self._unconfirmed:
            if waiting.is_lease_request:
                self._refuse_lease_requests(waiting)
            elif waiting.requester == NO_MEMBER:
                self.refused.append((waiting.batch_number, ErrorCode.LEADER_CHANGED))
            else:
                self._refuse_member(waiting.requester, waiting.context)
        self._unconfirmed = []

    def _refuse_lease_requests(self, waiting: PendingRead) -> None:
        """Refuse the batch of another member; `LeaseRequestQueue.leader_changed` refuses this node's own."""
        if waiting.requester != NO_MEMBER:
            code = ErrorCode.NOT_LEADER
            reply = ForwardLeaseRequestsReply(term=self._state.term, context=waiting.context, code=code, results=())
            self._state.send(waiting.requester, reply)

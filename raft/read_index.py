"""Linearizable reads without a log write: ReadIndex (thesis, section 6.4).

A read is served when an entry of the leader's own term is committed, a majority has answered a heartbeat round that
started after the read arrived, and the applier has received all entries that were committed when it arrived.

Lease requests need no round of their own if a majority has answered a recent one (docs/decisions/0050).

Invariants: a round number is used once in a term, so an old heartbeat reply confirms no new read (etcd#20418); all
reads of a turn share one round or one request; every read is released or refused.
"""

from dataclasses import dataclass
from typing import NamedTuple

from protocol.errors import ErrorCode
from protocol.messages.peer import ForwardLeaseRequestsReply, ReadIndexReply, RequestReadIndex
from protocol.types import Index, MemberId, Millis
from raft.forwarding import Request, RequestTable
from raft.quorum import VoteResult, vote_result
from raft.state import LeaderState, MemberState

READS_QUEUED_MAX = 10_000
"""Limit of read batches queued here. The owner limits its own requests, but can forget them."""
RECENT_ELECTION_TIMEOUTS = 0.25
"""How long after its start a round is recent. It must stay below the election timeout that a new leader adds to every
lease; the rest is the margin for clocks that differ."""


class ReleasedRead(NamedTuple):
    """A read batch of this member that can be served once entry `index` is applied."""

    index: Index  # type: ignore[assignment]  # hides tuple.index
    batch_number: int
    data: bytes


@dataclass(slots=True)
class OwnReads:
    """A read batch of the leader itself."""

    batch_number: int
    data: bytes


@dataclass(slots=True)
class FollowerReads:
    """A follower's request for a read index."""

    requester: MemberId
    context: int


@dataclass(slots=True)
class LeaseRequests:
    """A batch for the leader's lessor (`lease_requests`); `requester` is None for the leader's own."""

    requester: MemberId | None
    context: int
    data: bytes


class ReleasedLeaseRequests(NamedTuple):
    """A batch for `ServeLeaseRequests`, which this leader's lessor can answer once entry `index` is applied."""

    index: Index  # type: ignore[assignment]  # hides tuple.index
    requester: MemberId | None
    context: int
    data: bytes
    confirmed_at: Millis
    had_round: bool


@dataclass(slots=True)
class Unconfirmed:
    """A request that waits at the leader for the heartbeat round `round`."""

    request: OwnReads | FollowerReads | LeaseRequests
    round: int
    index: Index | None
    """The commit index at its arrival; None until the leader knows that, by the first commit of its term."""


class ReadIndexQueue(RequestTable[list[bytes]]):
    """This member's reads, and at the leader all reads and lease requests that wait for the confirmation.

    A follower's request for a read index stands for all read batches of one turn.
    """

    def __init__(self, state: MemberState, first_context: int) -> None:
        super().__init__(state, first_context)
        self.unsent: list[tuple[int, bytes]] = []
        self._unconfirmed: list[Unconfirmed] = []
        """At the leader, in the order of arrival."""
        self.released: list[ReleasedRead] = []
        self.released_lease_requests: list[ReleasedLeaseRequests] = []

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

    # --- requests of this member ------------------------------------------------------------------

    def read(self, batch_number: int, data: bytes) -> None:
        """Queue a batch of reads; refuse it if there is no leader or the queue is full."""
        held = len(self.unsent) + len(self._unconfirmed) + len(self.released)
        for request in self.pending.values():
            held += len(request.batch_numbers)
        if not self._admits(batch_number, is_full=held >= READS_QUEUED_MAX):
            return
        if self._state.leading is None:
            self.unsent.append((batch_number, data))
        else:
            self.confirm(OwnReads(batch_number, data))

    def ask(self) -> None:
        """Send the leader one request for all reads of this turn."""
        reads, self.unsent = self.unsent, []
        self._add([batch_number for batch_number, _ in reads], [data for _, data in reads])

    def _send(self, request: Request[list[bytes]]) -> None:
        state = self._state
        state.send(state.leader, RequestReadIndex(term=state.term, context=request.context))

    def on_read_index_reply(self, _sender: MemberId, message: ReadIndexReply) -> None:
        """Release the reads of a request, or refuse them if the sender was not the leader.

        The sender has confirmed its leadership after the request was sent, so the index is valid in any term. Its entry
        is of the sender's term, so commits that have passed it without that term are of another history.
        """
        state = self._state
        if message.code or (message.index <= state.commit and (state.log.term_at(state.commit) or 0) < message.term):
            self._refuse(message.context, ErrorCode.LEADER_CHANGED)
        elif (request := self.pending.pop(message.context, None)) is not None:
            index = max(message.index, state.least_commit(message.term))
            for batch_number, data in zip(request.batch_numbers, request.body, strict=True):
                self.released.append(ReleasedRead(index, batch_number, data))

    def leader_changed(self) -> None:
        """Refuse the reads that wait for a reply of the previous leader; drop the lease requests for our lessor."""
        super().leader_changed()
        self.refused += [(batch_number, ErrorCode.LEADER_CHANGED) for batch_number, _ in self.unsent]
        self.unsent = []
        self.released_lease_requests = []

    def forget_batches(self) -> None:
        super().forget_batches()
        self.unsent, self.released = [], []
        self._unconfirmed = [waiting for waiting in self._unconfirmed if not isinstance(waiting.request, OwnReads)]

    # --- confirmation by the leader ---------------------------------------------------------------

    def confirm(self, request: OwnReads | FollowerReads | LeaseRequests) -> None:
        """Hold a request until a majority has answered the next round."""
        state = self._state
        leading = state.leading
        assert leading is not None, "only a leader confirms reads"
        number = leading.request_round()
        index = state.commit if state.commit >= leading.first_own_index else None
        self._unconfirmed.append(Unconfirmed(request, number, index))
        if index is not None and self._is_confirmed(number):
            self.round_acknowledged()

    def release_lease_requests(self, request: LeaseRequests) -> None:
        """Release a batch at once if a recent round has confirmed this leader; otherwise as `confirm`."""
        state = self._state
        leading = state.leading
        assert leading is not None, "only a leader has a lessor"
        at, recent_ms = leading.confirmed_at, RECENT_ELECTION_TIMEOUTS * state.config.election_timeout_ms
        if at is None or state.now - at > recent_ms or state.commit < leading.first_own_index:
            self.confirm(request)
        else:
            self._release_to_lessor(request, state.commit, at, had_round=False)

    def _release_to_lessor(self, request: LeaseRequests, index: Index, at: Millis, *, had_round: bool) -> None:
        released = ReleasedLeaseRequests(index, request.requester, request.context, request.data, at, had_round)
        self.released_lease_requests.append(released)

    def begin_regular_round(self, leading: LeaderState) -> None:
        """Let the regular heartbeats that leave now be a new round, unless the last such round is unconfirmed."""
        if leading.regular_round is None:
            leading.regular_round = (leading.request_round(), self._state.now)
        self._confirm_regular_round(leading)  # a single voter gets no reply

    def _confirm_regular_round(self, leading: LeaderState) -> None:
        regular = leading.regular_round
        if regular is not None and self._is_confirmed(regular[0]):
            leading.regular_round, leading.confirmed_at = None, regular[1]

    def own_term_committed(self) -> None:
        """Set the index of reads that arrived before the first commit of this term."""
        early = [waiting for waiting in self._unconfirmed if waiting.index is None]
        for waiting in early:
            waiting.index = self._state.commit
        if early:
            self.round_acknowledged()

    def round_acknowledged(self) -> bool:
        """Release every read whose round a majority has answered; return whether there was one."""
        state = self._state
        leading = state.leading
        if leading is None:
            return False
        self._confirm_regular_round(leading)
        kept: list[Unconfirmed] = []
        confirmed: dict[int, bool] = {}
        for waiting in self._unconfirmed:
            request, index = waiting.request, waiting.index
            if waiting.round not in confirmed:
                confirmed[waiting.round] = self._is_confirmed(waiting.round)
            if index is None or not confirmed[waiting.round]:
                kept.append(waiting)
            elif isinstance(request, OwnReads):
                self.released.append(ReleasedRead(index, request.batch_number, request.data))
            elif isinstance(request, FollowerReads):
                self._reply(leading, request.requester, request.context, index)
            else:
                self._release_to_lessor(request, index, state.now, had_round=True)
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

    def on_request_read_index(self, sender: MemberId, message: RequestReadIndex) -> None:
        """Reply to a follower's request when a majority has confirmed this leader.

        The follower has sent the request after its reads arrived. So a request of this term shows the same as a reply
        to a new round: the follower was in no later term then. Of three voters, no other is needed.
        """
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
        request = FollowerReads(sender, message.context)
        if request not in [waiting.request for waiting in self._unconfirmed]:
            self.confirm(request)

    def _refuse_member(self, member: MemberId, context: int) -> None:
        reply = ReadIndexReply(term=self._state.term, context=context, index=Index(0), code=ErrorCode.NOT_LEADER)
        self._state.send(member, reply)

    def leadership_lost(self) -> None:
        """Refuse all unconfirmed requests. `LeaseRequestQueue.leader_changed` refuses this member's lease requests."""
        state = self._state
        for waiting in self._unconfirmed:
            request = waiting.request
            if isinstance(request, OwnReads):
                self.refused.append((request.batch_number, ErrorCode.LEADER_CHANGED))
            elif isinstance(request, FollowerReads):
                self._refuse_member(request.requester, request.context)
            elif request.requester is not None:
                code = ErrorCode.NOT_LEADER
                reply = ForwardLeaseRequestsReply(term=state.term, context=request.context, code=code, results=())
                state.send(request.requester, reply)
        self._unconfirmed = []

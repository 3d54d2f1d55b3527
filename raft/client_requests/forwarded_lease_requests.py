"""Lease requests that only the leader's lessor can answer: keep-alive and time-to-live.

Source: docs/reference/etcd-semantics.md, rules 46, 47. They write no log entry. Like a read, a request waits until a
heartbeat round that started after its arrival confirms the leader, and until the applier has all entries committed by
then. Unlike a read, the leader's applier serves the requests of all members.

Invariants: the applier gets a request only after the leader was confirmed since its arrival; every request of this
node's gateway is answered or refused, unless the gateway restarts. A request may be served twice: a second keep-alive
does no harm. But a large reply is sent only once, because on a slow link the retries arrive while it is on its way.
"""

from dataclasses import dataclass

from protocol.errors import ErrorCode
from protocol.messages.peer import ForwardLeaseRequests, ForwardLeaseRequestsReply, PeerMessage
from protocol.types import NO_MEMBER, MemberId, Millis
from raft.client_requests.read_index import GIVE_UP_ELECTION_TIMEOUTS, ReadIndexQueue
from raft.member_state import FAR_FUTURE, MemberState

LEASE_REQUESTS_QUEUED_MAX = 10_000
"""Limit of batches queued here. The gateway limits its own requests, but forgets them when it restarts."""
REPEATED_BYTES_PER_MS = 64
"""A batch is repeated no faster than this, which is half of a link of 1 Mbit/s."""

Results = tuple[tuple[int, bytes], ...]
"""One `ErrorCode` and response body for each request of a batch."""


@dataclass(slots=True)
class PendingLeaseRequests:
    """An unanswered batch of this node's gateway."""

    batch_number: int
    data: bytes
    retry_at: Millis
    give_up_at: Millis


class LeaseRequestQueue:
    """Unanswered batches of this node's gateway, and at the leader those of other members.

    `ReadIndexQueue` holds them until the leader is confirmed, and releases them to the leader's lessor.
    """

    def __init__(self, state: MemberState, reads: ReadIndexQueue, first_context: int) -> None:
        self._state = state
        self._reads = reads
        self._context = first_context
        self.pending: dict[int, PendingLeaseRequests] = {}
        self.forwarded: set[tuple[MemberId, int]] = set()
        """Batches of other members, by requester and context, that this leader has not answered."""
        self.answered: list[tuple[int, Results]] = []
        self.refused: list[tuple[int, ErrorCode]] = []

    @property
    def due(self) -> Millis:
        """Return when a request must be sent again or given up."""
        return min((pending.retry_at for pending in self.pending.values()), default=FAR_FUTURE)

    def _answer(self, context: int, code: int, results: Results) -> None:
        """Answer a batch of this node's gateway; ignored if the gateway has restarted."""
        pending = self.pending.pop(context, None)
        if pending is None:
            return
        if code:
            self.refused.append((pending.batch_number, ErrorCode(code)))
        else:
            self.answered.append((pending.batch_number, results))

    def take_answered(self) -> list[tuple[int, Results]]:
        """Return the answers since the last call."""
        answered, self.answered = self.answered, []
        return answered

    def take_refused(self) -> list[tuple[int, ErrorCode]]:
        """Return the refusals since the last call."""
        refused, self.refused = self.refused, []
        return refused

    # --- requests of this node's gateway ----------------------------------------------------------

    def submit(self, batch_number: int, data: bytes) -> None:
        """Send a batch to the leader; refuse it if there is no leader or the queue is full."""
        state = self._state
        if state.leader == NO_MEMBER:
            self.refused.append((batch_number, ErrorCode.NO_LEADER))
            return
        if len(self.pending) >= LEASE_REQUESTS_QUEUED_MAX:
            self.refused.append((batch_number, ErrorCode.TOO_MANY_REQUESTS))
            return
        give_up_at = Millis(state.now + GIVE_UP_ELECTION_TIMEOUTS * state.config.election_timeout_ms)
        self._context += 1
        self.pending[self._context] = PendingLeaseRequests(batch_number, data, self._retry_at(data), give_up_at)
        if state.leading is not None:
            self._reads.register_lease_requests(NO_MEMBER, self._context, data)
        else:
            self._forward(self._context, data)

    def _forward(self, context: int, data: bytes) -> None:
        state = self._state
        state.send(state.leader, ForwardLeaseRequests(term=state.term, context=context, data=data))

    def _retry_at(self, data: bytes) -> Millis:
        state = self._state
        return Millis(state.now + max(2 * state.config.heartbeat_interval_ms, len(data) // REPEATED_BYTES_PER_MS))

    def retry(self) -> None:
        """Send unanswered batches again; refuse those that are too old."""
        now = self._state.now
        for context, pending in list(self.pending.items()):
            if now >= pending.give_up_at:
                self._answer(context, ErrorCode.TIMEOUT, ())
            elif now >= pending.retry_at:
                pending.retry_at = self._retry_at(pending.data)
                if self._state.leading is None:
                    self._forward(context, pending.data)

    def on_forward_lease_requests_reply(self, _sender: MemberId, message: PeerMessage) -> None:
        """Pass the results of the leader's lessor, or its refusal, on to this node's gateway."""
        assert isinstance(message, ForwardLeaseRequestsReply), f"{message.kind} reached on_forward_lease_requests_reply"
        self._answer(message.context, message.code, message.results)

    def leader_changed(self) -> None:
        """Refuse the batches that wait for the previous leader."""
        self.refused.extend((pending.batch_number, ErrorCode.LEADER_CHANGED) for pending in self.pending.values())
        self.pending = {}
        self.forwarded = set()

    def forget_gateway(self) -> None:
        """Drop the batches of the previous gateway process."""
        self.pending, self.answered, self.refused = {}, [], []

    # --- requests at the leader -------------------------------------------------------------------

    def on_forward_lease_requests(self, sender: MemberId, message: PeerMessage) -> None:
        """Queue a follower's batch until a round has confirmed this leader.

        The follower repeats its request until it gets the reply, so copies are dropped: a slow applier must not get one
        for each retry.
        """
        assert isinstance(message, ForwardLeaseRequests), f"{message.kind} reached on_forward_lease_requests"
        if self._state.leading is None:
            self._reply(sender, message.context, ErrorCode.NOT_LEADER, ())
            return
        batch = (sender, message.context)
        if batch not in self.forwarded and len(self.forwarded) < LEASE_REQUESTS_QUEUED_MAX:
            self.forwarded.add(batch)
            self._reads.register_lease_requests(sender, message.context, message.data)

    def served(self, requester: MemberId, context: int, results: Results) -> None:
        """Return the results of this node's lessor to the member that sent the batch."""
        if requester == NO_MEMBER:
            self._answer(context, ErrorCode.OK, results)
        else:
            self.forwarded.discard((requester, context))
            self._reply(requester, context, ErrorCode.OK, results)

    def _reply(self, to: MemberId, context: int, code: ErrorCode, results: Results) -> None:
        reply = ForwardLeaseRequestsReply(term=self._state.term, context=context, code=code, results=results)
        self._state.send(to, reply)  # it has only times, so it is small and need not wait behind entries

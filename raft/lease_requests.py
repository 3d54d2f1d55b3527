"""Lease requests that only the leader's lessor can answer: keep-alive and time-to-live.

Source: docs/reference/etcd-semantics.md, rules 46, 47. They write no log entry. The leader's applier serves the
requests of all members, when it has all entries that were committed at their arrival. A recent confirmation of the
leader is enough to renew a lease. For any other answer the applier returns the batch, which then waits, like a read,
for a heartbeat round that starts after its arrival (docs/decisions/0050).

Invariant: every batch is answered or refused. A request may be served twice: a second keep-alive does no harm.
"""

from protocol.errors import ErrorCode
from protocol.messages.peer import ForwardLeaseRequests, ForwardLeaseRequestsReply
from protocol.types import Index, MemberId
from raft.forwarding import Request, RequestTable
from raft.read_index import LeaseRequests, ReadIndexQueue, ReleasedLeaseRequests
from raft.state import MemberState

LEASE_REQUESTS_QUEUED_MAX = 10_000
"""Limit of batches queued here. The owner limits its own requests, but can forget them."""
REPEATED_BYTES_PER_MS = 64
"""A batch is repeated no faster than this, which is half of a link of 1 Mbit/s."""

Results = tuple[tuple[int, bytes], ...]
"""One `ErrorCode` and response body for each request of a batch."""


class LeaseRequestQueue(RequestTable[bytes]):
    """Unanswered batches of this member, and at the leader those of other members.

    `ReadIndexQueue` holds them until the leader is confirmed, and releases them to the leader's lessor.
    """

    def __init__(self, state: MemberState, reads: ReadIndexQueue, first_context: int) -> None:
        super().__init__(state, first_context)
        self._reads = reads
        self.forwarded: set[tuple[MemberId, int]] = set()
        """Batches of other members, by requester and context, that this leader has not answered."""
        self.answered: list[tuple[int, Results]] = []

    def take_answered(self) -> list[tuple[int, Results]]:
        answered, self.answered = self.answered, []
        return answered

    def leader_changed(self) -> None:
        super().leader_changed()
        self.forwarded = set()

    def forget_batches(self) -> None:
        super().forget_batches()
        self.answered = []

    # --- requests of this member ------------------------------------------------------------------

    def submit(self, batch_number: int, data: bytes) -> None:
        """Send a batch to the leader; refuse it if there is no leader or the queue is full."""
        if self._admits(batch_number, is_full=len(self.pending) >= LEASE_REQUESTS_QUEUED_MAX):
            context = self._add([batch_number], data)
            if self._state.leading is not None:
                self._reads.release_lease_requests(LeaseRequests(None, context, data))

    def _send(self, request: Request[bytes]) -> None:
        state = self._state
        state.send(state.leader, ForwardLeaseRequests(term=state.term, context=request.context, data=request.body))

    def _retry_delay_ms(self, request: Request[bytes]) -> int:
        return max(super()._retry_delay_ms(request), len(request.body) // REPEATED_BYTES_PER_MS)

    def on_forward_lease_requests_reply(self, _sender: MemberId, message: ForwardLeaseRequestsReply) -> None:
        if message.code:
            self._refuse(message.context, ErrorCode(message.code))
        else:
            self.answered += [(batch_number, message.results) for batch_number in self._end(message.context)]

    # --- requests at the leader -------------------------------------------------------------------

    def on_forward_lease_requests(self, sender: MemberId, message: ForwardLeaseRequests) -> None:
        """Queue a follower's batch for the lessor.

        The follower repeats its request until it gets the reply, so copies are dropped: a slow applier must not get one
        for each retry.
        """
        if self._state.leading is None:
            self._reply(sender, message.context, ErrorCode.NOT_LEADER, ())
            return
        batch = (sender, message.context)
        if batch not in self.forwarded and len(self.forwarded) < LEASE_REQUESTS_QUEUED_MAX:
            self.forwarded.add(batch)
            self._reads.release_lease_requests(LeaseRequests(sender, message.context, message.data))

    def take_released(self, applying: Index) -> list[ReleasedLeaseRequests]:
        """Return the batches for a lessor that has received the entries up to `applying`.

        It answers those of this member directly, so they end here, and their context becomes their batch number.
        """
        taken: list[ReleasedLeaseRequests] = []
        for released in self._reads.take_released_lease_requests(applying):
            if released.requester is None:
                taken += [released._replace(context=batch_number) for batch_number in self._end(released.context)]
            else:
                taken.append(released)
        return taken

    def confirm(self, requester: MemberId | None, context: int, data: bytes) -> None:
        """Start a round for a batch of `take_released` that the lessor has returned."""
        if requester is not None:
            if (requester, context) in self.forwarded:  # otherwise the leader has changed, and the follower asks again
                self._reads.confirm(LeaseRequests(requester, context, data))
        elif self._state.leading is None:
            self.refused.append((context, ErrorCode.LEADER_CHANGED))
        else:
            self._reads.confirm(LeaseRequests(None, self._add([context], data), data))

    def served(self, requester: MemberId, context: int, results: Results) -> None:
        """Return the results of this node's lessor to the follower that sent the batch."""
        self.forwarded.discard((requester, context))
        self._reply(requester, context, ErrorCode.OK, results)

    def _reply(self, to: MemberId, context: int, code: ErrorCode, results: Results) -> None:
        reply = ForwardLeaseRequestsReply(term=self._state.term, context=context, code=code, results=results)
        self._state.send(to, reply)  # it has only times, so it is small and need not wait behind entries

"""Requests to change the membership: sent to any member, decided and answered by the leader.

The leader handles one request after the other. It checks the rules, proposes the configuration, and answers when the
final configuration is committed. A member that is added as a voter joins as a learner, and the leader promotes it as
soon as it has caught up. So a machine that is not running yet does not endanger the quorum.

Invariants: a request is decided once, and only by the leader of the term in which it was sent; a repeated request gets
the first answer; every request of this member is answered or refused.
"""

from collections import deque
from typing import ClassVar, Final, NamedTuple

from protocol.errors import ErrorCode, PeerFault
from protocol.messages.membership import ChangeKind, MemberChange, MemberView
from protocol.messages.peer import ForwardMemberChange, ForwardMemberChangeReply
from protocol.types import NO_MEMBER, MemberId
from raft.forwarding import Request, RequestTable
from raft.leadership_transfer import LeadershipTransfer
from raft.member_state import MemberState
from raft.membership import configuration_changes, learner_promotion, membership_rules

CHANGES_WAITING_MAX: Final = 64
"""Limit of requests that wait at a leader, and of unanswered requests of one member."""
ANSWERS_REMEMBERED_MAX: Final = 256
"""Number of answers that a leader keeps for repeated requests."""
RETRY_HEARTBEATS: Final = 5
"""Heartbeat intervals until a request is sent again."""
GIVE_UP_ELECTION_TIMEOUTS: Final = 10
"""Election timeouts until a request is given up; its result is then unknown."""


class MembershipChangeRequest(NamedTuple):
    """A request at the leader; `requester` is None for the leader's own."""

    requester: MemberId | None
    context: int
    change: MemberChange


class MembershipChangeQueue(RequestTable[MemberChange]):
    """Unanswered requests of this member, and at the leader the requests of all members.

    After the refusals LEADER_CHANGED and TIMEOUT, the change may still be made.
    """

    give_up_election_timeouts: ClassVar[int] = GIVE_UP_ELECTION_TIMEOUTS
    is_bound_to_term: ClassVar[bool] = True

    def __init__(self, state: MemberState, transfer: LeadershipTransfer, first_context: int) -> None:
        super().__init__(state, first_context)
        self._transfer = transfer
        self.answered: list[tuple[int, tuple[MemberView, ...]]] = []
        """Batch numbers of committed changes, with the members after the change."""
        self.waiting: deque[MembershipChangeRequest] = deque()
        self.in_flight: MembershipChangeRequest | None = None
        """The request whose configuration is proposed, but not committed yet."""
        self.decided: dict[tuple[MemberId | None, int], tuple[ErrorCode, tuple[MemberView, ...]]] = {}

    def take_answered(self) -> list[tuple[int, tuple[MemberView, ...]]]:
        answered, self.answered = self.answered, []
        return answered

    def leader_changed(self) -> None:
        super().leader_changed()
        self.waiting.clear()
        self.in_flight = None
        self.decided.clear()

    def forget_batches(self) -> None:
        super().forget_batches()
        self.answered = []

    # --- requests of this member ------------------------------------------------------------------

    def ask(self, batch_number: int, change: MemberChange) -> None:
        """Queue or forward a membership change; refuse it if there is no leader or the queue is full."""
        if self._admits(batch_number, is_full=len(self.pending) >= CHANGES_WAITING_MAX):
            self._submit([batch_number], change)

    def ask_without_answer(self, change: MemberChange) -> None:
        """Request a change whose result the owner reads from the configuration, unless it is still pending.

        A leader must be known.
        """
        if change not in [request.body for request in self.pending.values()]:
            self._submit([], change)

    def _submit(self, batch_numbers: list[int], change: MemberChange) -> None:
        context = self._add(batch_numbers, change)
        if self._state.leading is not None:
            self._enqueue(MembershipChangeRequest(None, context, change))

    def _send(self, request: Request[MemberChange]) -> None:
        message = ForwardMemberChange(term=request.term, context=request.context, change=request.body)
        self._state.send(self._state.leader, message)

    def _retry_delay_ms(self, request: Request[MemberChange]) -> int:
        return RETRY_HEARTBEATS * self._state.config.heartbeat_interval_ms

    def on_forward_member_change_reply(self, _sender: MemberId, message: ForwardMemberChangeReply) -> None:
        self._answer(message.context, ErrorCode(message.code), message.members)

    def _answer(self, context: int, code: ErrorCode, members: tuple[MemberView, ...]) -> None:
        if code:
            self._refuse(context, code)
        else:
            self.answered += [(batch_number, members) for batch_number in self._end(context)]

    # --- decisions of the leader ------------------------------------------------------------------

    def on_forward_member_change(self, sender: MemberId, message: ForwardMemberChange) -> None:
        """Queue a follower's request, or repeat its answer; ignore requests that were sent in another term."""
        state = self._state
        if state.leading is None or message.term != state.term:
            return
        if message.change.kind not in list(ChangeKind):
            raise PeerFault(f"{sender:x} requests unknown membership change {message.change.kind}")
        request = MembershipChangeRequest(sender, message.context, message.change)
        decided = self.decided.get((sender, message.context))
        if decided is not None:
            self._reply(request, *decided)
        elif request != self.in_flight and request not in self.waiting:
            self._enqueue(request)

    def _enqueue(self, request: MembershipChangeRequest) -> None:
        if len(self.waiting) >= CHANGES_WAITING_MAX:
            if request.requester is None:
                self._refuse(request.context, ErrorCode.TOO_MANY_REQUESTS)
            # No reply to another member: it retries, and a copy of its request may arrive when there is room.
            return
        self.waiting.append(request)
        self.process_waiting_changes()

    def _reply(self, request: MembershipChangeRequest, code: ErrorCode, members: tuple[MemberView, ...]) -> None:
        state = self._state
        if request.requester is None:
            self._answer(request.context, code, members)
        elif request.requester != state.member:
            reply = ForwardMemberChangeReply(term=state.term, context=request.context, code=int(code), members=members)
            state.send(request.requester, reply)

    def _decide(self, request: MembershipChangeRequest, code: ErrorCode) -> None:
        members = () if code else self._state.configuration.views()
        decided = self.decided
        decided[request.requester, request.context] = (code, members)
        if len(decided) > ANSWERS_REMEMBERED_MAX:
            del decided[next(iter(decided))]
        self._reply(request, code, members)

    def process_waiting_changes(self) -> None:
        """Decide waiting requests in order, until one must wait for its commit."""
        while self.waiting and self.in_flight is None and self._can_start_change():
            request = self.waiting.popleft()
            code = membership_rules.refusal(self._state, request.change)
            if code is ErrorCode.OK:
                code = configuration_changes.propose_change(self._state, request.change)
            if code is not ErrorCode.OK or self._can_start_change():
                # Refused, or a member published data that the table already has.
                self._decide(request, code)
            else:
                self.in_flight = request
                self._state.log_event(
                    "members_changing",
                    {"change": ChangeKind(request.change.kind).name, "member": f"{request.change.member:x}"},
                )

    def _can_start_change(self) -> bool:
        """Whether a new change can start: no other change and no leadership transfer is in progress."""
        state = self._state
        transfers = self._transfer.target != NO_MEMBER
        return configuration_changes.can_change(state) and not state.configuration.joint and not transfers

    def continue_change(self) -> bool:
        """Continue after a commit: end a joint configuration, then answer its request and start the next one.

        A new leader also completes an unfinished change this way.

        Returns:
            Whether this leader has been removed and must step down: it leads until the change is committed (thesis,
                section 4.2.2).
        """
        state = self._state
        if not configuration_changes.can_change(state):
            return False
        configuration = state.configuration
        if configuration.joint:
            if configuration.auto_leave:
                configuration_changes.leave_joint(state)
            return False
        self._answer_committed_change()
        if not configuration.is_voter(state.member):
            return True
        if self.waiting:
            self.process_waiting_changes()
        return False

    def _answer_committed_change(self) -> None:
        """Answer the request whose final configuration is committed now."""
        if self.in_flight is not None:
            request, self.in_flight = self.in_flight, None
            self._decide(request, ErrorCode.OK)

    def tick(self) -> None:
        """Process waiting requests, and promote learners with `auto_promote` that have caught up."""
        state = self._state
        if self.waiting:
            self.process_waiting_changes()
        learners = learner_promotion.learners_to_promote(state)
        if learners and self.in_flight is None and self._can_start_change():
            state.log_event("members_promoted", {"members": [f"{member:x}" for member in learners]})
            configuration_changes.promote(state, learners)

"""Requests to change the membership: sent to any member, decided and answered by the leader.

The leader handles one request after the other. It checks the rules, proposes the configuration, and answers when the
final configuration is committed. A member that is added as a voter joins as a learner, and the leader promotes it as
soon as it has caught up. So a machine that is not running yet does not endanger the quorum.

Invariants: a request is decided once, and only by the leader of the term in which it was sent; a repeated request gets
the first answer; every request of this node's gateway is answered, unless the gateway restarts.
"""

from collections import deque
from dataclasses import dataclass
from typing import Final, NamedTuple

from protocol.errors import ErrorCode, PeerFault
from protocol.messages.membership import ChangeKind, MemberChange, MemberView
from protocol.messages.peer import ForwardMemberChange, ForwardMemberChangeReply, PeerMessage
from protocol.types import NO_MEMBER, MemberId, Millis, Term
from raft.leadership_transfer import LeadershipTransfer
from raft.member_state import FAR_FUTURE, MemberState
from raft.membership import configuration_changes, learner_promotion, membership_rules

CHANGES_WAITING_MAX: Final = 64
"""Limit of requests that wait at a leader, and of unanswered requests of one gateway."""
ANSWERS_REMEMBERED_MAX: Final = 256
"""Number of answers that a leader keeps for repeated requests."""
RETRY_HEARTBEATS: Final = 5
"""Heartbeat intervals until a request is sent again."""
GIVE_UP_ELECTION_TIMEOUTS: Final = 10
"""Election timeouts until a request is given up; its result is then unknown."""


class MembershipChangeRequest(NamedTuple):
    """A request at the leader; `requester` is NO_MEMBER for this node's own gateway."""

    requester: MemberId
    context: int
    change: MemberChange


class MembershipChangeResult(NamedTuple):
    """The answer for this node's gateway."""

    batch_number: int
    code: ErrorCode
    members: tuple[MemberView, ...]


@dataclass(slots=True)
class PendingChange:
    """An unanswered request of this node's gateway."""

    batch_number: int
    change: MemberChange
    term: Term
    """The term in which the request was sent: only its leader can decide."""
    retry_at: Millis
    give_up_at: Millis


class MembershipChangeQueue:
    """Unanswered requests of this node's gateway, and at the leader the requests of all members."""

    def __init__(self, state: MemberState, transfer: LeadershipTransfer, first_context: int) -> None:
        self._state = state
        self._transfer = transfer
        self._context = first_context
        self.pending: dict[int, PendingChange] = {}
        self.answers: list[MembershipChangeResult] = []
        self.waiting: deque[MembershipChangeRequest] = deque()
        self.in_flight: MembershipChangeRequest | None = None
        """The request whose configuration is proposed, but not committed yet."""
        self.decided: dict[tuple[MemberId, int], tuple[ErrorCode, tuple[MemberView, ...]]] = {}

    @property
    def due(self) -> Millis:
        """Return when a request must be sent again or given up."""
        return min((min(pending.retry_at, pending.give_up_at) for pending in self.pending.values()), default=FAR_FUTURE)

    def _answer(self, context: int, code: ErrorCode, members: tuple[MemberView, ...]) -> None:
        """Answer a request of this node's gateway; ignored if the gateway has restarted."""
        pending = self.pending.pop(context, None)
        if pending is not None:
            self.answers.append(MembershipChangeResult(pending.batch_number, code, members))

    def take_answers(self) -> list[MembershipChangeResult]:
        """Return the answers since the last call."""
        answers, self.answers = self.answers, []
        return answers

    def leader_changed(self) -> None:
        """Answer LEADER_CHANGED to this node's requests, whose result is unknown; drop the state of a leader."""
        for context in list(self.pending):
            self._answer(context, ErrorCode.LEADER_CHANGED, ())
        self.waiting.clear()
        self.in_flight = None
        self.decided.clear()

    def forget_gateway(self) -> None:
        """Drop the requests of the previous gateway process."""
        self.pending, self.answers = {}, []

    # --- requests of this node's gateway ----------------------------------------------------------

    def ask(self, batch_number: int, change: MemberChange) -> None:
        """Queue or forward a membership change; the answer appears in `changes.answers`."""
        state = self._state
        if state.leader == NO_MEMBER:
            self.answers.append(MembershipChangeResult(batch_number, ErrorCode.NO_LEADER, ()))
            return
        if len(self.pending) >= CHANGES_WAITING_MAX:
            self.answers.append(MembershipChangeResult(batch_number, ErrorCode.TOO_MANY_REQUESTS, ()))
            return
        give_up_at = Millis(state.now + GIVE_UP_ELECTION_TIMEOUTS * state.config.election_timeout_ms)
        self._context += 1
        self.pending[self._context] = PendingChange(batch_number, change, state.term, self._retry_at(), give_up_at)
        if state.leading is not None:
            self._enqueue(MembershipChangeRequest(NO_MEMBER, self._context, change))
        else:
            state.send(state.leader, ForwardMemberChange(term=state.term, context=self._context, change=change))

    def _retry_at(self) -> Millis:
        return Millis(self._state.now + RETRY_HEARTBEATS * self._state.config.heartbeat_interval_ms)

    def retry(self) -> None:
        """Send unanswered requests again; give up those that are too old."""
        state = self._state
        for context, pending in list(self.pending.items()):
            if state.now >= pending.give_up_at:
                self._answer(context, ErrorCode.TIMEOUT, ())
            elif state.term != pending.term:
                # If the same member leads again, it has lost its decisions of the previous term.
                self._answer(context, ErrorCode.LEADER_CHANGED, ())
            elif state.now >= pending.retry_at:
                pending.retry_at = self._retry_at()
                if state.leading is None and state.leader != NO_MEMBER:
                    request = ForwardMemberChange(term=state.term, context=context, change=pending.change)
                    state.send(state.leader, request)

    def on_forward_member_change_reply(self, _sender: MemberId, message: PeerMessage) -> None:
        """Pass the leader's answer on to this node's gateway."""
        assert isinstance(message, ForwardMemberChangeReply), f"{message.kind} reached on_forward_member_change_reply"
        self._answer(message.context, ErrorCode(message.code), message.members)

    # --- decisions of the leader ------------------------------------------------------------------

    def on_forward_member_change(self, sender: MemberId, message: PeerMessage) -> None:
        """Queue a follower's request, or repeat its answer; ignore requests that were sent in another term."""
        assert isinstance(message, ForwardMemberChange), f"{message.kind} reached on_forward_member_change"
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
            if request.requester == NO_MEMBER:
                self._answer(request.context, ErrorCode.TOO_MANY_REQUESTS, ())
            # No reply to another member: it retries, and a copy of its request may arrive when there is room.
            return
        self.waiting.append(request)
        self.process_waiting_changes()

    def _reply(self, request: MembershipChangeRequest, code: ErrorCode, members: tuple[MemberView, ...]) -> None:
        state = self._state
        if request.requester == NO_MEMBER:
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

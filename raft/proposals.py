"""How a batch of commands gets into the log, directly or through the leader, at most once.

Invariants: a refused batch is in no log, and never will be unless the owner submits it again. A follower sends a
forwarded batch to the same leader again until the batch is in the follower's log, because links lose messages. So the
leader may receive copies: it decides once per context, and only in the term for which the batch was sent. A leader that
cannot know whether it has decided does not reply. A large batch is sent again only if the leader says that it is
missing: on a slow link it is probably still on its way.
"""

from collections.abc import Iterable
from functools import partial
from typing import ClassVar, Final

from protocol.entries import STEP_MS_MAX, Entry, EntryKind, with_time, without_time
from protocol.errors import ErrorCode
from protocol.messages.peer import (
    ForwardProposal,
    ForwardProposalReply,
    ForwardSlowProposal,
    ProbeProposal,
    ProposalMissing,
)
from protocol.types import NO_MEMBER, MemberId, Millis, Term
from protocol.versions import V0_4
from raft.forwarding import Request, RequestTable
from raft.slow_batches import SlowBatches
from raft.state import MemberState
from raft.transfer import LeadershipTransfer

JITTER_MS: Final = 100
"""An only voter's time can go back by so much without a doubt. ntpd makes no smaller step."""
SEEN_CONTEXTS: Final = 4096
"""A forwarded batch is recognised as new while fewer than this many later ones have overtaken it."""
REPEATED_BYTES_MAX: Final = 1024
"""A batch up to this size is sent again without a probe, which would take a packet as well."""
ORIGIN_BYTES: Final = 32
"""The first bytes of a batch contain its origin, so they identify the batch."""


class SeenWindow:
    """The decided contexts of one member, as a bitmap that ends at the highest one."""

    def __init__(self) -> None:
        self._highest = -1
        self._bits = 0

    def is_new(self, context: int) -> bool:
        """Return False if `context` was noted or is too old to tell."""
        behind = self._highest - context
        return behind < 0 or (behind < SEEN_CONTEXTS and not self._bits & (1 << behind))

    def first_time(self, context: int) -> bool:
        """Note `context`; return whether it was new."""
        if not self.is_new(context):
            return False
        ahead = context - self._highest
        if ahead > 0:
            self._bits = ((self._bits << ahead) | 1) & ((1 << SEEN_CONTEXTS) - 1) if ahead < SEEN_CONTEXTS else 1
            self._highest = context
        else:
            self._bits |= 1 << -ahead
        return True


class ProposalQueue(RequestTable[tuple[bytes, int]]):
    """This member's forwarded batches that are not in its log yet, and the contexts that it decided as leader.

    The body of a request is the `data` and the `wait_ms` of `submit`.
    """

    is_bound_to_term: ClassVar[bool] = True

    def __init__(self, state: MemberState, transfer: LeadershipTransfer, first_context: int) -> None:
        super().__init__(state, first_context)
        self._transfer = transfer
        self.slow = SlowBatches(state)
        self._owner = 0
        """Changes when batch numbers are used again."""
        self._led_term = Term(0)
        self._decided: dict[MemberId, SeenWindow] = {}

    def became_leader(self, term: Term) -> None:
        """Start without decided contexts in the new `term`."""
        self._led_term = term
        self._decided = {}
        self.slow.forget()

    def _first_time(self, sender: MemberId, message: ForwardProposal) -> bool:
        """Whether this member has certainly not decided this batch before.

        A batch is only sent to the leader of `message.term`. If that is not the last term we led, it is an earlier one,
        perhaps from before a restart, whose decisions are forgotten.
        """
        if message.term != self._led_term:
            return False
        return self._decided.setdefault(sender, SeenWindow()).first_time(message.context)

    # --- batches of this member -------------------------------------------------------------------

    def submit(self, batch_number: int, data: bytes, wait_ms: int = 0, timeout_ms: int = 0) -> None:
        """Append a batch, forward it to the leader, or refuse it. The times are those of `ProposeBatch`."""
        state = self._state
        if state.leading is None and state.leader != NO_MEMBER:
            request = self.pending[self._add([batch_number], (data, wait_ms))]
            if timeout_ms:
                request.give_up_at = Millis(min(request.give_up_at, state.now + timeout_ms))
        elif wait_ms and state.leading is not None:
            self.slow.add(wait_ms, partial(self._decide_own, self._owner, batch_number, data))
        else:
            self._decide_own(self._owner, batch_number, data, True)

    def _decide_own(self, owner: int, batch_number: int, data: bytes, is_in_time: bool) -> None:
        if owner == self._owner:
            code = self._propose(data) if is_in_time else ErrorCode.TOO_MANY_REQUESTS
            if code is not ErrorCode.OK:
                self.refused.append((batch_number, code))

    def forget_batches(self) -> None:
        super().forget_batches()
        self._owner += 1

    def appended(self, entries: Iterable[Entry]) -> None:
        """End the requests whose batches are in the log now: the leader replies only to refuse one."""
        origins = {without_time(entry.data[: 2 * ORIGIN_BYTES])[:ORIGIN_BYTES] for entry in entries}
        for request in list(self.pending.values()):
            if request.body[0][:ORIGIN_BYTES] in origins:
                self._end(request.context)

    def _give_up(self, context: int, code: ErrorCode) -> None:
        # No refusal: the batch may be in the leader's log, and the owner would submit it again.
        self._end(context)

    def _retry_delay_ms(self, request: Request[tuple[bytes, int]]) -> int:
        return super()._retry_delay_ms(request) << request.retries

    def _send(self, request: Request[tuple[bytes, int]]) -> None:
        if request.retries and len(request.body[0]) > REPEATED_BYTES_MAX:
            probe = ProbeProposal(term=request.term, context=request.context, copies=request.copies)
            self._state.send(self._state.leader, probe, bulk=True)
        else:
            self._send_copy(request)

    def _send_copy(self, request: Request[tuple[bytes, int]]) -> None:
        request.copies += 1
        data, wait_ms = request.body
        message = ForwardProposal(term=request.term, context=request.context, data=data)
        if wait_ms and self._state.version >= V0_4:
            message = ForwardSlowProposal(term=request.term, context=request.context, data=data, wait_ms=wait_ms)
        self._state.send(self._state.leader, message, bulk=True)

    def on_proposal_missing(self, sender: MemberId, message: ProposalMissing) -> None:
        """Forward a lost batch again, unless that was done since the probe."""
        request = self.pending.get(message.context)
        is_current = sender == self._state.leader and message.term == self._state.term
        if is_current and request is not None and request.copies == message.copies:
            self._send_copy(request)

    def on_forward_proposal_reply(self, _sender: MemberId, message: ForwardProposalReply) -> None:
        self._refuse(message.context, ErrorCode(message.code))

    # --- the leader's log -------------------------------------------------------------------------

    def propose_upkeep(self, term: Term, data: bytes) -> ErrorCode:
        """Append lease upkeep of this node's lessor if this member leads `term`; it is never forwarded."""
        if self._state.leading is None or self._state.term != term:
            return ErrorCode.NOT_LEADER
        return self._propose(data, EntryKind.LEASE_UPKEEP)

    def propose_here(self, data: bytes) -> bool:
        """Append a batch for which nobody waits, if this member leads; return whether it has."""
        return self._propose(data) is ErrorCode.OK

    def _propose(self, data: bytes, kind: EntryKind = EntryKind.COMMANDS) -> ErrorCode:
        """Append one batch as one entry.

        Returns:
            OK, NO_LEADER (also during a leadership transfer), or TOO_MANY_REQUESTS if a limit of the log is reached.
        """
        state = self._state
        if state.leading is None or self._transfer.target != NO_MEMBER:
            return ErrorCode.NO_LEADER
        config, log = state.config, state.log
        uncommitted = log.bytes_between(state.commit, log.last.index)
        if uncommitted and uncommitted + len(data) > config.max_uncommitted_bytes:
            return ErrorCode.TOO_MANY_REQUESTS
        if state.commit - state.applied >= config.max_unapplied_entries:
            return ErrorCode.TOO_MANY_REQUESTS
        if (
            log.bytes_between(state.applied, state.commit) >= config.max_unapplied_bytes
            or state.applied < log.mark.index
        ):
            return ErrorCode.TOO_MANY_REQUESTS
        state.append(kind, self._timed(data))
        return ErrorCode.OK

    def _timed(self, data: bytes) -> bytes:
        """Return the data with the time. Clocks that agree differ a little, and that must not turn the time back."""
        state = self._state
        reading = state.wall_clock(state.now)
        if reading is None:
            return data
        unix_ms, is_sure = reading
        last_ms = state.log.unix_ms
        if state.version < V0_4:
            return with_time(data, max(unix_ms, last_ms))
        has_jumped, state.has_time_jumped = state.has_time_jumped, False
        if last_ms - unix_ms > STEP_MS_MAX:  # after a start in a doubt it is only a bound, by this machine's clock
            last_ms = state.log.time_at(state.log.last.index)
        if is_sure and JITTER_MS < last_ms - unix_ms <= STEP_MS_MAX and len(state.configuration.voters) == 1:
            # A single clock differs from no other, so it was set. The store takes times back only for a larger step.
            unix_ms, is_sure = last_ms - STEP_MS_MAX - 1, False
        state.owes_time = not is_sure
        unix_ms = last_ms if 0 < last_ms - unix_ms <= STEP_MS_MAX else unix_ms
        return with_time(data, unix_ms, is_doubtful=not is_sure, has_jumped=has_jumped, has_checksum=True)

    def on_probe_proposal(self, sender: MemberId, message: ProbeProposal) -> None:
        """Tell a follower that its batch has not arrived; do not reply if it has."""
        if message.term == self._led_term and self._decided.setdefault(sender, SeenWindow()).is_new(message.context):
            self._state.send(sender, ProposalMissing(term=message.term, context=message.context, copies=message.copies))

    def on_forward_proposal(self, sender: MemberId, message: ForwardProposal) -> None:
        """Propose a follower's batch; reply only to refuse it. Copies get no reply."""
        if not self._first_time(sender, message):
            return
        if isinstance(message, ForwardSlowProposal) and self._state.leading is not None:
            self.slow.add(message.wait_ms, partial(self._decide_forwarded, sender, message))
        else:
            self._decide_forwarded(sender, message, True)

    def _decide_forwarded(self, sender: MemberId, message: ForwardProposal, is_in_time: bool) -> None:
        state, code = self._state, ErrorCode.NO_LEADER
        if message.term == state.term:
            code = self._propose(message.data) if is_in_time else ErrorCode.TOO_MANY_REQUESTS
        if code is ErrorCode.OK:
            # A client of that follower waits until the follower applies this entry.
            assert state.leading is not None, "only a leader accepts proposals"
            state.leading.expect_commit(sender, state.log.last.index)
        else:
            state.send(sender, ForwardProposalReply(term=state.term, context=message.context, code=code))

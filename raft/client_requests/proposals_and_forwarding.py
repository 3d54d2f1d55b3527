"""How a batch of commands gets into the log, directly or through the leader, at most once.

Invariants: a refused batch is in no log, and never will be unless the gateway submits it again. A follower sends a
forwarded batch to the same leader again until the batch is in the follower's log, because links lose messages. So the
leader may receive copies: it decides once per context, and only in the term for which the batch was sent. A leader that
cannot know whether it has decided does not reply. A large batch is sent again only if the leader says that it is
missing: on a slow link it is probably still on its way.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from protocol.errors import ErrorCode
from protocol.log_entries.entry_and_hard_state import Entry, EntryKind
from protocol.messages.peer import ForwardProposal, ForwardProposalReply, PeerMessage, ProbeProposal, ProposalMissing
from protocol.types import NO_MEMBER, MemberId, Millis, Term
from raft.client_requests.read_index import GIVE_UP_ELECTION_TIMEOUTS
from raft.leadership_transfer import LeadershipTransfer
from raft.member_state import FAR_FUTURE, MemberState

SEEN_CONTEXTS: Final = 4096
"""A forwarded batch is recognised as new while fewer than this many later ones have overtaken it."""
FORWARDS_REMEMBERED_MAX: Final = 10_000
"""Forwarded batches whose refusal can still be passed on. Accepted ones get no reply, so the oldest are dropped."""

FIRST_RETRY_HEARTBEATS: Final = 2
"""Heartbeat intervals until a forwarded batch is sent again; the delay doubles with each retry."""
REPEATED_BYTES_MAX: Final = 1024
"""A batch up to this size is sent again without a probe, which would take a packet as well."""
ORIGIN_BYTES: Final = 32
"""The first bytes of a batch contain its gateway and number, so they identify the batch."""


@dataclass(slots=True)
class ForwardedBatch:
    """A forwarded batch that is not in our log yet."""

    context: int
    term: Term
    data: bytes
    retry_delay_ms: int
    retry_at: Millis
    give_up_at: Millis
    copies: int = 0
    """How often it was sent."""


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


class ProposalQueue:
    """Forwarded batches and refusals of this node's gateway, and the contexts that this member decided as leader."""

    def __init__(self, state: MemberState, transfer: LeadershipTransfer, first_context: int) -> None:
        self._state = state
        self._transfer = transfer
        self._context = first_context
        self._forwarded: dict[int, int] = {}
        """The gateway's batch number by context; oldest first."""
        self.awaiting_append: dict[bytes, ForwardedBatch] = {}
        """Batches to forward again, by their first `ORIGIN_BYTES`."""
        self.refused: list[tuple[int, ErrorCode]] = []
        """Batch numbers that are in no log, with the reason; the owner takes them."""
        self._led_term = Term(0)
        self._decided: dict[MemberId, SeenWindow] = {}

    @property
    def due(self) -> Millis:
        """Return when a batch must be forwarded again or given up."""
        return min((batch.retry_at for batch in self.awaiting_append.values()), default=FAR_FUTURE)

    def appended(self, entries: Iterable[Entry]) -> None:
        """Stop the retries of batches that are in the log now."""
        for entry in entries:
            self.awaiting_append.pop(entry.data[:ORIGIN_BYTES], None)

    def forget_gateway(self) -> None:
        """Drop everything that belongs to the previous gateway process."""
        self._forwarded, self.awaiting_append = {}, {}
        self.refused = []

    def take_refused(self) -> list[tuple[int, ErrorCode]]:
        """Return the refusals since the last call."""
        refused, self.refused = self.refused, []
        return refused

    def became_leader(self, term: Term) -> None:
        """Start without decided contexts in the new `term`."""
        self._led_term = term
        self._decided = {}

    def _first_time(self, sender: MemberId, message: ForwardProposal) -> bool:
        """Whether this member has certainly not decided this batch before.

        A batch is only sent to the leader of `message.term`. If that is not the last term we led, it is an earlier one,
        perhaps from before a restart, whose decisions are forgotten.
        """
        if message.term != self._led_term:
            return False
        return self._decided.setdefault(sender, SeenWindow()).first_time(message.context)

    # --- batches of this node's gateway -----------------------------------------------------------

    def submit(self, batch_number: int, data: bytes) -> None:
        """Append this node's batch, forward it to the leader, or refuse it."""
        state = self._state
        if state.leading is None and state.leader != NO_MEMBER:
            retry_delay_ms = FIRST_RETRY_HEARTBEATS * state.config.heartbeat_interval_ms
            retry_at = Millis(state.now + retry_delay_ms)
            give_up_at = Millis(state.now + GIVE_UP_ELECTION_TIMEOUTS * state.config.election_timeout_ms)
            context = self._new_context(batch_number)
            batch = ForwardedBatch(context, state.term, data, retry_delay_ms, retry_at, give_up_at)
            self.awaiting_append[data[:ORIGIN_BYTES]] = batch
            self._forward(batch)
            return
        code = self._propose(data)
        if code is not ErrorCode.OK:
            self.refused.append((batch_number, code))

    def _new_context(self, batch_number: int) -> int:
        """Note that `batch_number` is forwarded; return its new context."""
        self._context += 1
        self._forwarded[self._context] = batch_number
        if len(self._forwarded) > FORWARDS_REMEMBERED_MAX:
            del self._forwarded[next(iter(self._forwarded))]
        return self._context

    def _forward(self, batch: ForwardedBatch) -> None:
        batch.copies += 1
        message = ForwardProposal(term=batch.term, context=batch.context, data=batch.data)
        self._state.send(self._state.leader, message, bulk=True)

    def retry(self) -> None:
        """Repeat or probe unconfirmed batches; drop those of an ended term, whose clients already have an error."""
        state = self._state
        for origin, batch in list(self.awaiting_append.items()):
            if batch.term != state.term or state.leader == NO_MEMBER or state.now >= batch.give_up_at:
                del self.awaiting_append[origin]
            elif state.now >= batch.retry_at:
                batch.retry_delay_ms *= 2
                batch.retry_at = Millis(state.now + batch.retry_delay_ms)
                if len(batch.data) <= REPEATED_BYTES_MAX:
                    self._forward(batch)
                else:
                    probe = ProbeProposal(term=batch.term, context=batch.context, copies=batch.copies)
                    state.send(state.leader, probe, bulk=True)

    def on_proposal_missing(self, sender: MemberId, message: PeerMessage) -> None:
        """Forward a lost batch again, unless that was done since the probe."""
        assert isinstance(message, ProposalMissing), f"{message.kind} reached on_proposal_missing"
        if sender == self._state.leader and message.term == self._state.term:
            for batch in self.awaiting_append.values():
                if batch.context == message.context and batch.copies == message.copies:
                    self._forward(batch)

    def on_forward_proposal_reply(self, _sender: MemberId, message: PeerMessage) -> None:
        """Pass the leader's refusal on to this node's gateway; ignored if the gateway has restarted."""
        assert isinstance(message, ForwardProposalReply), f"{message.kind} reached on_forward_proposal_reply"
        self.awaiting_append = {
            origin: batch for origin, batch in self.awaiting_append.items() if batch.context != message.context
        }
        batch_number = self._forwarded.pop(message.context, None)
        if batch_number is not None:
            self.refused.append((batch_number, ErrorCode(message.code)))

    # --- the leader's log -------------------------------------------------------------------------

    def propose_upkeep(self, term: Term, data: bytes) -> ErrorCode:
        """Append lease upkeep of this node's lessor if this member leads `term`; it is never forwarded."""
        if self._state.leading is None or self._state.term != term:
            return ErrorCode.NOT_LEADER
        return self._propose(data, EntryKind.LEASE_UPKEEP)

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
        if log.bytes_between(state.applied, state.commit) >= config.max_unapplied_bytes:
            return ErrorCode.TOO_MANY_REQUESTS
        state.append(kind, data)
        return ErrorCode.OK

    def on_probe_proposal(self, sender: MemberId, message: PeerMessage) -> None:
        """Tell a follower that its batch has not arrived; do not reply if it has."""
        assert isinstance(message, ProbeProposal), f"{message.kind} reached on_probe_proposal"
        if message.term == self._led_term and self._decided.setdefault(sender, SeenWindow()).is_new(message.context):
            self._state.send(sender, ProposalMissing(term=message.term, context=message.context, copies=message.copies))

    def on_forward_proposal(self, sender: MemberId, message: PeerMessage) -> None:
        """Propose a follower's batch; reply only to refuse it. Copies get no reply."""
        assert isinstance(message, ForwardProposal), f"{message.kind} reached on_forward_proposal"
        if not self._first_time(sender, message):
            return
        state = self._state
        code = self._propose(message.data) if message.term == state.term else ErrorCode.NO_LEADER
        if code is ErrorCode.OK:
            # A client of that follower waits until the follower applies this entry.
            assert state.leading is not None, "only a leader accepts proposals"
            state.leading.expect_commit(sender, state.log.last.index)
        else:
            state.send(sender, ForwardProposalReply(term=state.term, context=message.context, code=code))

"""One Raft member: its topics, and the dispatch of events and peer messages to them.

Each topic is a class in its own module, with its own fields: `election`, `leader`, `follower`, `transfer`,
`membership`, and the modules of `client_requests`. All topics read the `MemberState`, which
`Raft` inherits. No topic knows `Raft`: each gets the topics that it calls.

The owner calls `step`, `submit`, `read`, `persisted`, `applied_to` and `tick` for each event. At the end of a turn it
calls `end_turn`, which returns the writes and messages of the whole turn. Then it passes the results of
`take_committed`, `take_reads` and `take_lease_requests` to the applier, in this order. `invariants.check` asserts the
invariants between the topics.
"""

import random
from collections.abc import Callable
from typing import Any, Final

from protocol.entries import Entry, EntryKind, HardState, LogPosition
from protocol.errors import ErrorCode, InvariantViolation
from protocol.messages import peer
from protocol.messages.membership import MemberChange
from protocol.messages.peer import PeerMessage
from protocol.types import NO_MEMBER, Index, MemberId, Millis, Term
from raft.check_quorum import restart_quorum_check
from raft.configuration import Configuration
from raft.election import Elections
from raft.follower import Follower, check_term_step
from raft.forwarding import RequestTable
from raft.leader import Replication
from raft.lease_requests import LeaseRequestQueue, Results
from raft.membership import MembershipChangeQueue
from raft.pending_writes import NOTHING_READY, Ready
from raft.proposals import ProposalQueue
from raft.read_index import ReadIndexQueue, ReleasedLeaseRequests, ReleasedRead
from raft.roles import Cause
from raft.settings import RaftConfig
from raft.state import MemberState, RecoveredState
from raft.transfer import LeadershipTransfer

APPLY_BYTES_MAX: Final = 8 << 20
"""Bytes of entries in one `take_committed`; the rest follows in the next turn."""


class Raft(MemberState):
    """One member of a Raft cluster."""

    def __init__(
        self,
        member: MemberId,
        config: RaftConfig,
        founding: Configuration,
        recovered: RecoveredState,
        rng: random.Random,
        now: Millis,
        incarnation: int = 0,
    ) -> None:
        """Start as a follower with the recovered state.

        Args:
            member: the id of this member.
            config: timeouts and limits.
            founding: the configuration that applies if the log and its mark contain none.
            recovered: mark, hard state, entries and the applied index of the store.
            rng: the source of election jitter.
            now: the current time.
            incarnation: differs at each start of this member's process; makes request contexts unique.
        """
        super().__init__(member, config, founding, recovered, now)
        first_context = incarnation << 32
        self.transfer = LeadershipTransfer(self)
        self.proposals = ProposalQueue(self, self.transfer, first_context)
        self.reads = ReadIndexQueue(self, first_context)
        self.lease_requests = LeaseRequestQueue(self, self.reads, first_context)
        self.changes = MembershipChangeQueue(self, self.transfer, first_context)
        self.elections = Elections(
            self, rng, self.transfer, self.proposals, self.reads, self.lease_requests, self.changes
        )
        self.replication = Replication(self, self.elections, self.transfer, self.reads, self.changes)
        self.follower = Follower(self, self.elections, self.proposals)
        self._tables: list[RequestTable[Any]] = [self.reads, self.lease_requests, self.changes, self.proposals]
        self._handlers: dict[type[PeerMessage], Callable[[MemberId, Any], None]] = {}
        self._on(peer.RequestVote, self.elections.on_request_vote)
        self._on(peer.RequestVoteReply, self.elections.on_request_vote_reply)
        self._on(peer.ConfirmMembership, self.elections.on_confirm_membership)
        self._on(peer.Announcement, self.follower.on_announcement)
        self._on(peer.TimeoutNow, self.elections.on_timeout_now)
        self._on(peer.AppendEntries, self.follower.on_append_entries)
        self._on(peer.ChainedAppend, self.follower.on_append_entries)
        self._on(peer.Heartbeat, self.follower.on_heartbeat)
        self._on(peer.SoleHeartbeat, self.follower.on_sole_heartbeat)
        self._on(peer.VotersChanged, self.replication.on_voters_changed)
        self._on(peer.AppendEntriesReply, self.replication.on_append_entries_reply)
        self._on(peer.HeartbeatReply, self.replication.on_heartbeat_reply)
        self._on(peer.UnverifiedHeartbeatReply, self.replication.on_heartbeat_reply)
        self._on(peer.ForwardProposal, self.proposals.on_forward_proposal)
        self._on(peer.ForwardSlowProposal, self.proposals.on_forward_proposal)
        self._on(peer.ForwardProposalReply, self.proposals.on_forward_proposal_reply)
        self._on(peer.ProbeProposal, self.proposals.on_probe_proposal)
        self._on(peer.ProposalMissing, self.proposals.on_proposal_missing)
        self._on(peer.ForwardLeaseRequests, self.lease_requests.on_forward_lease_requests)
        self._on(peer.ForwardLeaseRequestsReply, self.lease_requests.on_forward_lease_requests_reply)
        self._on(peer.ForwardMemberChange, self.changes.on_forward_member_change)
        self._on(peer.ForwardMemberChangeReply, self.changes.on_forward_member_change_reply)
        self._on(peer.RequestReadIndex, self.reads.on_request_read_index)
        self._on(peer.ReadIndexReply, self.reads.on_read_index_reply)
        self._pause_credited_at: Millis | None = None
        """The leader message, or quorum check, after which a pause of this process was credited last."""

    def _on[Kind: PeerMessage](self, kind: type[Kind], handler: Callable[[MemberId, Kind], None]) -> None:
        self._handlers[kind] = handler

    # --- state for the owner ----------------------------------------------------------------------

    @property
    def deadline(self) -> Millis:
        """Return when `tick` has something to do."""
        leading = self.leading
        due = self.elections.due if leading is None else leading.due(self.now)
        if self.transfer.due < due:
            due = self.transfer.due
        for table in self._tables:
            if table.pending:
                due = min(due, table.due)
        return due

    # --- events -----------------------------------------------------------------------------------

    def step(self, sender: MemberId, message: PeerMessage, now: Millis) -> None:
        """Process one peer message.

        Raises:
            PeerFault: the message is malformed or contradicts Raft's guarantees; role, term, log and commit are
                unchanged.
            EntriesLost: the message proves that this member's log is incomplete.
        """
        self._advance(now)
        handler = self._handlers.get(type(message))
        if handler is None:
            raise InvariantViolation(f"the core does not handle {message.kind}")
        if message.term > self.term:
            check_term_step(self, sender, message)
        handler(sender, message)

    def submit(self, batch_number: int, data: bytes, now: Millis, wait_ms: int = 0, timeout_ms: int = 0) -> None:
        """Propose a batch, here or at the leader; refusals appear in `proposals.refused`."""
        self.note_clients(now)
        self.proposals.submit(batch_number, data, wait_ms, timeout_ms)

    def note_clients(self, now: Millis) -> None:
        self._advance(now)
        self.serving_clients_until = Millis(now + self.config.election_timeout_ms)

    def read(self, batch_number: int, data: bytes, now: Millis) -> None:
        """Queue a batch of linearizable reads; `take_reads` returns it when it can be served."""
        self.note_clients(now)
        self.reads.read(batch_number, data)

    def submit_lease_requests(self, batch_number: int, data: bytes, now: Millis) -> None:
        """Have the leader's lessor answer a batch of lease requests; see `lease_requests`."""
        self._advance(now)
        self.lease_requests.submit(batch_number, data)

    def lease_requests_served(self, requester: MemberId, context: int, results: Results, now: Millis) -> None:
        """Process the results that this node's lessor has for a follower's batch of `take_lease_requests`."""
        self._advance(now)
        self.lease_requests.served(requester, context, results)

    def confirm_lease_requests(self, requester: MemberId | None, context: int, data: bytes, now: Millis) -> None:
        """Let `take_lease_requests` return one of its batches again, after a round."""
        self._advance(now)
        self.lease_requests.confirm(requester, context, data)

    def propose_upkeep(self, term: Term, data: bytes, now: Millis) -> ErrorCode:
        """Append the lessor's lease upkeep if this member still leads `term`; return OK or the reason for a refusal."""
        self._advance(now)
        return self.proposals.propose_upkeep(term, data)

    def propose_here(self, data: bytes, now: Millis) -> bool:
        """Append a batch that is never forwarded; return whether this member could."""
        self._advance(now)
        return self.proposals.propose_here(data)

    def request_membership_change(self, batch_number: int, change: MemberChange, now: Millis) -> None:
        """Change the membership, here or at the leader; the result appears in `changes.answered` or `refused`."""
        self._advance(now)
        self.changes.ask(batch_number, change)

    def continue_alone(self, configuration: Configuration, now: Millis) -> None:
        """Leave Raft's rules at an operator's request: adopt a configuration in which only this member votes.

        It is committed in the same write. Otherwise a leader of the old members could still replace it after a restart,
        together with the entries that this member has acknowledged since.
        """
        self._advance(now)
        assert configuration.all_members() == (self.member,), "nobody else may count on the old log"
        self.elections.become_follower(Term(self.term + 1), NO_MEMBER, Cause.HIGHER_TERM_SEEN)
        entry = Entry(self.term, Index(self.log.last.index + 1), int(EntryKind.CONFIGURATION), configuration.encode())
        self.log.append((entry,))
        self.configurations.appended((entry,))
        self.commit_to(entry.index)
        self.elections.due = now

    def forget_batches(self) -> None:
        """Drop all unanswered batches, because their submitter is gone and the next one uses the same numbers."""
        for table in self._tables:
            table.forget_batches()

    def peer_gone(self, member: MemberId, now: Millis) -> None:
        """Note that the process of `member` seems to have ended. A mistake can cost an election, but never safety."""
        self._advance(now)
        if member == self.leader and self.leading is None:
            self.elections.on_leader_gone()

    def process_was_paused(self, now: Millis) -> None:
        """Restart the timeouts that expired while this process did not run: the silence of other members proves
        nothing.

        A pause is credited once after each message of a leader, or quorum check. So a machine that is always slow still
        detects failed members.
        """
        leading = self.leading
        last_contact_at = self.elections.last_leader_message_at if leading is None else leading.quorum_checked_at
        if last_contact_at is None or last_contact_at == self._pause_credited_at:
            return
        self.pending_writes.restart_wait_times(now)
        if leading is not None:
            restart_quorum_check(leading, now)
            self._pause_credited_at = now
        else:
            self._pause_credited_at = last_contact_at
            self.elections.extend_timeout(now)

    def tick(self, now: Millis) -> None:
        """Do what is due at `now`: elections, heartbeats, quorum checks, retries."""
        self._advance(now)
        for table in self._tables:
            table.retry()
        self.transfer.expire()
        if self.leading is not None:
            self.replication.tick()
        elif now >= self.elections.due:
            self.elections.on_timeout()

    def persisted(self, ticket: int, last: LogPosition, now: Millis) -> None:
        """Note that all writes up to `ticket` are on disk; the log ended at `last` with that write."""
        self._advance(now)
        self.pending_writes.acknowledge(ticket)
        if self.log.persisted(last) and self.leading is not None:
            self.replication.advance_commit()
        if self.elections.own_vote_ticket is not None:
            self.elections.count_durable_vote()

    def applied_to(self, index: Index, now: Millis) -> None:
        """Note that the applier has applied all entries up to `index`."""
        self._advance(now)
        assert index <= self.applying, f"applied {index}, but the applier received only {self.applying}"
        self.applied = max(self.applied, index)

    def end_turn(self, now: Millis) -> Ready:
        """Send appends to the followers and return the writes and messages of this turn."""
        self._advance(now)
        if self.reads.unsent:
            self.reads.ask()
        self.proposals.slow.advance()
        if self.leading is not None:
            self.replication.send_appends()
        pending_writes, log = self.pending_writes, self.log
        if not self.outbox and not pending_writes.behind(self.term, self.voted_for, log):
            return NOTHING_READY
        outbox, self.outbox = self.outbox, []
        answer_within_ms = 0
        if self.leading is None and not self.serving_clients:
            # A write without an answer for an election timeout counts as a stuck disk.
            answer_within_ms = min(self.config.lazy_replication_delay_ms, self.config.election_timeout_ms // 2)
        return pending_writes.take_ready(
            HardState(self.term, self.voted_for, self.commit), log, outbox, now, answer_within_ms
        )

    def _advance(self, now: Millis) -> None:
        assert now >= self.now, f"time went backwards, from {self.now} to {now}"
        self.now = now

    # --- output for the applier -------------------------------------------------------------------

    def can_apply_more(self) -> bool:
        """Whether there are committed entries for the applier and it is not too far behind."""
        applying = self.applying
        if self.commit <= applying or self.log.durable <= applying or self.lacks_store:
            return False
        if applying < self.log.mark.index and (self.backlog is None or applying >= self.backlog.last.index):
            return False
        config = self.config
        return (
            applying - self.applied < config.max_unapplied_entries
            and self.log.bytes_between(self.applied, applying) < config.max_unapplied_bytes
        )

    def take_committed(self) -> tuple[Entry, ...]:
        """Return the next entries for the applier: committed, and durable in this node's own log."""
        if not self.can_apply_more():
            return ()
        ready = min(self.commit, self.log.durable)
        config = self.config
        room = min(config.max_unapplied_entries - (self.applying - self.applied), ready - self.applying)
        bytes_max = min(
            config.max_unapplied_bytes - self.log.bytes_between(self.applied, self.applying), APPLY_BYTES_MAX
        )
        log = self.backlog if self.backlog is not None and self.applying < self.log.mark.index else self.log
        entries = log.slice(Index(self.applying + 1), room, bytes_max)
        self.applying = entries[-1].index
        return entries

    def take_reads(self) -> list[ReleasedRead]:
        """Return the reads that the applier can serve after the entries it has received."""
        return self.reads.take_released(self.applying)

    def take_lease_requests(self) -> list[ReleasedLeaseRequests]:
        """Return the lease requests that this leader's applier can answer after the entries it has received."""
        return self.lease_requests.take_released(self.applying)

"""How a follower checks and handles its leader's messages (thesis, sections 3.4 to 3.6).

Invariants: entries are appended only where the logs match; committed entries are never overwritten; an acknowledgement
leaves only after the fsync of its entries. Terms and entries that no correct member sends raise `PeerFault` and change
nothing.
"""

from typing import Final

from protocol.entries import LOG_START, Entry, EntryKind, LogPosition, check_checksums
from protocol.errors import EntriesLost, LeaderOutdated, LogsDiverged, PeerFault
from protocol.messages.peer import (
    Announcement,
    AppendEntries,
    AppendEntriesReply,
    ChainedAppend,
    Heartbeat,
    HeartbeatReply,
    PeerMessage,
    SoleHeartbeat,
    UnverifiedHeartbeatReply,
    VotersChanged,
)
from protocol.types import NO_MEMBER, Index, MemberId, Millis, Term
from protocol.versions import V0_4, Version
from raft.configuration import Configuration
from raft.election import Elections
from raft.log import Log
from raft.proposals import ProposalQueue
from raft.state import MemberState

TERM_STEP_MAX: Final = 1 << 32
"""The most that the term of a message may be ahead of ours. One election a second takes 136 years to get there. Terms
end at 2^63: a message with a term close to that would prevent all further elections."""
_COMMANDS: Final = int(EntryKind.COMMANDS)
_KINDS: Final = frozenset(int(kind) for kind in EntryKind)

LAG_FACTOR: Final = 4
"""A follower accepts new entries until its unapplied ones take this many times `max_unapplied_bytes`."""
CLAIM_ELECTION_TIMEOUTS: Final = 3
"""A leader that still sends heartbeats after so long has a quorum; otherwise it would have stepped down."""
SILENT_HEARTBEATS: Final = 2
"""A leader that has missed so many can have been set back with its memory meanwhile."""
ENTRY_OVERHEAD_BYTES: Final = 300
"""Memory of an entry besides its data."""


def held_bytes(log: Log, after: Index, last: Index) -> int:
    """Return the memory that the entries `after < index <= last` take."""
    return log.bytes_between(after, last) + (last - max(after, log.mark.index)) * ENTRY_OVERHEAD_BYTES


def check_term_step(state: MemberState, sender: MemberId, message: PeerMessage) -> None:
    """Refuse a message whose term is more than `TERM_STEP_MAX` ahead of ours."""
    if message.term > state.term + TERM_STEP_MAX:
        raise PeerFault(f"{sender:x} is in term {message.term}, this member in {state.term}")


def check_entries(message: AppendEntries, newest_version: Version) -> None:
    """Refuse entries with a gap, an impossible term, an invalid kind or configuration, or changed data."""
    check_checksums(message.entries, PeerFault)
    term, index = message.previous
    for entry in message.entries:
        if entry.index != index + 1 or not term <= entry.term <= message.term:
            raise PeerFault(f"entry {entry.index} of term {entry.term} follows {index} of term {term}")
        if entry.kind != _COMMANDS:
            _check_rare(entry, newest_version)
        term, index = entry.term, entry.index


def _check_rare(entry: Entry, newest_version: Version) -> None:
    """Refuse an entry that this build cannot follow or apply."""
    if entry.kind not in _KINDS:
        raise PeerFault(f"entry {entry.index} is of kind {entry.kind}, which this build does not know")
    if entry.kind == EntryKind.CONFIGURATION:
        Configuration.received(entry.data, newest_version)


def check_against_committed(state: MemberState, message: AppendEntries) -> None:
    """Refuse a message that contradicts a committed entry, or has other data at a position: no leader sends one.

    Source: thesis, sections 3.5 and 3.6.
    """
    term, index = message.previous
    log = state.log
    if message.term < state.term:
        return
    if isinstance(message, ChainedAppend) and log.checksum_at(message.previous) not in (b"", message.checksum):
        raise LogsDiverged(f"entry {index} of term {term} has other data")
    if index > state.commit and index >= log.last.index:
        return
    _check_same(state, index, term)
    for entry in message.entries:
        if entry.index > log.last.index:
            return
        _check_same(state, entry.index, entry.term)
        is_held = entry.index > log.mark.index and log.holds(entry.position)
        if is_held and log.between(entry.index, entry.index)[0].data != entry.data:
            raise LogsDiverged(f"entry {entry.index} of term {entry.term} would get other data")


def _check_same(state: MemberState, index: Index, term: Term) -> None:
    existing_term = state.log.term_at(index)
    if existing_term is None and index < state.log.mark.index and term > state.log.mark.term:
        raise LogsDiverged(f"entry {index} would get term {term}, although a later committed one has a lower term")
    if index <= state.commit and existing_term is not None and existing_term != term:
        raise LogsDiverged(f"committed entry {index} of term {existing_term} would become one of term {term}")


def _check_election(state: MemberState, sender: MemberId, term: Term) -> None:
    """Refuse a new leader that cannot have been elected in the history of this log."""
    if state.leader != NO_MEMBER and term == state.term:
        raise LeaderOutdated(f"{sender:x} claims to lead term {term}, which {state.leader:x} leads")
    has_our_vote = term == state.term and state.voted_for == sender
    if state.configuration.all_voters() == (state.member,) and term > state.log.last.term and not has_our_vote:
        raise LogsDiverged(f"{sender:x} leads term {term} without the vote of the only voter")


def _loss(state: MemberState, message: Heartbeat) -> str:
    """Return what the log has lost if the heartbeat is right; "" if nothing."""
    if message.commit > state.log.last.index:
        return f"it has acknowledged entry {message.commit}, and its log ends at {state.log.last.index}"
    if message.commit_term and state.log.term_at(message.commit) not in (None, message.commit_term):
        return f"it has acknowledged entry {message.commit}, and its log has an older one in its place"
    return ""


def acknowledge(state: MemberState, matched: Index) -> None:
    """Tell the leader, after the next fsync, that our log matches its log up to `matched`."""
    reply = AppendEntriesReply.make(
        term=state.term, matched=matched, rejected=False, conflict=LogPosition(state.term, matched)
    )
    state.send(state.leader, reply, after_sync=True)


class Follower:
    """Handles the messages of a leader."""

    def __init__(self, state: MemberState, elections: Elections, proposals: ProposalQueue) -> None:
        self._state = state
        self._elections = elections
        self._proposals = proposals
        self._commit_at_start = state.commit
        self._silence_ms = SILENT_HEARTBEATS * state.config.heartbeat_interval_ms
        self._compared = (Term(0), Index(0))
        """The last term and index for which a leader has sent the entry to compare, or was asked for it."""
        self._is_confirmed = False
        """Since the start, a leader has confirmed an entry of this log."""
        self._claim: tuple[Term, Millis] | None = None
        """The term of a leader that claims that this log has lost entries, and since when no other has spoken."""
        self._last_commit = (Term(0), Index(0))
        """The term and commit index of the last heartbeat that was answered."""
        self._appended_term = Term(0)
        self._unheard = (Term(0), Millis(0))
        """The term of a leader that has not shown that it hears this member, and the time of its first heartbeat."""

    def _accept_leader(self, sender: MemberId, message: PeerMessage) -> bool:
        """Follow the sender if its term is current; otherwise reply with our term and return False."""
        state = self._state
        if message.term < state.term:
            # A stale leader steps down when it sees our term (thesis, section 3.3).
            stale_term_reply = AppendEntriesReply(term=state.term, matched=Index(0), rejected=True, conflict=LOG_START)
            state.send(sender, stale_term_reply)
            return False
        if sender != state.leader or message.term > state.term:
            _check_election(state, sender, message.term)
            state.last_at_contact = state.log.last
        elif state.now - (self._elections.last_leader_message_at or 0) > self._silence_ms:
            state.last_at_contact = state.log.last
        self._elections.follow(sender, message.term)
        return True

    def on_append_entries(self, sender: MemberId, message: AppendEntries) -> None:
        """Append the leader's entries if the logs match; the acknowledgement leaves after the fsync."""
        check_entries(message, self._state.newest_version)
        check_against_committed(self._state, message)
        if not self._accept_leader(sender, message):
            return
        state = self._state
        log, previous, self._appended_term = state.log, message.previous, message.term
        if previous.index < log.mark.index:
            # Entries before the mark are committed, so they match. Later ones are sent again, and are then compared.
            acknowledge(state, log.mark.index)
            return
        if not log.holds(previous) or (previous.index <= state.last_at_contact.index and self._must_compare(message)):
            hint = log.find_conflict_by_term(previous)
            reply = AppendEntriesReply(term=state.term, matched=previous.index, rejected=True, conflict=hint)
            state.send(sender, reply)
            return
        if message.entries and message.entries[-1].index > log.last.index and self.apply_lags():
            return
        self._append_new_entries(message)
        matched = Index(previous.index + len(message.entries))
        state.commit_to(Index(min(message.commit, matched)))
        if not message.commit_only:
            acknowledge(state, matched)

    def _must_compare(self, message: AppendEntries) -> bool:
        """Whether an append of version 0.3 has nothing by which to compare the entry before it. A repeat will have.

        It says so once for each position: a leader that has cut the entry, or has our acknowledgement, repeats nothing.
        """
        state, (term, index) = self._state, message.previous
        if state.version >= V0_4 or index == state.log.mark.index or (message.term, index) <= self._compared:
            return False
        if term == message.term and index <= message.commit:
            return False  # a leader with slower heartbeats seems to have been silent before each write
        is_compared = bool(message.entries) and state.log.holds(message.entries[0].position)
        self._compared = message.term, message.entries[-1].index if is_compared else index
        return not is_compared

    def apply_lags(self) -> bool:
        """Whether the applier is too far behind for new entries; they are dropped and the leader sends them again.

        Unapplied entries take memory until they are spilled, and a member can be slower than the others for hours.
        """
        state = self._state
        return held_bytes(state.log, state.applied, state.commit) >= LAG_FACTOR * state.config.max_unapplied_bytes

    def _append_new_entries(self, message: AppendEntries) -> None:
        """Append the new entries; first drop ours from the first one with another term on (thesis, section 3.5)."""
        state = self._state
        for position, entry in enumerate(message.entries):
            existing_term = state.log.term_at(entry.index)
            if existing_term == entry.term:
                continue
            if existing_term is not None:
                assert entry.index > state.commit, (
                    f"committed entry {entry.index} of term {existing_term} would become one of term {entry.term}"
                )
                state.truncate_log(entry.index)
                state.log_event("log_truncated", {"index": entry.index, "term": existing_term})
            new_entries = message.entries[position:]
            state.log.append(new_entries)
            state.configurations.appended(new_entries)
            if self._proposals.pending:
                self._proposals.appended(new_entries)
            return

    def on_sole_heartbeat(self, sender: MemberId, message: SoleHeartbeat) -> None:
        """As `on_heartbeat`. Raises `LeaderOutdated`, whatever the term, if the voters have changed since."""
        self._check_only_voter(sender, message.voter_changes)
        self.on_heartbeat(sender, message)

    def on_announcement(self, sender: MemberId, message: Announcement) -> None:
        """Raise as `on_sole_heartbeat`, because this can come first. The actor takes the addresses."""
        if message.voter_changes is not None:
            self._check_only_voter(sender, message.voter_changes)

    def _check_only_voter(self, sender: MemberId, voter_changes: int) -> None:
        state = self._state
        committed = state.configurations.at(state.commit)
        is_other = voter_changes == committed.voter_changes > 0 and committed.voters != (sender,)
        if voter_changes < committed.voter_changes or is_other:
            state.send(sender, VotersChanged(term=state.term, voter_changes=committed.voter_changes))
            raise LeaderOutdated(f"{sender:x} leads as the only voter, and does not know that the voters have changed")

    def is_known_to_leader(self) -> bool:
        """Whether the leader of this term has shown that it knows of entries in this log."""
        return self._last_commit[0] == self._state.term and self._last_commit[1] > 0

    def on_heartbeat(self, sender: MemberId, message: Heartbeat) -> None:
        """Answer a heartbeat, unless our disk is stuck: the leader then does not count this member as active.

        Raises:
            EntriesLost: our log lacks the entry at the commit index, although a leader sends none that we have not
                acknowledged.
            PeerFault: the same, but the sender can be the leader of a copy of the cluster.
        """
        state = self._state
        is_voter = state.member in state.configuration.voters
        if message.term == state.term and (message.term, message.commit) < self._last_commit and is_voter:
            return  # a late one; or its leader was set back with its memory, and must have no read confirmed
        if is_voter and not message.commit and self._gives_way(sender, message.term):
            return
        loss = _loss(state, message)
        if loss and message.term >= state.term:
            self._check_claim(sender, message.term, loss)
        if not self._accept_leader(sender, message):
            return
        if loss:
            raise EntriesLost(loss)
        self._claim, self._last_commit = None, (message.term, message.commit)
        self._is_confirmed |= message.commit > 0
        state.commit_to(message.commit)
        if not state.disk_stuck:
            is_unverified = state.is_unverified and state.version >= V0_4
            reply = (UnverifiedHeartbeatReply if is_unverified else HeartbeatReply).make(
                term=state.term,
                round=message.round if message.commit >= state.least_commit(message.term) else 0,
                serving_clients=state.serving_clients,
                newest_version=state.newest_version,
                lacks_store=state.wants_store,
            )
            state.send(sender, reply)

    def _gives_way(self, sender: MemberId, term: Term) -> bool:
        """Whether to drop a heartbeat without a commit, so that this member can take part in an election.

        The copy of a leader in a drill never gets an answer, and would keep a voter from its real cluster. A real one
        can still have to tell its address, so it is followed and dropped in turns.
        """
        state = self._state
        if term != state.term or term == self._appended_term or state.version < V0_4:
            return False
        if self._unheard[0] != term:
            self._unheard = term, state.now
        turn = (state.now - self._unheard[1]) // (CLAIM_ELECTION_TIMEOUTS * state.config.election_timeout_ms)
        return turn % 2 == 1 and state.leader in (sender, NO_MEMBER)

    def _check_claim(self, sender: MemberId, term: Term, loss: str) -> None:
        """Raise `PeerFault` unless a leader's claim of lost entries is to be believed.

        A rollback takes effect at a start, so until the member has taken part one heartbeat is enough. Later the claim
        must last while no other leader speaks. The leader of a copy of the cluster lasts only if most of its addresses
        lead to copies, so it cannot stop a quorum.
        """
        state = self._state
        if not self._is_confirmed and state.commit == self._commit_at_start:
            return
        if sender != state.leader or term > state.term:
            _check_election(state, sender, term)
        if self._claim is None or self._claim[0] != term or state.leading is not None:
            self._claim = term, state.now
        if state.now - self._claim[1] < CLAIM_ELECTION_TIMEOUTS * state.config.election_timeout_ms:
            raise PeerFault(f"{sender:x} may lead a copy of this cluster; it claims of this member that {loss}")

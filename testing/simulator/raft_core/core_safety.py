"""The safety rules for a cluster of raft cores (thesis, figure 3.2).

Invariant: a broken rule raises `AssertionError` at the end of the same turn.
"""

from collections.abc import Mapping
from typing import Protocol

from protocol.log_entries.entry_and_hard_state import Entry, LogPosition
from protocol.types import Index, MemberId, Term
from raft.client_requests.read_index import ReleasedRead
from raft.core import Raft
from raft.membership.configuration import Configuration
from raft.quorum_arithmetic import VoteResult, vote_result
from raft.role_transition_table import Role
from testing.simulator.raft_core.core_disk import DiskImage


class CheckedMember(Protocol):
    """What the rules see of a member."""

    member: MemberId
    incarnation: int
    core: Raft
    disk: DiskImage
    reads: list[ReleasedRead]


class CoreSafety:
    """Checks every member after each of its turns."""

    def __init__(self, members: Mapping[MemberId, CheckedMember]) -> None:
        self._members = members
        self.leaders: dict[Term, MemberId] = {}
        self.committed: dict[int, Entry] = {}
        self.last_committed = 0
        self._commit_term: dict[int, Term] = {}
        self._entries: dict[LogPosition, tuple[Entry, int]] = {}
        self._terms: dict[tuple[MemberId, int], Term] = {}
        self._votes: dict[tuple[MemberId, Term], MemberId] = {}
        self._read_floor: dict[tuple[MemberId, int], int] = {}
        self._memberships: dict[int, Configuration] = {}
        self._membership_checked_to: dict[tuple[MemberId, int], int] = {}
        self._checked_to: dict[tuple[MemberId, int], LogPosition] = {}

    def on_turn(self, member: CheckedMember) -> None:
        """Check a member after its turn."""
        core = member.core
        process_key = (member.member, member.incarnation)
        assert core.term >= self._terms.get(process_key, 0), f"{member.member} went back to term {core.term}"
        self._terms[process_key] = core.term
        term, voted_for, _ = member.disk.hard_state
        if voted_for:
            # Only durable votes count: a member sends its vote after it is on disk.
            first = self._votes.setdefault((member.member, term), voted_for)
            assert first == voted_for, f"{member.member} voted twice in term {term}"
        if core.role is Role.LEADER:
            first = self.leaders.setdefault(core.term, member.member)
            assert first == member.member, f"term {core.term} has leaders {first} and {member.member}"
            self._check_completeness(member)
        self._check_matching(member)
        self._check_membership(member)
        self._check_reads(member)

    def _check_membership(self, member: CheckedMember) -> None:
        """Members with the same commit index have the same configuration there, from the log or from a snapshot."""
        core = member.core
        process_key = (member.member, member.incarnation)
        if self._membership_checked_to.get(process_key) == core.commit:
            return
        self._membership_checked_to[process_key] = core.commit
        current = core.configurations.at(core.commit)
        first = self._memberships.setdefault(core.commit, current)
        assert first == current, f"{member.member} has {current} at {core.commit}, others had {first}"

    def _check_completeness(self, member: CheckedMember) -> None:
        """Leader completeness: a leader has the entries that were committed in earlier terms (thesis 3.6.3)."""
        core = member.core
        for index in range(max(core.log.first_index, self.last_committed - 50), self.last_committed + 1):
            entry = self.committed.get(index)
            if entry is not None and self._commit_term[index] < core.term:
                term = core.log.term_at(entry.index)
                assert term == entry.term, f"leader {member.member} of {core.term} lacks committed {entry.position}"

    def _check_matching(self, member: CheckedMember) -> None:
        """Log matching: entries with equal index and term are equal, and so are those before them (thesis 3.5)."""
        log = member.core.log
        known = self._checked_to.get((member.member, member.incarnation))
        if known == log.last:
            return
        self._checked_to[member.member, member.incarnation] = log.last
        if log.last.index < log.first_index:
            return
        for entry in log.between(Index(max(log.first_index, log.last.index - 20)), log.last.index):
            before = log.term_at(Index(entry.index - 1))
            first = self._entries.setdefault(entry.position, (entry, before or 0))
            assert first[0] == entry, f"two entries at {entry.position}"
            if before is not None and first[1]:
                assert first[1] == before, f"two terms before {entry.position}"

    def on_committed(self, member: CheckedMember, entries: tuple[Entry, ...]) -> None:
        """State machine safety: all members apply the same entry at an index, and a majority has it on disk."""
        for entry in entries:
            assert member.disk.holds(entry.position), f"{member.member} applies {entry.position} before its fsync"
            first = self.committed.get(entry.index)
            if first is None:
                self.committed[entry.index] = entry
                self._commit_term[entry.index] = member.core.term
                self.last_committed = max(self.last_committed, entry.index)
                self._check_majority(entry)
            else:
                assert first == entry, f"{member.member} applies another entry at {entry.index}"

    def _check_majority(self, entry: Entry) -> None:
        """Check that a majority of some configuration in force has the entry; of a joint one, both majorities.

        The leader counts with the newest configuration in its own log. Other members may not have it yet, or may
        already have the next one, so any configuration in force is accepted.
        """
        holders = {each.member: True for each in self._members.values() if each.disk.holds(entry.position)}
        configurations = [
            configuration
            for each in self._members.values()
            for index, configuration in each.core.configurations.entries
            if index <= max(entry.index, each.core.commit) or index == each.core.configurations.entries[-1][0]
        ]
        has_majority = any(
            vote_result(each.voters, each.outgoing, holders) is VoteResult.WON for each in configurations
        )
        assert has_majority, f"{entry.position} is committed on {sorted(holders)} alone"

    def on_read(self, member: CheckedMember, batch_number: int) -> None:
        """Record the begin of a read: it must see everything that is committed now."""
        self._read_floor[member.member, batch_number] = self.last_committed

    def _check_reads(self, member: CheckedMember) -> None:
        for released in member.reads:
            floor = self._read_floor.get((member.member, released.batch_number))
            if floor is not None:
                assert released.index >= floor, f"read {released.batch_number} at {released.index} misses {floor}"
                del self._read_floor[member.member, released.batch_number]

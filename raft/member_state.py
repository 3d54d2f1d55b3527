"""The state of a member that all topics of Raft read: term, role, leader, log, commit index, configurations, outbox.

The topics change it only through the methods here. Invariants: the term never decreases; a member votes once a term;
the commit index never decreases and never exceeds the last index of the log.
"""

from collections.abc import Callable
from typing import NamedTuple

from protocol.log_entries.entry_and_hard_state import Entry, EntryKind, HardState, LogMark, LogPosition
from protocol.messages.peer import PeerMessage
from protocol.types import NO_MEMBER, Index, MemberId, Millis, Term
from raft.leader_state import LeaderState
from raft.log.pending_writes import OutboundMessage, PendingWrites
from raft.log.raft_log import Log
from raft.membership.configuration import Configuration
from raft.membership.logged_configurations import LoggedConfigurations
from raft.role_transition_table import Cause, Role, role_after
from raft.settings import RaftConfig

FAR_FUTURE = Millis(1 << 62)
"""A deadline that is never reached."""


class RecoveredState(NamedTuple):
    """What the disk holds at the start."""

    mark: LogMark
    hard_state: HardState
    entries: tuple[Entry, ...]
    applied: Index


class MemberState:
    """What every topic knows about this member."""

    def __init__(
        self, member: MemberId, config: RaftConfig, founding: Configuration, recovered: RecoveredState, now: Millis
    ) -> None:
        self.member = member
        self.config = config
        self.now = now
        self.log = Log(LogPosition(recovered.mark.term, recovered.mark.index), recovered.entries)
        state = recovered.hard_state
        self.term = max(state.term, self.log.last.term)
        self.voted_for = state.voted_for if self.term == state.term else NO_MEMBER
        self.commit = Index(max(state.commit, recovered.applied))
        assert self.commit <= self.log.last.index, f"commit {self.commit} is not in the log, it ends at {self.log.last}"
        self.applying = recovered.applied
        """Index of the last entry that the applier has received."""
        self.applied = recovered.applied
        self.pending_writes = PendingWrites(HardState(self.term, self.voted_for, self.commit), self.log.last.index)
        self.configurations = LoggedConfigurations(founding, recovered.mark, recovered.entries)
        self.role = Role.FOLLOWER
        self.leader = NO_MEMBER
        self.leading: LeaderState | None = None
        self.serving_clients_until = now
        """Until this time clients of this member notice a late commit index."""
        self.outbox: list[OutboundMessage] = []
        self.log_event: Callable[[str, dict[str, object]], None] = lambda _event, _fields: None

    @property
    def configuration(self) -> Configuration:
        """Return the latest configuration in the log, committed or not: it is in force (thesis, section 4.1)."""
        return self.configurations.entries[-1][1]

    @property
    def serving_clients(self) -> bool:
        """Whether clients of this member have written, read or watched within the last election timeout."""
        return self.now < self.serving_clients_until

    @property
    def disk_stuck(self) -> bool:
        """Whether a write has waited for the disk for at least an election timeout."""
        since = self.pending_writes.oldest_write_at()
        return since is not None and self.now - since >= self.config.election_timeout_ms

    def send(self, to: MemberId, message: PeerMessage, *, bulk: bool = False, after_sync: bool = False) -> None:
        """Queue a message; with `after_sync` it leaves only when all writes so far are on disk."""
        assert to != self.member, "a member sends no message to itself"
        self.outbox.append(OutboundMessage(to, message, bulk, after_sync))

    def append(self, kind: EntryKind, data: bytes) -> Entry:
        """Append one entry of the current term and return it."""
        assert self.leading is not None, "only a leader creates entries"
        entry = Entry(self.term, Index(self.log.last.index + 1), int(kind), data)
        self.log.append((entry,))
        return entry

    def commit_to(self, commit: Index) -> None:
        """Raise the commit index to `commit`; the log must match the leader's up to there."""
        if commit > self.commit:
            assert commit <= self.log.last.index, f"commit {commit} exceeds the last index {self.log.last.index}"
            self.commit = commit

    def enter_term(self, term: Term) -> None:
        """Enter a higher term, in which this member has not voted yet."""
        assert term > self.term, f"the term would not increase from {self.term} to {term}"
        self.term = term
        self.voted_for = NO_MEMBER

    def vote_for(self, candidate: MemberId) -> None:
        assert self.voted_for in (NO_MEMBER, candidate), "one vote a term"
        self.voted_for = candidate

    def change_role(self, cause: Cause) -> None:
        """Change to the role that `ROLE_AFTER` gives for `cause`."""
        self.role = role_after(self.role, cause)
        assert self.role is not Role.LEADER or cause is Cause.VOTE_WON, "only a won election makes a leader"

    def set_leader(self, leader: MemberId) -> None:
        """Set the known leader; NO_MEMBER if there is none."""
        self.leader = leader

    def start_leading(self) -> None:
        """Create the state of a leader, without followers yet."""
        assert self.leading is None, "a new leader has no leader state yet"
        first_own_index = Index(self.log.last.index + 1)
        self.leading = LeaderState({}, first_own_index, quorum_checked_at=self.now, heartbeat_due=self.now)

    def stop_leading(self) -> None:
        self.leading = None

    def truncate_log(self, first_dropped: Index) -> None:
        """Remove `first_dropped` and all later entries, and roll their configurations back."""
        self.log.truncate(first_dropped)
        self.pending_writes.truncated(first_dropped)
        self.configurations.truncated(first_dropped)

    def restart_log(self, position: LogPosition, configuration: Configuration) -> None:
        """Replace log and configurations by a snapshot that ends at `position`; its mark is not on disk yet."""
        self.log.restart(position)
        self.pending_writes.restarted(position.index)
        self.configurations.restarted(position.index, configuration)
        self.commit = self.applying = self.applied = position.index

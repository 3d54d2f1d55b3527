"""The state of a member that all topics of Raft read: term, role, leader, log, commit index, configurations, outbox.

The topics change it only through the methods here. `LeaderState` is created when a member is elected, and dropped when
it steps down.

Invariants: the term never decreases; a member votes once a term; the commit index never decreases and never exceeds the
last index of the log.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from protocol.entries import Entry, EntryKind, HardState, LogMark, LogPosition
from protocol.message import Message
from protocol.messages.peer import PeerMessage
from protocol.timeline import Timeline
from protocol.types import NO_MEMBER, Index, MemberId, Millis, Term
from protocol.versions import OLDEST, Version, too_new
from raft.configuration import Configuration, LoggedConfigurations
from raft.log import Log
from raft.pending_writes import OutboundMessage, PendingWrites
from raft.progress import Progress
from raft.roles import Cause, Role, role_after
from raft.settings import RaftConfig

FAR_FUTURE = Millis(1 << 62)
"""A deadline that is never reached."""


@dataclass(slots=True)
class LeaderState:
    """Followers and heartbeat rounds of one term."""

    progress: dict[MemberId, Progress]
    first_own_index: Index
    """The no-op of this term. Until it is committed, the leader does not know the commit index (thesis, section 6.4).
    """
    quorum_checked_at: Millis
    heartbeat_due: Millis
    """The next regular heartbeat; read rounds do not delay it."""
    round: int = 0
    round_wanted: bool = False
    """A read has arrived since the last heartbeats: a new round starts at the end of the turn."""
    regular_round: tuple[int, Millis] | None = None
    """Number and start of the round of regular heartbeats that a majority has not answered yet."""
    confirmed_at: Millis | None = None
    """The start of the last one that it has answered: no later leader was elected before."""
    more_to_send: bool = False
    """A follower can take another append: the next turn must follow immediately."""
    commit_update_due: Millis | None = None
    """When the next follower gets a commit index that no append has carried to it; None: all have it."""
    commit_update_since: Millis | None = None
    """When the oldest of these commit updates became necessary."""

    lazy_append_due: Millis | None = None
    """When lazy followers get the entries that were delayed for them; None: there are none."""
    lazy_round_due: Millis | None = None
    """When lazy followers get the latest read round; None: they have it."""
    upgrade_round: int | None = None
    """The round in which all members confirm that they can read a newer version; None: they cannot."""

    def clear_commit_update_due(self) -> None:
        """Set `commit_update_due` to None.

        This is a method because mypyc would infer from an assignment in the caller that the value stays None; see
        `tools/compile/compiler.py`.
        """
        self.commit_update_due = None

    def sync_followers(self, members: Sequence[MemberId], next_index: Index, now: Millis) -> None:
        """Keep a `Progress` for exactly these members; new ones start at `next_index`."""
        self.progress = {member: self.progress.get(member) or Progress(member, next_index, now) for member in members}

    def request_round(self) -> int:
        """Return the number of the heartbeat round that starts at the end of this turn; all its reads share it."""
        if not self.round_wanted:
            self.round += 1
            self.round_wanted = True
        return self.round

    def expect_commit(self, member: MemberId, index: Index) -> None:
        """Note that a client at `member` waits for the commit of `index`, so that `member` learns it without delay."""
        progress = self.progress.get(member)
        if progress is not None and index > progress.commit_awaited:
            progress.commit_awaited = index

    def due(self, now: Millis) -> Millis:
        """Return when the leader's `tick` has something to do."""
        if self.more_to_send:
            return now
        due = self.heartbeat_due
        if self.commit_update_due is not None and self.commit_update_due < due:
            due = self.commit_update_due
        if self.lazy_append_due is not None and self.lazy_append_due < due:
            due = self.lazy_append_due
        if self.lazy_round_due is not None and self.lazy_round_due < due:
            due = self.lazy_round_due
        return due


class RecoveredState(NamedTuple):
    """What the disk holds at the start."""

    mark: LogMark
    hard_state: HardState
    entries: tuple[Entry, ...]
    applied: Index
    log: Log | None = None
    """The log, if the owner has built it. Of `entries` only the configurations are needed then."""


class MemberState:
    """What every topic knows about this member."""

    def __init__(
        self, member: MemberId, config: RaftConfig, founding: Configuration, recovered: RecoveredState, now: Millis
    ) -> None:
        self.member = member
        self.config = config
        self.now = now
        self.log = recovered.log or Log(LogPosition(recovered.mark.term, recovered.mark.index), recovered.entries)
        self.backlog: Log | None = None
        """Spilled entries for the applier, which the owner reads from the disk."""
        state = recovered.hard_state
        self.term = max(state.term, self.log.last.term)
        self.voted_for = state.voted_for if self.term == state.term else NO_MEMBER
        self.lacks_store = recovered.applied < recovered.mark.index
        """The store is gone, or about to be replaced. The member votes and acknowledges, but applies nothing, and leads
        only if no other member can be elected."""
        self.reports_damage: Callable[[MemberId], bool] = lambda _member: False
        """Whether a member's store is damaged, also if it may not ask for another one; set by the owner."""
        self.is_unheard: Callable[[MemberId], bool] = lambda _member: False
        """Whether a member has answered no ping since this one's start, and no plan excuses that; set by the owner."""
        self.durable_of: Callable[[MemberId], Index] = lambda _member: Index(0)
        """A committed entry that a member has had on its disk, also under an earlier leader; set by the owner."""
        self.wants_store = self.lacks_store
        """The member asks for a snapshot although it has the log, because its store is gone or damaged."""
        self.is_unverified = False
        """The store is a copy that no hash check has covered yet, so the member must not be promoted."""
        applied = max(recovered.applied, recovered.mark.index)
        self.commit = Index(max(state.commit, applied))
        assert self.commit <= self.log.last.index, f"commit {self.commit} is not in the log, it ends at {self.log.last}"
        self.applying = applied
        """Index of the last entry that the applier has received."""
        self.applied = applied
        self.backup_needs_after: Index | None = None
        """A leader keeps the entries after this one for the backup, as for a slow follower."""
        self.damaged_until = Index(0)
        """The log on disk is damaged while it has this entry, so it is cut as soon as possible."""
        self.pending_writes = PendingWrites(HardState(self.term, self.voted_for, self.commit), self.log.last.index)
        self.configurations = LoggedConfigurations(founding, recovered.mark, recovered.entries)
        self.newest_version = founding.version
        """The newest cluster version that this member can read, which is also that of a cluster that it founds."""
        self._new_messages = too_new("message", OLDEST)
        self._new_entries = too_new("entry", OLDEST)
        self.role = Role.FOLLOWER
        self.leader = NO_MEMBER
        self.leading: LeaderState | None = None
        self.last_at_start = self.log.last
        self.is_rolled_back = False
        """Another member knows that this one has had more than that; set by the owner."""
        self.last_at_contact = self.log.last
        """The end of the log when the leader was first heard, after a start or a silence."""
        self.serving_clients_until = now
        """Until this time clients of this member notice a late commit index."""
        self.wall_clock: Callable[[Millis], tuple[int, bool] | None] = lambda _now: None
        """Returns the time for a new entry, in milliseconds since 1970, and whether it is sure; or None."""
        self.has_time_jumped = False
        """The owner sets it, and the next entry with a time takes it over."""
        self.owes_time = False
        """This leader has logged no sure time since its election or its last doubt (`storage.mvcc.stamps`)."""
        self.name_timeline: Callable[[Timeline], Timeline] | None = None
        """Returns an unnamed timeline with its name. The owner sets it, because that needs a clock."""
        self.outbox: list[OutboundMessage] = []
        self.log_event: Callable[[str, dict[str, object]], None] = lambda _event, _fields: None

    @property
    def configuration(self) -> Configuration:
        """Return the latest configuration in the log, committed or not: it is in force (thesis, section 4.1)."""
        return self.configurations.entries[-1][1]

    @property
    def version(self) -> Version:
        """Return the cluster version that this member may use: one whose entry is committed."""
        if self.log.last.index == 0:
            return OLDEST  # it may have joined a cluster of any version
        # The founding configuration counts only until the log has another one, which can be older.
        return min(self.configurations.at(self.commit).version, self.configuration.version)

    def can_send(self, message: Message) -> bool:
        """Whether the cluster version allows this kind of message."""
        return message.kind not in self._new_messages or message.kind not in too_new("message", self.version)

    @property
    def serving_clients(self) -> bool:
        """Whether clients of this member have written, read or watched within the last election timeout."""
        return self.now < self.serving_clients_until

    @property
    def waits_for_store(self) -> bool:
        """Whether there is no store, or it has yet to apply spilled entries. That can take minutes."""
        return self.lacks_store or self.applied < self.log.mark.index

    @property
    def disk_stuck(self) -> bool:
        """Whether a write has waited for the disk for at least an election timeout."""
        since = self.pending_writes.oldest_write_at()
        return since is not None and self.now - since >= self.config.election_timeout_ms

    def is_damaged(self, member: MemberId) -> bool:
        """Whether this leader knows that a member has no whole store."""
        progress = self.leading.progress.get(member) if self.leading is not None else None
        wants_store = self.wants_store if member == self.member else progress is not None and progress.lacks_store
        return wants_store or self.reports_damage(member)

    def send(self, to: MemberId, message: PeerMessage, *, bulk: bool = False, after_sync: bool = False) -> None:
        """Queue a message; with `after_sync` it leaves only when all writes so far are on disk.

        A message that is too new for the cluster is dropped, as the network may do.
        """
        assert to != self.member, "a member sends no message to itself"
        if not self._new_messages or self.can_send(message):
            self.outbox.append(OutboundMessage(to, message, bulk, after_sync))

    def append(self, kind: EntryKind, data: bytes) -> Entry:
        """Append one entry of the current term and return it."""
        assert self.leading is not None, "only a leader creates entries"
        if self._new_entries:
            assert kind.name not in too_new("entry", self.version), f"the cluster version has no {kind.name}"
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

    def least_commit(self, term: Term) -> Index:
        """Return the commit index below which the leader of `term` may have been set back while it was not heard."""
        return self.last_at_contact.index if term == self.last_at_contact.term else Index(0)

    def start_leading(self) -> None:
        """Create the state of a leader, without followers yet."""
        assert self.leading is None, "a new leader has no leader state yet"
        first_own_index = Index(self.log.last.index + 1)
        self.owes_time = True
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

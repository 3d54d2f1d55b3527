"""The state that only a leader has: created when it is elected, dropped when it steps down."""

from collections.abc import Sequence
from dataclasses import dataclass

from protocol.types import Index, MemberId, Millis
from raft.follower_progress import Progress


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

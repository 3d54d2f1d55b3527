"""What other members say that this log lacks. A starting member votes as if it had that.

In one history no such claim keeps a rightful leader from its election (thesis, section 3.6.1). But an older directory
that has gone on says the same about the entries of its own history.

Invariant: a member that is known to have another history has no claim, until this process ends.
"""

from typing import Final, NamedTuple

from actors.raft.effects import ActorEffects
from actors.runtime.effects import Log
from protocol.entries import LOG_START, LogPosition
from protocol.types import NO_MEMBER, MemberId, Millis
from raft.core import Raft

SILENCE_MS: Final = 5000
"""So long a commit counts after it was last named."""
MEMBERS_MAX: Final = 64
"""A sender chooses its own id."""


class _Commit(NamedTuple):
    entry: LogPosition
    until: int


class Claims:
    """The only writer of `Elections.lost`, `Elections.committed` and `is_rolled_back`."""

    def __init__(self, actor: ActorEffects) -> None:
        self._actor = actor
        self._had: dict[MemberId, LogPosition] = {}
        self._commits: dict[MemberId, _Commit] = {}
        self._parted: list[MemberId] = []
        self._has_had_leader = False

    def on_had(self, core: Raft, member: MemberId, entry: LogPosition) -> None:
        """Note an entry that this member has named before its start. That also counts when `member` is silent."""
        if member not in self._parted and entry > self._had.get(member, core.last_at_start):
            self._had[member] = entry
            if not core.is_rolled_back:
                fields: dict[str, object] = {"had": entry.index, "has": core.last_at_start.index}
                self._actor.emit(Log("error", "directory_rolled_back", fields))
            self.update(core, core.now)

    def on_commit(self, core: Raft, member: MemberId, entry: LogPosition, now: Millis) -> None:
        """Note the commit in the reply to a ping."""
        if member in core.configuration.voters:
            self._commits[member] = _Commit(entry, now + SILENCE_MS)
        self.update(core, now)

    def on_other_history(self, core: Raft, member: MemberId) -> None:
        """An only voter needs no votes, so the claim only keeps it from being ready."""
        if member in self._parted or len(core.configuration.voters) == 1:
            return
        self._parted = [*self._parted, member][-MEMBERS_MAX:]
        if self._had.pop(member, None) and not self._had:
            self._actor.emit(Log("warning", "rollback_in_doubt", {"reason": f"{member:x} has another history"}))
        self.update(core, core.now)

    def update(self, core: Raft, now: Millis) -> None:
        """A commit is one voice, so it does not count against a member that has had a leader, or its own commits."""
        self._has_had_leader |= core.leader != NO_MEMBER or core.elections.last_leader_message_at is not None
        self._commits = {
            member: each
            for member, each in self._commits.items()
            if now <= each.until and each.entry.index > core.commit
            if not (self._has_had_leader or member in self._parted)
        }
        core.elections.committed = max([each.entry for each in self._commits.values()], default=LOG_START)
        core.elections.lost = max(self._had.values(), default=LOG_START)
        self._actor.metrics.status.is_rolled_back = core.is_rolled_back = bool(self._had)

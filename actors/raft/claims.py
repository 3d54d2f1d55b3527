"""What other members say that this log lacks. A starting member votes as if it had that.

In one history no such claim keeps a rightful leader from its election (thesis, section 3.6.1). But an older directory
that has gone on says the same about the entries of its own history.

Invariant: a member that is known to have another history has no claim, until this process ends.
"""

from typing import Final, NamedTuple

from actors.raft.effects import ActorEffects
from actors.runtime.effects import Log
from protocol.entries import LOG_START, LogPosition
from protocol.messages.peer import DurablePingReply, TimelineReport
from protocol.types import NO_MEMBER, MemberId, Millis
from raft.core import Raft
from raft.follower import CLAIM_ELECTION_TIMEOUTS
from raft.state import FAR_FUTURE

SILENCE_MS: Final = 5000
"""So long a commit counts after it was last named."""
HELD_MS: Final = 10_000
"""A member that lacks a commit is usually given a leader sooner."""
MEMBERS_MAX: Final = 64
"""A sender chooses its own id."""


class _Commit(NamedTuple):
    entry: LogPosition
    name: str
    until: int


class Claims:
    """The only writer of `Elections.lost`, `Elections.committed` and `is_rolled_back`."""

    def __init__(self, actor: ActorEffects) -> None:
        self._actor = actor
        self._had: dict[MemberId, LogPosition] = {}
        self._commits: dict[MemberId, _Commit] = {}
        self._parted: list[MemberId] = []
        self._has_had_leader = False
        self._logs_at: int | None = None

    def on_had(self, core: Raft, member: MemberId, entry: LogPosition) -> None:
        """Note an entry that this member has named before its start. That also counts when `member` is silent."""
        if member not in self._parted and entry > self._had.get(member, core.last_at_start):
            self._had[member] = entry
            if not core.is_rolled_back:
                fields: dict[str, object] = {"had": entry.index, "has": core.last_at_start.index}
                self._actor.emit(Log("error", "directory_rolled_back", fields))
            self.update(core, core.now)

    def on_reply(self, core: Raft, member: MemberId, reply: DurablePingReply, now: Millis) -> None:
        """Note the commit of a listed member. A learner's leader would speak itself, unless it is a drill's."""
        record = core.configuration.members.get(member)
        if record is not None and (member in core.configuration.voters or not reply.has_leader):
            self._commits[member] = _Commit(reply.committed, record.name, now + SILENCE_MS)
        self.update(core, now)

    def on_report(self, core: Raft, report: TimelineReport, now: Millis) -> bool:
        """Note the commit of a member that was added, repaired or moved since; return whether this log lacks it.

        Any other member answers at its address, which shows more than a report. One with a leader can be a drill.
        """
        table, entry = core.configurations.at(core.commit), LogPosition(report.commit_term, report.committed[0])
        is_new = report.member not in table.members and report.voter_changes == table.voter_changes
        is_later = (is_new or report.voter_changes > table.voter_changes) and report.member not in table.removed
        if not is_later or report.has_leader or len(self._commits) >= MEMBERS_MAX:
            return False
        lasts_ms = max(SILENCE_MS, CLAIM_ELECTION_TIMEOUTS * core.config.election_timeout_ms)
        self._commits[report.member] = _Commit(entry, report.name, now + lasts_ms)
        self.update(core, now)
        return report.member in self._commits and entry > core.log.last

    def on_other_history(self, core: Raft, member: MemberId) -> None:
        if member in self._parted:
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
        self._log_hold(core, now)

    def _log_hold(self, core: Raft, now: Millis) -> None:
        ahead = sorted([each.name for each in self._commits.values() if each.entry > core.log.last])
        if not ahead or self._logs_at is None:
            self._logs_at = now + HELD_MS if ahead else None
        elif now >= self._logs_at:
            self._logs_at = FAR_FUTURE
            reason = f"this log lacks entries that are committed at {', '.join(ahead)}"
            remedy = (
                "mount this member's volume, or start the voters that are down; if the data there is wrong, stop it"
            )
            self._actor.emit(Log("error", "election_held", {"reason": reason, "remedy": remedy}))

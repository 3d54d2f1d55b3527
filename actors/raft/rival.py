"""One other timeline that a member hears: where the two logs have parted, and what an operator is shown of it."""

from actors.raft.writes import WriteCount
from protocol.documents.status import SAVING, UNKNOWN_ORIGIN
from protocol.entries import LogPosition
from protocol.messages import peer, recovery
from protocol.timeline import (
    Comparison,
    Lineage,
    Origin,
    Relation,
    Timeline,
    TimelineId,
    is_named,
    is_one_log,
    timeline_text,
)
from protocol.types import Index, Millis
from raft import membership
from raft.core import Raft


class Rival:
    """The last report of another timeline, and what this member has found out about it."""

    def __init__(self, report: peer.TimelineReport, now: Millis) -> None:
        self.report = report
        self.met_at = self.heard_at = now
        self.comparison = Comparison(Relation.UNRELATED)
        self.writes = WriteCount(Index(0))
        """Ours, since the two have parted."""
        self.their_writes: peer.Writes | None = None
        self.is_vouched = False
        self.is_removed = False
        self.is_foreign = False
        self.is_former = False
        """It names an address that a member had before this timeline. That is only shown."""
        self.is_judged = False
        """Otherwise it is only shown: it has an address of this cluster, but can be a drill or a stranger."""
        self.is_rolled_back = False
        """One of the two has used indexes again, and nothing tells since when. So no entry counts as shared."""
        self.shares_nothing = False
        """That, or its last member with a leader lacks entries before our branch. It may only be a slow follower."""

    @property
    def is_left(self) -> bool:
        """Whether our timeline has left it. One that is still being founded only has the same flags as an ancestor."""
        return self.is_vouched and bool(self.comparison.ours) and is_named(self.report.timeline)

    @property
    def joining(self) -> str:
        """How an operator has this member join it."""
        other = timeline_text(self.report.timeline)
        if not self.report.last.index:
            return SAVING
        return recovery.JOINING if self.is_foreign else f"`actd timeline keep {other}` here joins that one"

    def successor(self, own: TimelineId) -> Timeline | None:
        """Return the force or restore from our timeline since which it serves at a member's address.

        Neither awaits a directory. Without descent nothing shows which of two timelines is the later one.
        """
        ids = [each.id for each in self.report.lineage]
        later = self.report.lineage[ids.index(own) + 1 :] if is_named(own) and own in ids else ()
        new = [each for each in later if each.origin in (Origin.FORCE, Origin.RESTORE)]
        return new[0] if new and self.is_vouched and self.report.has_leader else None

    def compare_logs(self, core: Raft, *, is_told: bool) -> None:
        """Count all our writes while the report puts the common past in doubt. `is_told`: it says so itself."""
        report, comparison, before = self.report, self.comparison, self.shares_nothing
        self.is_rolled_back = self.is_rolled_back or is_told or _shows_rollback(core, comparison, report)
        self.shares_nothing = self.is_rolled_back or (
            _lacks_branch(comparison, report) if report.has_leader else before
        )
        if self.shares_nothing != before:
            self.writes = WriteCount(Index(0) if self.shares_nothing else shared_until(core, comparison))


def _shows_rollback(core: Raft, comparison: Comparison, report: peer.TimelineReport) -> bool:
    """Whether one side contradicts what the other one has taken from their common timeline as committed.

    Terms and indexes repeat after a rollback, and times do not. The side with more of that timeline compares them.
    """
    _, ours, theirs = comparison
    if ours and theirs:
        return _may_lack_entry(core, ours, (theirs[0].commit, theirs[0].commit_ms), report)
    if ours:
        is_alone = report.has_leader and set(report.addresses) <= set(report.peer_urls)
        is_contradicted = _contradicts(ours[0], report.last, is_alone=is_alone)
        return is_contradicted or _may_lack_entry(core, ours, report.committed, report)
    if not theirs:
        return False
    child, log = theirs[0], core.log
    index, is_alone = min(child.commit, log.last.index), core.configuration.all_voters() == (core.member,)
    if index <= log.mark.index:  # an only voter's image can reach the same terms, so only the entry could tell
        return (is_alone and index > 0) or _contradicts(child, log.last, is_alone=is_alone)
    unix_ms, (entry,) = core.log.time_at(min(index, core.commit)), log.between(index, index)
    is_same_entry = core.commit >= child.commit and child.commit_ms
    is_other = unix_ms not in (0, child.commit_ms) if is_same_entry else 0 < child.highest_ms < unix_ms
    return is_other or _contradicts(child, entry.position, is_alone=is_alone)


def _may_lack_entry(core: Raft, ours: Lineage, theirs: tuple[Index, int], report: peer.TimelineReport) -> bool:
    """Whether the other side's committed entry with this index and time, before our branch, may not be ours."""
    (index, their_ms), child = theirs, ours[0]
    if not their_ms or index > child.commit:
        return False
    if unix_ms := child.commit_ms if index == child.commit else is_one_log(ours) and core.log.time_at(index):
        return unix_ms != their_ms
    # Nothing can tell. A voter that a recovery awaits is only behind, or none would end without a mark. But without a
    # learner, the old image of an only voter can have gone on.
    returning = core.configuration.returning.values() if child.origin == Origin.RECOVERY else ()
    lost = [each for each in returning if each.auto_promote]
    return index < child.commit and all(set(each.peer_urls).isdisjoint(report.peer_urls) for each in lost)


def _lacks_branch(comparison: Comparison, report: peer.TimelineReport) -> bool:
    """Whether a member of the parent lacks entries that our timeline has taken from it as committed."""
    _, ours, theirs = comparison
    return bool(ours) and not theirs and report.last.index < ours[0].commit


def _contradicts(child: Timeline, last: LogPosition, *, is_alone: bool) -> bool:
    """Terms never fall along a log, and an only voter has every committed entry."""
    return (last.index <= child.commit and last.term > child.branch.term) or (is_alone and last.index < child.commit)


def shared_until(core: Raft, comparison: Comparison) -> Index:
    """Return the index up to which the other history has every entry of this log that can be committed."""
    _, ours, theirs = comparison
    if not membership.committed_configuration(core).lineage[-1].is_named:
        return Index(0)  # every cluster that these flags have founded begins so
    if not is_one_log(ours):
        return ours[0].first if len(ours) == 1 and not theirs else Index(0)
    ends = [each.commit for each in ours[:1]]  # a recovery commits the later entries, which the others may lack
    ends += [each.last_inherited if _has_branch(core, each) else each.commit for each in theirs[:1]]
    shared = min(ends, default=Index(0))
    # The entry that a restore has added is no write.
    return next((each.first for each in ours[:1] if each.origin == Origin.RESTORE and shared == each.commit), shared)


def _has_branch(core: Raft, child: Timeline) -> bool:
    """A leader that resumes with its memory fills the same positions again, so only its time confirms an entry."""
    return core.log.holds(child.branch) and core.log.time_at(child.branch.index) == child.branch_ms > 0


def counted(writes: WriteCount) -> peer.Writes:
    return peer.Writes(writes.count, writes.is_exact, writes.cut)


def _writes_text(writes: peer.Writes | None) -> str:
    if writes is None:
        return "unknown"
    cut = f" (not counting {writes.cut:,} entries that its log no longer has)" if writes.cut else ""
    return f"{'' if writes.is_exact else 'at least '}{writes.number}{cut}"


def view_of(rival: Rival) -> recovery.RivalView:
    report, parting = rival.report, rival.comparison.parting
    return recovery.RivalView(
        timeline=timeline_text(report.timeline),
        origin=Origin(report.lineage[-1].origin).name.lower() if report.last.index else UNKNOWN_ORIGIN,
        member=report.name,
        peer_urls=",".join(report.peer_urls),
        parted_at="" if parting is None else str(0 if rival.shares_nothing else parting.last_inherited),
        own_writes=_writes_text(counted(rival.writes)),
        their_writes=_writes_text(rival.their_writes),
        state="serving" if report.has_leader else "waiting",
        address="member" if rival.is_vouched or rival.is_former else "other",
        foreign_cluster=f"{report.cluster:x}" if rival.is_foreign else "",
        places=(*report.addresses, *report.expected),
    )

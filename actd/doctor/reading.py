"""What the members of a cluster have reported at one time, and which of them work."""

import time
from dataclasses import dataclass, field
from typing import Final

from actd.errors import ActdError
from actd.metrics import Metrics
from actd.results import Member, StatusResult
from protocol.documents.clients import ClientList
from protocol.documents.status import Disk, Link, MemberStatus
from protocol.documents.usage import Top

LOW_DISK_SHARE: Final = 0.1
LOW_DISK_BYTES: Final = 5 << 30
CLOCK_SKEW_S: Final = 1.0
SILENT_S: Final = 5.0
"""A member that has missed this many pings is not heard."""
_ALARMS: Final = ("NOSPACE", "CORRUPT")


def is_nearly_full(disk: Disk) -> bool:
    return disk.usable_bytes < min(LOW_DISK_BYTES, LOW_DISK_SHARE * disk.size_bytes)


def clock_ahead_s(state: MemberStatus, asked_time: float) -> float:
    """Return how far a member that has just answered is surely ahead of this machine; 0 if that is negligible."""
    if state.time is None:
        return 0
    ahead_s = state.time - min(max(state.time, asked_time), time.time())
    return ahead_s if abs(ahead_s) > CLOCK_SKEW_S else 0


@dataclass(frozen=True)
class MemberReading:
    """What one member has reported. A field is None if the member has not given it, and `error` says why."""

    member: Member
    state: MemberStatus = field(default_factory=MemberStatus)
    """Empty if the member does not answer."""
    metrics: Metrics | None = None
    """For charts and the support bundle. No finding uses them."""
    status: StatusResult | None = None
    load: Top | None = None
    clients: ClientList | None = None
    """Only if the member has watchers that are behind."""
    error: str = ""
    is_late: bool = False
    """It has told its state, but its store has not answered in time."""
    ahead_s: float = 0
    """As `clock_ahead_s`."""

    @property
    def id(self) -> str:
        """In hexadecimal, as in metrics and commands."""
        return f"{self.member.id:x}"

    @property
    def name(self) -> str:
        return self.member.name or self.id

    @property
    def answers(self) -> bool:
        return self.state.id is not None

    @property
    def is_actd(self) -> bool:
        return self.state.build is not None

    @property
    def release(self) -> str:
        """Such as `actd 0.2.0 (74c084af)` or `etcd 3.7.5`; empty if the member does not answer."""
        if build := self.state.build:
            return f"actd {build.release} ({build.commit})"
        return f"etcd {self.state.etcd_version}" if self.answers else ""

    @property
    def refuses_entries(self) -> bool:
        """Whether it has waited for a new store for so long that it acknowledges no more writes."""
        return self.state.damage is not None and not self.state.damage.acknowledges

    @property
    def quota_bytes(self) -> float:
        """0 if there is none."""
        return max(0, self.state.quota_bytes)

    def link(self, other: MemberReading) -> Link:
        """Return what this member's pings show of `other`; nothing for etcd."""
        return next((each for each in self.state.links if each.member == other.id), Link(member=other.id))

    def is_cut_from(self, other: MemberReading) -> bool:
        """Return whether one of the two is known to get no pings of the other."""
        return max(self.link(other).silence_s or 0, other.link(self).silence_s or 0) >= SILENT_S

    def hears(self, other: MemberReading) -> bool:
        return other.id in self.state.active_peers and (self.link(other).silence_s or 0) < SILENT_S


@dataclass(frozen=True)
class Reading:
    """All members at `time`, which is Unix time. `error` says why the cluster has not given its member list."""

    time: float
    members: tuple[MemberReading, ...]
    error: ActdError | None = None
    strangers: tuple[MemberReading, ...] = ()
    """What answers at endpoints of the client, and is not in the member list."""

    @property
    def answering(self) -> list[MemberReading]:
        return [each for each in self.members if each.answers]

    @property
    def voters(self) -> list[MemberReading]:
        """Those that vote. The member list calls a new member a voter before it is promoted."""
        return [each for each in self.members if not each.member.is_learner and not self.is_joining(each)]

    @property
    def leader(self) -> MemberReading | None:
        """The leader, if it answers. One that is cut off still claims to lead for a moment, but in an older term."""
        claiming = [each for each in self.members if each.state.is_leader]
        return max(claiming, key=lambda each: each.status.raft_term if each.status else 0, default=None)

    def works(self, member: MemberReading) -> bool:
        """Return whether a member leads or follows. It can, although its client port is not reachable from here."""
        if member.refuses_entries:
            return False
        leader = self.leader
        if leader is not None:
            return member is leader or (leader.hears(member) and (member.state.has_leader or not member.answers))
        return member.state.has_leader or any(each.state.has_leader and each.hears(member) for each in self.answering)

    def is_joining(self, member: MemberReading) -> bool:
        return member.id in self.newest.joining

    def catches_up(self, member: MemberReading) -> bool:
        """Return whether it has not caught up since its start, or is behind the leader's whole log."""
        leader = self.leader
        return leader is not None and member is not leader and (member.is_late or member.id in leader.state.behind_log)

    @property
    def working(self) -> list[MemberReading]:
        """The voters on which a write can count."""
        return [each for each in self.voters if self.works(each) and not self.catches_up(each)]

    @property
    def failures_tolerated(self) -> int:
        """How many more voters can fail; negative if there is no quorum. The last whole store is needed too."""
        working = self.working
        spare_stores = max(0, sum(not each.state.damage for each in working) - 1)
        return min(len(working) - (len(self.voters) // 2 + 1), spare_stores)

    def needs(self, member: str) -> bool:
        """Return whether broken links or full disks leave the other voters no quorum without the one with this id."""
        others = [each for each in self.voters if each.id != member]
        full = {each.id for each in self.voters if any(map(is_nearly_full, each.state.disks))}
        able = [each for each in others if each.id not in full or member in full]
        reached = [sum(one is other or not one.is_cut_from(other) for other in able) for one in able]
        works = any(each.id == member for each in self.working)
        return works and bool(others) and max(reached, default=0) <= len(others) // 2

    def lag(self, member: MemberReading) -> int | None:
        """Return how many entries a member has applied fewer than the most advanced one."""
        return max(each.state.applied for each in self.answering) - member.state.applied if member.answers else None

    @property
    def alarms(self) -> list[str]:
        """The kinds of the active alarms. etcd has had them in its status for longer than in its metrics."""
        texts = [text for each in self.members if each.status for text in each.status.errors]
        texts += [alarm for each in self.members for alarm in each.state.alarms]
        return [kind for kind in _ALARMS if any(kind in text for text in texts)]

    @property
    def newest(self) -> MemberStatus:
        """The status of the most advanced member, for what all members share."""
        return max((each.state for each in self.answering), key=lambda state: state.applied, default=MemberStatus())

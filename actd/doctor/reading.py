"""What the members of a cluster have reported at one time, and which of them work."""

from dataclasses import dataclass
from typing import Final

from actd.errors import ActdError
from actd.metrics import Metrics
from actd.results import Member, StatusResult
from protocol.documents.clients import ClientList
from protocol.documents.usage import Top

SILENT_S: Final = 5.0
"""A member that has missed this many pings is not heard."""
_ALARMS: Final = ("NOSPACE", "CORRUPT")


@dataclass(frozen=True)
class MemberReading:
    """What one member has reported. A field is None if the member has not given it, and `error` says why."""

    member: Member
    metrics: Metrics | None = None
    status: StatusResult | None = None
    load: Top | None = None
    clients: ClientList | None = None
    """Only if the member has watchers that are behind."""
    error: str = ""

    @property
    def id(self) -> str:
        """In hexadecimal, as in metrics and commands."""
        return f"{self.member.id:x}"

    @property
    def name(self) -> str:
        return self.member.name or self.id

    @property
    def answers(self) -> bool:
        return self.metrics is not None

    def value(self, name: str, /, **labels: str) -> float | None:
        """Return the value of a metric, or None if the member has not reported it."""
        return None if self.metrics is None else self.metrics.value(name, **labels)

    def labels(self, name: str) -> list[dict[str, str]]:
        """Return the labels of the samples of a metric that are not zero."""
        return [] if self.metrics is None else [each.labels for each in self.metrics.get(name, ()) if each.value]

    @property
    def is_actd(self) -> bool:
        return bool(self.labels("actd_build_info"))

    @property
    def release(self) -> str:
        """Such as `actd 0.2.0 (74c084af)` or `etcd 3.7.5`; empty if the member does not answer."""
        for build in self.labels("actd_build_info"):
            return f"actd {build['release']} ({build['commit']})"
        return "".join(f"etcd {each['server_version']}" for each in self.labels("etcd_server_version"))

    @property
    def refuses_entries(self) -> bool:
        """Whether it has waited for a new store for so long that it acknowledges no more writes."""
        return any(each.get("acknowledges") == "false" for each in self.labels("actd_store_damaged_info"))

    @property
    def has_leader(self) -> bool:
        return bool(self.value("etcd_server_has_leader"))

    @property
    def applied(self) -> int:
        """The index of the last entry in its store."""
        return int(self.value("etcd_server_proposals_applied_total") or 0)

    @property
    def size_bytes(self) -> float:
        return self.value("etcd_mvcc_db_total_size_in_bytes") or 0

    @property
    def quota_bytes(self) -> float:
        """0 if there is none."""
        return max(0, self.value("etcd_server_quota_backend_bytes") or 0)

    def silence_s(self, other: "MemberReading") -> float | None:
        """Return for how long this member has had no ping of `other`; None for etcd."""
        return self.value("actd_peer_silence_seconds", member=other.id)

    def hears(self, other: "MemberReading") -> bool:
        is_active = bool(self.value("etcd_network_active_peers", Remote=other.id))
        return is_active and (self.silence_s(other) or 0) < SILENT_S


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
        claiming = [each for each in self.members if each.value("etcd_server_is_leader")]
        return max(claiming, key=lambda each: each.status.raft_term if each.status else 0, default=None)

    def works(self, member: MemberReading) -> bool:
        """Return whether a member leads or follows. It can, although its client port is not reachable from here."""
        if member.refuses_entries:
            return False
        leader = self.leader
        if leader is not None:
            return member is leader or (leader.hears(member) and (member.has_leader or not member.answers))
        return member.has_leader or any(each.has_leader and each.hears(member) for each in self.answering)

    def is_joining(self, member: MemberReading) -> bool:
        return {"member": member.id} in self.info("actd_joining_info")

    @property
    def failures_tolerated(self) -> int:
        """How many more voters can fail; negative if there is no quorum."""
        return sum(map(self.works, self.voters)) - (len(self.voters) // 2 + 1)

    def lag(self, member: MemberReading) -> int | None:
        """Return how many entries a member has applied fewer than the most advanced one."""
        return max(each.applied for each in self.answering) - member.applied if member.answers else None

    @property
    def alarms(self) -> list[str]:
        """The kinds of the active alarms. etcd has had them in its status for longer than in its metrics."""
        texts = [text for each in self.members if each.status for text in each.status.errors]
        texts += [alarm["alarm_type"] for each in self.members for alarm in each.labels("etcd_debugging_server_alarms")]
        return [kind for kind in _ALARMS if any(kind in text for text in texts)]

    def info(self, name: str) -> list[dict[str, str]]:
        """Return the labels of a metric that every member has, from the most advanced member."""
        newest = max(self.answering, key=lambda each: each.applied, default=None)
        return newest.labels(name) if newest else []

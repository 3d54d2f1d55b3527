"""The configuration of a cluster: voters, learners, member table and version, as stored in log, mark and snapshots.

A configuration is in force as soon as it is appended, and is rolled back when its entry is truncated (thesis, section
4.1). New fields of `Configuration` and `MemberRecord` go at the end, with a default that is false. They are encoded
only if they are set, so older releases read the configuration until then.

Invariants: no member is both voter and learner; `outgoing` is empty except in a joint configuration;
`LoggedConfigurations` has the configuration at the mark and one for each later configuration entry.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import NamedTuple

import msgpack

from protocol.entries import Entry, EntryKind, LogMark, LogPosition
from protocol.errors import Corruption, PeerFault
from protocol.messages.membership import MemberView
from protocol.node import InitialMember
from protocol.timeline import EMPTY_LINEAGE, NO_TIMES, Lineage, Origin, Times, branched, lineage_of
from protocol.types import Index, MemberId, StoreId
from protocol.urls import parse_url
from protocol.versions import NEWEST, V0_4, Version, cluster_version_of, require_readable, require_supported

CONFIGURATION_FORMAT_VERSION = 3
FIELDS_ENCODED_MIN = 7
RECORD_FIELDS_ENCODED_MIN = 5
RETURNING_FIELDS_ENCODED_MIN = 6
REMOVED_REMEMBERED_MAX = 1000
"""Number of removed members that are kept. Their ids depend on the time of creation, so old ones are not issued again.
"""
RETURNING_REMEMBERED_MAX = 32
"""Number of removed members that can return."""


class MemberRecord(NamedTuple):
    """The cluster's data about one member.

    `store` is 0 until the member's data directory is known. `auto_promote`: the member was added as a voter, and is a
    learner only until it has caught up. `spare`: the learner takes the place of a dead voter.

    From cluster version 0.4 (`actors.raft.lost_disks`): `has_lost_disk`: the machine was repaired from an empty
    directory within the last hour. `is_held`: its repair waits for a person. `is_allowed`: a person has agreed to it.
    """

    name: str
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    store: StoreId
    auto_promote: bool = False
    spare: bool = False
    has_lost_disk: bool = False
    is_held: bool = False
    is_allowed: bool = False


@dataclass(frozen=True, slots=True)
class Configuration:
    """One membership; joint while `outgoing` is not empty (thesis, section 4.3)."""

    voters: tuple[MemberId, ...]
    outgoing: tuple[MemberId, ...] = ()
    learners: tuple[MemberId, ...] = ()
    learners_next: tuple[MemberId, ...] = ()
    auto_leave: bool = False
    members: dict[MemberId, MemberRecord] = field(default_factory=dict)
    removed: tuple[MemberId, ...] = ()
    """Removed members, the latest last; `membership` never lets one join again."""
    version: Version = NEWEST
    """The cluster version (`protocol.versions`). It never falls."""
    is_held: bool = False
    """The operator keeps the version from rising."""
    returning: dict[MemberId, MemberRecord] = field(default_factory=dict)
    """Members that a repair or `actd recover` has removed, the latest last. Unlike those that an operator has removed,
    their machines return under a new id, as voters if the record has `auto_promote`. A record without URLs only lets
    the old identity learn of its end: another member has its place, and its name."""
    generation: int = 0
    """The folder of this history in the backup; 0: it has none yet."""
    timelines: Lineage = ()
    """Empty before cluster version 0.4, and until the first leader of a new cluster names its timeline."""
    voter_changes: int = 0
    """How often the voters or their peer URLs have changed at cluster version 0.4. No leader lacks a committed one."""
    left_generation: int = 0
    """From cluster version 0.4, until there is a `generation`: the one that a recovery or a force has left."""

    @property
    def lineage(self) -> Lineage:
        """The ancestors of the cluster's timeline, and then that timeline."""
        return self.timelines or EMPTY_LINEAGE

    @property
    def joint(self) -> bool:
        return bool(self.outgoing)

    def is_voter(self, member: MemberId) -> bool:
        """Whether `member` votes in either half."""
        return member in self.voters or member in self.outgoing

    def witnesses_of(self, member: MemberId) -> list[MemberId]:
        """Return the learners, if `member` is the only voter. Only their answers tell it from its clone.

        One that has not started yet cannot answer a voter that still has the default URL.
        """
        learners = self.learners if self.all_voters() == (member,) else ()
        is_local = bool(learners) and all(parse_url(url).is_local for url in self.members[member].peer_urls)
        return [each for each in learners if self.members[each].store or not is_local]

    def is_joining(self, member: MemberId) -> bool:
        """Whether `member` is not in the table yet, waits for its promotion, or is in the middle of it."""
        record = self.members.get(member)
        is_half_promoted = self.joint and member in self.voters and member not in self.outgoing
        return record is None or record.auto_promote or is_half_promoted

    def all_members(self) -> tuple[MemberId, ...]:
        """Return all members that replicate the log, sorted."""
        return tuple(sorted({*self.voters, *self.outgoing, *self.learners, *self.learners_next}))

    def all_voters(self) -> tuple[MemberId, ...]:
        """Return the voters of both halves, sorted."""
        return tuple(sorted({*self.voters, *self.outgoing}))

    def voter_urls(self) -> tuple[tuple[str, ...], ...]:
        """Return the peer URLs of each of `voters`."""
        return tuple([self.members[member].peer_urls for member in self.voters])

    def encode(self) -> bytes:
        values = {each.name: getattr(self, each.name) for each in fields(self)}
        version, is_held = values.pop("version"), values.pop("is_held")
        values["members"] = [
            (member, *_trimmed(self.members[member], RECORD_FIELDS_ENCODED_MIN)) for member in sorted(self.members)
        ]
        values["returning"] = [
            (member, *_trimmed(record, RETURNING_FIELDS_ENCODED_MIN)) for member, record in self.returning.items()
        ]
        parts = _trimmed(list(values.values()), FIELDS_ENCODED_MIN)
        packed: bytes = msgpack.packb((CONFIGURATION_FORMAT_VERSION, version, is_held, *parts))
        return packed

    @classmethod
    def decode(cls, data: bytes) -> Configuration:
        """Return the configuration in `data`.

        Raises:
            Corruption: the bytes are invalid, or of a format that this build does not know.
        """
        try:
            number, *parts = msgpack.unpackb(data, use_list=False, strict_map_key=False)
            if number in (1, 2):
                # An upgraded cluster has these until its log is cut. Both lack the version; format 1 also `removed`.
                number = CONFIGURATION_FORMAT_VERSION
                parts = [*cluster_version_of(data), *parts[:6], *(parts[6:] or [()])]
            if number == CONFIGURATION_FORMAT_VERSION:
                version, is_held, voters, outgoing, learners, learners_next, auto_leave, members, removed, *rest = parts
                records = {member: MemberRecord(*record) for member, *record in members}
                if rest:
                    rest[0] = {member: MemberRecord(*record) for member, *record in rest[0]}
                if rest[2:]:
                    rest[2] = lineage_of(rest[2])
                return cls(
                    voters, outgoing, learners, learners_next, auto_leave, records, removed, version, is_held, *rest
                )
        except Exception as error:
            raise Corruption(f"undecodable configuration of {len(data)} bytes") from error
        raise Corruption(f"configuration of format {number}, this build knows {CONFIGURATION_FORMAT_VERSION}")

    @classmethod
    def readable(cls, data: bytes, newest_version: Version) -> Configuration:
        """As `decode`; raises `UnsupportedVersion` if the cluster version in `data` is above `newest_version`."""
        require_readable(cluster_version_of(data).number, newest_version)
        return cls.decode(data)

    @classmethod
    def received(cls, data: bytes, newest_version: Version) -> Configuration:
        """Return the configuration that another member has sent.

        Raises:
            PeerFault: the configuration is invalid.
            UnsupportedVersion: as `readable`.
        """
        try:
            configuration = cls.readable(data, newest_version)
            configuration.check()
        except (Corruption, AssertionError, TypeError) as error:
            raise PeerFault(f"invalid configuration: {error}") from error
        return configuration

    def require_supported(self, member: MemberId) -> None:
        """Raise `UnsupportedVersion` if this configuration, the latest that `member` has, is too old for this build.

        One from before the member was added says nothing: a new member of an upgraded cluster gets the whole log.
        """
        if member in self.members or member in self.removed:
            require_supported(self.version)

    def with_member(self, member: MemberId, record: MemberRecord) -> Configuration:
        """Return a copy with `record` for `member`; roles do not change."""
        return replace(self, members={**self.members, member: record})

    def awaited(self) -> dict[MemberId, MemberRecord]:
        """Return the removed members whose machines can still take their place."""
        return {member: record for member, record in self.returning.items() if record.peer_urls}

    def with_awaited(self, member: MemberId, record: MemberRecord) -> Configuration:
        """Return a copy with `record` for an awaited member. Without URLs, it stays out."""
        return replace(self, returning={**self.returning, member: record})

    def held(self) -> dict[MemberId, MemberRecord]:
        """Return the members, also awaited ones, that a person must allow to start over on an empty directory."""
        records = self.members | self.awaited()
        return {member: record for member, record in records.items() if record.is_held and not record.is_allowed}

    def with_returning(self, before: Configuration, lost: Collection[MemberId]) -> Configuration:
        """Return a copy in which the members `lost` of the configuration `before` are removed, and can return."""
        returning = dict(self.returning)
        for member in lost:
            record = before.members[member]
            returning[member] = record._replace(auto_promote=record.auto_promote or before.is_voter(member))
        taken = {url for record in self.members.values() for url in record.peer_urls}
        for member, record in returning.items():
            if not taken.isdisjoint(record.peer_urls):
                returning[member] = MemberRecord(record.name, (), (), record.store)
        gone = [member for member in lost if member not in self.removed and member not in self.members]
        kept = dict(list(returning.items())[-RETURNING_REMEMBERED_MAX:])
        return replace(self, removed=(*self.removed, *gone), returning=kept)

    def enter_joint(
        self,
        voters: tuple[MemberId, ...],
        learners: tuple[MemberId, ...],
        members: dict[MemberId, MemberRecord],
        *,
        auto_leave: bool,
    ) -> Configuration:
        """Return the joint configuration that leads to `voters` and `learners`.

        A voter that becomes a learner still votes in the outgoing half until the joint configuration ends.
        """
        assert not self.joint, "one change at a time"
        demoted = tuple(member for member in learners if member in self.voters)
        now = tuple(member for member in learners if member not in demoted)
        kept = {**members, **{member: self.members[member] for member in self.voters if member not in members}}
        return replace(
            self,
            voters=tuple(sorted(voters)),
            outgoing=self.voters,
            learners=now,
            learners_next=demoted,
            auto_leave=auto_leave,
            members=kept,
            removed=self.removed_without(kept),
            voter_changes=self.voter_changes + (self.version >= V0_4),
        )

    def removed_without(self, members: Collection[MemberId]) -> tuple[MemberId, ...]:
        """Return the removed members if only `members` are left."""
        gone = sorted(member for member in self.members if member not in members)
        return tuple(member for member in (*self.removed, *gone) if member not in members)[-REMOVED_REMEMBERED_MAX:]

    def leave_joint(self) -> Configuration:
        assert self.joint, "only a joint configuration can be left"
        learners = tuple(sorted({*self.learners, *self.learners_next}))
        alive = {*self.voters, *learners}
        members = {member: record for member, record in self.members.items() if member in alive}
        removed = self.removed_without(alive)
        return replace(
            self, outgoing=(), learners=learners, learners_next=(), auto_leave=False, members=members, removed=removed
        )

    def alone(self, member: MemberId, record: MemberRecord) -> Configuration:
        """Return the configuration in which all others are removed, and `member` votes."""
        return replace(
            self,
            voters=(member,),
            outgoing=(),
            learners=(),
            learners_next=(),
            auto_leave=False,
            members={member: MemberRecord(record.name, record.peer_urls, record.client_urls, record.store)},
            removed=self.removed_without((member,)),
            voter_changes=self.voter_changes + (self.version >= V0_4),
            generation=0,  # the others may have committed more, so the history forks here
            left_generation=(self.generation or self.left_generation) * (self.version >= V0_4),
        )

    def branched(
        self, origin: Origin, last: LogPosition, commit: Index, bits: int, unix_ms: int, times: Times = NO_TIMES
    ) -> Configuration:
        """Return a copy with a new timeline, if the cluster version has timelines. See `protocol.timeline.branched`."""
        if self.version < V0_4:
            return self
        timelines = branched(self.lineage, origin, last, commit, bits, unix_ms, times)
        return replace(self, timelines=timelines, left_generation=self.left_generation * (origin != Origin.FORK))

    def views(self) -> tuple[MemberView, ...]:
        """Return the members as `MemberList` shows them, sorted by id; one with `auto_promote` appears as a voter."""
        return tuple(
            MemberView(
                member,
                record.name,
                record.peer_urls,
                record.client_urls,
                is_learner=not record.auto_promote and not self.is_voter(member),
            )
            for member, record in sorted(self.members.items())
        )

    def check(self) -> None:
        assert self.voters, "a cluster has a voter"
        assert set(self.all_members()) == set(self.members), "the member table lists exactly the members"
        assert not set(self.voters) & set(self.learners), "no member is both voter and learner"
        assert not set(self.outgoing) & set(self.learners), "a learner does not vote in the outgoing half"
        assert self.joint or not self.learners_next, "only a joint configuration has future learners"
        assert not set(self.removed) & set(self.members), "removed members are not in the table"


def _trimmed(values: Sequence[object], kept: int) -> Sequence[object]:
    """Return `values` without those at the end that are false, but at least the first `kept`."""
    end = len(values)
    while end > kept and not values[end - 1]:
        end -= 1
    return values[:end]


def founding_configuration(initial_members: tuple[InitialMember, ...], version: Version = NEWEST) -> Configuration:
    """Return the first configuration of a cluster; all founding members of one release compute the same bytes."""
    members = {
        initial_member.member: MemberRecord(
            initial_member.name,
            initial_member.peer_urls,
            initial_member.client_urls,
            StoreId(0),
            auto_promote=initial_member.auto_promote,
        )
        for initial_member in sorted(initial_members)
    }
    learners = tuple(sorted(initial_member.member for initial_member in initial_members if initial_member.is_learner))
    voters = tuple(sorted(set(members) - set(learners)))
    return Configuration(voters, learners=learners, members=members, version=version)


class LoggedConfigurations:
    """Configurations with the index at which each came into force, oldest first."""

    def __init__(self, founding: Configuration, mark: LogMark, entries: Sequence[Entry]) -> None:
        """Read the configurations from the mark and the recovered entries.

        Raises:
            UnsupportedVersion: one has a higher version than `founding`, which has the newest that this build can read.
        """
        self._newest_version = founding.version
        base = Configuration.readable(mark.configuration, founding.version) if mark.configuration else founding
        self.entries: list[tuple[Index, Configuration]] = [(mark.index, base)]
        self.appended(entries)

    def appended(self, entries: Sequence[Entry]) -> None:
        """Adopt the configurations in `entries`: they are in force before they are committed."""
        for entry in entries:
            if entry.kind == EntryKind.CONFIGURATION:
                self.entries.append((entry.index, Configuration.readable(entry.data, self._newest_version)))

    def truncated(self, first_dropped: Index) -> None:
        """Roll back configurations whose entries are removed."""
        while self.entries[-1][0] >= first_dropped:
            self.entries.pop()
        assert self.entries, "the configuration at the mark stays"

    def at(self, index: Index) -> Configuration:
        """Return the configuration in force at `index`, which must not be before the mark."""
        for at, configuration in reversed(self.entries):
            if at <= index:
                return configuration
        raise AssertionError(f"the configuration at {index} was cut with the log")

    def cut(self, index: Index) -> None:
        """Drop configurations that are not needed after a cut at `index`."""
        base = self.at(index)
        self.entries = [(index, base), *[(at, later) for at, later in self.entries if at > index]]

    def restarted(self, index: Index, configuration: Configuration) -> None:
        """Keep only the configuration of a snapshot that ends at `index`."""
        self.entries = [(index, configuration)]

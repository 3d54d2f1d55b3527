"""The configuration of a cluster: voters, learners and the member table, as stored in log, mark and snapshots.

A configuration is in force as soon as it is appended, and is rolled back when its entry is truncated (thesis, section
4.1).

Invariants: no member is both voter and learner; `outgoing` is empty except in a joint configuration;
`LoggedConfigurations` has the configuration at the mark and one for each later configuration entry.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import msgpack

from protocol.entries import Entry, EntryKind, LogMark
from protocol.errors import Corruption, PeerFault
from protocol.messages.membership import MemberView
from protocol.node import InitialMember
from protocol.types import Index, MemberId, StoreId

CONFIGURATION_FORMAT_VERSION = 2
FORMAT_WITHOUT_REMOVED = 1
"""The previous format, which is still read. It has no removed members."""
REMOVED_REMEMBERED_MAX = 1000
"""Number of removed members that are kept. Their ids depend on the time of creation, so old ones are not issued again.
"""


class MemberRecord(NamedTuple):
    """The cluster's data about one member.

    `store` is 0 until the member's data directory is known. `auto_promote`: the member was added as a voter, and is a
    learner only until it has caught up.
    """

    name: str
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    store: StoreId
    auto_promote: bool = False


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

    @property
    def joint(self) -> bool:
        return bool(self.outgoing)

    def is_voter(self, member: MemberId) -> bool:
        """Whether `member` votes in either half."""
        return member in self.voters or member in self.outgoing

    def all_members(self) -> tuple[MemberId, ...]:
        """Return all members that replicate the log, sorted."""
        return tuple(sorted({*self.voters, *self.outgoing, *self.learners, *self.learners_next}))

    def all_voters(self) -> tuple[MemberId, ...]:
        """Return the voters of both halves, sorted."""
        return tuple(sorted({*self.voters, *self.outgoing}))

    def encode(self) -> bytes:
        members = [(member, *self.members[member]) for member in sorted(self.members)]
        packed: bytes = msgpack.packb(
            (
                CONFIGURATION_FORMAT_VERSION,
                self.voters,
                self.outgoing,
                self.learners,
                self.learners_next,
                self.auto_leave,
                members,
                self.removed,
            )
        )
        return packed

    @classmethod
    def decode(cls, data: bytes) -> "Configuration":
        """Return the configuration in `data`.

        Raises:
            Corruption: the bytes are invalid, or of a format that this build does not know.
        """
        try:
            version, *parts = msgpack.unpackb(data, use_list=False)
            if version == FORMAT_WITHOUT_REMOVED:
                parts.append(())
            if version in (FORMAT_WITHOUT_REMOVED, CONFIGURATION_FORMAT_VERSION):
                voters, outgoing, learners, learners_next, auto_leave, members, removed = parts
                records = {member: MemberRecord(*record) for member, *record in members}
                return cls(voters, outgoing, learners, learners_next, auto_leave, records, removed)
        except Exception as error:
            raise Corruption(f"undecodable configuration of {len(data)} bytes") from error
        raise Corruption(f"configuration of format {version}, this build knows {CONFIGURATION_FORMAT_VERSION}")

    @classmethod
    def received(cls, data: bytes) -> "Configuration":
        """Return the configuration that another member has sent.

        Raises:
            PeerFault: the configuration is invalid.
        """
        try:
            configuration = cls.decode(data)
            configuration.check()
        except (Corruption, AssertionError, TypeError) as error:
            raise PeerFault(f"invalid configuration: {error}") from error
        return configuration

    def with_member(self, member: MemberId, record: MemberRecord) -> "Configuration":
        """Return a copy with `record` for `member`; roles do not change."""
        return replace(self, members={**self.members, member: record})

    def enter_joint(
        self,
        voters: tuple[MemberId, ...],
        learners: tuple[MemberId, ...],
        members: dict[MemberId, MemberRecord],
        *,
        auto_leave: bool,
    ) -> "Configuration":
        """Return the joint configuration that leads to `voters` and `learners`.

        A voter that becomes a learner still votes in the outgoing half until the joint configuration ends.
        """
        assert not self.joint, "one change at a time"
        demoted = tuple(member for member in learners if member in self.voters)
        now = tuple(member for member in learners if member not in demoted)
        kept = {**members, **{member: self.members[member] for member in self.voters if member not in members}}
        removed = self.removed_without(kept)
        return Configuration(tuple(sorted(voters)), self.voters, now, demoted, auto_leave, kept, removed)

    def removed_without(self, members: Collection[MemberId]) -> tuple[MemberId, ...]:
        """Return the removed members if only `members` are left."""
        gone = sorted(member for member in self.members if member not in members)
        return tuple(member for member in (*self.removed, *gone) if member not in members)[-REMOVED_REMEMBERED_MAX:]

    def leave_joint(self) -> "Configuration":
        assert self.joint, "only a joint configuration can be left"
        learners = tuple(sorted({*self.learners, *self.learners_next}))
        alive = {*self.voters, *learners}
        members = {member: record for member, record in self.members.items() if member in alive}
        removed = self.removed_without(alive)
        return Configuration(self.voters, (), learners, (), False, members, removed)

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


def founding_configuration(initial_members: tuple[InitialMember, ...]) -> Configuration:
    """Return the first configuration of a cluster; all founding members compute the same bytes."""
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
    return Configuration(tuple(sorted(set(members) - set(learners))), learners=learners, members=members)


class LoggedConfigurations:
    """Configurations with the index at which each came into force, oldest first."""

    def __init__(self, founding: Configuration, mark: LogMark, entries: Sequence[Entry]) -> None:
        """Read the configurations from the mark and the recovered entries."""
        base = Configuration.decode(mark.configuration) if mark.configuration else founding
        self.entries: list[tuple[Index, Configuration]] = [(mark.index, base)]
        self.appended(entries)

    def appended(self, entries: Sequence[Entry]) -> None:
        """Adopt the configurations in `entries`: they are in force before they are committed."""
        for entry in entries:
            if entry.kind == EntryKind.CONFIGURATION:
                self.entries.append((entry.index, Configuration.decode(entry.data)))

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

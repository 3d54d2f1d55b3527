"""Where a cluster is in its source. All members have it, and so does their backup: it has no credential."""

from typing import Any, Final, Literal, Self

from protocol.documents.rpc import Document
from protocol.errors import NodeError
from protocol.feed import Feed, SourceState

FEED_BYTES: Final = 1 << 20
FEED_COMMANDS: Final = 1000
"""A feed ends with the entry that reaches one of these."""


class SourceProblem(NodeError):
    """The source cannot be followed; the text has the remedy."""


class EtcdMember(Document):
    """A member of etcd."""

    id: int
    name: str
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...] = ()
    is_learner: bool = False

    @property
    def title(self) -> str:
        return self.name or f"{self.id:x}"


class Position(Document):
    """The content of `Feed.position`."""

    source: Literal["", "etcd", "backup"] = ""
    """Empty after `actd migrate cancel` or `back`: nothing feeds the cluster."""
    cluster: int = 0
    index: int = 0
    """The last entry of the source that the cluster has."""
    ended_s: int = 0
    """Unix time of the switch or the promotion."""

    learner: int = 0
    members: tuple[EtcdMember, ...] = ()
    version: str = ""
    """That of etcd's cluster, such as 3.5."""
    partial: int = 0
    """The index of a snapshot of which the cluster has the users, and only some of the revisions after `index`."""
    is_bumped: bool = False
    """etcd was once restored with --bump-revision. Its hashes cover a record of that, so only pairs can be compared."""
    equal: tuple[int, int] | None = None
    """The revision and the Unix time of the last equal hash."""
    compared: int = 0
    """The revision of a fence up to which a switch has compared everything."""
    mismatch: str = ""
    is_undecided: bool = False
    """That is with a single store, which can be the wrong one."""
    gone: tuple[str, ...] = ()
    """The members whose silence the operator takes for their end."""
    is_undone: bool = False
    """The last switch was taken back, so no fence is wanted."""
    is_going_back: bool = False

    generation: int = 0
    ends: tuple[tuple[int, int], ...] = ()
    """The generations of the backup with their last entries, when the standby was made or promoted."""
    delay_s: int = 0
    is_paused: bool = False
    crc: int | None = None
    """Of the entry at `index`, with its term and its time."""
    unix_ms: int = 0
    """The last time in the source's log up to `index`."""
    revision: int | None = None
    """The source's at `index`, if a file's name tells it."""

    @classmethod
    def of(cls, state: SourceState) -> Self:
        return cls.model_validate_json(state.position or b"{}")

    def pack(self) -> bytes:
        return self.model_dump_json(exclude_defaults=True).encode()

    @property
    def has_wrong_keys(self) -> bool:
        """Whether `mismatch` is the result of a comparison. Otherwise the copy has only stayed behind."""
        return self.mismatch.startswith("at revision") and not self.is_undecided

    @property
    def others(self) -> list[EtcdMember]:
        """The members of etcd without the feeder."""
        return [each for each in self.members if each.id != self.learner]


def feed_after(state: SourceState, changes: dict[str, Any], **fields: Any) -> Feed:
    """Return the feed that follows `state`, with these `changes` of the position and these `fields` of its own."""
    position = Position.of(state).model_copy(update=changes)
    differs = bool(position.mismatch) and not position.is_undecided
    return Feed(number=state.number, position=position.pack(), differs=differs, **fields)

"""The command by which a cluster follows a source, and the state that it leaves (docs/decisions/0060).

A feed names the number of feeds before it, and is refused otherwise. So any number of feeders and commands can propose
at once, or again after a crash, and each entry of the source is applied once.
"""

from typing import Annotated, Literal, Self

import msgpack
from pydantic import BaseModel, ConfigDict, Field

from protocol.errors import Corruption
from protocol.types import Count

_Signed = Annotated[int, Field(ge=-(2**63), lt=2**63)]
_Unsigned = Annotated[int, Field(ge=0, lt=2**64)]


class _Packed(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid")

    def pack(self) -> bytes:
        return bytes(msgpack.packb(self.model_dump(exclude_defaults=True)))

    @classmethod
    def unpack(cls, data: bytes) -> Self:
        """Return what `pack` has encoded, or raise `Corruption`."""
        try:
            return cls.model_validate(msgpack.unpackb(data))
        except (ValueError, TypeError, msgpack.UnpackException) as error:
            raise Corruption(f"undecodable {cls.__name__} of {len(data)} bytes") from error


class SourceEntry(_Packed):
    """An entry of the source's log: commands as kind and body, or expired leases with the index of their grant."""

    index: Count
    commands: list[tuple[int, bytes]] = []
    origin: tuple[_Unsigned, _Unsigned, _Unsigned] | None = None
    """The `Origin` of a batch that the source's log can repeat."""
    expired: list[tuple[_Signed, Count]] = []


class Tables(_Packed):
    """What has no history in a snapshot of the source, so that no commands lead to it."""

    leases: list[tuple[_Signed, _Signed]] | None
    """Each id with its time to live in seconds. None leaves them as they are."""
    users: dict[str, bytes]
    roles: dict[str, bytes]
    is_auth_enabled: bool
    auth_revision: Count


class Feed(_Packed):
    """The body of a FEED command."""

    number: Count
    position: bytes
    """Where the source is after it. The store keeps this for the feeder, and does not read it."""
    action: Literal["continue", "begin", "end", "part"] = "continue"
    """A `part` does not count as a feed. A restore makes those, to stop between two entries."""
    differs: bool = False
    """The store is known to differ from its source, so it refuses reads of keys while it follows."""
    entries: list[SourceEntry] = []
    tables: Tables | None = None
    is_timely: bool = False
    """The source has just applied these entries. Otherwise their revisions get no time."""
    timely_until_ms: Count = 0
    """If it is given, that holds only if the feed enters the log by this time of day."""
    skip_to: Count = 0
    """With `end`: the revision at which to go on, with all before it compacted, because the source can have more."""


class SourceState(_Packed):
    """The response to a feed, and to `ReadKind.SOURCE`."""

    is_following: bool = False
    differs: bool = False
    number: Count = 0
    position: bytes = b""
    revision: int = 0
    compacted: int = 0
    alarms: list[tuple[int, int]] = []
    """Those of the source, as kind and member."""

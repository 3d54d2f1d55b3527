"""Membership changes and descriptions of members, as gateway, raft and peers exchange them."""

from enum import IntEnum
from typing import NamedTuple

from protocol.types import MemberId


class ChangeKind(IntEnum):
    """What a `MemberChange` does. The numbers travel between members and are never reused."""

    ADD = 1
    REMOVE = 2
    UPDATE = 3
    PROMOTE = 4
    PUBLISH = 5
    """A member publishes its name and client URLs. Clients cannot request this."""
    HOLD_VERSION = 20
    """Keeps the cluster version from rising, until `RESUME_VERSION`. `member` is the one that asks."""
    RESUME_VERSION = 21
    MARK_SPARE = 22
    """Lets a learner take the place of a dead voter (`raft.spares`), until `UNMARK_SPARE`."""
    UNMARK_SPARE = 23
    ALLOW_REPAIR = 24
    """Lets the repair of a member go on that waits for a person (`actors.raft.lost_disks`)."""


class MemberChange(NamedTuple):
    """One change of the membership. Fields that its kind does not use are empty."""

    kind: int
    member: MemberId
    peer_urls: tuple[str, ...] = ()
    is_learner: bool = False
    name: str = ""
    client_urls: tuple[str, ...] = ()


class MemberView(NamedTuple):
    """One member as in `MemberList`."""

    member: MemberId
    name: str
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    is_learner: bool

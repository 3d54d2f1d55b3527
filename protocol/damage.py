"""What can be wrong with a member's data, and the story of its repair (docs/repair.md)."""

from enum import StrEnum
from typing import Final, NamedTuple

from protocol.entries import validated_by_position
from protocol.errors import StartRefused
from protocol.timeline import TimelineId
from protocol.types import MemberId


class Damage(StrEnum):
    """Why a member cannot go on with its data. After any but `STORE` and `DIFFERS` it needs a new identity."""

    STORE = "store"
    """The store is unreadable, or older than the log. The log is whole."""
    LOG = "log"
    """The log or the identity file is unreadable, or a part of it is missing."""
    EMPTY = "empty"
    """The directory has no data, and the cluster knows the member with another one."""
    OUTDATED = "outdated"
    """The leader knows of promises that the log does not have."""
    DIFFERS = "differs"
    """The store's hash is not that of the other witnesses, or its tables contradict each other."""
    REMOVED = "removed"
    """The cluster has gone on without this identity, and lets the machine return."""


LOST_DISK: Final = (Damage.EMPTY, Damage.OUTDATED, Damage.LOG)
"""What a member can find below a mount point. An older log looks as if it had lost its end."""


@validated_by_position
class Departure(NamedTuple):
    """Where a member goes that gives up its timeline or its id, and what only it has."""

    timeline: TimelineId
    peer_urls: tuple[str, ...]
    unshared_after: int | None
    """As in `Damaged`."""
    awaits_add: bool = False
    """That cluster has no place for it, and so does not answer before an operator has added it."""


def outlasts_restart(damage: Damage, departure: Departure | None, own: TimelineId) -> bool:
    """Return whether the directory notes the cause of a halt, so that its next start goes on with the repair.

    Each start finds a damaged log itself, and decides anew whether to leave its timeline `own`, or writes of its own.
    """
    is_choice = departure is not None and (departure.timeline != own or departure.unshared_after is not None)
    return damage is Damage.OUTDATED or (damage is not Damage.LOG and not is_choice)


class Damaged(StartRefused):
    """The node cannot start with its data, but the other members could repair it."""

    def __init__(self, damage: Damage, reason: str, unshared_after: int | None = None) -> None:
        """`unshared_after`: the log's writes after this index may be acknowledged, and the cluster lacks them."""
        super().__init__(reason)
        self.damage = damage
        self.unshared_after = unshared_after


def removed_member(member: MemberId) -> str:
    """Return why a removed member is not repaired. The node recognizes this text, which release 0.3 sends too."""
    return f"member {member:x} was removed from the cluster. Add it again (`actdctl member add`)"


def empty_directory(member: MemberId) -> str:
    """Return why a member that has run before cannot start without data."""
    return (
        f"member {member:x} has already been bootstrapped: the cluster knows it with another data directory, and this "
        "one is empty"
    )


class StoreDamage(NamedTuple):
    """What is wrong with a member's store."""

    cause: Damage
    reason: str
    is_usable: bool
    """Only some reads fail, and entries are applied. Otherwise the store is closed."""
    may_repair: bool
    """Repairs are on, and their limit is not reached."""


class RepairStory(NamedTuple):
    """One repair of a node."""

    unix_s: int
    damage: str
    reason: str
    replaced: int
    """The member id that the node has given up; 0 if it has kept its id."""
    kept: str
    """The folder in the data directory with the old data; empty if there was none."""

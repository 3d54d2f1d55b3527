"""The rule that a second lost disk within an hour waits for a person (docs/repair.md, decision 41).

One lost disk is an accident. Several are usually a mistake that a rollout repeats on every machine, such as a volume
that is not mounted, and each repair would hide it. The member table has the state (`MemberRecord.has_lost_disk`,
`is_held`, `is_allowed`), so it survives elections and restarts.

No wall clock is read, because one that is wrong or is set could end the hour early. Each member measures the hour on
its own monotonic clock, from when it has seen the mark, and the leader's measurement counts.

Invariants: a restart can only make the hour longer; time alone never ends a hold; a hold and a permission end when the
member answers again, so neither applies to a later loss.
"""

from typing import Final, Literal

from protocol.damage import LOST_DISK, Damage
from protocol.messages.peer import RepairRequest
from protocol.types import MemberId, Millis
from protocol.versions import V0_4
from raft import membership
from raft.configuration import Configuration
from raft.core import Raft
from raft.settings import REPAIR_WINDOW_S

DiskVerdict = Literal["exempt", "count", "hold"]
"""`exempt`: repair. `count`: repair, and note the lost disk. `hold`: wait for a person."""
WINDOW_MS: Final = REPAIR_WINDOW_S * 1000


def disk_verdict(
    configuration: Configuration, member: MemberId, request: RepairRequest, *, is_disposable: bool
) -> DiskVerdict:
    """Return what the rule says about a repair of `member`. `is_disposable` is the setting `disposable_disks`.

    Only voters count, and spares, because a voter that waits becomes one, and another takes its place. No quorum rests
    on a learner, and an operator has asked for the return of an awaited member.
    But a recovery at another address holds all of those, because it can be a drill; and so does one
    beside which the old timeline has served.
    """
    damage = request.damage
    is_predecessor = damage == Damage.REMOVED.value and request.member in configuration.returning
    is_lost = damage in LOST_DISK or is_predecessor
    if damage in LOST_DISK and member in configuration.returning and member in configuration.held():
        return "hold"
    own = configuration.members.get(member)
    if not is_lost or is_disposable or own is None or not (configuration.is_voter(member) or own.spare or own.is_held):
        return "exempt"
    if configuration.version < V0_4:
        return "exempt"  # the table cannot store the mark
    others = [record for other, record in configuration.members.items() if other != member]
    is_second = own.is_held or any(record.has_lost_disk or record.is_held for record in others)
    return "hold" if is_second and not own.is_allowed else "count"


class LostDisks:
    """Ends the marks in the member table when their time is over."""

    def __init__(self) -> None:
        self._since: dict[MemberId, Millis] = {}
        """Since when this process has known that a member with a lost disk has caught up."""

    def wake(self, core: Raft, now: Millis) -> None:
        members = core.configuration.members
        marked = [member for member, record in members.items() if record.has_lost_disk and not record.auto_promote]
        self._since = {member: self._since.get(member, now) for member in marked}
        if not core.changes.is_idle():
            return
        for member, record in members.items():
            if record.is_held and membership.is_active(core, member):
                membership.update_member(core, member, record._replace(is_held=False, is_allowed=False))
                return
            if now - self._since.get(member, now) >= WINDOW_MS:
                membership.update_member(core, member, record._replace(has_lost_disk=False))
                return

"""What a member does when members of its timeline know more about it than its own disk does.

A member that has forgotten votes or entries must not vote: it could help to elect a leader without committed entries.
So it halts for a repair if its directory is empty or an older copy.
"""

from actors.runtime.effects import Halt
from protocol.damage import Damage
from protocol.errors import EntriesLost
from protocol.types import MemberId
from raft.core import Raft


def empty_directory(member: MemberId) -> str:
    """Return why a member that has run before cannot start without data."""
    return (
        f"member {member:x} has already been bootstrapped: the cluster knows it with another data directory, and this "
        "one is empty"
    )


def halt_for_loss(core: Raft, lost: EntriesLost | None = None) -> Halt:
    """Return the halt of a member with an empty log that has run before, or whose own leader has shown the loss.

    It halts at once: the leader may be the only member that knows, and may fail in the next moment.
    """
    if core.log.last.index == 0:
        return Halt(empty_directory(core.member), failed=True, fatal=True, damage=Damage.EMPTY)
    reason = f"member {core.member:x} runs on an older copy of its data directory: {lost}"
    return Halt(reason, failed=True, fatal=True, damage=Damage.OUTDATED)

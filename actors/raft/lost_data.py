"""What a member does when other members know more about it than its own disk does.

A member that has forgotten votes or entries must not vote: it could help to elect a leader without committed entries.
So it halts for a repair if its directory is empty or an older copy. If it has data that the others do not know, two
clusters exist. Both go on and report it, because only the operator knows whose data counts.
"""

from typing import Final

from actors.links.peers import PEER_WARNING_INTERVAL_MS
from actors.raft.effects import ActorEffects
from actors.runtime.effects import Halt, Log
from protocol.damage import Damage
from protocol.errors import EntriesLost
from protocol.types import MemberId, Millis
from raft.core import Raft

TWO_CLUSTERS: Final = (
    "two clusters with different data use the same member ids: members without data were started while those with the "
    "data were not reachable. Compare both (`actd inspect db DATA_DIR`), stop the one whose data you do not want, and "
    "continue as docs/operations.md says under 'Two clusters'"
)


def empty_directory(member: MemberId) -> str:
    """Return why a member that has run before cannot start without data."""
    return (
        f"member {member:x} has already been bootstrapped: the cluster knows it with another data directory, and this "
        "one is empty"
    )


class LostData:
    """Halts this member if it has lost data, and reports a second cluster."""

    def __init__(self, actor: ActorEffects) -> None:
        self._actor = actor
        self._reported_at: Millis | None = None

    def on_known_with_other_directory(self, core: Raft, sender: MemberId, now: Millis) -> None:
        """Handle the news that the log of `sender` binds this member to another data directory."""
        if core.log.last.index > 0:
            self.report_two_clusters(sender, now)
        else:
            self._halt(Damage.EMPTY, empty_directory(core.member))

    def on_entries_lost(self, core: Raft, lost: EntriesLost) -> None:
        """Halt at once: the leader may be the only member that knows, and may fail in the next moment."""
        if core.log.last.index == 0:
            self._halt(Damage.EMPTY, empty_directory(core.member))
        else:
            self._halt(Damage.OUTDATED, f"member {core.member:x} runs on an older copy of its data directory: {lost}")

    def report_two_clusters(self, sender: MemberId, now: Millis) -> None:
        """Count and log a message from a member of another cluster with this cluster's id."""
        self._actor.metrics.count("actd_peer_two_clusters_total")
        if self._reported_at is None or now - self._reported_at >= PEER_WARNING_INTERVAL_MS:
            self._reported_at = now
            self._actor.emit(Log("error", "two_clusters", {"peer": f"{sender:x}", "reason": TWO_CLUSTERS}))

    def _halt(self, damage: Damage, reason: str) -> None:
        self._actor.halt(Halt(reason, failed=True, fatal=True, damage=damage))

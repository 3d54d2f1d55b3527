"""Whether this node is fit to lead: a leader also needs a working gateway, applier and WAL actor.

The supervisor reports actors without progress. While one is stalled, a leader transfers its leadership, and a follower
campaigns only if no other member does. An applier that works on a long entry makes progress: the next leader would have
to apply the same entry.
"""

from actors.raft.actor_effects import ActorEffects
from protocol.messages.actor_lifecycle import ActorStalled
from protocol.types import NO_MEMBER, Millis
from raft.core import Raft

RETRY_ELECTION_TIMEOUTS = 5
"""Election timeouts between transfer attempts: if every node is slow, leadership must not move all the time."""
WATCHED_ACTORS = ("gateway", "applier", "wal")


class NodeHealth:
    """The stalled actors of this node."""

    def __init__(self, actor: ActorEffects) -> None:
        self._actor = actor
        self._stalled: dict[str, bool] = {}
        self._retry_at: Millis | None = None

    @property
    def avoids_leadership(self) -> bool:
        """Whether another node should lead."""
        return any(self._stalled.values())

    def on_stalled(self, message: ActorStalled, core: Raft | None, now: Millis) -> None:
        """Note that another actor of this node is stalled, or makes progress again."""
        if message.actor not in WATCHED_ACTORS:
            return
        self._stalled[message.actor] = message.stalled
        if core is None:
            return
        core.elections.avoids_leadership = self.avoids_leadership
        if message.stalled:
            self._transfer_leadership(core, now, message.actor)

    def wake(self, core: Raft, now: Millis) -> None:
        """Transfer leadership while an actor is stalled."""
        if core.leading is not None and self.avoids_leadership:
            self._transfer_leadership(core, now, next(name for name in WATCHED_ACTORS if self._stalled.get(name)))

    def _transfer_leadership(self, core: Raft, now: Millis, stalled_actor: str) -> None:
        if core.leading is None or core.transfer.target != NO_MEMBER:
            return
        if self._retry_at is not None and now < self._retry_at:
            return
        self._retry_at = Millis(now + RETRY_ELECTION_TIMEOUTS * core.config.election_timeout_ms)
        if core.transfer.start_to_best():
            self._actor.log("stalled_leader_transfers", {"stalled": stalled_actor})

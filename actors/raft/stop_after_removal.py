"""When a node stops because its member was removed from the cluster.

It stops only if its own log has the removal, or if its leader or a majority of the other known voters confirm it.
"""

from actors.raft.actor_effects import ActorEffects
from actors.runtime.effects import Halt
from protocol.types import NO_STORE, MemberId, Millis
from raft.core import Raft
from raft.quorum_arithmetic import majority


class OwnRemoval:
    """What this member knows about its removal."""

    def __init__(self, actor: ActorEffects) -> None:
        self._actor = actor
        self.stop_at: Millis | None = None
        """When this node stops because it was removed."""
        self._removal_reason = ""
        """How this node knows that it was removed."""
        self._removal_confirmed: set[MemberId] = set()
        """Members that confirm the removal of this one."""

    def on_confirmed(self, core: Raft, sender: MemberId, now: Millis) -> None:
        """Note that `sender` refuses this member as removed; stop if that is enough, otherwise ask the others."""
        new = sender not in self._removal_confirmed
        self._removal_confirmed.add(sender)
        others = [voter for voter in core.configuration.all_voters() if voter != core.member]
        confirmed = len(self._removal_confirmed.intersection(others))
        record = core.configuration.members.get(sender)
        if sender == core.leader and record is not None and record.store != NO_STORE:
            self.stop_after_removal(core, now, "its leader confirms it")
        elif confirmed >= majority(len(others)):
            self.stop_after_removal(core, now, f"{confirmed} of {len(others)} other voters confirm it")
        elif new:
            core.elections.ask_whether_removed()

    def stop_after_removal(self, core: Raft, now: Millis, reason: str) -> None:
        """Stop this member; `reason` tells the operator how the removal is known.

        It waits an election timeout if a client may wait here for the response to the removal.
        """
        if self.stop_at is None:
            self._actor.log("removed_from_cluster", {"member": f"{core.member:x}", "reason": reason})
            changes = core.changes
            has_requests = changes.pending or changes.answered or changes.refused
            is_awaited = has_requests or core.member in core.configuration.removed
            self.stop_at = Millis(now + core.config.election_timeout_ms) if is_awaited else now
            self._removal_reason = reason

    def wake(self, core: Raft, now: Millis) -> None:
        """Halt the actor if `stop_at` has passed."""
        if self.stop_at is None or now < self.stop_at:
            return
        reason = (
            f"member {core.member:x} was removed from the cluster: {self._removal_reason}. To bring this machine back, "
            "add it as a new member (`etcdctl member add`) and start it with a new data directory"
        )
        self._actor.halt(Halt(reason, fatal=True))

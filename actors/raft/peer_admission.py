"""Which peer messages the raft actor accepts, and which senders learn that they are refused.

On a port without TLS anyone can put any member id into a packet. But outsiders do not know the id of a member's data
directory: 62 random bits, which only the log and packets between members contain. Hence the rules:

* A member is accepted if it sends from the data directory that the log binds it to.
* A sender that is not in this log may still be the leader, because this member was down when the sender was added
  (thesis, section 4.1). It must first send a `ClusterDescription` with the id of *this* member's data directory: a
  leader or candidate has the log with that id. Other messages of unknown senders are dropped.
* A member that is not bound to a directory yet has only its id, which every member list shows. So its requests are
  dropped, and as a leader it must introduce itself like an unknown one. The leader binds it when it replies.
* A removed member gets `PeerRefused` when its removal is committed, and its messages are dropped.

Invariant: a refused message changes nothing except this object, whose size is bounded.
"""

from typing import Final

from actors.links.peer_listener import PEER_WARNING_INTERVAL_MS
from actors.raft.actor_effects import ActorEffects
from actors.raft.lost_data import LostData
from actors.raft.peer_addresses import PeerAddresses
from actors.raft.stop_after_removal import OwnRemoval
from actors.runtime.actor_interface import Source
from actors.runtime.effects import Log, SendPeer, UpdatePeers
from protocol import codec
from protocol.errors import PeerFault
from protocol.message import Message
from protocol.messages import peer
from protocol.types import NO_MEMBER, NO_STORE, MemberId, Millis, StoreId
from protocol.urls import connect_urls
from raft.core import Raft
from raft.membership import configuration_changes
from raft.membership.configuration import MemberRecord

REMOVAL_INTERVAL_MS: Final = 1000
"""Minimum time between refusals to a removed member; shorter, because the member waits for them."""
REASON_CHARS_MAX: Final = 500
"""Limit of the logged part of another member's refusal."""
_REQUESTS: Final = (peer.ForwardProposal, peer.ProbeProposal, peer.ForwardLeaseRequests, peer.ForwardMemberChange)
"""The kinds with which a member acts in the name of users."""
_OF_LEADERS: Final = (peer.AppendEntries, peer.Heartbeat, peer.OfferSnapshot)


class PeerAdmission:
    """The senders that this member accepts or has refused."""

    def __init__(self, actor: ActorEffects, addresses: PeerAddresses, removal: OwnRemoval, lost_data: LostData) -> None:
        self._actor = actor
        self._lost_data = lost_data
        self._addresses = addresses
        self._removal = removal
        self._introduced: set[MemberId] = set()
        """Accepted members that this log does not contain, or does not bind to a directory, yet."""
        self._reported_at: dict[tuple[str, MemberId], Millis] = {}

    # --- accepted senders ---------------------------------------------------------------------------

    def is_known_member(self, core: Raft, member: MemberId, store: StoreId) -> bool:
        """Whether `member` belongs to the cluster, as far as this member knows, and uses the data directory `store`."""
        if member in configuration_changes.committed_configuration(core).removed:
            return False
        record = _record(core, member)
        return member in self._introduced if record is None else record.store in (NO_STORE, store)

    def admits(self, core: Raft, message: Message, source: Source, now: Millis) -> bool:
        """Whether to process a message; a refused sender may get the reason."""
        member = source.member
        if member in configuration_changes.committed_configuration(core).removed:
            self._tell_removed(core, member, message, now)
            return False
        record = _record(core, member)
        can_bind = self._actor.identity.store != NO_STORE  # the nodes of scenario tests have no directories
        if can_bind and (record is None or record.store == NO_STORE) and isinstance(message, _REQUESTS):
            self._actor.metrics.count("actd_peer_refused_total")
            return False
        if record is None:
            return member in self._introduced or self._introduces(core, member, message, now)
        if record.store == NO_STORE:
            return self._admits_unbound(core, message, source, now)
        if record.store == source.store:
            return True
        self._refuse_store(member, source.store, now)
        if isinstance(message, peer.Heartbeat) or (isinstance(message, peer.RequestVote) and message.last.index > 0):
            self._lost_data.report_two_clusters(member, now)
        return False

    def _admits_unbound(self, core: Raft, message: Message, source: Source, now: Millis) -> bool:
        member = source.member
        if isinstance(message, peer.HeartbeatReply | peer.AppendEntriesReply):
            can_bind = message.term == core.term and source.store != NO_STORE
            # The leader comes first: a member that is bound refuses a leader that is not.
            is_next = not configuration_changes.should_bind_store(core, core.member)
            if can_bind and is_next and configuration_changes.should_bind_store(core, member):
                configuration_changes.bind_store(core, member, source.store)
        elif isinstance(message, peer.ClusterDescription) and message.store == self._actor.identity.store:
            self._introduced.add(member)
        elif isinstance(message, _OF_LEADERS) and member not in self._introduced and _is_bound(core):
            return self._introduces(core, member, message, now)
        return True

    def _introduces(self, core: Raft, member: MemberId, message: Message, now: Millis) -> bool:
        """Whether an unknown sender proves with this message that it has the cluster's log."""
        if isinstance(message, peer.ClusterDescription) and self._is_own_store(core, message.store):
            known = core.configuration.members
            self._introduced = {view.member for view in message.members if view.member not in known}
            self._addresses.on_introduced(core, message.members)
            self._actor.log("peer_introduced", {"peer": f"{member:x}"})
            return member in self._introduced
        self._actor.metrics.count("actd_peer_refused_total")
        if self._may_report("unknown", NO_MEMBER, now):
            self._actor.emit(Log("warning", "peer_unknown", {"peer": f"{member:x}", "kind": message.kind}))
        return False

    def _is_own_store(self, core: Raft, store: StoreId) -> bool:
        """Whether `store` is our data directory, or NO_STORE while no committed entry binds us to one."""
        return store == self._actor.identity.store or (store == NO_STORE and not _is_bound(core))

    def _refuse_store(self, member: MemberId, store: StoreId, now: Millis) -> None:
        self._actor.metrics.count("actd_peer_refused_total")
        if self._may_report("store", member, now):
            reason = (
                f"member {member:x} is bound to another data directory than {store:x}. If that was wiped or replaced, "
                "remove the member and add it again, so that it gets a new id; otherwise another process uses its id"
            )
            self._actor.emit(Log("warning", "peer_refused", {"peer": f"{member:x}", "reason": reason}))
            self._actor.emit(SendPeer(member, codec.encode(peer.PeerRefused(reason=reason, store=store))))

    # --- removed members ----------------------------------------------------------------------------

    def _tell_removed(self, core: Raft, member: MemberId, message: Message, now: Millis) -> None:
        # `ConfirmMembership` has an interval of its own, because it contains the address for the reply.
        peer_urls = message.peer_urls if isinstance(message, peer.ConfirmMembership) else ()
        if not self._may_report("removed, asked" if peer_urls else "removed", member, now, REMOVAL_INTERVAL_MS):
            return
        if urls := connect_urls(peer_urls):
            # The member table has no address of a removed member any more.
            self._actor.emit(UpdatePeers({**self._addresses.addresses(core), member: urls}))
        self._send_removal(member)

    def tell_leaving_members(self, core: Raft) -> None:
        """Send the notice to members whose removal is committed now, and close their links."""
        leaving, removed = self._addresses.leaving, configuration_changes.committed_configuration(core).removed
        for member in list(leaving):
            if member in removed and member != core.member:
                self._send_removal(member)
            if member in removed or member not in core.configuration.removed:
                del leaving[member]
                self._addresses.update_peers(core)

    def _send_removal(self, member: MemberId) -> None:
        refused = peer.PeerRefused(reason=f"member {member:x} was removed from this cluster", removed=True)
        self._actor.emit(SendPeer(member, codec.encode(refused)))

    def on_refused(self, core: Raft, sender: MemberId, refused: peer.PeerRefused, now: Millis) -> None:
        """Log why another member refuses this one; stop this member if it was removed."""
        if refused.store not in (NO_STORE, self._actor.identity.store):
            return
        if self._may_report("refused", sender, now):
            fields: dict[str, object] = {"peer": f"{sender:x}", "reason": refused.reason[:REASON_CHARS_MAX]}
            self._actor.emit(Log("error", "refused_by_peer", fields))
        if refused.store != NO_STORE:
            self._lost_data.on_known_with_other_directory(core, sender, now)
        if refused.removed:
            self._removal.on_confirmed(core, sender, now)

    # --- invalid messages ---------------------------------------------------------------------------

    def on_fault(self, member: MemberId, fault: PeerFault, now: Millis) -> None:
        """Count and log an invalid message, which was dropped."""
        self._actor.metrics.count("actd_peer_faults_total")
        if self._may_report("fault", member, now):
            fields: dict[str, object] = {"peer": f"{member:x}", "reason": str(fault)[:REASON_CHARS_MAX]}
            self._actor.emit(Log("warning", "peer_fault", fields))

    def _may_report(
        self, topic: str, member: MemberId, now: Millis, interval_ms: int = PEER_WARNING_INTERVAL_MS
    ) -> bool:
        """Whether enough time has passed since the last report on `topic`. Unknown members share `NO_MEMBER`."""
        reported_at = self._reported_at.get((topic, member))
        if reported_at is not None and now - reported_at < interval_ms:
            return False
        self._reported_at[topic, member] = now
        return True


def _is_bound(core: Raft) -> bool:
    """Whether a committed entry binds this member to its data directory: every later leader knows it."""
    own = configuration_changes.committed_configuration(core).members.get(core.member)
    return own is not None and own.store != NO_STORE


def _record(core: Raft, member: MemberId) -> MemberRecord | None:
    """Return the log's latest record of `member`, also while its removal is not committed."""
    for _, configuration in reversed(core.configurations.entries):
        record = configuration.members.get(member)
        if record is not None:
            return record
    return None

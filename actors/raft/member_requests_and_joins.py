"""Membership in the raft actor: requests of the gateway, joining nodes, peer addresses, and this member's removal.

A node publishes its name and client URLs when there is a leader and the member table differs.
`raft.membership.membership_rules` has the rules for changes, `actors.raft.peer_admission` those for peers. Invariant:
every `ChangeMembers` and `ListMembers` of a gateway is answered once, unless the gateway restarts.
"""

from collections.abc import Iterable
from typing import Final

from actors.raft.actor_effects import ActorEffects
from actors.runtime.effects import Halt, Send, SendPeer, UpdatePeers
from protocol import codec
from protocol.errors import ErrorCode
from protocol.gateway_numbers import sender_of
from protocol.message import Message
from protocol.messages import gateway_raft, membership, peer, raft_wal
from protocol.messages.membership import ChangeKind, MemberChange, MemberView
from protocol.types import NO_MEMBER, MemberId, Millis
from protocol.urls import connect_url
from raft.core import Raft
from raft.membership import configuration_changes
from raft.membership.configuration import Configuration

JOIN_ANSWER_INTERVAL_MS: Final = 100
"""Minimum time between answers to one joining node: anyone can send such requests."""
OWN_BATCH_NUMBER: Final = -1
"""The batch number of this node's own requests; a gateway's numbers are positive."""


class MembershipRequests:
    """The state of this node's membership requests, addresses and removal."""

    def __init__(self, actor: ActorEffects) -> None:
        self._actor = actor
        self._publishing = False
        self._publish_at: Millis | None = None
        """When to publish again after a refusal."""
        self.stop_at: Millis | None = None
        """When this node stops because it was removed."""
        self._removal_reason = ""
        """How this node knows that it was removed."""
        self._join_answered_at: dict[MemberId, Millis] = {}
        self._describe_at = Millis(0)
        """When this member next sends `ClusterDescription` to silent members, unless it follows a leader."""
        self._described: dict[MemberId, str] = {}
        """Addresses that other members have sent, for members whose address is not in this log."""
        initial_members = actor.identity.initial_members
        self._dialled: dict[MemberId, str | None] = {
            initial_member.member: connect_url(initial_member.peer_urls) for initial_member in initial_members
        }
        self._known: Configuration | None = None

    @property
    def deadline(self) -> Millis | None:
        """Return when `wake` has something to do."""
        if self._publish_at is None or self.stop_at is None:
            return self.stop_at if self._publish_at is None else self._publish_at
        return min(self._publish_at, self.stop_at)

    def end_turn(self, core: Raft) -> None:
        """Update the links if the configuration has changed; called before messages are sent under it."""
        if core.configuration is not self._known:
            members = core.configuration.members
            self._described = {member: url for member, url in self._described.items() if member not in members}
            self.update_peers(core)

    # --- peer addresses -----------------------------------------------------------------------------

    def update_peers(self, core: Raft) -> None:
        """Connect this actor and the WAL actor to the current peer addresses."""
        self._known = core.configuration
        peers = self.addresses(core)
        if peers != self._dialled:
            self._dialled = {**peers}
            self._actor.emit(UpdatePeers(peers))
            self._actor.emit(Send("wal", raft_wal.PeersChanged(peers=tuple(peers.items()))))

    def addresses(self, core: Raft) -> dict[MemberId, str]:
        """Return the URL of each member."""
        members = core.configuration.members
        urls = {member: connect_url(record.peer_urls) for member, record in sorted(members.items())}
        return {member: url for member, url in urls.items() if url is not None} | self._described

    def _describe(self, core: Raft, now: Millis) -> None:
        """Send the member list with all addresses to members that do not reply.

        A member that was down during changes, or has just joined, does not know the new members. It would ignore them
        (see `actors.raft.peer_admission`) and reply to old addresses. Its vote may be needed.
        """
        self._describe_at = Millis(now + core.config.election_timeout_ms)
        since = Millis(now - core.config.election_timeout_ms)
        views = core.configuration.views()
        for member, record in sorted(core.configuration.members.items()):
            progress = core.leading.progress.get(member) if core.leading is not None else None
            if member != core.member and (progress is None or not progress.replied_since(since)):
                described = peer.ClusterDescription(members=views, refusal="", store=record.store)
                self._actor.emit(SendPeer(member, codec.encode(described)))

    def on_described(self, core: Raft, sender: MemberId, described: peer.ClusterDescription) -> None:
        """Use the leader's member addresses until the log has newer ones."""
        if sender == core.leader and core.leading is None:
            self._described = {}
            self._add_peer_urls(core, described.members)

    def on_introduced(self, core: Raft, members: Iterable[MemberView]) -> None:
        """Use the addresses of members that are not in this log."""
        self._add_peer_urls(core, [view for view in members if view.member not in core.configuration.members])

    def _add_peer_urls(self, core: Raft, members: Iterable[MemberView]) -> None:
        urls = {view.member: connect_url(view.peer_urls) for view in members}
        self._described |= {member: url for member, url in urls.items() if url is not None}
        self.update_peers(core)

    def address_of(self, core: Raft, member: MemberId) -> dict[str, object]:
        """Return the `peer_url` argument for a helper that connects to `member`; empty if the address is unknown."""
        url = self.addresses(core).get(member)
        return {} if url is None else {"peer_url": url}

    def on_join_request(self, core: Raft, request: peer.JoinRequest) -> None:
        """Tell a joining node its member id; the answer goes to the peer URLs in the member table.

        Only the committed table is used: a node keeps its id even if the change that added it is rolled back.
        """
        configuration = configuration_changes.committed_configuration(core)
        for member, record in sorted(configuration.members.items()):
            if set(record.peer_urls) != set(request.peer_urls):
                continue
            if core.now < self._join_answered_at.get(member, core.now):
                continue
            self._join_answered_at[member] = Millis(core.now + JOIN_ANSWER_INTERVAL_MS)
            refusal = ""
            if record.store:
                refusal = (
                    f"member {member:x} at {', '.join(record.peer_urls)} has had a data directory, and this is empty: "
                    f"bring the old one back, or remove the member (`etcdctl member remove {member:x}`) and add it anew"
                )
            described = peer.ClusterDescription(members=configuration.views(), refusal=refusal)
            self._actor.emit(SendPeer(member, codec.encode(described), actor="joiner"))

    # --- removal of this member ---------------------------------------------------------------------

    def stop_after_removal(self, core: Raft, now: Millis, reason: str) -> None:
        """Stop this member after an election timeout; `reason` tells the operator how the removal is known."""
        if self.stop_at is None:
            self._actor.log("removed_from_cluster", {"member": f"{core.member:x}", "reason": reason})
            self.stop_at = Millis(now + core.config.election_timeout_ms)
            self._removal_reason = reason

    def _stop(self, core: Raft) -> None:
        reason = (
            f"member {core.member:x} was removed from the cluster: {self._removal_reason}. To bring this machine back, "
            "add it as a new member (`etcdctl member add`) and start it with a new data directory"
        )
        self._actor.halt(Halt(reason, fatal=True))

    # --- requests of the gateway --------------------------------------------------------------------

    def on_local(self, core: Raft, message: Message, now: Millis) -> bool:
        """Process a membership request of the gateway; return False for other messages."""
        if isinstance(message, peer.JoinRequest):
            self.on_join_request(core, message)
        elif isinstance(message, gateway_raft.ChangeMembers):
            core.request_membership_change(message.batch_number, message.change, now)
        elif isinstance(message, gateway_raft.ListMembers):
            members = configuration_changes.committed_configuration(core).views()
            self._answer(message.batch_number, ErrorCode.OK, members)
        else:
            return False
        return True

    def refuse(self, message: Message) -> None:
        """Refuse a membership request before the core runs."""
        if isinstance(message, gateway_raft.ChangeMembers | gateway_raft.ListMembers):
            self._answer(message.batch_number, ErrorCode.NO_LEADER, ())

    def _answer(self, batch_number: int, code: int, members: tuple[membership.MemberView, ...]) -> None:
        answered = gateway_raft.MembersAnswered(batch_number=batch_number, code=code, members=members)
        self._actor.emit(Send(sender_of(batch_number), answered))

    def send_answers(self, core: Raft, now: Millis) -> None:
        """Send the answers of the core to the gateway."""
        for answer in core.changes.take_answers():
            if answer.batch_number != OWN_BATCH_NUMBER:
                self._answer(answer.batch_number, answer.code, answer.members)
                continue
            self._publishing = False
            if answer.code:
                self._publish_at = Millis(now + core.config.election_timeout_ms)

    def wake(self, core: Raft, now: Millis) -> None:
        """Publish again after a refusal, stop a removed member, and describe the cluster to silent members."""
        if self._publish_at is not None and now >= self._publish_at:
            self._publish_at = None
            self.publish(core, now)
        if self.stop_at is not None and now >= self.stop_at:
            self._stop(core)
        if core.leader not in (NO_MEMBER, core.member):
            self._describe_at = Millis(now + core.config.election_timeout_ms)
        elif now >= self._describe_at:
            self._describe(core, now)

    def publish(self, core: Raft, now: Millis) -> None:
        """Request a change of the member table if this node's name or client URLs differ from it."""
        identity = self._actor.identity
        record = core.configuration.members.get(core.member)
        wanted = (identity.name, identity.client_urls)
        if self._publishing or record is None or not identity.client_urls or core.leader == NO_MEMBER:
            return
        if (record.name, record.client_urls) == wanted:
            return
        self._publishing = True
        change = MemberChange(ChangeKind.PUBLISH, core.member, name=identity.name, client_urls=identity.client_urls)
        core.request_membership_change(OWN_BATCH_NUMBER, change, now)

"""The peer URLs that this node connects to: those in its log, and those that other members have sent.

A member whose log is behind does not know new members or new addresses, so leaders and candidates send them.
"""

from collections.abc import Iterable

from actors.raft.actor_effects import ActorEffects
from actors.runtime.effects import Send, SendPeer, UpdatePeers
from protocol import codec
from protocol.messages import peer, raft_wal
from protocol.messages.membership import MemberView
from protocol.types import NO_MEMBER, MemberId, Millis
from protocol.urls import connect_url
from raft.core import Raft
from raft.membership.configuration import Configuration


class PeerAddresses:
    """The address of each member, and when to send the addresses to silent members."""

    def __init__(self, actor: ActorEffects) -> None:
        self._actor = actor
        self._describe_at = Millis(0)
        """When this member next sends `ClusterDescription` to silent members, unless it follows a leader."""
        self._described: dict[MemberId, str] = {}
        """Addresses that other members have sent, for members whose address is not in this log."""
        initial_members = actor.identity.initial_members
        self._dialled: dict[MemberId, str | None] = {
            initial_member.member: connect_url(initial_member.peer_urls) for initial_member in initial_members
        }
        self._known: Configuration | None = None

    def end_turn(self, core: Raft) -> None:
        """Update the links if the configuration has changed; called before messages are sent under it."""
        if core.configuration is not self._known:
            members = core.configuration.members
            self._described = {member: url for member, url in self._described.items() if member not in members}
            self.update_peers(core)

    def wake(self, core: Raft, now: Millis) -> None:
        """Describe the cluster to silent members once per election timeout, unless this member follows a leader."""
        if core.leader not in (NO_MEMBER, core.member):
            self._describe_at = Millis(now + core.config.election_timeout_ms)
        elif now >= self._describe_at:
            self._describe(core, now)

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

    def address_of(self, core: Raft, member: MemberId) -> dict[str, object]:
        """Return the `peer_url` argument for a helper that connects to `member`; empty if the address is unknown."""
        url = self.addresses(core).get(member)
        return {} if url is None else {"peer_url": url}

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

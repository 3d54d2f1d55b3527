"""The peer URLs that this node connects to: those in its log, and those that other members have sent.

A member whose log is behind does not know new members or new addresses, so leaders and candidates send them. A member
moves either before or after `member update`, and in between it is not where the member table says. So it announces
where it is, and the others try those URLs after the table's.
"""

from collections.abc import Iterable
from typing import Final

from actors.links.peer_links import Addresses
from actors.raft.actor_effects import ActorEffects
from actors.runtime.effects import Send, SendPeer, UpdatePeers
from protocol import codec
from protocol.messages import peer, raft_wal
from protocol.messages.membership import MemberView
from protocol.types import NO_MEMBER, NO_STORE, MemberId, Millis
from protocol.urls import connect_urls, parse_url
from raft.core import Raft
from raft.member_state import FAR_FUTURE
from raft.membership.configuration import Configuration, MemberRecord

ANNOUNCED_ELECTION_TIMEOUTS: Final = 10
"""How long a URL that is not in the member table is used, unless its member announces it again."""
ANNOUNCED_URLS_MAX: Final = 16
"""Limit of such URLs of one member."""


class PeerAddresses:
    """The addresses of each member, and when to send addresses to other members."""

    def __init__(self, actor: ActorEffects) -> None:
        self._actor = actor
        self._describe_at = Millis(0)
        """When this member next sends `ClusterDescription` to silent members, unless it follows a leader."""
        self.announce_at = FAR_FUTURE
        """When this member next tells the others where it is."""
        self._described: Addresses = {}
        """Addresses that other members have sent, for members whose address is not in this log."""
        self._announced: dict[MemberId, dict[str, Millis]] = {}
        """Further URLs of members, each with the end of its use."""
        self.leaving: dict[MemberId, MemberRecord] = {}
        """Members whose removal is not committed yet. Their links stay open for the notice."""
        self._dialled = {each.member: connect_urls(each.peer_urls) for each in actor.identity.initial_members}
        self._known: Configuration | None = None

    def end_turn(self, core: Raft) -> None:
        """Update the links if the configuration has changed; called before messages are sent under it."""
        if core.configuration is self._known:
            return
        members = core.configuration.members
        for member, before in (self._known.members if self._known is not None else {}).items():
            if member not in members:
                self.leaving[member] = before
            elif before.peer_urls != members[member].peer_urls and before.store != NO_STORE:
                # It must get the entry with its new URLs before it can know that it has to announce the old ones.
                self._note_announced(core, member, before.peer_urls)
        self._known = core.configuration
        self._described = {member: urls for member, urls in self._described.items() if member not in members}
        self._announced = {member: urls for member, urls in self._announced.items() if member in members}
        own = members.get(core.member)
        is_elsewhere = own is not None and not set(self._actor.identity.peer_urls).issubset(own.peer_urls)
        self.announce_at = core.now if is_elsewhere else FAR_FUTURE
        self.update_peers(core)

    def wake(self, core: Raft, now: Millis) -> None:
        """Describe the cluster to silent members unless this member follows a leader; announce where it is."""
        if core.leader not in (NO_MEMBER, core.member):
            self._describe_at = Millis(now + core.config.election_timeout_ms)
        elif now >= self._describe_at:
            self._describe(core, now)
        if now >= self.announce_at:
            self._announce(core, now)
        if self._announced:
            self.update_peers(core)

    def update_peers(self, core: Raft) -> None:
        """Connect this actor and the WAL actor to the current peer addresses."""
        for member, urls in list(self._announced.items()):
            self._announced[member] = {url: until for url, until in urls.items() if until > core.now}
            if not self._announced[member]:
                del self._announced[member]
        peers = self.addresses(core)
        if peers != self._dialled:
            self._dialled = {**peers}
            self._actor.emit(UpdatePeers(peers))
            self._actor.emit(Send("wal", raft_wal.PeersChanged(peers=tuple(peers.items()))))

    def addresses(self, core: Raft) -> Addresses:
        """Return the URLs to try for each member."""
        records = self.leaving | core.configuration.members
        urls = {member: connect_urls(record.peer_urls) for member, record in sorted(records.items())} | self._described
        taken = {url for each in urls.values() for url in each}
        for member, announced in self._announced.items():
            urls[member] = urls.get(member, ()) + tuple([url for url in announced if url not in taken])
        return {member: each for member, each in urls.items() if each}

    def address_of(self, core: Raft, member: MemberId) -> dict[str, object]:
        """Return the `peer_urls` argument for a helper that connects to `member`; empty if none is known."""
        urls = self.addresses(core).get(member)
        return {} if urls is None else {"peer_urls": urls}

    # --- members that are not where the table says --------------------------------------------------

    def _announce(self, core: Raft, now: Millis) -> None:
        config = core.config
        pause_ms = config.heartbeat_interval_ms if core.leader == NO_MEMBER else config.election_timeout_ms
        self.announce_at = Millis(now + pause_ms)
        body = codec.encode(peer.ConfirmMembership(term=core.term, peer_urls=self._actor.identity.peer_urls))
        for member in sorted(core.configuration.members):
            if member != core.member:
                self._actor.emit(SendPeer(member, body))

    def on_announced(self, core: Raft, sender: MemberId, peer_urls: tuple[str, ...]) -> None:
        """Try these URLs, too. The caller has checked that `sender` uses the data directory that it is bound to."""
        self._note_announced(core, sender, peer_urls)
        self.update_peers(core)

    def _note_announced(self, core: Raft, member: MemberId, peer_urls: tuple[str, ...]) -> None:
        in_table = connect_urls(core.configuration.members[member].peer_urls)
        # A member that was restarted without its initial flags advertises their default, which is localhost.
        is_local = any(map(_is_local, in_table))
        announced = self._announced.setdefault(member, {})
        for url in connect_urls(peer_urls[:ANNOUNCED_URLS_MAX]):
            has_room = url in announced or len(announced) < ANNOUNCED_URLS_MAX
            if has_room and (is_local or not _is_local(url)):
                announced[url] = Millis(core.now + ANNOUNCED_ELECTION_TIMEOUTS * core.config.election_timeout_ms)

    # --- members whose log is behind ----------------------------------------------------------------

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
        urls = {view.member: connect_urls(view.peer_urls) for view in members}
        self._described |= {member: each for member, each in urls.items() if each}
        self.update_peers(core)


def _is_local(url: str) -> bool:
    return parse_url(url).is_local

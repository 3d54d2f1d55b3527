"""The raft actor's peers: where they are, which of their messages it accepts, and which senders it refuses.

`PeerAddresses` has the URLs in the log, and those that other members have sent. A member whose log is behind does not
know new members or new addresses, so leaders and candidates send them. A member moves either before or after
`member update`, and in between it is not where the member table says. After an update it announces where it still is,
until it stops, and the others try those URLs after the table's.

On a port without TLS anyone can put any member id into a packet. But outsiders do not know the id of a member's data
directory: 62 random bits, which only the log and packets between members contain. Hence the rules:

* A member is accepted if it sends from the data directory that the log binds it to.
* A sender that is not in this log may still be the leader, because this member was down when the sender was added
  (thesis, section 4.1). It must first send a `ClusterDescription` with the id of *this* member's data directory: a
  leader or candidate has the log with that id. Other messages of unknown senders are dropped.
* A member that is not bound to a directory yet has only its id, which every member list shows. So its requests are
  dropped, and as a leader it must introduce itself like an unknown one. The leader binds it when it replies.
* A removed member gets `PeerRefused` when its removal is committed, and its messages are dropped.
* An older copy of a directory can bring back a member that a repair has replaced. It accepts no packet for its
  successor, and may know no current member. So while a member is silent, the leader tries its earlier ids at its URLs.
* Every packet shows the id of its sender's data directory. So nothing goes to an address that a stranger has named: a
  removed member, whose id is no secret, must show that it knows this member's directory.

A forwarded batch becomes an entry that every member applies, and every member connects to the URLs in the member table.
So malformed requests are refused here; `raft/` decides whether a well-formed one is granted.

Invariant: a refused message changes nothing except `PeerAdmission`, whose size is bounded.
"""

from collections.abc import Callable, Iterable
from enum import Enum
from typing import Final

from actors.links.peers import PEER_WARNING_INTERVAL_MS, Addresses
from actors.raft.effects import ActorEffects
from actors.raft.lost_data import halt_for_loss
from actors.raft.members import OwnRemoval
from actors.runtime.actor import Source
from actors.runtime.dispatch import Handlers
from actors.runtime.effects import Log, Send, SendToUrl, UpdatePeers
from protocol import codec
from protocol.caller import decode_token_assignment, decode_with_identity
from protocol.clocks import ClockCheck
from protocol.commands import (
    CHECK_COMMANDS,
    COMMAND_BYTES_MAX,
    COMMANDS_PER_BATCH_MAX,
    CommandKind,
    ReadKind,
    decode_kinds_and_bodies,
)
from protocol.entries import TIME_MARK, decode_hash_check, decode_member_hash
from protocol.errors import ClientError, Corruption, LogsDiverged, PeerFault
from protocol.feed import Feed
from protocol.message import Message
from protocol.messages import peer, raft_wal
from protocol.messages.membership import ChangeKind, MemberView
from protocol.types import NO_MEMBER, NO_STORE, MemberId, Millis, StoreId
from protocol.urls import connect_urls, parse_peer_urls, parse_url
from protocol.v2 import decode_v2_command
from protocol.versions import V0_4
from raft import membership
from raft.configuration import Configuration, MemberRecord
from raft.core import Raft
from raft.recovery import moved_urls

ANNOUNCED_ELECTION_TIMEOUTS: Final = 10
"""How long a URL that is not in the member table is used, unless its member announces it again."""
ANNOUNCED_URLS_MAX: Final = 16
"""Limit of such URLs of one member."""
SILENT_ELECTION_TIMEOUTS: Final = 2
"""For so long a member must not have answered the leader before another id can be at its address."""

REMOVAL_INTERVAL_MS: Final = 1000
"""Minimum time between refusals to a removed member; shorter, because the member waits for them."""
REASON_CHARS_MAX: Final = 500
"""Limit of the logged part of another member's refusal."""

_COMMAND_AS_USER: Final = int(CommandKind.AS_USER)
_AS_NODE: Final = int(CommandKind.AS_NODE)
_FEED: Final = int(CommandKind.FEED)
_COMMANDS_OF_NODES: Final = frozenset(map(int, CommandKind)) - {_COMMAND_AS_USER, _AS_NODE}
_COMMANDS_OF_CLIENTS: Final = _COMMANDS_OF_NODES - {*CHECK_COMMANDS, CommandKind.FEED}
_DECODERS: Final[dict[int, Callable[[bytes], object]]] = {
    CommandKind.ASSIGN_TOKEN: decode_token_assignment,
    CommandKind.ASSIGN_HASHED_TOKEN: decode_token_assignment,
    CommandKind.HASH_CHECK: decode_hash_check,
    CommandKind.MEMBER_HASH: decode_member_hash,
    CommandKind.CLOCK_CHECK: ClockCheck.unpack,
    CommandKind.V2: decode_v2_command,
}
"""The commands in formats of our own. A member halts at one that it cannot decode."""
_READ_AS_USER: Final = int(ReadKind.AS_USER)
_LEASE_REQUESTS: Final = frozenset((int(ReadKind.LEASE_KEEP_ALIVE), int(ReadKind.LEASE_TIME_TO_LIVE)))
PUBLISHED_CHARS_MAX: Final = 65_536
"""Limit of a member's name and client URLs together, because every member list contains them."""


class Trust(Enum):
    """What the sender of a kind of message must have shown. `actors.raft.gate` has the kinds."""

    ANYONE = "anyone"
    """Nothing: the packet names no cluster and no member, and the handler asks for its own proof."""
    LISTED = "listed"
    """As `ADMITTED`, but other senders are dropped in silence, because a refusal has consequences."""
    ADMITTED = "admitted"
    """It is in this log or has introduced itself, and is neither removed nor bound to another data directory."""
    LEADER = "leader"
    """As `ADMITTED`, and if only the receiver is bound to a data directory, the sender has introduced itself."""
    FOR_USERS = "for users"
    """It acts in the name of users, so this log binds it to the data directory that it sends from."""
    FOR_OPERATOR = "for the operator"
    """As `FOR_USERS`, and its removal has not even begun."""


class PeerAddresses:
    """The addresses of each member, and when to send addresses to other members."""

    def __init__(self, actor: ActorEffects) -> None:
        self._actor = actor
        self._describe_at = Millis(0)
        """When this member next sends `ClusterDescription` to silent members, unless it follows a leader."""
        self._describe_timer = actor.timer("addresses", self._describe_unless_following)
        self._describe_timer.set(Millis(0), deferrable=True)
        self._announce_timer = actor.timer("addresses", self._announce_to_all)
        self._expiry_timer = actor.timer("addresses", lambda core, _now: self.update_peers(core))
        self._removed_timer = actor.timer("addresses", lambda core, _now: actor.emit(UpdatePeers(self.addresses(core))))
        """Closes the links of `dial_removed`."""
        self._leaving_hook = actor.hook("addresses", self._tell_leaving_members)
        self._was_in_place = False
        """At some time since its start, this node was where the member table says."""
        self._has_handed_over = False
        """It does so only once, because each new leader prolongs all leases and begins snapshots again."""
        self._own_urls: set[str] = set()
        """Those that the member table has had for this member since its start."""
        self._described: Addresses = {}
        """Addresses that other members have sent, for members whose address is not in this log."""
        self._announced: dict[MemberId, dict[str, Millis]] = {}
        """Further URLs of members, each with the end of its use."""
        self._confirmed: Addresses = {}
        """What each member has announced last, under this configuration."""
        self._seconded: tuple[str, ...] = ()
        """What another process with the leader's id has announced: the node at its old address."""
        self.planned: Addresses = {}
        """The URLs in a confirmed plan of `actd recover`. Until `_planned_until` they count instead of the table's."""
        self._planned_until = Millis(0)
        self._replaced: Addresses = {}
        """Earlier ids of silent members, with the addresses of these."""
        self._leaving: dict[MemberId, MemberRecord] = {}
        """Members whose removal is not committed yet. Their links stay open for the notice."""
        self._untold: set[MemberId] = set()
        """Those of them that an only voter has removed. That can be a clone, so they get the notice when they ask."""
        self._dialled = {each.member: connect_urls(each.peer_urls) for each in actor.identity.initial_members}
        self.configuration: Configuration | None = None
        """The one that the links were made for."""

    def on_configuration(self, core: Raft) -> None:
        """Update the links for a new configuration; called before messages are sent under it."""
        members = core.configuration.members
        earlier = self.configuration.members if self.configuration is not None else {}
        for member, before in earlier.items() if core.member in earlier else ():  # otherwise it has called none of them
            if member not in members:
                self._leaving[member] = before
                self._leaving_hook.plan()
                if self.configuration is not None and member in self.configuration.witnesses_of(core.member):
                    self._untold.add(member)
            elif before.peer_urls != members[member].peer_urls and before.store != NO_STORE:
                # It must get the entry with its new URLs before it can know that it has to announce the old ones.
                self._note_announced(core, member, before.peer_urls)
        self.configuration, self._confirmed = core.configuration, {}
        self._described = {member: urls for member, urls in self._described.items() if member not in members}
        self._announced = {member: urls for member, urls in self._announced.items() if member in members}
        own = members.get(core.member)
        is_elsewhere = own is not None and not set(self._actor.identity.peer_urls).issubset(own.peer_urls)
        self._own_urls.update(own.peer_urls if own else ())
        self._announce_timer.set(core.now if is_elsewhere else None)
        self._was_in_place |= own is not None and moved_urls(own, self._actor.identity.peer_urls) == own.peer_urls
        self.update_peers(core)

    def check(self, core: Raft) -> None:
        assert self.configuration is core.configuration, "the links follow the configuration"
        assert self._leaving_hook.is_planned == bool(self._leaving), "a member that leaves is told"
        assert bool(self._announced or self.planned) == (self._expiry_timer.due is not None), "further URLs expire"

    def _tell_leaving_members(self, core: Raft, _now: Millis) -> bool:
        """Send the notice to members whose removal is committed now, and close their links."""
        leaving, removed = self._leaving, membership.committed_configuration(core).removed
        for member in list(leaving):
            if member in removed and member != core.member and member not in self._untold:
                self._actor.send_peer(member, self.removal_notice(core.configuration, member))
            if member in removed or member not in core.configuration.removed:
                del leaving[member]
                self._untold.discard(member)
                self._replaced = {}  # or an earlier id takes over its address, and it gets no answer when it asks
                self.update_peers(core)
        return bool(leaving)

    def removal_notice(self, configuration: Configuration, member: MemberId) -> peer.PeerRefused:
        """Return what a removed member is told.

        Release 0.3 gives up its data at `may_return`, also in a working quorum. So a recovery says that only to
        the members in its plan.
        """
        record = configuration.returning.get(member)
        store = NO_STORE if record is None else record.store
        may_return = store != NO_STORE and (member in self.planned or member not in configuration.awaited())
        reason = f"member {member:x} was removed from this cluster"
        return peer.PeerRefused(reason=reason, removed=True, may_return=may_return, store=store)

    def _describe_unless_following(self, core: Raft, now: Millis) -> None:
        self._describe_timer.set(now, deferrable=True)  # the pause counts from the last `wake` with another leader
        if core.leader not in (NO_MEMBER, core.member):
            self._describe_at = Millis(now + core.config.election_timeout_ms)
            if self._replaced:
                self._seek_replaced(core)
        elif now >= self._describe_at:
            self._describe(core, now)
            self._seek_replaced(core)

    def dial_removed(self, core: Raft, member: MemberId, urls: tuple[str, ...]) -> None:
        """Connect to a removed member for a while. Later its machine must be free to found a cluster."""
        until = Millis(core.now + ANNOUNCED_ELECTION_TIMEOUTS * core.config.election_timeout_ms)
        self._removed_timer.set(until, deferrable=True)
        self._actor.emit(UpdatePeers({**self.addresses(core), member: urls}))

    def update_peers(self, core: Raft) -> None:
        """Connect this actor and the WAL actor to the current peer addresses."""
        for member, urls in list(self._announced.items()):
            # A leader stops to announce when it gets answers, and the entry with its move can come much later.
            kept = self._unlisted(core, member) if member == core.leader else set()
            self._announced[member] = {url: until for url, until in urls.items() if until > core.now or url in kept}
            if not self._announced[member]:
                del self._announced[member]
        if core.now >= self._planned_until:
            self.planned = {}
        self._expiry_timer.set(core.now if self._announced or self.planned else None, deferrable=True)
        peers = self.addresses(core)
        if peers != self._dialled:
            self._dialled = {**peers}
            self._actor.emit(UpdatePeers(peers))
            self._actor.emit(Send("wal", raft_wal.PeersChanged(peers=tuple(peers.items()))))

    def _unlisted(self, core: Raft, member: MemberId) -> set[str]:
        record = core.configuration.members.get(member)
        listed = connect_urls(record.peer_urls if record else ())
        return set(connect_urls(self._confirmed.get(member, ()))).difference(listed)

    def addresses(self, core: Raft) -> Addresses:
        """Return the URLs to try for each member.

        A new member first gets tables from before its time, whose addresses can be another cluster's, as after a fork.
        """
        table = core.configuration
        records = table.returning | self._leaving | table.members
        listed = {member: record.peer_urls for member, record in records.items()}
        if core.member not in table.members and core.member not in table.removed:
            listed = {each.member: each.peer_urls for each in self._actor.identity.initial_members}
        urls = {member: connect_urls(each) for member, each in sorted(listed.items())} | self._described
        urls |= {member: each for member, each in self.planned.items() if member in core.configuration.members}
        taken = {url for each in urls.values() for url in each}
        for member, announced in self._announced.items():
            urls[member] = urls.get(member, ()) + tuple([url for url in announced if url not in taken])
        return {member: each for member, each in (urls | self._replaced).items() if each}

    def has_plan(self, core: Raft) -> bool:
        """Return whether the addresses of a confirmed plan are in use, or the announcements that it has caused."""
        announced_ms = ANNOUNCED_ELECTION_TIMEOUTS * core.config.election_timeout_ms
        return self._planned_until > max(0, core.now - announced_ms)

    def address_of(self, core: Raft, member: MemberId) -> dict[str, object]:
        """Return the `peer_urls` argument for a helper that connects to `member`; empty if none is known."""
        urls = self.addresses(core).get(member)
        return {} if urls is None else {"peer_urls": urls}

    # --- members that are not where the table says --------------------------------------------------

    def _announce_to_all(self, core: Raft, now: Millis) -> None:
        config = core.config
        pause_ms = config.heartbeat_interval_ms if core.leader == NO_MEMBER else config.election_timeout_ms
        self._announce_timer.set(Millis(now + pause_ms))
        for member in sorted(core.configuration.members):
            self._announce(core, member)
        self._hand_over_if_unreachable(core)

    def _hand_over_if_unreachable(self, core: Raft) -> None:
        """A member that restarts answers to the table's URLs first, where a copy of this leader can listen by now."""
        members = core.configuration.members
        may_hand_over = self._was_in_place and not self._has_handed_over and not self.planned
        if not may_hand_over or core.member not in members or not any(is_silent(core, each) for each in members):
            return
        own, moving = members[core.member], [each for each in members if self._unlisted(core, each)]
        is_elsewhere = moved_urls(own, self._actor.identity.peer_urls) != own.peer_urls
        if is_elsewhere and core.transfer.target == NO_MEMBER and core.transfer.start_to_whole(without=moving):
            self._has_handed_over = True
            self._actor.log("moving_leader_transfers", {"target": f"{core.transfer.target:x}"})

    def _announce(self, core: Raft, to: MemberId) -> None:
        members = core.configuration.members
        if core.member not in members:
            return
        own, urls = members[core.member], self._actor.identity.peer_urls
        is_elsewhere = moved_urls(own, urls) != own.peer_urls
        is_moving = is_elsewhere and (self._was_in_place or bool(self.planned))
        if not is_moving:  # a node that has started elsewhere can be what its member has left behind
            further = [url for url in urls if not is_elsewhere and (url in self._own_urls or self.planned)]
            urls = tuple(dict.fromkeys((*own.peer_urls, *further)))  # any other one can be that of a drill
        message = peer.ConfirmMembership(term=core.term, peer_urls=urls, store=members[to].store)
        if core.version >= V0_4:
            changes = core.configuration.voter_changes if core.configuration.all_voters() == (core.member,) else None
            message = peer.Announcement(
                **message.__dict__, last=core.log.last, is_moving=is_moving, voter_changes=changes
            )
        if to != core.member:
            self._actor.send_peer(to, message)
        elif is_moving and not self.planned and core.version >= V0_4:  # a copy may have been started there too early
            for url in connect_urls(own.peer_urls):
                self._actor.emit(SendToUrl(url, codec.encode(message), to))

    def on_announced(self, core: Raft, sender: MemberId, message: peer.ConfirmMembership) -> None:
        """Try these URLs, too. The caller has checked that `sender` uses the data directory that it is bound to."""
        if sender == core.leader and isinstance(message, peer.Announcement) and message.last.term < core.term:
            self._seconded = message.peer_urls[:ANNOUNCED_URLS_MAX]
        is_current = isinstance(message, peer.Announcement) and (message.is_moving or message.last >= core.log.last)
        if is_current or core.version < V0_4:
            self._confirmed[sender] = message.peer_urls[:ANNOUNCED_URLS_MAX]
            self._note_announced(core, sender, message.peer_urls)
            self.update_peers(core)

    def on_planned(self, core: Raft, peer_urls: Iterable[tuple[MemberId, tuple[str, ...]]]) -> None:
        """Use the addresses of a confirmed plan, in which members can have those of each other.

        A member that has a leader keeps the table's, and only tries these too: the plan can be that of a copy.
        """
        members = core.configuration.members
        valid = {each: parse_peer_urls(urls[:ANNOUNCED_URLS_MAX]) for each, urls in peer_urls if each in members}
        plan = {each: urls for each, urls in valid.items() if urls}
        if core.leader == NO_MEMBER or self.planned:
            self.planned = {each: connect_urls(moved_urls(members[each], urls)) for each, urls in plan.items()}
            self._planned_until = Millis(core.now + ANNOUNCED_ELECTION_TIMEOUTS * core.config.election_timeout_ms)
        for member, urls in plan.items():
            if member != core.member:
                self._note_announced(core, member, urls)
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
        (see `PeerAdmission`) and reply to old addresses. Its vote may be needed.
        """
        self._describe_at = Millis(now + core.config.election_timeout_ms)
        since = Millis(now - core.config.election_timeout_ms)
        views = core.configuration.views()
        for member, record in sorted(core.configuration.members.items()):
            progress = core.leading.progress.get(member) if core.leading is not None else None
            if member != core.member and (progress is None or not progress.replied_since(since)):
                if core.version >= V0_4:
                    self._announce(core, member)
                described = peer.ClusterDescription(members=views, refusal="", store=record.store)
                self._actor.send_peer(member, described)
                if core.leader == NO_MEMBER:
                    self._confirm_arrival(core, member, described)

    def _confirm_arrival(self, core: Raft, member: MemberId, described: peer.ClusterDescription) -> None:
        """Show a member whose move this log lacks that it is at its new URLs: behind NAT it gets no echo."""
        for url in sorted(self._unlisted(core, member).intersection(self._announced.get(member, ()))):
            urls = self._confirmed[member]
            views = [each._replace(peer_urls=urls) if each.member == member else each for each in described.members]
            moved = described.model_copy(update={"members": tuple(views)})
            self._actor.emit(SendToUrl(url, codec.encode(moved), member))

    def _seek_replaced(self, core: Raft) -> None:
        """Tell the earlier ids of silent members that they are replaced, and whom they can ask for a repair."""
        committed = membership.committed_configuration(core)
        silent = [record for member, record in sorted(committed.members.items()) if is_silent(core, member)]
        sought: Addresses = {}
        for old, record in committed.returning.items():
            # A member that was replaced before it had published its name can be any of them.
            urls = connect_urls(
                tuple([url for each in silent if record.name in ("", each.name) for url in each.peer_urls])
            )
            if urls and not record.peer_urls and record.store != NO_STORE and old in committed.removed:
                sought[old] = urls
        if sought != self._replaced:
            self._replaced = sought
            self.update_peers(core)
        for old in sought:
            store = committed.returning[old].store
            self._actor.send_peer(old, self.removal_notice(committed, old))
            self._actor.send_peer(old, peer.ClusterDescription(members=committed.views(), refusal="", store=store))

    def on_described(self, core: Raft, sender: MemberId, described: peer.ClusterDescription) -> None:
        """Use the leader's addresses of new members, and its own, until the log has newer ones.

        A copy of the leader sends these too. So its own must have been announced, and they replace those of the table
        only if the node at the old address names them too, or members have taken addresses of each other. Otherwise
        they are tried when nobody answers at the table's.
        """
        if sender == core.leader and core.leading is None:
            self._described = {}
            views = described.members
            self._add_peer_urls(core, [view for view in views if self._is_news(core, view, views)])

    def _is_news(self, core: Raft, view: MemberView, views: tuple[MemberView, ...]) -> bool:
        record = core.configuration.members.get(view.member)
        if record is None or record.store == NO_STORE or core.version < V0_4:  # then no announcement counts
            return True
        if view.member != core.leader or set(view.peer_urls).isdisjoint(self._confirmed.get(core.leader, ())):
            return False
        if view.peer_urls == self._seconded:
            return True
        others = [each for each in (*views, *core.configuration.views()) if each.member != view.member]
        return not {*view.peer_urls, *record.peer_urls}.isdisjoint([url for each in others for url in each.peer_urls])

    def on_introduced(self, core: Raft, members: Iterable[MemberView]) -> None:
        """Use the addresses of members that are not in this log."""
        self._add_peer_urls(core, [view for view in members if view.member not in core.configuration.members])

    def _add_peer_urls(self, core: Raft, members: Iterable[MemberView]) -> None:
        urls = {view.member: connect_urls(view.peer_urls) for view in members}
        self._described |= {member: each for member, each in urls.items() if each}
        self.update_peers(core)


def is_silent(core: Raft, member: MemberId) -> bool:
    """Whether this member leads, and its follower `member` has not answered for `SILENT_ELECTION_TIMEOUTS`."""
    progress = core.leading.progress.get(member) if core.leading is not None else None
    silent_ms = 0 if progress is None else progress.unanswered_heartbeats * core.config.heartbeat_interval_ms
    return silent_ms > SILENT_ELECTION_TIMEOUTS * core.config.election_timeout_ms


def _is_local(url: str) -> bool:
    return parse_url(url).is_local


class PeerAdmission:
    """The senders that this member accepts or has refused."""

    def __init__(self, actor: ActorEffects, addresses: PeerAddresses, removal: OwnRemoval) -> None:
        self._actor = actor
        self._addresses = addresses
        self._removal = removal
        self._introduced: set[MemberId] = set()
        """Accepted members that this log does not contain, or does not bind to a directory, yet."""
        self._reported_at: dict[tuple[str, MemberId], Millis] = {}

    # --- accepted senders ---------------------------------------------------------------------------

    def is_known_member(self, core: Raft, member: MemberId, store: StoreId) -> bool:
        """Whether `member` belongs to the cluster, as far as this member knows, and uses the data directory `store`."""
        if member in membership.committed_configuration(core).removed:
            return False
        record = _record(core, member)
        return member in self._introduced if record is None else record.store in (NO_STORE, store)

    def admits(self, core: Raft, message: Message, source: Source, trust: Trust, now: Millis) -> bool:
        """Whether to process a message; a refused sender may get the reason. Raises as `_introduces`."""
        member = source.member
        if member in membership.committed_configuration(core).removed:
            self._tell_removed(core, member, message, now)
            return False
        record = _record(core, member)
        can_bind = self._actor.identity.store != NO_STORE  # the nodes of scenario tests have no directories
        if can_bind and (record is None or record.store == NO_STORE) and trust is Trust.FOR_USERS:
            self._actor.metrics.count("actd_peer_refused_total")
            return False
        if record is None:
            return member in self._introduced or self._introduces(core, member, message, now)
        if record.store == NO_STORE:
            return self._admits_unbound(core, message, source, trust, now)
        if record.store == source.store:
            return True
        self._refuse_store(member, source.store, now)
        return False

    def _admits_unbound(self, core: Raft, message: Message, source: Source, trust: Trust, now: Millis) -> bool:
        member = source.member
        if isinstance(message, peer.HeartbeatReply | peer.AppendEntriesReply):
            can_bind = message.term == core.term and source.store != NO_STORE
            # The leader comes first: a member that is bound refuses a leader that is not.
            is_next = not membership.should_bind_store(core, core.member)
            if can_bind and is_next and membership.should_bind_store(core, member):
                membership.bind_store(core, member, source.store)
        elif isinstance(message, peer.ClusterDescription) and message.store == self._actor.identity.store:
            self._introduced.add(member)
        elif trust is Trust.LEADER and member not in self._introduced and _is_bound(core):
            return self._introduces(core, member, message, now)
        return True

    def _introduces(self, core: Raft, member: MemberId, message: Message, now: Millis) -> bool:
        """Whether an unknown sender proves with this message that it has the cluster's log.

        Raises:
            LogsDiverged: it does, and this member is the only voter, without which nobody can have been added.
        """
        if isinstance(message, peer.ClusterDescription) and self._is_current(core, message):
            known = core.configuration.members
            if core.configuration.all_voters() == (core.member,) and _is_bound(core) and member not in known:
                raise LogsDiverged(f"member {member:x} was added, and the only voter does not know of it")
            self._introduced = {view.member for view in message.members if view.member not in known}
            self._addresses.on_introduced(core, message.members)
            self._actor.log("peer_introduced", {"peer": f"{member:x}"})
            return member in self._introduced
        self._actor.metrics.count("actd_peer_refused_total")
        if self._may_report("unknown", NO_MEMBER, now):
            self._actor.emit(Log("warning", "peer_unknown", {"peer": f"{member:x}", "kind": message.kind}))
        return False

    def _is_current(self, core: Raft, described: peer.ClusterDescription) -> bool:
        """A sender that still lists a removed member is behind, or belongs to the cluster before `actd recover`."""
        removed = membership.committed_configuration(core).removed
        is_behind = any(view.member in removed for view in described.members)
        return not is_behind and self._is_own_store(core, described.store)

    def _is_own_store(self, core: Raft, store: StoreId) -> bool:
        """Whether `store` is our data directory, or NO_STORE while no committed entry binds us to one."""
        return store == self._actor.identity.store or (store == NO_STORE and not _is_bound(core))

    def _refuse_store(self, member: MemberId, store: StoreId, now: Millis) -> None:
        self._actor.metrics.count("actd_peer_refused_total")
        if self._may_report("store", member, now):
            reason = (
                f"member {member:x} is bound to another data directory than {store:x}. If that was wiped or replaced, "
                "the member needs a repair, which gives it a new id; otherwise another process uses its id"
            )
            self._actor.emit(Log("warning", "peer_refused", {"peer": f"{member:x}", "reason": reason}))
            self._actor.send_peer(member, peer.PeerRefused(reason=reason, store=store))

    # --- removed members ----------------------------------------------------------------------------

    def _tell_removed(self, core: Raft, member: MemberId, message: Message, now: Millis) -> None:
        # `ConfirmMembership` has an interval of its own, because it contains the address for the reply.
        peer_urls: tuple[str, ...] = ()
        if isinstance(message, peer.ConfirmMembership) and message.store == self._actor.identity.store:
            peer_urls = message.peer_urls
        # One that can return asks only for an election timeout, and then votes.
        may_return = member in core.configuration.returning
        interval_ms = core.config.heartbeat_interval_ms // 2 if may_return else REMOVAL_INTERVAL_MS
        if not self._may_report("removed, asked" if peer_urls else "removed", member, now, interval_ms):
            return
        if urls := connect_urls(peer_urls):
            # The member table has no address of a removed member any more.
            self._addresses.dial_removed(core, member, urls)
        self._actor.send_peer(member, self._addresses.removal_notice(core.configuration, member))

    def on_refused(self, core: Raft, sender: MemberId, refused: peer.PeerRefused, now: Millis) -> None:
        """Log why another member refuses this one; stop this member if it was removed."""
        if refused.store not in (NO_STORE, self._actor.identity.store):
            return
        if self._may_report("refused", sender, now):
            fields: dict[str, object] = {"peer": f"{sender:x}", "reason": refused.reason[:REASON_CHARS_MAX]}
            self._actor.emit(Log("error", "refused_by_peer", fields))
        if refused.store != NO_STORE and core.log.last.index == 0:
            self._actor.halt(halt_for_loss(core))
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
    own = membership.committed_configuration(core).members.get(core.member)
    return own is not None and own.store != NO_STORE


def _record(core: Raft, member: MemberId) -> MemberRecord | None:
    """Return the log's latest record of `member`, also while its removal is not committed."""
    for _, configuration in reversed(core.configurations.entries):
        record = configuration.members.get(member)
        if record is not None:
            return record
    return None


def _check_batch(data: bytes, sender: MemberId, check_command: Callable[[int, bytes], None]) -> None:
    """Check a batch from another member.

    Args:
        data: the batch.
        sender: the member that sent it. It must be the batch's origin, because duplicates are recognised by origin.
        check_command: gets each kind and body; raises `PeerFault` or `Corruption`.

    Raises:
        PeerFault: the batch is invalid.
    """
    if len(data) > COMMAND_BYTES_MAX:
        raise PeerFault(f"a batch of {len(data)} bytes is over {COMMAND_BYTES_MAX}")
    if data[:1] == TIME_MARK:
        raise PeerFault("a batch with a time, which only the leader adds")
    try:
        origin, kinds_and_bodies = decode_kinds_and_bodies(data)
        if len(kinds_and_bodies) > 2 * COMMANDS_PER_BATCH_MAX:
            raise PeerFault(f"a batch with over {COMMANDS_PER_BATCH_MAX} commands")
        if origin.member != sender or min(origin) < 0:
            raise PeerFault(f"a batch of {origin} came from {sender:x}")
        for at in range(0, len(kinds_and_bodies), 2):
            if type(kinds_and_bodies[at]) is not int or type(kinds_and_bodies[at + 1]) is not bytes:
                raise PeerFault("a batch with a command that is not a kind and a body")
            check_command(kinds_and_bodies[at], kinds_and_bodies[at + 1])
    except Corruption as error:
        raise PeerFault(str(error)) from error


def check_logged_command(kind: int, body: bytes, *, is_fed: bool = False) -> None:
    """Unwrap and decode a command as the store does. The store itself refuses a request with invalid protobuf."""
    kinds = _COMMANDS_OF_CLIENTS
    if kind == _COMMAND_AS_USER:
        _, kind, body = decode_with_identity(body)
    if kind == _AS_NODE and body:
        kind, body, kinds = body[0], body[1:], _COMMANDS_OF_NODES
    if kind not in kinds or (is_fed and kind == _FEED):
        raise PeerFault(f"a batch with a command of kind {kind}")
    if kind == _FEED:
        for entry in Feed.unpack(body).entries:
            for fed_kind, fed_body in entry.commands:
                check_logged_command(fed_kind, fed_body, is_fed=True)
    decode = _DECODERS.get(kind)
    if decode is not None:
        try:
            decode(body)
        except ClientError:
            return  # all members refuse the command, and apply the others


def _check_lease_request(kind: int, body: bytes) -> None:
    if kind == _READ_AS_USER:
        kind = decode_with_identity(body).kind
    if kind not in _LEASE_REQUESTS:
        raise PeerFault(f"a lease request of kind {kind}")


def _check_proposal(message: peer.ForwardProposal, sender: MemberId) -> None:
    _check_batch(message.data, sender, check_logged_command)


def _check_lease_requests(message: peer.ForwardLeaseRequests, sender: MemberId) -> None:
    _check_batch(message.data, sender, _check_lease_request)


def _check_change(message: peer.ForwardMemberChange, sender: MemberId) -> None:
    change = message.change
    if change.kind in (ChangeKind.ADD, ChangeKind.UPDATE) and parse_peer_urls(change.peer_urls) != change.peer_urls:
        raise PeerFault(f"{sender:x} requests a member with invalid peer URLs {change.peer_urls!r:.200}")
    if change.kind == ChangeKind.PUBLISH and change.member != sender:
        raise PeerFault(f"{sender:x} publishes data of {change.member:x}")
    if change.member == NO_MEMBER or len(change.name) + sum(map(len, change.client_urls)) > PUBLISHED_CHARS_MAX:
        raise PeerFault(f"{sender:x} requests a member without an id, or with too long a name")


CHECKS: Final[Handlers[[MemberId], None]] = Handlers()
"""A check gets the message and its sender, and raises `PeerFault` for a malformed request."""
CHECKS.add(peer.ForwardProposal, _check_proposal)
CHECKS.add(peer.ForwardSlowProposal, _check_proposal)
CHECKS.add(peer.ForwardLeaseRequests, _check_lease_requests)
CHECKS.add(peer.ForwardMemberChange, _check_change)

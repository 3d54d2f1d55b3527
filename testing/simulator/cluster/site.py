"""A simulated machine that knows only its flags and its directory: it founds, joins or repairs as a supervisor does.

Unlike in the other modes nobody keeps its contacts current, and an address where nothing runs counts as such. So it can
found a second cluster.
"""

from typing import Final, Protocol

from actors.links.zmtp import pack_packet
from actors.runtime.bootstrap import ClusterStarted, Inquiry, JoinedCluster, Reach, listening_ms, parse_join_reply
from actors.supervisor.repair import Repair
from protocol.codec import encode
from protocol.damage import Damage, Damaged, Departure
from protocol.errors import StartRefused
from protocol.messages.peer import JoinRequest
from protocol.node import InitialCluster, Memory
from protocol.peer_header import ANONYMOUS_HEADER
from protocol.types import StoreId
from raft.core import Raft
from testing.simulator.checks.timeline_rules import timeline_of
from testing.simulator.checks.tracked_logs import NodeLogs
from testing.simulator.cluster.cluster import SimCluster
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.repairing_node import RepairingNode, SelfRepair
from testing.simulator.storage.directory import Directory

ASK_INTERVAL_US: Final = 200_000


class SiteObserver(Protocol):
    """Whom a site tells what it does by itself."""

    def on_founding(self, site: Site, asked_since_us: int) -> None: ...

    def on_giving_up(self, site: Site, damaged: Damaged, departure: Departure | None) -> None: ...

    def on_setting_aside(self, site: Site, repair: Repair) -> None: ...


class Site(SelfRepair):
    """One machine with its flags. It begins with an empty directory."""

    def __init__(self, world: SimCluster, node: SimNode, flags: InitialCluster, observer: SiteObserver) -> None:
        super().__init__(world, node, set())
        self.node = node
        self.flags = flags
        self.observer = observer
        self.is_away = False
        """Nothing runs on it, whether it has power or not."""
        self.has_met = ""
        """Why it must not found its cluster, if it has met that with an empty directory."""
        self.peer_urls: tuple[str, ...] = ()
        """Those of the cluster for which it has last left its own."""
        self.has_identity = False
        node.self_repair = self
        node.listed_urls = tuple(
            url for each in flags.initial_members if each.name != node.name for url in each.peer_urls
        )
        node.wall_clock_error_ms = 0  # the age of a newborn cluster is measured on several machines

    @property
    def core(self) -> Raft | None:
        """The state of its raft actor, if that runs and has read its log."""
        raft = self.node.processes.get("raft")
        return getattr(raft.actor, "core", None) if raft is not None and raft.alive else None

    @property
    def timeline(self) -> int:
        """That of its log, as last read or written; 0 if it has none."""
        return timeline_of(self._world.logs.configurations.latest(self.node.name)) if self.has_identity else 0

    @property
    def waits_for(self) -> str:
        """What its log says that its repair waits for; "" if it asks for none."""
        questions = self.node.joining_node
        return questions.repair.waits_for if isinstance(questions, _Questions) and questions.repair else ""

    def reach(self, url: str) -> Reach:
        """Return what it finds when it connects to a peer URL."""
        other = self._world.peers.node_at(url)
        if other is None or not self._world.network.connects(self.node.link, other.link):
            return Reach.UNKNOWN
        return Reach.NODE if other.processes or other.joining_node is not None else Reach.NOTHING

    def directory(self) -> Directory:
        node = self.node
        return Directory(
            node.disk.files(), self._world.cluster, node.member, node.store, node.initial_members, node.memory
        )

    def replace_directory(self, directory: Directory | None) -> None:
        """Cut the power, and put another directory in the place of its own; None: an empty one."""
        node = self.node
        if node.powered:
            node.lose_power("new_directory")
        node.disk.replace_files(directory.files if directory is not None else {})
        self.has_identity, self.has_had_log, self.refusal, self.has_met = False, False, None, ""
        node.memory, self.peer_urls = Memory(), ()
        if directory is not None:
            # A real node takes its next incarnation from the clock.
            node.incarnation = max(each.incarnation for each in self._world.nodes)
            founding = InitialCluster(directory.cluster, directory.initial_members)
            self.become(JoinedCluster(founding, directory.member), directory.store, NodeLogs())
            node.memory = directory.memory

    def come_back(self) -> None:
        """End an absence, and start the node."""
        if self.is_away and self.node.powered:
            self.node.lose_power("returns")
        self.is_away = False
        self.node.boot_if_off()

    def begins_at_boot(self) -> bool:
        return self.is_away or super().begins_at_boot() or bool(self.node.processes)

    def is_beyond_repair(self) -> bool:
        return False  # no store is damaged in these runs

    def on_halt(self, damaged: Damaged, departure: Departure | None, *, is_stopping: bool) -> None:
        self.observer.on_giving_up(self, damaged, departure)
        self.peer_urls = departure.peer_urls if departure is not None else self.peer_urls
        self._damaged_members.add(self.node.member)
        super().on_halt(damaged, departure, is_stopping=is_stopping)

    def _ask(self, damaged: Damaged | None) -> None:
        self.node.joining_node = _Questions(self._world, self, damaged)
        self.node.joining_node.ask()


class _Questions(RepairingNode):
    """The questions of a site until it starts its actors."""

    def __init__(self, world: SimCluster, site: Site, damaged: Damaged | None) -> None:
        super().__init__(world, site.node, site, None)
        node = site.node
        self._site = site
        self._began_us = world.now_us
        self._contacts = [*site.peer_urls] + [url for each in site.flags.initial_members for url in each.peer_urls]
        if site.has_identity:
            known = world.logs.configurations.latest(node.name).members.values()
            self._contacts += [url for each in known for url in each.peer_urls]
            self._contacts += [url for each in node.initial_members for url in each.peer_urls]
        if damaged is None and site.has_met and len(site.flags.initial_members) == 1:
            damaged = Damaged(Damage.EMPTY, site.has_met)
        self.repair = self._begin(damaged) if damaged is not None else None
        member, listens_ms = site.flags.member_id(node.name), listening_ms(world.config.raft.election_timeout_ms)
        self._inquiry = Inquiry(site.flags, member, listens_ms=listens_ms, has_met=site.has_met)

    def ask(self) -> None:
        node, world, site = self._node, self._world, self._site
        if node.joining_node is not self:
            return
        if self.repair is not None:
            if self.repair.has_given_up(world.now_us / 1e6):
                world.note(node.name, "supervisor", "departure_given_up")
                node.joining_node = site.departure = None
                node.start_actors()
                return
            contacts, request = self.repair.contacts, self.repair.next_request()
        elif site.node.joins:
            contacts, request = self._contacts, encode(JoinRequest(peer_urls=node.peer_urls))
        elif self._has_founded():
            return
        else:
            contacts, request = self._contacts, self._inquiry.request
        for url in contacts:
            world.peers.ask_to_join(node, url, (ANONYMOUS_HEADER, request))
        world.at(world.now_us + ASK_INTERVAL_US, self.ask)

    def _has_founded(self) -> bool:
        """Found the cluster, or give up, if it is time for that; return whether the questions have ended."""
        site, elapsed_ms = self._site, (self._world.now_us - self._began_us) / 1000
        try:
            if not self._inquiry.allows_start(elapsed_ms, {url: site.reach(url) for url in self._contacts}):
                return False
        except StartRefused:
            self._node.lose_power("unanswered")
            return True
        site.observer.on_founding(site, self._began_us)
        self._start_as(JoinedCluster(site.flags, site.flags.member_id(self._node.name)))
        return True

    def receive(self, head: bytes, body: bytes) -> None:
        if self.repair is not None:
            super().receive(head, body)
            return
        try:
            if not self._site.node.joins:
                self._inquiry.receive(pack_packet(head, [body]))
            elif (joined := parse_join_reply(pack_packet(head, [body]))) is not None:
                self._start_as(joined)
        except Damaged as damaged:
            self._site.has_met = str(damaged)
            self.repair = self._begin(damaged)
        except ClusterStarted as refused:
            self._site.has_met = str(refused)
            self._node.lose_power("refused")

    def _start_as(self, joined: JoinedCluster) -> None:
        node = self._node
        node.joining_node = None
        self._site.become(joined, StoreId(node.rng.getrandbits(62) | 1), NodeLogs())
        node.start_actors()

    def _set_aside(self, repair: Repair, joined: JoinedCluster) -> None:
        self._site.observer.on_setting_aside(self._site, repair)
        super()._set_aside(repair, joined)

"""A world in which several clusters can exist: its sites, a ledger of acknowledged puts, and the rules about both.

The rules use what is true, not what a node believes: which links are cut, who follows whom, and what is on each disk.
"""

from functools import partial
from itertools import product
from typing import Final, cast

from actors.raft.actor import RaftActor
from actors.runtime.actor import Source
from actors.runtime.bootstrap import Reach
from actors.runtime.effects import Log
from actors.supervisor.repair import Repair
from config.cluster import ClusterConfig
from protocol.damage import Damaged, Departure
from protocol.errors import ErrorCode, NodeError
from protocol.message import Message
from protocol.messages.raft_wal import LogRecovered, PersistEntries, RecoverLog
from protocol.node import InitialCluster, InitialMember
from protocol.protobuf.rpc_pb2 import PutRequest
from protocol.timeline import Origin
from protocol.types import NO_MEMBER, MemberId
from raft.configuration import founding_configuration
from raft.quorum import VoteResult, vote_result
from testing.simulator.checks.timeline_rules import KEY, TimelineCheckers
from testing.simulator.clients.history import Call
from testing.simulator.clients.kv_workload import write_request
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.actor_process import MailboxItem, Process
from testing.simulator.cluster.settings import reachable_node_config
from testing.simulator.cluster.site import Site
from testing.simulator.cluster.world import World
from testing.simulator.faults.plan import FaultPlan
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.runs.status_lines import Show

DAY_MS: Final = 86_400_000
WRITES_STAY: Final = "no acknowledged write disappears"
QUORUM_STAYS: Final = "an established quorum never stops"
COPY_STAYS_OUT: Final = "no copy takes a member's place"
NOBODY_JOINS_A_COPY: Final = "no member joins a copy"
NO_EMPTY_CLUSTER: Final = "no empty cluster beside an older one"
NO_FALSE_ALARM: Final = "no right copy is contradicted"


class TimelineWorld(World):
    """The sites of a run. It is the `SiteObserver` of each, and the only client."""

    logs: TimelineCheckers

    def __init__(self, seed: int, config: ClusterConfig, fault_plan: FaultPlan, show: Show | None) -> None:
        super().__init__(seed, config, fault_plan, ProductionActorFactory(config), clients_max=1, show=show)
        self.clients = []
        members = {each.name: each.member for each in self.initial_members}
        self.logs = TimelineCheckers(members, founding_configuration(self.initial_members))
        self.timeout_us = config.raft.election_timeout_ms * 1000
        self.sites = [Site(self, node, config.founding(), self) for node in self.nodes]
        """The machines of the cluster itself."""
        for node in self.nodes:  # it publishes them when it is added anew
            node.advertised_client_urls = config.node(node.name).client_urls
        self.copies: list[Site] = []
        """Machines at other addresses, with copies of directories."""
        self.acknowledged: dict[bytes, Call] = {}
        self.excused: set[bytes] = set()
        """Keys that a finding names, or that were on a disk that an accident has destroyed."""
        self.given_up: set[int] = set()
        """The timelines that the operator has decided against."""
        self.kept: set[int] = set()
        """The timelines that the operator has decided for."""
        self.began: dict[int, tuple[int, Site]] = {}
        """By timeline, the oldest first: when and where a log has first had it."""
        self._skipped_ms = 0
        self._aged: set[int] = set()
        """The timelines from before the last `skip_day`."""
        self.disturbed_us = 0
        """When a fault has last begun, or a node has last started."""

    def add_site(self, number: int, others: tuple[InitialMember, ...]) -> Site:
        """Return a new machine without power or data. Its flags name itself and `others`."""
        config = reachable_node_config(number)
        own = InitialMember(NO_MEMBER, config.name, config.peer_urls, ())
        node = self.add_machine(own, (), own.peer_urls)
        node.advertised_client_urls = config.client_urls
        self.logs.join(node.name, NO_MEMBER, founding_configuration(self.initial_members))
        return Site(self, node, InitialCluster(self.cluster, (*others, own)), self)

    def note(self, node: str, actor: str, what: str) -> None:
        super().note(node, actor, what)
        if actor == "fault" or what.startswith("start_group"):
            self.disturbed_us = self.now_us

    def unix_ms(self) -> int:
        return super().unix_ms() + self._skipped_ms

    def skip_day(self) -> None:
        """Let a day pass for the wall clocks only. Not with a backup, whose times would be doubtful from then on."""
        if self.config.backup is None:
            self._skipped_ms += DAY_MS
            self._aged = set(self.began)

    def site_of(self, process: Process) -> Site:
        return cast("Site", self.node_of(process).self_repair)

    def observe_send(self, process: Process, to: str, message: Message) -> None:
        super().observe_send(process, to, message)
        if isinstance(message, RecoverLog):
            cast("RaftActor", process.actor).is_connected = partial(self._is_connected, process)
        elif isinstance(message, PersistEntries | LogRecovered) and (timeline := self.site_of(process).timeline):
            self.began.setdefault(timeline, (self.now_us, self.site_of(process)))

    def _is_connected(self, process: Process, member: MemberId) -> bool:
        return any(self.site_of(process).reach(url) is Reach.NODE for url in process.addresses.get(member, ()))

    def observe_log(self, process: Process, effect: Log) -> None:
        if self.logs.has_split and effect.event in ("peer_fault", "copy_contradicted"):
            return
        super().observe_log(process, effect)
        if effect.event == "copy_contradicted":  # no store of this world has a wrong value
            raise SimulationFailed(NO_FALSE_ALARM, f"{process!r} finds a difference from {effect.fields['kept']}")
        if effect.event != "serving_stopped" or self.is_newborn(site := self.site_of(process)):
            return
        is_established = self.logs.has_had_leader(site.timeline)  # or it is a restore, and no quorum yet
        if is_established and site.timeline not in self.given_up:
            raise SimulationFailed(QUORUM_STAYS, f"{process!r} stops serving: {effect.fields['reason']}")

    def is_newborn(self, site: Site) -> bool:
        """Return whether a site belongs to a cluster that was founded empty minutes ago."""
        origin = self.logs.configurations.latest(site.node.name).lineage[-1].origin
        return origin == Origin.FOUNDING and site.timeline not in self._aged

    def observe_turn(self, process: Process) -> None:
        """Skip the comparison of the stores, which assumes one history."""
        if self.status is not None:
            self.status.turn_ended(self, process)

    def quorums(self) -> list[list[Site]]:
        """Return each leader that a quorum follows over whole links, with these followers after it."""
        running = [(site, core) for site in (*self.sites, *self.copies) if (core := site.core) is not None]
        found = []
        for leader, own in running:
            if own.leading is not None:
                followers = [
                    site
                    for site, core in running
                    if (core.leader, core.term, site.timeline) == (own.member, own.term, leader.timeline)
                    and site is not leader
                    and core.member in own.configuration.members
                    and self.network.connects(site.node.link, leader.node.link)
                ]
                votes = {site.node.member: True for site in (leader, *followers)}
                if vote_result(own.configuration.voters, own.configuration.outgoing, votes) is VoteResult.WON:
                    found.append([leader, *followers])
        return found

    # --- the ledger ------------------------------------------------------------------------------

    def put(self, site: Site) -> Call | None:
        """Send a put with a new key to a site; return None if its gateway does not run."""
        gateway = site.node.processes.get("gateway")
        if gateway is None:
            return None
        request = write_request("put", PutRequest(key=b"put/%d;" % len(self.history.calls)))
        call = self.history.begin(0, request, 2 * self.config.raft.election_timeout_ms)
        call.begin_us = self.now_us
        self.calls_open[call.id] = self
        gateway.deliver(MailboxItem(Source("client"), b"", call))
        return call

    def on_answer_sent(self, call_id: int, code: int, body: bytes) -> None:
        call = self.history.calls[call_id]
        del self.calls_open[call_id]
        self.history.end(call, code, body)
        call.end_us = self.now_us
        if code == ErrorCode.OK:
            self.acknowledged[call.request.message.key] = call

    def on_gateway_lost(self, node: str) -> None:
        """Leave the calls open: only an answer counts."""

    def keys_of(self, site: Site) -> set[bytes]:
        """Return the keys in the log and in the store of a site."""
        try:
            return set(KEY.findall(site.directory().contents())) if site.has_identity else set()
        except NodeError:  # a repair was interrupted while it moved the files, and has been checked then
            return set()

    def check_ledger(self, member: Site, acknowledged: set[bytes]) -> None:
        """Check that a member of the cluster that is left has these keys, unless a person knows of their loss."""
        rows = self.actor_factory.dump(member.node.processes["applier"].actor)
        missing = acknowledged.difference(KEY.findall(b"".join([key for key, _ in rows])))
        own = {key for key in missing if self.logs.places[key][0] == member.timeline}
        for site in self.copies if missing else ():
            missing -= self.keys_of(site)
        if lost := sorted(own | (missing - self.excused)):
            raise SimulationFailed(WRITES_STAY, f"no store has {lost}, and no finding names them")

    # --- what sites do by themselves -------------------------------------------------------------

    def on_founding(self, site: Site, asked_since_us: int) -> None:
        """Check a site that starts without data, although nobody has told it to."""
        faults = self.fault_plan.network
        if self.disturbed_us + 2 * self.timeout_us > asked_since_us or faults.loss or faults.late:
            return
        for leader, *_ in self.quorums():
            members = self.logs.configurations.latest(leader.node.name).members
            records = [members[each] for each in members if each != leader.node.member]  # a forced copy has its address
            is_known = any(record.store and record.peer_urls == site.node.peer_urls for record in records)
            if is_known and self.network.connects(site.node.link, leader.node.link):
                text = f"{site.node.name} founds a cluster, although {leader.node.name} leads one that knows it"
                raise SimulationFailed(NO_EMPTY_CLUSTER, text)

    def check_newborn(self) -> None:
        """Check that no cluster that was founded empty serves beside an older one, after both had the time to meet."""
        if self.counts["fault_backup_clock"] or self.counts["fault_backup_clocks"]:
            return  # then no cluster knows its age, and a person chooses
        leaders = [quorum[0] for quorum in self.quorums() if quorum[0] in self.sites]
        newborn = [site for site in leaders if self.is_newborn(site) and site.timeline not in self.kept]
        older = [site for site in leaders if not self.is_newborn(site)]
        for one, other in product(newborn, older):
            table = self.logs.configurations.latest(other.node.name)
            # A forced cluster calls none of its former members.
            is_called = any(each.peer_urls == one.node.peer_urls for each in (table.members | table.returning).values())
            is_forced = any(each.origin == Origin.FORCE for each in table.lineage)
            if table.lineage[0].id != one.timeline and (is_called or not is_forced):
                raise SimulationFailed(NO_EMPTY_CLUSTER, f"{one.node.name} serves beside {other.node.name}")

    def on_giving_up(self, site: Site, damaged: Damaged, departure: Departure | None) -> None:
        """Check a site that halts for a repair."""
        if site.node.memory.timeline in self.given_up or self.is_newborn(site) or self.logs.has_split:
            return
        if any(site in quorum for quorum in self.quorums()):
            raise SimulationFailed(QUORUM_STAYS, f"{site.node.name} belongs to a working quorum, and halts: {damaged}")
        if departure is None or departure.timeline == site.timeline or site in self.copies:
            return
        began_us, origin = self.began[departure.timeline]
        if origin in self.copies:
            raise SimulationFailed(QUORUM_STAYS, f"{site.node.name} halts for the copy {origin.node.name}: {damaged}")
        for key in sorted(self.keys_of(site) & self.acknowledged.keys()):
            is_younger = self.acknowledged[key].begin_us > began_us + self.timeout_us
            if is_younger and self.logs.places[key][0] == site.timeline:
                text = f"{site.node.name} has {key!r}, which is younger than the other timeline, and halts: {damaged}"
                raise SimulationFailed(QUORUM_STAYS, text)

    def on_setting_aside(self, site: Site, repair: Repair) -> None:
        """Check that data is marked if it has acknowledged writes that the cluster of the repair lacks."""
        assert repair.joined is not None, "the repair was granted"
        if site in self.copies:
            raise SimulationFailed(COPY_STAYS_OUT, f"{site.node.name} joins as {repair.joined.member:x}")
        _, origin = self.began.get(repair.joined.timeline, (0, site))
        if origin in self.copies:
            raise SimulationFailed(NOBODY_JOINS_A_COPY, f"{site.node.name} is repaired by {origin.node.name}")
        unshared = self.keys_of(site) & self.acknowledged.keys()
        members = [each for each in (*self.sites, *self.copies) if each.has_identity and each is not site]
        members = [
            each for each in members if repair.joined.member in self.logs.configurations.latest(each.node.name).members
        ]
        for each in members:
            unshared = unshared and unshared - self.keys_of(each)
        after = repair.damaged.unshared_after
        unmarked = sorted(key for key in unshared if after is None or self.logs.places[key][1] <= after)
        if unmarked and members and not self.logs.has_split:  # then the comparison with the copy marks it
            text = f"{site.node.name} moves {unmarked} aside, which its new cluster lacks, and marks all after {after}"
            raise SimulationFailed(WRITES_STAY, text)
        self.counts["unshared_writes_marked"] += len(unshared)
        self.excused |= unshared

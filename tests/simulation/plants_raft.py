"""Planted bugs of raft: elections, commits and linearizable reads."""

from collections.abc import Callable
from dataclasses import replace
from itertools import product
from typing import Any

import pytest
from plants import CORES, CORES_WITH_MANY_CHANGES, PARTITIONS, SLOW_PARTITIONS, Nodes, planted, with_busy_clients

from actors.raft.effects import ActorEffects
from actors.raft.peers import PeerAdmission
from actors.runtime import bootstrap
from actors.runtime.actor import Actor
from config.cluster import RaftConfig
from protocol.entries import LogMark, LogPosition
from protocol.messages.peer import AppendEntries, RequestVote
from protocol.node import NodeIdentity
from protocol.types import Index, Millis
from raft import check_quorum, leader, membership, quorum, snapshot
from raft.core import Raft
from raft.election import Elections
from raft.follower import Follower
from raft.leader import Replication
from raft.read_index import ReadIndexQueue
from raft.roles import Role
from testing.simulator.clients.history import Call
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.machine import Machine
from testing.simulator.cluster.network import NetworkFaults
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.transport import Connection
from testing.simulator.cluster.world import World
from testing.simulator.raft_core.cluster import CoreCluster, WireMessage
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.runs.options import Options
from testing.simulator.runs.report import Report

CORE = "core safety"
"""An assertion in a cluster of raft cores."""
COMPLETE = "leader completeness"
MAJORITY = "committed is on a majority"
BAD_NETWORK = NetworkFaults(delay_us_mean=2000, loss=0.05, duplicate=0.1, late=0.1, late_us_max=300_000, reorder=True)


class _CommitsAlone(ProductionActorFactory):
    """The member n2 starts as a cluster of one."""

    def make_raft(self, node: Machine, identity: NodeIdentity) -> Actor:
        if node.name == "n2":
            alone = tuple(
                initial_member
                for initial_member in identity.initial_members
                if initial_member.member == identity.member
            )
            identity = identity._replace(initial_members=alone)
        return super().make_raft(node, identity)


@planted(
    "a member that believes it is the whole cluster",
    PARTITIONS,
    {"committed is on a majority", "election safety", "state machine safety"},
)
def commits_alone(_monkeypatch: pytest.MonkeyPatch) -> type[ProductionActorFactory]:
    """The member elects itself and commits alone."""
    return _CommitsAlone


@planted(
    "two leaders whose proposals are both acknowledged: a leader commits what is on its own disk",
    PARTITIONS,
    {"committed is on a majority", "state machine safety"},
)
def commits_without_followers(monkeypatch: pytest.MonkeyPatch) -> None:
    """A leader commits entries without its followers, on both sides of a partition."""

    def own_durable(_voters: Any, _outgoing: Any, durable: Any) -> Any:
        return max(durable.values())

    monkeypatch.setattr(leader, "committed_index", own_durable)


class Figure:
    """The schedule of figure 3.7 in the thesis, with a number of entries that depends on the seed."""

    name = "the schedule of figure 3.7"

    def run(self, seed: int, actor_factory: type[ProductionActorFactory] | None) -> Report:
        assert actor_factory is None, "raft cores have no actor factory"
        report = Report(seed)
        try:
            self._run_schedule(1 + seed % 3)
        except SimulationFailed as failure:
            report.failure = failure
        return report

    def _run_schedule(self, entries: int) -> None:
        """Run the steps (a) to (e) of the figure."""
        cluster = CoreCluster(5, config=RaftConfig(max_append_entries=entries))
        cluster.elect(1)
        cluster.isolate(1, 2)  # (a) entries of the first term reach one follower only
        for number in range(entries):
            cluster.propose(1, b"old %d" % number, number + 1)
        cluster.settle()
        cluster.crash(1)
        cluster.heal()  # (b) another leader appends its own entries, which reach no follower
        _win(cluster, 5, 3, 4)
        cluster.wire.clear()
        cluster.crash(5)
        cluster.restart(1)  # (c) the first leads again; its old entries reach a majority, its no-op does not
        _win(cluster, 1, 2, 3)
        newest = cluster.core(1).term
        _settle_without(cluster, lambda wire: wire.to == 4 or (wire.to == 3 and _takes(cluster, wire, newest)))
        cluster.crash(1)
        cluster.restart(5)  # (d) the other leads again and replaces them, unless they are committed
        _win(cluster, 5, 3, 4)
        cluster.restart(1)
        cluster.advance(2000)


def _win(cluster: CoreCluster, number: int, *others: int) -> None:
    """Elect a member, and lose its appends."""
    member = cluster[number]
    for _ in range(2):  # the first attempt may fail because its term is too old
        for each in (number, *others):
            cluster.core(each).elections.due = Millis(cluster.now + 10 * cluster.config.election_timeout_ms)
            cluster.core(each).elections.last_leader_message_at = None
        member.core.elections.due = cluster.now
        member.core.tick(cluster.now)
        member.turn()
        _settle_without(cluster, lambda _wire: True, lambda: member.core.role is Role.LEADER)
        if member.core.role is Role.LEADER:
            return
    raise AssertionError(f"{number} was not elected")


def _takes(cluster: CoreCluster, wire: WireMessage, term: int) -> bool:
    """Return whether the receiver would append an entry of that term."""
    message = wire.message
    assert isinstance(message, AppendEntries), "only appends carry entries"
    return message.entries[-1].term == term and cluster.core(wire.to).log.holds(message.previous)


def _carries_entries(wire: WireMessage) -> bool:
    return isinstance(wire.message, AppendEntries) and bool(wire.message.entries)


def _settle_without(
    cluster: CoreCluster, lost: Callable[[WireMessage], bool], done: Callable[[], bool] = lambda: False
) -> None:
    """Deliver and persist until nothing is left or `done()` is true. Appends for which `lost` is true are dropped."""
    for _ in range(1000):
        while cluster.wire and _carries_entries(cluster.wire[0]) and lost(cluster.wire[0]):
            cluster.wire.pop(0)
        busy = cluster.deliver()
        for member in cluster.members.values():
            if member.up:
                busy = member.persist() or busy
                busy = member.apply() or busy
        if not busy or done():
            return
    raise AssertionError("the cluster does not settle")


@planted("entries of an older term committed by counting", Figure(), COMPLETE)
def counts_old_terms(monkeypatch: pytest.MonkeyPatch) -> None:
    """Entries of an earlier term may still be replaced, also if a majority has them (thesis, figure 3.7)."""

    def advance_commit(leader: Replication) -> None:
        raft = leader._state
        leading = raft.leading
        assert leading is not None, "only a leader counts"
        durable = {member: progress.matched for member, progress in leading.progress.items()}
        durable[raft.member] = raft.log.durable
        configuration = raft.configuration
        index = quorum.committed_index(configuration.voters, configuration.outgoing, durable)
        if index > raft.commit:
            raft.commit = index
            leader._reads.own_term_committed()
            if leader._changes.continue_change():
                leader._elections.step_down("removed")

    monkeypatch.setattr(Replication, "advance_commit", advance_commit)


@planted("a vote for a candidate whose log is shorter", CORES, COMPLETE)
def votes_for_shorter_logs(monkeypatch: pytest.MonkeyPatch) -> None:
    """The candidate's log is not compared."""
    original = Elections.on_request_vote

    def on_request_vote(elections: Elections, sender: Any, message: Any) -> None:
        assert isinstance(message, RequestVote)
        newest = max(message.last, elections._state.log.last)
        original(elections, sender, message.model_copy(update={"last": newest}))

    monkeypatch.setattr(Elections, "on_request_vote", on_request_vote)


@planted(
    "a delayed append that truncates acknowledged entries",
    Nodes(rates={"leader_cut": 0.5}, network=BAD_NETWORK),
    {
        "serves writes after faults end",
        "leader completeness",
        "committed entries stay",
        "no actor raises",
        "last position",
        "committed is on a majority",
        "no actor halts",
    },
)
def truncates_always(monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower truncates its log at the end of every append, although no entry differs."""
    original = Follower._append_new_entries

    def append_and_truncate(follower: Follower, message: AppendEntries) -> None:
        original(follower, message)
        raft = follower._state
        end = message.previous.index + len(message.entries)
        if message.entries and raft.commit <= end < raft.log.last.index:
            raft.truncate_log(Index(end + 1))

    monkeypatch.setattr(Follower, "_append_new_entries", append_and_truncate)


@planted("a joint commit by the new majority alone", CORES, MAJORITY)
def commits_by_the_new_half(monkeypatch: pytest.MonkeyPatch) -> None:
    """Both majorities of a joint configuration must have an entry (thesis 4.3)."""
    original = quorum.committed_index
    monkeypatch.setattr(leader, "committed_index", lambda voters, _outgoing, durable: original(voters, (), durable))


@planted(
    "membership changes that overlap",
    CORES_WITH_MANY_CHANGES,
    {COMPLETE, MAJORITY, CORE, "leader is a voter", "election safety"},
)
def overlaps_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Overlapping changes allow two majorities without a common member (thesis 4.1)."""
    monkeypatch.setattr(membership, "change_in_flight", lambda _raft: False)


@planted("a snapshot installed without its configuration", CORES, CORE)
def installs_without_configuration(monkeypatch: pytest.MonkeyPatch) -> None:
    """Log and store are replaced, but the configuration stays."""
    original = snapshot.install

    def install(raft: Raft, stage: str, position: LogPosition, _configuration: bytes) -> LogMark | None:
        return original(raft, stage, position, raft.configuration.encode())

    monkeypatch.setattr(snapshot, "install", install)


# --- reads ------------------------------------------------------------------------------------------


class _ReadsLocally(ProductionActorFactory):
    """Makes linearizable reads serializable."""

    def submit(self, connection: Connection, call: Call) -> None:
        body = call.request.body
        if call.request.method == "range" and not call.request.serializable:
            object.__setattr__(call.request, "body", body + b"\x38\x01")
        super().submit(connection, call)


PAUSES = Nodes(rates={"partition": 1.0, "clock_skew": 1.0})


def stall_a_leader_that_is_cut_off(world: World) -> None:
    """Its clock nearly stops, so it does not notice that no quorum answers."""

    def stall() -> None:
        if (leader := world.leader()) is not None and world.faults_active:
            leader.clock.set(rate=1, unreliable_us=3 * timeout_us)
            world.at(world.now_us + 3 * timeout_us, leader.clock.set)
            for other, bulk in product(world.nodes, (False, True)):
                world.network.cut(other.link, leader.link, bulk=bulk)
                world.network.cut(leader.link, other.link, bulk=bulk)

    timeout_us = world.config.raft.election_timeout_ms * 1000
    with_busy_clients()(world)
    world.at(world.now_us + 2 * timeout_us, stall)


STALLS = Nodes(on_world=stall_a_leader_that_is_cut_off)
LAGS = Nodes(
    rates={"bulk_cut": 0.8},
    network=replace(BAD_NETWORK, delay_us_mean=60_000, loss=0.0, duplicate=0.5, late=0.4, late_us_max=1_000_000),
    on_world=with_busy_clients(),
)
STALE = {"linearizable reads are fresh", "linearizable"}


@planted("local reads in place of linearizable ones", SLOW_PARTITIONS, STALE)
def reads_locally(_monkeypatch: pytest.MonkeyPatch) -> type[ProductionActorFactory]:
    """A partitioned member serves an old state."""
    return _ReadsLocally


@planted("linearizable reads without a quorum", PAUSES, STALE)
def reads_by_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    """A former leader serves reads until it receives a message of the next one."""
    monkeypatch.setattr(ReadIndexQueue, "_is_confirmed", lambda _reads, _round: True)
    monkeypatch.setattr(check_quorum, "quorum_is_active", lambda _state, _leading: True)


@planted("a stale response to a read index request accepted", LAGS, STALE)
def accepts_stale_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    """All requests have the same context, so a late response to an old one counts for the next."""
    original = ReadIndexQueue.ask

    def ask(reads: ReadIndexQueue) -> None:
        if not reads.pending:
            reads._context = 0
        original(reads)

    monkeypatch.setattr(ReadIndexQueue, "ask", ask)


@planted("a read confirmed by heartbeats that were sent before it", STALLS, STALE)
def confirms_by_old_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every heartbeat response of this term counts (etcd#20418)."""
    original = ReadIndexQueue._is_confirmed
    monkeypatch.setattr(ReadIndexQueue, "_is_confirmed", lambda reads, _round: original(reads, 1))


# --- peer admission ---------------------------------------------------------------------------------


def empty_the_only_witness(world: World) -> None:
    """One follower misses entries. Then the leader goes off, and the other follower starts with an empty disk."""

    def miss_entries() -> None:
        leader = world.leader()
        assert leader is not None
        behind, witness = (node for node in world.nodes if node is not leader)
        world.network.cut(leader.link, behind.link, bulk=True)
        world.at(world.now_us + 1_000_000, lose_them, leader, witness)

    def lose_them(leader: SimNode, witness: SimNode) -> None:
        leader.lose_power("script")
        witness.lose_power("script")
        witness.insert_empty_disk()
        witness.boot()

    world.faults.on_node_down = lambda _node: None  # type: ignore[method-assign, assignment]
    world.at(2_000_000, miss_entries)


@planted(
    "an empty data directory that is accepted under its member's id",
    Nodes("a node that starts with an empty data directory", on_world=empty_the_only_witness),
    COMPLETE,
)
def accepts_empty_directories(monkeypatch: pytest.MonkeyPatch) -> None:
    """The member votes and acknowledges although it has lost its earlier votes and entries."""
    monkeypatch.setattr(PeerAdmission, "admits", lambda *_arguments: True)
    halt = ActorEffects.halt
    monkeypatch.setattr(ActorEffects, "halt", lambda self, why: None if why.damage else halt(self, why))


LOST_DISKS = Nodes(
    "nodes of which a majority lose their disks",
    options=Options(nodes=3, ticks=80, faults=frozenset({"lost_disks", "loss"})),
)


@planted("a member with data that lets nodes without data found its cluster", LOST_DISKS, {"no cluster starts empty"})
def lets_empty_nodes_start(monkeypatch: pytest.MonkeyPatch) -> None:
    """They elect a leader, and serve an empty store."""
    monkeypatch.setattr(bootstrap, "_raise_refusal", lambda *_arguments: None)


@planted(
    "a pre-vote that is refused for an election timeout, also after the leader is known to be gone",
    Nodes(rates={"kill_leader": 0.01}),
    "a new leader at once",
)
def clings_to_leader_that_is_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    def has_live_leader(self: Elections) -> bool:
        return self._state.leading is not None or self.has_heard_leader()

    monkeypatch.setattr(Elections, "_has_live_leader", has_live_leader)

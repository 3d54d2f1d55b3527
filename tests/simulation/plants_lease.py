"""Planted bugs of leases: leases that end too early or too late."""

import random
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

import pytest
from asker import Asker
from lease_model import LEASES, TTLS_S, LeaseModel
from lease_world import LeaseWorld
from plants import planted

from actors.applier.lessor import LeaseRequests, Lessor
from protocol.entries import Entry, decode_upkeep
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Millis
from raft import read_index
from storage.mvcc.records import LeaseRecord
from storage.mvcc.store import MvccStore
from testing.simulator.checks.lease_times import LeaseChecker, LogTimes
from testing.simulator.checks.log_replay import check_history
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.settings import draw_config
from testing.simulator.cluster.world import World
from testing.simulator.faults.plan import NO_FAULTS
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.runs.leases import run_lease_seed
from testing.simulator.runs.options import Options
from testing.simulator.runs.report import Report, reporting

STEPS = 150


class FormerLeaderWorld(LeaseWorld):
    """A world in which a former leader does not know of its successor, and its lease upkeep still gets into the log."""

    former_leader: Lessor | None = None

    def elect(self, *, outage_ms: int = 0, upkeep_survives: bool = False) -> None:
        """Elect another leader, while the former one still runs."""
        former_leader = deepcopy(self.lessor)
        super().elect(outage_ms=outage_ms, upkeep_survives=upkeep_survives)
        self.former_leader = former_leader

    def run(self, duration_ms: int) -> None:
        """Let time pass for both leaders."""
        super().run(duration_ms)
        upkeep = (
            self.former_leader.advance(self.driver.store.engine, self.now) if self.former_leader is not None else None
        )
        if upkeep is not None:
            self._apply(upkeep)
            self._follow()
            self.settle()


@dataclass(frozen=True)
class Leases:
    """The lease code of successive leaders with one store, and the promises to clients."""

    name: str = "leases and leaders"

    def run(self, seed: int, actor_factory: type[ProductionActorFactory] | None) -> Report:
        assert actor_factory is None, "leases have no nodes"
        report = Report(seed)
        model, rng = LeaseModel(), random.Random(f"{seed}/leases")
        model.world = FormerLeaderWorld()
        try:
            for _ in range(STEPS):
                _step(model, rng)
            model.teardown()
        except AssertionError as error:
            report.failure = SimulationFailed("leases keep their promises", str(error))
        return report


def _step(model: LeaseModel, rng: random.Random) -> None:
    lease = rng.choice(LEASES)
    chosen = rng.randrange(7)
    if chosen == 0:
        model.grant(lease, rng.choice(TTLS_S))
    elif chosen == 1 and rng.random() < 0.3:
        model.revoke(lease)
    elif chosen in (2, 3):
        model.keep_alive(lease, patient=rng.random() < 0.5)
    elif chosen == 4:
        model.time_passes(rng.choice((1, 300, 999, 1000, 4000, 18_000, 20_000)))
    elif chosen == 5 and rng.random() < 0.3:
        model.lessor_stands_still(rng.choice((1, 500, 5000)))
        if model.world.pending_upkeep is not None and rng.random() < 0.5:
            model.refuse()
    elif chosen == 6:
        model.elect(rng.choice((0, 1500, 3000)), upkeep_survives=rng.random() < 0.5)


@dataclass(frozen=True)
class LeaseNodes:
    """Whole nodes with clients that hold leases."""

    name: str = "nodes and leases"
    faults: frozenset[str] | None = None

    def run(self, seed: int, actor_factory: type[ProductionActorFactory] | None) -> Report:
        assert actor_factory is None, "lease runs have their own actor factory"
        return run_lease_seed(seed, Options(nodes=3, faults=self.faults))


@dataclass(frozen=True)
class DeposedLeader:
    """A leader is replaced within milliseconds and hears nothing of it, while clients go on to ask it."""

    name: str = "a deposed leader with clients"

    def run(self, seed: int, actor_factory: type[ProductionActorFactory] | None) -> Report:
        assert actor_factory is None, "the run has the production actors"
        config = draw_config(seed, 3, frozenset())
        world = World(seed, config, NO_FAULTS, ProductionActorFactory(config))
        times, report = LogTimes(world), Report(seed)
        holder, newcomer = Asker(world, 1), Asker(world, 2)
        with reporting(world, report):
            for node in world.nodes:
                node.boot()
            holder.ask(world.nodes[0], "grant", rpc.LeaseGrantRequest(ID=1, TTL=3))
            world.run_until(world.now_us + world.rng("wait").randrange(200_000, 1_200_000))
            former, successor = _depose_leader(world)
            newcomer.ask(successor, "grant", rpc.LeaseGrantRequest(ID=2, TTL=600))
            while holder.try_to_ask(former, "keep_alive", rpc.LeaseKeepAliveRequest(ID=1), 200_000):
                world.counts["renewed_after_election"] += 1
                if world.counts["renewed_after_election"] == 1:
                    newcomer.try_to_ask(former, "keep_alive", rpc.LeaseKeepAliveRequest(ID=2), 10_000)
                world.run_until(world.now_us + 20_000)
            world.run_until(world.now_us + 5_000_000)
            Asker(world, 3).ask(successor, "keep_alive", rpc.LeaseKeepAliveRequest(ID=1))
            replay = check_history(world.history, world.logs.committed.entries)
            world.counts.update(LeaseChecker(world, times, replay).check())
        return report


def _depose_leader(world: World) -> tuple[SimNode, SimNode]:
    """Let a follower campaign at once, and the leader receive nothing more; return both."""
    former = world.leader()
    assert former is not None
    followers = [node for node in world.nodes if node is not former]
    for follower in followers:
        for bulk in (False, True):
            world.network.cut(follower.member, former.member, bulk=bulk)
    former.processes["raft"].actor.core.transfer.start_to_best()  # type: ignore[attr-defined]
    world.run_until(world.now_us + 1_000_000, lambda: world.leader() is not former)
    successor = world.leader()
    assert successor is not None
    assert successor is not former
    return former, successor


DEPOSED_LEADER = DeposedLeader()
LEASE_NODES = LeaseNodes()
SLOW_LEASE_NODES = LeaseNodes("nodes and leases, with long stalls", frozenset({"slow_entry", "pause"}))
LEASE_WORLD = Leases()
PROMISES_KEPT = "leases keep their promises"


@planted("a lease expired by a former leader", LEASE_WORLD, PROMISES_KEPT)
def accepts_former_leaders(monkeypatch: pytest.MonkeyPatch) -> None:
    """A store accepts upkeep of an earlier term, although the new leader has answered keep-alives."""

    def apply_lease_upkeep(store: MvccStore, entry: Entry) -> None:
        upkeep = decode_upkeep(entry.data)
        for lease, granted, remaining_ms in upkeep.recorded:
            store.leases.record_remaining(lease, granted, remaining_ms)
        store.revision = store.leases.expire(upkeep.expired, store.revision, store.engine)

    monkeypatch.setattr(MvccStore, "_apply_lease_upkeep", apply_lease_upkeep)


@planted("a new leader that continues with the recorded TTL, without extending it", LEASE_WORLD, PROMISES_KEPT)
def inherits_without_extension(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep-alives since the last checkpoint are lost."""
    original = Lessor._add_from_store

    def inherit(lessor: Lessor, lease: Any, record: LeaseRecord) -> Any:
        left_ms = record.remaining_ms if record.remaining_ms >= 0 else record.ttl_s * 500
        return original(lessor, lease, record._replace(remaining_ms=left_ms))

    monkeypatch.setattr(Lessor, "_add_from_store", inherit)


@planted("a keep-alive answered while a shorter TTL is recorded", LEASE_WORLD, PROMISES_KEPT)
def answers_before_record_is_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The next leader continues with the recorded TTL."""
    original = Lessor.keep_alive

    def keep_alive(lessor: Lessor, lease: int, reader: Any, confirmed_at: Millis, now: Millis) -> int | None:
        timer = lessor._timer(lease, reader, now)  # type: ignore[arg-type]
        if timer is not None:
            timer.recorded = False
        return original(lessor, lease, reader, confirmed_at, now)

    monkeypatch.setattr(Lessor, "keep_alive", keep_alive)


@planted("a lease that does not expire after a change of leader", LEASE_WORLD, PROMISES_KEPT)
def forgets_inherited_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    """The new leader knows only the leases that were granted in its own term."""
    monkeypatch.setattr(Lessor, "_load_leases", lambda lessor, _reader: setattr(lessor, "_cursor", None))


@planted("a lease that expires 400 ms early", LEASE_NODES, "no lease expires early")
def expires_early(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader's timer is 400 ms too short."""
    original = Lessor._add

    def add(lessor: Lessor, lease: Any, record: LeaseRecord, expires_at: Millis, checkpoint_at: Millis) -> Any:
        return original(lessor, lease, record, Millis(expires_at - 400), checkpoint_at)

    monkeypatch.setattr(Lessor, "_add", add)


@planted(
    "leases that expire because the leader's applier did not run", SLOW_LEASE_NODES, "stalled leader expires no lease"
)
def forgets_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Time counts while an entry is applied and no lease can be kept alive."""
    monkeypatch.setattr(Lessor, "_note_run", lambda lessor, now: setattr(lessor, "_ran_at", now))


@planted("a keep-alive answered for a lease that has ended", DEPOSED_LEADER, "ended lease stays ended")
def keeps_expired_leases_alive(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every keep-alive is answered with a TTL."""
    original = Lessor.keep_alive

    def keep_alive(lessor: Lessor, lease: int, reader: Any, confirmed_at: Millis, now: Millis) -> int | None:
        ttl_s = original(lessor, lease, reader, confirmed_at, now)
        return ttl_s if ttl_s != 0 else 2

    monkeypatch.setattr(Lessor, "keep_alive", keep_alive)


@planted("a reported TTL that is shorter than the promised one", LEASE_NODES, "reported TTL is not too short")
def reports_short_ttl(monkeypatch: pytest.MonkeyPatch) -> None:
    """The response is two seconds too low."""
    original = Lessor.remaining

    def remaining(lessor: Lessor, lease: int, reader: Any, confirmed_at: Millis, now: Millis) -> Any:
        left = original(lessor, lease, reader, confirmed_at, now)
        return left if left is None or left[0] < 0 else (max(0, left[0] - 2), left[1])

    monkeypatch.setattr(Lessor, "remaining", remaining)


@planted("keep-alives answered from a confirmation that is too old", DEPOSED_LEADER, "no lease expires early")
def trusts_old_confirmations(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raft and the lessor take a confirmation as recent for two election timeouts; the next leader adds only one."""
    original = Lessor.keep_alive

    def keep_alive(lessor: Lessor, lease: int, reader: Any, confirmed_at: Millis, now: Millis) -> int | None:
        return original(lessor, lease, reader, Millis(confirmed_at + lessor._extension_ms), now)

    monkeypatch.setattr(read_index, "RECENT_ELECTION_TIMEOUTS", 2.0)
    monkeypatch.setattr(Lessor, "keep_alive", keep_alive)


@planted("a lease reported as missing by a deposed leader", DEPOSED_LEADER, "reported TTL is not too short")
def denies_leases_without_round(monkeypatch: pytest.MonkeyPatch) -> None:
    """A recent confirmation is taken as enough for every answer."""
    original = LeaseRequests.on_serve_calls

    def on_serve_calls(requests: LeaseRequests, message: Any, store: MvccStore, now: Millis) -> Any:
        return original(requests, message.model_copy(update={"had_round": True}), store, now)

    monkeypatch.setattr(LeaseRequests, "on_serve_calls", on_serve_calls)

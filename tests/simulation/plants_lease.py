"""Planted bugs of leases: leases that end too early or too late."""

import random
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

import pytest
from lease_model import LEASES, TTLS_S, LeaseModel
from lease_world import LeaseWorld
from plants import planted

from actors.applier.lessor import Lessor
from protocol.entries import Entry, decode_upkeep
from protocol.types import Millis
from storage.mvcc.records import LeaseRecord
from storage.mvcc.store import MvccStore
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.runs.leases import run_lease_seed
from testing.simulator.runs.options import Options
from testing.simulator.runs.report import Report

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


LEASE_NODES = LeaseNodes()
SLOW_LEASE_NODES = LeaseNodes("nodes and leases, with long stalls", frozenset({"slow_entry", "pause"}))
LEASE_WORLD = Leases()
PROMISES_KEPT = "leases keep their promises"


@planted("a lease expired by a former leader", LEASE_WORLD, PROMISES_KEPT, 50, first=7)
def accepts_former_leaders(monkeypatch: pytest.MonkeyPatch) -> None:
    """A store accepts upkeep of an earlier term, although the new leader has answered keep-alives."""

    def apply_lease_upkeep(store: MvccStore, entry: Entry) -> None:
        upkeep = decode_upkeep(entry.data)
        for lease, granted, remaining_ms in upkeep.recorded:
            store.leases.record_remaining(lease, granted, remaining_ms)
        store.revision = store.leases.expire(upkeep.expired, store.revision)

    monkeypatch.setattr(MvccStore, "_apply_lease_upkeep", apply_lease_upkeep)


@planted(
    "a new leader that continues with the recorded TTL, without extending it", LEASE_WORLD, PROMISES_KEPT, 30, first=4
)
def inherits_without_extension(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep-alives since the last checkpoint are lost."""
    original = Lessor._add_from_store

    def inherit(lessor: Lessor, lease: Any, record: LeaseRecord) -> Any:
        left_ms = record.remaining_ms if record.remaining_ms >= 0 else record.ttl_s * 500
        return original(lessor, lease, record._replace(remaining_ms=left_ms))

    monkeypatch.setattr(Lessor, "_add_from_store", inherit)


@planted("a keep-alive answered while a shorter TTL is recorded", LEASE_WORLD, PROMISES_KEPT, 150, first=4)
def answers_before_record_is_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The next leader continues with the recorded TTL."""
    original = Lessor.keep_alive

    def keep_alive(lessor: Lessor, lease: int, reader: Any, confirmed_at: Millis, now: Millis) -> int | None:
        timer = lessor._timer(lease, reader, now)  # type: ignore[arg-type]
        if timer is not None:
            timer.recorded = False
        return original(lessor, lease, reader, confirmed_at, now)

    monkeypatch.setattr(Lessor, "keep_alive", keep_alive)


@planted("a lease that does not expire after a change of leader", LEASE_WORLD, PROMISES_KEPT, 8)
def forgets_inherited_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    """The new leader knows only the leases that were granted in its own term."""
    monkeypatch.setattr(Lessor, "_load_leases", lambda lessor, _reader: setattr(lessor, "_cursor", None))


@planted("a lease that expires 400 ms early", LEASE_NODES, "no lease expires early", 4)
def expires_early(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader's timer is 400 ms too short."""
    original = Lessor._add

    def add(lessor: Lessor, lease: Any, record: LeaseRecord, expires_at: Millis, checkpoint_at: Millis) -> Any:
        return original(lessor, lease, record, Millis(expires_at - 400), checkpoint_at)

    monkeypatch.setattr(Lessor, "_add", add)


@planted(
    "leases that expire because the leader's applier did not run",
    SLOW_LEASE_NODES,
    "stalled leader expires no lease",
    12,
)
def forgets_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Time counts while an entry is applied and no lease can be kept alive."""
    monkeypatch.setattr(Lessor, "_note_run", lambda lessor, now: setattr(lessor, "_ran_at", now))


@planted(
    "a keep-alive answered for a lease that has ended",
    LEASE_NODES,
    {"ended lease stays ended", "no lease expires early"},
    12,
)
def keeps_expired_leases_alive(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every keep-alive is answered with a TTL."""
    original = Lessor.keep_alive

    def keep_alive(lessor: Lessor, lease: int, reader: Any, confirmed_at: Millis, now: Millis) -> int | None:
        ttl_s = original(lessor, lease, reader, confirmed_at, now)
        return ttl_s if ttl_s != 0 else 2

    monkeypatch.setattr(Lessor, "keep_alive", keep_alive)


@planted("a reported TTL that is shorter than the promised one", LEASE_NODES, "reported TTL is not too short", 10)
def reports_short_ttl(monkeypatch: pytest.MonkeyPatch) -> None:
    """The response is two seconds too low."""
    original = Lessor.remaining

    def remaining(lessor: Lessor, lease: int, reader: Any, confirmed_at: Millis, now: Millis) -> Any:
        left = original(lessor, lease, reader, confirmed_at, now)
        return left if left is None or left[0] < 0 else (max(0, left[0] - 2), left[1])

    monkeypatch.setattr(Lessor, "remaining", remaining)

"""Planted bugs of nodes with several gateways."""

from dataclasses import dataclass
from typing import Any

import pytest
from plants import TICKS, planted

from actors.gateway.early_replies import EarlyReplies
from actors.gateway.siblings.read_order_barriers import Barriers
from actors.runtime.effects import Effect
from storage.cluster_state import batch_deduplication
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.network import NO_NETWORK_FAULTS
from testing.simulator.faults.fault_kinds_and_rates import FaultPlan
from testing.simulator.runs.lease_run import run_lease_seed
from testing.simulator.runs.run_options import Options
from testing.simulator.runs.run_phases import run_seed
from testing.simulator.runs.run_report import Report
from testing.simulator.runs.watch_run import run_watch_seed

RUNS: dict[str, Any] = {"": run_seed, "watch": run_watch_seed, "lease": run_lease_seed}


@dataclass(frozen=True)
class SeveralGateways:
    """One node with two or three gateways, whose actors are paused and send late."""

    clients: str = ""
    """The kind of clients besides those that read and write."""

    @property
    def name(self) -> str:
        """A short description of the runs."""
        return "a node with several gateways" + (f", and {self.clients} clients" if self.clients else "")

    def run(self, seed: int, actor_factory: type[ProductionActorFactory] | None) -> Report:
        """Run one seed."""
        assert actor_factory is None, "these bugs are patches"
        fault_plan = FaultPlan(NO_NETWORK_FAULTS, {"pause": 0.5}, held_up=0.3)
        options = Options(nodes=1, ticks=TICKS, extreme_settings=frozenset({"gateways"}), fault_plan=fault_plan)
        report: Report = RUNS[self.clients](seed, options)
        return report


@planted("early replies although there are other gateways", SeveralGateways(), "revisions never go back", 60)
def replies_early_beside_other_gateways(monkeypatch: pytest.MonkeyPatch) -> None:
    """A serializable read through another gateway does not wait for the entry."""
    original = EarlyReplies.begin

    def begin(replies: EarlyReplies, *arguments: Any) -> int:
        replies._is_only_gateway = True
        return original(replies, *arguments)

    monkeypatch.setattr(EarlyReplies, "begin", begin)


@planted(
    "a watch that begins at the revision of its own gateway", SeveralGateways("watch"), "revisions never go back", 30
)
def watches_without_barrier(monkeypatch: pytest.MonkeyPatch) -> None:
    """Another gateway has shown a later revision, and the applier's message to this one is still on its way."""
    monkeypatch.setattr(Barriers, "before_messages", lambda _barriers, opener: opener)


@planted("a keep-alive with the revision of its own gateway", SeveralGateways("lease"), "revisions never go back", 4)
def keeps_alive_without_barrier(monkeypatch: pytest.MonkeyPatch) -> None:
    """The gateway has not heard of the writes through other gateways."""
    original = Barriers.end_turn

    def end_turn(barriers: Barriers, effects: list[Effect], *, is_caught_up: bool) -> list[Effect]:
        return effects + original(barriers, [], is_caught_up=is_caught_up)

    monkeypatch.setattr(Barriers, "end_turn", end_turn)


@planted(
    "one window of applied batches for all gateways of a member",
    SeveralGateways(),
    {"responses match the model", "stores match the model", "serves writes after faults end"},
    4,
)
def shares_window_of_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    """The batches of a gateway count as those of an earlier incarnation of another one."""
    monkeypatch.setattr(batch_deduplication, "gateway_of", lambda _number: 0)

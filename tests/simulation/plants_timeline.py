"""Planted bugs in what members do about other clusters."""

from dataclasses import dataclass

import pytest
from plants import planted

from actors.applier.predecessor import Predecessor
from actors.raft import repairs, timelines
from actors.raft.arrival import Call
from actors.raft.verdict import decide
from actors.runtime import bootstrap
from protocol.damage import Departure
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.timeline_world import NO_EMPTY_CLUSTER, QUORUM_STAYS, WRITES_STAY
from testing.simulator.runs.options import Options
from testing.simulator.runs.report import Report
from testing.simulator.runs.rollbacks import run_rollback_seed
from testing.simulator.runs.timelines import run_timeline_seed


@dataclass(frozen=True)
class Accident:
    """Whole nodes with one accident, and no other faults."""

    name: str
    kind: str
    ticks: int = Options().ticks

    def run(self, seed: int, actor_factory: type[ProductionActorFactory] | None) -> Report:
        assert actor_factory is None, "runs with timelines have their own actor factory"
        options = Options(nodes=3, faults=frozenset(), ticks=self.ticks)
        return run_timeline_seed(seed, options, accidents=(self.kind,))


class Rollback:
    """Most members return from images, and there are no other faults."""

    name = "rollbacks"

    def run(self, seed: int, actor_factory: type[ProductionActorFactory] | None) -> Report:
        assert actor_factory is None, "runs with timelines have their own actor factory"
        return run_rollback_seed(seed, Options(nodes=3, faults=frozenset()))


COPY = Accident("timelines, with a copy", "copy")
LOST_DISK = Accident("timelines, with a lost disk", "lost_disk")
RESTORE = Accident("timelines, with a restore", "restore")
PARTITION = Accident("timelines, with a recovery in a partition", "recovery_in_partition")
ABSENCE = Accident("timelines, with an absence of a day", "long_absence")
ROLLOUT = Accident("timelines, with volumes that are not mounted", "unmounted_volumes", ticks=300)


def assume(monkeypatch: pytest.MonkeyPatch, **facts: bool) -> None:
    monkeypatch.setattr(timelines, "decide", lambda evidence: decide(evidence._replace(**facts)))


@planted("members obey the notice of a recovered copy", COPY, QUORUM_STAYS)
def obeys_a_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    assume(
        monkeypatch, is_vouched=True, has_quorum=False, has_gone_on=False, may_have_gone_on=False, is_of_majority=False
    )


@planted("a repair compares the copy with nothing", Rollback(), WRITES_STAY)
def forgets_the_old_data(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Predecessor, "_folder", lambda _self: "")


@planted("a history that has run below the mount points is forgotten", Rollback(), WRITES_STAY)
def forgets_another_history(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timelines.Timelines, "on_diverged", lambda *_: None)


@planted("a node without data founds a cluster before it has listened", LOST_DISK, NO_EMPTY_CLUSTER)
def founds_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bootstrap, "LISTEN_MS", 0)


@planted("a cluster that was founded empty serves beside the restored one", RESTORE, NO_EMPTY_CLUSTER)
def never_gives_way(monkeypatch: pytest.MonkeyPatch) -> None:
    assume(monkeypatch, is_newborn=False)


@planted("a working majority gives way to a member that was recovered in a partition", PARTITION, QUORUM_STAYS)
def ignores_its_quorum(monkeypatch: pytest.MonkeyPatch) -> None:
    assume(monkeypatch, has_quorum=False, has_gone_on=False, may_have_gone_on=False, is_of_majority=False)


@planted("writes that only a leaving member has are not marked", PARTITION, WRITES_STAY)
def marks_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timelines, "Departure", lambda timeline, urls, *_: Departure(timeline, urls, None))


@planted("every member repairs itself onto a bare directory", ROLLOUT, WRITES_STAY)
def never_holds_a_repair(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repairs, "disk_verdict", lambda *_, **__: "exempt")


@planted("a survivor stops for the cluster that its emptied machines have founded", ABSENCE, QUORUM_STAYS)
def takes_a_founding_for_its_addition(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timelines, "Call", lambda **facts: Call(**facts | {"is_known": False}))

"""Planted bugs of upgrades and spares."""

from collections.abc import Callable
from dataclasses import dataclass, replace

import pytest
from plants import planted

from actors.gateway.core.router import Core
from protocol.versions import Version
from raft import membership, spares, upgrade
from raft.progress import Progress
from raft.state import LeaderState, MemberState
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.runs.options import Options
from testing.simulator.runs.report import Report
from testing.simulator.runs.spares import run_spare_seed
from testing.simulator.runs.upgrades import run_upgrade_seed


@dataclass(frozen=True)
class Mode:
    """Whole nodes in a mode of the simulator, with partitions only."""

    name: str
    run_seed: Callable[[int, Options], Report]
    voters: int = 3

    def run(self, seed: int, actor_factory: type[ProductionActorFactory] | None) -> Report:
        assert actor_factory is None, "these runs have their own actor factory"
        return self.run_seed(seed, Options(nodes=self.voters, clients=1, faults=frozenset({"partition"})))


UPGRADES = Mode("nodes of two releases", run_upgrade_seed)
ONE_VOTER = replace(UPGRADES, voters=1)
SPARES = Mode("nodes with spares", run_spare_seed)
UNREADABLE = "nobody gets what it cannot read"


@planted("a new command proposed before the version is raised", UPGRADES, UNREADABLE)
def proposes_new_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Core, "_version_allows", lambda *_: True)


@planted("a version raised while a learner is old", ONE_VOTER, UNREADABLE)
def raises_without_learners(monkeypatch: pytest.MonkeyPatch) -> None:
    def next_version(state: MemberState, leading: LeaderState) -> Version | None:
        voters = {member: each for member, each in leading.progress.items() if state.configuration.is_voter(member)}
        return upgrade.next_version(state, replace(leading, progress=voters, upgrade_round=0))

    monkeypatch.setattr(membership, "next_version", next_version)


@planted("a voter taken for dead because a new leader has not heard of it", SPARES, "only the dead are replaced")
def takes_ignorance_for_death(monkeypatch: pytest.MonkeyPatch) -> None:
    def is_dead(state: MemberState, progress: Progress) -> bool:
        return state.now - (progress.last_reply_at or 0) >= state.config.spare_after_ms

    monkeypatch.setattr(spares, "_is_dead", is_dead)

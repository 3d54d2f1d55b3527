"""Planted bugs in the repair of damaged members."""

from dataclasses import dataclass
from typing import Any

import pytest
from plants import planted

from actors import snapshot_transfer
from actors.gateway.services.maintenance import corruption
from actors.raft import repairs
from actors.raft.repairs import Repairs
from storage import scrub
from storage.wal.writer import Wal
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.faults.damage import ALL_KINDS
from testing.simulator.faults.wrong_value import COPY_RULE, RULE
from testing.simulator.runs.options import Options
from testing.simulator.runs.repair import run_repair_seed
from testing.simulator.runs.report import Report

DECIDE = Repairs._decide
OBSTACLE = repairs._obstacle


@dataclass(frozen=True)
class Damaged:
    """Whole nodes whose files are damaged."""

    name: str = "nodes with damaged files"
    size: int = 3
    faults: frozenset[str] = frozenset()
    story: str | None = None
    kinds: tuple[str, ...] = ALL_KINDS

    def run(self, seed: int, actor_factory: type[ProductionActorFactory] | None) -> Report:
        assert actor_factory is None, "runs with repairs have their own actor factory"
        options = Options(nodes=self.size, clients=1, faults=self.faults, extreme_settings=frozenset())
        return run_repair_seed(seed, options, story=self.story, kinds=self.kinds)


DAMAGED = Damaged()


@planted("a log that has lost its end passes for a torn write", DAMAGED, "persisted is recovered")
def ignores_the_end_of_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Wal, "_check_end", lambda *_arguments: None)


@planted(
    "the leader replaces a member for a node that is not at its address",
    Damaged(
        "nodes with damaged files, and partitions",
        faults=frozenset({"partition", "pause_node"}),
        story="minority",
        kinds=(),
    ),
    {"only damage is repaired", "full tolerance returns"},
)
def needs_no_ticket(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Repairs, "_decide", lambda *given, **more: DECIDE(*given, **more | {"has_ticket": True}))


@planted("two voters are replaced at once", Damaged("five nodes with damaged files", 5), "one repair at a time")
def does_not_wait_for_the_other_repair(monkeypatch: pytest.MonkeyPatch) -> None:
    def obstacle(*arguments: Any) -> str:
        found = OBSTACLE(*arguments)
        return "" if "catching up" in found else found

    monkeypatch.setattr(repairs, "_obstacle", obstacle)


@planted(
    "a received store is installed without being read",
    Damaged(story="minority", kinds=("block_of_source",)),
    "damage is never copied",
)
def reads_no_received_block(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_transfer, "_read_more", lambda _slices: False)


@planted("no scrub adds up the rows", Damaged("nodes with a wrong value", story="wrong_value"), COPY_RULE)
def ignores_the_checksum(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrub, "CHECKSUM_MASK", 0)


@planted("a copy counts as a witness of its own", Damaged("nodes with a wrong value", story="wrong_value"), RULE)
def counts_copies(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(corruption, "_witnesses", len)

"""Planted bugs under overload: each takes out the repair of a defect that the product has had.

The mode needs small limits, and so a process of its own. `plants_overload.py WORKLOAD [DEFECT]` is that process, and
prints the report as JSON.
"""

import sys

from testing import small_limits

if __name__ == "__main__":
    small_limits.use([small_limits.FLAG, "bytes"])

from collections.abc import Callable
from typing import Final, NamedTuple

import pytest

from actors.applier import throttle
from actors.gateway.core import admission
from actors.runtime import scheduler
from raft.slow_batches import SlowBatches
from testing.simulator.runs.overload import WORKLOADS, run_overload_seed

LOADS: Final = (2, 2, 2)
"""Each defect shows at twice the capacity, which takes a third of the calls of the command's schedule."""
Plant = Callable[[pytest.MonkeyPatch], None]


class Defect(NamedTuple):
    """A planted bug, with its description and the rule that it breaks."""

    bug: str
    rule: str
    plant: Plant
    workload: str


DEFECTS: Final[dict[str, Defect]] = {}


def planted(bug: str, rule: str, workload: str = "costly txns") -> Callable[[Plant], Plant]:
    def register(plant: Plant) -> Plant:
        DEFECTS[plant.__name__] = Defect(bug, rule, plant, workload)
        return plant

    return register


@planted("a scheduler that gives bulk work only the time that requests leave", "compaction keeps up")
def starves_compaction(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        scheduler.Scheduler, "_earliest", lambda self, _: min(self.tasks, key=lambda each: each.is_bulk)
    )


@planted("a gateway that proposes writes whose time is nearly over", "goodput holds")
def admits_every_write(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission.Admission, "on_answer", lambda *_: None)


@planted("members that ignore a slower one", "applier keeps up", "costly txns beside a slower follower")
def outruns_follower(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(throttle, "PAUSE_RATIO", 0)


@planted("a leader that takes a slow batch of each member at once", "goodput holds", "slow txns through all members")
def takes_all_slow_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SlowBatches, "add", lambda _self, _wait_ms, decide: decide(True))


@planted(
    "a member that takes calls which it answers too late",
    "a slow member refuses",
    "large puts beside a very slow follower",
)
def hides_its_lag(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(throttle, "LAG_MS", 1 << 30)


if __name__ == "__main__":
    if sys.argv[2:]:
        DEFECTS[sys.argv[2]].plant(pytest.MonkeyPatch())
    print(run_overload_seed(list(WORKLOADS).index(sys.argv[1]), loads=LOADS).to_json())

"""Planted bugs under overload: each takes out the repair of a defect that the product has had.

The mode needs small limits, and so a process of its own. `plants_overload.py DEFECT` is that process: it offers one
member too many large puts, and prints the report as JSON.
"""

import sys

from testing import small_limits

if __name__ == "__main__":
    small_limits.use([small_limits.FLAG, "bytes"])

from collections.abc import Callable
from typing import Final, NamedTuple

import pytest

from actors.applier import backlog, pace
from actors.gateway.core import batches, streams
from testing.simulator.runs.options import Options
from testing.simulator.runs.overload import WORKLOADS, run_overload_seed

LOADS: Final = (2, 2, 2)
"""Each defect shows at twice the capacity, which takes a third of the calls of the command's schedule."""
Plant = Callable[[pytest.MonkeyPatch], None]


class Defect(NamedTuple):
    """A planted bug, with its description in `docs/planted-bugs.md` and the rule that it breaks."""

    bug: str
    rule: str
    plant: Plant


DEFECTS: Final[dict[str, Defect]] = {}


def planted(bug: str, rule: str) -> Callable[[Plant], Plant]:
    def register(plant: Plant) -> Plant:
        DEFECTS[plant.__name__] = Defect(bug, rule, plant)
        return plant

    return register


@planted("a compaction that gets 20 ms of a turn, however long its writes have taken", "compaction keeps up")
def starves_compaction(monkeypatch: pytest.MonkeyPatch) -> None:
    slices_s = pace.Pace._slices_s
    monkeypatch.setattr(pace.Pace, "_slices_s", lambda self, store: min(slices_s(self, store), pace.TURN_S_MAX))


@planted("a gateway that proposes writes whose time is nearly over", "goodput holds")
def admits_every_write(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batches, "FULL_STALL_MS", batches.BATCH_STALL_MS)
    monkeypatch.setattr(batches.Batcher, "_can_refuse", lambda _batcher, _call: False)


@planted("a watcher that reads four slices in a turn, into a stream without bursts", "watcher keeps up")
def feeds_watcher_slowly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pace, "WATCHER_SLICES_MAX", 4)
    monkeypatch.setattr(streams, "BURST_BYTES", streams.HIGH_WATER_BYTES)


@planted("a new member that gets one block of the backlog for each turn of the leader", "joiner keeps up")
def feeds_joiner_slowly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backlog, "READ_BYTES_MAX", 0)


if __name__ == "__main__":
    if sys.argv[1] != "none":
        DEFECTS[sys.argv[1]].plant(pytest.MonkeyPatch())
    print(run_overload_seed(list(WORKLOADS).index("large puts"), Options(nodes=1), loads=LOADS).to_json())

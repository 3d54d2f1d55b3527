"""The simulator's runs include early replies, so that all rules are checked for them."""

from collections import Counter
from typing import Any

import pytest
from seeds import passed, seeds

from actors.applier.actor import ApplierActor
from actors.gateway.core.writes import Writes
from protocol.messages.gateway_raft import BatchCommitted
from testing.simulator.runs.phases import run_seed

pytestmark = pytest.mark.slow


def test_seeds_include_early_replies(monkeypatch: pytest.MonkeyPatch) -> None:
    """Early replies occur beside normal ones, and the applier does not answer these batches again."""
    seen: Counter[str] = Counter()
    answer, on_committed = Writes._answer, Writes.on_committed
    apply = ApplierActor._apply

    def count_answer(self: Writes, batch: Any, results: Any) -> None:
        seen["answers"] += 1
        answer(self, batch, results)

    def count_early(self: Writes, message: BatchCommitted) -> None:
        before = seen["answers"]
        on_committed(self, message)
        seen["early"] += seen["answers"] - before

    def count_suppressed(self: ApplierActor, *arguments: Any, is_answered: bool) -> None:
        seen["suppressed"] += is_answered
        apply(self, *arguments, is_answered=is_answered)

    monkeypatch.setattr(Writes, "_answer", count_answer)
    monkeypatch.setattr(Writes, "on_committed", count_early)
    monkeypatch.setattr(ApplierActor, "_apply", count_suppressed)
    for seed in seeds():
        passed(run_seed(seed))
        if seen["early"] >= 20 and seen["answers"] >= seen["early"] + 100:
            break
    assert seen["early"] >= 20
    assert seen["suppressed"] >= seen["early"]
    assert seen["answers"] >= seen["early"] + 100

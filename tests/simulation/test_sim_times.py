"""Clocks that agree never turn the times in the log back, and one wrong clock does not spoil them."""

import pytest
from plants import FLUSHES
from seeds import first_failure, passed

from actors.raft import probes
from raft import proposals


@pytest.mark.long
@pytest.mark.parametrize(
    ("bug", "rule"),
    [
        ([(proposals, "STEP_MS_MAX", 0)], "clocks that agree never turn the time back"),
        ([(probes, "CLOCK_TOLERANCE_MS", 10**15), (probes, "STEP_MS_MAX", 10**15)], "one clock cannot spoil the time"),
    ],
    ids=["ignores earlier times", "trusts its own clock"],
)
def test_rule_holds_only_without_the_bug(monkeypatch: pytest.MonkeyPatch, bug: list[tuple], rule: str) -> None:
    with monkeypatch.context() as patches:
        for patch in bug:
            patches.setattr(*patch)
        caught = first_failure(lambda seed: FLUSHES.run(seed, None), {rule})
    passed(FLUSHES.run(caught.seed, None))

"""The times in the log never run backwards, and one wrong clock does not spoil them."""

import pytest
from plants import FLUSHES

from actors.raft import probes
from raft.log import Log


@pytest.mark.parametrize(
    ("bug", "first_seed", "rule"),
    [
        ((Log, "note_time", lambda *_: None), 17, "time never runs backwards"),
        ((probes, "CLOCK_TOLERANCE_MS", 10**15), 107, "one clock cannot spoil the time"),
    ],
    ids=["ignores earlier times", "trusts its own clock"],
)
def test_rule_holds_only_without_the_bug(
    monkeypatch: pytest.MonkeyPatch, bug: tuple, first_seed: int, rule: str
) -> None:
    with monkeypatch.context() as patches:
        patches.setattr(*bug)
        runs = ((seed, FLUSHES.run(seed, None).failure) for seed in range(first_seed, 1000, 10))  # with wall clocks
        seed, failure = next(run for run in runs if run[1] is not None)
    assert failure.rule == rule
    report = FLUSHES.run(seed, None)
    assert report.failure is None, str(report.failure)
    assert report.counts["entries_with_time"] > 10

"""The times in the log never run backwards, and one wrong clock does not spoil them."""

import pytest
from plants import FLUSHES
from seeds import first_failure, passed

from actors.raft import probes
from raft.log import Log


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "rule"),
    [
        ((Log, "note_time", lambda *_: None), "time never runs backwards"),
        ((probes, "CLOCK_TOLERANCE_MS", 10**15), "one clock cannot spoil the time"),
    ],
    ids=["ignores earlier times", "trusts its own clock"],
)
def test_rule_holds_only_without_the_bug(monkeypatch: pytest.MonkeyPatch, bug: tuple, rule: str) -> None:
    with monkeypatch.context() as patches:
        patches.setattr(*bug)
        caught = first_failure(lambda seed: FLUSHES.run(seed, None), {rule})
    passed(FLUSHES.run(caught.seed, None))

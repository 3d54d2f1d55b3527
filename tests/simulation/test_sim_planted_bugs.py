"""Each planted bug is detected by the simulator's rules, and the seed that detects it passes without the bug."""

import re
from pathlib import Path

import plants_gateway  # noqa: F401 - registers its bugs
import plants_lease  # noqa: F401
import plants_log  # noqa: F401
import plants_member  # noqa: F401
import plants_raft  # noqa: F401
import plants_repair  # noqa: F401
import plants_supervisor  # noqa: F401
import plants_timeline  # noqa: F401
import plants_v2  # noqa: F401
import plants_version  # noqa: F401
import plants_watch  # noqa: F401
import pytest
from plants import PARTITIONS, PLANTED_BUGS, PlantedBug
from plants_store import ProposesTwice
from seeds import first_failure, passed, run_until

from testing.simulator.runs.report import Report


@pytest.mark.long
@pytest.mark.parametrize("planted_bug", PLANTED_BUGS, ids=[planted_bug.make.__name__ for planted_bug in PLANTED_BUGS])
def test_planted_bug_is_detected(
    monkeypatch: pytest.MonkeyPatch, planted_bug: PlantedBug, internal_errors: Path
) -> None:
    def run(seed: int) -> Report:
        report = planted_bug.setting.run(seed, actor_factory)
        assert not re.search(r"\b(Type|Attribute|Name)Error", str(report.failure)), "the plant does not fit the code"
        return report

    with monkeypatch.context() as patches:
        actor_factory = planted_bug.make(patches)
        caught = first_failure(run, planted_bug.rules)
    internal_errors.write_text("")  # those of the planted bug
    passed(planted_bug.setting.run(caught.seed, None))


def test_planted_bugs_are_unique() -> None:
    assert len({planted_bug.make.__name__ for planted_bug in PLANTED_BUGS}) == len(PLANTED_BUGS)
    assert len({planted_bug.bug for planted_bug in PLANTED_BUGS}) == len(PLANTED_BUGS)
    assert len(PLANTED_BUGS) >= 16


def test_batch_proposed_twice_is_applied_once() -> None:
    run_until(lambda seed: PARTITIONS.run(seed, ProposesTwice), batches_repeated=20)

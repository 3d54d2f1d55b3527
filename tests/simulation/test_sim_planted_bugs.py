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
import plants_v2  # noqa: F401
import plants_version  # noqa: F401
import plants_watch  # noqa: F401
import pytest
from plants import PARTITIONS, PLANTED_BUGS, PlantedBug, failure_without_bug, search
from plants_store import DIFFERS, ProposesTwice

TABLE = Path(__file__).parents[2] / "docs" / "planted-bugs.md"


@pytest.mark.parametrize("planted_bug", PLANTED_BUGS, ids=[planted_bug.make.__name__ for planted_bug in PLANTED_BUGS])
def test_planted_bug_is_detected(monkeypatch: pytest.MonkeyPatch, planted_bug: PlantedBug) -> None:
    with monkeypatch.context() as patches:
        caught = search(planted_bug, planted_bug.make(patches))
    assert caught is not None, f"not detected within {planted_bug.within} seeds"
    assert caught.rule in planted_bug.rules, f"seed {caught.seed} broke another rule: {caught}"
    assert not re.search(r"\b(Type|Attribute|Name)Error", caught.text), f"the plant does not fit the code: {caught}"
    assert not failure_without_bug(planted_bug.setting, caught.seed), f"seed {caught.seed} fails without the bug"


def test_planted_bugs_are_unique() -> None:
    assert len({planted_bug.make.__name__ for planted_bug in PLANTED_BUGS}) == len(PLANTED_BUGS)
    assert len({planted_bug.bug for planted_bug in PLANTED_BUGS}) == len(PLANTED_BUGS)
    assert len(PLANTED_BUGS) >= 16


def test_documentation_lists_every_planted_bug() -> None:
    """The rows of `docs/planted-bugs.md` are generated from the code."""
    listed = re.findall(r"^\| (?!bug|---).*$", TABLE.read_text(), re.MULTILINE)
    assert sorted(listed) == sorted(row(planted_bug) for planted_bug in PLANTED_BUGS)


def row(planted_bug: PlantedBug) -> str:
    rules = "stores and responses" if planted_bug.rules == DIFFERS else ", ".join(sorted(planted_bug.rules))
    return f"| {planted_bug.bug} | {planted_bug.setting.name} | {rules} | {planted_bug.within} |"


def test_batch_proposed_twice_is_applied_once() -> None:
    report = PARTITIONS.run(1, ProposesTwice)
    assert report.failure is None, str(report.failure)
    assert report.counts["batches_repeated"] > 20

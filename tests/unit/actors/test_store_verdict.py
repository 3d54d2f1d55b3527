"""What a member does about its store, case by case. docs/repair.md has the same table."""

import re
from itertools import product
from pathlib import Path

import pytest

from actors.store_verdict import StoreEvidence, StoreFault, StoreVerdict, judge_store

BLOCK = StoreEvidence(StoreFault.UNREADABLE, may_repair=True, has_source=True)
UNUSABLE = BLOCK._replace(fault=StoreFault.UNUSABLE)
INCONSISTENT = BLOCK._replace(fault=StoreFault.INCONSISTENT)


def differs(agreeing: int, against: int, witnesses: int, *, has_all_hashes: bool = True) -> StoreEvidence:
    return StoreEvidence(StoreFault.DIFFERS, True, True, False, agreeing, against, witnesses, has_all_hashes)


CASES = [
    ("a block is unreadable", BLOCK, "replace"),
    ("the same, with repairs off or at their limit", BLOCK._replace(may_repair=False), "keep"),
    ("the same, at the only voter", BLOCK._replace(has_source=False), "keep"),
    ("the same, for a while after a copy has failed or was too slow", BLOCK._replace(is_postponed=True), "keep"),
    ("the store cannot be opened, is older than the log, or cannot apply an entry", UNUSABLE, "replace"),
    (
        "the same, with repairs off or at their limit, while the member runs",
        UNUSABLE._replace(may_repair=False),
        "keep",
    ),
    ("the same, at a start", UNUSABLE._replace(may_repair=False, is_starting=True), "stop"),
    ("the store of the only voter is so", UNUSABLE._replace(has_source=False), "stop"),
    ("its tables contradict each other, and those of another voter do not", INCONSISTENT, "replace"),
    ("the same, and no such voter has answered yet", INCONSISTENT._replace(has_source=False), "keep"),
    ("the same at every voter", INCONSISTENT._replace(has_source=False, has_all_hashes=True), "quarantine"),
    ("two of three witnesses agree on another hash", differs(1, 2, 3), "replace"),
    ("the same, with repairs off", differs(1, 2, 3)._replace(may_repair=False), "quarantine"),
    ("the same, and both are learners", differs(1, 2, 3)._replace(has_source=False), "quarantine"),
    (
        "the same at cluster version 0.3, where they can be copies",
        differs(1, 2, 3)._replace(knows_origins=False),
        "dispute",
    ),
    ("it is one of those two", differs(2, 1, 3), "keep"),
    ("two of five agree on another hash, and two are silent", differs(1, 2, 5, has_all_hashes=False), "keep"),
    ("a store and its unverified copy agree on another hash", differs(1, 1, 2), "dispute"),
    (
        "the same, and a learner has not answered; for five seconds",
        differs(1, 1, 2)._replace(awaits_learner=True),
        "keep",
    ),
    ("the same, and only a learner objects", differs(1, 1, 2)._replace(have_voters_agreed=True), "keep"),
    ("all three witnesses differ", differs(1, 1, 3), "dispute"),
    ("two stores agree, and their two copies agree on another hash", differs(2, 2, 2), "dispute"),
]


@pytest.mark.parametrize(("evidence", "verdict"), [case[1:] for case in CASES], ids=[case[0] for case in CASES])
def test_verdict(evidence: StoreEvidence, verdict: str) -> None:
    assert judge_store(evidence) is StoreVerdict(verdict)


def test_documentation_has_the_same_cases() -> None:
    page = (Path(__file__).parents[3] / "docs" / "repair.md").read_text()
    verdicts = "|".join(each.value for each in StoreVerdict)
    assert re.findall(rf"^\| (.*) \| ({verdicts}) \|$", page, re.MULTILINE) == [(case[0], case[2]) for case in CASES]


def test_no_evidence_stops_a_needed_voter_or_lets_one_witness_replace_a_store() -> None:
    flags, counts = (False, True), range(4)
    for values in product(StoreFault, flags, flags, flags, counts, counts, counts, flags):
        evidence = StoreEvidence(*values)
        verdict = judge_store(evidence)
        assert verdict is not StoreVerdict.STOP or evidence.is_starting or not evidence.has_source
        assert verdict is not StoreVerdict.REPLACE or evidence.fault is not StoreFault.DIFFERS or evidence.against > 1

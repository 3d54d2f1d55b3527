"""The table in docs/repair.md is the whole rule by which a member gives anything up to another cluster."""

import itertools

from actors.raft.verdict import Evidence, decide
from testing.launcher.cluster import ROOT


def table() -> list[list[str]]:
    section = (ROOT / "docs" / "repair.md").read_text().partition("## When a member gives up its data")[2]
    lines = itertools.takewhile(bool, section[section.index("|") :].splitlines())
    return [[cell.strip(" `") for cell in line.strip("|").split("|")] for line in lines]


def test_first_row_that_fits_the_evidence_has_its_verdict() -> None:
    (_, *columns, _), _, *rows = table()
    assert sorted(columns) == sorted(Evidence._fields)
    used = set()
    for facts in itertools.product((False, True), repeat=len(columns)):
        fits = [
            row
            for row in rows
            if all(cell in ("", "yes" if fact else "no") for cell, fact in zip(row[1:-1], facts, strict=True))
        ]
        assert decide(Evidence(**dict(zip(columns, facts, strict=True)))) == fits[0][-1], fits[0][0]
        used.add(fits[0][0])
    assert len(used) == len(rows)

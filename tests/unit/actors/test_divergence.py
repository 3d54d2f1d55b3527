"""Two histories of one timeline never mix: what a member does about a leader that its own log contradicts."""

import pytest
from test_peer_admission import bound_driver, protected_state, raft_of
from test_raft import N2, N3

from protocol.damage import Damage
from protocol.entries import Entry, EntryKind, LogPosition
from protocol.messages import peer
from protocol.types import Index, Term


def append(term: int, entry: Entry, commit: int = 0) -> peer.AppendEntries:
    previous = LogPosition(Term(1), Index(entry.index - 1))
    return peer.AppendEntries(
        term=Term(term), previous=previous, entries=(entry,), commit=Index(commit), commit_only=False
    )


@pytest.mark.parametrize("kind", ["second leader", "other term", "other data"])
def test_contradicting_leader_is_reported_and_ignored_from_then_on(kind: str) -> None:
    driver = bound_driver()
    term, before = raft_of(driver).term, protected_state(driver)
    contradiction = {
        "second leader": peer.Heartbeat(term=term, commit=Index(0), round=0),
        "other term": append(term + 1, Entry(Term(term + 1), Index(2), EntryKind.NOOP, b"")),
        "other data": append(term + 1, Entry(Term(1), Index(2), EntryKind.COMMANDS, b"of a rolled-back leader")),
    }[kind]
    driver.turn(contradiction, peer.Heartbeat(term=Term(term + 2), commit=Index(0), round=0), sender=N3)
    driver.actor.measure()
    assert (protected_state(driver), driver.halts()) == (before, [])
    assert any(key.startswith(f'actd_log_diverged_info{{member="{N3:x}"') for key in driver.actor.metrics.gauges)


@pytest.mark.parametrize("has_gone_on", [False, True])
def test_outdated_data_is_marked_if_it_has_committed_entries_since_its_start(*, has_gone_on: bool) -> None:
    driver = bound_driver()
    term = raft_of(driver).term
    if has_gone_on:
        driver.turn(append(term, Entry(term, Index(3), EntryKind.NOOP, b""), commit=3), sender=N2)
    driver.turn(peer.Heartbeat(term=Term(term + 1), commit=Index(9), round=0), sender=N3)
    (halt,) = driver.halts()
    assert (halt.damage, halt.departure is not None) == (Damage.OUTDATED, has_gone_on)

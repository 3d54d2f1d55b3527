"""Regression test for simulator seed 25: a power cut between the header of a new WAL segment and its first frame."""

import random

from protocol.entries import Entry, EntryKind, HardState, LogMark
from protocol.types import NO_MEMBER, Index, MemberId, Term
from storage.wal.writer import Wal, WalOwner
from testing.simulator.runs.failures import PowerCut
from testing.simulator.storage.faulty_disk import FaultyDisk
from testing.simulator.storage.power_cut_disk import SimDisk

OWNER = WalOwner(1, 2, 3)
SEGMENT_BYTES = 4096


def _entry(index: int, size: int) -> Entry:
    return Entry(Term(1), Index(index), EntryKind.COMMANDS, b"x" * size)


def _state(term: int, commit: int) -> HardState:
    return HardState(Term(term), MemberId(NO_MEMBER), Index(commit))


def test_hard_state_is_recovered_only_with_its_entries() -> None:
    """After a cut at any disk operation of a write that begins a new segment, recovery finds all of it or nothing."""
    outcomes = set()
    for operations in range(12):
        disk = SimDisk(random.Random(operations))
        port = FaultyDisk(disk, lambda: 0)
        wal = Wal.open(port, OWNER, SEGMENT_BYTES)
        wal.append(_state(1, 0), (_entry(1, 3000),))
        port.cut_power_after(operations)
        try:
            wal.append(_state(2, 1), (_entry(2, 3000),))
        except PowerCut:
            disk.crash()
        recovered = Wal.open(disk, OWNER, SEGMENT_BYTES)
        outcome = (recovered.hard_state, len(recovered.read_all()))
        assert outcome in [(_state(1, 0), 1), (_state(2, 1), 2)], f"cut after {operations} operations: {outcome}"
        outcomes.add(outcome)
    assert len(outcomes) == 2, "the power was cut only before or only after the write"


def test_snapshot_mark_is_recovered_only_with_log_restart() -> None:
    """The same for the mark of a snapshot installation: without its frame the log is unchanged."""
    outcomes = set()
    mark = LogMark(Index(9), Term(1), b"c" * 600, "stage")
    for operations in range(12):
        disk = SimDisk(random.Random(operations))
        port = FaultyDisk(disk, lambda: 0)
        wal = Wal.open(port, OWNER, SEGMENT_BYTES)
        wal.append(_state(1, 0), tuple(_entry(index, 290) for index in range(1, 13)))
        port.cut_power_after(operations)
        try:
            wal.set_mark(mark)
        except PowerCut:
            disk.crash()
        recovered = Wal.open(disk, OWNER, SEGMENT_BYTES)
        outcome = (recovered.mark.index, len(recovered.read_all()))
        assert outcome in [(0, 12), (9, 0)], f"cut after {operations} operations: {outcome}"
        outcomes.add(outcome)
    assert len(outcomes) == 2, "the power was cut only before or only after the write"

"""Cut the power or kill the process at every disk operation of a `Wal`: recovery finds a whole number of writes."""

import random
from collections.abc import Callable
from typing import NamedTuple

import pytest

from protocol.entries import Entry, HardState, LogMark
from protocol.types import Index, MemberId, Term
from storage.wal.writer import Wal, WalOwner
from testing.simulator.runs.failures import PowerCut
from testing.simulator.storage.faulty_disk import FaultyDisk
from testing.simulator.storage.power_cut_disk import SimDisk

OWNER = WalOwner(1, 2, 3)
SEGMENT_BYTES = 1024
WRITES = 36
SEEDS = 4
"""The first seed detects each missing sync that any of twelve detects, because the power is cut at every operation."""


class Image(NamedTuple):
    """The contents of a log."""

    hard_state: HardState
    mark: LogMark
    entries: tuple[Entry, ...]


Write = Callable[[Wal], object]


def image_of(wal: Wal) -> Image:
    """Return the contents of a log that was just opened."""
    return Image(wal.hard_state, wal.mark, wal.read_all())


def script(rng: random.Random, writes: int) -> tuple[list[Write], list[Image]]:
    """Return random writes, and the expected contents before the first and after each of them."""
    state, mark, log = HardState(Term(0), MemberId(0), Index(0)), LogMark(Index(0), Term(0), b"", ""), {}
    done: list[Write] = []
    images = [Image(state, mark, ())]
    for number in range(1, writes + 1):
        last = max(log, default=mark.index)
        chance = rng.random()
        if chance < 0.08 and last > mark.index + 4:
            mark = LogMark(Index(last - rng.randint(0, 3)), Term(number), b"conf%d" % number, "")
            log = {index: entry for index, entry in log.items() if index > mark.index}
            done.append(lambda wal, mark=mark: wal.set_mark(mark))  # type: ignore[misc]
        elif chance > 0.92:  # as after a scrub that has found damage in the newest segment
            done.append(lambda wal: wal.retire(wal._segments[-1]))
        elif chance < 0.12:
            # The new mark may be inside the log or after its end: the log is empty in both cases.
            index = rng.randint(mark.index + 1, last + 10)
            mark = LogMark(Index(index), Term(number), b"conf%d" % number, f"stage{number}")
            log = {}
            done.append(lambda wal, mark=mark: wal.set_mark(mark))  # type: ignore[misc]
        else:
            first = rng.randint(max(mark.index + 1, last - 2), last + 1) if chance < 0.4 else last + 1
            count = rng.choice((0, 1, 1, 1, 3))
            size = rng.choice((0, 10, 100, 700, 2000))
            entries = tuple(Entry(Term(number), Index(first + place), 1, rng.randbytes(size)) for place in range(count))
            changed = rng.random() < 0.5 or not entries
            state = HardState(Term(number), MemberId(number), Index(last)) if changed else state
            if entries:
                log = {index: entry for index, entry in log.items() if index < first}
                log.update({entry.index: entry for entry in entries})
            change = state if changed else None
            done.append(lambda wal, change=change, entries=entries: wal.append(change, entries))  # type: ignore[misc]
        images.append(Image(state, mark, tuple(log[index] for index in sorted(log))))
    return done, images


def run_until_cut(disk: SimDisk, writes: list[Write], operations: int) -> int:
    """Write until the power is cut after `operations` disk operations; return the number of acknowledged writes."""
    faulty_disk = FaultyDisk(disk, lambda: 0)
    faulty_disk.cut_power_after(operations)
    acknowledged = 0
    try:
        wal = Wal.open(faulty_disk, OWNER, SEGMENT_BYTES)
        for write in writes:
            write(wal)
            acknowledged += 1
    except PowerCut:
        pass
    return acknowledged


def reopened(disk: SimDisk) -> Image:
    """Return the contents of the log after a restart."""
    return image_of(Wal.open(disk, OWNER, SEGMENT_BYTES))


def operations_of(writes: list[Write]) -> int:
    """Return the number of disk operations of the writes without a power cut."""
    disk = FaultyDisk(SimDisk(random.Random(0)), lambda: 0)
    disk.cut_power_after(1_000_000)
    wal = Wal.open(disk, OWNER, SEGMENT_BYTES)
    for write in writes:
        write(wal)
    assert disk._operations_left is not None
    return 1_000_000 - disk._operations_left


@pytest.mark.parametrize("seed", range(SEEDS))
def test_power_cut_leaves_whole_number_of_writes(seed: int) -> None:
    """All acknowledged writes are recovered; the one in progress is there as a whole or not at all."""
    writes, images = script(random.Random(seed), WRITES)
    for cut_at in range(operations_of(writes)):
        disk = SimDisk(random.Random(f"{seed} {cut_at}"))
        acknowledged = run_until_cut(disk, writes, cut_at)
        disk.crash()
        found = reopened(disk)
        assert found in images[acknowledged : acknowledged + 2], f"cut at {cut_at}, {acknowledged} acknowledged"
        disk.crash()
        assert reopened(disk) == found, f"cut at {cut_at}: what one start found, the next one did not"


@pytest.mark.parametrize("seed", range(SEEDS))
def test_log_recovered_after_kill_survives_power_cut(seed: int) -> None:
    """After a kill the kernel may have a frame that was not synced. Recovery must sync it before it reports it."""
    writes, images = script(random.Random(seed), WRITES)
    for kill_at in range(operations_of(writes)):
        disk = SimDisk(random.Random(f"{seed} {kill_at}"))
        acknowledged = run_until_cut(disk, writes, kill_at)
        found = reopened(disk)
        assert found in images[acknowledged : acknowledged + 2], f"killed at {kill_at}, {acknowledged} acknowledged"
        disk.crash()
        assert reopened(disk) == found, f"killed at {kill_at}: what one start found, the next one did not"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEEDS))
def test_power_cut_during_recovery_loses_no_write(seed: int) -> None:
    writes, images = script(random.Random(seed), WRITES)
    for cut_at in range(0, operations_of(writes), 2):
        for again in range(10):
            disk = SimDisk(random.Random(f"{seed} {cut_at} {again}"))
            acknowledged = run_until_cut(disk, writes, cut_at)
            disk.crash()
            run_until_cut(disk, [], again)
            disk.crash()
            wal = Wal.open(disk, OWNER, SEGMENT_BYTES)
            found = image_of(wal)
            assert found in images[acknowledged : acknowledged + 2], f"cuts at {cut_at} and {again}"
            following = Entry(Term(99), Index(wal.last_index + 1), 1, b"behind")
            wal.append(None, (following,))
            disk.crash()
            assert reopened(disk).entries == (*found.entries, following), f"cuts at {cut_at} and {again}"

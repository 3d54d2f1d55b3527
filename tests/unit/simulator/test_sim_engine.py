"""The simulated engine under power cuts: what is left is a flushed state, whole."""

import random

import pytest

from testing.simulator.runs.failures import PowerCut
from testing.simulator.storage.faulty_disk import FaultyDisk
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk


def rows(engine: SimEngine) -> list[tuple[bytes, bytes]]:
    return list(engine.scan(b"", b"\xff"))


def test_crash_loses_unflushed_writes() -> None:
    disk = SimDisk(random.Random(0))
    engine = SimEngine(disk, "store")
    engine.write([(b"a", b"1")])
    engine.flush()
    engine.write([(b"b", b"2")])
    assert engine.get(b"b") == b"2"
    disk.crash()
    assert rows(SimEngine(disk, "store")) == [(b"a", b"1")]


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("operations", range(10))
def test_power_cut_during_flush_leaves_old_or_new_image(operations: int, seed: int) -> None:
    disk = SimDisk(random.Random(seed))
    faulty = FaultyDisk(disk, lambda: 0)
    engine = SimEngine(faulty, "store")
    engine.write([(b"a", b"1" * 2000)])
    engine.flush()
    engine.write([(b"a", b"2" * 2000), (b"b", b"3")])
    faulty.cut_power_after(operations)
    completed = True
    try:
        engine.flush()
    except PowerCut:
        completed = False
    disk.crash()
    left = rows(SimEngine(disk, "store"))
    new = [(b"a", b"2" * 2000), (b"b", b"3")]
    assert left == new or (not completed and left == [(b"a", b"1" * 2000)])

"""Fault switches change the behaviour of a node's disk and clock."""

import errno
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from actors.runtime.process import ProcessContext
from protocol.errors import DiskFailed
from storage.engine.disk import PosixDisk
from testing.chaos.cluster.actors_with_faults import FaultInjectingContext, FaultyOs, JumpingClock
from testing.chaos.cluster.fault_switches import FaultSwitches


@pytest.fixture
def switches(tmp_path: Path) -> Iterator[FaultSwitches]:
    made = FaultSwitches(tmp_path / "switches")
    yield made
    made.close()


@pytest.fixture
def disk(tmp_path: Path, switches: FaultSwitches) -> PosixDisk:
    """Return the production disk with the faulty `os`."""
    return PosixDisk(tmp_path, system=FaultyOs(switches))


def test_switch_is_visible_through_another_mapping(tmp_path: Path, switches: FaultSwitches) -> None:
    other = FaultSwitches(tmp_path / "switches")
    switches.set("disk_full", 1)
    switches.set("clock_ahead_ms", -500)
    assert (other.get("disk_full"), other.get("clock_ahead_ms"), other.get("fsync_fails")) == (1, -500, 0)
    switches.clear()
    assert (other.get("disk_full"), other.get("clock_ahead_ms")) == (0, -500)
    other.close()


def test_disk_works_while_all_switches_are_off(disk: PosixDisk) -> None:
    file = disk.open("f", create=True)
    file.allocate(8192)
    file.write_at(0, b"abc")
    file.sync()
    disk.sync_dir(".")
    assert file.read_at(0, 3) == b"abc"
    file.close()


def test_failed_sync_raises_and_blocks_later_writes(disk: PosixDisk, switches: FaultSwitches) -> None:
    file = disk.open("f", create=True)
    switches.set("fsync_fails", 1)
    with pytest.raises(DiskFailed, match=os.strerror(errno.EIO)):
        file.sync()
    switches.clear()
    with pytest.raises(DiskFailed, match="failed before"):
        file.write_at(0, b"x")
    file.close()


def test_full_disk_accepts_only_writes_to_allocated_blocks(disk: PosixDisk, switches: FaultSwitches) -> None:
    file = disk.open("f", create=True)
    file.allocate(8192)
    switches.set("disk_full", 1)
    file.write_at(4096, bytes(4096))
    with pytest.raises(DiskFailed, match="make room"):
        file.write_at(8192, b"x")
    with pytest.raises(DiskFailed, match="make room"):
        file.allocate(1 << 20)
    file.close()


def test_clock_stops_instead_of_going_back(switches: FaultSwitches) -> None:
    """The time of an actor never decreases."""
    clock = JumpingClock(switches)
    before = clock()
    switches.set("clock_ahead_ms", 60_000)
    ahead = clock()
    assert ahead - before >= 60_000
    switches.set("clock_ahead_ms", 0)
    assert clock() == clock() == ahead


def test_context_uses_the_faulty_clock(switches: FaultSwitches) -> None:
    context = FaultInjectingContext.__new__(FaultInjectingContext)
    object.__setattr__(context, "switches", switches)
    switches.set("clock_ahead_ms", 5_000_000)
    assert context.clock()() - ProcessContext.clock(context)() >= 4_000_000

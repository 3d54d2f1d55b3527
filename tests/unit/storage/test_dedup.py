"""Windows of applied batches: every batch is admitted once, duplicates never, in any order of arrival."""

from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from protocol.commands import CommandKind, Origin, encode_batch
from protocol.entries import EntryKind
from protocol.protobuf.rpc_pb2 import PutRequest
from protocol.types import Incarnation, MemberId
from storage.dedup import WINDOW_BITS, AppliedBatches, BatchWindow
from storage.engine.disk import PosixDisk
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.store_driver import StoreDriver

HERE, THERE = MemberId(1), MemberId(2)


@given(st.lists(st.tuples(st.integers(1, 3), st.integers(0, 40)), max_size=80))
def test_batch_is_admitted_once_and_never_from_old_incarnation(arrivals: list[tuple[int, int]]) -> None:
    """Compares with a model that keeps all batches."""
    window = BatchWindow()
    seen: set[tuple[int, int]] = set()
    newest = 0
    for incarnation, batch_number in arrivals:
        wanted = incarnation >= newest and (incarnation, batch_number) not in seen
        newest = max(newest, incarnation)
        seen.add((incarnation, batch_number))
        assert window.admit(incarnation, batch_number) is wanted
        window = BatchWindow.unpack(window.pack())


def test_batch_below_window_is_treated_as_duplicate() -> None:
    """It can be one. Its proposer gets an error with unknown outcome."""
    window = BatchWindow()
    assert window.admit(1, 0)
    assert window.admit(1, WINDOW_BITS)
    assert window.admit(1, 1)
    assert not window.admit(1, 0)
    assert window.admit(1, 5 * WINDOW_BITS)
    assert not window.admit(1, 4 * WINDOW_BITS)
    assert window.admit(1, 4 * WINDOW_BITS + 1)
    assert len(window.pack()) <= 16 + WINDOW_BITS // 8


def test_each_member_has_its_own_stored_window(tmp_path: Path) -> None:
    windows = AppliedBatches(engine := SimEngine(PosixDisk(tmp_path), "store"))
    changes: dict[bytes, bytes | None] = {}
    assert windows.admit(Origin(HERE, Incarnation(1), 1), changes)
    assert windows.admit(Origin(THERE, Incarnation(1), 1), changes)
    assert not windows.admit(Origin(HERE, Incarnation(1), 1), changes)
    engine.write(list(changes.items()))
    again = AppliedBatches(engine)
    assert not again.admit(Origin(THERE, Incarnation(1), 1), {})
    assert again.admit(Origin(THERE, Incarnation(1), 2), {})


def test_duplicate_batch_has_no_effect_after_crash(tmp_path: Path) -> None:
    """The window is written together with the entry."""
    disk = PosixDisk(tmp_path)
    driver = StoreDriver(lambda: SimEngine(disk, "store"))
    put = PutRequest(key=b"a").SerializeToString()
    batch = encode_batch(Origin(THERE, Incarnation(4), 8), [CommandKind.PUT, put])
    driver.apply(EntryKind.COMMANDS, batch)
    driver.store.engine.flush()
    driver.restart(crash=True)
    driver.apply(EntryKind.COMMANDS, batch)
    assert driver.store.revision == 2
    assert driver.store.applied == 2


def test_distance_of_batch_numbers_costs_no_memory() -> None:
    """A member can forward any numbers, in any order."""
    window = BatchWindow()
    assert [window.admit(1, number) for number in (1, 2**64 - 1, 2)] == [True, True, False]


def test_interleaved_series_of_an_old_log_are_each_applied_once(tmp_path: Path) -> None:
    """The second series has the later incarnation, which must not end the first."""
    member = MemberId(1)
    origins = [Origin(member, Incarnation(3), (1 << 48) + 1), Origin(member, Incarnation(2), 1)]
    windows = AppliedBatches(SimEngine(PosixDisk(tmp_path), "store"))
    assert [windows.admit(origin, {}) for origin in origins * 2] == [True, True, False, False]

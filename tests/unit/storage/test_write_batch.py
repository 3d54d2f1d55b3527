"""Unwritten changes are read as if they were written."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from storage.engine.disk import PosixDisk
from storage.mvcc.write_batch import UnwrittenChanges
from testing.simulator.storage.memory_engine import SimEngine

Changes = list[tuple[bytes, bytes | None]]

keys = st.sampled_from([bytes([number]) for number in range(97, 107)])
changes = st.lists(st.tuples(keys, st.none() | st.sampled_from([b"x", b"y"])), max_size=12)
steps = st.lists(st.tuples(changes, keys, keys, st.booleans()), max_size=4)


class CountedKey(bytes):
    """A key that counts comparisons."""

    __slots__ = ()
    comparisons = 0

    def __lt__(self, other: bytes) -> bool:
        CountedKey.comparisons += 1
        return bytes.__lt__(self, other)


@given(stored=changes, steps=steps)
def test_reads_with_unwritten_changes_equal_reads_after_write(
    tmp_path_factory: pytest.TempPathFactory, stored: Changes, steps: list[tuple[Changes, bytes, bytes, bool]]
) -> None:
    """For `get` and scans in both directions, while more changes are added."""
    engine = SimEngine(PosixDisk(tmp_path_factory.mktemp("overlay")), "store")
    engine.write(stored)
    model = dict(engine.scan(b"a", b"z"))
    unwritten = UnwrittenChanges(engine)
    for pending, one, other, reverse in steps:
        unwritten.changes.update(pending)
        model = {key: value for key, value in {**model, **dict(pending)}.items() if value is not None}
        start, end = sorted((one, other))
        wanted = sorted((key, value) for key, value in model.items() if start <= key < end)
        assert list(unwritten.scan(start, end, reverse=reverse)) == (wanted[::-1] if reverse else wanted)
        assert list(unwritten.scan_keys(start, end)) == [key for key, _ in wanted]
        assert unwritten.get(one) == model.get(one)
    engine.write(unwritten.changes.items())
    unwritten.clear()
    assert list(unwritten.scan(b"a", b"z")) == sorted(model.items())


def test_scans_between_many_changes_do_not_sort_all_of_them_again(tmp_path: Path) -> None:
    """A txn can alternate puts and scans: with 4,000 puts, sorting each time would need 8,000,000 comparisons."""
    unwritten = UnwrittenChanges(SimEngine(PosixDisk(tmp_path), "store"))
    CountedKey.comparisons = 0
    for number in range(4000):
        unwritten.changes[CountedKey(b"%05d" % (number * 7 % 4000))] = b""
        assert next(unwritten.scan(b"0", b"00001"))
    assert CountedKey.comparisons < 500_000

"""Range reads fetch only the rows that the caller takes, so a page does not cost the whole range."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from storage.mvcc.range import current_records
from storage.mvcc.write_batch import UnwrittenChanges

ROWS = 1000


class Endless:
    """An engine with `ROWS` rows that counts those that were read."""

    def __init__(self) -> None:
        self.rows_read = 0

    def get(self, key: bytes) -> bytes | None:
        """Return None; these tests read only ranges."""
        return None

    def scan(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield pairs and count them."""
        for number in range(ROWS):
            self.rows_read += 1
            yield b"k%04d" % number, b"record"

    def scan_keys(self, start: bytes, end: bytes) -> Iterator[bytes]:
        for key, _ in self.scan(start, end):
            yield key


def under_changes(engine: Any) -> UnwrittenChanges:
    """Return the engine with one unwritten change in the middle of the range."""
    unwritten = UnwrittenChanges(engine)
    unwritten.changes[b"k0500"] = b"changed"
    return unwritten


@pytest.mark.parametrize(
    "read",
    [
        lambda engine: current_records(engine, b"0", b"9"),
        lambda engine: current_records(engine, b"0", b"9", reverse=True),
        lambda engine: current_records(under_changes(engine), b"0", b"9"),
        lambda engine: under_changes(engine).scan(b"k", b"l"),
        lambda engine: under_changes(engine).scan_keys(b"k", b"l"),
    ],
    ids=["records", "records backwards", "records under changes", "pairs under changes", "keys under changes"],
)
def test_taking_three_rows_reads_at_most_four(read: Callable[[Any], Iterator[object]]) -> None:
    """A merged scan can read one row ahead."""
    engine = Endless()
    rows = read(engine)
    for _ in range(3):
        next(rows)
    assert 3 <= engine.rows_read <= 4

"""A txn scans each part of its deleted ranges once, and again only where it has put a key since."""

from hypothesis import given, settings
from hypothesis import strategies as st

from storage.mvcc.writer import EmptiedRanges

KEYS = [b"\0", b"a", b"a\0", b"a\0\0", b"b", b"b\0", b"c", b"\xff"]
keys = st.sampled_from(KEYS)


def within(start: bytes, end: bytes | None) -> list[bytes]:
    return [key for key in KEYS if start <= key and (end is None or key < end)]


@settings(max_examples=300)
@given(st.lists(keys | st.tuples(keys, keys | st.none()), min_size=8))
def test_parts_are_those_that_can_have_keys(operations: list[bytes | tuple[bytes, bytes | None]]) -> None:
    emptied, live = EmptiedRanges(), set(KEYS)
    for operation in operations:
        if isinstance(operation, bytes):
            emptied.note_put(operation)
            live.add(operation)
        else:
            scanned = [key for part in emptied.add(*operation) for key in within(*part)]
            assert scanned == sorted(live.intersection(within(*operation)))
            live -= set(scanned)

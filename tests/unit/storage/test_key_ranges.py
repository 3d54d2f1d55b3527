"""The index of key ranges, compared with a list."""

from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from storage.key_ranges import REMOVED_MIN, KeyRanges

keys = st.binary(max_size=2)
ends = st.one_of(st.none(), st.just(b""), st.binary(min_size=1, max_size=2))
changes = st.lists(st.tuples(keys, ends, st.booleans()), max_size=60)


def contains(key: bytes, end: bytes | None, wanted: bytes) -> bool:
    if end is None:
        return wanted >= key
    return wanted == key if not end else key <= wanted < end


@given(changes, st.lists(keys, min_size=1, max_size=20))
def test_lookup_returns_same_ranges_as_list(made: list[tuple[bytes, bytes | None, bool]], wanted: list[bytes]) -> None:
    index: KeyRanges[tuple[bytes, bytes | None]] = KeyRanges()
    plain: dict[tuple[bytes, bytes | None], None] = {}
    for key, end, add in made:
        if end and end <= key:
            continue
        if add and (key, end) not in plain:
            index.add(key, end, (key, end))
            plain[key, end] = None
        elif not add and (key, end) in plain:
            index.remove(key, end)
            del plain[key, end]

    assert len(index) == len(plain)
    assert sorted(index.values(), key=repr) == sorted(plain, key=repr)
    keys = sorted(set(wanted))
    found = [(one, keys[low:high]) for one, low, high in index.match(keys)]
    expected = [(one, [key for key in keys if contains(one[0], one[1], key)]) for one in plain]
    assert sorted(found, key=repr) == sorted((each for each in expected if each[1]), key=repr)
    assert set(filter(index.contains, keys)) == {key for _, inside in expected for key in inside}


def matching(index: KeyRanges[Any], key: bytes) -> list[Any]:
    """Return the values of the ranges that contain `key`, sorted."""
    return sorted(value for value, _, _ in index.match([key]))


def test_lookup_among_ten_thousand_ranges() -> None:
    """Each range is found only by its own keys, before and after most ranges are removed."""
    index: KeyRanges[int] = KeyRanges()
    for number in range(10_000):
        index.add(b"%05d" % number, b"%05d" % (number + 1), number)
    index.add(b"0", b"9", -1)

    assert matching(index, b"01234x") == [-1, 1234]
    for number in range(10_000):
        if number != 1234:
            index.remove(b"%05d" % number, b"%05d" % (number + 1))

    assert matching(index, b"01234x") == [-1, 1234]
    assert matching(index, b"01235") == [-1]
    assert sum(len(tree.ranges) for tree in index._trees) <= 2 + 2 * max(REMOVED_MIN, len(index))


def test_removed_range_can_be_added_again() -> None:
    index: KeyRanges[str] = KeyRanges()
    index.add(b"a", b"c", "old")
    index.remove(b"a", b"c")
    index.add(b"a", b"c", "new")

    assert matching(index, b"b") == ["new"]
    assert index.get(b"a", b"c") == "new"

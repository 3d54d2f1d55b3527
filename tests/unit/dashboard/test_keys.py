"""The tree of keys, keys as text, and the formats of values, without a node and a browser."""

import asyncio
from typing import Any, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from actd import AsyncClient, KeyValue, RangeResult
from dashboard.keys.formats import formats_of
from dashboard.keys.kubernetes import read_object
from dashboard.keys.text import key_bytes
from dashboard.keys.tree import Entry, read_level
from dashboard.responses import BadRequest
from protocol.documents.usage import key_text


class SortedKeys:
    """The keys of a store, with the method of `AsyncClient` that the tree uses."""

    def __init__(self, keys: set[bytes]) -> None:
        self.keys = sorted(keys)
        self.read = 0

    async def range(self, key: bytes, end: bytes, **options: Any) -> RangeResult:
        """Return at most `limit` keys from `key` on."""
        assert options["keys_only"], "values are not read"
        found = [one for one in self.keys if key <= one and (end == b"\0" or one < end)]
        page = found[: options["limit"]]
        self.read += len(page)
        return RangeResult(revision=7, pairs=tuple(KeyValue(key=one) for one in page), more=len(found) > len(page))


def levels(store: SortedKeys, prefix: bytes, entries_max: int) -> list[Entry]:
    """Return all entries below a prefix, read page by page."""

    async def read() -> list[Entry]:
        entries: list[Entry] = []
        start: bytes | None = b""
        while start is not None:
            level = await read_level(cast("AsyncClient", store), prefix, start=start, entries_max=entries_max)
            entries += level.entries
            start = level.following
        return entries

    return asyncio.run(read())


@pytest.mark.slow
@given(
    st.sets(st.lists(st.sampled_from([b"/", b"a", b"b", b"\xff", b"\0"]), min_size=1, max_size=6).map(b"".join)),
    st.sampled_from([b"", b"/", b"a/", b"a", b"\xff"]),
    st.integers(1, 5),
)
def test_level_has_each_key_and_folder_once(keys: set[bytes], prefix: bytes, entries_max: int) -> None:
    """Pages of any size give what a grouping of all keys gives, in key order."""
    expected: dict[Entry, None] = {}
    for key in sorted(keys):
        if key.startswith(prefix):
            head, separator, _ = key[len(prefix) :].partition(b"/")
            expected[Entry(prefix + head + separator, bool(separator))] = None
    assert levels(SortedKeys(keys), prefix, entries_max) == list(expected)


def test_level_does_not_read_the_keys_in_its_folders() -> None:
    """The number of keys read depends on the number of entries."""
    store = SortedKeys({f"/{folder}/{key:05d}".encode() for folder in "abc" for key in range(5_000)})
    assert [entry.name for entry in levels(store, b"/", 200)] == [b"/a/", b"/b/", b"/c/"]
    assert store.read < 100


@given(st.binary(max_size=12))
def test_text_of_key_leads_back_to_key(key: bytes) -> None:
    text = key_text(key)
    assert key_bytes(text) == key
    assert text.isprintable()


def test_text_that_reorders_characters_is_escaped() -> None:
    """A key cannot look like another one."""
    assert key_text("a\u202eb".encode()) == r"a\xe2\x80\xaeb"
    assert key_text("/ключ/é 1\\".encode()) == "/ключ/é 1\\x5c"


def test_incomplete_escape_is_refused() -> None:
    with pytest.raises(BadRequest, match="for a backslash"):
        key_bytes("a\\b")


@pytest.mark.parametrize(
    ("value", "names"),
    [
        (b'{"a": [1, {"b": null}]}', ["JSON", "YAML", "Text", "Hex"]),
        (b"a: 1\nb:\n  - c\n", ["YAML", "Text", "Hex"]),
        (b"plain text: or not?", ["YAML", "Text", "Hex"]),
        (b"3", ["Text", "Hex"]),
        (b"", ["Text", "Hex"]),
        (b"\x00\xff", ["Hex"]),
        (b"a: &a [*a, *a]\n" * 3, ["YAML", "Text", "Hex"]),
        (b"[" * 100_000, ["Text", "Hex"]),
        ("é".encode() * 200_000, ["Text", "Hex"]),
        (b"k8s\0\xff\xff", ["Hex"]),
    ],
)
def test_value_has_the_formats_in_which_it_is_readable(value: bytes, names: list[str]) -> None:
    assert [found.name for found in formats_of(value)] == names


def test_kubernetes_object_shows_kind_name_and_fields() -> None:
    """The value is a ConfigMap as the API server of Kubernetes stores it."""
    type_meta = b"\x0a\x0f\x0a\x02v1\x12\x09ConfigMap"
    metadata = b"\x0a\x15\x0a\x04conf\x1a\x04shop\x5a\x07\x0a\x01a\x12\x02\x62\x63"
    data = b"\x12\x0e\x0a\x05LEVEL\x12\x05debug"
    body = metadata + data
    value = b"k8s\0" + type_meta + b"\x12" + bytes([len(body)]) + body
    assert read_object(value) == {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "conf", "namespace": "shop", "labels": {"a": "bc"}},
        "data": {"LEVEL": "debug"},
    }

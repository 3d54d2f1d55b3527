"""Keys and records of the store: sort order, encoding and decoding, and equality with protobuf's bytes."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from protocol.commands import plain_put
from protocol.errors import Corruption, MalformedMessage
from protocol.protobuf.mvcc_pb2 import KeyValue
from protocol.protobuf.rpc_pb2 import PutRequest, PutResponse, RangeResponse, ResponseHeader
from protocol.types import ClusterId, Index, MemberId, Revision, Term
from protocol.varint import read_varint, varint
from storage.mvcc import records
from storage.mvcc.encoding import (
    header_bytes,
    inner_header_bytes,
    key_value_frame,
    mod_revision_field,
    tombstone_frame,
    value_and_lease_fields,
)

user_keys = st.binary(min_size=1, max_size=6) | st.lists(st.sampled_from([0, 1, 255]), min_size=1).map(bytes)
numbers = st.integers(0, 2**63 - 2)
lease_ids = st.just(0) | st.integers(-(2**63), 2**63 - 1)


@given(st.lists(user_keys, min_size=2, unique=True))
def test_escaped_keys_sort_like_their_keys(keys: list[bytes]) -> None:
    """The order does not depend on the bytes after the escaped key, and `unescape` returns the key."""
    keys.sort()
    for one, other in pairwise(keys):
        assert records.escape(one) + b"\xff" * 20 < records.escape(other)
    assert [records.unescape(records.escape(key)) for key in keys] == keys


@given(st.binary(min_size=1, max_size=300), st.binary(max_size=300), numbers, numbers, st.integers(1, 2**40), lease_ids)
def test_record_without_value_equals_pair_without_value(
    key: bytes, value: bytes, create: int, mod: int, version: int, lease: int
) -> None:
    key_field = b"\x0a" + varint(len(key)) + key
    body = key_value_frame(
        key_field, varint(create), mod_revision_field(varint(mod)), version, value_and_lease_fields(value, lease)
    )
    record = body + records.pack_trailer(records.PUT, mod, 0, 0, 0)

    pair = KeyValue(key=key, create_revision=create, mod_revision=mod, version=version, lease=lease)
    if create and mod:
        assert records.without_value(record) == RangeResponse(kvs=[pair]).SerializeToString()
    assert RangeResponse.FromString(records.without_value(record)).kvs[0] == pair
    assert records.create_revision_and_version(record) == (create, version)
    assert (records.value_of(record), records.lease_of(record)) == (value, lease)


@given(user_keys, st.lists(st.tuples(numbers, st.integers(0, 99)), min_size=2, unique=True))
def test_old_versions_of_a_key_sort_newest_first(key: bytes, places: list[tuple[int, int]]) -> None:
    places.sort(reverse=True)
    keys = [records.old_key(key, *place) for place in places]
    assert keys == sorted(keys)
    assert [records.parse_old_key(each) for each in keys] == places
    for main, _ in places:
        start, end = records.old_bounds(key, main)
        within = [place for place, each in zip(places, keys, strict=True) if start <= each < end]
        assert within == [place for place in places if place[0] <= main]


@given(user_keys, user_keys, user_keys)
def test_range_of_keys_contains_their_old_versions(start: bytes, end: bytes, key: bytes) -> None:
    low, high = records.old_range_bounds(start, end)
    assert (low <= records.old_key(key, 5, 0) < high) == (start <= key < end)
    low, high = records.old_range_bounds(start, None)
    assert (low <= records.old_key(key, 5, 0) < high) == (start <= key)


@given(numbers, numbers)
def test_log_keys_sort_by_revision(main: int, sub: int) -> None:
    assert records.parse_log_key(records.log_key(main, sub)) == (main, sub)
    assert records.log_key(main, sub) < records.log_key(main + 1, 0)


@given(user_keys, st.binary(max_size=300), numbers, numbers, st.integers(1, 2**40), numbers)
def test_record_frame_equals_protobuf(
    key: bytes, value: bytes, create: int, mod: int, version: int, lease: int
) -> None:
    pair = KeyValue(
        key=key, value=value, create_revision=create + 1, mod_revision=mod + 1, version=version, lease=lease
    )
    framed = key_value_frame(
        b"\x0a" + varint(len(key)) + key,
        varint(create + 1),
        mod_revision_field(varint(mod + 1)),
        version,
        value_and_lease_fields(value, lease),
    )
    assert framed == PutResponse(prev_kv=pair).SerializeToString()
    assert framed == RangeResponse(kvs=[pair]).SerializeToString()
    record = framed + records.pack_trailer(records.PUT, mod + 1, 3, 7, 9)
    assert records.key_value_bytes(record) == pair.SerializeToString()
    assert records.record_key(record) == key
    assert records.frame(record) == framed
    assert records.trailer(record) == (records.PUT, mod + 1, 3, 7, 9)
    tombstone = tombstone_frame(key, varint(mod + 1))
    assert tombstone == RangeResponse(kvs=[KeyValue(key=key, mod_revision=mod + 1)]).SerializeToString()


@pytest.mark.parametrize("data", [b"", b"\x80", b"\x80" * 10 + b"\x01"])
def test_unfinished_or_overlong_varint_is_refused(data: bytes) -> None:
    """Clients and the dashboard read varints that anybody can have written."""
    with pytest.raises(MalformedMessage):
        read_varint(data, 0)


@given(st.integers(-(2**63), 2**64 - 1))
def test_varint_equals_protobuf(value: int) -> None:
    """Negative numbers are encoded as 64-bit two's complement."""
    data = varint(value)
    assert read_varint(b"x" + data + b"y", 1) == (value % 2**64, len(data) + 1)
    if 0 < value < 2**63:
        assert ResponseHeader(revision=value).SerializeToString() == b"\x18" + data


@given(st.integers(0, 2**64 - 1), st.integers(0, 2**64 - 1), numbers, numbers)
def test_header_equals_protobuf(cluster: int, member: int, revision: int, term: int) -> None:
    header = ResponseHeader(cluster_id=cluster, member_id=member, revision=revision, raft_term=term)
    expected = PutResponse(header=header).SerializeToString()
    assert header_bytes(ClusterId(cluster), MemberId(member), Revision(revision), Term(term)) == expected
    inner = PutResponse(header=ResponseHeader(revision=revision + 1)).SerializeToString()
    assert inner_header_bytes(revision + 1) == inner


@given(st.binary(max_size=140), st.binary(max_size=300) | st.integers(16_000, 17_000).map(bytes), st.booleans())
def test_plain_put_is_split_like_protobuf(key: bytes, value: bytes, prev_kv: bool) -> None:
    request = PutRequest(key=key, value=value, prev_kv=prev_kv)
    plain = plain_put(request.SerializeToString())
    if prev_kv or not key or not value or len(key) > 127 or len(value) >= 16384:
        assert plain is None
    else:
        assert plain is not None
        assert plain[0] == key
        assert plain[1] == KeyValue(key=key).SerializeToString()
        assert b"\x2a" + plain[2] == KeyValue(value=value).SerializeToString()


@given(st.binary(max_size=40))
def test_random_bytes_are_split_like_protobuf(data: bytes) -> None:
    plain = plain_put(b"\x0a" + data)
    if plain is not None:
        parsed = PutRequest.FromString(b"\x0a" + data)
        assert parsed.key == plain[0]
        assert PutRequest(key=parsed.key, value=parsed.value) == parsed
        assert KeyValue(value=parsed.value).SerializeToString() == b"\x2a" + plain[2]


def test_store_state_is_decoded_and_other_formats_are_refused() -> None:
    state = records.StoreState(Index(5), Term(2), Revision(9), Revision(4), Revision(-1), Revision(3), 100, 50)
    data = records.pack_state(state)
    assert records.unpack_state(data) == state
    assert records.unpack_state(None) == records.StoreState()
    with pytest.raises(Corruption, match="format 255"):
        records.unpack_state(b"\x00\xff" + data[2:])
    with pytest.raises(Corruption, match="bytes"):
        records.unpack_state(data[:-1])

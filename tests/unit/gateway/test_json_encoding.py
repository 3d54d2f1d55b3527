"""Conversion between messages and JSON, compared with protobuf's `json_format`."""

import base64
import json
from typing import Any

import pytest
from google.protobuf import json_format
from hypothesis import given
from hypothesis import strategies as st

from actors.gateway.apis.json.codec import JsonError, JsonSplitter, json_codec
from actors.gateway.apis.json.paths import json_routes
from actors.gateway.apis.rpc import all_methods
from actors.gateway.services.table import JSON_PATHS
from protocol.protobuf import mvcc_pb2 as mvcc
from protocol.protobuf import rpc_pb2 as rpc
from testing.fuzz.client_port.json_gateway import read_message

NUMBERS = st.integers(-(2**63), 2**63 - 1)
SMALL_BYTES = st.binary(max_size=12)
TEXT = st.text('aé"\\/{}[]\n\u2028😀', max_size=6)


@st.composite
def key_values(draw: st.DrawFn) -> mvcc.KeyValue:
    return mvcc.KeyValue(
        key=draw(SMALL_BYTES), value=draw(SMALL_BYTES), lease=draw(NUMBERS), mod_revision=draw(NUMBERS)
    )


@st.composite
def responses(draw: st.DrawFn) -> Any:
    """Messages of a few types that together have every kind of field."""
    pairs = draw(st.lists(key_values(), max_size=5))
    header = rpc.ResponseHeader(member_id=draw(st.integers(0, 2**64 - 1)), revision=draw(NUMBERS))
    ranged = rpc.RangeResponse(header=header, kvs=pairs, more=draw(st.booleans()), count=draw(NUMBERS))
    kind = draw(st.integers(0, 3))
    if kind == 0:
        return ranged
    if kind == 1:
        events = [mvcc.Event(type=draw(st.sampled_from([0, 1])), kv=pair) for pair in pairs]
        return rpc.WatchResponse(header=header, events=events, cancel_reason=draw(TEXT))
    if kind == 2:
        operation = rpc.ResponseOp(response_txn=rpc.TxnResponse(responses=[rpc.ResponseOp(response_range=ranged)]))
        return rpc.TxnResponse(header=header, succeeded=True, responses=[operation, rpc.ResponseOp()])
    members = [rpc.Member(ID=draw(st.integers(0, 2**64 - 1)), peerURLs=draw(st.lists(TEXT, max_size=3)))]
    return rpc.MemberListResponse(members=members)


@given(responses(), st.integers(1, 60))
def test_written_json_is_read_back_and_equals_json_format(message: Any, part_bytes: int) -> None:
    codec = json_codec(message.DESCRIPTOR)
    text = codec.render(message)

    assert read_message(type(message), text.encode()) == message
    expected = json_format.MessageToDict(message, preserving_proto_field_name=True)
    assert json.loads(text) == expected
    assert "".join(codec.render_parts([message.SerializeToString(deterministic=True)], part_bytes)) == text


@given(responses())
def test_json_format_output_in_camel_case_is_read(message: Any) -> None:
    text = json_format.MessageToJson(message, preserving_proto_field_name=False, use_integers_for_enums=True)

    assert read_message(type(message), text.encode()) == message


@given(st.binary(max_size=80))
def test_arbitrary_bytes_are_a_message_or_raise_json_error(body: bytes) -> None:
    for codec in (rpc.TxnRequest, rpc.RangeRequest):
        try:
            read_message(codec, body)
        except JsonError:
            continue


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('{"key":"Zm9v","prevKv":true,"lease":"5"}', rpc.PutRequest(key=b"foo", prev_kv=True, lease=5)),
        ('{"key":"Zm9v","prev_kv":true,"lease":5.0}', rpc.PutRequest(key=b"foo", prev_kv=True, lease=5)),
        ('{"key":"-_-_","value":"+/+/"}', rpc.PutRequest(key=b"\xfb\xff\xbf", value=b"\xfb\xff\xbf")),
        ('{"key":"YQ","value":"YQ=="}', rpc.PutRequest(key=b"a", value=b"a")),
        ('{"key":"Zm9v","value":null,"unknown":[{"deep":1}]} and more', rpc.PutRequest(key=b"foo")),
        ("", rpc.PutRequest()),
        (" {} ", rpc.PutRequest()),
        ('{"sort_order":"DESCEND","sortTarget":2}', rpc.RangeRequest(sort_order=2, sort_target=2)),
        ('{"sort_order":"NO SUCH NAME","limit":1e3}', rpc.RangeRequest(limit=1000)),
        ('{"compare":[{"version":0}]}', rpc.TxnRequest(compare=[rpc.Compare(version=0)])),
        ('{"ID":"18446744073709551615"}', rpc.MemberRemoveRequest(ID=2**64 - 1)),
    ],
)
def test_alternative_spellings_are_read(text: str, expected: Any) -> None:
    """Both field names, all number formats and both base64 alphabets are valid; unknown fields are ignored."""
    assert read_message(type(expected), text.encode()) == expected


@pytest.mark.parametrize(
    "text",
    [
        '{"key":',
        "[]",
        '"text"',
        '{"key":5}',
        '{"key":"foo bar"}',
        '{"key":"Zm9v-+"}',
        '{"key":"Z"}',
        '{"key":"Zm9v="}',
        '{"key":"\\ud800"}',
        '{"lease":5.5}',
        '{"lease":true}',
        '{"lease":" 5"}',
        '{"lease":"1_000"}',
        '{"lease":"9223372036854775808"}',
        '{"lease":1e400}',
        '{"lease":NaN}',
        '{"prev_kv":"true"}',
        '{"prev_kv":true,"prevKv":true}',
        '{"key":"Zm9v","key":"Zm9v"}',
        '{"a":' * 100_000,
    ],
)
def test_invalid_message_raises_json_error(text: str) -> None:
    """Values are never corrected, because that could put another key than the client meant."""
    with pytest.raises(JsonError):
        read_message(rpc.PutRequest, text.encode())


def test_two_fields_of_a_oneof_raise_json_error() -> None:
    with pytest.raises(JsonError):
        read_message(rpc.RequestOp, b'{"request_range":{},"request_put":{}}')


@given(st.lists(st.dictionaries(TEXT, TEXT, max_size=3), max_size=5), st.data())
def test_stream_of_objects_is_split_correctly(values: list[dict[str, str]], data: st.DataObject) -> None:
    """The result does not depend on white space or on how the bytes arrive."""
    text = data.draw(st.sampled_from(["", "\n", " \r\n\t"])).join(json.dumps({"a": value}) for value in values).encode()
    cuts = sorted(data.draw(st.lists(st.integers(0, len(text)), max_size=8)))
    reader = JsonSplitter(10_000)
    found = [
        value
        for begin, end in zip([0, *cuts], [*cuts, len(text)], strict=True)
        for value in reader.feed(text[begin:end])
    ]
    reader.finish()

    assert [json.loads(value)["a"] for value in found] == values
    assert not reader.buffered_bytes


def test_invalid_stream_of_objects_raises_json_error() -> None:
    """It contains other values, ends inside an object, or has an object over the limit."""
    with pytest.raises(JsonError):
        JsonSplitter(100).feed(b"{} 5")
    reader = JsonSplitter(100)
    assert reader.feed(b'{"a":') == []
    with pytest.raises(JsonError, match="unexpected EOF"):
        reader.finish()
    with pytest.raises(JsonError, match="more than 100 bytes"):
        JsonSplitter(100).feed(b'{"a":"' + bytes(200))


def test_every_rpc_of_etcd_has_a_json_path() -> None:
    table = all_methods()
    reachable = {f"/{service}/{name}".encode() for service, name in JSON_PATHS.values()}

    assert reachable == {path for path in table if not path.startswith((b"/grpc.health", b"/actd."))}
    assert json_routes(table)["/kv/put"].request is rpc.PutRequest
    value = base64.b64encode(b"v").decode()
    assert json_routes(table)["/kv/range"].codec.render(rpc.RangeResponse(kvs=[mvcc.KeyValue(value=b"v")])) == (
        f'{{"kvs":[{{"value":"{value}"}}]}}'
    )

"""Fuzz target for the JSON gateway: bodies, streams of values, paths and header fields, with the real core.

Checks: an invalid message leads to `JsonError` or an HTTP error status; a valid message is equal after it is written
and read again; the chunks of a stream do not affect its values; every request gets one response.
"""

import json
from functools import cache
from typing import Final

from google.protobuf.message import Message

from actors.gateway.apis.json.api import JsonGateway
from actors.gateway.apis.json.codec import JsonError, JsonSplitter, json_codec, message_steps
from actors.gateway.apis.json.paths import json_routes
from actors.gateway.apis.rpc import GrpcServerState, all_methods
from actors.gateway.core.sharing import NODE
from actors.gateway.services.health import HealthService
from config.cluster import LimitsConfig
from protocol.protobuf import rpc_pb2 as rpc
from testing.fuzz.lone_gateway import LoneGateway
from testing.fuzz.runner import INPUT_BYTES_MAX
from testing.fuzz.target_interface import FuzzedData, FuzzTarget, expect

_ROUTES: Final = json_routes(all_methods())
_PATHS: Final = tuple(sorted(_ROUTES))
_REQUESTS: Final = {route.request.DESCRIPTOR.full_name: route.request for route in _ROUTES.values()}
_FORMS: Final[tuple[type[Message], ...]] = (*_REQUESTS.values(), rpc.RangeResponse, rpc.TxnResponse, rpc.WatchResponse)


@cache
def _lone_gateway() -> tuple[LoneGateway, JsonGateway]:
    lone_gateway = LoneGateway()
    shared = GrpcServerState(lone_gateway.gateway.dispatcher, all_methods(), LimitsConfig(), HealthService())
    return lone_gateway, JsonGateway(shared, lambda: False)


def read_message(message_type: type[Message], body: bytes) -> Message:
    """Run all `message_steps` at once."""
    steps = message_steps(message_type, body)
    while True:
        try:
            next(steps)
        except StopIteration as end:
            message: Message = end.value
            return message


def _body(fuzzed_data: FuzzedData) -> None:
    """Check that a body is a message or an error, and that a message is equal after a round trip."""
    form = _FORMS[fuzzed_data.number(256) % len(_FORMS)]
    try:
        message = read_message(form, fuzzed_data.rest())
    except JsonError:
        return
    text = json_codec(form.DESCRIPTOR).render(message)
    again = read_message(form, text.encode())
    expect(again == message, f"{text} is read as a different message")
    json.loads(text)


def _values(fuzzed_data: FuzzedData) -> None:
    """Check that a stream has the same values, whole and byte by byte."""

    def split(data: bytes, size: int) -> tuple[list[bytes], str]:
        values = JsonSplitter(2 * INPUT_BYTES_MAX)
        found: list[bytes] = []
        try:
            for at in range(0, len(data), size):
                found += values.feed(data[at : at + size])
            values.finish()
        except JsonError as fault:
            return found, str(fault)
        return found, ""

    data = fuzzed_data.rest()
    whole, piecewise = split(data, len(data) or 1), split(data, 1)
    if whole[1] == "":
        expect(whole == piecewise, "the chunks affect the values")
    expect(piecewise[0][: len(whole[0])] == whole[0], "the chunks affect the values before an error")


def _request(fuzzed_data: FuzzedData) -> None:
    """Check a request to any path with any header fields."""
    choice = fuzzed_data.number(256)
    path = "/v3" + _PATHS[choice % len(_PATHS)]
    if choice == 255:
        path = fuzzed_data.take(12).decode("latin-1")
    method = "POST" if fuzzed_data.number(8) else "GET"
    fields = [
        (fuzzed_data.take(fuzzed_data.number(32)).lower(), fuzzed_data.take(fuzzed_data.number(64)))
        for _ in range(fuzzed_data.number(4))
    ]
    pieces = [fuzzed_data.take(1 + fuzzed_data.number(256)) for _ in range(fuzzed_data.number(4))] + [
        fuzzed_data.rest()
    ]
    lone_gateway, gateway = _lone_gateway()
    lone_gateway.core.reset_store()
    sent = lone_gateway.exchange(gateway, {"path": path, "method": method, "headers": fields}, pieces)
    starts = [event for event in sent if event["type"] == "http.response.start"]
    expect(len(starts) <= 1, "two responses to one request")
    expect(not starts or 200 <= starts[0]["status"] < 600, "invalid HTTP status")
    lone_gateway.check()
    expect(NODE.kept_bytes == 0, f"{NODE.kept_bytes} bytes are buffered without a client")


KINDS: Final = (_body, _values, _request)


def run(data: bytes) -> None:
    """Run an input; byte 0 selects the check."""
    fuzzed_data = FuzzedData(data)
    KINDS[fuzzed_data.number(256) % len(KINDS)](fuzzed_data)


def seeds() -> list[bytes]:
    """Return valid bodies for every path, invalid numbers and texts, deep nesting, and false header fields."""
    bodies: list[bytes] = [
        b'{"key":"Zm9v","value":"YmFy","lease":"-1","prev_kv":true}',
        b'{"key":"Zm9v","rangeEnd":"AA==","limit":1e3,"sort_order":"DESCEND","sort_target":4,"keys_only":null}',
        b'{"compare":[{"key":"YQ","target":"MOD","mod_revision":"7"}],"success":[{"request_put":{"key":"YQ"}}]}',
        b'{"create_request":{"key":"YQ==","start_revision":"1","filters":["NOPUT",1]}}{"progress_request":{}}',
        b'{"ID":"9223372036854775807","TTL":9.0}',
        b'{"key":"-_-_","limit":"1e400","x":[1,2,{"y":"\\ud800"}]}',
        b'{"name":"\\ud800","password":"\xff"}',
        b'{"key":"a=b","limit":' + b"9" * 5000 + b"}",
        b'{"a":' * 1500 + b"1" + b"}" * 1500,
        b"[" * 3000,
        b'{"key":"a" , "key":"b"}',
        b' \n{} \t{"a":"}\\"{"}  {',
        b"NaN", b"", b"null", b"-", b'{"limit":-0.0}', b'{"peerURLs":["http://a:1",null]}',
    ]  # fmt: skip
    found = [bytes((0, number)) + body for number in range(len(_FORMS)) for body in bodies]
    found += [b"\1" + body for body in bodies]
    head = bytes((1, 0))
    found += [bytes((2, number)) + head + b"\0" + bodies[number % len(bodies)] for number in range(len(_PATHS))]
    lying = (
        bytes((14,)) + b"content-length" + bytes((63,)) + b"9" * 63,
        bytes((12,)) + b"grpc-timeout" + bytes((9,)) + b"99999999H",
        bytes((12,)) + b"grpc-timeout" + bytes((3,)) + b"-1S",
        bytes((23,)) + b"grpc-metadata-hasleader" + bytes((4,)) + b"true",
        bytes((13,)) + b"authorization" + bytes((2,)) + b"\xff\xfe",
    )
    return found + [bytes((2, number, 1, 1)) + field + b"\0{}" for number in (0, 9, 30, 40) for field in lying]


JSON: Final = FuzzTarget(
    "json",
    "requests to the JSON gateway: bodies, streams of values, paths and fields",
    run,
    seeds,
    (
        b'"key":"Zm9v"', b'"value":', b'"lease":"', b"null", b"true", b'{"', b"[]", b"1e309", b"-0", b'"\\ud800"',
        b"\\", b'"', b"9223372036854775808", b"create_request", b"success", b"request_txn", b"compare", b"\xff",
    ),
)  # fmt: skip

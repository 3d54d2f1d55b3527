"""docs/protocol.md is sufficient to write a client: its tables and bytes equal those of the code."""

import re
from pathlib import Path

import msgpack
import pytest
import zmq
from zmq_node import TIMEOUT_S, SingleNode

from actors.gateway.transports.zmq import client as zmq_client
from actors.gateway.transports.zmq import endpoint
from config.cluster import LimitsConfig
from protocol import codec
from protocol.message import REGISTRY, Message
from protocol.messages import client as messages_client
from protocol.messages.client import CallBatch, ClientHello, ReplyBatch
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import ClusterId

ROOT = Path(__file__).parent.parent.parent
PAGE = (ROOT / "docs" / "protocol.md").read_text()
KINDS = [kind for kind, cls in REGISTRY.items() if cls.__module__ == "protocol.messages.client"]

PUT = rpc.PutRequest(key=b"k", value=b"v").SerializeToString()
STORED = rpc.PutResponse(header=rpc.ResponseHeader(cluster_id=1, member_id=2, revision=2, raft_term=3))


def dumps() -> list[bytes]:
    found = re.findall(r"(?:^    (?:[0-9a-f]{2} ?)+\n)+", PAGE, re.MULTILINE)
    return [bytes.fromhex(dump) for dump in found]


@pytest.mark.parametrize(
    ("number", "message"),
    [
        (0, ClientHello(protocol_version=2, client="me", cluster=ClusterId(0))),
        (1, CallBatch(calls=((7, 1, 5000, PUT),))),
        (2, ReplyBatch(replies=((7, 0, STORED.SerializeToString()),))),
    ],
)
def test_hexdumps_equal_the_encoded_messages(number: int, message: Message) -> None:
    assert len(dumps()) == 3
    assert dumps()[number] == codec.encode(message)


@pytest.mark.parametrize("kind", KINDS)
def test_table_has_every_message_with_its_fields(kind: str) -> None:
    (row,) = re.findall(rf"^\| (?:client|server) \| `{kind}` \| (.*) \|$", PAGE, re.MULTILINE)
    assert re.findall(r"`(\w+)`", row) == list(REGISTRY[kind].model_fields)


def test_table_has_every_reason_of_refusals() -> None:
    source = (ROOT / "actors/gateway/transports/zmq/endpoint.py").read_text()
    used = set(re.findall(r"\.refuse\(\"(\w+)\"", source))
    assert used == set(re.findall(r"^\| `(\w+)` \| ", PAGE, re.MULTILINE))


def test_limits_in_the_text_equal_the_constants() -> None:
    mib = 1 << 20
    for words, actual in (
        ("at most 8 MiB", messages_client.CLIENT_MESSAGE_BYTES_MAX / mib == 8),
        ("more than 1,000 items", messages_client.CALLS_PER_BATCH_MAX == 1000),
        ("no more than 8,000 in all", messages_client.CALLS_PER_BATCH_MAX * codec.ITEMS_PER_ARRAY_MAX == 8000),
        ("at most 6 MiB.", zmq_client.REPLY_FRAME_BYTES_MAX / mib == 4 and mib * 2 > zmq_client.PIECE_BYTES_MAX),
        ("response over 4 MiB", zmq_client.REPLY_FRAME_BYTES_MAX / mib == 4),
        ("2 GiB in all", round(LimitsConfig().max_response_bytes / mib) == 2048),
        ("no pieces for a minute", zmq_client.STALLED_CLIENT_S == 60),
        ("a text no more than 16 KiB", codec.TEXT_BYTES_MAX == 16 * 1024),
        ("10,000 open streams", zmq_client.STREAMS_OPEN_MAX == 10_000),
        ("1 MiB more", mib == messages_client.TAKEN_STEP_BYTES),
        ("heartbeats every 10 s", endpoint.HEARTBEAT_S == 10),
    ):
        assert actual, words
        assert words in " ".join(PAGE.split()), words


def test_client_that_follows_the_page_works() -> None:
    """It needs a socket, msgpack and the bytes of the page to store a pair and to read the response."""
    node = SingleNode().start()
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    socket = context.socket(zmq.DEALER)
    try:
        socket.setsockopt(zmq.RCVTIMEO, int(TIMEOUT_S * 1000))
        socket.connect(node.endpoint)
        hello, put, _ = dumps()
        socket.send(hello)
        kind, fields = msgpack.unpackb(socket.recv())
        assert (kind, fields["protocol_version"], fields["endpoints"]) == ("ClientHelloReply", 2, [node.endpoint])
        socket.send(put)
        kind, fields = msgpack.unpackb(socket.recv())
        ((call_id, code, body),) = fields["replies"]
        assert (kind, call_id, code) == ("ReplyBatch", 7, 0)
        assert rpc.PutResponse.FromString(body).header.revision == 2
    finally:
        context.destroy(linger=0)
        node.close()

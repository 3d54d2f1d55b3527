"""The load generator sends all requests and distinguishes responses from failures."""

import asyncio
import socket
import sys
import threading
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import uvloop
from hpack import Decoder

sys.path.append(str(Path(__file__).parents[1] / "gateway"))
from echo_gateway import echo_gateway

from protocol.errors import ErrorCode
from protocol.protobuf import rpc_pb2 as rpc
from tools.bench.clients import grpc_load

PUT_PATH = "/etcdserverpb.KV/Put"


def run(work: Coroutine[Any, Any, Any], loops: str) -> Any:
    """Run a coroutine on this kind of event loop."""
    return uvloop.run(work) if loops == "uvloop" else asyncio.run(work)


@pytest.mark.parametrize("loops", ["uvloop", "asyncio"])
@pytest.mark.parametrize(("connections", "inflight"), [(1, 1), (4, 10)])
def test_load_gets_response_for_every_call(loops: str, connections: int, inflight: int) -> None:
    bodies = [rpc.PutRequest(key=b"%d" % number, value=b"v" * 256).SerializeToString() for number in range(50)]
    with echo_gateway() as server:
        found = run(grpc_load.latencies_of(server.address, PUT_PATH, bodies, connections, inflight, 200), loops)
    assert len(found) == 200
    assert min(found) > 0


def test_connections_send_every_body_once() -> None:
    bodies = [rpc.PutRequest(key=b"%d" % number).SerializeToString() for number in range(40)]
    with echo_gateway() as server:
        seen: list[bytes] = []
        submit = server.core.submit

        def remember(call_id: int, method: Any, body: bytes, *rest: Any) -> None:
            seen.append(bytes(body))
            submit(call_id, method, body, *rest)

        server.core.submit = remember  # type: ignore[method-assign]
        run(grpc_load.latencies_of(server.address, PUT_PATH, bodies, 4, 2, 40), "uvloop")
    assert sorted(seen) == sorted(bodies)


def test_grpc_errors_count_as_failures() -> None:
    """A gRPC error has HTTP status 200 and no message."""
    with echo_gateway() as server:
        server.core.code = ErrorCode.NO_SPACE
        bodies = [rpc.PutRequest(key=b"k").SerializeToString()]
        with pytest.raises(grpc_load.BenchFailed, match=r"20 calls failed; .* grpc-status 8: etcdserver"):
            run(grpc_load.latencies_of(server.address, PUT_PATH, bodies, 2, 5, 20), "uvloop")
        with pytest.raises(grpc_load.BenchFailed, match="grpc-status 8"):
            grpc_load.unary(server.address, PUT_PATH, bodies[0])


def test_unary_returns_response_message() -> None:
    with echo_gateway() as server:
        body = grpc_load.unary(
            server.address, PUT_PATH, rpc.PutRequest(key=b"k", value=b"v" * 5000).SerializeToString()
        )
    assert rpc.PutResponse.FromString(body).prev_kv.value == b"v" * 5000


@contextmanager
def server_that_sends(data: bytes) -> Iterator[str]:
    """Listen, send `data` after the first bytes of one connection, and close."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def serve() -> None:
            connection, _ = listener.accept()
            with connection:
                connection.recv(1 << 16)
                connection.sendall(data)

        thread = threading.Thread(target=serve)
        thread.start()
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        thread.join(60)


@pytest.mark.parametrize(
    "data",
    [
        b"",
        grpc_load.frame(grpc_load.RST_STREAM, 0, 1, b"\0\0\0\2"),
        grpc_load.frame(grpc_load.GOAWAY, 0, 0, b"\0" * 8),
    ],
    ids=["closed", "stream reset", "going away"],
)
def test_load_fails_if_server_closes_connection(data: bytes) -> None:
    with server_that_sends(data) as address, pytest.raises(grpc_load.BenchFailed, match="ended"):
        run(grpc_load.latencies_of(address, PUT_PATH, [b""], 1, 1, 1), "uvloop")


def test_split_frames_are_reassembled() -> None:
    stream = b"".join(grpc_load.frame(kind, 1, kind + 1, bytes([kind]) * kind) for kind in (0, 1, 9))
    for cut in range(len(stream)):
        data = bytearray(stream[:cut])
        found = grpc_load.frames_in(data)
        data += stream[cut:]
        found += grpc_load.frames_in(data)
        assert found == [(kind, 1, kind + 1, bytes([kind]) * kind) for kind in (0, 1, 9)]
        assert not data


def test_later_header_blocks_use_dynamic_table() -> None:
    """The first block fills the table, as with gRPC's clients."""
    first, later = grpc_load.heads(PUT_PATH)
    decoder = Decoder()
    fields = decoder.decode(first)
    assert (":path", PUT_PATH) in [tuple(field) for field in fields]
    assert len(later) == len(fields)
    assert decoder.decode(later) == decoder.decode(later) == fields

"""A bug in any function that serves a client ends neither the gateway nor the service of the next client."""

import gc
import http.client
import re
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from itertools import takewhile
from pathlib import Path
from traceback import walk_stack
from types import CodeType, FrameType
from typing import Any, NamedTuple

import grpc
import pytest
from certificate_files import CertificateFiles
from echo_gateway import IDENTITY, EchoGateway, running
from structlog.testing import capture_logs
from zmq_node import SingleNode, SingleNodeCore

from actors.gateway.transports.zmq.endpoint import ZmqEndpoint
from actors.links.zmtp import ZmtpParser, frame_head, handshake
from actors.runtime.internal_errors import INTERNAL_ERRORS
from protocol import codec
from protocol.messages.client import CallBatch, ReplyBatch
from protocol.protobuf import lock_pb2 as lock
from protocol.protobuf import rpc_pb2 as rpc
from testing.fuzz.expensive_requests import hello
from testing.injected_error import InjectedError

pytestmark = pytest.mark.sources
WAIT_S = 30.0
SERVING_FILES = re.compile(r"actors/(tls|gateway/(transports|apis|services))/")
NOT_FOR_A_CLIENT = (
    "SingleNodeCore.end_turn",
    "Core.deadline",
    "Core.wake",
    "ClientPort._protocol_factory",
    "ZmqEndpoint._protocol_factory",
    "WatchHub.add",
    "WatchHub.remove",
    "WatchHub.reading",
)
"""The calls of these functions get nothing from a client, unless they handle a message."""
SHARED = (
    "Handshakes._begin_waiting",
    "JsonGateway._start_next_turn",
)
"""These serve many clients at once, and get nothing from any of them."""
CATCHING = ("AsgiExchange.run",)
"""Tasks that catch all exceptions. A profiler would raise before their `try`."""
RANGE = rpc.RangeRequest(key=b"/k").SerializeToString()


class Gateway(NamedTuple):
    """A real core and store behind all transports."""

    echo: EchoGateway
    node: SingleNode
    files: CertificateFiles


@contextmanager
def serving(files: CertificateFiles) -> Iterator[Gateway]:
    with closing(SingleNode()) as node:
        identity = IDENTITY._replace(cluster=node.cluster, member=node.member)
        core = SingleNodeCore(identity, node.config, node.store)
        echo = EchoGateway(tls=files.config(), tls_is_optional=True, core=core)
        echo.loop.listeners.append(ZmqEndpoint(echo.loop.dispatcher, identity, node.config, node.address))
        with running(echo):
            yield Gateway(echo, node, files)


@contextmanager
def channel(gateway: Gateway) -> Iterator[grpc.Channel]:
    """Open a connection that no earlier call has used."""
    with grpc.insecure_channel(gateway.echo.address, [("grpc.use_local_subchannel_pool", 1)]) as opened:
        yield opened


def unary(gateway: Gateway) -> None:
    with channel(gateway) as opened:
        opened.unary_unary("/etcdserverpb.KV/Range")(RANGE, timeout=WAIT_S)


def first_messages(gateway: Gateway, path: str, request: bytes, count: int) -> None:
    with channel(gateway) as opened:
        call: Any = opened.stream_stream(path)(iter([request]), timeout=WAIT_S)
        for _ in range(count):
            next(call)
        call.cancel()


def watch(gateway: Gateway) -> None:
    with channel(gateway) as opened:
        opened.unary_unary("/etcdserverpb.KV/Put")(rpc.PutRequest(key=b"w").SerializeToString(), timeout=WAIT_S)
    request = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"w", start_revision=1))
    first_messages(gateway, "/etcdserverpb.Watch/Watch", request.SerializeToString(), 2)


def range_stream(gateway: Gateway) -> None:
    first_messages(gateway, "/etcdserverpb.KV/RangeStream", RANGE, 1)


def unlock(gateway: Gateway) -> None:
    """Use a service that is a flow."""
    with channel(gateway) as opened:
        opened.unary_unary("/v3lockpb.Lock/Unlock")(lock.UnlockRequest(key=b"l").SerializeToString(), timeout=WAIT_S)


def page(connection: http.client.HTTPConnection, method: str, path: str, body: str | None = None) -> None:
    """Make a request that must succeed."""
    with closing(connection):
        connection.request(method, path, body)
        response = connection.getresponse()
        response.read()
        assert response.status == 200


def json_call(gateway: Gateway) -> None:
    page(http.client.HTTPConnection(gateway.echo.address, timeout=WAIT_S), "POST", "/v3/kv/range", '{"key": "aw=="}')


def v2_with_tls(gateway: Gateway) -> None:
    connection = http.client.HTTPSConnection(gateway.echo.address, context=gateway.files.context(), timeout=WAIT_S)
    page(connection, "GET", "/v2/keys/")


def zeromq(gateway: Gateway) -> None:
    """Use a plain socket, because libzmq hides the end of a connection."""
    call = codec.encode(CallBatch(calls=((1, 2, 0, RANGE),)))
    parser, frames = ZmtpParser(1 << 20), []
    with socket.create_connection(("127.0.0.1", gateway.node.port), WAIT_S) as raw:
        raw.sendall(handshake("DEALER") + b"".join(frame_head(len(each)) + each for each in (hello(), call)))
        while len(frames) < 2:
            data = raw.recv(4096)
            assert data
            frames += parser.feed(data)
        raw.shutdown(socket.SHUT_WR)
        assert not raw.recv(4096)
    reply = codec.decode(frames[1])
    assert isinstance(reply, ReplyBatch)
    assert reply.replies[0][1] == 0


def serves_one_client(frame: FrameType) -> bool:
    """Return whether a function runs for one client, and not for the turn that all share."""
    if not SERVING_FILES.search(frame.f_code.co_filename) or frame.f_code.co_qualname in SHARED + CATCHING:
        return False
    callers = (each.f_code.co_qualname for each, _ in walk_stack(frame))
    return not set(takewhile(lambda name: name != "Gateway.handle", callers)) & set(NOT_FOR_A_CLIENT)


class Bug:
    """A profiler that raises once, in the first function that serves a client and has not been hit before."""

    def __init__(self) -> None:
        self.hit: list[CodeType] = []

    def __call__(self, frame: FrameType, event: str, _argument: object) -> None:
        """Python removes a profiler that raises."""
        if event == "call" and frame.f_code not in self.hit and serves_one_client(frame):
            self.hit.append(frame.f_code)
            raise InjectedError


def hit_next_function(gateway: Gateway, ask: Callable[[Gateway], None], bug: Bug) -> bool:
    """Let the bug strike during one request; return False if that calls no further function."""
    counters = gateway.echo.core.metrics.counters
    hits, counted, failure = len(bug.hit), counters.get(INTERNAL_ERRORS, 0), ""
    gc.disable()  # it closes the generators of failed calls, which the profiler takes for calls
    gateway.echo.call(sys.setprofile, bug)
    try:
        ask(gateway)
    except (grpc.RpcError, OSError, http.client.HTTPException, AssertionError) as error:
        failure = repr(error)
    finally:
        gateway.echo.call(sys.setprofile, None)
        gc.enable()
    if len(bug.hit) == hits:
        return False
    assert not re.search("TimeoutError|DEADLINE_EXCEEDED", failure), f"no response after a bug in {bug.hit[-1]}"
    ask(gateway)
    assert counters.get(INTERNAL_ERRORS, 0) > counted, f"a bug in {bug.hit[-1]} is not counted"
    return True


@pytest.mark.filterwarnings("ignore:unclosed resource:ResourceWarning")
@pytest.mark.slow
def test_bug_in_each_function_fails_only_its_client(tmp_path: Path) -> None:
    """The client learns of it before its deadline, the bug is counted and logged, and the next client is served."""
    bug = Bug()
    with serving(CertificateFiles(tmp_path)) as gateway, capture_logs() as logs:
        for ask in (zeromq, json_call, v2_with_tls, unary, watch, range_stream, unlock):
            ask(gateway)
            hits = len(bug.hit)
            while hit_next_function(gateway, ask, bug):
                pass
            assert len(bug.hit) > hits, ask
    gc.collect()  # closes the sockets whose closing has met the bug, with a warning
    assert any("InjectedError" in line.get("traceback", "") for line in logs)

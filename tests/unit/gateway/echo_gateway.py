"""A gateway with a client port on a free port, in a thread, around a core that answers without a store.

`EchoCore` has the interface of `Gateway`: it holds calls on request, forgets cancelled ones, and ends calls at
their deadline.
"""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random
from typing import Any

import uvloop

from actors.gateway.apis.app import build_app
from actors.gateway.apis.json.api import JsonGateway
from actors.gateway.apis.pages.node import NodeView
from actors.gateway.apis.pages.routes import debug_routes, monitoring_routes
from actors.gateway.apis.rpc import GrpcServerState, all_methods
from actors.gateway.apis.v2.calls import V2Calls
from actors.gateway.apis.v2.routes import v2_routes
from actors.gateway.core.credentials import NO_CREDENTIALS, Credentials
from actors.gateway.core.methods import Method
from actors.gateway.core.spools import ClientSpools
from actors.gateway.core.streams import StreamTable
from actors.gateway.loop import GatewayLoop
from actors.gateway.services.health import HEALTH_WATCH, HealthService
from actors.gateway.transports.http2.asgi import PageQueue
from actors.gateway.transports.http2.limits import Http2Limits
from actors.gateway.transports.listener.port import UNDETECTED_CONNECTIONS_MAX, ClientPort
from actors.runtime.actor import ActorMetrics, Source
from actors.runtime.effects import Effect, Halt
from actors.runtime.internal_errors import InternalErrors
from actors.runtime.scheduler import Scheduler
from actors.tls.contexts import ServerTls
from config.cluster import HttpConfig, LimitsConfig
from config.tls import TlsConfig
from protocol.errors import ErrorCode
from protocol.message import Message
from protocol.messages.lifecycle import StopActor
from protocol.node import NodeIdentity
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import ClusterId, Incarnation, MemberId, Millis, StoreId
from storage.spool import SpoolDirectory
from testing.simulator.storage.power_cut_disk import SimDisk

IDENTITY = NodeIdentity(ClusterId(7), MemberId(0x1F), "n1", StoreId(3), Incarnation(1), ())
HOLD = b"hold"
"""A put of this key gets no response until the test calls `answer_held`."""


class EchoCore:
    """Answers a put with its own request as the previous pair, and a range with a header; holds puts of `HOLD`."""

    name = "gateway"

    def __init__(self) -> None:
        self.metrics = ActorMetrics()
        self.answers: list[tuple[int, int, bytes]] = []
        self.leader = MemberId(0x1F)
        self.is_joining = False
        self.leader_since = Millis(0)
        self.errors: list[str] = []
        self.learner = False
        self.code = ErrorCode.OK
        self.held: dict[int, Millis | None] = {}
        self.cancelled: list[int] = []
        self.answer_after_ms = 0
        """The delay of every response."""
        self._later: list[tuple[Millis, tuple[int, int, bytes]]] = []
        self.scheduler = Scheduler()
        self.streams = StreamTable(100, 1000, InternalErrors(self.metrics), self.scheduler)
        self.spools = ClientSpools(SpoolDirectory(SimDisk(Random(1)), "gateway"), 1 << 30)
        self.streams.require_leader.on_leader_changed(self.leader, Millis(0))

    @property
    def deadline(self) -> Millis | None:
        """The next deadline of a held call, or the time of the next delayed response."""
        due = [due for due in (*self.held.values(), self.scheduler.deadline) if due is not None]
        return min([*due, *(due for due, _ in self._later[:1])], default=None)

    def start(self, now: Millis) -> list[Effect]:
        return []

    def submit(
        self,
        call_id: int,
        method: Method,
        body: bytes,
        now: Millis,
        deadline: Millis | None,
        credentials: Credentials = NO_CREDENTIALS,
    ) -> None:
        """Answer in this turn, or hold the call."""
        credentials.holder.identify("")
        if method.name == "Put":
            request = rpc.PutRequest.FromString(body)
            if request.key == HOLD:
                self.held[call_id] = deadline
                return
            response: Any = rpc.PutResponse()
            response.prev_kv.key, response.prev_kv.value = request.key, request.value
        elif method.name == "Status":
            response = rpc.StatusResponse(errors=self.errors, isLearner=self.learner)
        else:
            response = rpc.RangeResponse()
        response.header.revision = 5
        done = method.name == "Status" or not self.code
        answer = (call_id, 0 if done else int(self.code), response.SerializeToString() if done else b"")
        if self.answer_after_ms:
            self._later.append((Millis(now + self.answer_after_ms), answer))
        else:
            self.answers.append(answer)

    def cancel(self, call_id: int) -> None:
        self.held.pop(call_id, None)
        self.cancelled.append(call_id)

    def handle(self, message: Message, source: Source, now: Millis) -> list[Effect]:
        """Halt after `StopActor`."""
        return [Halt("stopped")] if isinstance(message, StopActor) else []

    def wake(self, now: Millis) -> list[Effect]:
        """End held calls at their deadline, and answer delayed calls."""
        self.scheduler.wake()
        while self._later and self._later[0][0] <= now:
            self.answers.append(self._later.pop(0)[1])
        for call_id in [call_id for call_id, due in self.held.items() if due is not None and due <= now]:
            del self.held[call_id]
            self.answers.append((call_id, ErrorCode.DEADLINE_EXCEEDED, b""))
        return []

    def end_turn(self, now: Millis) -> list[Effect]:
        return self.scheduler.end_turn()

    def measure(self) -> None:
        """Do nothing."""

    def check_invariants(self) -> None:
        """Do nothing."""


def all_pages(shared: GrpcServerState, view: NodeView) -> PageQueue:
    """Return what a client port serves besides gRPC, without authentication and access rules."""
    routes = monitoring_routes(view) | debug_routes(view) | JsonGateway(shared, lambda: False).routes
    routes |= v2_routes(V2Calls(shared, lambda: False), view)
    return PageQueue(build_app(routes, HttpConfig(allowed_origins=())))


class EchoGateway:
    """The client port with its loop and core."""

    def __init__(
        self,
        limits: LimitsConfig | None = None,
        http2_limits: Http2Limits | None = None,
        tls: TlsConfig | None = None,
        undetected_connections_max: int = UNDETECTED_CONNECTIONS_MAX,
        *,
        tls_is_optional: bool = False,
        core: Any = None,
    ) -> None:
        """`core` replaces the `EchoCore`."""
        self.asyncio_loop = uvloop.new_event_loop()
        self.core: EchoCore = core or EchoCore()
        self.health = HealthService()
        self.core.streams.serve(HEALTH_WATCH, self.health.open_watch)
        self.loop = GatewayLoop(self.core, self.asyncio_loop)
        self.limits = limits or LimitsConfig()
        self.shared = GrpcServerState(self.loop.dispatcher, all_methods(), self.limits, self.health)
        self.view = NodeView(self.shared, self.core, IDENTITY)
        self.pages = all_pages(self.shared, self.view)
        secured = tls and ServerTls(tls, Path(tls.cert_file), Path(tls.key_file), self.core.metrics)
        self.client_port = port = ClientPort(
            "127.0.0.1:0", self.shared, self.pages, self.limits, secured, tls_is_optional=tls_is_optional
        )
        port.http2_limits = http2_limits or port.http2_limits
        port.undetected_max = undetected_connections_max
        self.loop.listeners.append(self.client_port)
        self.halt: Halt | None = None

    def run(self) -> None:
        asyncio.set_event_loop(self.asyncio_loop)
        try:
            self.halt = self.loop.run()
        finally:
            self.asyncio_loop.close()
            asyncio.set_event_loop(None)

    def call(self, function: Any, *arguments: Any) -> Any:
        """Run a function on the loop's thread; return its result."""
        done: threading.Event = threading.Event()
        result: list[Any] = []

        def run() -> None:
            try:
                result.append(function(*arguments))
            finally:
                done.set()

        self.asyncio_loop.call_soon_threadsafe(run)
        assert done.wait(60), "the loop does not run"
        return result[0]

    def counters(self) -> dict[str, float]:
        """Return the counters between two callbacks of the loop: a client can see an answer before it is counted."""
        return dict(self.call(self.core.metrics.counters.copy))

    def kept_bytes(self) -> int:
        """Return the memory that is counted for the open connections, besides their buffers."""
        return sum(holder.kept_bytes for holder in self.call(self.client_port.buffering_connections))

    def answer_held(self) -> None:
        """Answer every held call with an empty body. Call this on the loop's thread."""
        for call_id in list(self.core.held):
            del self.core.held[call_id]
            self.core.answers.append((call_id, 0, b""))
        self.loop.dispatcher.mark_dirty(self)

    def flush(self) -> None:
        """Do nothing: `mark_dirty` only has to start a turn."""

    def abort(self) -> None:
        """Do nothing: `flush` cannot fail."""

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.client_port.port}"


class _StartedSignal:
    """A listener that is started last, and so shows that all others have started."""

    idle = True

    def __init__(self) -> None:
        self.opened = threading.Event()

    def start(self) -> None:
        self.opened.set()

    def drain(self) -> None:
        """Do nothing."""

    def stop(self) -> None:
        """Do nothing."""


@contextmanager
def echo_gateway(
    limits: LimitsConfig | None = None,
    http2_limits: Http2Limits | None = None,
    tls: TlsConfig | None = None,
    undetected_connections_max: int = UNDETECTED_CONNECTIONS_MAX,
    *,
    tls_is_optional: bool = False,
) -> Iterator[EchoGateway]:
    """Make a gateway, and run it as `running` does."""
    gateway = EchoGateway(limits, http2_limits, tls, undetected_connections_max, tls_is_optional=tls_is_optional)
    with running(gateway):
        yield gateway


@contextmanager
def running(gateway: EchoGateway) -> Iterator[None]:
    """Run a gateway in a thread; it must end without a failure."""
    last = _StartedSignal()
    gateway.loop.listeners.append(last)
    thread = threading.Thread(target=gateway.run, name="echo-gateway")
    thread.start()
    try:
        assert last.opened.wait(60), "the gateway does not start"
        yield
    finally:
        with suppress(RuntimeError):  # a test can have stopped it, and its loop closes before its thread ends
            gateway.asyncio_loop.call_soon_threadsafe(gateway.loop.stop)
        thread.join(60)
    assert gateway.halt is not None, "the loop ended without a reason"
    assert not gateway.halt.failed, gateway.halt.reason

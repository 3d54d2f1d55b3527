"""A gateway with all its ports that counts the function calls of its loop, including those of C functions.

These counts do not depend on the load of the machine, and the gateway's clock is derived from them. The loop runs in
the test's thread, one turn at a time. Its store refuses every request, as for clients without permissions.
"""

import asyncio
import gc
import socket
import sys
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from itertools import pairwise
from random import Random
from types import FrameType
from typing import Any

import uvloop
import zmq
from clusters import free_ports
from echo_gateway import all_pages

from actors.gateway.actor import Gateway
from actors.gateway.apis.pages.node import NodeView
from actors.gateway.apis.rpc import GrpcServerState, all_methods
from actors.gateway.loop import GatewayLoop
from actors.gateway.services.health import HealthService
from actors.gateway.transports.http2 import frames as wire
from actors.gateway.transports.listener.port import ClientPort
from actors.gateway.transports.zmq.endpoint import ZmqEndpoint
from actors.runtime.actor import Source
from actors.runtime.effects import Effect, Send
from config.cluster import ClusterConfig
from config.node import NodeConfig
from protocol import codec
from protocol.commands import ReadKind, decode_batch
from protocol.errors import ErrorCode
from protocol.message import Message
from protocol.messages import gateway_applier, gateway_raft, raft_applier
from protocol.messages.client import ClientHelloReply
from protocol.messages.gateway_applier import AuthChanged
from protocol.node import NodeIdentity
from protocol.types import ClusterId, Incarnation, Index, MemberId, Millis, Revision, StoreId
from testing.fuzz.expensive_requests import ExpensiveRequest, hello
from testing.simulator.cluster.fake_backend import elect_own_node
from testing.simulator.storage.power_cut_disk import SimDisk

CALL_S = 2e-7
"""The time per function call on the gateway's clock, which is about the real time."""
QUIET_TURNS = 25
"""After this many turns with little work the gateway has finished."""
QUIET_CALLS = 500
TURNS_MAX = 100_000


class RefusingCore(Gateway):
    """A core that gets a refusal for each of its requests to the store, one turn later."""

    def __init__(self, identity: NodeIdentity, config: ClusterConfig) -> None:
        super().__init__(identity, config, SimDisk(Random(1)))
        self.unanswered: list[Message] = []

    def end_turn(self, now: Millis) -> list[Effect]:
        """Refuse the request of the last turn."""
        if self.unanswered:
            self._refuse_all(self.unanswered.pop(0), now)
        self.unanswered += [effect.message for effect in super().end_turn(now) if isinstance(effect, Send)]
        return []

    def _refuse_all(self, message: Message, now: Millis) -> None:
        at = {"applied": Index(1), "revision": Revision(1)}
        if isinstance(message, gateway_applier.SubscribeEvents):
            followed = gateway_applier.EventsSubscribed(
                session=message.session, revision=Revision(1), previous=message.previous
            )
            self.handle(followed, Source("applier"), now)
        if not isinstance(
            message,
            gateway_raft.ProposeBatch
            | gateway_raft.RequestReads
            | raft_applier.ServeReads
            | gateway_raft.SendLeaseRequests,
        ):
            return
        kinds = [kind for kind, _ in decode_batch(message.data).commands]
        codes = [0 if kind == ReadKind.BARRIER else int(ErrorCode.USER_EMPTY) for kind in kinds]
        refused = tuple((code, b"") for code in codes)
        batch_number, incarnation = message.batch_number, self.identity.incarnation
        if isinstance(message, gateway_raft.ProposeBatch):
            self.handle(
                gateway_applier.CommandsApplied(
                    incarnation=incarnation, batch_number=batch_number, results=refused, **at
                ),
                Source("applier"),
                now,
            )
        elif isinstance(message, gateway_raft.SendLeaseRequests):
            self.handle(
                gateway_raft.LeaseRequestsAnswered(batch_number=batch_number, results=refused), Source("raft"), now
            )
        else:
            results = tuple((code, b"") for code in codes)
            served = gateway_applier.ReadsServed(
                incarnation=incarnation, batch_number=batch_number, results=results, **at
            )
            self.handle(served, Source("applier"), now)


class AwaitedThreads(ThreadPoolExecutor):
    """Each job ends before `submit` returns. Otherwise the rest of a request could fall into the turns of the next."""

    def submit(self, *arguments: Any, **options: Any) -> Future[Any]:
        future = super().submit(*arguments, **options)
        wait([future])
        return future


class MeteredGateway:
    """One gateway, with the number of function calls of each turn."""

    def __init__(self) -> None:
        (port,) = free_ports(1)
        node = NodeConfig(name="n1", client="127.0.0.1:1", peer="127.0.0.1:2", zmq=f"127.0.0.1:{port}")
        config = ClusterConfig(nodes=(node,))
        identity = NodeIdentity(ClusterId(7), MemberId(1), "n1", StoreId(3), Incarnation(1), ())
        self.core = RefusingCore(identity, config)
        elect_own_node(self.core, identity)
        rights = AuthChanged(applied=Index(1), enabled=True, revision=1, root_users=("root",), token_changes=())
        self.core.handle(rights, Source("applier"), Millis(0))
        self.loop = uvloop.new_event_loop()
        self.loop.set_default_executor(AwaitedThreads())
        self.failures: list[object] = []
        self.loop.set_exception_handler(lambda _loop, context: self.failures.append(context))
        self.gateway = GatewayLoop(self.core, self.loop)
        shared = GrpcServerState(self.gateway.dispatcher, all_methods(), config.limits, HealthService())
        pages = all_pages(shared, NodeView(shared, self.core, identity))
        self.client_port = ClientPort("127.0.0.1:0", shared, pages, config.limits)
        self.zmq_context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.zmq_endpoint = ZmqEndpoint(self.gateway.dispatcher, identity, config, node.zmq)
        self.endpoint = f"tcp://{node.zmq}"
        self.calls = 0
        self._ends: list[int] = []
        """`calls` at the end of each turn."""

    def turn(self) -> int:
        """Run the loop as briefly as uvloop can, which is for two turns; return the number of function calls."""
        before, end_turn = self.calls, GatewayLoop._end_turn.__code__
        self._ends = [before]
        if self.core.unanswered:
            self.gateway.dispatcher.mark_dirty(self)

        def count(frame: FrameType, event: str, _argument: object) -> None:
            self.calls += event in ("call", "c_call")
            if event == "return" and frame.f_code is end_turn:
                self._ends.append(self.calls)

        self.loop.call_soon(self.loop.stop)
        sys.setprofile(count)
        try:
            self.loop.run_forever()
        finally:
            sys.setprofile(None)
        assert not self.failures, self.failures
        return self.calls - before

    def flush(self) -> None:
        """Do nothing: `mark_dirty` only has to start a turn."""

    def turns(self, client: Client) -> Iterator[int]:
        """Yield the function calls of each turn until the gateway has processed all that the client sends."""
        quiet = 0
        for _ in range(TURNS_MAX):
            busy = client.talk()
            calls = self.turn()
            yield from (end - begin for begin, end in pairwise([*self._ends, self.calls]))
            quiet = 0 if busy or calls > QUIET_CALLS else quiet + 1
            if quiet == QUIET_TURNS:
                return
        raise AssertionError("the gateway does not finish")


class Client:
    """Sends one kind of request as fast as the gateway accepts it, and reads all responses."""

    def __init__(self, gateway: MeteredGateway, kind: ExpensiveRequest, size: int) -> None:
        self._pieces = kind.make(size)
        self._zmq: zmq.Socket[bytes] | None = None
        self._data = b""
        self._begun = False
        self._hello_replies = 0
        self._has_response = kind.port != "websocket"
        if kind.port == "zmq":
            self._zmq = gateway.zmq_context.socket(zmq.DEALER)
            self._zmq.connect(gateway.endpoint)
            return
        self._socket = socket.create_connection(("127.0.0.1", gateway.client_port.port))
        self._socket.setblocking(False)
        if kind.port == "http2":
            self._data = wire.PREFACE + wire.settings(())

    def talk(self) -> bool:
        """Send and receive what is possible now; return whether there was anything."""
        if self._zmq is not None:
            return self._talk_zmq(self._zmq)
        received = sent = 0
        try:
            while data := self._socket.recv(1 << 20):
                received += len(data)
        except OSError:
            pass
        try:
            while self._has_response or received or not sent:
                self._has_response = self._has_response or received > 0
                if not self._data and (self._has_response or not self._begun):
                    self._begun = True
                    self._data = next(self._pieces, b"")
                if not self._data:
                    break
                size = self._socket.send(self._data)
                self._data = self._data[size:]
                sent += size
        except OSError:
            pass
        return bool(received or sent)

    def _talk_zmq(self, dealer: zmq.Socket[bytes]) -> bool:
        """Do the same over ZeroMQ, which sends in its own threads; the reply to a last hello shows that all arrived."""
        piece = next(self._pieces, None)
        if piece is not None:
            dealer.send(piece)
        elif not self._begun:
            self._begun = True
            dealer.send(hello())
        try:
            while self._hello_replies < 2:
                self._hello_replies += isinstance(codec.decode(dealer.recv(zmq.NOBLOCK)), ClientHelloReply)
        except zmq.Again:
            pass
        return self._hello_replies < 2

    def close(self) -> None:
        if self._zmq is not None:
            self._zmq.close(linger=0)
        else:
            self._socket.close()


@contextmanager
def metered_gateway() -> Iterator[MeteredGateway]:
    made = MeteredGateway()
    made.gateway.core.scheduler.clock = lambda: 1 + made.calls * CALL_S
    began_s = int(made.loop.time())  # in real time, calls would count as slow on a slow machine, and cost more
    made.gateway.dispatcher._time = lambda: began_s + made.calls * CALL_S
    asyncio.set_event_loop(made.loop)
    made.client_port.start()
    made.zmq_endpoint.start()
    gc.disable()
    try:
        yield made
    finally:
        gc.enable()
        made.client_port.stop()
        made.zmq_endpoint.stop()
        for _ in range(5):
            made.turn()
        made.loop.run_until_complete(made.loop.shutdown_default_executor())
        made.loop.close()
        asyncio.set_event_loop(None)
        made.zmq_context.destroy(linger=0)

"""A node without consensus, in a thread: the real ZeroMQ endpoint, loop, gateway core and store. It always leads.

Tests of the endpoint use a `RawZmqClient`; tests of the client use the client. A node can hold its answers, answer with
errors, drain, die, and start again.
"""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from random import Random
from typing import Any

import uvloop
import zmq
from clusters import free_ports, wait_until

from actors.applier.events import EventPublisher, EventRequest
from actors.gateway.actor import Gateway
from actors.gateway.core.batches import Batcher
from actors.gateway.core.credentials import NO_CREDENTIALS, Credentials
from actors.gateway.core.methods import Method
from actors.gateway.loop import GatewayLoop
from actors.gateway.transports.zmq.cipher import CurveServer
from actors.gateway.transports.zmq.endpoint import ZmqEndpoint
from actors.runtime.actor import Source
from actors.runtime.effects import Effect, Log, Send
from actors.runtime.scheduler import Scheduler, Share
from actors.snapshot_export import PIECE_BYTES
from config.cluster import ClusterConfig, LimitsConfig
from config.node import NodeConfig
from config.tls import CurveConfig
from protocol import codec
from protocol.commands import ReadKind, decode_batch
from protocol.curve import KeyFile
from protocol.errors import ErrorCode
from protocol.message import Message
from protocol.messages import gateway_applier, gateway_raft, raft_applier
from protocol.messages.client import ClientHello, ClientHelloReply
from protocol.node import NodeIdentity
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import ClusterId, Incarnation, MemberId, Millis, StoreId
from storage.leases import lease_record
from storage.mvcc.store import MvccStore
from testing.simulator.cluster.fake_backend import apply_batch, elect_own_node, serve_reads
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk

CLUSTER = ClusterId(0xC1)
TIMEOUT_S = 20.0


class SingleNodeCore(Gateway):
    """A gateway core whose raft, wal and applier are replaced by one store in the same process."""

    def __init__(self, identity: NodeIdentity, config: ClusterConfig, store: MvccStore) -> None:
        super().__init__(identity, config, SimDisk(Random(1)))
        self.holding = False
        """Whether requests are held instead of carried out."""
        self.refusals: list[ErrorCode] = []
        """The next calls are answered with these errors and not carried out."""
        self.asked: list[str] = []
        """The methods of all calls."""
        self.cancelled = 0
        self.snapshot = b""
        """The exported snapshot file; if it is empty, the export fails."""
        self.exports = 0
        """The number of exports."""
        self._unexported: dict[str, bytes] = {}
        self._store = store
        self._event_publisher = EventPublisher(Share(Scheduler()))
        self._event_publisher.store_opened(store)
        self.held: list[Message] = []
        self._view = elect_own_node(self, identity)

    def submit(
        self,
        call_id: int,
        method: Method,
        body: bytes,
        now: Millis,
        deadline: Millis | None,
        credentials: Credentials = NO_CREDENTIALS,
    ) -> None:
        """Submit a call, or answer it with the next error of `refusals`."""
        self.asked.append(method.name)
        if self.refusals:
            self.answers.append((call_id, self.refusals.pop(0), b""))
        else:
            super().submit(call_id, method, body, now, deadline, credentials)

    def cancel(self, call_id: int) -> None:
        self.cancelled += 1
        super().cancel(call_id)

    def end_turn(self, now: Millis) -> list[Effect]:
        """Carry out the messages of the turn, and those that follow from them."""
        while effects := super().end_turn(now):
            for effect in effects:
                if not isinstance(effect, Log):
                    assert isinstance(effect, Send)
                    self.held.append(effect.message)
            if self.holding:
                break
            self.carry_out(now)
        return []

    @property
    def serving(self) -> bool:
        """Whether messages are carried out."""
        return self.leader != 0 and not self.holding

    @property
    def waiting(self) -> bool:
        """Whether there are requests since the last turn."""
        return any(room.waiting for room in self.calls.rooms if isinstance(room, Batcher))

    def carry_out(self, now: Millis) -> None:
        held, self.held = self.held, []
        for message in held:
            if isinstance(message, gateway_raft.ProposeBatch):
                self.handle(apply_batch(self._store, message), Source("applier"), now)
            elif isinstance(message, gateway_raft.RequestReads | raft_applier.ServeReads):
                self.handle(serve_reads(self._store, message), Source("applier"), now)
            elif isinstance(message, gateway_raft.SendLeaseRequests):
                self._keep_alive(message, now)
            elif isinstance(message, gateway_raft.ListMembers):
                known = gateway_raft.MembersAnswered(batch_number=message.batch_number, code=0, members=(self._view,))
                self.handle(known, Source("raft"), now)
            elif isinstance(message, gateway_applier.ExportSnapshot | gateway_applier.ContinueExport):
                self._export(message, now)
            else:
                self._feed_events(message, now)
        for event in self._event_publisher.publish(self._store):
            self.handle(event, Source("applier"), now)
        while requests := self.watch.hub.take():
            for request in requests:
                self._feed_events(request, now)

    def _export(self, message: gateway_applier.ExportSnapshot | gateway_applier.ContinueExport, now: Millis) -> None:
        name = message.name
        if isinstance(message, gateway_applier.ExportSnapshot):
            self.exports += 1
            self._unexported[name] = self.snapshot
        if not self.snapshot:
            self.handle(gateway_applier.ExportFailed(name=name), Source("applier"), now)
        for _ in range(message.pieces):
            if rest := self._unexported[name]:
                data, rest = rest[:PIECE_BYTES], rest[PIECE_BYTES:]
                self._unexported[name] = rest
                piece = gateway_applier.ExportPiece(name=name, data=data, remaining_bytes=len(rest))
                self.handle(piece, Source("snapshot_exporter"), now)

    def _keep_alive(self, message: gateway_raft.SendLeaseRequests, now: Millis) -> None:
        """Answer keep-alives. Leases do not expire here."""
        results = []
        for kind, body in decode_batch(message.data)[1]:
            assert kind == ReadKind.LEASE_KEEP_ALIVE
            lease = rpc.LeaseKeepAliveRequest.FromString(body).ID
            record = lease_record(self._store.engine, lease)
            answer = rpc.LeaseKeepAliveResponse(ID=lease, TTL=record.ttl_s if record else 0)
            results.append((0, answer.SerializeToString()))
        answered = gateway_raft.LeaseRequestsAnswered(batch_number=message.batch_number, results=tuple(results))
        self.handle(answered, Source("raft"), now)

    def _feed_events(self, message: Message, now: Millis) -> None:
        """Handle a message about watch events, as the applier does."""
        store = self._store
        for answer in self._event_publisher.handle(message, store) if isinstance(message, EventRequest) else ():
            self.handle(answer, Source("applier"), now)


class _Nudge:
    """A connection without data. Its turn makes the loop take the answers of the core."""

    def flush(self) -> None:
        """Do nothing."""


class SingleNode:
    """One node. Its store stays when the node restarts."""

    def __init__(self, name: str = "n1", *others: str, **limits: int) -> None:
        """`others` are the addresses of further nodes, which the answer to `ClientHello` contains."""
        (self.port,) = free_ports(1)
        self.address = f"127.0.0.1:{self.port}"
        nodes = [NodeConfig(name=name, client="127.0.0.1:1", peer="127.0.0.1:2", zmq=self.address)]
        for number, other in enumerate(others):
            ports = (f"127.0.0.1:{port}" for port in (2 * number + 3, 2 * number + 4))
            nodes.append(NodeConfig(name=f"other{number}", client=next(ports), peer=next(ports), zmq=other))
        if len(nodes) % 2 == 0:
            nodes.append(NodeConfig(name="odd", client="127.0.0.1:90", peer="127.0.0.1:91", zmq=nodes[-1].zmq[:-1]))
        self.config = ClusterConfig(nodes=tuple(nodes), limits=LimitsConfig(**limits))
        self.name = name
        self.cluster = CLUSTER
        self.member = MemberId(sum(name.encode()))
        disk = SimDisk(Random(1))
        self.store = MvccStore(SimEngine(disk, "store"), self.cluster, self.member)
        self.life = Incarnation(0)
        self._thread: threading.Thread | None = None
        self.curve: CurveConfig | None = None

    @property
    def endpoint(self) -> str:
        return f"tcp://{self.address}"

    def start(self) -> SingleNode:
        self.life = Incarnation(self.life + 1)
        identity = NodeIdentity(self.cluster, self.member, self.name, StoreId(3), self.life, ())
        self.core = SingleNodeCore(identity, self.config, self.store)
        self.asyncio_loop = uvloop.new_event_loop()
        self.loop = GatewayLoop(self.core, self.asyncio_loop)
        new_cipher = CurveServer(self.curve, self.core.metrics).new_cipher if self.curve else None
        self.client_port = ZmqEndpoint(self.loop.dispatcher, identity, self.config, self.address, new_cipher)
        self.loop.listeners.append(self.client_port)
        thread = self._thread = threading.Thread(target=self._run, name=f"node {self.name}")
        thread.start()
        wait_until(lambda: self.client_port._server or not thread.is_alive(), TIMEOUT_S, "the node listens")
        return self

    def _run(self) -> None:
        self.loop.run()
        self.asyncio_loop.call_soon(self.asyncio_loop.stop)
        self.asyncio_loop.run_forever()  # closes the sockets

    def on_loop(self, step: Callable[[], Any]) -> Any:
        """Call `step` in the node's thread at the beginning of a turn; return its result."""
        done: Future[Any] = Future()

        def run() -> None:
            try:
                done.set_result(step())
            except BaseException as error:
                done.set_exception(error)
                raise
            self.loop.dispatcher.mark_dirty(_Nudge())

        self.asyncio_loop.call_soon_threadsafe(run)
        return done.result(TIMEOUT_S)

    def hold(self) -> None:
        """Stop carrying out requests."""
        self.on_loop(lambda: setattr(self.core, "holding", True))

    def release(self) -> None:
        """Carry out the held requests, and later ones immediately."""

        def release() -> None:
            self.core.holding = False
            self.core.carry_out(self.loop.dispatcher.now_ms())

        self.on_loop(release)

    def await_calls(self, count: int) -> None:
        """Wait until `count` calls have reached the core."""
        wait_until(lambda: len(self.core.asked) >= count, TIMEOUT_S, f"{count} calls have arrived")

    def drain(self) -> None:
        self.asyncio_loop.call_soon_threadsafe(self.loop.stop)

    def kill(self) -> None:
        """End the node without notice to its clients."""
        if self._thread is not None:
            if self._thread.is_alive():
                self.asyncio_loop.call_soon_threadsafe(self._end)
            self.join()

    def _end(self) -> None:
        from actors.runtime.effects import Halt

        self.loop._halt = Halt("killed")
        self.asyncio_loop.stop()

    def join(self) -> None:
        assert self._thread is not None, "it was started"
        self._thread.join(TIMEOUT_S)
        assert not self._thread.is_alive(), "the loop did not end"
        self.asyncio_loop.close()
        self._thread = None

    def close(self) -> None:
        self.kill()


class RawZmqClient:
    """A DEALER socket that sends any message."""

    def __init__(self, endpoint: str, identity: bytes = b"", curve: tuple[KeyFile, bytes] | None = None) -> None:
        """`curve` has the keys of the client and the public key of the node."""
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.socket = self._context.socket(zmq.DEALER)
        self.socket.setsockopt(zmq.LINGER, 0)
        if identity:
            self.socket.setsockopt(zmq.ROUTING_ID, identity)
        if curve is not None:
            (self.socket.curve_publickey, self.socket.curve_secretkey), self.socket.curve_serverkey = curve
        self.disconnections = self.socket.get_monitor_socket(zmq.EVENT_DISCONNECTED)
        self.socket.connect(endpoint)

    def await_disconnection(self) -> None:
        assert self.disconnections.poll(int(TIMEOUT_S * 1000)), "the connection stays open"
        self.disconnections.recv_multipart()

    def send(self, *messages: Message) -> None:
        for message in messages:
            self.socket.send(codec.encode(message))

    def receive(self, timeout_s: float = TIMEOUT_S) -> Message | None:
        """Return the next message; None after the timeout."""
        if not self.socket.poll(int(timeout_s * 1000)):
            return None
        return codec.decode(self.socket.recv())

    def greet(self, cluster: int = 0) -> ClientHelloReply:
        self.send(ClientHello(protocol_version=2, client="test", cluster=ClusterId(cluster)))
        reply = self.receive()
        assert isinstance(reply, ClientHelloReply), reply
        return reply

    def close(self) -> None:
        if not self.socket.closed:
            self.socket.disable_monitor()
        self._context.destroy(linger=0)

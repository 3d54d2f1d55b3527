"""The ZeroMQ endpoint: a ROUTER socket on which clients of `actd` send batches of calls.

Invalid messages are refused or dropped, counted, and logged at most once a second. No turn takes much longer than
`TURN_S`: a message with many calls is handled in steps.
"""

import time
from collections.abc import Callable, Iterator
from typing import Final

import structlog
import zmq

from actors.gateway.core.credentials import Credentials
from actors.gateway.core.dispatcher import Dispatcher
from actors.gateway.core.sharing import Holder, SharedLimit
from actors.gateway.services.clients import ClientConnection
from actors.gateway.transports.zmq.client import CALLS_OPEN_MAX, ClientTooSlow, ZmqClient
from actors.gateway.transports.zmq.curve import Curve
from actors.gateway.transports.zmq.traffic import PortSocket, TrafficTable
from actors.runtime.actor import ActorMetrics
from actors.runtime.connection_errors import report_error
from actors.runtime.scheduler import TURN_S
from config.cluster import ClusterConfig
from protocol import codec
from protocol.errors import WIRE_ERRORS, ErrorCode, InvariantViolation, PeerFault
from protocol.message import Message
from protocol.messages.client import (
    CALLS_PER_BATCH_MAX,
    CLIENT_MESSAGE_BYTES_MAX,
    CLIENT_PROTOCOL_VERSION,
    UNREAD_BYTES_MAX,
    CallBatch,
    CancelCalls,
    ClientHello,
    ClientHelloReply,
    ClientRefused,
    OpenStream,
    RepliesTaken,
    SendToStream,
    StreamTaken,
    UseToken,
)
from protocol.node import NodeIdentity
from storage.spool import SpoolUnreadable

CLIENTS_MAX: Final = 10_000
CLIENT_NAME_LENGTH_MAX: Final = 100
IDLE_CHECK_S: Final = 60.0
DRAIN_QUIET_S: Final = 0.1
"""While draining, the endpoint listens until no message has come for this time, so that late calls are refused."""
RECEIVE_QUEUE_MESSAGES_MAX: Final = 64
"""Unprocessed frames of one client; after that TCP flow control stops the client."""
SEND_QUEUE_MESSAGES_MAX: Final = 1000
LINGER_ON_STOP_MS: Final = 200
HEARTBEAT_MS: Final = 10_000
HEARTBEAT_TIMEOUT_MS: Final = 30_000
FROM_CLIENTS: Final = frozenset(
    {"ClientHello", "CallBatch", "CancelCalls", "RepliesTaken", "OpenStream", "SendToStream", "StreamTaken", "UseToken"}
)


class BufferingClient:
    """A registered client, a connection, or both, for `ClientMemory`."""

    def __init__(self, forget: Callable[[bytes], None], client: ZmqClient | None) -> None:
        self.socket: PortSocket | None = None
        self.buffered_bytes = 0 if client is None else client.buffered_bytes
        self._forget = forget
        self._client = client

    def abort(self) -> None:
        if self._client is not None:
            self._forget(self._client.routing_id)
        if self.socket is not None:
            self.socket.shut_down()


class ZmqEndpoint:
    """Connects a ROUTER socket with a `Dispatcher`."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        context: "zmq.Context[zmq.Socket[bytes]]",
        identity: NodeIdentity,
        config: ClusterConfig,
        address: str,
        metrics: ActorMetrics,
        curve: Curve | None = None,
    ) -> None:
        self.clients: dict[bytes, ZmqClient] = {}
        """The registered clients by routing id."""
        self._dispatcher = dispatcher
        self._curve = curve
        self._identity = identity
        self._config = config
        self._address = address
        self._metrics = metrics
        self._context = context
        self._socket: zmq.Socket[bytes] | None = None
        self._traffic = TrafficTable(int(address.rpartition(":")[2]))
        self._limit: SharedLimit[bytes] = SharedLimit(CLIENTS_MAX, self.forget)
        self._sessions = 0
        self._to_flush: dict[ZmqClient, None] = {}
        self._draining = False
        self._last_received_at = 0.0
        """When the last message came; used while draining."""
        self._receive_scheduled = False
        self._steps: Iterator[None] | None = None
        """The rest of a message that was too large for one turn; it is processed before the next message."""
        self._sender = b""
        """The routing id of the message that is being processed."""
        self._log = structlog.get_logger().bind(actor="gateway", listener="zmq")
        self._logged_at = 0.0

    # --- the loop's side ---------------------------------------------------------------------------

    @property
    def idle(self) -> bool:
        """Whether no client waits for a reply."""
        if self._draining and self.clients and time.monotonic() - self._last_received_at < DRAIN_QUIET_S:
            return False
        return not [client for client in self.clients.values() if client.waits_for_reply]

    def client_connections(self) -> list[ClientConnection]:
        """Return the clients whose TCP connection is open: ZeroMQ does not tell when one is gone."""
        now = time.monotonic()
        connected = {traffic.routing_id for traffic, _ in self._traffic.measure(now)}
        return [client.describe(now) for routing_id, client in self.clients.items() if routing_id in connected]

    def buffering_connections(self) -> dict[Holder, BufferingClient]:
        now = time.monotonic()
        found = {client.holder: BufferingClient(self.forget, client) for client in self.clients.values()}
        for traffic, socket in self._traffic.measure(now):
            client = None if traffic.routing_id is None else self.clients.get(traffic.routing_id)
            buffering = found.setdefault(
                traffic.holder if client is None else client.holder, BufferingClient(self.forget, None)
            )
            buffering.socket = socket
            in_outbox = 0 if client is None else client.outbox_bytes
            buffering.buffered_bytes = max(buffering.buffered_bytes, in_outbox + traffic.queued_bytes(socket, now))
        return found

    def start(self) -> None:
        """Start to listen.

        Raises:
            OSError: the address is not available.
        """
        socket = self._context.socket(zmq.ROUTER)
        socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
        socket.setsockopt(zmq.IPV6, "[" in self._address)
        socket.setsockopt(zmq.LINGER, LINGER_ON_STOP_MS)
        socket.setsockopt(zmq.SNDHWM, SEND_QUEUE_MESSAGES_MAX)
        socket.setsockopt(zmq.RCVHWM, RECEIVE_QUEUE_MESSAGES_MAX)
        socket.setsockopt(zmq.MAXMSGSIZE, CLIENT_MESSAGE_BYTES_MAX)
        socket.setsockopt(zmq.HEARTBEAT_IVL, HEARTBEAT_MS)
        socket.setsockopt(zmq.HEARTBEAT_TIMEOUT, HEARTBEAT_TIMEOUT_MS)
        if self._curve is not None:
            self._curve.secure(socket)
        try:
            socket.bind(f"tcp://{self._address}")
        except zmq.ZMQError as error:
            socket.close(linger=0)
            raise OSError(error.errno, f"cannot listen on {self._address} for ZeroMQ clients: {error}") from error
        self._socket = socket
        self._dispatcher.loop.add_reader(int(socket.getsockopt(zmq.FD)), self._dispatcher.run_core, self._on_readable)
        self._schedule_receive()
        self._dispatcher.loop.call_later(IDLE_CHECK_S, self._forget_idle)

    def drain(self) -> None:
        """Refuse new calls, and notify all clients."""
        self._draining = True
        self._last_received_at = time.monotonic()
        for routing_id in list(self.clients):
            self._refuse(routing_id, "stopping", "this node is being stopped")

    def stop(self) -> None:
        if self._socket is not None:
            self._dispatcher.loop.remove_reader(int(self._socket.getsockopt(zmq.FD)))
            self._socket.close()
            self._socket = None

    # --- receiving ---------------------------------------------------------------------------------

    def _schedule_receive(self) -> None:
        if not self._receive_scheduled:
            self._receive_scheduled = True
            self._dispatcher.loop.call_soon(self._dispatcher.run_core, self._run_scheduled_receive)

    def _schedule_receive_if_readable(self) -> None:
        """Receive again after sending: the descriptor is edge-triggered, and a send can consume the edge."""
        if self._socket is not None and int(self._socket.getsockopt(zmq.EVENTS)) & zmq.POLLIN:
            self._schedule_receive()

    def _on_readable(self) -> None:
        if not self._receive_scheduled:  # otherwise this port would get two time slices in one iteration
            self._receive()

    def _run_scheduled_receive(self) -> None:
        self._receive_scheduled = False
        self._receive()

    def _receive(self) -> None:
        """Process received messages for one time slice, but at least one."""
        socket = self._socket
        if socket is None:
            return
        now = time.monotonic()
        until = now + TURN_S
        while True:
            steps, self._steps = self._steps, None
            received: list[zmq.Frame] = []
            if steps is None:
                try:
                    received = socket.recv_multipart(zmq.NOBLOCK, copy=False)
                except zmq.Again:
                    return
                self._last_received_at, self._sender = now, received[0].bytes
            try:
                steps = steps or self._handle_frames(received, now)
                for _ in steps or ():
                    if time.monotonic() >= until:
                        self._steps = steps
                        break
            except Exception as error:  # noqa: BLE001 - only the sender of this message fails
                self._fail(self._sender, error)
            now = time.monotonic()
            if now >= until:
                self._schedule_receive()
                return

    def _handle_frames(self, received: list[zmq.Frame], now: float) -> Iterator[None] | None:
        frames = [frame.bytes for frame in received]
        try:
            descriptor, address = int(received[-1].get(zmq.SRCFD)), str(received[-1].get("Peer-Address"))
        except zmq.ZMQError:
            # Random bytes pass for ZMTP 1.0, whose messages do not say which connection they count for.
            self._refuse_malformed(frames[0], "a version of ZMTP before 3.0", now)
            return None
        self._traffic.received(frames, descriptor, address, now)
        return self._handle_message(frames, now)

    def _handle_message(self, frames: list[bytes], now: float) -> Iterator[None] | None:
        """Process a message; return an iterator over the remaining steps if it contains many calls or messages."""
        routing_id = frames[0]
        if len(frames) != 2:
            self._refuse_malformed(routing_id, f"{len(frames) - 1} frames instead of one", now)
            return None
        try:
            message = codec.decode(frames[1], FROM_CLIENTS, array_max=CALLS_PER_BATCH_MAX)
        except PeerFault as error:
            self._refuse_malformed(routing_id, str(error), now)
            return None
        if isinstance(message, ClientHello):
            self._handle_hello(routing_id, message, now)
            return None
        client = self.clients.get(routing_id)
        if client is None:
            self._refuse(routing_id, "hello_first", "the first message must be ClientHello", message)
            return None
        client.last_received_at = now
        if self._draining and isinstance(message, CallBatch | OpenStream):
            self._refuse(routing_id, "stopping", "this node is being stopped", message)
        elif isinstance(message, CallBatch):
            return client.submit(message)
        elif isinstance(message, CancelCalls):
            client.cancel(message.call_ids)
        elif isinstance(message, RepliesTaken):
            if not client.note_taken(message.bytes_taken):
                reason = f"{message.bytes_taken} bytes taken, of {client.bytes_sent} sent"
                self._refuse_malformed(routing_id, reason, now)
        elif isinstance(message, SendToStream):
            return client.send_to_stream(message.call_id, message.messages, ended=message.ended)
        elif isinstance(message, OpenStream):
            return client.open_stream(message)
        elif isinstance(message, UseToken):
            client.credentials = Credentials(message.token, holder=client.holder)
        elif isinstance(message, StreamTaken) and not client.note_stream_taken(message):
            self._refuse_malformed(routing_id, f"{message.bytes_taken} bytes taken of stream {message.call_id}", now)
        return None

    def _handle_hello(self, routing_id: bytes, hello: ClientHello, now: float) -> None:
        identity = self._identity
        client = self.clients.get(routing_id)
        if hello.protocol_version != CLIENT_PROTOCOL_VERSION:
            reason = f"protocol version {hello.protocol_version}, this node uses version {CLIENT_PROTOCOL_VERSION}"
            self._refuse(routing_id, "version", reason)
            return
        if hello.cluster not in (0, identity.cluster):
            self._refuse(routing_id, "cluster", f"you look for cluster {hello.cluster:x}, this is {identity.cluster:x}")
            return
        if self._draining:
            self._refuse(routing_id, "stopping", "this node is being stopped")
            return
        if client is None:
            client = self._register(routing_id, now)
            if client is None:
                self._refuse(routing_id, "too_many_clients", f"{CLIENTS_MAX} clients are connected already")
                return
        client.last_received_at = now
        client.name = hello.client[:CLIENT_NAME_LENGTH_MAX]
        self._send(
            routing_id,
            ClientHelloReply(
                protocol_version=CLIENT_PROTOCOL_VERSION,
                cluster=identity.cluster,
                member=identity.member,
                name=identity.name,
                session=client.session,
                endpoints=tuple(f"tcp://{node.zmq}" for node in self._config.nodes if node.zmq),
                max_open_calls=CALLS_OPEN_MAX,
                max_request_bytes=self._config.limits.max_request_bytes,
                max_unread_bytes=UNREAD_BYTES_MAX,
            ),
        )

    def _register(self, routing_id: bytes, now: float) -> ZmqClient | None:
        """Return a new client with its own session number; None if there are too many, and no other one loses."""
        self._sessions += 1
        session = self._identity.incarnation << 32 | self._sessions
        traffic = self._traffic.by_routing_id.get(routing_id)
        address, peer = ("", "") if traffic is None else (traffic.address, traffic.peer)
        holder = Holder(address, int(1000 * now), peer=peer)
        client = ZmqClient(self._dispatcher, routing_id, holder, session, now, self._schedule_flush)
        if not self._limit.take(client.holder, routing_id):
            return None
        self.clients[routing_id] = client
        return client

    def _refuse_malformed(self, routing_id: bytes, reason: str, now: float) -> None:
        self._metrics.count("actd_client_protocol_errors_total")
        if now - self._logged_at >= 1.0:
            self._logged_at = now
            self._log.warning("client_protocol_error", reason=reason)
        self._refuse(routing_id, "malformed", reason)

    def _refuse(self, routing_id: bytes, code: str, reason: str, refused: Message | None = None) -> None:
        call_ids: tuple[int, ...] = ()
        if isinstance(refused, CallBatch):
            call_ids = tuple(call[0] for call in refused.calls)
        elif isinstance(refused, OpenStream):
            call_ids = (refused.call_id,)
        self._send(routing_id, ClientRefused(code=code, reason=reason, call_ids=call_ids))

    # --- sending ----------------------------------------------------------------------------------

    def _schedule_flush(self, client: ZmqClient) -> None:
        if not self._to_flush:
            self._dispatcher.mark_dirty(self)
        self._to_flush[client] = None

    def flush(self) -> None:
        """Send the replies of this turn; the loop calls this at the end of the turn."""
        clients, self._to_flush = self._to_flush, {}
        for client in clients:
            try:
                for frame in client.take_frames():
                    if not self._send_frame(client.routing_id, frame):
                        break
            except (ClientTooSlow, SpoolUnreadable):
                self._drop_slow_client(client.routing_id)
            except Exception as error:  # noqa: BLE001 - only this client fails
                self._fail(client.routing_id, error)
        self._schedule_receive_if_readable()

    def abort(self) -> None:
        """End the gateway: `flush` has failed for none of the clients in particular, so none would be served."""
        raise InvariantViolation("the ZeroMQ endpoint cannot send")

    def _send(self, routing_id: bytes, message: Message) -> None:
        """Send a message immediately, also to a client that is not registered."""
        self._send_frame(routing_id, codec.encode(message))

    def _send_frame(self, routing_id: bytes, frame: bytes) -> bool:
        socket = self._socket
        if socket is None:
            return False
        try:
            socket.send_multipart([routing_id, frame], zmq.NOBLOCK)
        except zmq.Again:
            self._drop_slow_client(routing_id)
            return False
        except zmq.ZMQError as error:
            if error.errno != zmq.EHOSTUNREACH:
                raise
            self.forget(routing_id)
            return False
        traffic = self._traffic.by_routing_id.get(routing_id)
        if traffic is not None:
            traffic.sent_bytes += len(frame)
        return True

    # --- the end of a client ----------------------------------------------------------------------

    def forget(self, routing_id: bytes) -> None:
        """Remove a client and cancel its calls, also those in the rest of its last message."""
        client = self.clients.pop(routing_id, None)
        if client is not None:
            self._limit.release(routing_id)
            client.close()
            if routing_id == self._sender:
                self._steps = None

    def _drop_slow_client(self, routing_id: bytes) -> None:
        """Remove a client that does not read, because its replies use memory. It can send ClientHello again."""
        self._metrics.count("actd_slow_clients_disconnected_total")
        self.forget(routing_id)

    def _fail(self, routing_id: bytes, error: Exception) -> None:
        """Remove a client after an unexpected exception, and tell it, because ZeroMQ cannot close its connection."""
        report_error(error, "connection")
        self.forget(routing_id)
        self._refuse(routing_id, "internal", WIRE_ERRORS[ErrorCode.INTERNAL].text)

    def _forget_idle(self) -> None:
        """Remove clients that have been silent for too long, and the counters of closed connections."""
        if self._socket is not None:
            self._dispatcher.loop.call_later(IDLE_CHECK_S, self._forget_idle)
        now = time.monotonic()
        self._traffic.measure(now)
        for client in list(self.clients.values()):
            if client.is_idle(now):
                self.forget(client.routing_id)
            elif client.is_stalled(now):
                self._drop_slow_client(client.routing_id)

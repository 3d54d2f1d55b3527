"""The ZeroMQ endpoint: a ROUTER socket on which clients of `actd` send batches of calls.

Invalid messages are refused or dropped, counted, and logged at most once a second. Invariants:
* a client has at most `CALLS_OPEN_MAX` open calls with `CALL_BYTES_OPEN_MAX` bytes;
* no turn takes much longer than `SLICE_MS_MAX`.
"""

import time
from collections.abc import Iterator
from typing import Final

import structlog
import zmq

from actors.gateway.auth.credentials_from_headers import Credentials
from actors.gateway.core.dispatcher import SLICE_MS_MAX, Dispatcher
from actors.gateway.rpc_table import METHODS_BY_NUMBER
from actors.gateway.services.client_list_service import ClientConnection
from actors.gateway.sharing.holder import Holder
from actors.gateway.zmq.curve_authentication import Curve
from actors.gateway.zmq.zmq_clients import SIZE_BITS, BufferingClient, ZmqClient, ZmqClients
from actors.gateway.zmq.zmq_limits_and_timeouts import (
    CALL_BYTES_OPEN_MAX,
    CALLS_OPEN_MAX,
    CLIENT_NAME_LENGTH_MAX,
    CLIENTS_MAX,
    DRAIN_QUIET_S,
    HEARTBEAT_MS,
    HEARTBEAT_TIMEOUT_MS,
    IDLE_CHECK_S,
    ITEMS_PER_STEP,
    LINGER_ON_STOP_MS,
    RECEIVE_QUEUE_MESSAGES_MAX,
    SEND_QUEUE_MESSAGES_MAX,
)
from actors.gateway.zmq.zmq_streams import ended
from actors.runtime.actor_metrics import ActorMetrics
from config.cluster_settings import ClusterConfig
from protocol import codec
from protocol.errors import ErrorCode, InvariantViolation, PeerFault
from protocol.message import Message
from protocol.messages.zmq_client import (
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
from protocol.node_identity import NodeIdentity
from protocol.types import Millis

FROM_CLIENTS: Final = frozenset(
    {"ClientHello", "CallBatch", "CancelCalls", "RepliesTaken", "OpenStream", "SendToStream", "StreamTaken", "UseToken"}
)


class ZmqEndpoint:
    """Connects a ROUTER socket with a `Dispatcher`."""

    def __init__(
        self,
        loop: Dispatcher,
        context: "zmq.Context[zmq.Socket[bytes]]",
        identity: NodeIdentity,
        config: ClusterConfig,
        address: str,
        metrics: ActorMetrics,
        curve: Curve | None = None,
    ) -> None:
        self._loop = loop
        self._curve = curve
        self._identity = identity
        self._config = config
        self._address = address
        self._metrics = metrics
        self._context = context
        self._socket: zmq.Socket[bytes] | None = None
        self._clients = ZmqClients(loop, self, metrics, int(address.rpartition(":")[2]))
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
        if self._draining and self._clients and time.monotonic() - self._last_received_at < DRAIN_QUIET_S:
            return False
        return self._clients.idle

    @property
    def clients(self) -> int:
        """The number of registered clients."""
        return len(self._clients)

    def client_connections(self) -> Iterator[ClientConnection]:
        """Yield the registered clients. ZeroMQ does not tell their addresses."""
        now = time.monotonic()
        for client in self._clients:
            streams = tuple([stream.call for stream in client.streams.open.values()])
            times = (int(1000 * (now - client.connected_at)), int(1000 * (now - client.last_received_at)))
            yield ClientConnection("ZeroMQ", "", client.name, *times, streams, client.buffered_bytes)

    def buffering_connections(self) -> dict[Holder, BufferingClient]:
        """Return all clients and connections, for `ClientMemory`."""
        return self._clients.buffering(time.monotonic())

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
        self._socket = self._clients.socket = socket
        self._loop.loop.add_reader(int(socket.getsockopt(zmq.FD)), self._loop.run_core, self._receive)
        self._schedule_receive()
        self._loop.loop.call_later(IDLE_CHECK_S, self._forget_idle)

    def drain(self) -> None:
        """Refuse new calls, and notify all clients."""
        self._draining = True
        self._last_received_at = time.monotonic()
        for routing_id in self._clients.routing_ids():
            self._refuse(routing_id, "stopping", "this node is being stopped")

    def stop(self) -> None:
        """Close the socket."""
        if self._socket is not None:
            self._loop.loop.remove_reader(int(self._socket.getsockopt(zmq.FD)))
            self._socket.close()
            self._socket = self._clients.socket = None

    def flush(self) -> None:
        """Send the replies of this turn; the loop calls this at the end of the turn."""
        self._clients.flush()
        self._schedule_receive_if_readable()

    def abort(self) -> None:
        """End the gateway: `flush` has failed for none of the clients in particular, so none would be served."""
        raise InvariantViolation("the ZeroMQ endpoint cannot send")

    # --- receiving ---------------------------------------------------------------------------------

    def _schedule_receive(self) -> None:
        if not self._receive_scheduled:
            self._receive_scheduled = True
            self._loop.loop.call_soon(self._loop.run_core, self._run_scheduled_receive)

    def _schedule_receive_if_readable(self) -> None:
        """Receive again after sending: the descriptor is edge-triggered, and a send can consume the edge."""
        if self._socket is not None and int(self._socket.getsockopt(zmq.EVENTS)) & zmq.POLLIN:
            self._schedule_receive()

    def _run_scheduled_receive(self) -> None:
        self._receive_scheduled = False
        self._receive()

    def _receive(self) -> None:
        """Process received messages for one time slice, but at least one."""
        socket = self._socket
        if socket is None:
            return
        now = time.monotonic()
        until = now + SLICE_MS_MAX / 1000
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
                self._clients.fail(self._sender, error)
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
        self._clients.traffic.received(frames, descriptor, address, now)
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
        client = self._clients.find(routing_id)
        if client is None:
            self._refuse(routing_id, "hello_first", "the first message must be ClientHello", message)
            return None
        client.last_received_at = now
        if isinstance(message, CallBatch):
            return self._submit_calls(client, message)
        if isinstance(message, CancelCalls):
            self._clients.cancel_calls(client, message.call_ids)
        elif isinstance(message, RepliesTaken):
            if not self._clients.note_taken(client, message.bytes_taken):
                reason = f"{message.bytes_taken} bytes taken, of {client.bytes_sent} sent"
                self._refuse_malformed(routing_id, reason, now)
        elif isinstance(message, SendToStream):
            return client.streams.receive(message)
        elif isinstance(message, OpenStream):
            return self._open_stream(client, message)
        elif isinstance(message, UseToken):
            client.credentials = Credentials(message.token, holder=client.holder)
        elif isinstance(message, StreamTaken) and not client.streams.note_taken(message):
            self._refuse_malformed(routing_id, f"{message.bytes_taken} bytes taken of stream {message.call_id}", now)
        return None

    def _handle_hello(self, routing_id: bytes, hello: ClientHello, now: float) -> None:
        identity = self._identity
        client = self._clients.find(routing_id)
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
            client = self._clients.register(routing_id, identity.incarnation, now)
            if client is None:
                self._refuse(routing_id, "too_many_clients", f"{CLIENTS_MAX} clients are connected already")
                return
        client.last_received_at = now
        client.name = hello.client[:CLIENT_NAME_LENGTH_MAX]
        self._clients.send(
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

    def _submit_calls(self, client: ZmqClient, batch: CallBatch) -> Iterator[None]:
        if self._draining:
            self._refuse(client.routing_id, "stopping", "this node is being stopped", batch)
            return
        now_ms = self._loop.now_ms()
        submit = self._loop.submit
        calls = client.calls
        credentials = client.credentials
        for position, (call_id, number, wait_ms, body) in enumerate(batch.calls, 1):
            if position % ITEMS_PER_STEP == 0:
                yield
                if self._clients.find(client.routing_id) is not client:
                    return
            method = METHODS_BY_NUMBER.get(number)
            size = len(body)
            if method is None:
                self._clients.reply(client, call_id, ErrorCode.UNIMPLEMENTED, b"")
            elif len(calls) >= CALLS_OPEN_MAX or call_id in calls or client.bytes_open + size > CALL_BYTES_OPEN_MAX:
                self._clients.reply(client, call_id, ErrorCode.TOO_MANY_REQUESTS, b"")
            else:
                deadline = Millis(now_ms + wait_ms) if wait_ms > 0 else None
                client.bytes_open += size
                number = submit(method, body, deadline, self._clients.answerer(client, call_id), credentials)
                calls[call_id] = number << SIZE_BITS | size

    def _open_stream(self, client: ZmqClient, message: OpenStream) -> Iterator[None] | None:
        if self._draining:
            self._refuse(client.routing_id, "stopping", "this node is being stopped", message)
        elif message.call_id in client.calls:
            self._clients.queue_frame(client, ended(message.call_id, ErrorCode.TOO_MANY_REQUESTS))
        else:
            return client.streams.start(message, CALLS_OPEN_MAX - len(client.calls), client.credentials)
        return None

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
        self._clients.send(routing_id, ClientRefused(code=code, reason=reason, call_ids=call_ids))

    def _forget_idle(self) -> None:
        if self._socket is not None:
            self._loop.loop.call_later(IDLE_CHECK_S, self._forget_idle)
        self._clients.forget_idle(time.monotonic())

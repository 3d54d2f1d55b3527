"""The ZeroMQ endpoint: a port that acts as a ROUTER socket, on which clients of `actd` send batches of calls.

It reads the connections itself, because libzmq collects any number of frames before it shows a message, cannot stop
reading one client, and does not say which client has gone (decision 58).

Invariants:
* a session belongs to one connection and ends with it; routing ids are ignored;
* the messages of a connection are handled in order and in short steps, and it is not read while one of them waits;
* the first invalid frame or message ends its connection.
"""

import asyncio
import resource
from collections import deque
from collections.abc import Callable, Iterator
from typing import Final, cast

import structlog

from actors.gateway.core.credentials import Credentials
from actors.gateway.core.dispatcher import Dispatcher
from actors.gateway.core.sharing import Holder, SharedLimit, address_of
from actors.gateway.services.clients import ClientConnection
from actors.gateway.transports.listener.http2 import RECEIVE_PIECE_BYTES
from actors.gateway.transports.zmq.client import CallBudget, ClientTooSlow, ZmqClient
from actors.links.sockets import describe_address
from actors.links.zmtp import CURVE_GREETING, PING, Cipher, ZmtpParser, handshake
from actors.runtime.connection_errors import run_for
from actors.runtime.sockets import BACKLOG_CONNECTIONS, listen
from config.cluster import ClusterConfig
from protocol import codec
from protocol.errors import PeerFault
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

CLIENT_NAME_LENGTH_MAX: Final = 100
DRAIN_QUIET_S: Final = 0.1
"""While draining, the endpoint listens until no message has come for this time, so that late calls are refused."""
HEARTBEAT_S: Final = 10.0
"""The interval of pings, and the time for a handshake."""
UNANSWERED_PINGS_MAX: Final = 3
FROM_CLIENTS: Final = frozenset(
    {"ClientHello", "CallBatch", "CancelCalls", "RepliesTaken", "OpenStream", "SendToStream", "StreamTaken", "UseToken"}
)


class ZmqEndpoint:
    """The listener for ZeroMQ clients, and what their connections share."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        identity: NodeIdentity,
        config: ClusterConfig,
        address: str,
        new_cipher: Callable[[str], Cipher] | None = None,
    ) -> None:
        """With `new_cipher`, which gets a client's address, only connections with CURVE are served."""
        self.connections: dict[ZmqConnection, None] = {}
        self.dispatcher = dispatcher
        self.identity = identity
        self.config = config
        self.budget = CallBudget(config.limits)
        self.is_draining = False
        self.last_received_at = 0.0
        self._address = address
        self._new_cipher = new_cipher
        # The client port takes up to half of the descriptors.
        connections_max = min(config.limits.max_connections, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 4)
        self._limit: SharedLimit[ZmqConnection] = SharedLimit(connections_max, self._evict)
        self._server: asyncio.Server | None = None
        self._sessions = 0
        self._logged_at = 0.0

    # --- for the loop -----------------------------------------------------------------------------

    def start(self) -> None:
        try:
            listener = listen(self._address, self.config.limits)
        except OSError as error:
            reason = f"cannot listen on {self._address} for ZeroMQ clients: {error.strerror}"
            raise OSError(error.errno, reason) from error
        loop = self.dispatcher.loop
        server = loop.create_server(self._protocol_factory, sock=listener, backlog=BACKLOG_CONNECTIONS)
        self._server = loop.run_until_complete(server)

    def drain(self) -> None:
        """Refuse new calls, and notify all clients."""
        self.is_draining = True
        self.last_received_at = self.dispatcher.loop.time()
        for connection in self.connections:
            if connection.client is not None:
                connection.refuse("stopping", "this node is being stopped")

    @property
    def idle(self) -> bool:
        """Whether no client waits for a reply."""
        if self.is_draining and self.clients and self.dispatcher.loop.time() - self.last_received_at < DRAIN_QUIET_S:
            return False
        return not [connection for connection in self.connections if connection.has_output]

    def stop(self) -> None:
        if self._server is not None:
            self._server.close()
        for connection in list(self.connections):
            connection.abort()

    @property
    def clients(self) -> list[ZmqClient]:
        return [connection.client for connection in self.connections if connection.client is not None]

    def client_connections(self) -> list[ClientConnection]:
        now = self.dispatcher.loop.time()
        return [client.describe(now) for client in self.clients]

    def buffering_connections(self) -> dict[Holder, ZmqConnection]:
        return {connection.holder: connection for connection in self.connections}

    # --- for the connections ----------------------------------------------------------------------

    def _protocol_factory(self) -> asyncio.Protocol:
        return cast("asyncio.Protocol", _Accepted(self))

    def serve(self, transport: asyncio.Transport) -> None:
        """Serve a new connection, or close it if there is no place for it."""
        peer = transport.get_extra_info("peername")
        holder = Holder(address_of(peer), self.dispatcher.now_ms(), peer=describe_address(peer))
        cipher = None if self._new_cipher is None else self._new_cipher(holder.address)
        connection = ZmqConnection(self, transport, holder, cipher)
        if not self._limit.take(holder, connection):
            self.dispatcher.core.metrics.count("actd_connections_refused_total")
            transport.abort()
            return
        self.connections[connection] = None
        transport.set_protocol(cast("asyncio.Protocol", connection))
        connection.start()

    def _evict(self, connection: ZmqConnection) -> None:
        self.dispatcher.core.metrics.count("actd_idle_connections_evicted_total")
        connection.abort()

    def remove(self, connection: ZmqConnection) -> None:
        del self.connections[connection]
        self._limit.release(connection)

    def new_session(self) -> int:
        self._sessions += 1
        return self.identity.incarnation << 32 | self._sessions

    def report_fault(self, holder: Holder, reason: str) -> None:
        """Count invalid input, and log it at most once a second."""
        self.dispatcher.core.metrics.count("actd_client_protocol_errors_total")
        now = self.dispatcher.loop.time()
        if now - self._logged_at >= 1.0:
            self._logged_at = now
            log = structlog.get_logger().bind(actor="gateway", listener="zmq")
            log.warning("client_protocol_error", reason=reason, address=holder.address)


class _Accepted:
    """The asyncio protocol of a connection until its transport exists."""

    def __init__(self, endpoint: ZmqEndpoint) -> None:
        self._endpoint = endpoint

    def connection_made(self, transport: asyncio.Transport) -> None:
        run_for(transport, lambda: self._endpoint.serve(transport))

    def connection_lost(self, exc: Exception | None) -> None:
        """Do nothing: the connection was refused."""


class ZmqConnection:
    """The asyncio protocol of one client. It has no base class, so that it can be compiled."""

    def __init__(
        self, endpoint: ZmqEndpoint, transport: asyncio.Transport, holder: Holder, cipher: Cipher | None
    ) -> None:
        self.holder = holder
        self.client: ZmqClient | None = None
        """The session, from the first hello on."""
        self._endpoint = endpoint
        self._dispatcher = endpoint.dispatcher
        self._transport = transport
        self._cipher = cipher
        self._parser = ZmtpParser(CLIENT_MESSAGE_BYTES_MAX, cipher=cipher)
        self._unread = b""
        """Received bytes; those before `_read_to` have been parsed."""
        self._read_to = 0
        self._messages: deque[bytes] = deque()
        self._steps: Iterator[None] | None = None
        """The rest of the current message, which has `_message_bytes`."""
        self._message_bytes = 0
        self._is_paused = False
        self._waits_for_room = False
        """Whether the next call does not fit into the `CallBudget`."""
        self._output: list[bytes] = []
        self._is_flush_scheduled = False
        self._heartbeat: asyncio.TimerHandle | None = None
        self._unanswered_pings = 0

    def start(self) -> None:
        self._transport.write(handshake("ROUTER") if self._cipher is None else CURVE_GREETING)
        self._heartbeat = self._dispatcher.loop.call_later(HEARTBEAT_S, run_for, self, self.beat)

    def beat(self) -> None:
        """Send a ping, or end a connection whose client makes no progress."""
        if not self._parser.established or self._unanswered_pings >= UNANSWERED_PINGS_MAX:
            self.abort()
        elif not self._is_paused and self.client is not None and self.client.is_stalled(self._dispatcher.loop.time()):
            self._drop_slow_client()
        else:
            # While it is not read, we see no answer; but a write fails if it is gone.
            self._unanswered_pings = 0 if self._is_paused else self._unanswered_pings + 1
            self._output.append(self._parser.command_frame(PING))
            self._schedule_flush()
            self._heartbeat = self._dispatcher.loop.call_later(HEARTBEAT_S, run_for, self, self.beat)

    # --- receiving --------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        self._unanswered_pings = 0
        self._unread = self._unread[self._read_to :] + data
        self._read_to = 0
        if not self._is_paused:
            self._receive()

    def _receive(self) -> None:
        if not self._dispatcher.receive_in_pieces(self):
            self._set_paused(True)

    def _set_paused(self, is_paused: bool) -> None:
        if is_paused != self._is_paused and not self._transport.is_closing():
            self._is_paused = is_paused
            if is_paused:
                self._transport.pause_reading()
            else:
                self._transport.resume_reading()

    def receive_piece(self) -> bool:
        """Take the next step; return whether another one can follow now."""
        if self._transport.is_closing():
            return False
        try:
            self._step()
        except PeerFault as fault:
            self._end_after_fault(str(fault))
            return False
        if self.client is not None and self.client.is_full:
            self._waits_for_room = True
            self._set_paused(True)
            return False
        if self._steps is not None or self._messages or self._read_to < len(self._unread):
            return True
        self._unread, self._read_to, self._message_bytes = b"", 0, 0
        self._set_paused(False)
        return False

    def _step(self) -> None:
        steps = self._steps
        if steps is None:
            if not self._messages:
                self._parse_piece()
            if self._messages:
                frame = self._messages.popleft()
                self._message_bytes = len(frame)
                steps = self._handle(codec.decode(frame, FROM_CLIENTS, array_max=CALLS_PER_BATCH_MAX))
        is_done = steps is None or next(steps, True)
        self._steps = None if is_done else steps

    def _parse_piece(self) -> None:
        parser, begin = self._parser, self._read_to
        self._read_to += max(RECEIVE_PIECE_BYTES, parser.missing_bytes)
        try:
            self._messages += parser.feed(self._unread[begin : self._read_to])
        finally:
            if parser.reply:
                self._output.append(parser.reply)
                parser.reply = b""
                self._schedule_flush()

    def _handle(self, message: Message) -> Iterator[None] | None:
        """Handle a message, or return its steps if it can have many calls or messages."""
        now = self._endpoint.last_received_at = self._dispatcher.loop.time()
        client = self.client
        if isinstance(message, ClientHello):
            self._handle_hello(message, now)
            return None
        if client is None:
            self.refuse("hello_first", "the first message must be ClientHello", message)
            return None
        client.last_received_at = now
        if self._endpoint.is_draining and isinstance(message, CallBatch | OpenStream):
            self.refuse("stopping", "this node is being stopped", message)
        elif isinstance(message, CallBatch):
            return client.submit(message)
        elif isinstance(message, CancelCalls):
            client.cancel(message.call_ids)
        elif isinstance(message, RepliesTaken):
            if not client.note_taken(message.bytes_taken):
                raise PeerFault(f"{message.bytes_taken} bytes taken, of {client.bytes_sent} sent")
        elif isinstance(message, SendToStream):
            return client.send_to_stream(message.call_id, message.messages, ended=message.ended)
        elif isinstance(message, OpenStream):
            return client.open_stream(message)
        elif isinstance(message, UseToken):
            client.credentials = Credentials(message.token, holder=self.holder)
        elif isinstance(message, StreamTaken) and not client.note_stream_taken(message):
            raise PeerFault(f"{message.bytes_taken} bytes taken of stream {message.call_id}")
        return None

    def _handle_hello(self, hello: ClientHello, now: float) -> None:
        endpoint = self._endpoint
        identity, config = endpoint.identity, endpoint.config
        if hello.protocol_version != CLIENT_PROTOCOL_VERSION:
            reason = f"protocol version {hello.protocol_version}, this node uses version {CLIENT_PROTOCOL_VERSION}"
            self.refuse("version", reason)
            return
        if hello.cluster not in (0, identity.cluster):
            self.refuse("cluster", f"you look for cluster {hello.cluster:x}, this is {identity.cluster:x}")
            return
        if endpoint.is_draining:
            self.refuse("stopping", "this node is being stopped")
            return
        client = self.client
        if client is None:
            client = self.client = ZmqClient(
                self._dispatcher, endpoint.budget, self.holder, endpoint.new_session(), now, self._schedule_flush
            )
        client.last_received_at = now
        client.name = hello.client[:CLIENT_NAME_LENGTH_MAX]
        self._send(
            ClientHelloReply(
                protocol_version=CLIENT_PROTOCOL_VERSION,
                cluster=identity.cluster,
                member=identity.member,
                name=identity.name,
                session=client.session,
                endpoints=tuple([f"tcp://{node.zmq}" for node in config.nodes if node.zmq]),
                max_open_calls=endpoint.budget.calls_per_client_max,
                max_request_bytes=config.limits.max_request_bytes,
                max_unread_bytes=UNREAD_BYTES_MAX,
            )
        )

    # --- sending ----------------------------------------------------------------------------------

    def refuse(self, code: str, reason: str, refused: Message | None = None) -> None:
        call_ids: tuple[int, ...] = ()
        if isinstance(refused, CallBatch):
            call_ids = tuple([call[0] for call in refused.calls])
        elif isinstance(refused, OpenStream):
            call_ids = (refused.call_id,)
        self._send(ClientRefused(code=code, reason=reason, call_ids=call_ids))

    def _send(self, message: Message) -> None:
        self._output += self._parser.message_frame(codec.encode(message))
        self._schedule_flush()

    def _schedule_flush(self) -> None:
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._dispatcher.mark_dirty(self)

    def flush(self) -> None:
        """Write the output of this turn, and try the call again that waits for room."""
        self._is_flush_scheduled = False
        if self._transport.is_closing():
            return
        output, self._output = self._output, []
        try:
            # Acknowledgements can be lies, and do not cover all frames.
            if self._transport.get_write_buffer_size() > 2 * UNREAD_BYTES_MAX:
                raise ClientTooSlow
            if self.client is not None:
                for frame in self.client.take_frames():
                    output += self._parser.message_frame(frame)
        except ClientTooSlow, SpoolUnreadable:
            self._drop_slow_client()
            return
        self._transport.write(b"".join(output))
        if self._waits_for_room:
            self._waits_for_room = False
            self._dispatcher.loop.call_soon(run_for, self, self._receive)

    def pause_writing(self) -> None:
        """Do nothing: acknowledgements limit the output, so they must still be read."""

    def resume_writing(self) -> None:
        """Do nothing."""

    @property
    def has_output(self) -> bool:
        is_unsent = bool(self._output) or self._transport.get_write_buffer_size() > 0
        return is_unsent or (self.client is not None and self.client.waits_for_reply)

    @property
    def buffered_bytes(self) -> int:
        incoming = len(self._unread) + self._parser.buffered_bytes + self._message_bytes
        unsent, client = self._transport.get_write_buffer_size(), self.client
        return incoming + (unsent if client is None else max(client.buffered_bytes, client.outbox_bytes + unsent))

    # --- the end ----------------------------------------------------------------------------------

    def _end_after_fault(self, reason: str) -> None:
        self._endpoint.report_fault(self.holder, reason)
        if self._parser.established:
            self.refuse("malformed", reason)
        self.flush()
        self._end("protocol")
        self._set_paused(True)
        # After the loop has written the reason. `close` would wait for a client that does not read.
        self._dispatcher.loop.call_soon(self._transport.abort)

    def _drop_slow_client(self) -> None:
        self._dispatcher.core.metrics.count("actd_slow_clients_disconnected_total")
        self.abort()

    def abort(self) -> None:
        self._transport.abort()
        self._end("gone")

    def eof_received(self) -> None:
        """End the connection at once: the transport would wait until the client has read all output."""
        self.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._end("gone")

    def _end(self, reason: str) -> None:
        """End the session and cancel its calls; `reason` is reported if a CURVE handshake is incomplete."""
        if self not in self._endpoint.connections:
            return
        self._endpoint.remove(self)
        if self._heartbeat is not None:
            self._heartbeat.cancel()
        client, self.client = self.client, None
        self._steps = None
        if client is not None:
            client.close()
        if self._cipher is not None and not self._parser.established:
            self._cipher.report_failure(reason)

"""The clients of the ZeroMQ endpoint: their open calls, what is sent to them, and when one is removed.

Invariants:
* the replies of one turn are sent to a client in as few frames as their sizes allow;
* a client that does not read has at most `UNREAD_BYTES_MAX` and one frame waiting.
"""

from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

import zmq

from actors.gateway.auth.credentials_from_headers import Credentials
from actors.gateway.core.dispatcher import Dispatcher, Flushable
from actors.gateway.listener.zmq_descriptor_limit import PortSocket
from actors.gateway.sharing.holder import Holder
from actors.gateway.sharing.limit import SharedLimit
from actors.gateway.zmq.traffic import TrafficTable
from actors.gateway.zmq.zmq_limits_and_timeouts import (
    CLIENTS_MAX,
    IDLE_CLIENT_S,
    PIECE_BYTES_MAX,
    PIECES_IN_FLIGHT_BYTES,
    REPLY_FRAME_BYTES_MAX,
    STALLED_CLIENT_S,
)
from actors.gateway.zmq.zmq_streams import ClientStreams
from actors.runtime.actor_metrics import ActorMetrics
from actors.runtime.connection_errors import report_error
from protocol import codec
from protocol.errors import WIRE_ERRORS, ErrorCode
from protocol.message import Message
from protocol.messages.zmq_client import (
    CALLS_PER_BATCH_MAX,
    TAKEN_STEP_BYTES,
    UNREAD_BYTES_MAX,
    ClientRefused,
    ReplyBatch,
    ReplyPiece,
)
from storage.spool import Body, SpoolUnreadable, part_of

_TEXTS: Final[dict[int, bytes]] = {int(code): error.text.encode() for code, error in WIRE_ERRORS.items()}
SIZE_BITS: Final = 32
SIZE_MASK: Final = (1 << SIZE_BITS) - 1


class ZmqClient:
    """One registered client."""

    __slots__ = (
        "bytes_open",
        "bytes_sent",
        "bytes_taken",
        "calls",
        "connected_at",
        "credentials",
        "frames",
        "holder",
        "last_received_at",
        "name",
        "outbox",
        "outbox_bytes",
        "queued_bytes",
        "replies",
        "routing_id",
        "session",
        "streams",
    )

    def __init__(
        self,
        routing_id: bytes,
        address: str,
        session: int,
        last_received_at: float,
        streams: Callable[["ZmqClient"], ClientStreams],
    ) -> None:
        self.routing_id = routing_id
        self.session = session
        self.holder = Holder(address, int(1000 * last_received_at))
        self.credentials = Credentials(holder=self.holder)
        self.calls: dict[int, int] = {}
        """By the client's call id: the loop's call id and the request size, packed into one integer."""
        self.bytes_open = 0
        self.replies: list[tuple[int, int, bytes]] = []
        self.queued_bytes = 0
        """The size of `replies` and `frames`."""
        self.outbox: deque[tuple[int, Body, int]] = deque()
        """Large replies, which are sent in pieces as the client acknowledges them: call id, body, bytes sent."""
        self.outbox_bytes = 0
        """What of them is in memory."""
        self.bytes_sent = 0
        self.bytes_taken = 0
        self.connected_at = self.last_received_at = last_received_at
        self.name = ""
        """What the client calls itself."""
        self.frames: list[bytes] = []
        """Frames of streams, sent after the replies of the turn."""
        self.streams = streams(self)

    @property
    def unread(self) -> int:
        """Sent bytes that the client has not acknowledged."""
        return self.bytes_sent - self.bytes_taken

    @property
    def buffered_bytes(self) -> int:
        """Overdue unacknowledged bytes, and the bytes in `outbox`."""
        return max(0, self.bytes_sent - self.bytes_taken - TAKEN_STEP_BYTES) + self.outbox_bytes


class BufferingClient:
    """A registered client, a connection, or both, for `ClientMemory`."""

    def __init__(self, clients: "ZmqClients", client: ZmqClient | None) -> None:
        self.socket: PortSocket | None = None
        self.buffered_bytes = 0 if client is None else client.buffered_bytes
        self._clients = clients
        self._client = client

    def abort(self) -> None:
        """Remove the client, and close its connection."""
        if self._client is not None:
            self._clients.forget(self._client.routing_id)
        if self.socket is not None:
            self.socket.shut_down()


class ZmqClients:
    """The registered clients. Sends through `socket`."""

    def __init__(self, loop: Dispatcher, endpoint: Flushable, metrics: ActorMetrics, port: int) -> None:
        """The loop flushes `endpoint` at the end of a turn in which something was queued."""
        self.socket: zmq.Socket[bytes] | None = None
        """The ROUTER socket while the endpoint listens."""
        self.traffic = TrafficTable(port)
        self._loop = loop
        self._endpoint = endpoint
        self._metrics = metrics
        self._limit: SharedLimit[bytes] = SharedLimit(CLIENTS_MAX, self.forget)
        self._by_id: dict[bytes, ZmqClient] = {}
        self._sessions = 0
        self._to_flush: list[ZmqClient] = []

    def __len__(self) -> int:
        return len(self._by_id)

    def __iter__(self) -> Iterator[ZmqClient]:
        return iter(self._by_id.values())

    def find(self, routing_id: bytes) -> ZmqClient | None:
        """Return a registered client."""
        return self._by_id.get(routing_id)

    def routing_ids(self) -> list[bytes]:
        """Return the routing ids of all clients."""
        return list(self._by_id)

    @property
    def idle(self) -> bool:
        """Whether no client waits for a reply."""
        return not any(
            client.calls or client.replies or client.frames or client.outbox for client in self._by_id.values()
        )

    def buffering(self, now: float) -> dict[Holder, BufferingClient]:
        """Return all clients and connections, for `ClientMemory`."""
        found = {client.holder: BufferingClient(self, client) for client in self._by_id.values()}
        for traffic, socket in self.traffic.measure(now):
            client = None if traffic.routing_id is None else self._by_id.get(traffic.routing_id)
            buffering = found.setdefault(
                traffic.holder if client is None else client.holder, BufferingClient(self, None)
            )
            buffering.socket = socket
            in_outbox = 0 if client is None else client.outbox_bytes
            buffering.buffered_bytes = max(buffering.buffered_bytes, in_outbox + traffic.queued_bytes(socket, now))
        return found

    # --- registration ------------------------------------------------------------------------------

    def register(self, routing_id: bytes, incarnation: int, now: float) -> ZmqClient | None:
        """Return a new client with its own session number; None if there are too many, and no other one loses."""
        self._sessions += 1
        traffic = self.traffic.by_routing_id.get(routing_id)
        address = "" if traffic is None else traffic.address
        client = ZmqClient(routing_id, address, incarnation << 32 | self._sessions, now, self._streams_of)
        if not self._limit.take(client.holder, routing_id):
            return None
        self._by_id[routing_id] = client
        return client

    def forget_idle(self, now: float) -> None:
        """Remove clients that have been silent for too long, and the counters of closed connections."""
        self.traffic.measure(now)
        idle = [
            routing_id
            for routing_id, client in self._by_id.items()
            if not client.calls and not client.streams.open and now - client.last_received_at > IDLE_CLIENT_S
        ]
        for routing_id in idle:
            self.forget(routing_id)
        for client in list(self._by_id.values()):
            if client.outbox and now - client.last_received_at > STALLED_CLIENT_S:
                self.drop_slow_client(client.routing_id)

    def cancel_calls(self, client: ZmqClient, call_ids: tuple[int, ...]) -> None:
        """Forget calls and streams that the client has cancelled."""
        for call_id in call_ids:
            packed = client.calls.pop(call_id, None)
            if packed is not None:
                client.bytes_open -= packed & SIZE_MASK
                self._loop.cancel(packed >> SIZE_BITS)
        client.streams.cancel(call_ids)

    # --- replies -----------------------------------------------------------------------------------

    def answerer(self, client: ZmqClient, call_id: int) -> Callable[[int, Body], None]:
        """Return the function that sends the answer of a call."""

        def on_answer(code: int, body: Body) -> None:
            if call_id in client.calls:
                self.reply(client, call_id, code, body)
                client.bytes_open -= client.calls.pop(call_id, 0) & SIZE_MASK

        return on_answer

    def reply(self, client: ZmqClient, call_id: int, code: int, body: Body) -> None:
        """Queue the reply to a call."""
        self._schedule_flush(client)
        body = self._loop.core.spools.spill(
            client.holder, body, client.unread + client.outbox_bytes + client.queued_bytes
        )
        if code:
            body = _TEXTS[code]
        elif not isinstance(body, bytes) or len(body) > REPLY_FRAME_BYTES_MAX:
            client.outbox.append((call_id, body, 0))
            client.outbox_bytes += len(body) if isinstance(body, bytes) else 0
            return
        client.replies.append((call_id, code, body))
        client.queued_bytes += len(body)

    def _streams_of(self, client: ZmqClient) -> ClientStreams:
        return ClientStreams(
            self._loop,
            partial(self.queue_frame, client),
            lambda: UNREAD_BYTES_MAX - client.unread - client.queued_bytes,
        )

    def _schedule_flush(self, client: ZmqClient) -> None:
        """Send what is queued for a client at the end of the turn."""
        if not client.replies and not client.frames:
            if not self._to_flush:
                self._loop.mark_dirty(self._endpoint)
            self._to_flush.append(client)

    def queue_frame(self, client: ZmqClient, frame: bytes) -> None:
        """Queue a frame of a stream."""
        self._schedule_flush(client)
        client.frames.append(frame)
        client.queued_bytes += len(frame)

    def _send_pieces(self, client: ZmqClient) -> None:
        """Send pieces until `PIECES_IN_FLIGHT_BYTES` are unacknowledged; more follow after the next acknowledgement."""
        outbox = client.outbox
        while outbox and client.unread < PIECES_IN_FLIGHT_BYTES:
            call_id, body, sent = outbox.popleft()
            try:
                piece = part_of(body, sent, sent + PIECE_BYTES_MAX)
            except SpoolUnreadable:
                self.drop_slow_client(client.routing_id)
                return
            if piece:
                outbox.appendleft((call_id, body, sent + len(piece)))
                frame = codec.encode(ReplyPiece.make(call_id=call_id, piece=piece))
            else:
                client.outbox_bytes -= len(body) if isinstance(body, bytes) else 0
                frame = codec.encode(ReplyBatch.make(replies=((call_id, 0, b""),)))
            client.bytes_sent += len(frame)
            if not self._send_frame(client.routing_id, frame):
                return

    def _send_counted(self, client: ZmqClient, frame: bytes) -> bool:
        """Send a frame that the client must acknowledge; return False if the client is removed instead."""
        if client.unread > UNREAD_BYTES_MAX:
            self.drop_slow_client(client.routing_id)
            return False
        client.bytes_sent += len(frame)
        return self._send_frame(client.routing_id, frame)

    def send(self, routing_id: bytes, message: Message) -> None:
        """Send a message immediately, also to a client that is not registered."""
        self._send_frame(routing_id, codec.encode(message))

    def _send_frame(self, routing_id: bytes, frame: bytes) -> bool:
        socket = self.socket
        if socket is None:
            return False
        try:
            socket.send_multipart([routing_id, frame], zmq.NOBLOCK)
        except zmq.Again:
            self.drop_slow_client(routing_id)
            return False
        except zmq.ZMQError as error:
            if error.errno != zmq.EHOSTUNREACH:
                raise
            self.forget(routing_id)
            return False
        traffic = self.traffic.by_routing_id.get(routing_id)
        if traffic is not None:
            traffic.sent_bytes += len(frame)
        return True

    def drop_slow_client(self, routing_id: bytes) -> None:
        """Remove a client that does not read, because its replies use memory. It can send ClientHello again."""
        self._metrics.count("actd_slow_clients_disconnected_total")
        self.forget(routing_id)

    def fail(self, routing_id: bytes, error: Exception) -> None:
        """Remove a client after an unexpected exception, and tell it, because ZeroMQ cannot close its connection."""
        report_error(error, "connection")
        self.forget(routing_id)
        self.send(routing_id, ClientRefused(code="internal", reason=WIRE_ERRORS[ErrorCode.INTERNAL].text, call_ids=()))

    def forget(self, routing_id: bytes) -> None:
        """Remove a client and cancel its calls."""
        client = self._by_id.pop(routing_id, None)
        if client is not None:
            self._limit.release(routing_id)
            for packed in client.calls.values():
                self._loop.cancel(packed >> SIZE_BITS)
            client.calls.clear()
            client.replies.clear()
            client.streams.cancel(list(client.streams.open))
            client.frames.clear()
            client.outbox.clear()

    def note_taken(self, client: ZmqClient, bytes_taken: int) -> bool:
        """Record how many bytes the client has acknowledged. Return False if that is impossible."""
        if not client.bytes_taken <= bytes_taken <= client.bytes_sent:
            return False
        client.bytes_taken = bytes_taken
        if client.outbox:
            self._schedule_flush(client)
        return True

    def flush(self) -> None:
        """Send each client its replies of this turn; call this at the end of the turn."""
        clients, self._to_flush = self._to_flush, []
        for client in clients:
            try:
                self._flush_client(client)
            except Exception as error:  # noqa: BLE001 - only this client fails
                self.fail(client.routing_id, error)

    def _flush_client(self, client: ZmqClient) -> None:
        replies, client.replies, client.queued_bytes = client.replies, [], 0
        frames, client.frames = client.frames, []
        for part in _frames(replies):
            if not self._send_counted(client, codec.encode(ReplyBatch.make(replies=tuple(part)))):
                return
        for frame in frames:
            if not self._send_counted(client, frame):
                return
        self._send_pieces(client)


def _frames(replies: list[tuple[int, int, bytes]]) -> list[list[tuple[int, int, bytes]]]:
    """Split replies into frames that respect the limits of count and bytes; a larger reply has its own frame."""
    if len(replies) <= CALLS_PER_BATCH_MAX and sum(len(body) for _, _, body in replies) <= REPLY_FRAME_BYTES_MAX:
        return [replies] if replies else []
    frames: list[list[tuple[int, int, bytes]]] = []
    part: list[tuple[int, int, bytes]] = []
    size = 0
    for reply in replies:
        if part and (len(part) >= CALLS_PER_BATCH_MAX or size + len(reply[2]) > REPLY_FRAME_BYTES_MAX):
            frames.append(part)
            part, size = [], 0
        part.append(reply)
        size += len(reply[2])
    frames.append(part)
    return frames

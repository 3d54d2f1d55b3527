"""The client's ZeroMQ socket: one DEALER, connected to one endpoint at a time.

It is a `Transport`. No other module of this package uses ZeroMQ.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import zmq

from actd._session import Session
from actd.curve import CurveKeys
from protocol.codec import MESSAGE_BYTES_MAX, encode
from protocol.messages.client import ClientMessage

RECEIVES_MAX: Final = 64
SEND_QUEUE_MESSAGES_MAX: Final = 10_000
LINGER_MS: Final = 100
HEARTBEAT_MS: Final = 10_000
HEARTBEAT_TIMEOUT_MS: Final = 30_000


class DealerSocket:
    """A DEALER socket that can be connected to another endpoint."""

    def __init__(self, curve: CurveKeys | None = None) -> None:
        """With `curve`, encrypt the connection and accept only servers with the right key."""
        self._curve = curve
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._socket: zmq.Socket[bytes] | None = None

    def connect(self, endpoint: str) -> None:
        """Close the current connection, if any, and connect to `endpoint`."""
        if self._socket is not None:
            self._socket.close(linger=0)
        socket = self._socket = self._context.socket(zmq.DEALER)
        socket.setsockopt(zmq.IPV6, "[" in endpoint)  # with it, a name is resolved to its IPv6 address only
        socket.setsockopt(zmq.LINGER, 0)
        socket.setsockopt(zmq.SNDHWM, SEND_QUEUE_MESSAGES_MAX)
        socket.setsockopt(zmq.RCVHWM, SEND_QUEUE_MESSAGES_MAX)
        socket.setsockopt(zmq.MAXMSGSIZE, MESSAGE_BYTES_MAX)
        socket.setsockopt(zmq.HEARTBEAT_IVL, HEARTBEAT_MS)
        socket.setsockopt(zmq.HEARTBEAT_TIMEOUT, HEARTBEAT_TIMEOUT_MS)
        socket.setsockopt(zmq.RECONNECT_IVL, 50)
        socket.setsockopt(zmq.RECONNECT_IVL_MAX, 1000)
        if self._curve is not None:
            socket.setsockopt(zmq.CURVE_SERVERKEY, self._curve.server_key(endpoint))
            socket.setsockopt(zmq.CURVE_PUBLICKEY, self._curve.public)
            socket.setsockopt(zmq.CURVE_SECRETKEY, self._curve.secret)
        # An invalid endpoint that a server has named is like one that does not answer: the client tries the next.
        with suppress(zmq.ZMQError):
            socket.connect(endpoint)

    @property
    def socket(self) -> zmq.Socket[bytes]:
        """The socket in use."""
        assert self._socket is not None, "connected first"
        return self._socket

    def fileno(self) -> int:
        """Return the edge-triggered file descriptor.

        After an event, read until no frame is left. Check for frames again after sending.
        """
        return int(self.socket.getsockopt(zmq.FD))

    def readable(self) -> bool:
        """Return whether a message can be read."""
        return self._socket is not None and bool(int(self._socket.getsockopt(zmq.EVENTS)) & zmq.POLLIN)

    def send(self, message: ClientMessage) -> None:
        """Send one frame. If the queue is full, drop the frame; its calls time out."""
        try:
            self.socket.send(encode(message), zmq.NOBLOCK)
        except zmq.Again:
            return

    def deliver(self, session: Session, now: float) -> None:
        """Pass on at most `RECEIVES_MAX` frames. Messages with several frames are invalid and dropped."""
        with suppress(zmq.Again):
            for _ in range(RECEIVES_MAX if self._socket is not None else 0):
                parts = self.socket.recv_multipart(zmq.NOBLOCK)
                if len(parts) == 1:
                    session.received(parts[0], now)

    def close(self, last_messages: Sequence[ClientMessage] = ()) -> None:
        """Close the socket and its context. Wait at most `LINGER_MS` until `last_messages` are sent."""
        if self._socket is not None:
            for message in last_messages:
                self.send(message)
            self._socket.close(linger=LINGER_MS if last_messages else 0)
            self._socket = None
        self._context.term()

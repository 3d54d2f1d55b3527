"""pyzmq's PUSH and PULL sockets, with the interface of `PushSocket` and `PullSocket`.

Links inside a node use them if `links.sockets` is "pyzmq".

Invariants: libzmq's descriptor only signals a change of state, so a socket is read until it is empty, or again in the
next turn; libzmq keeps a limited number of messages, and `PyzmqPushSocket` counts the others.
"""

from collections import deque
from typing import Final

import zmq
from zmq.backend import Socket as BackendSocket

from actors.links.poller import SocketPoller
from actors.links.push import has_listener

RECEIVES_PER_TURN_MAX: Final = 256
"""Limit of messages received in one turn, so that a flood does not delay an actor's timers."""
LOCAL_QUEUE_MESSAGES_MAX: Final = 16
"""Messages that libzmq keeps at each end of a link inside a node. One message can have megabytes.

If more are unread when their sender closes its socket, the reader loses the rest (libzmq's issue 4660). That is allowed
only because the sender has ended.
"""
LINGER_MS_MAX: Final = 500
_EVENTS: Final = int(zmq.EVENTS)
_POLLIN: Final = int(zmq.POLLIN)
_NOBLOCK: Final = int(zmq.NOBLOCK)
# Not `zmq.Socket.send`: it checks options on every call that are not used here.
_send: Final = BackendSocket.send

Socket = zmq.Socket[bytes]
Context = zmq.Context[Socket]


class PyzmqPullSocket:
    """A PULL socket of pyzmq. See `actors.links.pull.PullSocket`.

    Args:
        sockets: the process's sockets.
        context: the process's ZeroMQ context.
        message_bytes_max: a connection with a larger message is closed.
    """

    def __init__(self, sockets: SocketPoller, context: Context, message_bytes_max: int) -> None:
        self._sockets = sockets
        self.arrived: list[bytes] = []
        self._socket = context.socket(zmq.PULL)
        self._socket.setsockopt(zmq.RCVHWM, LOCAL_QUEUE_MESSAGES_MAX)
        self._socket.setsockopt(zmq.MAXMSGSIZE, message_bytes_max)
        self._socket.setsockopt(zmq.LINGER, 0)
        self._closed = False
        self._descriptor = int(self._socket.getsockopt(zmq.FD))
        sockets.register(self._descriptor, 1, self._read)

    def listen(self, address: str) -> None:
        """Listen on another address, `ipc://path`.

        Raises:
            OSError: the address cannot be used.
        """
        try:
            self._socket.bind(address)
        except zmq.ZMQError as error:
            raise OSError(error.errno, error.strerror) from error
        # `bind` also processes what has arrived at other addresses, and the descriptor does not signal that again.
        self._sockets.again(self._read)

    def take(self) -> list[bytes]:
        """Return the messages that have arrived since the last call."""
        arrived, self.arrived = self.arrived, []
        return arrived

    def _read(self, _events: int) -> None:
        if self._closed:
            return  # `SocketPoller.again` was called before
        for _ in range(RECEIVES_PER_TURN_MAX):
            # Reading the events also makes libzmq process what has arrived.
            ready = self._socket.get(_EVENTS)
            assert type(ready) is int, "events are bits"
            if not ready & _POLLIN:
                return
            self.arrived.append(self._socket.recv(_NOBLOCK))
        self._sockets.again(self._read)

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            self._sockets.unregister(self._descriptor)
            self._socket.close(linger=0)


class PyzmqPushSocket:
    """A PUSH socket of pyzmq with one connection. See `actors.links.push.PushSocket`.

    Args:
        sockets: the process's sockets.
        context: the process's ZeroMQ context.
        address: `ipc://path`. All messages are accepted and kept until they are sent, or until the reader's process
            ends.
        retry_ms: the first and the longest pause between two attempts to connect.
    """

    def __init__(
        self,
        sockets: SocketPoller,
        context: Context,
        address: str,
        retry_ms: tuple[int, int],
    ) -> None:
        self._sockets = sockets
        self._address = address
        self._queue: deque[bytes] = deque()
        """Messages of a lossless link that libzmq has not accepted yet."""
        self._was_connected = False
        self._closing = False
        """Whether `close` was called while there were queued messages."""
        socket = context.socket(zmq.PUSH)
        socket.setsockopt(zmq.SNDHWM, LOCAL_QUEUE_MESSAGES_MAX)
        socket.setsockopt(zmq.IMMEDIATE, 1)
        socket.setsockopt(zmq.LINGER, 0)
        socket.setsockopt(zmq.RECONNECT_IVL, retry_ms[0])
        socket.setsockopt(zmq.RECONNECT_IVL_MAX, retry_ms[1])
        socket.connect(address)
        self._socket: Socket | None = socket

    def send(self, parts: list[bytes]) -> bool:
        """Send one message, given in parts; return False if it is not accepted."""
        if self._socket is None or self._closing:
            return False
        data = b"".join(parts)
        if not self._queue:
            if self._is_accepted(self._socket, data):
                return True
            if self._reader_has_ended():
                self.close(drain=False)
                return False
            self._sockets.register(int(self._socket.getsockopt(zmq.FD)), 1, self._send_queued)
        self._queue.append(data)
        return True

    def _is_accepted(self, socket: Socket, data: bytes) -> bool:
        """Send `data` if libzmq accepts it: there is a connection, and libzmq's queue is not full."""
        try:
            _send(socket, data, _NOBLOCK)
        except zmq.Again:
            return False
        self._was_connected = True
        return True

    def _send_queued(self, _events: int) -> None:
        """Send queued messages after a change of state: a new or lost connection, or room in libzmq's queue."""
        assert self._socket is not None, "a socket with queued messages is open"
        self._socket.get(_EVENTS)  # libzmq processes the change; otherwise the descriptor would stay readable
        while self._is_accepted(self._socket, self._queue[0]):
            self._queue.popleft()
            if not self._queue:
                self._sockets.unregister(int(self._socket.getsockopt(zmq.FD)))
                if self._closing:
                    self.close(drain=True)
                return
        if self._reader_has_ended():
            self.close(drain=False)

    def _reader_has_ended(self) -> bool:
        """Whether the reader listened once and does not now. libzmq would try to connect without limit."""
        return self._was_connected and not has_listener(self._address)

    @property
    def unsent(self) -> bool:
        """Whether accepted messages must still be given to libzmq, which sends its own after `close`."""
        return bool(self._queue)

    @property
    def unsent_bytes(self) -> int:
        """The number of accepted bytes that are not sent yet, without those that libzmq keeps."""
        return sum(map(len, self._queue))

    def close(self, *, drain: bool) -> None:
        """Accept no more messages. With `drain`, accepted ones are still sent.

        Queued ones are sent while `SocketPoller.wait` is called, and libzmq's for up to `LINGER_MS_MAX`.
        """
        if self._socket is None:
            return
        if self._queue:
            self._closing = True
            if drain:
                return
            self._queue.clear()
            self._sockets.unregister(int(self._socket.getsockopt(zmq.FD)))
        self._socket.close(linger=LINGER_MS_MAX if drain else 0)
        self._socket = None

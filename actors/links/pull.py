"""`PullSocket`, a PULL socket without libzmq.

libzmq reads and writes in its own threads. Each message wakes two of them, which took a fifth of all CPU time and more
of the latency of a single put (decision 24). Here, and in `actors.links.push`, the thread that uses a socket
reads and writes its connections. The wire protocol is ZeroMQ's.

Invariants: only `SocketPoller.wait` blocks; messages of a known sender arrive complete and in order; the memory of all
unfinished messages is limited, with a smaller limit for connections of unknown senders.
"""

import select
import socket
import sys
import threading
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from actors.links.poller import RECEIVE_BYTES, SocketPoller
from actors.links.sockets import Connection, bind_tcp, enable_keepalive
from actors.links.zmtp import ZmtpParser, frame_head, handshake
from protocol.errors import PeerFault

CONNECTIONS_MAX: Final = 1000
"""Limit of connections to one `PullSocket`. A new one then replaces the oldest connection of an unknown sender."""
ACCEPT_PAUSE_S: Final = 0.1
"""Pause after a connection could not be accepted, for example because the process has no free descriptor."""
_IN: Final = int(select.EPOLLIN)
AcceptTls = Callable[[socket.socket, Callable[[Connection], None]], Callable[[], None]]


class _Sender:
    """One connection to a `PullSocket`."""

    def __init__(self, connection: Connection, parser: ZmtpParser) -> None:
        self.connection = connection
        self.parser = parser
        self.known = False
        """Whether it has sent a trusted message."""
        self.name = ""
        self.buffered_bytes = 0
        """Its share in the socket's `_unfinished_bytes`."""


class PullSocket:
    """A PULL socket: it receives the messages of all connections, in order per connection.

    Args:
        sockets: the process's sockets.
        message_bytes_max: a connection that announces a larger message is closed.
        on_fault: called with the reason when a connection is closed because of invalid data.
        message_bytes_min: a connection with a smaller message is closed.
        is_misdirected: whether the first message of a connection is meant for another receiver. The message is
            delivered, and the connection is closed.
        is_trusted: whether a message shows that the sender is known.
        unfinished_bytes_max: limits of the memory of all unfinished messages, for connections of unknown and of known
            senders. Above a limit, the connection that uses most memory is closed.
        accept_tls: accepts the connections of a listener in other threads, and passes them on after their TLS
            handshake; returns the function that closes the listener. Only for addresses with the scheme `tls`.
        sender_of: returns a name for `has_sender` from the first trusted message of a connection.
        unknown_bytes_max: limit of the messages of all unknown senders that one `take` returns; others are dropped.
    """

    def __init__(
        self,
        sockets: SocketPoller,
        message_bytes_max: int,
        on_fault: Callable[[str], None] = lambda _reason: None,
        message_bytes_min: int = 0,
        is_misdirected: Callable[[bytes], bool] = lambda _message: False,
        is_trusted: Callable[[bytes], bool] = lambda _message: True,
        unfinished_bytes_max: tuple[int, int] = (sys.maxsize, sys.maxsize),
        accept_tls: AcceptTls | None = None,
        sender_of: Callable[[bytes], str] = lambda _message: "",
        unknown_bytes_max: int = sys.maxsize,
    ) -> None:
        self._sockets = sockets
        self._message_bytes_max = message_bytes_max
        self._message_bytes_min = message_bytes_min
        self._is_misdirected = is_misdirected
        self._is_trusted = is_trusted
        self._unfinished_bytes_max = list(unfinished_bytes_max)
        self._unfinished_bytes = [0, 0]
        self._on_fault = on_fault
        self._accept_tls = accept_tls
        self._sender_of = sender_of
        self._unknown_bytes_max = self._unknown_bytes_left = unknown_bytes_max
        self._listeners: list[socket.socket] = []
        self._close_tls_listeners: list[Callable[[], None]] = []
        self._senders: dict[int, _Sender] = {}
        self.arrived: list[bytes] = []
        """Messages that `take` has not returned yet."""
        self._callers: dict[bytes, _Sender] = {}
        """The connection of each message of an unknown sender, until the first one after its `take`."""

    def listen(self, address: str) -> None:
        """Listen on another address, `ipc://path`, `tcp://host:port` or `tls://host:port`.

        Raises:
            OSError: the address cannot be used.
        """
        family, place = resolve(address)
        listener = socket.socket(family) if isinstance(place, str) else bind_tcp(family, place)
        try:
            if isinstance(place, str):
                listener.bind(place)
            else:
                enable_keepalive(listener)  # accepted connections inherit it
            listener.listen(128)
            listener.setblocking(False)
        except OSError:
            listener.close()
            raise
        if address.startswith("tls://"):
            assert self._accept_tls is not None, "a TLS address needs certificates"
            self._close_tls_listeners.append(self._accept_tls(listener, self._hand_over))
            return
        self._listeners.append(listener)
        self._sockets.register(listener, _IN, partial(self._accept, listener))

    def take(self) -> list[bytes]:
        """Return the messages that `SocketPoller.wait` has read since the last call."""
        arrived = self.arrived
        if arrived:
            self.arrived = []
            self._unknown_bytes_left = self._unknown_bytes_max
        return arrived

    def answer(self, call: bytes, message: bytes) -> None:
        """Send `message` to the unknown sender of `call`, which `take` has just returned. Nothing is queued."""
        sender = self._callers.pop(call, None)
        if sender is None or self._senders.get(sender.connection.fileno()) is not sender:
            return
        if not try_send(sender.connection, frame_head(len(message)) + message):
            self._disconnect(sender)

    def has_sender(self, name: str) -> bool:
        """Whether a known sender of this name has an open connection."""
        return name in [sender.name for sender in self._senders.values()]

    def _accept(self, listener: socket.socket, _events: int) -> None:
        try:
            connection, _ = listener.accept()
        except BlockingIOError:
            return  # the connection was closed already
        except OSError:
            # No free descriptor: the connection stays in the queue, and the listener would be ready again immediately.
            self._disconnect_oldest_unknown()
            self._sockets.modify(listener.fileno(), 0)
            timer = threading.Timer(ACCEPT_PAUSE_S, self._sockets.hand_over, (listener, self._resume_accepting))
            timer.daemon = True
            timer.start()
            return
        connection.setblocking(False)
        self._use_connection(connection)

    def _hand_over(self, connection: Connection) -> None:
        """Use a connection from another thread, which has accepted it."""
        self._sockets.hand_over(connection, self._use_secured)

    def _use_secured(self, connection: Connection) -> None:
        if self._close_tls_listeners:
            self._use_connection(connection)
        else:
            connection.close()  # `close` was called in the meantime

    def _use_connection(self, connection: Connection) -> None:
        if len(self._senders) >= CONNECTIONS_MAX:
            self._disconnect_oldest_unknown()
        sender = _Sender(connection, ZmtpParser(self._message_bytes_max, self._message_bytes_min))
        if len(self._senders) >= CONNECTIONS_MAX or not try_send(connection, handshake("PULL")):
            connection.close()
            return
        descriptor = connection.fileno()
        self._senders[descriptor] = sender
        self._sockets.register(connection, _IN, partial(self._read, sender))
        self._read(sender, _IN)  # the end of a TLS handshake and the first data can have arrived together

    def _resume_accepting(self, listener: Connection) -> None:
        if listener in self._listeners:
            self._sockets.modify(listener.fileno(), _IN)

    def _disconnect_oldest_unknown(self) -> None:
        for sender in self._senders.values():
            if not sender.known:
                self._disconnect(sender)
                return

    def _read(self, sender: _Sender, _events: int) -> None:
        connection = sender.connection
        parser = sender.parser
        left = RECEIVE_BYTES
        while left > 0:
            try:
                data = self._sockets.receive(connection)
            except BlockingIOError:
                break
            except OSError:
                data = b""
            if not data:
                self._disconnect(sender)
                return
            try:
                messages = parser.feed(data)
            except PeerFault as fault:
                self._disconnect(sender)
                self._on_fault(str(fault))
                return
            if messages and not sender.known:
                if self._is_misdirected(messages[0]):
                    self._keep_of_unknown(sender, messages)
                    self._disconnect(sender)
                    return
                if self._is_trusted(messages[0]):
                    self._count_buffered(sender, 0)
                    sender.known = True
                    sender.name = self._sender_of(messages[0])
            if not sender.known:
                self._keep_of_unknown(sender, messages)
            elif self.arrived:
                self.arrived += messages
            elif messages:
                self.arrived = messages
            if parser.buffered_bytes != sender.buffered_bytes:
                self._count_buffered(sender, parser.buffered_bytes)
                if sender.connection.fileno() < 0:
                    return
            # Continue only if a message is incomplete: its rest is probably here already.
            left = left - len(data) if parser.unfinished else 0
        if parser.reply:
            reply, parser.reply = parser.reply, b""
            if not try_send(connection, reply):
                self._disconnect(sender)

    def _keep_of_unknown(self, sender: _Sender, messages: list[bytes]) -> None:
        if self._unknown_bytes_left == self._unknown_bytes_max:
            self._callers.clear()
        for message in messages:
            if len(message) <= self._unknown_bytes_left:
                self._unknown_bytes_left -= len(message)
                self.arrived.append(message)
                self._callers[message] = sender

    def _count_buffered(self, sender: _Sender, buffered_bytes: int) -> None:
        """Update the memory that a connection's unfinished message uses. Above the limit, close the largest one."""
        known = sender.known
        self._unfinished_bytes[known] += buffered_bytes - sender.buffered_bytes
        sender.buffered_bytes = buffered_bytes
        if self._unfinished_bytes[known] > self._unfinished_bytes_max[known]:
            largest = sender
            for other in self._senders.values():
                if other.known == known and other.buffered_bytes > largest.buffered_bytes:
                    largest = other
            self._disconnect(largest)
            self._on_fault(f"unfinished messages hold over {self._unfinished_bytes_max[known]} bytes")

    def _disconnect(self, sender: _Sender) -> None:
        self._unfinished_bytes[sender.known] -= sender.buffered_bytes
        sender.buffered_bytes = 0
        descriptor = sender.connection.fileno()
        self._sockets.unregister(descriptor)
        del self._senders[descriptor]
        sender.connection.close()

    def close(self) -> None:
        for listener in self._listeners:
            self._sockets.unregister(listener.fileno())
            listener.close()
        self._listeners = []
        for close_listener in self._close_tls_listeners:
            close_listener()
        self._close_tls_listeners = []
        for sender in list(self._senders.values()):
            self._disconnect(sender)


def try_send(connection: Connection, data: bytes) -> bool:
    """Send a few bytes; return False if the connection is lost or its buffer is full."""
    try:
        return connection.send(data) == len(data)
    except OSError:
        return False


def resolve(address: str) -> tuple[int, str | tuple[Any, ...]]:
    """Return the family and the socket address of `ipc://path`, `tcp://ip:port` or `tls://ip:port`.

    Raises:
        OSError: the host is not an IP address, or its network interface does not exist.
    """
    scheme, _, rest = address.partition("://")
    if scheme == "ipc":
        return socket.AF_UNIX, rest
    host, _, port = rest.rpartition(":")
    # `getaddrinfo` also resolves the interface name in an IPv6 address such as `fe80::1%eth0`.
    found = socket.getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    family, _, _, _, place = found[0]
    return family, place

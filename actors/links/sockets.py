"""The sockets of links: their interface, with or without TLS, and how they are bound, connected and configured."""

import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Protocol

DIAL_TIMEOUT_S: Final = 5.0
USER_TIMEOUT_MS: Final = 5000
"""A connection is lost when sent data is not acknowledged for this time. TCP's default is many minutes."""
RETRANSMIT_INTERVAL_MS_MAX: Final = 1000
"""Longest pause between two TCP retransmissions. By default the kernel doubles each pause, up to 2 minutes."""
KEEPALIVE_IDLE_S: Final = 2
"""Idle time before the kernel sends a TCP keepalive probe; further probes follow every second."""
KEEPALIVE_PROBES_MAX: Final = 10
"""Unanswered probes before a connection is lost. The sending side detects a loss earlier (`USER_TIMEOUT_MS`)."""
BUFFER_BYTES: Final = 8 << 20
"""Send buffer of a connection inside a node, if the kernel allows it."""
_SO_SNDBUFFORCE: Final = 32
_TCP_RTO_MAX_MS: Final = 44


def connect(address: str, source_ip: str | None = None) -> socket.socket:
    """Return a new connection to `ipc://path` or `tcp://host:port`, or the one on which TLS begins for `tls://`.

    With TCP this resolves the name at each attempt, and blocks up to `DIAL_TIMEOUT_S`. The connection leaves from
    `source_ip`; None: the kernel chooses.

    Raises:
        OSError: the connection fails.
    """
    scheme, _, rest = address.partition("://")
    if scheme == "ipc":
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    else:
        host, _, port = rest.rpartition(":")
        source = None if source_ip is None else (source_ip, 0)
        try:
            connection = socket.create_connection((host.strip("[]"), int(port)), DIAL_TIMEOUT_S, source)
        except UnicodeError:
            raise socket.gaierror(socket.EAI_NONAME, f"{host} is not a valid host name") from None
    try:
        if scheme == "ipc":
            connection.setblocking(False)  # a blocking connect would wait while the listener's queue is full
            connection.connect(rest)
            enlarge_send_buffer(connection)
        else:
            if connection.getsockname() == connection.getpeername():
                # TCP can connect a socket to itself on a free local port, and the listener then cannot bind it.
                raise ConnectionRefusedError(f"{address}: connected to itself")
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, USER_TIMEOUT_MS)
            enable_keepalive(connection)
            with suppress(OSError):
                connection.setsockopt(socket.IPPROTO_TCP, _TCP_RTO_MAX_MS, RETRANSMIT_INTERVAL_MS_MAX)
        connection.setblocking(False)
    except OSError:
        connection.close()
        raise
    return connection


def bind_tcp(family: int, place: tuple[Any, ...]) -> socket.socket:
    """Return a TCP socket that is bound to `place`, for a listener.

    As in Go, the hosts `0.0.0.0` and `::` both mean all addresses of IPv4 and IPv6.

    Raises:
        OSError: the address is not available.
    """
    if place[0] == "0.0.0.0" and socket.has_dualstack_ipv6():  # noqa: S104 - the user's choice
        family, place = socket.AF_INET6, ("::", place[1])
    listener = socket.socket(family)
    try:
        if family == socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(place)
    except OSError:
        listener.close()
        raise
    return listener


def describe_address(address: object) -> str:
    """Return the address of a connection's end as `host:port`, with IPv4 in its own form even on an IPv6 socket."""
    if not isinstance(address, tuple):
        return "socket file"
    host = address[0].removeprefix("::ffff:")
    return f"[{host}]:{address[1]}" if ":" in host else f"{host}:{address[1]}"


def enable_keepalive(connection: socket.socket) -> None:
    """Enable TCP keepalive, which detects that the other machine has failed.

    A side that only receives needs it, because it sends nothing that could remain unacknowledged.
    """
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_IDLE_S)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBES_MAX)


def enlarge_send_buffer(connection: socket.socket) -> None:
    """Enlarge the send buffer, so that large packets are sent in one call."""
    try:
        connection.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, BUFFER_BYTES)
    except PermissionError:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BUFFER_BYTES)


class Connection(Protocol):
    """A connection whose methods do not block. `socket.socket` and `actors.tls.peers.TlsSocket` have them."""

    def fileno(self) -> int:
        """Return the descriptor; it becomes readable when data arrives."""
        ...

    def send(self, data: bytes | memoryview, /) -> int:
        """Return how many bytes were sent. After a `BlockingIOError`, call it again with the same data."""
        ...

    def recv_into(self, buffer: memoryview, /) -> int:
        """Read all data that has arrived, up to the size of `buffer`; return its size, 0 after the end."""
        ...

    def close(self) -> None: ...


Connect = Callable[[str], Connection]
"""Returns a new connection to an address, and blocks until then. Raises `OSError` if it fails."""

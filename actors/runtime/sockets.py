"""Creates the listening sockets of the client port: TCP and socket files.

Accepted connections inherit the options of the listening socket, including TCP keepalive.
"""

import contextlib
import errno
import socket
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import structlog

from actors.links.sockets import bind_tcp, describe_address
from config.cluster import LimitsConfig
from protocol.urls import Address, parse_listen_url

UNIX_PREFIX: Final = "unix:"
BACKLOG_CONNECTIONS: Final = 1024
KEEPALIVE_PROBES: Final = 4
"""Keepalive probes to a silent client, evenly spaced over `keepalive_timeout_ms`."""


def listen_address_of(address: Address) -> str:
    """Return the address in the form that `listen` expects: `host:port` or `unix:PATH`."""
    return f"{UNIX_PREFIX}{address.host}" if address.is_unix else address.host_port


def addresses_by_socket(addresses: Iterable[Address]) -> list[tuple[Address, ...]]:
    """Return the addresses in groups that share a socket: http and https URLs can have the same host and port."""
    groups: dict[str, tuple[Address, ...]] = {}
    for number, address in enumerate(addresses):
        # Port 0 is a different port each time.
        key = address.zmq_bind() if address.is_unix or address.port else str(number)
        groups[key] = (*groups.get(key, ()), address)
    return list(groups.values())


def listen(where: str, limits: LimitsConfig) -> socket.socket:
    """Return a socket bound to `where`, which is `host:port` or `unix:PATH`.

    A socket file that no process listens on is replaced.

    Raises:
        OSError: the address is not available.
    """
    if where.startswith(UNIX_PREFIX):
        path = Path(where.removeprefix(UNIX_PREFIX))
        if path.is_socket():
            _remove_stale(path)
        listener = socket.socket(socket.AF_UNIX)
        listener.bind(str(path))
        return listener
    address = parse_listen_url(f"http://{where}")
    listener = bind_tcp(socket.AF_INET6 if ":" in address.host else socket.AF_INET, (address.host, address.port))
    if limits.keepalive_idle_ms:
        _enable_keepalive(listener, limits)
    return listener


def _remove_stale(path: Path) -> None:
    """Remove the socket file of a process that was killed; raise `OSError` if a process listens on it."""
    with socket.socket(socket.AF_UNIX) as probe:
        try:
            probe.connect(str(path))
        except OSError:
            path.unlink(missing_ok=True)
            return
    raise OSError(errno.EADDRINUSE, f"another process listens on {path}")


def _enable_keepalive(listener: socket.socket, limits: LimitsConfig) -> None:
    """Let the kernel detect clients that have vanished."""
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    idle_s = max(1, min(limits.keepalive_idle_ms // 1000, 32_767))
    between_s = max(1, min(limits.keepalive_timeout_ms // 1000 // KEEPALIVE_PROBES, 32_767))
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, idle_s)
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, between_s)
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBES)


def remove_socket_file(where: str) -> None:
    """Remove the socket file of a port that no longer listens."""
    if where.startswith(UNIX_PREFIX):
        with contextlib.suppress(OSError):
            Path(where.removeprefix(UNIX_PREFIX)).unlink()


def log_free_port(where: str, listener: socket.socket) -> None:
    """Log the port that the kernel has chosen, if `where` has the port 0."""
    if where.endswith(":0") and not where.startswith(UNIX_PREFIX):
        address = describe_address(listener.getsockname())
        structlog.get_logger().info("listening_on_free_port", actor="gateway", address=address)

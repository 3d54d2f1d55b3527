"""`HandshakeThread` accepts the TLS connections of other members and does their handshakes.

A handshake takes up to 13 ms of CPU time, and everybody who reaches the port can begin one. In a thread of its own it
delays neither raft's heartbeats nor its timers: OpenSSL computes without Python's lock.

Invariants: one handshake computes at a time; at most `HANDSHAKES_MAX` are in progress, each for at most
`HANDSHAKE_S_MAX`; a host with many connections makes room for others by losing its own oldest one.
"""

import os
import select
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from ipaddress import IPv6Address, ip_address
from typing import Final, Protocol

import structlog

from actors.links.connection_interface import Connection
from actors.links.pull_socket import ACCEPT_PAUSE_S
from actors.runtime.internal_errors import InternalErrors
from actors.tls.peer_tls_socket import HANDSHAKE_READ_BYTES, TlsSocket

HANDSHAKES_MAX: Final = 64
HANDSHAKE_S_MAX: Final = 5.0
LINGER_S: Final = 1.0
"""How long a refused member may take to read the reason. An immediate close can delete it."""


class MemberCheck(Protocol):
    """What the thread needs to know about TLS between members."""

    def begin(self, connection: socket.socket, host: str) -> TlsSocket:
        """Return the TLS side of an accepted connection."""
        ...

    def accept(self, connection: TlsSocket, host: str, take: Callable[[Connection], None]) -> None:
        """Pass a connection to `take` after its handshake, or close it."""
        ...

    def refuse(self, host: str, error: OSError) -> None:
        """Count and log a failed handshake."""
        ...


class _Handshake:
    """One accepted connection before the end of its handshake."""

    def __init__(self, connection: socket.socket, secured: TlsSocket, host: str) -> None:
        self.connection = connection
        self.secured = secured
        self.host = host
        self.deadline = time.monotonic() + HANDSHAKE_S_MAX
        self.failed = False


class HandshakeThread:
    """Accepts the connections of one listener until `close`.

    Args:
        listener: the listening socket; `close` closes it.
        members: how connections are encrypted and checked.
        take: called with each accepted connection, in this or another thread.
        errors: only this thread uses it.
    """

    def __init__(
        self, listener: socket.socket, members: MemberCheck, take: Callable[[Connection], None], errors: InternalErrors
    ) -> None:
        self._errors = errors
        self._listener = listener
        self._members = members
        self._take = take
        self._handshakes: dict[int, _Handshake] = {}
        self._poll = select.poll()
        self._stop = os.eventfd(0, os.EFD_CLOEXEC)
        self._poll.register(self._stop, select.POLLIN)
        self._poll.register(listener, select.POLLIN)
        self._thread = threading.Thread(target=self._run, name="peer handshakes", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """End the thread and close the listener and unfinished connections."""
        os.eventfd_write(self._stop, 1)
        self._thread.join()
        os.close(self._stop)

    def _run(self) -> None:
        """Serve until `close`. An error ends the process, which is then restarted: no member could connect."""
        try:
            while self._serve():
                pass
        except BaseException:  # noqa: BLE001 - no other thread sees the error
            structlog.get_logger().exception("peer_handshakes_failed")
            os._exit(1)
        self._listener.close()
        for handshake in self._handshakes.values():
            handshake.connection.close()

    def _serve(self) -> bool:
        """Serve the connections that are ready; return False after `close`."""
        deadlines = [handshake.deadline for handshake in self._handshakes.values()]
        timeout_ms = max(0.0, min(deadlines) - time.monotonic()) * 1000 + 1 if deadlines else None
        for descriptor, _ in self._poll.poll(timeout_ms):
            if descriptor == self._stop:
                return False
            if descriptor == self._listener.fileno():
                self._accept()
            elif descriptor in self._handshakes:  # `_accept` can have closed it
                handshake = self._handshakes[descriptor]
                try:
                    self._continue(handshake)
                except Exception as error:  # noqa: BLE001 - only this connection fails
                    self._drop(handshake.connection, error)
        now = time.monotonic()
        for handshake in [each for each in self._handshakes.values() if each.deadline <= now]:
            self._fail(handshake, TimeoutError("the handshake took too long"))
        return True

    def _accept(self) -> None:
        try:
            connection, address = self._listener.accept()
        except (BlockingIOError, ConnectionError):
            return  # the connection was closed already
        except OSError:
            # No free descriptor. The connection stays in the queue, so the listener is ready again immediately.
            self._make_room()
            time.sleep(ACCEPT_PAUSE_S)
            return
        if len(self._handshakes) >= HANDSHAKES_MAX:
            self._make_room()
        try:
            host = plain_host(address[0])
            secured = self._members.begin(connection, host)
        except Exception as error:  # noqa: BLE001 - only this connection fails
            self._drop(connection, error)
            return
        self._handshakes[connection.fileno()] = _Handshake(connection, secured, host)
        self._poll.register(connection, select.POLLIN)

    def _make_room(self) -> None:
        """Close the oldest connection of the host that has most of them."""
        if self._handshakes:
            [(host, _)] = Counter(each.host for each in self._handshakes.values()).most_common(1)
            oldest = next(each for each in self._handshakes.values() if each.host == host)
            self._fail(oldest, ConnectionAbortedError("closed to make room for other connections"))
            self._close(oldest)

    def _continue(self, handshake: _Handshake) -> None:
        if handshake.failed:
            with suppress(BlockingIOError):
                if not _received(handshake.connection):
                    self._close(handshake)
            return
        try:
            if not handshake.secured.continue_handshake():
                return
        except OSError as error:
            self._fail(handshake, error)
            return
        self._forget(handshake)
        self._members.accept(handshake.secured, handshake.host, self._take)

    def _fail(self, handshake: _Handshake, error: OSError) -> None:
        """Report a failed handshake, and close the connection after the other side has read the reason."""
        if handshake.failed:
            self._close(handshake)
            return
        self._members.refuse(handshake.host, error)
        handshake.failed = True
        handshake.deadline = time.monotonic() + LINGER_S
        try:
            handshake.connection.shutdown(socket.SHUT_WR)
        except OSError:
            self._close(handshake)

    def _drop(self, connection: socket.socket, error: Exception) -> None:
        self._errors.report_now(error, "connection", structlog.get_logger().error)
        if self._handshakes.pop(connection.fileno(), None) is not None:
            self._poll.unregister(connection)
        connection.close()

    def _forget(self, handshake: _Handshake) -> None:
        self._poll.unregister(handshake.connection)
        del self._handshakes[handshake.connection.fileno()]

    def _close(self, handshake: _Handshake) -> None:
        if handshake.connection.fileno() >= 0:
            self._forget(handshake)
            handshake.connection.close()


def _received(connection: socket.socket) -> bytes:
    try:
        return connection.recv(HANDSHAKE_READ_BYTES)
    except BlockingIOError:
        raise
    except OSError:  # also a timeout or an unreachable host, which are no `ConnectionError`
        return b""


def plain_host(host: str) -> str:
    """Return the address of a connection without its interface, and IPv4 in its own form."""
    address = ip_address(host.partition("%")[0])
    return str(address.ipv4_mapped or address) if isinstance(address, IPv6Address) else str(address)

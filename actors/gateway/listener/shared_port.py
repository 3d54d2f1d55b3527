"""Accepts connections on a socket that all gateways of the node share, and gives each to the gateway with the fewest.

The kernel wakes all gateways, and the fastest accepts: it would get most connections of a client that opens several.
gRPC connections last long, so that gateway would do most of the work for a long time.
Invariant: an accepted connection is served here, or is in the inbox of another gateway.
"""

import asyncio
import socket
from collections.abc import Callable, Sized
from typing import Final

from actors.runtime.listening_sockets import SharedListener

ACCEPTS_PER_TURN_MAX: Final = 64
PAUSE_AFTER_ERROR_S: Final = 0.1
"""Without a free descriptor the socket stays readable, and the loop would do nothing else."""


class SharedPort:
    """One gateway's use of a shared listening socket."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        listener: SharedListener,
        gateway: int,
        protocol_factory: Callable[[], asyncio.Protocol],
        connections: Sized,
    ) -> None:
        """`connections` are those that this gateway serves on the socket."""
        self._loop = loop
        self._listener = listener
        self._gateway = gateway
        self._inbox = listener.inboxes[gateway][0]
        self._protocol_factory = protocol_factory
        self._connections = connections
        self._starting: set[asyncio.Task[None]] = set()
        self._is_closed = False
        self.update_count()
        loop.add_reader(self._inbox.fileno(), self._receive)
        self._resume()

    def update_count(self) -> None:
        """Show the other gateways how many connections this one has."""
        self._listener.connections[self._gateway] = len(self._connections) + len(self._starting)

    def close(self) -> None:
        """Take no more connections. Safe to call twice."""
        if not self._is_closed:
            self._is_closed = True
            self._loop.remove_reader(self._inbox.fileno())
            self._loop.remove_reader(self._listener.socket.fileno())
            self._listener.is_serving[self._gateway] = 0
            self._listener.socket.close()

    def _resume(self) -> None:
        if not self._is_closed:
            self._loop.add_reader(self._listener.socket.fileno(), self._accept)

    def _accept(self) -> None:
        for _ in range(ACCEPTS_PER_TURN_MAX):
            try:
                connection, _address = self._listener.socket.accept()
            except (BlockingIOError, ConnectionAbortedError):
                return
            except OSError:
                self._loop.remove_reader(self._listener.socket.fileno())
                self._loop.call_later(PAUSE_AFTER_ERROR_S, self._resume)
                return
            if self._pass_on(connection):
                connection.close()
            else:
                self._serve(connection)

    def _pass_on(self, connection: socket.socket) -> bool:
        """Send a connection to the serving gateway with the fewest; return False if it stays here."""
        listener, own = self._listener, self._gateway
        serving = [gateway for gateway, is_serving in enumerate(listener.is_serving) if is_serving]
        target = min(serving, key=lambda gateway: (listener.connections[gateway], gateway != own), default=own)
        if target == own:
            return False
        # Until the target counts it. So a gateway that is paused does not get all new connections.
        listener.connections[target] += 1
        try:
            socket.send_fds(listener.inboxes[target][1], [b"c"], [connection.fileno()])
        except OSError:
            return False  # its inbox is full
        return True

    def _receive(self) -> None:
        for _ in range(ACCEPTS_PER_TURN_MAX):
            try:
                _, descriptors, _, _ = socket.recv_fds(self._inbox, 1, 1)
            except BlockingIOError:
                return
            for descriptor in descriptors:  # none if this process has no free descriptor
                self._serve(socket.socket(fileno=descriptor))

    def _serve(self, connection: socket.socket) -> None:
        task = self._loop.create_task(self._connect(connection))
        self._starting.add(task)
        task.add_done_callback(self._on_started)
        self.update_count()

    async def _connect(self, connection: socket.socket) -> None:
        try:
            await self._loop.connect_accepted_socket(self._protocol_factory, connection)
        except OSError:
            connection.close()  # the client is gone

    def _on_started(self, task: asyncio.Task[None]) -> None:
        self._starting.discard(task)
        self.update_count()

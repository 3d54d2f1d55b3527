"""The interface of a connection of `PushSocket` and `PullSocket`: a socket, or one with TLS."""

from collections.abc import Callable
from typing import Protocol


class Connection(Protocol):
    """A connection whose methods do not block. `socket.socket` and `actors.tls.peer_tls_socket.TlsSocket` have them."""

    def fileno(self) -> int:
        """Return the descriptor; it becomes readable when data arrives."""
        ...

    def send(self, data: bytes | memoryview, /) -> int:
        """Return how many bytes were sent. After a `BlockingIOError`, call it again with the same data."""
        ...

    def recv_into(self, buffer: memoryview, /) -> int:
        """Read all data that has arrived, up to the size of `buffer`; return its size, 0 after the end."""
        ...

    def close(self) -> None:
        """Close the connection."""
        ...


Connect = Callable[[str], Connection]
"""Returns a new connection to an address, and blocks until then. Raises `OSError` if it fails."""

"""`TlsSocket`, a connection between members whose data is encrypted, without an event loop.

It has the interface `actors.links.connection_interface.Connection`. `actors.tls.client_port_handshake` does the
same for asyncio.
Invariant: all data that has arrived is decrypted and returned in one call, because epoll signals only the arrival.
"""

import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from actors.tls.certificate_names import Certificate

HANDSHAKE_READ_BYTES: Final = 16 * 1024
RECORD_BYTES_MAX: Final = 17 * 1024
"""More than the largest TLS record, part of which OpenSSL can have kept from earlier reads."""


class TlsSocket:
    """One connection. Call `continue_handshake` until it returns True, then send and receive.

    Args:
        connection: the connected socket.
        context: the TLS context.
        host: the name or address that the other side's certificate must cover; None: the other side has connected.
        on_error: called with an error after the handshake, such as the alert of a member that refuses our certificate.
    """

    def __init__(
        self,
        connection: socket.socket,
        context: ssl.SSLContext,
        host: str | None,
        on_error: Callable[[ssl.SSLError], None],
    ) -> None:
        connection.setblocking(False)
        self._connection = connection
        self._on_error = on_error
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._ssl = context.wrap_bio(self._incoming, self._outgoing, server_side=host is None, server_hostname=host)
        self._unsent = memoryview(b"")
        """Encrypted data that the socket has not accepted yet."""
        self._encrypted_bytes = 0
        """The size of the data that the last `send` has encrypted but not sent completely."""

    def fileno(self) -> int:
        return self._connection.fileno()

    def close(self) -> None:
        self._connection.close()

    # --- the handshake ----------------------------------------------------------------------------

    def continue_handshake(self) -> bool:
        """Process what has arrived, and return whether the handshake is done; if not, wait until more arrives.

        Raises:
            ssl.SSLError: one side refuses the other. The other side gets an alert with the reason.
            OSError: the connection is lost.
        """
        with suppress(BlockingIOError):
            data = self._connection.recv(HANDSHAKE_READ_BYTES)
            if not data:
                raise ConnectionResetError("the other side disconnected during the handshake")
            self._incoming.write(data)
        try:
            self._ssl.do_handshake()
        except ssl.SSLWantReadError:
            return False
        finally:
            self._flush()
        return True

    def certificate(self) -> Certificate | None:
        """Return the other side's certificate; None or empty if it has sent none, or if it was not verified."""
        return self._ssl.getpeercert()

    # --- data -------------------------------------------------------------------------------------

    def send(self, data: bytes | memoryview, /) -> int:
        """Encrypt and send data. After a `BlockingIOError`, call it again with the same data."""
        if not self._encrypted_bytes:
            self._encrypted_bytes = self._ssl.write(data)
        self._flush()
        sent, self._encrypted_bytes = self._encrypted_bytes, 0
        return sent

    def _flush(self) -> None:
        """Send the encrypted data.

        Raises:
            BlockingIOError: the socket does not accept all of it now.
        """
        while self._unsent or self._outgoing.pending:
            if not self._unsent:
                self._unsent = memoryview(self._outgoing.read())
            self._unsent = self._unsent[self._connection.send(self._unsent) :]

    def recv_into(self, buffer: memoryview, /) -> int:
        """Read and decrypt all data that has arrived; return its size, 0 after the end."""
        incoming, decrypted = self._incoming, 0
        try:
            size = self._connection.recv_into(buffer, len(buffer) - RECORD_BYTES_MAX)
            if not size:
                return 0
            incoming.write(buffer[:size])
        except BlockingIOError:
            if not incoming.pending:  # data can have arrived together with the end of the handshake
                raise
        try:
            while incoming.pending or self._ssl.pending():
                size = self._ssl.read(len(buffer) - decrypted, buffer[decrypted:])  # type: ignore[assignment]
                if not size:
                    return decrypted
                decrypted += size
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self._on_error(error)
            raise
        if self._outgoing.pending:
            with suppress(BlockingIOError):
                self._flush()  # OpenSSL's answer to a change of keys; the rest is sent before the next data
        if not decrypted:
            raise BlockingIOError("a TLS record is incomplete")
        return decrypted

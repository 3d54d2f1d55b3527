"""A client's certificate files, and plain connections with them for what is not an RPC."""

import socket
import ssl
import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from protocol.certificate import File, load_certificate

last_addresses: deque[tuple[str, int]] = deque(maxlen=32)
"""This end of the last connections of `exchange`. They are so short that the system has forgotten them when asked."""


@dataclass(frozen=True)
class TlsFiles:
    """PEM files. They are read for each connection, so a running client uses renewed certificates."""

    ca: File | None = None
    cert: File | None = None
    key: File | None = None

    def check(self) -> None:
        """Raise a `ValueError` that names the argument whose file is unusable."""
        if (self.cert is None) != (self.key is None):
            raise ValueError("cert and key belong together: give both or neither")
        for name, file in vars(self).items():
            try:
                if file is not None and b"-----BEGIN" not in Path(file).read_bytes():
                    raise ValueError(f"{name}: {file} is not a PEM file")
            except OSError as error:
                # Not the value, if it is the content of a key instead of its path.
                shown = "it must be the path of a file" if "\n" in str(file) else f"cannot read {file}"
                raise ValueError(f"{name}: {shown}: {error.strerror}") from None
        if self.ca or self.cert:
            self.context()

    def context(self) -> ssl.SSLContext:
        """Return a context that trusts `ca`, or without it the CAs of the system. Raise `ValueError` for bad files."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        try:
            context.load_verify_locations(self.ca) if self.ca else context.load_default_certs()
        except OSError:
            raise ValueError(f"ca: {self.ca} contains no certificate") from None
        if not self.cert:
            return context
        with suppress(OSError):
            load_certificate(context, self.cert, self.key)
            return context
        raise ValueError(f"key: {self.key} is not the unencrypted key of a certificate in {self.cert}")

    def exchange(self, url: str, request: bytes, timeout_s: float, bytes_max: int) -> bytes:
        """Send `request`, with TLS for https. Return what the server sends until it closes, at most `bytes_max`.

        Raises:
            OSError: the connection fails, or `TimeoutError` after `timeout_s`.
        """
        until = time.monotonic() + timeout_s
        parts = urlsplit(url)
        connection = socket.create_connection((parts.hostname, parts.port or 0), timeout_s)
        try:
            last_addresses.append(connection.getsockname()[:2])
            if parts.scheme == "https":
                connection = self.context().wrap_socket(connection, server_hostname=parts.hostname)
            connection.sendall(request)
            received = bytearray()
            while len(received) < bytes_max:
                if (left_s := until - time.monotonic()) <= 0:
                    raise TimeoutError
                connection.settimeout(left_s)
                if not (piece := connection.recv(min(bytes_max - len(received), 1 << 16))):
                    break
                received += piece
            return bytes(received)
        finally:
            connection.close()


def http_get(url: str, path: str) -> bytes:
    """Return a request for a page. It is HTTP/1.0, so the response has no chunks and ends with the connection."""
    return f"GET {path} HTTP/1.0\r\nHost: {urlsplit(url).netloc}\r\n\r\n".encode()

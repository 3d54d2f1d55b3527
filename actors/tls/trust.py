"""Finds the open connections whose CA is no longer trusted, because TLS checks a certificate only in the handshake.

Python does not tell which CA a handshake has relied on, and the issuer's name in a certificate proves nothing: whoever
has a CA's key can make an intermediate CA of any name. So when a CA is removed, a connection stays only if one of the
remaining CAs has signed its certificate directly. Others that are still valid connect again.

A file of CAs can say until when some of them are trusted, so that the end needs no process that rewrites the file.
"""

import math
import re
import secrets
import ssl
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from typing import Final

TRUST_CHECK_S: Final = 1.0
"""The interval at which a process with open connections looks for a removed CA."""

Cas = frozenset[bytes]
"""Certificates in DER."""
_END: Final = re.compile(rb"(?ms)^# The next CA is trusted until Unix time (\d{1,12}\.\d+)$.*?END CERTIFICATE-----\n?")


def end_line(unix_s: float) -> bytes:
    """Return the line of a PEM file that ends the trust in the next certificate; nothing for infinity."""
    return b"# The next CA is trusted until Unix time %.3f\n" % unix_s if unix_s < math.inf else b""


def ends_in(pem: bytes) -> list[float]:
    """Return the Unix times at which a PEM file trusts less than before."""
    return [float(line[1]) for line in _END.finditer(pem)]


def trusted_part(pem: bytes, unix_s: float) -> bytes:
    return _END.sub(lambda found: found[0] * (float(found[1]) > unix_s), pem)


@lru_cache(maxsize=8)
def cas_of(context: ssl.SSLContext) -> Cas:
    """Return what a context trusts.

    Python does not list trusted certificates that are no CA. Random bytes stand for them, which no other context has.
    """
    cas = context.get_ca_certs(binary_form=True)
    return frozenset(cas if context.cert_store_stats()["x509"] == len(cas) else [*cas, secrets.token_bytes()])


def is_still_trusted(certificate: bytes, before: Cas, now: Cas) -> bool:
    """Return whether a certificate in DER, which a handshake has verified with `before`, is valid with `now` too."""
    return before <= now or is_issued_by(certificate, now)


@lru_cache(maxsize=256)  # many connections have the same certificate
def is_issued_by(certificate: bytes, cas: Cas) -> bool:
    """Return whether one of the CAs has signed a certificate directly."""
    # Imported here, because `cryptography` is large.
    from cryptography import x509
    from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

    for ca in cas:
        with suppress(InvalidSignature, UnsupportedAlgorithm, TypeError, ValueError, x509.InvalidVersion):
            x509.load_der_x509_certificate(certificate).verify_directly_issued_by(x509.load_der_x509_certificate(ca))
            return True
    return False


class TrustedConnections[Connection]:
    """The open connections that have shown a certificate. Threads can share it.

    Args:
        current: returns the context for new connections.
    """

    def __init__(self, current: Callable[[], ssl.SSLContext]) -> None:
        self._current = current
        self._lock = threading.Lock()
        self._open: dict[Connection, tuple[bytes, Cas]] = {}
        self._checked: Cas | None = None
        """The CAs with which all connections are known to be valid."""

    def __len__(self) -> int:
        return len(self._open)

    def add(self, connection: Connection, handshake: ssl.SSLObject) -> bool:
        """Keep a connection after its handshake; return False if its CA was removed since the handshake began."""
        certificate, now = handshake.getpeercert(binary_form=True), cas_of(self._current())
        if certificate is None:
            return True
        if not is_still_trusted(certificate, cas_of(handshake.context), now):
            return False
        with self._lock:
            self._open[connection] = certificate, now
            if now != self._checked:
                self._checked = None
        return True

    def discard(self, connection: Connection) -> None:
        with self._lock:
            self._open.pop(connection, None)

    def take_distrusted(self) -> list[Connection]:
        """Return the connections that must be closed, and forget them."""
        now = cas_of(self._current())
        with self._lock:
            if now == self._checked:
                return []
            self._checked, entries = now, list(self._open.items())
        distrusted = [each for each, (shown, before) in entries if not is_still_trusted(shown, before, now)]
        for each in distrusted:
            self.discard(each)
        return distrusted

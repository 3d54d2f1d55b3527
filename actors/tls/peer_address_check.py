"""Checks whether the certificate of a connecting member names the address from which it connects."""

import socket
from collections.abc import Iterable
from contextlib import suppress

from actors.tls.certificate_names import Certificate, covers_host


def covers_address(certificate: Certificate, host: str) -> bool:
    """Return whether a certificate has the caller's address, or no names at all."""
    kinds = {kind for kind, _ in certificate.get("subjectAltName", ())}
    return kinds.isdisjoint(("DNS", "IP Address")) or covers_host(certificate, host)


def names_host(names: Iterable[str], host: str) -> bool:
    """Return whether one of the DNS names belongs to the address `host`. As in etcd, both directions are resolved."""
    names = [name.lower().rstrip(".") for name in names]
    if not names:
        return False
    with suppress(OSError, UnicodeError):
        found, aliases, _ = socket.gethostbyaddr(host)
        for own in (name.lower().rstrip(".") for name in (found, *aliases)):
            if any(own == name or (name.startswith("*.") and own.endswith(name[1:])) for name in names):
                return True
    for name in names:
        with suppress(OSError, UnicodeError):
            if any(place[4][0] == host for place in socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)):
                return True
    return False

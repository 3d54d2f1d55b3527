"""When the certificates and CAs of a node end: metrics, and a warning in the log `WARNING_DAYS` ahead."""

import asyncio
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import structlog

from actors.tls.certificates import CLIENT_SELF_SIGNED_DIR, certificate_files, is_self_signed
from config.node import NodeConfig
from protocol.documents.status import Certificate, MemberStatus
from protocol.files import exists

DAY_S: Final = 86_400
WARNING_DAYS: Final = 30
OVERDUE_LIFE_LEFT: Final = 1 / 6
AUTHORITIES_FILE: Final = "authorities.json"
ROTATING_FILE: Final = "rotating"
"""Exists beside `AUTHORITIES_FILE` between the two steps of a rotation, so that the gateway need not read the keys."""
DAMAGED_FILE: Final = "damaged"
"""The same while that file is damaged."""
UNRENEWED_FILE: Final = "unrenewed"
"""The same with the users whose folders are not renewed, separated by slashes."""


def renews_itself(cert_file: str) -> bool:
    """Return whether `actd init` or `actd join` has made a certificate, and the node can renew it."""
    return bool(cert_file) and exists(Path(cert_file).parent / AUTHORITIES_FILE)


class _File(NamedTuple):
    """A file with certificates."""

    listener: str
    use: str
    file: str


class _End(NamedTuple):
    """When a file becomes useless."""

    unix_s: float
    overdue_s: float
    """From this time on, a certificate that renews itself should have been replaced."""


def _read_end(file: _File) -> _End | None:
    """Return None if the file cannot be read; the code that uses it reports that."""
    # Imported here, because `cryptography` is large.
    from cryptography import x509

    from actors.tls.x509 import time_with_life_left

    try:
        found = x509.load_pem_x509_certificates(Path(file.file).read_bytes())
        # A replaced CA stays in its file for a while, and the other side may have a replacement for a part of a chain.
        certificate = max(found, key=lambda each: each.not_valid_after_utc) if file.use == "ca" else found[0]
        return _End(certificate.not_valid_after_utc.timestamp(), time_with_life_left(certificate, OVERDUE_LIFE_LEFT))
    except Exception:  # noqa: BLE001 - a damaged certificate fails with many types
        return None


class CertificateExpiry:
    """The ends of the files that a node is configured with, as they are on disk now."""

    def __init__(self, node: NodeConfig, data_dir: Path) -> None:
        clients, peers = node.client_transport_security, node.peer_transport_security
        server = data_dir / CLIENT_SELF_SIGNED_DIR / "cert.pem" if is_self_signed(clients) else clients.cert_file
        member, _ = certificate_files(peers, data_dir) or ("", "")
        files = (
            _File("tls", "certificate", str(server)),
            _File("tls", "ca", clients.trusted_ca_file),
            _File("peers", "certificate", str(member)),
            _File("peers", "certificate", peers.client_cert_file),
            _File("peers", "ca", peers.trusted_ca_file),
        )
        self._files = [each for each in dict.fromkeys(files) if each.file]
        self._cert_file = clients.cert_file
        """It decides whether the node has a keeper."""
        self._pki = Path(clients.cert_file).parent if renews_itself(clients.cert_file) else None

    def _ends(self) -> Iterator[tuple[_File, _End, bool]]:
        """Yield each file that can be read, its end, and whether it renews itself."""
        for file in self._files:
            if (end := _read_end(file)) is not None:
                yield file, end, file.use == "certificate" and all(map(renews_itself, (file.file, self._cert_file)))

    def measure(self, status: MemberStatus) -> None:
        ends = list(self._ends())
        status.certificates = tuple(
            Certificate(**file._asdict(), renews=renews, expiry_time=end.unix_s) for file, end, renews in ends
        )
        status.is_renewal_overdue = any(renews and time.time() > end.overdue_s for _, end, renews in ends)
        if self._pki:
            status.is_rotating = exists(self._pki / ROTATING_FILE)
            status.has_damaged_cas = exists(self._pki / DAMAGED_FILE)
            status.unrenewed_users = ()
            with suppress(OSError):
                status.unrenewed_users = tuple((self._pki / UNRENEWED_FILE).read_text(errors="replace").split("/"))

    def warn_daily(self, loop: asyncio.AbstractEventLoop) -> None:
        """Log the files that end soon, now and once a day."""
        loop.call_later(DAY_S, self.warn_daily, loop)
        for file, end, renews in self._ends():
            days_left = (end.unix_s - time.time()) / DAY_S
            if days_left < WARNING_DAYS and not renews:
                can_rotate = self._pki is not None and renews_itself(file.file)
                remedy = "run `actd rotate`" if can_rotate else "replace the file; no restart is needed"
                log = structlog.get_logger()
                log.warning("certificate_expires", file=file.file, days_left=round(days_left, 1), remedy=remedy)

"""Loads certificates, keys, trusted CAs and revocation lists.

Each function raises `ConfigError` with the name of a file that cannot be used.
"""

import math
import re
import ssl
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

from config.tls_and_curve_settings import PeerTlsConfig, TlsConfig
from protocol.errors import ConfigError

Loaded = TypeVar("Loaded")

_PEM_LIST: Final = re.compile(rb"-----BEGIN X509 CRL-----.*?(?:-----END X509 CRL-----|\Z)", re.DOTALL)


def load_certificate(context: ssl.SSLContext, cert_file: Path, key_file: Path) -> None:
    """Load the certificate that this node shows, and its key."""
    try:
        # Without a callback, OpenSSL asks for the password at the terminal.
        context.load_cert_chain(cert_file, key_file, password=lambda: b"")
    except (OSError, ValueError) as error:
        raise ConfigError(f"certificate {cert_file} with key {key_file}: {_describe_error(error)}") from error


def load_cas(context: ssl.SSLContext, config: TlsConfig, purpose: ssl.Purpose) -> None:
    """Load the CAs that are trusted to issue certificates of the other side."""
    # As in Go, every certificate in the file is trusted, also intermediate ones.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if config.trusted_ca_file:
        _load_file("trusted_ca_file", config.trusted_ca_file, context.load_verify_locations)
        for pem in own_namesakes(config) if isinstance(config, PeerTlsConfig) else ():
            context.load_verify_locations(cadata=pem)
    else:
        context.load_default_certs(purpose)


def own_namesakes(config: PeerTlsConfig) -> list[str]:
    """Return, as PEM, those certificates of a member that a trusted CA with the same subject has issued.

    OpenSSL takes them for self-signed, and so accepts them only if they are trusted themselves. Go accepts them.
    """
    # Imported here, because `cryptography` is large.
    from cryptography import x509
    from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
    from cryptography.hazmat.primitives.serialization import Encoding

    found = []
    for name in filter(None, (config.cert_file, config.client_cert_file)):
        with suppress(OSError, ValueError, x509.InvalidVersion):  # OpenSSL decides which files can be used
            own = x509.load_pem_x509_certificate(Path(name).read_bytes())
            cas = x509.load_pem_x509_certificates(Path(config.trusted_ca_file).read_bytes())
            for ca in cas if own.subject == own.issuer and own not in cas else ():
                with suppress(InvalidSignature, UnsupportedAlgorithm, TypeError, ValueError):
                    own.verify_directly_issued_by(ca)
                    found.append(own.public_bytes(Encoding.PEM).decode())
    return found


class RevocationLists(NamedTuple):
    """What the revocation lists of one file say together."""

    serials: frozenset[int]
    next_update_s: float
    """The Unix time at which the first list is past its date; infinite if none has a date."""


def load_revocation_lists(path: str) -> RevocationLists:
    """Return the lists in a file of PEM, or the one in a file of DER."""
    return _load_file("crl_file", path, _read_revocation_lists)


def _read_revocation_lists(path: str) -> RevocationLists:
    from cryptography import x509

    content = Path(path).read_bytes()
    try:
        lists = [*map(x509.load_pem_x509_crl, _PEM_LIST.findall(content))] or [x509.load_der_x509_crl(content)]
    except (ValueError, x509.InvalidVersion):
        raise ValueError("the file contains no revocation list") from None
    dates = [each.next_update_utc.timestamp() for each in lists if each.next_update_utc]
    serials = frozenset(entry.serial_number for each in lists for entry in each)
    return RevocationLists(serials, min(dates, default=math.inf))


def _load_file(key: str, path: str, load: Callable[[str], Loaded]) -> Loaded:
    try:
        return load(path)
    except (OSError, ValueError) as error:
        raise ConfigError(f"{key} {path}: {_describe_error(error)}") from error


def _describe_error(error: OSError | ValueError) -> str:
    """Return OpenSSL's or the system's reason why a file cannot be used."""
    if isinstance(error, ssl.SSLError):
        reason = (error.reason or "not usable").replace("_", " ").lower()
        return "not PEM" if reason == "pem lib" else reason
    return error.strerror if isinstance(error, OSError) and error.strerror else str(error)

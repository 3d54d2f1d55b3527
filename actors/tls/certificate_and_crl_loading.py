"""Loads certificates, keys, trusted CAs and revocation lists into an SSL context.

Each function raises `ConfigError` with the name of a file that cannot be used.
"""

import base64
import ssl
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from config.tls_and_curve_settings import TlsConfig
from protocol.errors import ConfigError

PEM_BEGIN: Final = b"-----BEGIN "


def load_certificate(context: ssl.SSLContext, cert_file: Path, key_file: Path) -> None:
    """Load the certificate that this node shows, and its key."""
    try:
        # Without a callback, OpenSSL asks for the password at the terminal.
        context.load_cert_chain(cert_file, key_file, password=lambda: b"")
    except (OSError, ValueError) as error:
        raise ConfigError(f"certificate {cert_file} with key {key_file}: {_describe_error(error)}") from error


def require_client_certificates(context: ssl.SSLContext, config: TlsConfig) -> None:
    """Require client certificates that a trusted CA has issued and not revoked."""
    context.verify_mode = ssl.CERT_REQUIRED
    load_cas(context, config, ssl.Purpose.CLIENT_AUTH)
    if not config.crl_file:
        return
    _load_file("crl_file", config.crl_file, partial(_load_revocation_lists, context))
    context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
    if not context.cert_store_stats()["crl"]:
        raise ConfigError(f"crl_file {config.crl_file}: the file contains no revocation list")


def load_cas(context: ssl.SSLContext, config: TlsConfig, purpose: ssl.Purpose) -> None:
    """Load the CAs that are trusted to issue certificates of the other side."""
    # As in Go, every certificate in the file is trusted, also intermediate ones.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if config.trusted_ca_file:
        _load_file("trusted_ca_file", config.trusted_ca_file, context.load_verify_locations)
    else:
        context.load_default_certs(purpose)


def _load_revocation_lists(context: ssl.SSLContext, path: str) -> None:
    """Load revocation lists in PEM, or one in DER, as etcd does. The ssl module reads only files in PEM."""
    content = Path(path).read_bytes()
    if PEM_BEGIN in content:
        context.load_verify_locations(path)
        return
    with tempfile.NamedTemporaryFile(suffix=".pem") as converted:
        converted.write(b"-----BEGIN X509 CRL-----\n" + base64.encodebytes(content) + b"-----END X509 CRL-----\n")
        converted.flush()
        context.load_verify_locations(converted.name)


def _load_file(key: str, path: str, load: Callable[[str], None]) -> None:
    try:
        load(path)
    except (OSError, ValueError) as error:
        raise ConfigError(f"{key} {path}: {_describe_error(error)}") from error


def _describe_error(error: OSError | ValueError) -> str:
    """Return OpenSSL's or the system's reason why a file cannot be used."""
    if isinstance(error, ssl.SSLError):
        reason = (error.reason or "not usable").replace("_", " ").lower()
        return "not PEM" if reason == "pem lib" else reason
    return error.strerror if isinstance(error, OSError) and error.strerror else str(error)

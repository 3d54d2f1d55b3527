"""TLS contexts: versions, certificates, trusted CAs, revocation lists and cipher suites.

`ServerTls` is for the client port, `actors.tls.peer_tls` for connections between members.
"""

import base64
import ssl
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from actors.runtime.actor_metrics import ActorMetrics
from actors.tls.certificate_names import (
    Certificate,
    check_names,
    common_name_of,
)
from actors.tls.certificate_reload import ReloadedContext
from config.cipher_suites import OPENSSL_SUITES
from config.tls_and_curve_settings import TlsConfig
from protocol.errors import ConfigError

PEM_BEGIN: Final = b"-----BEGIN "
APPLICATION_PROTOCOLS: Final = ("h2", "http/1.1")
_VERSIONS: Final = {
    "TLS1.2": ssl.TLSVersion.TLSv1_2,
    "TLS1.3": ssl.TLSVersion.TLSv1_3,
    "": ssl.TLSVersion.MAXIMUM_SUPPORTED,
}


def make_context(config: TlsConfig, cert_file: Path, key_file: Path) -> ssl.SSLContext:
    """Return a context for connections that this node accepts.

    Raises:
        ConfigError: a file cannot be read or used; the text contains its name.
    """
    context = _new_context(ssl.PROTOCOL_TLS_SERVER, config)
    context.set_alpn_protocols(list(APPLICATION_PROTOCOLS))
    _load_certificate(context, cert_file, key_file)
    if config.requires_client_certificates:
        _require_client_certificates(context, config)
    return context


def make_client_context(config: TlsConfig, certificate_files: tuple[Path, Path] | None) -> ssl.SSLContext:
    """Return a context for connections that this node opens, with the certificate and the key for the other side.

    As in etcd, `auto_tls` encrypts without authenticating the other side.

    Raises:
        ConfigError: see `make_context`.
    """
    context = _new_context(ssl.PROTOCOL_TLS_CLIENT, config)
    if certificate_files is not None:
        _load_certificate(context, *certificate_files)
    if config.cert_file or not config.auto_tls:
        _load_cas(context, config, ssl.Purpose.SERVER_AUTH)
    else:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context


def _new_context(protocol: int, config: TlsConfig) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = _VERSIONS[config.tls_min_version]
    context.maximum_version = _VERSIONS[config.tls_max_version]
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_COMPRESSION
    if config.cipher_suites:
        _choose_suites(context, config)
    return context


def _load_certificate(context: ssl.SSLContext, cert_file: Path, key_file: Path) -> None:
    try:
        # Without a callback, OpenSSL asks for the password at the terminal.
        context.load_cert_chain(cert_file, key_file, password=lambda: b"")
    except (OSError, ValueError) as error:
        raise ConfigError(f"certificate {cert_file} with key {key_file}: {_describe_error(error)}") from error


def _choose_suites(context: ssl.SSLContext, config: TlsConfig) -> None:
    names = [OPENSSL_SUITES[name] for name in config.cipher_suites if name in OPENSSL_SUITES]
    if names:
        context.set_ciphers(":".join(names))
    elif config.tls_max_version == "TLS1.2":
        raise ConfigError("cipher_suites has suites of TLS 1.3 only, and tls_max_version is TLS1.2")
    else:
        context.minimum_version = ssl.TLSVersion.TLSv1_3


def _require_client_certificates(context: ssl.SSLContext, config: TlsConfig) -> None:
    """Require client certificates that a trusted CA has issued and not revoked."""
    context.verify_mode = ssl.CERT_REQUIRED
    _load_cas(context, config, ssl.Purpose.CLIENT_AUTH)
    if not config.crl_file:
        return
    _load_file("crl_file", config.crl_file, partial(_load_revocation_lists, context))
    context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
    if not context.cert_store_stats()["crl"]:
        raise ConfigError(f"crl_file {config.crl_file}: the file contains no revocation list")


def _load_cas(context: ssl.SSLContext, config: TlsConfig, purpose: ssl.Purpose) -> None:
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


def reason_of(error: ssl.SSLError, other: str = "client") -> tuple[str, str]:
    """Return the label for the counter and the description for the log; `other` is the other side."""
    reason = error.reason or "UNKNOWN"
    if isinstance(error, ssl.SSLCertVerificationError):
        return "bad_certificate", error.verify_message
    label = "protocol"
    if reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
        label = "no_certificate"
    elif "ALERT" in reason:
        label = f"{other}_sent_alert"
    return label, reason.replace("_", " ").lower()


class ServerTls:
    """TLS of the client port of a running node.

    Args:
        config: the security settings in `cluster.toml`.
        cert_file: the certificate of this server, configured or self-signed.
        key_file: the private key.
        metrics: counts reloads.

    Raises:
        ConfigError: see `make_context`.
    """

    def __init__(self, config: TlsConfig, cert_file: Path, key_file: Path, metrics: ActorMetrics) -> None:
        self.config = config
        self.context = ReloadedContext(
            partial(make_context, config, cert_file, key_file),
            (str(cert_file), str(key_file), config.trusted_ca_file, config.crl_file),
            metrics.count,
            "tls",
        ).current
        """Returns the context for new connections."""

    def identify(self, certificate: Certificate | None) -> str:
        """Return the user name of a client; empty if certificates do not authenticate users.

        Args:
            certificate: the result of `SSLObject.getpeercert`; None or empty if the client has sent none.

        Raises:
            CertificateRefused: the names in the certificate are not allowed.
        """
        if not certificate:
            return ""
        check_names(self.config, certificate)
        return common_name_of(certificate) if self.config.client_cert_auth else ""

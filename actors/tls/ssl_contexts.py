"""The SSL contexts of a node: protocol versions, cipher suites and options.

`ServerTls` is for the client port, `actors.tls.peer_tls` for connections between members.
"""

import ssl
from functools import partial
from pathlib import Path
from typing import Final

from actors.runtime.actor_metrics import ActorMetrics
from actors.tls.certificate_and_crl_loading import load_cas, load_certificate
from actors.tls.certificate_names import (
    Certificate,
    check_names,
    common_name_of,
)
from actors.tls.certificate_reload import Reloaded
from actors.tls.revocations import Revocations
from config.cipher_suites import OPENSSL_SUITES
from config.tls_and_curve_settings import TlsConfig
from protocol.errors import ConfigError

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
    load_certificate(context, cert_file, key_file)
    if config.requires_client_certificates:
        context.verify_mode = ssl.CERT_REQUIRED
        load_cas(context, config, ssl.Purpose.CLIENT_AUTH)
    return context


def make_client_context(config: TlsConfig, certificate_files: tuple[Path, Path] | None) -> ssl.SSLContext:
    """Return a context for connections that this node opens, with the certificate and the key for the other side.

    The caller must check the host with `covers_host`, because OpenSSL refuses names that Go accepts, such as one with a
    final dot. As in etcd, `auto_tls` encrypts without authenticating the other side.

    Raises:
        ConfigError: see `make_context`.
    """
    context = _new_context(ssl.PROTOCOL_TLS_CLIENT, config)
    context.check_hostname = False
    if certificate_files is not None:
        load_certificate(context, *certificate_files)
    if config.cert_file or not config.auto_tls:
        load_cas(context, config, ssl.Purpose.SERVER_AUTH)
    else:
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


def _choose_suites(context: ssl.SSLContext, config: TlsConfig) -> None:
    names = [OPENSSL_SUITES[name] for name in config.cipher_suites if name in OPENSSL_SUITES]
    if names:
        context.set_ciphers(":".join(names))
    elif config.tls_max_version == "TLS1.2":
        raise ConfigError("cipher_suites has suites of TLS 1.3 only, and tls_max_version is TLS1.2")
    else:
        context.minimum_version = ssl.TLSVersion.TLSv1_3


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
        self.context = Reloaded(
            partial(make_context, config, cert_file, key_file),
            (str(cert_file), str(key_file), config.trusted_ca_file),
            metrics.count,
            "tls",
        ).current
        """Returns the context for new connections."""
        self._revocations = Revocations(config.crl_file, metrics, "tls")

    def identify(self, certificate: Certificate | None) -> str:
        """Return the user name of a client; empty if certificates do not authenticate users.

        Args:
            certificate: the result of `SSLObject.getpeercert`; None or empty if the client has sent none.

        Raises:
            CertificateRefused: the certificate is revoked, or its names are not allowed.
        """
        if not certificate:
            return ""
        self._revocations.check(certificate)
        check_names(self.config, certificate)
        return common_name_of(certificate) if self.config.client_cert_auth else ""

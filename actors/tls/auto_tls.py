"""The certificates of a node: the configured ones, or self-signed ones (`auto_tls`).

Self-signed certificates are in `<data_dir>/fixtures/client` and `<data_dir>/fixtures/peer`, as in etcd.
"""

from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import structlog

from actors.runtime.actor_metrics import ActorMetrics
from actors.tls.contexts_and_revocation_lists import ServerTls, make_client_context, make_context
from actors.tls.peer_tls import SELF_SIGNED_DIR as PEER_SELF_SIGNED_DIR
from actors.tls.peer_tls import client_certificate_files
from config.node_addresses_and_directories import NodeConfig
from config.tls_and_curve_settings import TlsConfig
from protocol.errors import ConfigError
from protocol.urls import Address

SELF_SIGNED_DIR: Final = Path("fixtures", "client")


def open_tls(node: NodeConfig, data_dir: Path, metrics: ActorMetrics) -> ServerTls | None:
    """Return the TLS settings for the client port of `node`; None if it uses plain text.

    Raises:
        ConfigError: a file cannot be used; the text contains its name.
    """
    config = node.client_transport_security
    if not config.enabled:
        return None
    if config.cert_file:
        return ServerTls(config, Path(config.cert_file), Path(config.key_file), metrics)
    cert_file, key_file = self_signed(data_dir / SELF_SIGNED_DIR, _hosts(node.client_listeners), config)
    return ServerTls(config, cert_file, key_file, metrics)


def make_client_certificate(node: NodeConfig, data_dir: Path) -> bytes:
    """Create the self-signed certificate of the client port; return nothing.

    Raises:
        ConfigError: the existing files cannot be used.
    """
    self_signed(data_dir / SELF_SIGNED_DIR, _hosts(node.client_listeners), node.client_transport_security)
    return b""


def make_peer_certificate(node: NodeConfig, data_dir: Path) -> bytes:
    """Create the self-signed certificate for connections between members; return nothing.

    Raises:
        ConfigError: the existing files cannot be used.
    """
    self_signed(data_dir / PEER_SELF_SIGNED_DIR, _hosts(node.peer_listeners), node.peer_transport_security)
    return b""


def is_self_signed(config: TlsConfig) -> bool:
    """Return whether `auto_tls` applies: a configured certificate takes precedence."""
    return config.auto_tls and not config.cert_file


def _hosts(listeners: Sequence[Address]) -> list[str]:
    return sorted({address.host for address in listeners if address.secure and not address.is_unix})


def check_tls(node: NodeConfig) -> None:
    """Check before the start of a node whether its configured certificate files can be used.

    Raises:
        ConfigError: they cannot be used; the text contains the names of node and file.
    """
    try:
        section, tls = "client_transport_security", node.client_transport_security
        if tls.cert_file:
            make_context(tls, Path(tls.cert_file), Path(tls.key_file))
        section, peer_tls = "peer_transport_security", node.peer_transport_security
        if peer_tls.cert_file:
            make_context(peer_tls, Path(peer_tls.cert_file), Path(peer_tls.key_file))
            make_client_context(peer_tls, client_certificate_files(peer_tls, Path()))
    except ConfigError as error:
        raise ConfigError(f"{node.name}: {section}: {error}") from error


def self_signed(directory: Path, hosts: Sequence[str], config: TlsConfig) -> tuple[Path, Path]:
    """Return certificate and key file of a self-signed pair. A valid existing pair is reused, as in etcd.

    Args:
        directory: where the pair is stored.
        hosts: the names or addresses in the certificate.
        config: contains the validity of a new certificate.

    Raises:
        ConfigError: the existing files cannot be used.
    """
    from actors.tls import x509_builder

    cert_file, key_file = directory / "cert.pem", directory / "key.pem"
    if cert_file.exists() and key_file.exists():
        try:
            old = x509_builder.load_pair(cert_file, key_file)
        except (OSError, ValueError) as error:
            raise ConfigError(f"{directory}: {error}; delete it to create a new certificate") from error
        if old.certificate.not_valid_after_utc > datetime.now(UTC):
            return cert_file, key_file
    directory.mkdir(parents=True, exist_ok=True, mode=0o700)
    days = 365 * config.self_signed_cert_validity_years
    x509_builder.write_pair(x509_builder.issue(None, "", hosts, days, server=True), cert_file, key_file)
    structlog.get_logger().info("tls_self_signed", certificate=str(cert_file), hosts=hosts, days=days)
    return cert_file, key_file

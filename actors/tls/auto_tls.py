"""The self-signed certificates of a node (`auto_tls`).

They are in `<data_dir>/fixtures/client` and `<data_dir>/fixtures/peer`, as in etcd.
"""

from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import structlog

from config.node_addresses_and_directories import NodeConfig
from config.tls_and_curve_settings import TlsConfig
from protocol.errors import ConfigError
from protocol.urls import Address

CLIENT_SELF_SIGNED_DIR: Final = Path("fixtures", "client")
PEER_SELF_SIGNED_DIR: Final = Path("fixtures", "peer")


def client_port_certificate(node: NodeConfig, data_dir: Path) -> tuple[Path, Path]:
    """Return the self-signed certificate and key file of the client port; see `self_signed`."""
    return self_signed(data_dir / CLIENT_SELF_SIGNED_DIR, _hosts(node.client_listeners), node.client_transport_security)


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

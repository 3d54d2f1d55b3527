"""Which certificate and key files a node uses for clients and for members, and their check before it starts."""

from pathlib import Path

from actors.runtime.actor_metrics import ActorMetrics
from actors.tls.auto_tls import PEER_SELF_SIGNED_DIR, client_port_certificate
from actors.tls.ssl_contexts import ServerTls, make_client_context, make_context
from config.node_addresses_and_directories import NodeConfig
from config.tls_and_curve_settings import PeerTlsConfig
from protocol.errors import ConfigError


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
    cert_file, key_file = client_port_certificate(node, data_dir)
    return ServerTls(config, cert_file, key_file, metrics)


def certificate_files(config: PeerTlsConfig, data_dir: Path) -> tuple[Path, Path] | None:
    """Return the files of this node's certificate for other members and its key; None if it has none."""
    if config.cert_file:
        return Path(config.cert_file), Path(config.key_file)
    if config.auto_tls:
        return data_dir / PEER_SELF_SIGNED_DIR / "cert.pem", data_dir / PEER_SELF_SIGNED_DIR / "key.pem"
    return None


def client_certificate_files(config: PeerTlsConfig, data_dir: Path) -> tuple[Path, Path] | None:
    """Return the files of the certificate and the key for connections that this node opens; None if it has none."""
    if config.client_cert_file:
        return Path(config.client_cert_file), Path(config.client_key_file)
    return certificate_files(config, data_dir)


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

"""Which certificate and key files a node uses for clients and for members, and their check before it starts.

With `auto_tls` they are self-signed, and in `<data_dir>/fixtures/client` and `<data_dir>/fixtures/peer`, as in etcd.
"""

import ssl
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import structlog

from actors.runtime.actor import ActorMetrics
from actors.tls.contexts import (
    WRONG_PURPOSE,
    ServerTls,
    load_revocation_lists,
    make_client_context,
    make_context,
    own_namesakes,
    reason_of,
)
from config.node import NodeConfig
from config.tls import PeerTlsConfig, TlsConfig
from protocol.errors import ConfigError
from protocol.files import exists
from protocol.urls import Address

CLIENT_SELF_SIGNED_DIR: Final = Path("fixtures", "client")
PEER_SELF_SIGNED_DIR: Final = Path("fixtures", "peer")

HANDSHAKE_ROUNDS_MAX: Final = 3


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
    from actors.tls import x509

    cert_file, key_file = directory / "cert.pem", directory / "key.pem"
    if exists(cert_file) and exists(key_file):
        try:
            old = x509.load_pair(cert_file, key_file)
        except (OSError, ValueError) as error:
            raise ConfigError(f"{directory}: {error}; delete it to create a new certificate") from error
        if old.certificate.not_valid_after_utc > datetime.now(UTC):
            return cert_file, key_file
    directory.mkdir(parents=True, exist_ok=True, mode=0o700)
    days = 365 * config.self_signed_cert_validity_years
    x509.write_pair(x509.issue(None, "", hosts, days, server=True), cert_file, key_file)
    structlog.get_logger().info("tls_self_signed", certificate=str(cert_file), hosts=hosts, days=days)
    return cert_file, key_file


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


def check_tls(node: NodeConfig, *, is_alone: bool) -> list[str]:
    """Check the configured certificate files before the start of a node; return warnings for the log.

    The node shakes hands with itself, so it finds whatever OpenSSL has against a certificate.

    Args:
        node: the node.
        is_alone: whether the cluster is founded with one member, which can run with any certificate for members.

    Raises:
        ConfigError: a file cannot be used, or every member would refuse it; the text has the names of node and file.
    """
    warnings = []
    for section, config in (
        ("client_transport_security", node.client_transport_security),
        ("peer_transport_security", node.peer_transport_security),
    ):
        try:
            if config.crl_file:
                load_revocation_lists(config.crl_file)
            if not config.cert_file:
                continue
            if isinstance(config, PeerTlsConfig):
                is_needed = not is_alone and any(address.secure for address in node.peer_listeners)
                problem = _problem_for_members(config, is_needed=is_needed)
            else:
                problem = _problem_for_clients(config)
        except ConfigError as error:
            raise ConfigError(f"{node.name}: {section}: {error}") from error
        if problem:
            warnings.append(f"{node.name}: {section}: {problem}")
    return warnings


def _problem_for_clients(config: TlsConfig) -> str | None:
    """Return why clients with OpenSSL would refuse the certificate, even if they trust its CA."""
    server = make_context(config, Path(config.cert_file), Path(config.key_file))
    server.verify_mode = ssl.CERT_NONE
    client = make_client_context(config.model_copy(update={"trusted_ca_file": config.cert_file}), None)
    error = _shake_hands(server, client)
    return None if error is None else f"clients may refuse {config.cert_file}: {reason_of(error)[1]}"


def _problem_for_members(config: PeerTlsConfig, *, is_needed: bool) -> str | None:
    """Return why a member with the same settings would refuse the certificates.

    Raises:
        ConfigError: the certificates are needed, and a member would refuse them whichever CAs it trusts.
    """
    server = make_context(config, Path(config.cert_file), Path(config.key_file))
    error = _shake_hands(server, make_client_context(config, client_certificate_files(config, Path())))
    files = " or ".join(filter(None, (config.cert_file, config.client_cert_file)))
    if error is not None:
        problem = f"other members refuse {files}: {reason_of(error)[1]}"
        if is_needed and isinstance(error, ssl.SSLCertVerificationError) and error.verify_code == WRONG_PURPOSE:
            raise ConfigError(problem)
        return problem
    if config.trusted_ca_file and own_namesakes(config):
        return (
            f"{files} has the subject of its CA, so only members with the very same certificate accept it; "
            "issue it again with a subject of its own"
        )
    return None


def _shake_hands(server: ssl.SSLContext, client: ssl.SSLContext) -> ssl.SSLError | None:
    """Do a handshake in memory; return its first error."""
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = client.wrap_bio(back, there), server.wrap_bio(there, back, server_side=True)
    for side in sides * HANDSHAKE_ROUNDS_MAX:
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            continue
        except ssl.SSLError as error:
            return error
    return None

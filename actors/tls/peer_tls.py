"""`PeerTls`: TLS of the connections that one process has with other members, with etcd's rules.

The side that connects checks that the certificate of the other side covers the host to which it connects. The side that
listens checks that the certificate covers the address of the caller, if it has alternative names. An address with the
scheme `tls` uses TLS, all others are plain text.

Invariant: the methods are called in the threads that connect and do handshakes, never in an actor's own thread.
"""

import select
import socket
import ssl
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import structlog

from actors.links.connection_interface import Connection
from actors.links.socket_options import connect
from actors.runtime.actor_metrics import ActorMetrics
from actors.runtime.internal_errors import InternalErrors
from actors.tls.certificate_choice import certificate_files, client_certificate_files
from actors.tls.certificate_names import Certificate, CertificateRefused, check_names, covers_host
from actors.tls.certificate_reload import Reloaded
from actors.tls.handshake_failures import describe_failure
from actors.tls.peer_address_check import covers_address, names_host
from actors.tls.peer_handshake_thread import HANDSHAKE_S_MAX, HandshakeThread
from actors.tls.peer_tls_socket import TlsSocket
from actors.tls.revocations import Revocations
from actors.tls.ssl_contexts import make_client_context, make_context
from config.tls_and_curve_settings import PeerTlsConfig
from protocol.errors import ConfigError

LOG_INTERVAL_S: Final = 5.0
HOSTS_LOGGED_MAX: Final = 1000


class PeerTls:
    """Encrypts connections to and from other members.

    Args:
        config: the settings of this node.
        data_dir: the data directory, which contains the certificate of `auto_tls`.
        metrics: counts failed handshakes and reloads.
        source_ip: the local address of connections that this node opens; None: the kernel chooses it.
    """

    def __init__(
        self, config: PeerTlsConfig, data_dir: Path, metrics: ActorMetrics, source_ip: str | None = None
    ) -> None:
        self.source_ip = source_ip
        self._config = config
        self._metrics = metrics
        self._data_dir = data_dir
        self._client_context: Reloaded[ssl.SSLContext] | None = None
        self._server_context: Reloaded[ssl.SSLContext] | None = None
        self._revocations: Revocations | None = None
        self._creating = threading.Lock()
        """For `_client_context`, which is created for the first connection."""
        self._lock = threading.Lock()
        """For the counters and the times of log lines."""
        self._log = structlog.get_logger().bind(listener="peers")
        self._logged_at: dict[str, float] = {}

    # --- connections that this node opens -----------------------------------------------------------

    def connect(self, address: str) -> Connection:
        """Return a new connection to `address`, `tls://host:port` or `tcp://host:port`. This blocks.

        Raises:
            OSError: the connection or the handshake fails. A failed handshake is logged.
        """
        return self.secure(connect(address, self.source_ip), address)

    def secure(self, connection: socket.socket, address: str) -> Connection:
        """Do the part of `connect` that follows the TCP connection: the handshake, if `address` is `tls://`."""
        if not address.startswith("tls://"):
            return connection
        host = address.removeprefix("tls://").rpartition(":")[0].strip("[]").rstrip(".")
        try:
            secured = TlsSocket(connection, self._context_to_connect(), host, partial(self._report, "out", address))
            _finish_handshake(secured)
            certificate = secured.certificate()
            if certificate:
                if not covers_host(certificate, host):
                    raise CertificateRefused(f"{host} is not an alternative name in the certificate", "bad_certificate")
                check_names(self._config, certificate)
        except (OSError, CertificateRefused, ConfigError, ValueError) as error:
            connection.close()
            self._report("out", address, error)
            raise ConnectionAbortedError(str(error)) from error
        return secured

    def _context_to_connect(self) -> ssl.SSLContext:
        config = self._config
        with self._creating:
            if self._client_context is None:
                own = client_certificate_files(config, self._data_dir)
                files = (*map(str, own or ()), config.trusted_ca_file)
                make = partial(make_client_context, config, own)
                self._client_context = Reloaded(make, files, self._count, "peers")
        return self._client_context.current()

    # --- connections that this node accepts ---------------------------------------------------------

    def accept_from(self, listener: socket.socket, take: Callable[[Connection], None]) -> Callable[[], None]:
        """Pass each connection of `listener` to `take` after its handshake. Return the function that ends this.

        Raises:
            ConfigError: a certificate file cannot be used.
        """
        config = self._config
        own = certificate_files(config, self._data_dir)
        assert own is not None, "the configuration requires a certificate for https"
        files = (*map(str, own), config.trusted_ca_file)
        self._revocations = Revocations(config.crl_file, self._metrics, "peers")
        make = partial(make_context, config, *own)
        self._server_context = Reloaded(make, files, self._count, "peers")
        return HandshakeThread(listener, self, take, InternalErrors(self._metrics)).close

    def begin(self, connection: socket.socket, host: str) -> TlsSocket:
        assert self._server_context is not None, "the listener has a context"
        return TlsSocket(connection, self._server_context.current(), None, partial(self._report, "in", host))

    def accept(self, connection: TlsSocket, host: str, take: Callable[[Connection], None]) -> None:
        """Pass a connection to `take` if the names in its certificate are allowed; otherwise close it."""
        try:
            certificate = connection.certificate()
            if certificate:
                assert self._revocations is not None, "the listener has revocation lists"
                self._revocations.check(certificate)
                check_names(self._config, certificate)
            is_certain = not certificate or self._config.skip_client_san_verification
            is_certain = is_certain or covers_address(certificate or {}, host)
        except (CertificateRefused, ValueError) as error:  # Python cannot decode all names
            self._refuse_names(connection, host, error)
            return
        if is_certain:
            take(connection)
            return
        # Names must be resolved, which can take seconds. Only holders of a valid certificate get here.
        check = partial(self._accept_if_resolved, connection, certificate or {}, host, take)
        threading.Thread(target=check, name="peer name check", daemon=True).start()

    def _accept_if_resolved(
        self, connection: TlsSocket, certificate: Certificate, host: str, take: Callable[[Connection], None]
    ) -> None:
        names = [name for kind, name in certificate["subjectAltName"] if kind == "DNS"]
        if names_host(names, host):
            take(connection)
        else:
            reason = f"{host} is not an address in the certificate, and none of {', '.join(names) or 'no names'}"
            self._refuse_names(connection, host, CertificateRefused(reason))

    def _refuse_names(self, connection: TlsSocket, host: str, error: Exception) -> None:
        connection.close()
        self._report("in", host, error)

    def refuse(self, host: str, error: OSError) -> None:
        self._report("in", host, error)

    # --- failures -----------------------------------------------------------------------------------

    def _count(self, key: str) -> None:
        with self._lock:
            self._metrics.count(key)

    def _report(self, direction: str, other: str, error: Exception) -> None:
        """Count a failure, and log it at most once per `LOG_INTERVAL_S` for each other side."""
        reason, detail = describe_failure(error)
        now = time.monotonic()
        self._count(f'actd_peer_tls_failures_total{{direction="{direction}",reason="{reason}"}}')
        with self._lock:
            if now - self._logged_at.get(direction + other, -LOG_INTERVAL_S) < LOG_INTERVAL_S:
                return
            if len(self._logged_at) >= HOSTS_LOGGED_MAX:
                self._logged_at.clear()
            self._logged_at[direction + other] = now
        event = "peer_tls_refused" if direction == "in" else "peer_tls_failed"
        self._log.warning(event, peer=other, reason=reason, detail=detail)


def _finish_handshake(secured: TlsSocket) -> None:
    """Do the whole handshake of a connection that this node has opened."""
    until = time.monotonic() + HANDSHAKE_S_MAX
    poll = select.poll()
    poll.register(secured, select.POLLIN)
    while not secured.continue_handshake():
        if not poll.poll(max(0.0, until - time.monotonic()) * 1000):
            raise TimeoutError("the handshake took too long")

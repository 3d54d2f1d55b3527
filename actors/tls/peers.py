"""TLS of the connections that one process has with other members, with etcd's rules and without an event loop.

The side that connects checks that the certificate of the other side covers the host to which it connects. The side that
listens checks that the certificate covers the address of the caller, if it has alternative names. An address with the
scheme `tls` uses TLS, all others are plain text.

A handshake takes up to 13 ms of CPU time, and everybody who reaches the port can begin one. In `HandshakeThread` it
delays neither raft's heartbeats nor its timers, because OpenSSL computes without Python's lock.

Invariants:
- The methods of `PeerTls` are called in the threads that connect and do handshakes, never in an actor's own thread.
- One handshake computes at a time. At most `HANDSHAKES_MAX` are in progress, each for at most `HANDSHAKE_S_MAX`, and a
  host with many connections makes room for others by losing its own oldest one.
- `TlsSocket` decrypts and returns all data that has arrived in one call, because epoll signals only the arrival.
- A connection ends within `TRUST_CHECK_S` after its CA has left `trusted_ca_file`.
"""

import os
import select
import socket
import ssl
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from ipaddress import IPv6Address, ip_address
from pathlib import Path
from typing import Final, Protocol

import structlog

from actors.links.pull import ACCEPT_PAUSE_S
from actors.links.sockets import Connection, connect
from actors.links.zmtp import CALLER_REFUSES
from actors.runtime.actor import ActorMetrics
from actors.runtime.internal_errors import InternalErrors
from actors.tls.certificates import certificate_files, client_certificate_files
from actors.tls.contexts import (
    Certificate,
    CertificateRefused,
    Reloaded,
    Revocations,
    check_names,
    covers_host,
    describe_failure,
    make_client_context,
    make_context,
)
from actors.tls.expiry import renews_itself
from actors.tls.trust import TRUST_CHECK_S, TrustedConnections, cas_of, is_issued_by
from config.tls import PeerTlsConfig
from protocol.errors import ConfigError

HANDSHAKE_READ_BYTES: Final = 16 * 1024
RECORD_BYTES_MAX: Final = 17 * 1024
"""More than the largest TLS record, part of which OpenSSL can have kept from earlier reads."""

HANDSHAKES_MAX: Final = 64
HANDSHAKE_S_MAX: Final = 5.0
STALLED_S: Final = 1.0
LINGER_S: Final = 1.0
"""How long a refused member may take to read the reason. An immediate close can delete it."""


MEMBER_PROTOCOL: Final = "actd-member"
"""What members of `actd init` offer in a handshake (ALPN). It tells them from a health check, and proves nothing."""
UNKNOWN_CA_ALERT: Final = "TLSV1_ALERT_UNKNOWN_CA"
UNKNOWN_ISSUER_CODES: Final = (2, 19, 20, 21)
"""OpenSSL's results for a chain that leads to no trusted CA."""
OTHER_CLUSTER: Final = (
    "a member of a cluster with other CAs has this address for one of its members. If this node was founded anew by "
    "mistake, mount its directory, or `actd join` that cluster; otherwise stop that member"
)
LOG_INTERVAL_S: Final = 5.0
HOSTS_LOGGED_MAX: Final = 1000


class TlsSocket:
    """One connection. Call `continue_handshake` until it returns True, then send and receive.

    Args:
        connection: the connected socket.
        context: the TLS context.
        host: the name or address that the other side's certificate must cover; None: the other side has connected.
        on_error: called with an error after the handshake, such as the alert of a member that refuses our certificate.
    """

    def __init__(
        self,
        connection: socket.socket,
        context: ssl.SSLContext,
        host: str | None,
        on_error: Callable[[TlsSocket, ssl.SSLError], None],
    ) -> None:
        connection.setblocking(False)
        self._connection = connection
        self._on_error = on_error
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._ssl = context.wrap_bio(self._incoming, self._outgoing, server_side=host is None, server_hostname=host)
        self._shown: bytes | None = None
        self._unsent = memoryview(b"")
        """Encrypted data that the socket has not accepted yet."""
        self._encrypted_bytes = 0
        """The size of the data that the last `send` has encrypted but not sent completely."""
        self._trusted: TrustedConnections[TlsSocket] | None = None
        self._closing = threading.Lock()
        """Keeps `shut_down` from using a descriptor that `close` has given to another connection."""

    def fileno(self) -> int:
        return self._connection.fileno()

    def close(self) -> None:
        if self._trusted is not None:
            self._trusted.discard(self)
        with self._closing:
            self._connection.close()

    def shut_down(self) -> None:
        """End the connection from another thread. Its owner reads the end, and closes it."""
        with self._closing, suppress(OSError):
            self._connection.shutdown(socket.SHUT_RDWR)

    # --- the handshake ----------------------------------------------------------------------------

    def continue_handshake(self) -> bool:
        """Process what has arrived, and return whether the handshake is done; if not, wait until more arrives.

        Raises:
            ssl.SSLError: one side refuses the other. The other side gets an alert with the reason.
            OSError: the connection is lost.
        """
        with suppress(BlockingIOError):
            data = self._connection.recv(HANDSHAKE_READ_BYTES)
            if not data:
                raise ConnectionResetError("the other side disconnected during the handshake")
            self._incoming.write(data)
        try:
            self._ssl.do_handshake()
        except ssl.SSLWantReadError:
            return False
        finally:
            self._flush()
        self._shown = self._ssl.getpeercert(binary_form=True)  # after an alert, Python no longer tells it
        return True

    def has_intermediate_ca(self) -> bool:
        """Return whether the other side's verified certificate is not directly of a CA that this side trusts."""
        return self._shown is not None and not is_issued_by(self._shown, cas_of(self._ssl.context))

    def certificate(self) -> Certificate | None:
        """Return the other side's certificate; None or empty if it has sent none, or if it was not verified."""
        return self._ssl.getpeercert()

    def is_of_other_cluster(self, error: OSError) -> bool:
        """Return whether a handshake has failed because the caller is a member, and one side lacks the other's CA."""
        is_unknown = getattr(error, "reason", "") == UNKNOWN_CA_ALERT
        is_unknown |= getattr(error, "verify_code", 0) in UNKNOWN_ISSUER_CODES
        return is_unknown and self._ssl.selected_alpn_protocol() == MEMBER_PROTOCOL

    def register(self, trusted: TrustedConnections[TlsSocket]) -> None:
        """Be in `trusted` until `close`. Raise `CertificateRefused` if the CA was removed during the handshake."""
        self._trusted = trusted
        if not trusted.add(self, self._ssl):
            raise CertificateRefused("its CA was removed during the handshake", "bad_certificate")

    # --- data -------------------------------------------------------------------------------------

    def send(self, data: bytes | memoryview, /) -> int:
        """Encrypt and send data. After a `BlockingIOError`, call it again with the same data."""
        if not self._encrypted_bytes:
            self._encrypted_bytes = self._ssl.write(data)
        self._flush()
        sent, self._encrypted_bytes = self._encrypted_bytes, 0
        return sent

    def _flush(self) -> None:
        """Send the encrypted data.

        Raises:
            BlockingIOError: the socket does not accept all of it now.
        """
        while self._unsent or self._outgoing.pending:
            if not self._unsent:
                self._unsent = memoryview(self._outgoing.read())
            self._unsent = self._unsent[self._connection.send(self._unsent) :]

    def recv_into(self, buffer: memoryview, /) -> int:
        """Read and decrypt all data that has arrived; return its size, 0 after the end."""
        incoming, decrypted = self._incoming, 0
        try:
            size = self._connection.recv_into(buffer, len(buffer) - RECORD_BYTES_MAX)
            if not size:
                return 0
            incoming.write(buffer[:size])
        except BlockingIOError:
            if not incoming.pending:  # data can have arrived together with the end of the handshake
                raise
        try:
            while incoming.pending or self._ssl.pending():
                size = self._ssl.read(len(buffer) - decrypted, buffer[decrypted:])  # type: ignore[assignment]
                if not size:
                    return decrypted
                decrypted += size
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self._on_error(self, error)
            raise
        if self._outgoing.pending:
            with suppress(BlockingIOError):
                self._flush()  # OpenSSL's answer to a change of keys; the rest is sent before the next data
        if not decrypted:
            raise BlockingIOError("a TLS record is incomplete")
        return decrypted


class MemberCheck(Protocol):
    """What the thread needs to know about TLS between members."""

    def begin(self, connection: socket.socket, host: str) -> TlsSocket:
        """Return the TLS side of an accepted connection."""
        ...

    def accept(self, connection: TlsSocket, host: str, take: Callable[[Connection], None]) -> None:
        """Pass a connection to `take` after its handshake, or close it."""
        ...

    def refuse(self, connection: TlsSocket, host: str, error: OSError) -> None:
        """Count and log a failed handshake."""
        ...


class _Handshake:
    """One accepted connection before the end of its handshake."""

    def __init__(self, connection: socket.socket, secured: TlsSocket, host: str) -> None:
        self.connection = connection
        self.secured = secured
        self.host = host
        self.deadline = time.monotonic() + HANDSHAKE_S_MAX
        self.failed = False


class HandshakeThread:
    """Accepts the connections of one listener until `close`.

    Args:
        listener: the listening socket; `close` closes it.
        members: how connections are encrypted and checked.
        take: called with each accepted connection, in this or another thread.
        errors: only this thread uses it.
    """

    def __init__(
        self, listener: socket.socket, members: MemberCheck, take: Callable[[Connection], None], errors: InternalErrors
    ) -> None:
        self._errors = errors
        self._listener = listener
        self._members = members
        self._take = take
        self._handshakes: dict[int, _Handshake] = {}
        self._poll = select.poll()
        self._stop = os.eventfd(0, os.EFD_CLOEXEC)
        self._poll.register(self._stop, select.POLLIN)
        self._poll.register(listener, select.POLLIN)
        self._thread = threading.Thread(target=self._run, name="peer handshakes", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """End the thread and close the listener and unfinished connections."""
        os.eventfd_write(self._stop, 1)
        self._thread.join()
        os.close(self._stop)

    def has_stalled(self) -> bool:
        """Return whether a handshake takes much longer than one does, as on a path that drops large packets."""
        limit = time.monotonic() + HANDSHAKE_S_MAX - STALLED_S
        return any(not each.failed and each.deadline < limit for each in self._handshakes.copy().values())

    def _run(self) -> None:
        """Serve until `close`. An error ends the process, which is then restarted: no member could connect."""
        try:
            while self._serve():
                pass
        except BaseException:  # noqa: BLE001 - no other thread sees the error
            structlog.get_logger().exception("peer_handshakes_failed")
            os._exit(1)
        self._listener.close()
        for handshake in self._handshakes.values():
            handshake.connection.close()
        self._handshakes.clear()

    def _serve(self) -> bool:
        """Serve the connections that are ready; return False after `close`."""
        deadlines = [handshake.deadline for handshake in self._handshakes.values()]
        timeout_ms = max(0.0, min(deadlines) - time.monotonic()) * 1000 + 1 if deadlines else None
        for descriptor, _ in self._poll.poll(timeout_ms):
            if descriptor == self._stop:
                return False
            if descriptor == self._listener.fileno():
                self._accept()
            elif descriptor in self._handshakes:  # `_accept` can have closed it
                handshake = self._handshakes[descriptor]
                try:
                    self._continue(handshake)
                except Exception as error:  # noqa: BLE001 - only this connection fails
                    self._drop(handshake.connection, error)
        now = time.monotonic()
        for handshake in [each for each in self._handshakes.values() if each.deadline <= now]:
            self._fail(handshake, TimeoutError("the handshake took too long"))
        return True

    def _accept(self) -> None:
        try:
            connection, address = self._listener.accept()
        except BlockingIOError, ConnectionError:
            return  # the connection was closed already
        except OSError:
            # No free descriptor. The connection stays in the queue, so the listener is ready again immediately.
            self._make_room()
            time.sleep(ACCEPT_PAUSE_S)
            return
        if len(self._handshakes) >= HANDSHAKES_MAX:
            self._make_room()
        try:
            host = plain_host(address[0])
            secured = self._members.begin(connection, host)
        except Exception as error:  # noqa: BLE001 - only this connection fails
            self._drop(connection, error)
            return
        self._handshakes[connection.fileno()] = _Handshake(connection, secured, host)
        self._poll.register(connection, select.POLLIN)

    def _make_room(self) -> None:
        """Close the oldest connection of the host that has most of them."""
        if self._handshakes:
            [(host, _)] = Counter(each.host for each in self._handshakes.values()).most_common(1)
            oldest = next(each for each in self._handshakes.values() if each.host == host)
            self._fail(oldest, ConnectionAbortedError("closed to make room for other connections"))
            self._close(oldest)

    def _continue(self, handshake: _Handshake) -> None:
        if handshake.failed:
            with suppress(BlockingIOError):
                if not _received(handshake.connection):
                    self._close(handshake)
            return
        try:
            if not handshake.secured.continue_handshake():
                return
        except OSError as error:
            self._fail(handshake, error)
            return
        self._forget(handshake)
        self._members.accept(handshake.secured, handshake.host, self._take)

    def _fail(self, handshake: _Handshake, error: OSError) -> None:
        """Report a failed handshake, and close the connection after the other side has read the reason."""
        if handshake.failed:
            self._close(handshake)
            return
        self._members.refuse(handshake.secured, handshake.host, error)
        handshake.failed = True
        handshake.deadline = time.monotonic() + LINGER_S
        try:
            handshake.connection.shutdown(socket.SHUT_WR)
        except OSError:
            self._close(handshake)

    def _drop(self, connection: socket.socket, error: Exception) -> None:
        self._errors.report_now(error, "connection", structlog.get_logger().error)
        if self._handshakes.pop(connection.fileno(), None) is not None:
            self._poll.unregister(connection)
        connection.close()

    def _forget(self, handshake: _Handshake) -> None:
        self._poll.unregister(handshake.connection)
        del self._handshakes[handshake.connection.fileno()]

    def _close(self, handshake: _Handshake) -> None:
        if handshake.connection.fileno() >= 0:
            self._forget(handshake)
            handshake.connection.close()


def _received(connection: socket.socket) -> bytes:
    try:
        return connection.recv(HANDSHAKE_READ_BYTES)
    except BlockingIOError:
        raise
    except OSError:  # also a timeout or an unreachable host, which are no `ConnectionError`
        return b""


def plain_host(host: str) -> str:
    """Return the address of a connection without its interface, and IPv4 in its own form."""
    address = ip_address(host.partition("%")[0])
    return str(address.ipv4_mapped or address) if isinstance(address, IPv6Address) else str(address)


def covers_address(certificate: Certificate, host: str) -> bool:
    """Return whether a certificate has the caller's address, or no names at all."""
    kinds = {kind for kind, _ in certificate.get("subjectAltName", ())}
    return kinds.isdisjoint(("DNS", "IP Address")) or covers_host(certificate, host)


def names_host(names: Iterable[str], host: str) -> bool:
    """Return whether one of the DNS names belongs to the address `host`. As in etcd, both directions are resolved."""
    names = [name.lower().rstrip(".") for name in names]
    if not names:
        return False
    with suppress(OSError, UnicodeError):
        found, aliases, _ = socket.gethostbyaddr(host)
        for own in (name.lower().rstrip(".") for name in (found, *aliases)):
            if any(own == name or (name.startswith("*.") and own.endswith(name[1:])) for name in names):
                return True
    for name in names:
        with suppress(OSError, UnicodeError):
            if any(place[4][0] == host for place in socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)):
                return True
    return False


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
        self._has_refused = False
        self._listeners: list[HandshakeThread] = []
        self._config = config
        self._needs_tls = renews_itself(config.cert_file)
        """Or a thief's member would go on getting the log after a rotation. Other clusters can be changing to TLS."""
        self._metrics = metrics
        self._data_dir = data_dir
        self._client_context: Reloaded[ssl.SSLContext] | None = None
        self._server_context: Reloaded[ssl.SSLContext] | None = None
        self._revocations: Revocations | None = None
        self._creating = threading.Lock()
        """For `_client_context`, which is created for the first connection."""
        self._lock = threading.Lock()
        """For the counters, the times of log lines, and `_is_checking`."""
        self._log = structlog.get_logger().bind(listener="peers")
        self._logged_at: dict[str, float] = {}
        self._opened: TrustedConnections[TlsSocket] = TrustedConnections(self._context_to_connect)
        self._accepted: TrustedConnections[TlsSocket] = TrustedConnections(self._context_to_accept)
        self._is_checking = False
        """Whether the thread of `_check_trust` runs."""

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
            if self._needs_tls:
                connection.close()
                self._report("out", address, ConfigError("a cluster of `actd init` has no member at an http:// URL"))
                raise ConnectionAbortedError(address)
            return connection
        host = address.removeprefix("tls://").rpartition(":")[0].strip("[]").rstrip(".")
        secured = None
        try:
            secured = TlsSocket(connection, self._context_to_connect(), host, partial(self._on_alert, address))
            _finish_handshake(secured)
            certificate = secured.certificate()
            if certificate:
                if not covers_host(certificate, host):
                    raise CertificateRefused(f"{host} is not an alternative name in the certificate", "bad_certificate")
                check_names(self._config, certificate)
                self._register(secured, self._opened)
        except (OSError, CertificateRefused, ConfigError, ValueError) as error:
            if isinstance(error, CertificateRefused) and secured is not None:
                _tell_refusal(secured, connection)
            connection.close()
            self._report("out", address, error)
            raise ConnectionAbortedError(str(error)) from error
        return secured

    def _on_alert(self, address: str, connection: TlsSocket, error: ssl.SSLError) -> None:
        """A refusal alone can be a wrong file there. With a successor of our CA, it shows a rotation."""
        if self._needs_tls and error.reason == UNKNOWN_CA_ALERT and connection.has_intermediate_ca():
            self._metrics.status.distrusted_time = time.time()
        self._report("out", address, error)

    def _context_to_connect(self) -> ssl.SSLContext:
        config = self._config
        with self._creating:
            if self._client_context is None:
                own = client_certificate_files(config, self._data_dir)
                files = (*map(str, own or ()), config.trusted_ca_file)
                make = partial(self._as_member, partial(make_client_context, config, own))
                self._client_context = Reloaded(make, files, self._count, "peers")
        return self._client_context.current()

    def _as_member(self, make: Callable[[float], ssl.SSLContext], unix_s: float = 0) -> ssl.SSLContext:
        context = make(unix_s)
        if self._needs_tls:  # other clusters can have a proxy that refuses an unknown protocol
            context.set_alpn_protocols([MEMBER_PROTOCOL])
        return context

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
        self._metrics.status.other_cluster_time = 0
        make = partial(self._as_member, partial(make_context, config, *own))
        self._server_context = Reloaded(make, files, self._count, "peers")
        self._listeners.append(HandshakeThread(listener, self, take, InternalErrors(self._metrics)))
        return self._listeners[-1].close

    @property
    def has_failed_caller(self) -> bool:
        """Whether a caller's handshake has failed, or hangs. A check of the port closes at once, and does not count."""
        return self._has_refused or any(each.has_stalled() for each in self._listeners)

    def _context_to_accept(self) -> ssl.SSLContext:
        assert self._server_context is not None, "the listener has a context"
        return self._server_context.current()

    def begin(self, connection: socket.socket, host: str) -> TlsSocket:
        return TlsSocket(connection, self._context_to_accept(), None, lambda _, error: self._report("in", host, error))

    def accept(self, connection: TlsSocket, host: str, take: Callable[[Connection], None]) -> None:
        """Pass a connection to `take` if the names in its certificate are allowed; otherwise close it."""
        try:
            certificate = connection.certificate()
            if certificate:
                assert self._revocations is not None, "the listener has revocation lists"
                self._revocations.check(certificate)
                check_names(self._config, certificate)
                self._register(connection, self._accepted)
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
        self._has_refused = True
        self._report("in", host, error)

    def refuse(self, connection: TlsSocket, host: str, error: OSError) -> None:
        """A call of another cluster stops no node with data, because anybody can feign one. `doctor` reports it."""
        self._has_refused |= isinstance(error, ssl.SSLError)
        is_called = connection.is_of_other_cluster(error)
        if is_called:
            self._metrics.status.other_cluster_time = time.time()
        self._report("in", host, CertificateRefused(OTHER_CLUSTER, "other_cluster") if is_called else error)

    # --- open connections ---------------------------------------------------------------------------

    def _register(self, connection: TlsSocket, trusted: TrustedConnections[TlsSocket]) -> None:
        if not self._config.trusted_ca_file:
            return
        connection.register(trusted)
        with self._lock:
            if not self._is_checking:
                self._is_checking = True
                threading.Thread(target=self._check_trust, name="peer trust check", daemon=True).start()

    def _check_trust(self) -> None:
        """End the connections of a removed CA, for as long as there are connections."""
        while True:
            time.sleep(TRUST_CHECK_S)
            with self._lock:
                in_use = [each for each in (self._opened, self._accepted) if each]
                if not in_use:
                    self._is_checking = False
                    return
            distrusted = [connection for each in in_use for connection in each.take_distrusted()]
            for connection in distrusted:
                connection.shut_down()
            if distrusted:
                self._log.info("tls_connections_closed", reason="a CA was removed", count=len(distrusted))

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
        log = self._log.info if reason == "gone" else self._log.warning  # if that lasts, raft logs `member_down`
        log(event, peer=other, reason=reason, detail=detail)


def _tell_refusal(secured: TlsSocket, connection: socket.socket) -> None:
    """Let the other side know that a member has called, or without data it would found a cluster."""
    give_up_at = time.monotonic() + LINGER_S
    with suppress(OSError):
        secured.send(CALLER_REFUSES.encode())
        connection.settimeout(LINGER_S)
        while connection.recv(HANDSHAKE_READ_BYTES) and time.monotonic() < give_up_at:
            pass


def _finish_handshake(secured: TlsSocket) -> None:
    """Do the whole handshake of a connection that this node has opened."""
    until = time.monotonic() + HANDSHAKE_S_MAX
    poll = select.poll()
    poll.register(secured, select.POLLIN)
    while not secured.continue_handshake():
        if not poll.poll(max(0.0, until - time.monotonic()) * 1000):
            raise TimeoutError("the handshake took too long")

"""TLS on one connection of the client port: the handshake, then an asyncio transport for the protocol above.

It connects a socket with `ssl.SSLObject`. Certificates are in `actors.tls.contexts`.

The event loop's own TLS needs the same CPU time per call and per handshake, but when 200 clients connect at once, all
others wait for 300 ms instead of 9 ms, an idle connection takes 48 KB instead of 26 KB, and a refused client does not
learn the reason (decision 18).

Invariants:
* a handshake takes at most `HANDSHAKE_MS_MAX`;
* each step of a handshake waits for its turn, because it can take milliseconds;
* nothing is read meanwhile, nor while the protocol above has paused reading;
* a connection ends within `TRUST_CHECK_S` after its CA has left `trusted_ca_file`.
"""

import asyncio
import ssl
from contextlib import suppress
from typing import Any, Final, Protocol, cast

import structlog

from actors.links.sockets import describe_address
from actors.runtime.actor import ActorMetrics
from actors.runtime.connection_errors import run_for
from actors.tls.contexts import CertificateRefused, ServerTls, reason_of
from actors.tls.trust import TRUST_CHECK_S, TrustedConnections

HANDSHAKE_MS_MAX: Final = 10_000
"""The time limit of a handshake."""
HALF_CLOSE_S: Final = 1.0
"""How long a refused client may take to read the reason."""
PIECE_BYTES: Final = 32 * 1024
"""What passes a `MemoryBIO` at once. It keeps its largest size for the life of the connection."""
LOG_INTERVAL_S: Final = 1.0
LOGGED_MAX: Final = 20
"""Addresses in one line of the log."""
_HANDSHAKE_RECORD: Final = 0x16
_PLAIN_TEXT: Final = b"Client sent an HTTP request to an HTTPS server.\n"
PLAIN_HTTP_ANSWER: Final = (
    b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Type: text/plain; charset=utf-8\r\n"
    b"Content-Length: " + str(len(_PLAIN_TEXT)).encode() + b"\r\n\r\n" + _PLAIN_TEXT
)
"""Also sent to HTTP/2 clients: after SETTINGS, gRPC considers a connection good and reconnects without a pause."""


class TlsListener(Protocol):
    """The part of the client port that a TLS connection uses."""

    def admit(self, connection: Any, transport: asyncio.BaseTransport) -> bool:
        """Register a connection whose protocol is not known; return False if there is no place for it."""
        ...

    def remove(self, connection: Any) -> None: ...

    def protocol_after_handshake(self, common_name: str) -> asyncio.Protocol: ...

    def plan_handshake(self, connection: TlsConnection) -> None:
        """Have `continue_handshake` called, unless the connection is removed before."""
        ...

    def protocol_without_tls(self) -> asyncio.Protocol | None:
        """Return the protocol for a connection that does not use TLS; None if such connections are refused."""
        ...


class Handshakes:
    """Counts the handshakes of one port, and closes the connections of a CA that was removed.

    It logs at most one failed handshake per `LOG_INTERVAL_S`.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, tls: ServerTls, metrics: ActorMetrics) -> None:
        self.loop = loop
        self.tls = tls
        self._metrics = metrics
        self._log = structlog.get_logger().bind(actor="gateway", listener="tls")
        self._logged_at = -LOG_INTERVAL_S
        self._unlogged = 0
        self.trusted: TrustedConnections[TlsConnection] = TrustedConnections(tls.context)
        self._is_checking = False

    def finish(self, connection: TlsConnection, handshake: ssl.SSLObject) -> str:
        """Return the user of a connection that OpenSSL has accepted. Raise as `ServerTls.identify`."""
        name = self.tls.identify(handshake.getpeercert())
        if self.tls.config.trusted_ca_file:
            if not self.trusted.add(connection, handshake):
                raise CertificateRefused("its CA was removed during the handshake", "bad_certificate")
            self._check_trust_later()
        self._metrics.count("actd_tls_handshakes_total")
        return name

    def _check_trust_later(self) -> None:
        if self.trusted and not self._is_checking:
            self._is_checking = True
            self.loop.call_later(TRUST_CHECK_S, self._check_trust)

    def _check_trust(self) -> None:
        self._is_checking = False
        self._check_trust_later()
        if distrusted := self.trusted.take_distrusted():
            clients = [describe_address(each.raw.get_extra_info("peername")) for each in distrusted[:LOGGED_MAX]]
            self._log.warning("tls_connections_closed", reason="a CA was removed", count=len(distrusted), first=clients)
        for each in distrusted:
            each.abort()

    def failed(self, reason: str, peer: object, detail: str) -> None:
        """Count a failed handshake, and log it if the last log entry is older than `LOG_INTERVAL_S`.

        Args:
            reason: the label of the counter.
            peer: the client's address.
            detail: OpenSSL's description, for the log.
        """
        self._metrics.count(f'actd_tls_handshakes_failed_total{{reason="{reason}"}}')
        now = self.loop.time()
        if now - self._logged_at < LOG_INTERVAL_S:
            self._unlogged += 1
            return
        self._log.warning(
            "tls_client_refused", reason=reason, detail=detail, client=describe_address(peer), more=self._unlogged
        )
        self._logged_at = now
        self._unlogged = 0


class TlsConnection(asyncio.Protocol, asyncio.Transport):
    """One connection: the protocol of its socket from the first byte, and the transport of the protocol above."""

    buffered_bytes = 50_000
    """The memory that OpenSSL needs for a handshake."""

    def __init__(self, listener: TlsListener, handshakes: Handshakes) -> None:
        super().__init__()
        self._listener = listener
        self._handshakes = handshakes
        self._began = handshakes.loop.time()
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._ssl: ssl.SSLObject | None = None
        self._app_protocol: asyncio.Protocol | None = None
        self._paused = False
        """Whether the protocol above has paused reading."""
        self._failed = False
        self.raw: asyncio.Transport

    # --- from the socket --------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Wait for the client's first bytes, or close the connection if there is no place for it."""
        self.raw = cast("asyncio.Transport", transport)  # uvloop's has no common base
        run_for(self, self._admit)

    def _admit(self) -> None:
        if not self._listener.admit(self, self.raw):
            self._failed = True
            self.raw.abort()

    def data_received(self, data: bytes) -> None:
        """Continue the handshake, or decrypt data for the protocol above."""
        if self._failed or self.raw.is_closing():
            return
        if self._app_protocol is not None:
            self._read(data)
        elif self._ssl is not None or data[0] == _HANDSHAKE_RECORD:
            self._incoming.write(data)
            self.raw.pause_reading()
            self._listener.plan_handshake(self)
        elif (protocol := self._listener.protocol_without_tls()) is not None:
            self._listener.remove(self)
            self.raw.set_protocol(protocol)
            protocol.connection_made(self.raw)
            protocol.data_received(data)
        else:
            self._answer_plain(data)

    def pause_writing(self) -> None:
        """Pass flow control on: the client does not read."""
        if self._app_protocol is not None:
            self._app_protocol.pause_writing()

    def resume_writing(self) -> None:
        """Pass flow control on: the client reads again."""
        if self._app_protocol is not None:
            self._app_protocol.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        """Notify the protocol above, or count a failed handshake."""
        self._handshakes.trusted.discard(self)
        app_protocol, self._app_protocol = self._app_protocol, None
        if app_protocol is not None:
            app_protocol.connection_lost(exc)
            return
        self._listener.remove(self)
        if self._ssl is not None and not self._failed:
            self._refuse("gone", "the client disconnected before the end of the handshake")

    # --- the handshake ----------------------------------------------------------------------------

    def continue_handshake(self) -> None:
        if self._failed or self.raw.is_closing():
            return
        if self._ssl is None:
            self._ssl = self._handshakes.tls.context().wrap_bio(self._incoming, self._outgoing, server_side=True)
        self.raw.resume_reading()
        try:
            self._ssl.do_handshake()
        except ssl.SSLWantReadError:
            self._flush()
            return
        except ssl.SSLError as error:
            self._flush()  # sends the alert with the reason
            self._refuse(*reason_of(error))
            return
        self._flush()
        try:
            name = self._handshakes.finish(self, self._ssl)
        except CertificateRefused as refused:
            self._refuse(refused.reason, str(refused))
            return
        except ValueError as error:  # Python cannot decode all names
            self._refuse("not_allowed", f"a name in the certificate is invalid: {error}")
            return
        self._listener.remove(self)
        app_protocol = self._app_protocol = self._listener.protocol_after_handshake(name)
        app_protocol.connection_made(self)
        self._read()

    def _refuse(self, reason: str, detail: str) -> None:
        self._failed = True
        self._handshakes.failed(reason, self.raw.get_extra_info("peername"), detail)
        self._send_closure_alert()
        self._half_close()

    def _half_close(self) -> None:
        """Send nothing more, but read for `HALF_CLOSE_S`.

        In TLS 1.3 the client sends requests before we have checked its certificate. If we closed the socket with unread
        data, the kernel would send a reset, and the client could not read the reason of the refusal.
        """
        if not self.raw.is_closing():
            self.raw.write_eof()
            self._handshakes.loop.call_later(HALF_CLOSE_S, self.raw.abort)

    def _answer_plain(self, data: bytes) -> None:
        """Respond to a client that does not use TLS."""
        self._failed = True
        if data[:1].isalpha():
            self.raw.write(PLAIN_HTTP_ANSWER)
        self._handshakes.failed("plain_text", self.raw.get_extra_info("peername"), "the client does not use TLS")
        self._half_close()

    def sweep(self, _now: int) -> None:
        """Close the connection if its handshake takes too long."""
        if (self._handshakes.loop.time() - self._began) * 1000 > HANDSHAKE_MS_MAX:
            self.evict("timeout")

    def evict(self, reason: str = "evicted") -> None:
        """Close the connection immediately, because of a timeout or to make room for another."""
        if self._app_protocol is None and not self._failed:
            self._failed = True
            self._handshakes.failed(reason, self.raw.get_extra_info("peername"), "the handshake was not finished")
        self.raw.abort()

    def abort(self) -> None:
        self.raw.abort()

    def close(self) -> None:
        """Send the pending output and the TLS closure alert, and close without waiting for the client's alert."""
        if self._app_protocol is None:
            self._failed = True
        if not self.raw.is_closing():
            self._send_closure_alert()
            self.raw.close()

    def _send_closure_alert(self) -> None:
        if self._ssl is not None:
            # unwrap raises if the client has not sent its alert, or if the handshake has failed; ours is sent anyway.
            with suppress(ssl.SSLError, ValueError):
                self._ssl.unwrap()
            self._flush()

    # --- after the handshake ----------------------------------------------------------------------

    def _read(self, data: bytes = b"") -> None:
        """Decrypt received data and pass it to the protocol above."""
        incoming, connection = self._incoming, self._ssl
        assert connection is not None, "the handshake is not done"
        chunks: list[bytes] = []
        over = False
        for at in range(0, len(data) or 1, PIECE_BYTES):
            incoming.write(data[at : at + PIECE_BYTES])
            try:
                while not (self._paused or over) and (incoming.pending or connection.pending()):
                    if chunk := connection.read(PIECE_BYTES):
                        chunks.append(chunk)
                    over = not chunk
            except ssl.SSLWantReadError:
                pass
            except ssl.SSLError:
                over = True
        if self._outgoing.pending:
            self._flush()
        if chunks and self._app_protocol is not None:
            self._app_protocol.data_received(chunks[0] if len(chunks) == 1 else b"".join(chunks))
        if over:
            self.close()

    def write(self, data: bytes | bytearray | memoryview) -> None:
        connection = self._ssl
        assert connection is not None, "the handshake is not done"
        if not data or self.raw.is_closing():
            return
        sent, records = 0, []
        try:
            while sent < len(data):
                sent += connection.write(data[sent : sent + PIECE_BYTES])
                records.append(self._outgoing.read())
        except ssl.SSLError:
            self.raw.abort()
            return
        self.raw.write(b"".join(records))

    def pause_reading(self) -> None:
        if not self._paused and not self.raw.is_closing():
            self._paused = True
            self.raw.pause_reading()

    def resume_reading(self) -> None:
        """Read again, first the data that has already been received."""
        if self._paused and not self.raw.is_closing():
            self._paused = False
            self.raw.resume_reading()
            self._handshakes.loop.call_soon(run_for, self, self._read_rest)

    def _read_rest(self) -> None:
        if self._app_protocol is not None and not self.raw.is_closing():
            self._read()

    def is_closing(self) -> bool:
        return self.raw.is_closing()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        if self._app_protocol is not None:
            self._app_protocol = cast("asyncio.Protocol", protocol)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if self._ssl is not None and name in ("ssl_object", "sslcontext"):
            return self._ssl if name == "ssl_object" else self._ssl.context
        return self.raw.get_extra_info(name, default)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self.raw.set_write_buffer_limits(high, low)

    def get_write_buffer_size(self) -> int:
        """Return the number of unsent encrypted bytes."""
        return self.raw.get_write_buffer_size()

    def _flush(self) -> None:
        if self._outgoing.pending and not self.raw.is_closing():
            self.raw.write(self._outgoing.read())

"""Finds out why an endpoint does not answer, and says it in plain words.

ZeroMQ reports nothing, and gRPC says "Socket closed" for most mistakes. So the endpoint is examined with connections of
our own, which carry no request and no password.
"""

import socket
import ssl
from typing import Final

from actd._failover import WrongScheme
from actd._tls import TlsFiles, http_get
from actd.endpoints import is_zmq

PROBE_TIMEOUT_S: Final = 1.0
_GREETING: Final = b"\xff \r\n\r\n\0\0\0\x7f\x03"
"""The beginning of ZeroMQ's greeting (RFC 23), to which a server answers with all of its own. The line breaks in the
padding make an HTTP server answer instead of waiting."""
_MECHANISM: Final = slice(12, 32)
_UNKNOWN_ISSUER_CODES: Final = (2, 7, 18, 19, 20, 21)
_OTHER_HOST_CODES: Final = (62, 64)
"""Both are numbers of OpenSSL's X509_V_ERR_*."""


def explain(error: Exception, tls: TlsFiles) -> str:
    """Return what an error of `TlsFiles.exchange` means."""
    if isinstance(error, socket.gaierror):
        return "the host name is unknown"
    if isinstance(error, ConnectionRefusedError):
        return "connection refused, nothing listens on this port"
    if isinstance(error, TimeoutError):
        return "no answer"
    if isinstance(error, ssl.SSLCertVerificationError):
        if error.verify_code in _UNKNOWN_ISSUER_CODES:
            trusted = f"the CA in {tls.ca}" if tls.ca else "a CA of this system; give its CA"
            return f"the server's certificate is not signed by {trusted}"
        if error.verify_code in _OTHER_HOST_CODES:
            return "the server's certificate is not made for this host name or address"
        return f"the server's certificate is invalid: {error.verify_message}"
    return getattr(error, "strerror", None) or str(error)


def diagnose(endpoint: str, tls: TlsFiles, *, has_curve: bool) -> str | None:
    """Return why a client gets no answer from `endpoint`, or None if nothing is found. It blocks for some seconds."""
    address = endpoint.partition("://")[2]
    try:
        if endpoint.startswith("https"):  # a member logs each of the other probes as a fault
            if _status(endpoint, tls).endswith(b" 200"):
                return None
            if _speaks_tls(address):
                return _diagnose_http(endpoint, address, tls)
        greeting = _answer(tls, f"tcp://{address}", _GREETING, _MECHANISM.stop)
        if greeting.startswith(b"\xff"):
            if not is_zmq(endpoint):
                return WrongScheme(
                    f"this is a port for ZeroMQ; write tcp://{address}, or use the client port (2379 by default)"
                )
            return _diagnose_curve(greeting[_MECHANISM].startswith(b"CURVE"), has_curve=has_curve)
        if is_zmq(endpoint):
            scheme = "https" if _speaks_tls(address) else "http"
            text = f"this is no port for ZeroMQ; if it is the client port, write {scheme}://{address}"
            is_sure = scheme == "https" or _answer(tls, endpoint, http_get(endpoint, "/version"), 4) == b"HTTP"
            return WrongScheme(text) if is_sure else text  # a proxy can lack its server
        return _diagnose_http(endpoint, address, tls)
    except (OSError, ValueError) as error:
        return explain(error, tls)


def _answer(tls: TlsFiles, url: str, request: bytes, bytes_max: int) -> bytes:
    """Return the beginning of the answer, or b"" if the server ends the connection."""
    try:
        return tls.exchange(url, request, PROBE_TIMEOUT_S, bytes_max)
    except ssl.SSLCertVerificationError:
        raise
    except ConnectionResetError, BrokenPipeError, ssl.SSLError:
        return b""


def _status(endpoint: str, tls: TlsFiles) -> bytes:
    return _answer(tls, endpoint, http_get(endpoint, "/version"), len(b"HTTP/1.0 200"))


def _speaks_tls(address: str) -> bool:
    """A server that speaks TLS shows a certificate, which a client without any CA refuses."""
    host, _, port = address.rpartition(":")
    try:
        with socket.create_connection((host.strip("[]"), int(port)), PROBE_TIMEOUT_S) as connection:
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_socket(connection, server_hostname=host.strip("[]")).close()
    except OSError as error:
        return isinstance(error, ssl.SSLCertVerificationError)
    return True


def _diagnose_curve(is_required: bool, *, has_curve: bool) -> str | None:
    if is_required and has_curve:
        return "no answer with CURVE; probably the server has another key, or does not know this client's key"
    if is_required:
        return "the server requires CURVE keys"
    return "the server does not use CURVE; give no keys" if has_curve else None


def _diagnose_http(endpoint: str, address: str, tls: TlsFiles) -> str | None:
    has_tls = endpoint.startswith("https")
    status = _status(endpoint, tls)
    if status.endswith(b" 200"):
        return None
    if _speaks_tls(address) != has_tls:
        if has_tls:
            return f"the server does not use TLS; write http://{address}"
        return WrongScheme(f"the server requires TLS; write https://{address}")
    if has_tls and not status:
        if tls.cert:
            return f"the server refuses the certificate {tls.cert}: it is of another CA, expired or revoked"
        return "the server requires a client certificate"
    return "this is not the client port of actd or etcd"

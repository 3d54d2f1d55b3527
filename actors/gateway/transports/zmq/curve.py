"""CURVE authentication of ZeroMQ clients: the node's own keys, known keys and failed handshakes.

libzmq asks a ZAP handler (https://rfc.zeromq.org/spec/27) whether to accept a key. One thread per process answers, and
receives the events of failed handshakes.

Invariants: a socket with CURVE accepts no connection while the ZAP handler does not run; key files are read again when
they change; an unreadable key file allows no key.
"""

import itertools
import os
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import structlog
import zmq
from zmq.utils import z85
from zmq.utils.monitor import parse_monitor_message

from actors.runtime.actor import ActorMetrics
from actors.runtime.internal_errors import InternalErrors
from config.tls import CurveConfig
from protocol.curve import KeyFile, read_key_file
from protocol.errors import ConfigError

KEY_FILES_MAX: Final = 10_000
HANDSHAKE_MS_MAX: Final = 5000
"""Time limit of a handshake."""
LOG_INTERVAL_S: Final = 1.0
IO_THREADS: Final = 2
"""libzmq encrypts in these threads. With one thread, small messages would wait for large ones."""
ZAP_DOMAIN: Final = b"clients"
_ZAP_ADDRESS: Final = "inproc://zeromq.zap.01"
_FAILED: Final = {
    int(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL): "gone",
    int(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL): "protocol",
}
"""The reasons of failed handshakes; a refused key is counted where it is refused."""

Socket = zmq.Socket[bytes]
Context = zmq.Context[Socket]


def make_keys() -> KeyFile:
    public, secret = zmq.curve_keypair()
    return KeyFile(public, secret)


class KnownKeys:
    """The allowed public keys: those in the `*.key` files of a directory, or the node's own. Not thread-safe.

    Args:
        directory: the directory of the files; None: only `own` is allowed.
        own: the public key of this node.
    """

    def __init__(self, directory: Path | None, own: bytes) -> None:
        self._directory = directory
        self._seen: list[tuple[str, int, int, int]] | None = None
        self._log = structlog.get_logger().bind(keys=str(directory))
        self._names: dict[bytes, str] = {own: "own"} if directory is None else {}

    def name_of(self, public: bytes) -> str | None:
        """Return the name of the key's owner; None if the key is not allowed."""
        self._refresh()
        return self._names.get(public)

    def _refresh(self) -> None:
        if self._directory is None:
            return
        seen = []
        with suppress(OSError), os.scandir(self._directory) as entries:
            for entry in itertools.islice(entries, KEY_FILES_MAX):
                if entry.name.endswith(".key"):
                    with suppress(OSError):
                        status = entry.stat()
                        seen.append((entry.name, status.st_ino, status.st_mtime_ns, status.st_size))
        seen.sort()
        if seen == self._seen:
            return
        self._seen = seen
        self._names = {}
        for name, *_ in seen:
            try:
                file = read_key_file(self._directory / name)
            except ConfigError as error:
                self._log.warning("curve_key_unusable", reason=str(error))
                continue
            self._names[file.public] = name.removesuffix(".key")
        self._log.info("curve_keys_read", count=len(self._names))


def check_curve(config: CurveConfig) -> None:
    """Check the configured keys before the node starts.

    Raises:
        ConfigError: a key cannot be used; the text names the file.
    """
    if not config.enabled:
        return
    if not zmq.has("curve"):
        raise ConfigError("curve: this libzmq was built without CURVE; install pyzmq from PyPI")
    load_own_keys(config)
    if config.client_keys_dir and not Path(config.client_keys_dir).is_dir():
        raise ConfigError(f"client_keys_dir {config.client_keys_dir}: there is no such directory")


def load_own_keys(config: CurveConfig) -> KeyFile:
    """Return the key pair of this node.

    Raises:
        ConfigError: the key file cannot be used; the text names it.
    """
    keys = read_key_file(Path(config.secret_key_file))
    if not keys.secret:
        raise ConfigError(f"secret_key_file {config.secret_key_file}: there is no secret key in it")
    if zmq.curve_public(keys.secret) != keys.public:
        raise ConfigError(f"secret_key_file {config.secret_key_file}: public and secret key do not belong together")
    return keys


class Curve:
    """Applies CURVE to the listening socket, and runs the thread that accepts or refuses keys."""

    def __init__(self, config: CurveConfig, context: Context, metrics: ActorMetrics) -> None:
        """Raises `ConfigError` if this node's keys cannot be used."""
        self._keys = load_own_keys(config)
        self._metrics = metrics
        self._log = structlog.get_logger().bind(actor="gateway", listener="zmq")
        self._logged_at: dict[str, float] = {}
        self._context = context
        self._known = KnownKeys(Path(config.client_keys_dir) if config.client_keys_dir else None, self._keys.public)
        self._errors = InternalErrors(metrics)
        self._running: tuple[threading.Thread, int] | None = None
        """The thread, and the end of a pipe whose closing stops it."""

    def secure(self, socket: Socket) -> None:
        """Restrict the listening socket to known keys. Call this once, before the socket is bound."""
        socket.setsockopt(zmq.CURVE_SERVER, 1)
        socket.setsockopt(zmq.CURVE_SECRETKEY, self._keys.secret)
        socket.setsockopt(zmq.CURVE_PUBLICKEY, self._keys.public)
        socket.setsockopt(zmq.ZAP_DOMAIN, ZAP_DOMAIN)
        # Without this option libzmq accepts every key if there is no ZAP handler.
        socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)
        socket.setsockopt(zmq.HANDSHAKE_IVL, HANDSHAKE_MS_MAX)
        zap = self._context.socket(zmq.REP)
        zap.bind(_ZAP_ADDRESS)
        stop_read, stop_write = os.pipe2(os.O_CLOEXEC)
        inputs = (zap, socket.get_monitor_socket(sum(_FAILED)), stop_read)
        thread = threading.Thread(target=self._run, args=inputs, name="curve zap handler", daemon=True)
        thread.start()
        self._running = thread, stop_write

    def close(self) -> None:
        """End the thread. Close the socket first."""
        if self._running is not None:
            thread, stop_write = self._running
            os.close(stop_write)
            thread.join()

    # --- in the thread of the ZAP handler -----------------------------------------------------------

    def _run(self, zap: Socket, monitor: Socket, stop: int) -> None:
        """Serve until `close`. An error ends the process, because libzmq would wait for an answer without limit."""
        try:
            self._serve(zap, monitor, stop)
        except BaseException:  # noqa: BLE001 - no other thread sees the error
            structlog.get_logger().exception("curve_zap_handler_failed")
            os._exit(1)

    def _serve(self, zap: Socket, monitor: Socket, stop: int) -> None:
        poller = zmq.Poller()
        for socket in (zap, monitor, stop):
            poller.register(socket, zmq.POLLIN)
        while stop not in (ready := dict(poller.poll())):
            if zap in ready:
                zap.send_multipart(self._answer(zap.recv_multipart()))
            if monitor in ready:
                reason = _FAILED[int(parse_monitor_message(monitor.recv_multipart())["event"])]
                self._metrics.count(f'actd_curve_refused_total{{reason="{reason}"}}')
                self._log_limited("curve_handshake_failed", reason=reason)
        zap.close(linger=0)
        monitor.close(linger=0)
        os.close(stop)

    def _answer(self, frames: list[bytes]) -> list[bytes]:
        """Return the answer to a ZAP request: accept or refuse the key."""
        version, request, _, address, _, mechanism, *credentials = [*frames, *[b""] * 6]
        try:
            key = z85.encode(credentials[0]) if mechanism == b"CURVE" and len(credentials[0]) == 32 else b""
            name = self._known.name_of(key) if key else None
            if name is None:
                self._metrics.count('actd_curve_refused_total{reason="key"}')
                self._log_limited("curve_key_refused", address=address.decode(), key=key.decode("ascii", "replace"))
            verdict = [b"400", b"key not known", b""] if name is None else [b"200", b"OK", name.encode()]
        except Exception as error:  # noqa: BLE001 - only this connection fails
            self._errors.report_now(error, "connection", structlog.get_logger().error)
            verdict = [b"500", b"internal error", b""]
        return [version, request, *verdict, b""]

    def _log_limited(self, event: str, **fields: str) -> None:
        """Log an event, at most once per `LOG_INTERVAL_S`."""
        now = time.monotonic()
        if now - self._logged_at.get(event, -LOG_INTERVAL_S) >= LOG_INTERVAL_S:
            self._logged_at[event] = now
            self._log.warning(event, **fields)


def open_curve(config: CurveConfig, context: Context, metrics: ActorMetrics) -> Curve | None:
    """Return the CURVE settings of the gateway; None without CURVE. Call this before a socket is created.

    Raises:
        ConfigError: this node's keys cannot be used.
    """
    if not config.enabled:
        return None
    context.set(zmq.IO_THREADS, IO_THREADS)
    return Curve(config, context, metrics)

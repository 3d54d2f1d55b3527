"""The server's side of CurveZMQ (https://rfc.zeromq.org/spec/26), without a socket. libsodium does the cryptography.

The client sends HELLO and gets WELCOME, which exchange the transient keys of the connection. In INITIATE its permanent
key vouches for its transient one, and READY accepts that key. After that, each frame is a MESSAGE.

Invariants: no message is accepted before an allowed key has vouched for this connection; the nonces of each side rise
by one, so none is used twice, and no frame of the client can be replayed or deleted.
"""

import os
import time
from hmac import compare_digest
from pathlib import Path
from typing import Final

import structlog
from nacl.bindings import crypto_box_beforenm, crypto_box_easy_afternm, crypto_box_keypair, crypto_box_open_easy_afternm
from nacl.exceptions import CryptoError
from zmq.utils import z85

from actors.gateway.transports.zmq.curve import KnownKeys, load_own_keys
from actors.links.zmtp import metadata
from actors.runtime.actor import ActorMetrics
from config.tls import CurveConfig
from protocol.errors import PeerFault

LOG_INTERVAL_S: Final = 1.0
_HELLO: Final = b"\x05HELLO\x01\x00"
_HELLO_BYTES: Final = 200
_INITIATE: Final = b"\x08INITIATE"
_INITIATE_BYTES_MIN: Final = 257
_COOKIE_BYTES: Final = 96
_MESSAGE: Final = b"\x07MESSAGE"
_KEY_REFUSED: Final = b"\x05ERROR\x03400"


class CurveServer:
    """What the connections of a port share: the node's keys, the allowed keys, and the log of refusals."""

    def __init__(self, config: CurveConfig, metrics: ActorMetrics) -> None:
        """Raises `ConfigError` if this node's keys cannot be used."""
        keys = load_own_keys(config)
        self.public: bytes = z85.decode(keys.public)
        self.secret: bytes = z85.decode(keys.secret)
        self.known = KnownKeys(Path(config.client_keys_dir) if config.client_keys_dir else None, keys.public)
        self._metrics = metrics
        self._logged_at: dict[str, float] = {}

    def new_cipher(self, address: str) -> CurveCipher:
        return CurveCipher(self, address)

    def report(self, event: str, reason: str, **fields: str) -> None:
        """Count a failed handshake; log each event at most once per `LOG_INTERVAL_S`."""
        self._metrics.count(f'actd_curve_refused_total{{reason="{reason}"}}')
        now = time.monotonic()
        if now - self._logged_at.get(event, -LOG_INTERVAL_S) >= LOG_INTERVAL_S:
            self._logged_at[event] = now
            structlog.get_logger().warning(event, actor="gateway", listener="zmq", reason=reason, **fields)


class CurveCipher:
    """The `actors.links.zmtp.Cipher` of one connection."""

    def __init__(self, server: CurveServer, address: str) -> None:
        self.is_established = False
        self.is_refused = False
        self._server = server
        self._address = address
        self._client_transient = b""
        self._transient_secret = b""
        self._cookie = b""
        self._key = b""
        """The shared key of the two transient keys."""
        self._sent_nonce = 0
        self._received_nonce = -1

    def handshake(self, command: bytes) -> bytes:
        try:
            return self._answer_initiate(command) if self._key else self._answer_hello(command)
        except CryptoError as error:
            raise PeerFault("a CURVE handshake with a wrong key") from error

    def _answer_hello(self, hello: bytes) -> bytes:
        if len(hello) != _HELLO_BYTES or not hello.startswith(_HELLO):
            raise PeerFault("a CURVE handshake without HELLO")
        self._client_transient = hello[80:112]
        hello_key = crypto_box_beforenm(self._client_transient, self._server.secret)
        if any(self._open(hello, 112, b"CurveZMQHELLO---", hello_key)):
            raise PeerFault("a CURVE handshake without HELLO")
        public, self._transient_secret = crypto_box_keypair()
        self._key = crypto_box_beforenm(self._client_transient, self._transient_secret)
        # The cookie lets a server forget the keys until INITIATE. We keep them, and a client cannot look into it.
        self._cookie, nonce = os.urandom(_COOKIE_BYTES), os.urandom(16)
        return b"\x07WELCOME" + nonce + crypto_box_easy_afternm(public + self._cookie, b"WELCOME-" + nonce, hello_key)

    def _answer_initiate(self, initiate: bytes) -> bytes:
        head = _INITIATE + self._cookie
        if len(initiate) < _INITIATE_BYTES_MIN or not compare_digest(initiate[: len(head)], head):
            raise PeerFault("a CURVE handshake without the INITIATE of this connection")
        content = self._open(initiate, len(head), b"CurveZMQINITIATE", self._key)
        permanent, nonce, vouch = content[:32], content[32:48], content[48:128]
        vouch_key, self._transient_secret = crypto_box_beforenm(permanent, self._transient_secret), b""
        vouched = crypto_box_open_easy_afternm(vouch, b"VOUCH---" + nonce, vouch_key)
        if not compare_digest(vouched, self._client_transient + self._server.public):
            raise PeerFault("a CURVE key that vouches for another connection")
        key = z85.encode(permanent)
        if self._server.known.name_of(key) is None:
            self.is_refused = True
            self._server.report("curve_key_refused", "key", address=self._address, key=key.decode())
            return _KEY_REFUSED
        self.is_established = True
        return self._seal(b"\x05READY", metadata("ROUTER"), b"CurveZMQREADY---")

    def report_failure(self, reason: str) -> None:
        if not self.is_refused:
            self._server.report("curve_handshake_failed", reason, address=self._address)

    def decrypt(self, frame: bytes) -> bytes:
        if not frame.startswith(_MESSAGE):
            raise PeerFault("a frame without encryption after a CURVE handshake")
        try:
            return self._open(frame, len(_MESSAGE), b"CurveZMQMESSAGEC", self._key)
        except CryptoError as error:
            raise PeerFault("a CURVE message has changed on its way") from error

    def encrypt(self, content: bytes) -> bytes:
        assert self.is_established, "only an accepted client gets messages"
        return self._seal(_MESSAGE, content, b"CurveZMQMESSAGES")

    def _open(self, frame: bytes, at: int, nonce_prefix: bytes, key: bytes) -> bytes:
        """Return the content of the box that follows the nonce at offset `at`."""
        nonce = frame[at : at + 8]
        content = crypto_box_open_easy_afternm(frame[at + 8 :], nonce_prefix + nonce, key)
        number = int.from_bytes(nonce, "big")
        if number <= self._received_nonce:
            raise PeerFault("a CURVE frame is repeated")
        # libzmq accepts a gap. But without its `UseToken`, a client's next calls would be those of the previous user.
        if self.is_established and number != self._received_nonce + 1:
            raise PeerFault("a CURVE frame is missing")
        self._received_nonce = number
        return content

    def _seal(self, name: bytes, content: bytes, nonce_prefix: bytes) -> bytes:
        self._sent_nonce += 1
        nonce = self._sent_nonce.to_bytes(8, "big")
        return name + nonce + crypto_box_easy_afternm(content, nonce_prefix + nonce, self._key)

"""CURVE of ZeroMQ clients: allowed and refused keys, and key changes without a restart."""

import os
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

import pytest
import zmq
from clusters import wait_until
from nacl.public import Box, PrivateKey, PublicKey
from zmq.utils import z85
from zmq_node import RawZmqClient, SingleNode

from actors.gateway.transports.zmq.cipher import CurveServer
from actors.gateway.transports.zmq.curve import KnownKeys, check_curve, make_keys
from actors.links.zmtp import CURVE_GREETING, PING, ZmtpParser, frame_head, handshake
from actors.runtime.actor import ActorMetrics
from config.tls import CurveConfig
from protocol.curve import KeyFile, key_file_text, read_key_file
from protocol.errors import ConfigError, PeerFault
from protocol.messages.client import CallBatch
from protocol.protobuf import rpc_pb2 as rpc
from testing.fuzz.expensive_requests import hello

pytestmark = pytest.mark.sources
WAIT_S = 20


class KeyRing:
    """A directory with key files: `<name>.key_secret` for key pairs, `known/<name>.key` for allowed public keys."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.known = directory / "known"
        self.known.mkdir()

    def make(self, name: str) -> KeyFile:
        keys = make_keys()
        (self.directory / f"{name}.key_secret").write_bytes(key_file_text(keys, secret=True))
        return keys

    def allow(self, name: str, keys: KeyFile) -> None:
        (self.known / f"{name}.key").write_bytes(key_file_text(keys, secret=False))

    def config(self, name: str, *, directory: bool = True) -> CurveConfig:
        known = str(self.known) if directory else ""
        return CurveConfig(secret_key_file=str(self.directory / f"{name}.key_secret"), client_keys_dir=known)


@pytest.fixture(name="ring")
def key_ring(tmp_path: Path) -> KeyRing:
    return KeyRing(tmp_path)


def start(config: CurveConfig) -> closing[SingleNode]:
    node = SingleNode()
    node.curve = config
    return closing(node.start())


def outcome(node: SingleNode, curve: tuple[KeyFile, bytes] | None) -> str:
    """Send a hello with libzmq; return "served", or the reason under which the refusal is counted."""
    counters = node.core.metrics.counters
    node.on_loop(counters.clear)

    def reasons() -> list[str]:
        return [each for each in ("key", "protocol") if f'actd_curve_refused_total{{reason="{each}"}}' in counters]

    with closing(RawZmqClient(node.endpoint, curve=curve)) as client:
        with suppress(zmq.Again):  # the connection can be refused before there is something to send
            client.socket.send(hello(), zmq.NOBLOCK)
        wait_until(lambda: client.socket.poll(5) or reasons(), WAIT_S)
        return "served" if client.socket.poll(0) else reasons()[0]


def test_unknown_key_is_refused_until_its_file_is_added(ring: KeyRing) -> None:
    """The refusals are counted, and no restart is needed. The node's own key is not allowed."""
    own, client = ring.make("node"), ring.make("client")
    with start(ring.config("node")) as node:
        assert outcome(node, (client, own.public)) == "key"
        assert outcome(node, (own, own.public)) == "key"
        ring.allow("client", client)
        assert outcome(node, (client, own.public)) == "served"


def test_without_a_directory_only_the_own_key_is_allowed(ring: KeyRing) -> None:
    """All clients then share the node's key pair."""
    own = ring.make("node")
    with start(ring.config("node", directory=False)) as node:
        assert outcome(node, (own, own.public)) == "served"
        assert outcome(node, (make_keys(), own.public)) == "key"


@pytest.mark.parametrize("mistake", ["another key of the node", "an allowed key without its secret"])
def test_handshake_with_a_wrong_key_is_refused(ring: KeyRing, mistake: str) -> None:
    own, other = ring.make("node"), make_keys()
    curve = (own, other.public) if "node" in mistake else (own._replace(secret=other.secret), own.public)
    with start(ring.config("node", directory=False)) as node:
        assert outcome(node, curve) == "protocol"


def test_libzmq_exchanges_large_messages_and_pings_but_no_message_of_several_frames(ring: KeyRing) -> None:
    own = ring.make("node")
    put = rpc.PutRequest(key=b"k", value=bytes(300_000), prev_kv=True).SerializeToString()
    with (
        start(ring.config("node", directory=False)) as node,
        closing(RawZmqClient(node.endpoint, curve=(own, own.public))) as client,
    ):
        client.greet()
        (connection,) = node.client_port.connections
        node.on_loop(connection.beat)
        wait_until(lambda: connection._parser.pongs, WAIT_S)
        for call_id in range(2):
            client.send(CallBatch(calls=((call_id, 1, 0, put),)))
            ((_, _, body),) = client.receive().replies
        assert rpc.PutResponse.FromString(body).prev_kv.value == bytes(300_000)
        client.socket.send_multipart([hello(), hello()])
        client.await_disconnection()


class Peer:
    """A client's side of RFC 26 that can deviate from it, after HELLO and WELCOME."""

    def __init__(self, ring: KeyRing) -> None:
        self.permanent, self.transient = PrivateKey(z85.decode(ring.make("node").secret)), PrivateKey.generate()
        self.server = CurveServer(ring.config("node", directory=False), ActorMetrics())
        self.hello()

    def hello(self, signature: bytes = bytes(64)) -> None:
        self.parser = ZmtpParser(1000, cipher=self.server.new_cipher(""))
        self.sent = CURVE_GREETING
        self.parser.feed(self.sent)
        self.box = Box(self.transient, self.permanent.public_key)
        self.send(b"\x05HELLO\x01" + bytes(73) + bytes(self.transient.public_key), b"HELLO---", 1, signature)
        welcome = self.box.decrypt(b"WELCOME-" + self.parser.reply[10:])
        self.server_transient, self.cookie = PublicKey(welcome[:32]), welcome[32:]
        self.box = Box(self.transient, self.server_transient)

    def send(self, head: bytes, purpose: bytes, nonce: int, content: bytes) -> list[bytes]:
        body = head + self.box.encrypt(content, b"CurveZMQ" + purpose + nonce.to_bytes(8, "big"))[16:]
        self.sent += (frame := frame_head(len(body)) + body)
        self.parser.reply = b""
        return self.parser.feed(frame)

    def initiate(self, transient: bytes = b"", server: bytes = b"") -> Peer:
        vouched = (transient or bytes(self.transient.public_key)) + (server or self.server.public)
        vouch = Box(self.permanent, self.server_transient).encrypt(vouched, b"VOUCH---" + bytes(16))[8:]
        self.send(b"\x08INITIATE" + self.cookie, b"INITIATE", 2, bytes(self.permanent.public_key) + vouch)
        return self

    def message(self, nonce: int, content: bytes = b"\0hi", purpose: bytes = b"MESSAGEC") -> list[bytes]:
        return self.send(b"\x07MESSAGE", purpose, nonce, content)

    def connect_again(self, data: bytes) -> None:
        ZmtpParser(1000, cipher=self.server.new_cipher("")).feed(data)


def test_messages_pass_and_each_pong_has_a_new_nonce(ring: KeyRing) -> None:
    peer = Peer(ring).initiate()
    assert peer.message(3) == [b"hi"]
    for nonce in (2, 3):
        assert peer.message(nonce + 2, b"\x02" + PING) == []
        assert peer.parser.reply[10:18] == nonce.to_bytes(8, "big")
        assert peer.box.decrypt(b"CurveZMQMESSAGES" + peer.parser.reply[10:]) == b"\x02\x04PONG"


def test_pong_replaces_no_frame_that_has_used_a_nonce(ring: KeyRing) -> None:
    """A client needs no READY to send its first ping."""
    peer = Peer(ring).initiate()
    ready = peer.parser.reply
    ping = b"\x07MESSAGE" + peer.box.encrypt(b"\x02" + PING, b"CurveZMQMESSAGEC" + (3).to_bytes(8, "big"))[16:]
    peer.parser.feed(frame_head(len(ping)) + ping)
    assert peer.parser.reply.startswith(ready + b"\0\x26\x07MESSAGE")


ATTACKS: dict[str, tuple[Callable[[Peer], object], str]] = {
    "plain text": (lambda peer: peer.connect_again(handshake("DEALER")), "mechanism NULL"),
    "plain READY": (lambda peer: peer.connect_again(CURVE_GREETING + handshake("DEALER")[64:]), "without HELLO"),
    "key of zeros": (lambda peer: peer.connect_again(peer.sent[:74] + bytes(192)), "wrong key"),
    "replayed connection": (lambda peer: peer.connect_again(peer.initiate().sent), "INITIATE of this connection"),
    "message before INITIATE": (lambda peer: peer.message(2), "without the INITIATE"),
    "vouch for another key": (lambda peer: peer.initiate(transient=bytes(32)), "vouches for another"),
    "vouch for another node": (lambda peer: peer.initiate(server=bytes(32)), "vouches for another"),
    "replayed message": (lambda peer: (peer.initiate().message(3), peer.message(3)), "repeated"),
    "deleted message": (lambda peer: (peer.initiate().message(3), peer.message(5)), "missing"),
    "deleted first message": (lambda peer: peer.initiate().message(4), "missing"),
    "HELLO without zeros": (lambda peer: peer.hello(b"x" * 64), "without HELLO"),
    "reflected message": (lambda peer: peer.initiate().message(3, purpose=b"MESSAGES"), "has changed"),
    "short nonce": (lambda peer: peer.initiate().parser.feed(b"\0\x09\x07MESSAGE\xff"), "has changed"),
    "short box": (lambda peer: peer.initiate().parser.feed(b"\0\x11\x07MESSAGE" + b"\xff" * 9), "has changed"),
    "plain message": (lambda peer: peer.initiate().parser.feed(b"\0\x02hi"), "without encryption"),
    "first of many frames": (lambda peer: peer.initiate().message(3, b"\x01"), "several parts"),
    "first of many frames, without a key": (lambda peer: peer.parser.feed(b"\x01\0"), "several parts"),
}


@pytest.mark.parametrize("name", ATTACKS)
def test_deviation_from_the_protocol_is_a_fault(ring: KeyRing, name: str) -> None:
    attack, words = ATTACKS[name]
    peer = Peer(ring)
    with pytest.raises(PeerFault, match=words):
        attack(peer)


def test_invalid_key_files_are_ignored(ring: KeyRing) -> None:
    """A key is no longer allowed when its file is deleted."""
    keys = ring.make("good")
    ring.allow("good", keys)
    for name, text in (("empty", b""), ("short", b'public-key = "abc"'), ("binary", bytes(range(256)))):
        (ring.known / f"{name}.key").write_bytes(text)
    known = KnownKeys(ring.known, b"")
    assert known.name_of(keys.public) == "good"
    (ring.known / "good.key").unlink()
    assert known.name_of(keys.public) is None


def test_key_is_revoked_by_a_file_of_the_same_size_and_date(ring: KeyRing) -> None:
    """As after `cp -p` from an image whose files all have one date."""
    old, known = make_keys(), KnownKeys(ring.known, b"")

    def owner_after(keys: KeyFile) -> str | None:
        ring.allow("app", keys)
        os.utime(ring.known / "app.key", (1, 1))
        return known.name_of(old.public)

    assert owner_after(old) == "app"
    wait_until(lambda: owner_after(make_keys()) is None, WAIT_S)  # the file system's clock has ticks


def test_key_files_of_zmq_auth_can_be_used(tmp_path: Path) -> None:
    """Other ZeroMQ programs create such files."""
    import zmq.auth

    public_file, secret_file = zmq.auth.create_certificates(tmp_path, "theirs")
    assert read_key_file(Path(public_file)) == read_key_file(Path(secret_file))._replace(secret=b"")
    check_curve(CurveConfig(secret_key_file=secret_file))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (None, "No such file"),
        (b"public-key = abc", "there is no CURVE key in it"),
        (key_file_text(make_keys(), secret=False), "there is no secret key in it"),
        (key_file_text(make_keys()._replace(public=make_keys().public), secret=True), "do not belong together"),
    ],
)
def test_unusable_own_key_raises_config_error(tmp_path: Path, text: bytes | None, message: str) -> None:
    path = tmp_path / "node.key_secret"
    if text is not None:
        path.write_bytes(text)
    with pytest.raises(ConfigError, match=message) as caught:
        check_curve(CurveConfig(secret_key_file=str(path)))
    assert str(path) in str(caught.value)

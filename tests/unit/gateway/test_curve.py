"""CURVE of ZeroMQ clients: allowed and refused keys, and key changes without a restart."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest
import zmq
from clusters import wait_until
from zmq_sockets import Context

from actors.gateway.transports.zmq.curve import Curve, KnownKeys, check_curve, make_keys
from actors.runtime.actor import ActorMetrics
from config.tls import CurveConfig
from protocol.curve import KeyFile, key_file_text, read_key_file
from protocol.errors import ConfigError

WAIT_S = 20
REFUSED = 'actd_curve_refused_total{reason="key"}'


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


class Server:
    """A listening socket with CURVE, in a context of its own."""

    def __init__(self, config: CurveConfig) -> None:
        self.metrics = ActorMetrics()
        self.context = Context()
        self._curve = Curve(config, self.context, self.metrics)
        self.socket = self.context.socket(zmq.PULL)
        self._curve.secure(self.socket)
        self.address = f"tcp://127.0.0.1:{self.socket.bind_to_random_port('tcp://127.0.0.1')}"

    def is_reached(self, context: Context, client: KeyFile, server: KeyFile) -> bool:
        """Connect with these keys and send a message; return whether it arrives. If not, the refusal was counted."""
        refused_before = self.metrics.counters.get(REFUSED, 0)
        socket = context.socket(zmq.PUSH)
        socket.setsockopt(zmq.CURVE_SERVERKEY, server.public)
        socket.setsockopt(zmq.CURVE_SECRETKEY, client.secret)
        socket.setsockopt(zmq.CURVE_PUBLICKEY, client.public)
        socket.connect(self.address)
        with contextlib.suppress(zmq.Again):  # the connection can be refused before there is something to send
            socket.send(b"hello", zmq.NOBLOCK)
        wait_until(lambda: self.socket.poll(5) or self.metrics.counters.get(REFUSED, 0) > refused_before, WAIT_S)
        socket.close(linger=0)
        return bool(self.socket.poll(0)) and self.socket.recv() == b"hello"

    def close(self) -> None:
        self.socket.close(linger=0)
        self._curve.close()
        self.context.close_all()


@pytest.fixture(name="ring")
def key_ring(tmp_path: Path) -> KeyRing:
    return KeyRing(tmp_path)


@pytest.fixture
def clients() -> Iterator[Context]:
    made = Context()
    yield made
    made.close_all()


def test_unknown_key_is_refused_until_its_file_is_added(ring: KeyRing, clients: Context) -> None:
    """The refusals are counted, and no restart is needed. The node's own key is not allowed."""
    node, client = ring.make("node"), ring.make("client")
    server = Server(ring.config("node"))
    try:
        assert not server.is_reached(clients, client, node)
        assert not server.is_reached(clients, node, node)
        ring.allow("client", client)
        assert server.is_reached(clients, client, node)
    finally:
        server.close()


def test_without_a_directory_only_the_own_key_is_allowed(ring: KeyRing, clients: Context) -> None:
    """All clients then share the node's key pair."""
    node = ring.make("node")
    server = Server(ring.config("node", directory=False))
    try:
        assert server.is_reached(clients, node, node)
        assert not server.is_reached(clients, make_keys(), node)
        # Without this option libzmq would accept all keys if there were no ZAP handler.
        assert server.socket.zap_enforce_domain == 1
    finally:
        server.close()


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

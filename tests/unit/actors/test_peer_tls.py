"""TLS between members: the sockets, etcd's rules for certificates, and handshakes of strangers."""

import contextlib
import re
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from ipaddress import ip_address
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from certificate_files import CertificateFiles
from clusters import free_ports, wait_until
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from actors.links.peers import PeerLinks, PeerListener
from actors.links.poller import SocketPoller
from actors.links.zmtp import CALLER_REFUSES
from actors.runtime.actor import ActorMetrics
from actors.tls import peers
from actors.tls.certificates import check_tls
from actors.tls.peers import PeerTls, TlsSocket, names_host
from actors.tls.x509 import CertificateAndKey, cross_sign, issue, make_ca
from config.node import NodeConfig
from config.tls import PeerTlsConfig, TlsConfig
from protocol.errors import ConfigError
from protocol.files import replace_file
from protocol.node import NodeIdentity
from protocol.types import ClusterId, Incarnation, MemberId, StoreId

WAIT_S = 20
ONE, TWO = MemberId(0x11), MemberId(0x22)
LARGE = 3_000_000


def identity(member: MemberId) -> NodeIdentity:
    return NodeIdentity(ClusterId(5), member, f"n{member}", StoreId(3), Incarnation(1), ())


class Certificates(CertificateFiles):
    """A CA and the certificates of members."""

    def member(self, name: str = "member", *hosts: str, **changes: Any) -> PeerTlsConfig:
        """Issue a certificate for both directions; return the settings of a member that uses it."""
        pair = issue(self.ca, name, hosts or ("127.0.0.1",), 10, server=True, client=True)
        cert_file, key_file = self.write(name, pair)
        settings = {"cert_file": str(cert_file), "key_file": str(key_file), "trusted_ca_file": str(self.ca_file)}
        return PeerTlsConfig(**{**settings, **changes})


class Pair:
    """Member ONE, which connects, and member TWO, which listens."""

    def __init__(self, sockets: SocketPoller, one: PeerTlsConfig, two: PeerTlsConfig, schemes: tuple[str, str]) -> None:
        port = free_ports(1)[0]
        self.place = ("127.0.0.1", port)
        self.address = f"tls://127.0.0.1:{port}"
        self.sockets = sockets
        self.metrics, self.link_metrics = ActorMetrics(), ActorMetrics()
        self.listener = PeerListener(
            sockets,
            identity(TWO),
            f"{schemes[1]}://127.0.0.1:{port}",
            self.metrics,
            accept_tls=PeerTls(two, Path(), self.metrics).accept_from,
        )
        self.links = PeerLinks(
            sockets,
            identity(ONE),
            {TWO: (f"{schemes[0]}://127.0.0.1:{port}",)},
            self.link_metrics,
            connect_to=PeerTls(one, Path(), self.link_metrics).connect,
        )

    def exchange(self, *bodies: bytes) -> list[bytes]:
        """Send messages if there is a connection; return the messages that have arrived."""
        for body in bodies or (b"hello",):
            self.links.stage(TWO, body, bulk=False, actor="raft")
        self.links.flush()
        self.sockets.wait(5)
        return [bytes(body) for _, packet in self.listener.receive() for body in packet]

    def failures(self, direction: str) -> set[str]:
        """Return the reasons of the failed handshakes that one side has counted."""
        counters = dict((self.metrics if direction == "in" else self.link_metrics).counters)
        name = f'actd_peer_tls_failures_total{{direction="{direction}",reason="'
        return {key.removeprefix(name).removesuffix('"}') for key in counters if key.startswith(name)}

    def await_failure(self, direction: str, reason: str) -> None:
        """Exchange messages until a side has counted `reason`. No message may arrive."""

        def failed() -> bool:
            assert self.exchange() == []
            return reason in self.failures(direction)

        wait_until(failed, WAIT_S, f"{direction}: {reason}")


MakePair = Callable[..., Pair]


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return Certificates(tmp_path_factory.mktemp("certificates"))


@pytest.fixture(name="make_pair")
def pair_maker(sockets: SocketPoller) -> Iterator[MakePair]:
    made: list[Pair] = []

    def make(one: PeerTlsConfig, two: PeerTlsConfig, schemes: tuple[str, str] = ("tls", "tls")) -> Pair:
        made.append(Pair(sockets, one, two, schemes))
        return made[-1]

    yield make
    for pair in made:
        pair.links.close()
        pair.listener.close()


@pytest.mark.parametrize("version", ["TLS1.2", "TLS1.3"])
def test_messages_of_all_sizes_arrive_in_order(certificates: Certificates, make_pair: MakePair, version: str) -> None:
    """Large ones need many TLS records, and more than the socket's buffer."""
    config = certificates.member(tls_min_version=version, tls_max_version=version)
    pair = make_pair(config, config)
    wait_until(pair.exchange, WAIT_S)
    bodies = [b"a", b"b" * 16_384, b"c" * LARGE, b"d" * 40_000, b"last"]
    arrived = pair.exchange(*bodies)

    def complete() -> bool:
        pair.sockets.wait(5)
        arrived.extend(bytes(body) for _, packet in pair.listener.receive() for body in packet)
        return b"last" in arrived

    wait_until(complete, WAIT_S)
    assert [body for body in arrived if body != b"hello"] == bodies
    assert pair.failures("in") | pair.failures("out") == set()


@pytest.mark.parametrize("scheme", ["tcp", "tls"])
def test_member_is_gone_when_it_refuses_connections_and_has_closed_its_own(
    certificates: Certificates, make_pair: MakePair, scheme: str
) -> None:
    """First only its port closes, as when a proxy in front of it restarts."""
    config = certificates.member()
    pair = make_pair(config, config, (scheme, scheme))
    wait_until(pair.exchange, WAIT_S, "a message arrives")
    assert pair.listener.hears(ONE)
    pair.listener.close()
    wait_until(lambda: pair.exchange() or pair.links.refusing, WAIT_S, "an attempt is refused")
    assert pair.links.take_gone(hears=lambda _member: True) == []
    assert pair.links.take_gone(hears=lambda _member: False) == [TWO]
    assert not pair.listener.hears(ONE)


def test_member_without_certificate_is_refused(certificates: Certificates, make_pair: MakePair) -> None:
    """Both sides count the reason: the refused one learns it from the TLS alert."""
    pair = make_pair(PeerTlsConfig(), certificates.member())
    pair.await_failure("out", "bad_certificate")  # without a CA file it does not trust the other side either
    only_ca = certificates.member().model_copy(update={"cert_file": "", "key_file": ""})
    pair = make_pair(only_ca, certificates.member())
    pair.await_failure("in", "no_certificate")
    pair.await_failure("out", "member_sent_alert")


def test_certificates_of_another_ca_are_refused_in_both_directions(
    certificates: Certificates, make_pair: MakePair, tmp_path: Path
) -> None:
    other = Certificates(tmp_path / "other", "other CA")
    both = tmp_path / "both.pem"
    both.write_bytes(certificates.ca_file.read_bytes() + other.ca_file.read_bytes())
    trusting = {"trusted_ca_file": str(both)}
    make_pair(other.member(), certificates.member(**trusting)).await_failure("out", "bad_certificate")
    make_pair(other.member(**trusting), certificates.member()).await_failure("in", "bad_certificate")


@pytest.mark.parametrize("has_rotated", [False, True])
def test_refusal_shows_a_missed_rotation_only_with_a_successor_of_our_ca(
    tmp_path: Path, make_pair: MakePair, monkeypatch: pytest.MonkeyPatch, *, has_rotated: bool
) -> None:
    certificates = Certificates(tmp_path)
    certificates.ca = make_ca("first", 10, path_length=None)
    certificates.ca_file.write_bytes(certificates.ca.certificate_pem)
    monkeypatch.setattr(peers, "renews_itself", lambda _path: True)
    successor = make_ca("successor", 10)
    own = issue(successor if has_rotated else certificates.ca, "two", ("127.0.0.1",), 10, server=True, client=True)
    cert_file, key_file = certificates.write("two", own)
    cert_file.write_bytes(own.certificate_pem + cross_sign(certificates.ca, successor).public_bytes(Encoding.PEM))
    trusted, _ = certificates.write("successor", successor)
    other = PeerTlsConfig(cert_file=str(cert_file), key_file=str(key_file), trusted_ca_file=str(trusted))
    pair = make_pair(certificates.member(), other)
    wait_until(lambda: pair.exchange() or pair.failures("out"), WAIT_S)
    assert bool(pair.link_metrics.status.distrusted_time) == has_rotated


def test_a_failed_handshake_shows_a_caller_and_a_check_of_the_port_does_not(certificates: Certificates) -> None:
    tls, connection = PeerTls(certificates.member(), Path(), ActorMetrics()), mock.Mock()
    connection.is_of_other_cluster.return_value = True
    for error, is_caller in ((ConnectionResetError(), False), (ssl.SSLError(), True)):
        tls.refuse(connection, "10.0.0.2", error)
        assert tls.has_failed_caller is is_caller


def test_a_handshake_that_hangs_shows_a_caller(certificates: Certificates) -> None:
    tls = PeerTls(certificates.member(), Path(), ActorMetrics())
    with socket.create_server(("127.0.0.1", 0)) as listener:
        close = tls.accept_from(listener, lambda connection: connection.close())
        assert not tls.has_failed_caller
        with socket.create_connection(listener.getsockname()):
            wait_until(lambda: tls.has_failed_caller, WAIT_S)
        close()


def test_certificate_of_the_listener_must_cover_the_host(certificates: Certificates, make_pair: MakePair) -> None:
    pair = make_pair(certificates.member(), certificates.member("elsewhere", "10.9.9.9"))
    pair.await_failure("out", "bad_certificate")
    wait_until(lambda: pair.exchange() or pair.listener.fault == CALLER_REFUSES, WAIT_S, "the listener is told")


@pytest.mark.parametrize(
    ("hosts", "skips", "accepted"),
    [
        (("10.9.9.9",), False, False),
        (("10.9.9.9", "127.0.0.1"), False, True),
        (("10.9.9.9", "localhost"), False, True),
        (("10.9.9.9",), True, True),
    ],
)
def test_certificate_of_the_caller_must_cover_its_address(
    certificates: Certificates, make_pair: MakePair, hosts: tuple[str, ...], skips: bool, accepted: bool
) -> None:
    """Names are resolved. `skip_client_san_verification` disables the check."""
    caller = certificates.member("caller", *hosts)
    pair = make_pair(caller, certificates.member(skip_client_san_verification=skips))
    if accepted:
        wait_until(pair.exchange, WAIT_S)
    else:
        pair.await_failure("in", "not_allowed")


def test_certificate_with_an_undecodable_name_is_refused(
    certificates: Certificates, make_pair: MakePair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The thread that does the handshakes continues: the next member is accepted."""
    config = certificates.member()
    pair = make_pair(config, config)
    wait_until(pair.exchange, WAIT_S)
    invalid = {"subjectAltName": (("IP Address", "<invalid>"),)}
    with monkeypatch.context() as patched:
        patched.setattr(TlsSocket, "certificate", lambda _self: invalid)
        pair.links.close()
        pair.await_failure("in", "not_allowed")
    wait_until(pair.exchange, WAIT_S)


def test_caller_without_alternative_names_is_accepted(certificates: Certificates, make_pair: MakePair) -> None:
    """As in etcd; many certificates have only a common name. A second certificate can be for connections to others."""
    cert_file, key_file = certificates.write("nameless", issue(certificates.ca, "nameless", (), 10, client=True))
    caller = certificates.member(client_cert_file=str(cert_file), client_key_file=str(key_file))
    listener = certificates.member(allowed_cns=("nameless", "member"))
    wait_until(make_pair(caller, listener).exchange, WAIT_S)


def test_allowed_names_are_checked_in_both_directions(certificates: Certificates, make_pair: MakePair) -> None:
    strict = certificates.member("strict", allowed_cns=("strict",))
    make_pair(certificates.member("other"), strict).await_failure("in", "not_allowed")
    make_pair(strict, certificates.member("other")).await_failure("out", "not_allowed")
    wait_until(make_pair(strict, strict).exchange, WAIT_S)


def test_revoked_certificate_is_refused_when_the_list_changes(certificates: Certificates, make_pair: MakePair) -> None:
    revoked = issue(certificates.ca, "stolen", ("127.0.0.1",), 10, server=True, client=True)
    cert_file, key_file = certificates.write("stolen", revoked)
    caller = certificates.member(client_cert_file=str(cert_file), client_key_file=str(key_file))
    listener = certificates.member(crl_file=str(certificates.revoke()))
    pair = make_pair(caller, listener)
    wait_until(pair.exchange, WAIT_S)
    certificates.revoke(revoked)
    pair.links.close()
    pair.await_failure("in", "bad_certificate")
    assert pair.metrics.counters["actd_tls_reloads_total"] == 1


@pytest.mark.parametrize("direction", ["in", "out"])
def test_open_link_ends_when_one_side_removes_the_ca(
    certificates: Certificates, make_pair: MakePair, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, direction: str
) -> None:
    monkeypatch.setattr(peers, "TRUST_CHECK_S", 0.01)
    ca_file, other = tmp_path / "ca.pem", certificates.member()
    ca_file.write_bytes(certificates.ca.certificate_pem)
    removing = other.model_copy(update={"trusted_ca_file": str(ca_file)})
    pair = make_pair(other, removing) if direction == "in" else make_pair(removing, other)
    wait_until(pair.exchange, WAIT_S)
    replace_file(ca_file, make_ca("new", 10).certificate_pem, 0o644)
    wait_until(lambda: not pair.exchange() and not pair.links.is_connected(TWO), WAIT_S)
    pair.await_failure(direction, "bad_certificate")


def test_link_connects_when_its_certificate_file_becomes_readable(
    certificates: Certificates, make_pair: MakePair, tmp_path: Path
) -> None:
    """The files are read again for each attempt."""
    config = certificates.member()
    missing = tmp_path / "later.pem"
    pair = make_pair(config.model_copy(update={"cert_file": str(missing)}), config)
    pair.await_failure("out", "own_files")
    missing.write_bytes(Path(config.cert_file).read_bytes())
    wait_until(pair.exchange, WAIT_S)


@pytest.mark.parametrize(("schemes", "direction"), [(("tls", "tcp"), "out"), (("tcp", "tls"), "in")])
def test_members_with_and_without_tls_do_not_connect(
    certificates: Certificates, make_pair: MakePair, schemes: tuple[str, str], direction: str
) -> None:
    """There is no fallback to plain text. Both sides report what is wrong."""
    config = certificates.member()
    pair = make_pair(config, config, schemes)
    pair.await_failure(direction, "plain_text")
    if direction == "out":
        wait_until(lambda: not pair.exchange() and "http instead of https" in pair.listener.fault, WAIT_S)


def test_auto_tls_encrypts_without_authentication(sockets: SocketPoller, tmp_path: Path) -> None:
    """Each member accepts the self-signed certificate of the others. The certificate is created once."""
    from actors.tls.certificates import make_peer_certificate

    node = NodeConfig.model_validate(
        {
            "name": "n1", "client": "127.0.0.1:1", "peer": f"127.0.0.1:{free_ports(1)[0]}", "zmq": "",
            "peer_transport_security": {"auto_tls": True},
        }
    )  # fmt: skip
    assert node.peer_urls == (f"https://{node.peer}",)
    make_peer_certificate(node, tmp_path)
    certificate = (tmp_path / "fixtures" / "peer" / "cert.pem").read_bytes()
    make_peer_certificate(node, tmp_path)
    assert (tmp_path / "fixtures" / "peer" / "cert.pem").read_bytes() == certificate
    tls = PeerTls(node.peer_transport_security, tmp_path, ActorMetrics())
    address = node.peer_listeners[0].peer_listen()
    listener = PeerListener(sockets, identity(TWO), address, ActorMetrics(), accept_tls=tls.accept_from)
    links = PeerLinks(sockets, identity(ONE), {TWO: (address,)}, ActorMetrics(), connect_to=tls.connect)
    with contextlib.closing(listener), contextlib.closing(links):

        def arrived() -> bool:
            links.stage(TWO, b"hello", bulk=False, actor="raft")
            links.flush()
            sockets.wait(5)
            return bool(listener.receive())

        wait_until(arrived, WAIT_S)


# --- strangers -------------------------------------------------------------------------------------


def test_silent_strangers_do_not_keep_members_out(
    certificates: Certificates, make_pair: MakePair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Above the limit, the host with most unfinished handshakes loses its oldest one."""
    monkeypatch.setattr(peers, "HANDSHAKES_MAX", 5)
    config = certificates.member()
    pair = make_pair(config, config, ("tcp", "tls"))  # the link of the pair itself never connects
    with contextlib.ExitStack() as stack:
        strangers = [stack.enter_context(socket.create_connection(pair.place)) for _ in range(12)]
        for stranger in strangers[:7]:
            stranger.settimeout(WAIT_S)
            with contextlib.suppress(ConnectionResetError):
                assert stranger.recv(1) == b"", "it was closed"
        member = PeerTls(config, Path(), ActorMetrics()).connect(pair.address)
        member.close()


def test_handshakes_do_not_use_the_thread_of_the_actor(certificates: Certificates, make_pair: MakePair) -> None:
    """While the actor's thread does nothing, a member still completes its handshake."""
    config = certificates.member()
    pair = make_pair(config, config)
    connection = PeerTls(config, Path(), ActorMetrics()).connect(pair.address)
    connection.close()


def test_refused_stranger_learns_the_reason(certificates: Certificates, make_pair: MakePair) -> None:
    """It has already sent data when the listener refuses it, and the connection is not reset before it reads."""
    config = certificates.member()
    pair = make_pair(config, config)
    context = ssl.create_default_context(cafile=str(certificates.ca_file))
    with (
        socket.create_connection(pair.place, WAIT_S) as plain,
        context.wrap_socket(plain, server_hostname="127.0.0.1") as secured,
    ):
        secured.sendall(b"early data")
        with pytest.raises(ssl.SSLError, match=r"(?i)certificate.required"):
            secured.recv(1)


def test_closing_the_listener_ends_its_thread_and_connections(certificates: Certificates, make_pair: MakePair) -> None:
    config = certificates.member()
    pair = make_pair(config, config, ("tcp", "tls"))
    with socket.create_connection(pair.place, WAIT_S) as stranger:
        pair.listener.close()
        with contextlib.suppress(ConnectionResetError):
            assert stranger.recv(1) == b""
    assert not [thread for thread in threading.enumerate() if thread.name == "peer handshakes"]
    with socket.create_server(pair.place):
        pass


def test_names_are_resolved_in_both_directions(monkeypatch: pytest.MonkeyPatch) -> None:
    """A wildcard matches only names that the address resolves to."""
    monkeypatch.setattr(socket, "gethostbyaddr", lambda host: {"10.0.0.1": ("a.example.org.", [], [])}[host])

    def getaddrinfo(name: str, *_: object, **__: object) -> list[Any]:
        if name != "b.example.org":
            raise socket.gaierror
        return [(0, 0, 0, "", ("10.0.0.1", 0))]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    assert names_host(["A.example.org"], "10.0.0.1")
    assert names_host(["*.example.org"], "10.0.0.1")
    assert names_host(["x.org", "b.example.org"], "10.0.0.1")
    assert not names_host(["*.org.example", "c.example.org"], "10.0.0.1")
    assert not names_host([], "10.0.0.1")


def test_connection_leaves_from_the_source_address() -> None:
    """Other members compare this address with the certificate."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        tls = PeerTls(PeerTlsConfig(), Path(), ActorMetrics(), "127.0.0.5")
        connection = tls.connect(f"tcp://127.0.0.1:{server.getsockname()[1]}")
        accepted, (host, _) = server.accept()
        accepted.close()
        connection.close()
    assert host == "127.0.0.5"


def test_node_of_actd_init_sends_nothing_in_plain_text(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actors.tls.peers.renews_itself", lambda _file: True)
    with socket.create_server(("127.0.0.1", 0)) as server, pytest.raises(ConnectionAbortedError):
        PeerTls(PeerTlsConfig(), Path(), ActorMetrics()).connect(f"tcp://127.0.0.1:{server.getsockname()[1]}")


# --- certificates that Go accepts ------------------------------------------------------------------


def odd_member(certificates: Certificates, name: str, oddity: str, issuer_key: Any = None) -> PeerTlsConfig:
    """Return the settings of a member whose certificate has "the CA's subject" or "no digitalSignature"."""
    ca, key = certificates.ca, ec.generate_private_key(ec.SECP256R1())
    subject = ca.certificate.subject if oddity == "the CA's subject" else x509.Name.from_rfc4514_string(f"CN={name}")
    validity = ca.certificate.not_valid_before_utc, ca.certificate.not_valid_after_utc
    builder = x509.CertificateBuilder(ca.certificate.subject, subject, key.public_key(), 7, *validity)
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))]), False)
    if oddity == "no digitalSignature":
        builder = builder.add_extension(x509.KeyUsage(False, False, True, *[False] * 6), True)
    cert_file, key_file = certificates.write(name, CertificateAndKey(builder.sign(issuer_key or ca.key, SHA256()), key))
    return certificates.member(cert_file=str(cert_file), key_file=str(key_file))


def problems(config: PeerTlsConfig, *, is_alone: bool = False) -> str:
    """Return the warnings before the start of a node with these settings."""
    node = NodeConfig(
        name="n", client="127.0.0.1:1", peer="127.0.0.1:2", zmq="127.0.0.1:3", peer_transport_security=config
    )
    return "\n".join(check_tls(node, is_alone=is_alone))


@pytest.mark.parametrize(("name", "host"), [("a.example", "a.example."), ("a.example.", "a.example."), ("*.b", "a.b")])
def test_host_of_a_member_is_compared_as_in_go(
    certificates: Certificates, make_pair: MakePair, monkeypatch: pytest.MonkeyPatch, name: str, host: str
) -> None:
    """A final dot does not count, and a wildcard needs only one further label."""
    pair = make_pair(certificates.member(), certificates.member("named", name))
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: [(socket.AF_INET, socket.SOCK_STREAM, 0, "", pair.place)])
    caller = PeerTls(certificates.member(), Path(), ActorMetrics())
    caller.connect(f"tls://{host}:1").close()
    with pytest.raises(ConnectionAbortedError, match="is not an alternative name"):
        caller.connect(f"tls://other.{host}:1")


def test_members_can_share_a_certificate_with_the_subject_of_its_ca(
    certificates: Certificates, make_pair: MakePair
) -> None:
    """Others refuse it, as the start says. One that only has the CA's name, but not its signature, is never trusted."""
    shared = odd_member(certificates, "shared", "the CA's subject")
    wait_until(make_pair(shared, shared).exchange, WAIT_S)
    make_pair(certificates.member(), shared).await_failure("out", "bad_certificate")
    assert "shared.pem has the subject of its CA" in problems(shared)
    forged = odd_member(certificates, "forged", "the CA's subject", ec.generate_private_key(ec.SECP256R1()))
    make_pair(forged, forged).await_failure("out", "bad_certificate")


def test_start_says_what_openssl_has_against_the_own_certificates(certificates: Certificates) -> None:
    """It is refused only if no member can accept the certificate, and the node needs other members."""
    assert problems(certificates.member()) == ""
    unusable = odd_member(certificates, "odd", "no digitalSignature")
    remedy = "other members refuse .*odd.pem: .* issue it again with digitalSignature in keyUsage"
    with pytest.raises(ConfigError, match=remedy):
        problems(unusable)
    assert re.search(remedy, problems(unusable, is_alone=True))
    cert_file, key_file = certificates.write("old", issue(certificates.ca, "old", (), -1, server=True, client=True))
    assert "has expired" in problems(certificates.member(cert_file=str(cert_file), key_file=str(key_file)))
    for tls, expected in (
        (certificates.config(), []),
        (TlsConfig(cert_file=str(cert_file), key_file=str(key_file)), [True]),
    ):
        node = NodeConfig(
            name="n", client="127.0.0.1:1", peer="127.0.0.1:2", zmq="127.0.0.1:3", client_transport_security=tls
        )
        assert ["clients may refuse" in line for line in check_tls(node, is_alone=True)] == expected

"""The client port with TLS: certificates of clients, errors that clients get, and reloads without a restart."""

import asyncio
import http.client
import socket
import ssl
import subprocess
import threading
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import cast
from unittest import mock

import grpc
import pytest
from certificate_files import CertificateFiles
from clusters import wait_until
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509 import UnrecognizedExtension, load_pem_x509_crl
from cryptography.x509.oid import ExtensionOID
from echo_gateway import EchoGateway, echo_gateway
from structlog.testing import capture_logs

from actors.gateway.transports.listener.http2 import Http2Socket
from actors.runtime.actor import ActorMetrics
from actors.tls.contexts import Reloaded, ServerTls
from actors.tls.transport import HANDSHAKE_MS_MAX, Handshakes, TlsConnection
from actors.tls.x509 import CertificateAndKey, cross_sign, issue, make_ca
from config.tls import TlsConfig
from protocol.errors import ConfigError
from protocol.files import replace_file
from protocol.protobuf import rpc_pb2 as rpc

PUT = "/etcdserverpb.KV/Put"
WAIT_S = 60


@pytest.fixture(name="files")
def certificate_files(tmp_path: Path) -> CertificateFiles:
    return CertificateFiles(tmp_path)


def put(channel: grpc.Channel, value: bytes = b"v") -> bytes:
    request = rpc.PutRequest(key=b"k", value=value).SerializeToString()
    return rpc.PutResponse.FromString(channel.unary_unary(PUT)(request, timeout=WAIT_S)).prev_kv.value


def page(gateway: EchoGateway, context: ssl.SSLContext, path: str = "/version") -> int:
    """Request a page over HTTP/1.1 and TLS; return the status."""
    connection = http.client.HTTPSConnection("127.0.0.1", gateway.client_port.port, context=context, timeout=WAIT_S)
    with closing(connection):
        connection.request("GET", path)
        return connection.getresponse().status


@contextmanager
def tls_connection(gateway: EchoGateway, context: ssl.SSLContext) -> Iterator[ssl.SSLSocket]:
    """A TLS connection after the client's part of the handshake."""
    with (
        socket.create_connection(("127.0.0.1", gateway.client_port.port), WAIT_S) as plain,
        context.wrap_socket(plain, server_hostname="localhost") as connection,
    ):
        yield connection


def failures(gateway: EchoGateway) -> dict[str, float]:
    """Return the number of failed handshakes by reason."""
    start = 'actd_tls_handshakes_failed_total{reason="'
    return {key[len(start) : -2]: count for key, count in gateway.counters().items() if key.startswith(start)}


def refusal(gateway: EchoGateway, context: ssl.SSLContext) -> str:
    """Request a page, which must fail; return the error text of the client's TLS library."""
    with pytest.raises((ssl.SSLError, OSError, http.client.HTTPException)) as caught:
        page(gateway, context)
    return str(caught.value)


def test_grpc_and_pages_share_the_tls_port(files: CertificateFiles) -> None:
    with echo_gateway(tls=files.config()) as gateway, files.channel(gateway.address) as channel:
        assert put(channel, bytes(range(256)) * 4000) == bytes(range(256)) * 4000
        assert page(gateway, files.context()) == 200
        assert gateway.counters()["actd_tls_handshakes_total"] == 2


def test_http_and_https_share_one_port(files: CertificateFiles) -> None:
    """The first byte of a connection decides. Plain text is served only if the port has an http URL too."""
    with (
        echo_gateway(tls=files.config(), tls_is_optional=True) as gateway,
        files.channel(gateway.address) as secure_channel,
        grpc.insecure_channel(gateway.address) as plain_channel,
    ):
        assert (put(secure_channel), put(plain_channel)) == (b"v", b"v")
        assert page(gateway, files.context()) == 200
        with urllib.request.urlopen(f"http://{gateway.address}/version", timeout=WAIT_S) as plain_page:
            assert plain_page.status == 200
        assert failures(gateway) == {}


@pytest.mark.parametrize(("offered", "chosen"), [(("h2", "http/1.1"), "h2"), (("http/1.1",), "http/1.1")])
def test_protocol_is_negotiated_with_alpn(files: CertificateFiles, offered: tuple[str, ...], chosen: str) -> None:
    """The server prefers h2 to http/1.1."""
    with (
        echo_gateway(tls=files.config()) as gateway,
        tls_connection(gateway, files.context(alpn=offered)) as connection,
    ):
        assert connection.selected_alpn_protocol() == chosen


@pytest.mark.parametrize("setting", ["client_cert_auth", "trusted_ca_file"])
def test_client_without_certificate_is_refused(files: CertificateFiles, setting: str) -> None:
    """Each of the two settings requires a certificate, as in etcd. The client gets the reason."""
    settings = {setting: True if setting == "client_cert_auth" else str(files.ca_file)}
    with echo_gateway(tls=files.config(**settings)) as gateway:
        assert "certificate required" in refusal(gateway, files.context()).lower()
        assert failures(gateway) == {"no_certificate": 1}


@pytest.mark.parametrize(("auth", "name"), [(True, "alice"), (False, "")])
def test_common_name_is_set_only_with_client_cert_auth(files: CertificateFiles, auth: bool, name: str) -> None:
    """With a CA alone the certificate is checked, but names no user."""
    files.client("alice")
    config = files.config(trusted_ca_file=str(files.ca_file), client_cert_auth=auth)
    with echo_gateway(tls=config) as gateway, files.channel(gateway.address, "alice") as channel:
        assert put(channel) == b"v"
        names = [one.holder.common_name for one in gateway.client_port.connections if isinstance(one, Http2Socket)]
        assert names == [name]


def expired(files: CertificateFiles) -> dict[str, object]:
    files.client("mallory", days=-1)
    return {}


def foreign(files: CertificateFiles) -> dict[str, object]:
    files.client("mallory", ca=make_ca("another CA", 10))
    return {}


def for_servers(files: CertificateFiles) -> dict[str, object]:
    files.write("mallory", issue(files.ca, "mallory", (), 10, server=True))
    return {}


def revoked(files: CertificateFiles) -> dict[str, object]:
    return {"crl_file": str(files.revoke(files.client("mallory")))}


def with_other_name(files: CertificateFiles) -> dict[str, object]:
    """A valid certificate whose common name is not allowed."""
    files.client("mallory")
    return {"allowed_cns": ("alice", "bob")}


def with_other_host(files: CertificateFiles) -> dict[str, object]:
    """A valid certificate for a host that is not allowed; its common name does not count as a host."""
    files.client("mallory", hosts=("other.example",))
    return {"allowed_hostnames": ("mallory", "a.example", "10.0.0.1")}


def with_undecodable_name(files: CertificateFiles) -> dict[str, object]:
    """A valid certificate with a DNS name that is no text."""
    name = UnrecognizedExtension(ExtensionOID.SUBJECT_ALTERNATIVE_NAME, b"\x30\x03\x82\x01\xff")
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(x509, "SubjectAlternativeName", lambda _names: name)
        files.client("mallory", hosts=("replaced",))
    return {}


def with_invalid_address(files: CertificateFiles) -> dict[str, object]:
    """A valid certificate with an IP address of five bytes."""
    address = UnrecognizedExtension(ExtensionOID.SUBJECT_ALTERNATIVE_NAME, b"\x30\x07\x87\x05\x01\x02\x03\x04\x05")
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(x509, "SubjectAlternativeName", lambda _names: address)
        files.client("mallory", hosts=("replaced",))
    return {"allowed_hostnames": ("10.0.0.1", "a.example")}


@pytest.mark.parametrize(
    ("prepare", "error", "reason"),
    [
        (expired, "certificate expired", "bad_certificate"),
        (foreign, "unknown ca", "bad_certificate"),
        (for_servers, "certificate", "bad_certificate"),
        (revoked, "", "bad_certificate"),
        (with_other_name, "", "not_allowed"),
        (with_other_host, "", "not_allowed"),
        (with_undecodable_name, "", "not_allowed"),
        (with_invalid_address, "", "not_allowed"),
    ],
)
def test_client_with_invalid_certificate_is_refused(
    files: CertificateFiles, prepare: Callable[[CertificateFiles], dict[str, object]], error: str, reason: str
) -> None:
    """The client gets TLS's reason if there is one, the failure is counted, and other clients are served."""
    settings = prepare(files)
    good = files.client("alice", hosts=("a.example",))
    assert good.certificate
    config = files.config(trusted_ca_file=str(files.ca_file), client_cert_auth=True, **settings)
    with echo_gateway(tls=config) as gateway:
        assert error in refusal(gateway, files.context("mallory")).lower()
        assert failures(gateway) == {reason: 1}
        assert page(gateway, files.context("alice")) == 200


def test_client_that_does_not_trust_the_server_is_counted(files: CertificateFiles) -> None:
    """The client sends an alert."""
    with echo_gateway(tls=files.config()) as gateway:
        with pytest.raises(ssl.SSLCertVerificationError):
            page(gateway, ssl.create_default_context())
        wait_until(lambda: failures(gateway) == {"client_sent_alert": 1}, WAIT_S)


def test_plain_http_request_gets_400_with_reason(files: CertificateFiles) -> None:
    with echo_gateway(tls=files.config()) as gateway:
        connection = http.client.HTTPConnection("127.0.0.1", gateway.client_port.port, timeout=WAIT_S)
        with closing(connection):
            connection.request("GET", "/version")
            answer = connection.getresponse()
            assert (answer.status, answer.read()) == (400, b"Client sent an HTTP request to an HTTPS server.\n")
        assert failures(gateway) == {"plain_text": 1}


def test_plain_grpc_client_fails_and_reconnects_with_a_pause(files: CertificateFiles) -> None:
    """The client gets the reason, and the port counts only one connection."""
    with (
        echo_gateway(tls=files.config()) as gateway,
        grpc.insecure_channel(f"127.0.0.1:{gateway.client_port.port}") as channel,
    ):
        with pytest.raises(grpc.RpcError) as refused:
            channel.unary_unary("/a.B/C")(b"", timeout=WAIT_S)
        assert refused.value.code() is grpc.StatusCode.UNAVAILABLE
        assert "HTTP status 400" in refused.value.details()
        assert failures(gateway) == {"plain_text": 1}


@pytest.mark.parametrize("data", [b"\x00\x01\x02", b"\x16\x03\x01\x00\x05hello", b"\x16" * 2000])
def test_invalid_handshake_closes_only_its_own_connection(files: CertificateFiles, data: bytes) -> None:
    with echo_gateway(tls=files.config()) as gateway:
        with socket.create_connection(("127.0.0.1", gateway.client_port.port), WAIT_S) as plain:
            plain.sendall(data)
            while plain.recv(4096):
                pass
        assert page(gateway, files.context()) == 200
        assert sum(failures(gateway).values()) == 1


def test_new_server_certificate_is_used_without_restart(files: CertificateFiles) -> None:
    with echo_gateway(tls=files.config()) as gateway, files.channel(gateway.address) as channel:
        assert put(channel) == b"v"
        renewed = issue(files.ca, "server", ("127.0.0.1", "localhost", "renewed"), 10, server=True)
        files.write("server", renewed)
        with tls_connection(gateway, files.context()) as connection:
            shown = connection.getpeercert()
        assert shown is not None
        assert int(str(shown["serialNumber"]), 16) == renewed.certificate.serial_number
        assert put(channel) == b"v"
        assert gateway.counters()["actd_tls_reloads_total"] == 1


def test_new_certificate_is_used_only_with_its_key(files: CertificateFiles) -> None:
    """Until the new key is written, connections get the old certificate."""
    with echo_gateway(tls=files.config()) as gateway:
        renewed = issue(files.ca, "server", ("127.0.0.1", "localhost"), 10, server=True)
        replace_file(files.cert_file, renewed.certificate_pem, 0o644)
        assert page(gateway, files.context()) == 200
        assert gateway.counters()["actd_tls_reloads_failed_total"] == 1
        replace_file(files.key_file, renewed.key_pem, 0o600)
        with tls_connection(gateway, files.context()) as connection:
            shown = connection.getpeercert()
        assert shown is not None
        assert int(str(shown["serialNumber"]), 16) == renewed.certificate.serial_number


def test_new_client_ca_is_used_without_restart(files: CertificateFiles) -> None:
    """Clients of a removed CA are refused, even if they resume a session."""
    files.client("alice")
    old_ca, new_ca = files.ca, make_ca("new CA", 10)
    files.client("carol", ca=new_ca)
    alice, carol = files.context("alice"), files.context("carol")
    with echo_gateway(tls=files.config(trusted_ca_file=str(files.ca_file))) as gateway:
        clients_ca = files.directory / "ca.pem"
        assert page(gateway, alice) == 200
        assert "unknown ca" in refusal(gateway, carol).lower()
        replace_file(clients_ca, old_ca.certificate_pem + new_ca.certificate_pem, 0o644)
        assert (page(gateway, alice), page(gateway, carol)) == (200, 200)
        replace_file(clients_ca, new_ca.certificate_pem, 0o644)
        assert "unknown ca" in refusal(gateway, alice).lower()
        assert page(gateway, carol) == 200


def test_connections_of_a_removed_ca_are_closed_and_others_stay(
    files: CertificateFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Mallory has the old CA's key, and has made an intermediate CA with the name of the new one."""
    monkeypatch.setattr("actors.tls.transport.TRUST_CHECK_S", 0.01)
    old_ca, new_ca, namesake = make_ca("old", 10, path_length=None), make_ca("new", 10), make_ca("new", 10)
    files.client("alice", ca=old_ca)
    files.client("carol", ca=new_ca)
    forged = issue(namesake, "mallory", [], 10, client=True)
    intermediate = CertificateAndKey(cross_sign(old_ca, namesake), namesake.key)
    cert_file, _ = files.write("mallory", forged)
    cert_file.write_bytes(forged.certificate_pem + intermediate.certificate_pem)
    clients_ca = files.directory / "clients-ca.pem"
    clients_ca.write_bytes(old_ca.certificate_pem + new_ca.certificate_pem)

    def status(connection: http.client.HTTPSConnection) -> int:
        connection.request("GET", "/version")
        with connection.getresponse() as response:
            response.read()
            return response.status

    with echo_gateway(tls=files.config(trusted_ca_file=str(clients_ca))) as gateway, ExitStack() as stack:
        place = ("127.0.0.1", gateway.client_port.port)
        *removed, kept = (
            stack.enter_context(
                closing(http.client.HTTPSConnection(*place, context=files.context(name), timeout=WAIT_S))
            )
            for name in ("alice", "mallory", "carol")
        )
        assert [status(each) for each in (*removed, kept)] == [200] * 3
        replace_file(clients_ca, new_ca.certificate_pem, 0o644)
        for each in removed:
            with suppress(ConnectionResetError):
                assert each.sock.recv(1) == b""
        assert status(kept) == 200
        assert gateway.counters()["actd_tls_handshakes_total"] == 3


def test_handshake_is_refused_if_its_ca_is_removed_before_its_end(files: CertificateFiles) -> None:
    files.client("alice")
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = files.context("alice").wrap_bio(incoming, outgoing, server_hostname="localhost")
    with (
        echo_gateway(tls=files.config(trusted_ca_file=str(files.ca_file))) as gateway,
        socket.create_connection(("127.0.0.1", gateway.client_port.port), WAIT_S) as plain,
    ):
        while True:
            try:
                client.do_handshake()
                break
            except ssl.SSLWantReadError:
                plain.sendall(outgoing.read())
                incoming.write(plain.recv(65_536))
        replace_file(files.ca_file, make_ca("new", 10).certificate_pem, 0o644)
        plain.sendall(outgoing.read())
        while plain.recv(65_536):
            pass
        assert failures(gateway) == {"bad_certificate": 1}


@pytest.mark.parametrize("encoding", [Encoding.PEM, Encoding.DER])
def test_new_revocation_list_is_used_without_restart(files: CertificateFiles, encoding: Encoding) -> None:
    """The client is refused after its certificate is revoked. As in etcd, the list is in PEM or DER."""
    alice = files.client("alice")
    config = files.config(trusted_ca_file=str(files.ca_file), crl_file=str(files.revoke()))
    with echo_gateway(tls=config) as gateway:
        assert page(gateway, files.context("alice")) == 200
        path = files.revoke(alice)
        path.write_bytes(load_pem_x509_crl(path.read_bytes()).public_bytes(encoding))
        refusal(gateway, files.context("alice"))
        assert failures(gateway) == {"bad_certificate": 1}


def test_revocation_list_past_its_date_stays_in_use(files: CertificateFiles) -> None:
    """Only the revoked client is refused, not one of a CA without a list. The log and a metric show the date."""
    other_ca = make_ca("CA without a list", 10)
    files.ca_file.write_bytes(files.ca.certificate_pem + other_ca.certificate_pem)
    files.client("alice")
    files.client("bob", ca=other_ca)
    crl_file = files.revoke(files.client("mallory"), days=-0.001)
    config = files.config(trusted_ca_file=str(files.ca_file), crl_file=str(crl_file))
    with capture_logs() as logs, echo_gateway(tls=config) as gateway:
        assert [page(gateway, files.context(name)) for name in ("alice", "bob")] == [200, 200]
        refusal(gateway, files.context("mallory"))
        date = gateway.core.metrics.gauges['actd_tls_crl_next_update_timestamp_seconds{listener="tls"}']
    assert date == load_pem_x509_crl(crl_file.read_bytes()).next_update_utc.timestamp()
    assert [line["log_level"] for line in logs if line["event"] == "crl_expired"] == ["warning"]


def test_client_with_old_tls_version_is_refused(files: CertificateFiles) -> None:
    context = files.context()
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with echo_gateway(tls=files.config(tls_min_version="TLS1.3")) as gateway:
        assert "protocol version" in refusal(gateway, context).lower()
        assert failures(gateway) == {"protocol": 1}


def test_configured_version_and_cipher_suite_are_used(files: CertificateFiles) -> None:
    """cipher_suites has Go's names."""
    config = files.config(tls_max_version="TLS1.2", cipher_suites=("TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",))
    with echo_gateway(tls=config) as gateway, tls_connection(gateway, files.context()) as connection:
        assert connection.cipher() == ("ECDHE-ECDSA-AES256-GCM-SHA384", "TLSv1.2", 256)


def test_unfinished_handshakes_do_not_block_new_clients(files: CertificateFiles) -> None:
    """The oldest connections without a finished handshake are closed at `undetected_connections_max`."""
    with echo_gateway(tls=files.config(), undetected_connections_max=20) as gateway:
        address = ("127.0.0.1", gateway.client_port.port)
        idle = [socket.create_connection(address, WAIT_S) for _ in range(50)]
        for number, connection in enumerate(idle):
            if number % 2:
                connection.sendall(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc")  # the beginning of a ClientHello
        try:
            assert page(gateway, files.context()) == 200
            wait_until(lambda: gateway.counters().get("actd_idle_connections_evicted_total", 0) >= 31, WAIT_S)
            assert len(gateway.client_port.undetected) <= 20
        finally:
            for connection in idle:
                connection.close()
        wait_until(lambda: not gateway.client_port.undetected, WAIT_S)


def test_addresses_take_turns_with_their_handshakes(files: CertificateFiles) -> None:
    order: list[str] = []

    def connect_all() -> None:
        for address in ["10.0.0.1"] * 50 + ["10.0.0.2"]:
            connection = mock.Mock(TlsConnection, buffered_bytes=0, continue_handshake=partial(order.append, address))
            gateway.client_port.admit(connection, asyncio.Transport({"peername": (address, 1)}))
            connection.close = partial(gateway.client_port.remove, connection)
            gateway.client_port.plan_handshake(connection)

    with echo_gateway(tls=files.config()) as gateway:
        gateway.client_port._loop.call_soon_threadsafe(connect_all)
        wait_until(lambda: len(order) == 51, WAIT_S)
    assert order[1] == "10.0.0.2"


def test_concurrent_handshakes_all_succeed(files: CertificateFiles) -> None:
    context = files.context()
    with echo_gateway(tls=files.config()) as gateway:
        statuses: list[int] = []
        threads = [threading.Thread(target=lambda: statuses.append(page(gateway, context))) for _ in range(60)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(60)
        assert statuses == [200] * 60
        assert failures(gateway) == {}


def test_large_responses_over_tls_arrive_completely(files: CertificateFiles) -> None:
    """Together they exceed the write buffer of the connection."""
    value = bytes(1_000_000)
    with echo_gateway(tls=files.config()) as gateway, files.channel(gateway.address) as channel:
        request = rpc.PutRequest(key=b"k", value=value).SerializeToString()
        futures = [channel.unary_unary(PUT).future(request, timeout=30) for _ in range(30)]
        for future in futures:
            assert len(future.result()) > len(value)


@pytest.mark.needs("openssl")
def test_openssl_commands_in_documentation_work(tmp_path: Path) -> None:
    """Server and client accept the certificates that the commands in docs/security.md create."""
    page_text = (Path(__file__).parents[3] / "docs" / "security.md").read_text()
    script = page_text[page_text.index("```sh\n") + 6 :].partition("```")[0]
    assert script.count("openssl ") == 8
    subprocess.run(["sh", "-eu"], input=script, text=True, cwd=tmp_path, check=True, capture_output=True, timeout=60)
    config = TlsConfig(
        cert_file=str(tmp_path / "n1.pem"),
        key_file=str(tmp_path / "n1-key.pem"),
        trusted_ca_file=str(tmp_path / "ca.pem"),
        client_cert_auth=True,
    )
    context = ssl.create_default_context(cafile=tmp_path / "ca.pem")
    context.verify_flags |= ssl.VERIFY_X509_STRICT  # as in `ssl.create_default_context`
    context.load_cert_chain(tmp_path / "alice.pem", tmp_path / "alice-key.pem")
    with echo_gateway(tls=config) as gateway:
        assert page(gateway, context) == 200
        assert tmp_path.joinpath("ca-key.pem").stat().st_mode & 0o077 == 0


class StoppedLoop:
    """A loop whose clock the test sets."""

    def __init__(self) -> None:
        self.now_s = 100.0

    def time(self) -> float:
        return self.now_s


class OpenSocket(asyncio.Transport):
    """A socket whose client sends nothing more."""

    aborted = False

    def is_closing(self) -> bool:
        return self.aborted

    def abort(self) -> None:
        self.aborted = True

    def pause_reading(self) -> None:
        """Do nothing."""


class AcceptingListener:
    """Admits every connection."""

    def admit(self, _connection: object, _transport: object) -> bool:
        """Return True."""
        return True

    def remove(self, _connection: object) -> None:
        """Do nothing."""

    def plan_handshake(self, _connection: object) -> None:
        """Do nothing."""

    def protocol_after_handshake(self, _common_name: str) -> asyncio.Protocol:
        """Fail the test: no handshake is finished."""
        raise AssertionError("a handshake was finished")

    def protocol_without_tls(self) -> None:
        """Refuse connections without TLS."""


@pytest.mark.parametrize("begun", [True, False])
def test_handshake_over_time_limit_is_aborted(files: CertificateFiles, begun: bool) -> None:
    metrics, loop, transport = ActorMetrics(), StoppedLoop(), OpenSocket()
    tls = ServerTls(files.config(), files.cert_file, files.key_file, metrics)
    handshakes = Handshakes(cast("asyncio.AbstractEventLoop", loop), tls, metrics)
    connection = TlsConnection(AcceptingListener(), handshakes)
    connection.connection_made(transport)
    if begun:
        connection.data_received(b"\x16\x03\x01\x02\x00")
    loop.now_s += HANDSHAKE_MS_MAX / 1000 - 0.1
    connection.sweep(0)
    assert not transport.aborted
    loop.now_s += 0.2
    connection.sweep(0)
    assert transport.aborted
    assert metrics.counters == {'actd_tls_handshakes_failed_total{reason="timeout"}': 1}


@pytest.mark.sources
def test_failed_reload_is_repeated_without_another_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actors.tls.contexts.RELOAD_RETRY_S", 0)
    make = mock.Mock(side_effect=["old", ConfigError("no descriptor"), "new"])
    reloaded = Reloaded(make, [str(tmp_path / "ca.pem")], lambda _counter: None, "port")
    (tmp_path / "ca.pem").touch()
    assert [reloaded.current() for _ in range(3)] == ["old", "new", "new"]

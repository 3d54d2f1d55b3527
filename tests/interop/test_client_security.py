"""The client over gRPC with TLS and users, and what it says about a wrong CA, certificate, key, host or port."""

import asyncio
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import zmq
from certificate_files import CertificateFiles
from client_servers import ETCD, ETCD_37, GRPC, TIMEOUT_S, Servers, kinds, running
from clusters import free_ports
from test_client_transports import reason

from actd import ActdError, AsyncClient, AuthenticationFailed, CallTimedOut, Client, CurveKeys, PermissionDenied, Put
from actd._diagnosis import diagnose
from actd._tls import TlsFiles
from actors.tls.x509 import issue

pytestmark = pytest.mark.processes


class Secured(NamedTuple):
    """A node that requires client certificates. The user `app` may use the prefix `app/`."""

    servers: Servers
    files: CertificateFiles
    other_files: CertificateFiles

    def client(self, name: str = "root", **options: Any) -> Client:
        return Client(self.servers.endpoint, timeout_s=TIMEOUT_S, **tls_of(self.files, name), **options)


def tls_of(files: CertificateFiles, name: str) -> dict[str, Path]:
    return {"ca": files.ca_file, "cert": files.directory / f"{name}.pem", "key": files.directory / f"{name}-key.pem"}


@pytest.fixture(scope="module", params=kinds(GRPC, ETCD, only=(GRPC, ETCD, ETCD_37)))
def secured(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    directory = tmp_path_factory.mktemp("secured")
    files, other_files = CertificateFiles(directory / "pki"), CertificateFiles(directory / "other", "other CA")
    files.client("root")
    other_files.client("root")
    files.write("server", issue(files.ca, "server", ("127.0.0.1",), 10, server=True, client=True))
    flags = {"cert-file": files.cert_file, "key-file": files.key_file, "trusted-ca-file": files.ca_file}
    flags |= {"client-cert-auth": "true", "bcrypt-cost": 4}
    with running(request.param, directory, 1, flags, **tls_of(files, "root")) as servers:
        made = Secured(servers, files, other_files)
        with made.client() as root:
            for name in ("root", "app"):
                root.auth.user_add(name, "secret")
                root.auth.role_add(name)
                root.auth.user_grant_role(name, name)
            root.auth.role_grant_prefix("app", "readwrite", "app/")
            root.auth.enable()
        yield made


def test_nobody_logs_in_with_an_empty_password(secured: Secured) -> None:
    with secured.client() as root:
        root.auth.user_add("bank")
        with pytest.raises(ValueError, match="empty"):
            root.auth.user_change_password("app", "")
    with secured.client(user="bank", password="") as thief, pytest.raises(ActdError, match=r"password|authentication"):
        thief.get("app/k")


def test_user_has_its_own_rights_and_not_those_of_the_certificate(secured: Secured) -> None:
    with secured.client(user="app", password="secret") as app:
        app.put("app/k")
        with pytest.raises(PermissionDenied, match="for user app: Put 'other'"):
            app.put("other")
        with app.watch("other") as watch, pytest.raises(PermissionDenied, match="other"):
            next(watch)
        assert app.metrics().value("etcd_server_has_leader") == 1
        ((member, own),) = app.by_member().items()
        with own, pytest.raises(PermissionDenied):
            own.put("other")
        assert member.name == "n1"
    with secured.client(user="app", password="wrong") as wrong, pytest.raises(AuthenticationFailed):
        wrong.get("app/k")


def test_user_from_before_authentication_does_not_get_the_rights_of_the_certificate(secured: Secured) -> None:
    with secured.client() as root, secured.client(user="app", password="secret") as app:
        root.auth.disable()
        try:
            app.put("other")
        finally:
            root.auth.enable()
        app.put("app/k")
        if secured.servers.kind != ETCD:  # etcd 3.4 gives a client no way to ask for that
            with pytest.raises(PermissionDenied):
                app.put("other")


def test_token_is_renewed_for_calls_and_watches(secured: Secured) -> None:
    with secured.client() as root, secured.client(user="app", password="secret") as app:
        app.put("app/renewed")
        root.auth.user_change_password("app", "secret")
        revision = app.put("app/renewed").revision
        root.auth.user_change_password("app", "secret")
        with app.watch("app/renewed", start_revision=revision) as watch:
            assert next(watch).revision == revision


@pytest.mark.parametrize("loss", ["user", "password", "role", "grant", "permission", "type", "other permission"])
def test_open_watch_ends_with_the_right_to_it(secured: Secured, loss: str) -> None:
    if secured.servers.kind != GRPC:
        pytest.skip("in etcd it goes on")
    with secured.client() as root, secured.client(user=loss, password="secret") as user:
        auth = root.auth
        auth.user_add(loss, "secret")
        auth.role_add(loss)
        auth.user_grant_role(loss, loss)
        auth.role_grant_prefix(loss, "read", "open/")
        auth.role_grant_prefix(loss, "read", "other/")
        losses = {
            "user": lambda: auth.user_delete(loss),
            "password": lambda: auth.user_change_password(loss, "new"),
            "role": lambda: auth.role_delete(loss),
            "grant": lambda: auth.user_revoke_role(loss, loss),
            "permission": lambda: auth.role_revoke(loss, "open/", "open0"),
            "type": lambda: auth.role_grant_prefix(loss, "write", "open/"),
            "other permission": lambda: auth.role_revoke(loss, "other/", "other0"),
        }
        before = root.put("open/k").revision
        with user.watch("open/k", start_revision=before) as watch, user.cache("open/") as cache:
            assert next(watch).revision == before
            losses[loss]()
            after = root.put("open/k").revision
            if loss == "other permission":
                assert next(watch).revision == after
            else:
                with pytest.raises((PermissionDenied, AuthenticationFailed)):
                    next(watch)
                with pytest.raises((PermissionDenied, AuthenticationFailed), match=f"for user {loss}|authentication"):
                    cache.wait_for(after, TIMEOUT_S)


def test_watches_that_start_together_each_get_their_own_answer(secured: Secured) -> None:
    async def main() -> None:
        options = tls_of(secured.files, "root") | {"user": "app", "password": "secret", "timeout_s": TIMEOUT_S}
        async with AsyncClient(secured.servers.endpoint, **options) as app:
            keys = [f"{'app' if number % 3 else 'other'}/together/{number}" for number in range(30)]
            revision = (await app.txn().then(*(Put(key) for key in keys if key[0] == "a")).commit()).revision
            watches = [app.watch(key, start_revision=revision) for key in keys]
            events = await asyncio.gather(*map(anext, watches), return_exceptions=True)
            for key, event in zip(keys, events, strict=True):
                assert event.key == key.encode() if key[0] == "a" else isinstance(event, PermissionDenied)

    asyncio.run(asyncio.wait_for(main(), 2 * TIMEOUT_S))


def test_variables_of_etcdctl_are_enough(secured: Secured, monkeypatch: pytest.MonkeyPatch) -> None:
    tls = tls_of(secured.files, "root")
    variables = {"CACERT": tls["ca"], "CERT": tls["cert"], "KEY": tls["key"], "USER": "app:secret"}
    for name, value in {**variables, "ENDPOINTS": secured.servers.cluster.client_address("n1")}.items():
        monkeypatch.setenv(f"ETCDCTL_{name}", str(value))
    with Client(timeout_s=TIMEOUT_S) as app, Client(timeout_s=TIMEOUT_S, user="") as root:
        app.put("app/k")
        root.put("other")
        with pytest.raises(PermissionDenied):
            app.put("other")


def test_each_mistake_with_tls_has_its_reason(secured: Secured) -> None:
    endpoint = secured.servers.endpoint
    right, other = tls_of(secured.files, "root"), tls_of(secured.other_files, "root")
    reason(endpoint, f"not signed by the CA in {other['ca']}", **right | {"ca": other["ca"]})
    reason(endpoint, "not signed by a CA of this system")
    reason(endpoint, "requires a client certificate", ca=right["ca"])
    reason(endpoint, f"refuses the certificate {other['cert']}", **other | {"ca": right["ca"]})
    reason(endpoint.replace("127.0.0.1", "localhost"), "not made for this host name", **right)
    reason(endpoint.replace("https", "http"), f"requires TLS; write {endpoint}")
    reason(endpoint.replace("https", "tcp"), f"no port for ZeroMQ; if it is the client port, write {endpoint}")


def test_failed_handshakes_print_nothing(secured: Secured) -> None:
    program = "import sys, actd; print(actd.Client(sys.argv[1]).submit(actd.calls.get('k'), 1).exception())"
    command = [sys.executable, "-c", program, secured.servers.endpoint]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=True)
    assert "call timed out" in done.stdout
    assert done.stderr == ""


@pytest.mark.parametrize("scheme", ["tcp", "http"])
def test_timeout_has_the_reason_of_each_endpoint(scheme: str) -> None:
    first, second = (f"{scheme}://127.0.0.1:{port}" for port in free_ports(2))
    refused = "connection refused, nothing listens on this port"
    reason(f"{first},{second}", f"({first}: {refused}; {second}: {refused})")
    with Client(first) as client, pytest.raises(CallTimedOut, match=rf"did not start in time \({first}: "):
        client.watch("k", timeout_s=0.1)


@pytest.mark.parametrize(
    ("server_has_curve", "client_has_curve", "expected"),
    [(True, False, "requires CURVE keys"), (False, True, "does not use CURVE"), (True, True, "has another key")],
)
def test_each_mistake_with_curve_has_its_reason(server_has_curve: bool, client_has_curve: bool, expected: str) -> None:
    keys = CurveKeys(*zmq.curve_keypair(), servers=zmq.curve_keypair()[0])
    with zmq.Context() as context, context.socket(zmq.ROUTER) as server:
        if server_has_curve:
            server.curve_secretkey, server.curve_server = zmq.curve_keypair()[1], True
        port = server.bind_to_random_port("tcp://127.0.0.1")
        reason(f"tcp://127.0.0.1:{port}", expected, curve=keys if client_has_curve else None)


def test_unknown_host_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_arguments: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", fail)  # a test sends nothing to a name server
    assert diagnose("https://nowhere:2379", TlsFiles(), has_curve=False) == "the host name is unknown"


def test_unusable_files_are_refused_at_once(tmp_path: Path) -> None:
    files = CertificateFiles(tmp_path)
    files.client("app")
    right = tls_of(files, "app")
    for wrong, text in (
        ({"ca": tmp_path / "missing"}, "ca: cannot read .*missing: No such file"),
        ({"ca": right["key"]}, "ca: .* contains no certificate"),
        ({"cert": __file__.replace("security", "transports")}, "cert: .* is not a PEM file"),
        ({"key": files.key_file}, "key: .* is not the unencrypted key of a certificate in .*app.pem"),
        ({"key": right["key"].read_text()}, "^key: it must be the path of a file: [A-Za-z ]+$"),
        ({"key": None}, "cert and key belong together"),
    ):
        with pytest.raises(ValueError, match=text):
            Client("https://127.0.0.1:1", **right | wrong)

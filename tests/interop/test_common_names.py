"""`--client-cert-auth`: the common name of a certificate is the user; a real node and a real etcd behave equally."""

import http.client
import os
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import pytest
from certificate_files import CertificateFiles
from clusters import free_ports, wait_until
from etcd_server import CTL_ENVIRONMENT, ETCD
from flag_nodes import FlagNode
from programs import need

from actors.tls.x509 import issue

pytestmark = [pytest.mark.processes, pytest.mark.slow]
WAIT_S = 30.0


class Named(NamedTuple):
    """Two servers that require client certificates of one CA, with the same users and with authentication."""

    files: CertificateFiles
    actd: str
    etcd: str

    def etcdctl(self, address: str, name: str, *words: str) -> tuple[int, str, str]:
        """Run etcdctl with a certificate; return status, output and the last line of the error."""
        tls_options = [f"--cacert={self.files.ca_file}", f"--cert={self.pem(name)}", f"--key={self.pem(name, '-key')}"]
        command = ["etcdctl", f"--endpoints=https://{address}", *tls_options, *words]
        environment = {**os.environ, **CTL_ENVIRONMENT}
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, env=environment, check=False)
        return done.returncode, done.stdout, done.stderr.rpartition("Error: ")[2]

    def both(self, name: str, *words: str) -> tuple[int, str, str]:
        """Run a command on both servers; the results must be equal."""
        found, expected = (self.etcdctl(address, name, *words) for address in (self.actd, self.etcd))
        assert found == expected, (name, words)
        return found

    def gateway(self, address: str, name: str, path: str, body: str) -> tuple[str, str]:
        """Send a request to the JSON gateway with a certificate; return status and body."""
        tls_options = ["--cacert", str(self.files.ca_file), "--cert", self.pem(name), "--key", self.pem(name, "-key")]
        command = ["curl", "-sS", "-w", "\n%{http_code}", *tls_options, "-d", body, f"https://{address}{path}"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
        text, _, status = done.stdout.rpartition("\n")
        return status, text

    def pem(self, name: str, kind: str = "") -> str:
        """Return the path of a client's certificate or key."""
        return str(self.files.directory / f"{name or 'nameless'}{kind}.pem")


@pytest.fixture(scope="module")
def named(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Named]:
    """Both servers run with the same flags."""
    need("etcd", "etcdctl", "curl")
    assert ETCD is not None
    directory = tmp_path_factory.mktemp("names")
    files = CertificateFiles(directory / "keys")
    for name in ("root", "alice", "stranger"):
        files.client(name)
    files.write("nameless", issue(files.ca, "", (), 10, client=True))
    addresses = [f"127.0.0.1:{port}" for port in free_ports(4)]
    node = FlagNode(directory, "actd", [*words(files, directory / "a", *addresses[:2]), "--listen-zmq-urls=none"])
    with (directory / "etcd.log").open("wb") as log:
        etcd = subprocess.Popen([ETCD, *words(files, directory / "e", *addresses[2:])], stdout=log, stderr=log)
    made = Named(files, addresses[0], addresses[2])
    try:
        node.start()
        node.await_ready()
        for address in (made.actd, made.etcd):
            wait_until(lambda: made.etcdctl(address, "root", "get", "x")[0] == 0, WAIT_S, "the server responds")  # noqa: B023
            for line in (
                "role add own",
                "role grant-permission own readwrite --prefix own/",
                "user add root:rootpw",
                "user add bob:bobpw",
                "user add alice --no-password",
                "user grant-role root root",
                "user grant-role alice own",
                "auth enable",
            ):
                status, _, error = made.etcdctl(address, "root", *line.split())
                assert status == 0, (line, error)
        yield made
    finally:
        node.close()
        etcd.kill()
        etcd.wait(WAIT_S)


def words(files: CertificateFiles, data: Path, client: str, peer: str) -> list[str]:
    """Return the flags of a single server that requires client certificates."""
    urls = [f"--{what}-client-urls=https://{client}" for what in ("listen", "advertise")]
    urls += [f"--listen-peer-urls=http://{peer}", f"--initial-advertise-peer-urls=http://{peer}"]
    tls_options = [
        f"--cert-file={files.cert_file}",
        f"--key-file={files.key_file}",
        f"--trusted-ca-file={files.ca_file}",
    ]
    start = [f"--initial-cluster=default=http://{peer}", "--bcrypt-cost=4"]
    return [f"--data-dir={data}", *urls, *tls_options, "--client-cert-auth", *start]


def test_common_name_has_the_permissions_of_its_user(named: Named) -> None:
    """Certificates without a name, or with the name of no user, have no permissions."""
    assert named.both("alice", "put", "own/a", "1") == (0, "OK\n", "")
    assert named.both("alice", "get", "--prefix", "own/")[1] == "own/a\n1\n"
    assert "permission denied" in named.both("alice", "put", "foreign", "1")[2]
    assert "permission denied" in named.both("alice", "user", "list")[2]
    assert "permission denied" in named.both("stranger", "get", "own/a")[2]
    assert "user name is empty" in named.etcdctl(named.actd, "", "get", "own/a")[2]
    assert "permission denied" in named.etcdctl(named.etcd, "", "get", "own/a")[2]
    assert named.both("root", "put", "foreign", "1") == (0, "OK\n", "")


def test_common_name_is_the_user_of_v2_requests(named: Named) -> None:
    """A name that is no user's has the rights of guests, which are none."""
    for name, statuses in (("root", (200, 404)), ("alice", (401, 401)), ("stranger", (401, 401)), ("", (401, 401))):
        context = ssl.create_default_context(cafile=str(named.files.ca_file))
        context.load_cert_chain(named.pem(name), named.pem(name, "-key"))
        found = []
        for path in ("/v2/auth/users", "/v2/keys/missing"):
            with closing(http.client.HTTPSConnection(named.actd, timeout=60, context=context)) as connection:
                connection.request("GET", path)
                found.append(connection.getresponse().status)
        assert tuple(found) == statuses, name


def test_token_has_priority_over_common_name(named: Named) -> None:
    """A user who logs in has the permissions of the token; a user without a password cannot log in."""
    assert "permission denied" in named.both("alice", "--user=bob:bobpw", "get", "own/a")[2]
    assert named.both("alice", "--user=root:rootpw", "put", "foreign", "2") == (0, "OK\n", "")
    assert "authentication failed" in named.both("stranger", "--user=alice:", "--password=x", "get", "own/a")[2]


def test_json_gateway_ignores_common_names(named: Named) -> None:
    """While authentication is enabled, a JSON call with a certificate but without a token is refused, as in etcd."""
    body = '{"key": "b3duL2E="}'
    for name in ("alice", "root"):
        found, expected = (named.gateway(at, name, "/v3/kv/range", body) for at in (named.actd, named.etcd))
        assert (found, found[0]) == (expected, "400")
    status, text = named.gateway(named.actd, "", "/v3/kv/range", body)
    assert (status, "user name is empty" in text) == ("400", True)
    login = '{"name": "root", "password": "rootpw"}'
    assert named.gateway(named.actd, "", "/v3/auth/authenticate", login)[0] == "200"

"""Signed tokens (`--auth-token jwt,...`) with real nodes, and with a real etcd that has the same keys."""

import contextlib
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import jwt
import jwt.types
import pytest
from auth_endpoint import SIGNED_TOKEN, AuthGrpcEndpoint, permission
from clusters import STABLE_LEADER, Cluster, free_ports, running, wait_until
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat
from etcd_server import CTL_ENVIRONMENT, running_etcd
from flag_nodes import FlagNode
from google.protobuf.message import Message
from programs import need
from watch_stream_client import WatchStream

from actd import Client
from actd.errors import ActdError
from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.random_requests.response_normalization import Answer

pytestmark = [pytest.mark.processes, pytest.mark.slow]
TTL_S = 4
WAIT_S = 30.0
EXPIRED = ("UNAUTHENTICATED", "etcdserver: invalid auth token")
_NO_END: jwt.types.Options = {"verify_exp": False}
DENIED = ("PERMISSION_DENIED", "etcdserver: permission denied")
OWN = rpc.RangeRequest(key=b"own/a")
FOREIGN = rpc.RangeRequest(key=b"foreign")


class Signer(NamedTuple):
    """A key pair in files, and its signing method."""

    method: str
    private: Path
    public: Path

    def option(self, *, signs: bool = True, ttl: str = "5m") -> str:
        """Return the value of `--auth-token`."""
        private = f",priv-key={self.private}" if signs else ""
        return f"jwt,pub-key={self.public}{private},sign-method={self.method},ttl={ttl}"


def signer(directory: Path, method: str) -> Signer:
    """Create a key pair for a signing method."""
    made = Signer(method, directory / f"{method}.key", directory / f"{method}.pub")
    form = PrivateFormat.TraditionalOpenSSL  # the format that etcd 3.4 reads
    key: rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey | ed25519.Ed25519PrivateKey
    if method == "RS256":
        key = rsa.generate_private_key(65537, 2048)
    elif method == "ES256":
        key = ec.generate_private_key(ec.SECP256R1())
    else:
        key, form = ed25519.Ed25519PrivateKey.generate(), PrivateFormat.PKCS8
    made.private.write_bytes(key.private_bytes(Encoding.PEM, form, NoEncryption()))
    made.public.write_bytes(key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo))
    return made


def set_up(endpoint: AuthGrpcEndpoint) -> None:
    """Create the users root and u, with permissions for own/ only, and enable authentication."""
    for request in (
        rpc.AuthUserAddRequest(name="root", password="rootpw"),
        rpc.AuthUserAddRequest(name="u", password="upw"),
        rpc.AuthRoleAddRequest(name="own"),
        rpc.AuthRoleGrantPermissionRequest(name="own", perm=permission(2, b"own/", b"own0")),
        rpc.AuthUserGrantRoleRequest(user="u", role="own"),
        rpc.AuthUserGrantRoleRequest(user="root", role="root"),
        rpc.AuthEnableRequest(),
    ):
        assert endpoint.answer(request)[0] == "OK", request


def new_token(endpoint: AuthGrpcEndpoint, user: str = "u") -> str:
    assert endpoint.log_in(user, f"{user}pw")[0] == "OK"
    return endpoint.tokens[user]


def answer(asked: AuthGrpcEndpoint, giver: AuthGrpcEndpoint, request: Message, user: str = "u") -> Answer:
    """Make a request with a token of another endpoint; retry if the token has expired on a busy machine."""
    for _ in range(5):
        found = asked.answer_under(new_token(giver, user), request)
        if found != EXPIRED:
            break
    return found


def put(endpoint: AuthGrpcEndpoint, key: bytes) -> None:
    assert answer(endpoint, endpoint, rpc.PutRequest(key=key, value=b"v"), "root")[0] == "OK"


def written(client: Client, key: str) -> bool:
    """Return whether a put succeeds; the first one can fail on a connection to a killed gateway."""
    with contextlib.suppress(ActdError):
        return bool(client.put(key, "3").revision)
    return False


def etcdctl(address: str, login: str, *words: str) -> tuple[int, str, str]:
    """Run etcdctl as a user; return status, output and error."""
    command = ["etcdctl", f"--endpoints={address}", f"--user={login}", *words]
    environment = CTL_ENVIRONMENT
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, env=environment, check=False)
    return done.returncode, done.stdout, done.stderr


class Signed(NamedTuple):
    """Three members and an etcd with one key pair, whose tokens expire after `TTL_S`."""

    cluster: Cluster
    endpoints: list[AuthGrpcEndpoint]
    etcd: AuthGrpcEndpoint
    signer: Signer


@pytest.fixture(scope="module")
def signed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Signed]:
    """They have the same users and permissions."""
    need("etcd", "etcdctl")
    directory = tmp_path_factory.mktemp("signed")
    keys = signer(directory, "RS256")
    option = keys.option(ttl=f"{TTL_S}s")
    sections: dict[str, dict[str, object]] = {"auth": {"token": option, "bcrypt_cost": 4}, "raft": STABLE_LEADER}
    with (
        running_etcd(directory, "--auth-token", option, "--bcrypt-cost", "4") as address,
        running(Cluster(directory / "actd", 3, **sections)) as cluster,
    ):
        cluster.start()
        endpoints = [AuthGrpcEndpoint(cluster.client_address(name), SIGNED_TOKEN) for name in cluster.names]
        etcd = AuthGrpcEndpoint(address, SIGNED_TOKEN)
        for endpoint in (endpoints[0], etcd):
            set_up(endpoint)
        yield Signed(cluster, endpoints, etcd, keys)


def test_token_is_valid_on_every_member_and_on_etcd(signed: Signed, tmp_path: Path) -> None:
    """Tokens of etcd are valid on actd too; tokens signed with another key are refused."""
    first, *others = signed.endpoints
    for asked in (*others, signed.etcd):
        assert (found := answer(asked, first, OWN))[0] == "OK", found
        assert answer(asked, first, FOREIGN) == DENIED
        assert asked.answer_under("", OWN) == ("INVALID_ARGUMENT", "etcdserver: user name is empty")
    assert answer(first, signed.etcd, OWN)[0] == "OK"
    public = signed.signer.public.read_bytes()
    claims, etcds = (
        jwt.decode(new_token(endpoint), jwt.Key.load(public, "RS256"), options=_NO_END)
        for endpoint in (first, signed.etcd)
    )
    claims["exp"] = etcds["exp"] = 1 << 32
    assert claims == etcds | {"password_id": claims["password_id"]}
    forged = jwt.encode(claims, jwt.Key.load(signer(tmp_path, "RS256").private.read_bytes(), "RS256"))
    outdated = jwt.encode({**claims, "revision": 1}, jwt.Key.load(signed.signer.private.read_bytes(), "RS256"))
    for asked in (*signed.endpoints, signed.etcd):
        assert asked.answer_under(forged, OWN) == EXPIRED
        assert asked.answer_under(outdated, OWN) == ("INVALID_ARGUMENT", "etcdserver: revision of auth store is old")


def test_token_of_an_administrator_ends_with_the_password_on_every_member(signed: Signed) -> None:
    first = signed.endpoints[0]
    claims = jwt.decode(
        new_token(first, "root"), jwt.Key.load(signed.signer.public.read_bytes(), "RS256"), options=_NO_END
    )
    token = jwt.encode({**claims, "exp": 1 << 32}, jwt.Key.load(signed.signer.private.read_bytes(), "RS256"))
    assert first.answer_under(token, rpc.AuthUserListRequest())[0] == "OK"
    for each in (first, signed.etcd):  # the other tests need equal auth revisions, and this password
        assert answer(each, each, rpc.AuthUserChangePasswordRequest(name="root", password="rootpw"), "root")[0] == "OK"
    for asked in signed.endpoints:
        assert answer(asked, asked, OWN)[0] == "OK"
        assert asked.answer_under(token, rpc.AuthUserListRequest()) == EXPIRED


def test_watch_survives_expiry_of_its_token(signed: Signed) -> None:
    """As in etcd, the watcher receives further events, but a second watcher on the same stream is refused."""
    received = []
    for endpoint, address in (
        (signed.endpoints[1], signed.cluster.client_address("n2")),
        (signed.etcd, signed.etcd.address),
    ):
        token = new_token(endpoint)
        stream = WatchStream(address, (("token", token),))
        try:
            stream.watch(b"own/", b"own0")
            wait_until(lambda: endpoint.answer_under(token, OWN)[0] != "OK", WAIT_S, "the token expires")  # noqa: B023
            assert endpoint.answer_under(token, OWN) == EXPIRED
            put(endpoint, b"own/late")
            stream.wait(lambda: any(event.what == "put" for event in stream.received[0]), "the later event")  # noqa: B023
            stream.send(create_request=rpc.WatchCreateRequest(key=b"own/more"))
            stream.wait(lambda: stream.responses[-1].canceled, "the refusal")  # noqa: B023
            received.append(
                (stream.responses[-1].watch_id, stream.responses[-1].created, stream.responses[-1].cancel_reason)
            )
        finally:
            stream.close()
    assert received[0] == received[1]


def test_etcdctl_and_client_watch_for_longer_than_a_token_is_valid(signed: Signed) -> None:
    """Both receive later events; actd's client also after all gateways were killed, when it must authenticate again."""
    endpoint, cluster = signed.endpoints[0], signed.cluster
    token = new_token(endpoint)
    command = ["etcdctl", f"--endpoints={cluster.client_address('n1')}", "--user=u:upw", "watch", "--prefix", "own/"]
    environment = CTL_ENVIRONMENT
    addresses = [cluster.zmq(name) for name in cluster.names]
    with (
        subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as etcdctl_watch,
        Client(addresses, user="u", password="upw", timeout_s=WAIT_S) as client,
        client.watch_prefix("own/", timeout_s=WAIT_S) as ours,
    ):
        try:
            assert etcdctl_watch.stdout is not None
            client.put("own/early", "1")
            assert next(ours).key == b"own/early"
            wait_until(lambda: endpoint.answer_under(token, OWN) == EXPIRED, WAIT_S, "the token expires")
            client.put("own/later", "2")
            assert next(ours).key == b"own/later"
            output = [etcdctl_watch.stdout.readline() for _ in range(3)]
            while output[-3:] != ["PUT\n", "own/later\n", "2\n"]:
                output.append(etcdctl_watch.stdout.readline())
                assert output[-1], output
            token = new_token(endpoint)
            wait_until(lambda: endpoint.answer_under(token, OWN) == EXPIRED, WAIT_S, "the second token expires")
            for name in cluster.names:
                cluster.kill("gateway", name)
            wait_until(lambda: written(client, "own/last"), WAIT_S, "a gateway serves again")
            assert next(ours).key == b"own/last"
        finally:
            etcdctl_watch.send_signal(signal.SIGKILL)


@pytest.mark.long
@pytest.mark.parametrize("method", ["ES256", "EdDSA"])
def test_node_signs_with_elliptic_keys(tmp_path: Path, method: str) -> None:
    """Etcdctl works with the tokens; with only the public key, the node accepts tokens but issues none."""
    need("etcd", "etcdctl")
    keys = signer(tmp_path, method)
    client, peer = free_ports(2)
    address = f"127.0.0.1:{client}"

    def words(option: str) -> list[str]:
        urls = [f"--{what}-client-urls=http://{address}" for what in ("listen", "advertise")]
        urls += [
            f"--listen-peer-urls=http://127.0.0.1:{peer}",
            f"--initial-advertise-peer-urls=http://127.0.0.1:{peer}",
        ]
        urls += [f"--initial-cluster=default=http://127.0.0.1:{peer}", "--listen-zmq-urls=none", "--bcrypt-cost=4"]
        return [f"--data-dir={tmp_path}/data", *urls, "--auth-token", option]

    node = FlagNode(tmp_path, "n", words(keys.option()))
    try:
        node.start()
        node.await_ready()
        endpoint = AuthGrpcEndpoint(address, SIGNED_TOKEN)
        set_up(endpoint)
        assert etcdctl(address, "u:upw", "put", "own/a", "1") == (0, "OK\n", "")
        status, _, error = etcdctl(address, "u:upw", "put", "foreign", "1")
        assert (status, "permission denied" in error) == (1, True)
        token = new_token(endpoint)
        claims = jwt.decode(token, jwt.Key.load(keys.public.read_bytes(), method))
        assert claims["username"] == "u"
        assert node.stop() == 0
        node.arguments = words(keys.option(signs=False))
        node.start()
        node.await_ready()
        assert endpoint.answer_under(token, OWN)[0] == "OK"
        assert endpoint.log_in("u", "upw") == ("UNKNOWN", "auth: token signing attempted with verify-only key")
    finally:
        node.close()

"""A cluster with TLS on both ports and CURVE, with keys from `tools.keygen`, and independent clients."""

import contextlib
import os
import re
import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from clusters import STABLE_LEADER, Cluster, free_ports, running, wait_until
from etcd_server import need_etcd
from typer.testing import CliRunner

from actd import CallTimedOut, Client, CurveKeys
from actors.links.zmtp import handshake
from tools.keygen import app

pytestmark = [pytest.mark.processes]
WAIT_S = 30
PLAIN_TEXT = ("protocol", "gone")
"""Both sides notice a handshake without CURVE, so either can close the connection first."""


class Secured:
    """A directory with keys and certificates, and the cluster that uses them."""

    def __init__(self, directory: Path) -> None:
        self.keys = directory / "keys"
        self._make("ca")
        self._make("server", "node", "--host", "127.0.0.1", "--host", "localhost")
        self._make("client", "alice")
        self._make("peer", "peer", "--host", "127.0.0.1")
        for name in ("n1", "n2", "n3"):
            self._make("curve", name)
        for name in ("alice", "mallory"):
            self._make("curve", name, "--dir", str(self.keys / "clients"))
        self.secret = {name: self.keys / "clients" / f"{name}.key_secret" for name in ("alice", "mallory")}
        (self.keys / "clients" / "mallory.key").unlink()
        self.cluster = Cluster(
            directory / "secured",
            node_lines=[
                "[nodes.client_transport_security]",
                f'cert_file = "{self.keys}/node.pem"',
                f'key_file = "{self.keys}/node-key.pem"',
                f'trusted_ca_file = "{self.keys}/ca.pem"',
                "client_cert_auth = true",
                "[nodes.peer_transport_security]",
                f'cert_file = "{self.keys}/peer.pem"',
                f'key_file = "{self.keys}/peer-key.pem"',
                f'trusted_ca_file = "{self.keys}/peer-ca.pem"',
                "client_cert_auth = true",
                "[nodes.curve]",
                f'secret_key_file = "{self.keys}/{{name}}.key_secret"',
                f'client_keys_dir = "{self.keys}/clients"',
            ],
            raft={"snapshot_count": 60, "snapshot_catchup_entries": 10, **STABLE_LEADER},
        )
        server_keys = {self.cluster.zmq(name): self.keys / f"{name}.key" for name in self.cluster.names}
        self.curve = {name: CurveKeys.load(secret, server_keys) for name, secret in self.secret.items()}
        self.cluster.curve = self.curve["alice"]

    def _make(self, command: str, *words: str) -> None:
        where = [] if "--dir" in words else ["--dir", str(self.keys)]
        result = CliRunner().invoke(app, [command, *where, *words])
        assert result.exit_code == 0, result.output

    @property
    def etcdctl(self) -> list[str]:
        """The options of etcdctl and curl for alice's certificate."""
        return ["--cacert", f"{self.keys}/ca.pem", "--cert", f"{self.keys}/alice.pem", "--key", self.alice_key]

    @property
    def alice_key(self) -> str:
        return f"{self.keys}/alice-key.pem"

    def metrics(self, name: str) -> str:
        url = f"https://{self.cluster.client_address(name)}/metrics"
        return run("curl", "-sS", *self.etcdctl, url).stdout

    def count(self, metric: str, *reasons: str) -> int:
        """Return the sum of a counter of n1 over these reasons."""
        wanted = tuple(f'reason="{reason}"}}' for reason in reasons)
        lines = [line.rpartition(" ") for line in self.metrics("n1").splitlines()]
        return sum(int(float(count)) for name, _, count in lines if name.startswith(metric) and name.endswith(wanted))


def run(*command: str) -> "subprocess.CompletedProcess[str]":
    environment = {**os.environ, "ETCDCTL_API": "3"}
    return subprocess.run(command, capture_output=True, text=True, timeout=60, env=environment, check=False)


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    """Three nodes that accept only TLS and CURVE."""
    made = Secured(tmp_path_factory.mktemp("secured"))
    with running(made.cluster) as cluster:
        cluster.start()
        yield made


def endpoints(secured: Secured) -> str:
    return ",".join(f"https://{secured.cluster.client_address(name)}" for name in secured.cluster.names)


def test_etcdctl_works_with_a_certificate(secured: Secured) -> None:
    need_etcd("etcdctl")
    with_long_timeouts = ["etcdctl", "--dial-timeout=50s", "--command-timeout=50s", *secured.etcdctl]
    base = [*with_long_timeouts, "--endpoints", endpoints(secured)]
    assert run(*base, "put", "tls", "works").stdout == "OK\n"
    for name in secured.cluster.names:
        one = [*with_long_timeouts, "--endpoints", f"https://{secured.cluster.client_address(name)}"]
        assert run(*one, "get", "tls").stdout == "tls\nworks\n"
    assert run(*base, "member", "list").stdout.count(", https://127.0.0.1:") == 6


def test_etcdctl_without_valid_certificate_is_refused(secured: Secured) -> None:
    """Without a client certificate, without the CA, or without TLS, each command fails within seconds."""
    need_etcd("etcdctl")
    short = ["--dial-timeout=2s", "--command-timeout=3s"]
    plain = f"http://{secured.cluster.client_address('n1')}"
    for options in (
        ["--endpoints", endpoints(secured), "--cacert", f"{secured.keys}/ca.pem"],
        ["--endpoints", endpoints(secured), *secured.etcdctl[2:]],
        ["--endpoints", plain],
    ):
        result = run("etcdctl", *short, *options, "get", "tls")
        assert (result.returncode != 0, result.stdout) == (True, "")
    wait_until(lambda: 'reason="no_certificate"' in secured.metrics("n1"), WAIT_S)


@pytest.mark.skipif(shutil.which("curl") is None, reason="curl is not installed")
@pytest.mark.parametrize("version", ["--http1.1", "--http2"])
def test_curl_reads_pages_and_keys_over_tls(secured: Secured, version: str) -> None:
    """Both HTTP versions serve pages over TLS; without a certificate, curl reports a TLS alert."""
    base = f"https://localhost:{secured.cluster.ports['n1'][0]}"
    answer = run("curl", "-sS", version, *secured.etcdctl, f"{base}/health")
    assert answer.stdout == '{"health":"true","reason":""}', answer.stderr
    refused = run("curl", "-sS", version, "--cacert", f"{secured.keys}/ca.pem", f"{base}/health")
    assert (refused.returncode != 0, "alert" in refused.stderr) == (True, True), refused.stderr
    plain = run("curl", "-sS", "--http1.1", base.replace("https", "http"))
    assert plain.stdout == "Client sent an HTTP request to an HTTPS server.\n"


def test_etcd_accepts_the_same_certificates(secured: Secured, tmp_path: Path) -> None:
    """With `--trusted-ca-file`, etcd requires client certificates too, and it accepts those of `tools.keygen`."""
    need_etcd("etcdctl")
    client, peer = (f"127.0.0.1:{port}" for port in free_ports(2))
    command = ["etcd", "--data-dir", str(tmp_path / "data"), "--log-level", "error"]
    command += ["--listen-client-urls", f"https://{client}", "--advertise-client-urls", f"https://{client}"]
    command += ["--listen-peer-urls", f"http://{peer}", "--initial-advertise-peer-urls", f"http://{peer}"]
    command += ["--initial-cluster", f"default=http://{peer}", "--trusted-ca-file", f"{secured.keys}/ca.pem"]
    command += ["--cert-file", f"{secured.keys}/node.pem", "--key-file", f"{secured.keys}/node-key.pem"]
    base = ["etcdctl", "--dial-timeout=2s", "--command-timeout=3s", "--endpoints", f"https://{client}"]
    with (tmp_path / "log").open("wb") as log, subprocess.Popen(command, stdout=log, stderr=log) as etcd:
        try:
            wait_until(lambda: run(*base, *secured.etcdctl, "put", "a", "b").stdout == "OK\n", WAIT_S)
            assert run(*base, "--cacert", f"{secured.keys}/ca.pem", "get", "a").returncode != 0
        finally:
            etcd.kill()


def test_client_with_known_key_is_accepted(secured: Secured) -> None:
    """The key of alice is in `client_keys_dir`; she can read and write on every node."""
    for name in secured.cluster.names:
        with secured.cluster.client(name) as client:
            client.put("curve", name)
            found = client.get("curve")
            assert found is not None
            assert found.text == name


def test_client_with_unknown_or_without_key_is_refused(secured: Secured) -> None:
    """The calls time out; the node counts the refused handshakes and logs the unknown key."""

    def refused(curve: CurveKeys | None, *reasons: str) -> bool:
        before = secured.count("actd_curve_refused_total", *reasons)
        with (
            Client(secured.cluster.zmq("n1"), timeout_s=1.0, curve=curve) as client,
            pytest.raises(CallTimedOut),
        ):
            client.get("curve")
        return secured.count("actd_curve_refused_total", *reasons) > before

    wait_until(lambda: refused(secured.curve["mallory"], "key"), WAIT_S)
    wait_until(lambda: refused(None, *PLAIN_TEXT), WAIT_S)
    assert secured.curve["mallory"].public.decode() in secured.cluster.log


def test_peer_connection_without_tls_is_refused(secured: Secured) -> None:
    before = secured.count("actd_peer_tls_failures_total", "plain_text")
    with socket.create_connection(("127.0.0.1", secured.cluster.ports["n1"][1]), WAIT_S) as stranger:
        stranger.sendall(handshake("PUSH"))
        assert b"PULL" not in stranger.recv(1000)
    wait_until(lambda: secured.count("actd_peer_tls_failures_total", "plain_text") > before, WAIT_S)


def test_follower_behind_the_log_gets_a_snapshot_over_tls(secured: Secured) -> None:
    """The follower is killed, the leader truncates the log, and the follower catches up by snapshot."""
    cluster = secured.cluster
    leader = cluster.await_leader()
    follower = next(name for name in cluster.names if name != leader)
    with contextlib.ExitStack() as stack:
        client = stack.enter_context(cluster.client(leader))
        os.kill(cluster.pid("supervisor", follower) or 0, 9)
        wait_until(lambda: not cluster.processes_of(follower), WAIT_S)
        client.put("missed/first", "x")
        missed = client.status().raft_index

        def log_was_cut() -> bool:
            """Return whether the follower's next entry is truncated; a recently active follower delays this."""
            for number in range(20):
                client.put(f"missed/{number}", "x")
            log = cluster.launcher_of(leader).log
            return any(int(index) > missed for index in re.findall(rf"log_cut .* index=(\d+) node={leader}", log))

        wait_until(log_was_cut, WAIT_S)
        revision = client.put("missed/last", "x").revision
        cluster.launch(follower)
        cluster.await_serving(follower, 60)
        wait_until(lambda: len(set(cluster.hashes(revision).values())) == 1, WAIT_S)
    assert "snapshot_installed" in cluster.launcher_of(follower).log

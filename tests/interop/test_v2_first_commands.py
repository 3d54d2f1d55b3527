"""The commands with which users learn etcd 2, over http and with client certificates, and the same keys through v3."""

import json
import os
import subprocess
from collections.abc import Iterator
from typing import NamedTuple

import pytest
from certificate_files import CertificateFiles
from clusters import free_ports
from etcd_server import CTL_ENVIRONMENT
from flag_nodes import FlagNode
from programs import need

from actd import Client

pytestmark = [pytest.mark.processes, pytest.mark.slow]


class Node(NamedTuple):
    """The addresses of a node for each kind of client."""

    http: str
    https: str
    zmq: str
    files: CertificateFiles


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """A node that also serves https, for clients with a certificate."""
    need("etcdctl", "curl")
    directory = tmp_path_factory.mktemp("first")
    files = CertificateFiles(directory / "keys")
    files.client("alice")
    plain, secure, peer, zmq = (f"127.0.0.1:{port}" for port in free_ports(4))
    urls = f"http://{plain},https://{secure}"
    arguments = [
        f"--data-dir={directory / 'data'}",
        *(f"--{kind}-client-urls={urls}" for kind in ("listen", "advertise")),
        *(f"--{kind}-peer-urls=http://{peer}" for kind in ("listen", "initial-advertise")),
        f"--initial-cluster=default=http://{peer}",
        f"--listen-zmq-urls=http://{zmq}",
        *(f"--cert-file={files.cert_file}", f"--key-file={files.key_file}"),
        *(f"--trusted-ca-file={files.ca_file}", "--client-cert-auth"),
    ]
    server = FlagNode(directory, "actd", arguments)
    try:
        server.start()
        server.await_ready()
        yield Node(f"http://{plain}", f"https://{secure}", f"tcp://{zmq}", files)
    finally:
        server.close()


def run(*command: str, **variables: str) -> str:
    """Return the output of a command, which must succeed."""
    done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, timeout=90, check=False)
    assert done.returncode == 0, (command, done.stdout, done.stderr)
    return done.stdout


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_first_commands(node: Node, scheme: str) -> None:
    """Etcdctl, curl, a time to live, and the same key in v3."""
    certificate = [str(node.files.directory / name) for name in ("alice.pem", "alice-key.pem")]
    url = node.https if scheme == "https" else node.http
    etcdctl_options, curl_options = [
        [word for pair in zip(names, (str(node.files.ca_file), *certificate), strict=True) for word in pair]
        if scheme == "https"
        else []
        for names in (("--ca-file", "--cert-file", "--key-file"), ("--cacert", "--cert", "--key"))
    ]

    def etcdctl(*words: str) -> str:
        patience = ("--timeout", "50s", "--total-timeout", "55s")
        return run("etcdctl", "--endpoints", url, "--no-sync", *patience, *etcdctl_options, *words, ETCDCTL_API="2")

    def curl(*words: str) -> dict[str, dict[str, object]]:
        found: dict[str, dict[str, object]] = json.loads(
            run("curl", "-sS", *curl_options, f"{url}/v2/keys/message", *words)
        )
        return found

    assert etcdctl("set", "/message", "Hello") == "Hello\n"
    assert etcdctl("get", "/message") == "Hello\n"
    assert curl()["node"]["value"] == "Hello"
    with Client([node.zmq]) as client:
        assert client.get("/message").text == "Hello"
        client.put("/message", "Hello from v3")
    assert curl()["node"]["value"] == "Hello from v3"
    assert etcdctl("rm", "/message") == "PrevNode.Value: Hello from v3\n"

    assert curl("-XPUT", "-d", "value=Hello")["action"] == "set"
    v3 = run("etcdctl", "--endpoints", node.http, "get", "/message", **CTL_ENVIRONMENT)
    assert v3 == "/message\nHello\n"
    assert curl("-XPUT", "-d", "value=Hello", "-d", "ttl=20")["node"]["ttl"] == 20
    assert curl()["node"]["ttl"] in range(1, 21)
    assert curl("-XDELETE")["action"] == "delete"
    assert curl()["errorCode"] == 100

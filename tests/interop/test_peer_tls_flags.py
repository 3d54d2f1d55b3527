"""etcd's flags for TLS between members, with certificates by openssl, on a cluster that changes from http to https."""

import contextlib
import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from clusters import free_ports, wait_until
from etcd_server import CTL_ENVIRONMENT
from flag_nodes import FlagNode, etcdctl
from programs import need

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.needs("openssl")]
OPENSSL = """
openssl ecparam -name prime256v1 -genkey -noout -out ca.key
openssl req -x509 -new -key ca.key -days 30 -subj /CN=ca -out ca.crt
openssl ecparam -name prime256v1 -genkey -noout -out server.key
openssl req -new -key server.key -subj /CN=server -out server.csr
printf subjectAltName=IP:127.0.0.1 > server.ext
openssl x509 -req -in server.csr -CA ca.crt -CAkey ca.key -CAcreateserial -days 30 -extfile server.ext -out server.crt
"""
NAMES = ("s1", "s2", "s3")


def make_certificates(directory: Path) -> None:
    """Create a CA, and a certificate with its address for all members and clients."""
    for line in OPENSSL.strip().splitlines():
        subprocess.run(["sh", "-c", line], cwd=directory, check=True, capture_output=True)


class ChangingCluster:
    """Three members that listen on a http and a https URL, or on the https URL only."""

    def __init__(self, directory: Path) -> None:
        make_certificates(directory)
        self.directory = directory
        self.client, self.plain, self.secure = (dict(zip(NAMES, free_ports(3), strict=True)) for _ in range(3))
        self.initial = ",".join(f"{name}=http://127.0.0.1:{port}" for name, port in self.plain.items())
        self.nodes = {name: FlagNode(directory, name, self.arguments(name, plain=True)) for name in NAMES}

    def arguments(self, name: str, *, plain: bool) -> list[str]:
        client, peer = f"https://127.0.0.1:{self.client[name]}", f"http://127.0.0.1:{self.plain[name]}"
        return [
            f"--name={name}", f"--data-dir={name}.data", f"--initial-cluster={self.initial}",
            f"--listen-client-urls={client}", f"--advertise-client-urls={client}",
            "--cert-file=server.crt", "--key-file=server.key", "--client-cert-auth", "--trusted-ca-file=ca.crt",
            f"--listen-peer-urls={f'{peer},' if plain else ''}{self.peer_url(name)}",
            f"--initial-advertise-peer-urls={peer}", "--election-timeout=3000",
            "--peer-cert-file=server.crt", "--peer-key-file=server.key",
            "--peer-client-cert-auth", "--peer-trusted-ca-file=ca.crt",
        ]  # fmt: skip

    def peer_url(self, name: str) -> str:
        return f"https://127.0.0.1:{self.secure[name]}"

    def etcdctl(self, name: str, *words: str) -> str:
        """Run etcdctl with a client certificate; return its output."""
        files = [f"--{key}={self.directory / file}" for key, file in
                 (("cacert", "ca.crt"), ("cert", "server.crt"), ("key", "server.key"))]  # fmt: skip
        return etcdctl(f"https://127.0.0.1:{self.client[name]}", *files, *words)


@pytest.fixture
def changing(tmp_path: Path) -> Iterator[ChangingCluster]:
    """The running cluster, whose members still use the http URLs."""
    need("etcdctl")
    made = ChangingCluster(tmp_path)
    with contextlib.ExitStack() as stack:
        for node in made.nodes.values():
            stack.callback(node.close)
            node.start()
        for node in made.nodes.values():
            node.await_ready()
        yield made


@pytest.mark.long
def test_running_cluster_changes_to_tls(changing: ChangingCluster) -> None:
    """The URLs are updated, then the members are restarted without the http URL. All data stays."""
    changing.etcdctl("s1", "put", "before", "the change")
    members = json.loads(changing.etcdctl("s1", "member", "list", "-w", "json"))["members"]
    for member in members:
        changing.etcdctl(
            "s1", "member", "update", f"{member['ID']:x}", f"--peer-urls={changing.peer_url(member['name'])}"
        )
    for name in NAMES:
        node = changing.nodes[name]
        assert node.stop() == 0
        node.arguments = changing.arguments(name, plain=False)
        node.start()
        node.await_ready()
        changing.etcdctl(name, "put", name, "restarted")
    for name in NAMES:
        assert changing.etcdctl(name, "get", "before").splitlines() == ["before", "the change"]
    wait_until(lambda: len({changing.etcdctl(name, "get", "", "--from-key") for name in NAMES}) == 1, 30)


class SecuredCluster:
    """Members that use TLS from the start, with the flags of etcd's guides."""

    def __init__(self, directory: Path) -> None:
        make_certificates(directory)
        self.directory = directory
        names = (*NAMES, "s4")
        self.client, self.peer = (
            {name: f"https://127.0.0.1:{port}" for name, port in zip(names, free_ports(4), strict=True)}
            for _ in range(2)
        )
        self.nodes: dict[str, FlagNode] = {}

    def start(self, name: str, *more: str, data: str = "data") -> None:
        client, peer = self.client[name], self.peer[name]
        initial = ",".join(f"{each}={self.peer[each]}" for each in NAMES)
        self.nodes[name] = FlagNode(self.directory, name, [
            "--name", name, "--data-dir", f"{name}.{data}", "--listen-client-urls", client,
            "--advertise-client-urls", client, "--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
            *(more or ("--initial-cluster", initial, "--initial-cluster-state", "new")), "--election-timeout=3000",
            "--cert-file=server.crt", "--key-file=server.key", "--client-cert-auth", "--trusted-ca-file=ca.crt",
            "--peer-cert-file=server.crt", "--peer-key-file=server.key",
            "--peer-client-cert-auth", "--peer-trusted-ca-file=ca.crt",
        ])  # fmt: skip
        self.nodes[name].start()

    def command(self, name: str, *words: str) -> list[str]:
        """Return the words of an etcdctl command that presents a client certificate."""
        files = (("cacert", "ca.crt"), ("cert", "server.crt"), ("key", "server.key"))
        return [
            f"--endpoints={self.client[name]}",
            *(f"--{key}={self.directory / file}" for key, file in files),
            *words,
        ]

    def etcdctl(self, name: str, *words: str) -> str:
        return etcdctl(self.client[name], *self.command(name, *words)[1:])

    def close(self) -> None:
        for node in self.nodes.values():
            node.close()


@pytest.mark.long
def test_guide_for_secured_cluster_works_literally(tmp_path: Path) -> None:
    """From the certificates to a restored backup: write, watch, lose a member, add and remove one."""
    need("etcdctl")
    with contextlib.closing(SecuredCluster(tmp_path)) as cluster:
        for name in NAMES:
            cluster.start(name)
        for name in NAMES:
            cluster.nodes[name].await_ready()
        watch = ["etcdctl", *cluster.command("s2", "watch", "message", "--rev=1")]
        with subprocess.Popen(watch, stdout=subprocess.PIPE, text=True, env=CTL_ENVIRONMENT) as watching:
            assert cluster.etcdctl("s1", "put", "message", "Hello") == "OK\n"
            assert cluster.etcdctl("s3", "get", "message") == "message\nHello\n"
            assert watching.stdout is not None
            assert [watching.stdout.readline() for _ in range(3)] == ["PUT\n", "message\n", "Hello\n"]
            watching.kill()

        cluster.nodes["s3"].close()
        assert cluster.etcdctl("s1", "put", "message", "Hello again") == "OK\n"
        cluster.nodes["s3"].start()
        cluster.nodes["s3"].await_ready()
        assert cluster.etcdctl("s3", "get", "message") == "message\nHello again\n"

        added = cluster.etcdctl("s1", "member", "add", "s4", f"--peer-urls={cluster.peer['s4']}")
        settings = dict(re.findall(r'^ETCD_(\w+)="(.*)"$', added, re.MULTILINE))
        cluster.start("s4", f"--initial-cluster={settings['INITIAL_CLUSTER']}", "--initial-cluster-state=existing")
        cluster.nodes["s4"].await_ready()
        assert cluster.etcdctl("s4", "get", "message") == "message\nHello again\n"
        members = json.loads(cluster.etcdctl("s1", "member", "list", "-w", "json"))["members"]
        (last,) = [f"{member['ID']:x}" for member in members if member["name"] == "s4"]
        assert "removed from cluster" in cluster.etcdctl("s1", "member", "remove", last)
        cluster.nodes["s4"].await_end()

        cluster.etcdctl("s1", "snapshot", "save", f"{tmp_path}/backup.db")
        for name in NAMES:
            assert cluster.nodes[name].stop() == 0
            etcdctl(
                "", "snapshot", "restore", f"{tmp_path}/backup.db", f"--data-dir={tmp_path}/{name}.restored",
                f"--name={name}", f"--initial-advertise-peer-urls={cluster.peer[name]}",
                "--initial-cluster", ",".join(f"{each}={cluster.peer[each]}" for each in NAMES),
            )  # fmt: skip
        for name in NAMES:
            cluster.start(name, data="restored")
        for name in NAMES:
            cluster.nodes[name].await_ready()
            assert cluster.etcdctl(name, "get", "message") == "message\nHello again\n"
        assert cluster.etcdctl("s2", "put", "message", "restored") == "OK\n"

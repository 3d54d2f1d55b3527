"""Nodes started with command lines that only a real process can prove: socket files, shared ports, a lost majority."""

import contextlib
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest
from certificate_files import CertificateFiles
from clusters import START_S, free_ports, wait_until
from flag_nodes import ACTD, FlagNode, etcdctl, http_get
from namespaces import SEPARATE_MACHINE, Namespace
from programs import need

from actors.tls.x509 import issue, make_ca, write_pair

sys.path.append(str(Path(__file__).parents[1] / "unit" / "config"))
from command_lines import SHELL_WITH_PEER_TLS

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def test_node_with_socket_files_shared_port_and_other_log_directory(tmp_path: Path) -> None:
    """The log records the free port that the node has chosen. The data survives kill -9."""
    need("etcdctl")
    files = CertificateFiles(tmp_path / "tls")
    (port,) = free_ports(1)
    node = FlagNode(tmp_path, "node", [
        "--name=my first node", "--data-dir=data", "--wal-dir=ssd/wal", "--listen-peer-urls=unix://peer.sock",
        "--initial-advertise-peer-urls=unix://peer.sock", "--initial-cluster=my first node=unix://peer.sock",
        f"--listen-client-urls=http://127.0.0.1:{port},https://127.0.0.1:{port},http://127.0.0.1:0,unix://client.sock",
        f"--advertise-client-urls=https://127.0.0.1:{port}", f"--cert-file={files.cert_file}",
        f"--key-file={files.key_file}", "--watch-progress-notify-interval=0s",
    ])  # fmt: skip
    try:
        node.start()
        node.await_ready()
        assert etcdctl(f"unix://{tmp_path}/client.sock", "put", "greeting", "hello") == "OK\n"
        os.kill(node.pid, signal.SIGKILL)
        node.await_end()
        node.start()
        node.await_ready()
        chosen = re.search(r'"listening_on_free_port".*"address":"([0-9.:]+)"', node.log)
        assert chosen is not None
        for endpoint in (f"127.0.0.1:{port}", chosen[1]):
            assert etcdctl(endpoint, "get", "greeting") == "greeting\nhello\n"
        context = files.context()
        with urllib.request.urlopen(f"https://127.0.0.1:{port}/health", context=context, timeout=START_S) as page:
            assert page.status == 200
        assert list((tmp_path / "ssd" / "wal").rglob("*.wal"))
    finally:
        node.close()


def test_member_continues_alone_after_loss_of_majority(tmp_path: Path) -> None:
    """With --force-new-cluster it removes the others, and has all keys. Members connect through socket files."""
    need("etcdctl")
    ports = free_ports(2)
    nodes = [
        FlagNode(
            tmp_path,
            name,
            [
                f"--name={name}",
                f"--listen-client-urls=http://127.0.0.1:{port}",
                f"--advertise-client-urls=http://127.0.0.1:{port}",
                f"--listen-peer-urls=unix://{name}.sock",
                f"--initial-advertise-peer-urls=unix://{name}.sock",
                "--initial-cluster=s1=unix://s1.sock,s2=unix://s2.sock",
            ],
        )
        for name, port in zip(("s1", "s2"), ports, strict=True)
    ]
    endpoint = f"127.0.0.1:{ports[0]}"
    try:
        for node in nodes:
            node.start()
        for node in nodes:
            node.await_ready()
        assert etcdctl(endpoint, "put", "greeting", "hello") == "OK\n"
        for node in nodes:
            node.close()
        nodes[0].arguments.append("--force-new-cluster")
        nodes[0].start()
        nodes[0].await_ready()
        assert etcdctl(endpoint, "get", "greeting") == "greeting\nhello\n"
        assert etcdctl(endpoint, "put", "greeting", "again") == "OK\n"
        wait_until(lambda: etcdctl(endpoint, "member", "list").count("\n") == 1, START_S, "there is one member")
        assert "this member is now the only one of its cluster" in nodes[0].log
    finally:
        for node in nodes:
            node.close()


def test_command_line_of_kubeadm_starts_node_unchanged(tmp_path: Path) -> None:
    """The machine has kubeadm's address and directories. The probes of its manifest succeed."""
    need("ip", "curl")
    with contextlib.closing(Namespace(SEPARATE_MACHINE, tmp_path, network=True)) as machine:
        subprocess.run([*machine.prefix, "ip", "address", "add", "10.0.0.4/32", "dev", "lo"], check=True)
        directory = tmp_path / "kubernetes" / "pki" / "etcd"
        directory.mkdir(parents=True)
        ca = make_ca("etcd-ca", 10)
        write_pair(ca, directory / "ca.crt", directory / "ca.key")
        for name in ("server", "peer"):
            pair = issue(ca, name, ("127.0.0.1", "10.0.0.4"), 10, server=True, client=True)
            write_pair(pair, directory / f"{name}.crt", directory / f"{name}.key")
        command, *arguments = shlex.split(SHELL_WITH_PEER_TLS["kubeadm 1.37"])
        assert command == "etcd"
        node = FlagNode(tmp_path, "node", arguments, command=[*machine.prefix, ACTD])
        try:
            node.start()
            node.await_ready()
            for path in ("livez", "readyz"):
                probe = ["curl", "--silent", "--fail", f"http://127.0.0.1:2381/{path}"]
                assert subprocess.run([*machine.prefix, *probe], capture_output=True, check=True).stdout == b"ok\n"
            assert node.stop() == 0
        finally:
            node.close()


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this machine has no IPv6")
def test_node_that_listens_on_all_addresses_of_ipv4_answers_on_ipv6_too(tmp_path: Path) -> None:
    """This holds for clients, members and metrics, as in etcd. Kubernetes relies on it in clusters with IPv6."""
    ports = dict(zip(("client", "peer", "metrics"), free_ports(3), strict=True))
    listen = [f"--listen-{kind}-urls=http://0.0.0.0:{port}" for kind, port in ports.items()]
    node = FlagNode(tmp_path, "node", [*listen, f"--advertise-client-urls=http://[::1]:{ports['client']}"])
    with contextlib.closing(node):
        node.start()
        node.await_ready()
        for host in ("127.0.0.1", "::1"):
            assert b"200 OK" in http_get((host, ports["client"]), "/version")
            assert b"200 OK" in http_get((host, ports["metrics"]), "/version")
            socket.create_connection((host, ports["peer"]), START_S).close()

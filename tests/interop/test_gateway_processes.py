"""A real node with three gateways: its clients cannot tell it from a node with one."""

import asyncio
import base64
import contextlib
import http.client
import json
import re
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
from clusters import wait_until
from flag_nodes import READY, FlagNode, etcdctl, single_node

from actd import AsyncClient
from actd.streams.client_list import AsyncClientList

pytestmark = [pytest.mark.processes, pytest.mark.slow]
GATEWAYS = ("gateway", "gateway2", "gateway3")
LARGE_VALUE = base64.b64encode(bytes(1 << 20)).decode()


def gateways_of(node: FlagNode) -> dict[str, psutil.Process]:
    """Return the running gateways by name."""
    found = {}
    for child in psutil.Process(node.pid).children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess, IndexError):
            found[child.cmdline()[0].rpartition(" ")[2]] = child
    return {name: found[name] for name in GATEWAYS if name in found}


class Connection:
    """An HTTP/1.1 connection to the client port, and the gateway that serves it."""

    def __init__(self, node: FlagNode) -> None:
        self.http = http.client.HTTPConnection("127.0.0.1", client_port(node), timeout=60)
        self.get("/version")
        assert self.http.sock is not None
        port = self.http.sock.getsockname()[1]

        def owners() -> list[str]:
            processes = gateways_of(node).items()
            return [name for name, each in processes if any(c.raddr[1:] == (port,) for c in each.net_connections())]

        wait_until(lambda: len(owners()) == 1, 60, "the gateway that accepted it has closed its descriptor")
        (self.gateway,) = owners()

    def get(self, path: str) -> str:
        """Return a page."""
        self.http.request("GET", path)
        return self.http.getresponse().read().decode()

    def post(self, path: str, token: str = "", **fields: Any) -> Any:
        """Return the response to a call of the JSON gateway."""
        self.http.request("POST", f"/v3/{path}", json.dumps(fields), {"Authorization": token} if token else {})
        return json.loads(self.http.getresponse().read())

    def stream(self, path: str, **fields: Any) -> Iterator[Any]:
        """Begin a streaming call of the JSON gateway; return its messages."""
        self.http.request("POST", f"/v3/{path}", json.dumps(fields))
        return (json.loads(line)["result"] for line in self.http.getresponse())

    def metric(self, series: str) -> float:
        """Return the value of the one series that matches a pattern."""
        (value,) = re.findall(f"^{series} (.*)$", self.get("/metrics"), re.MULTILINE)
        return float(value)


def client_port(node: FlagNode) -> int:
    """Return the port in the flags."""
    (url,) = [text for text in node.arguments if text.startswith("--listen-client-urls=")]
    return int(url.rpartition(":")[2])


@contextlib.contextmanager
def started(node: FlagNode, *flags: str) -> Iterator[FlagNode]:
    """Return a context with the ready node."""
    node.arguments += ["--gateways=3", *flags]
    with contextlib.closing(node):
        node.start()
        node.await_ready()
        yield node


@contextlib.contextmanager
def connections_to_all(node: FlagNode) -> Iterator[list[Connection]]:
    """Return a context with one connection to each gateway, in the order of `GATEWAYS`."""
    opened: list[Connection] = []

    def reaches_all() -> bool:
        opened.append(Connection(node))
        return len({connection.gateway for connection in opened}) == len(GATEWAYS)

    try:
        wait_until(reaches_all, 60, "each gateway has a connection")
        yield [next(each for each in opened if each.gateway == name) for name in GATEWAYS]
    finally:
        for connection in opened:
            connection.http.close()


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FlagNode]:
    """A node that the tests share."""
    with started(single_node(tmp_path_factory.mktemp("gateways"))) as running:
        yield running


def test_node_is_ready_once_and_spreads_connections_evenly(node: FlagNode) -> None:
    """This test is first, so there are no other connections."""
    assert node.log.count(READY) == 1
    opened = [Connection(node) for _ in range(9)]
    assert sorted(connection.gateway for connection in opened) == sorted(3 * GATEWAYS)
    for connection in opened:
        connection.http.close()


def test_each_gateway_shows_the_write_that_another_has_acknowledged(node: FlagNode) -> None:
    """In serializable reads, in Status and in the time to live of a lease; generated lease ids differ."""
    with connections_to_all(node) as connections:
        leases = [connection.post("lease/grant", TTL=600)["ID"] for connection in connections]
        assert len(set(leases)) == len(GATEWAYS)
        calls = (("kv/range", {"key": "aw==", "serializable": True}), ("maintenance/status", {}))
        for number in range(9):
            for path, fields in (*calls, ("lease/timetolive", {"ID": leases[0]})):
                revision = connections[number % 3].post("kv/put", key="aw==")["header"]["revision"]
                assert connections[(number + 1) % 3].post(path, **fields)["header"]["revision"] == revision


def test_watches_and_v2_waits_at_all_gateways_get_the_event_and_are_listed(node: FlagNode) -> None:
    """The list of clients, which the dashboard reads from the ZeroMQ port, has the watchers of all gateways."""

    async def list_clients() -> Any:
        async with AsyncClient(node.zmq) as client, AsyncClientList(client) as listing:
            return await listing.read(60)

    with connections_to_all(node) as watching, connections_to_all(node) as waiting, connections_to_all(node) as others:
        watches = [connection.stream("watch", create_request={"key": "L3c="}) for connection in watching]
        assert all(next(watch)["created"] for watch in watches)
        for connection in waiting:
            connection.http.request("GET", "/v2/keys/w?wait=true")
        waits = [connection.http.getresponse() for connection in waiting]
        assert [each.metric("etcd_debugging_mvcc_watcher_total") for each in others] == [3, 3, 3]
        connections, watchers = asyncio.run(list_clients())
        assert len({watcher["stream"] for watcher in watchers}) == 3
        assert len(connections) >= 9
        others[1].post("kv/put", key="L3c=", value="dg==")
        assert [next(watch)["events"][0]["kv"]["value"] for watch in watches] == 3 * ["dg=="]
        assert [json.loads(wait.read())["node"]["value"] for wait in waits] == 3 * ["v"]


def test_large_answers_and_snapshots_reach_their_gateway(node: FlagNode) -> None:
    """All gateways read a snapshot at the same time."""
    with connections_to_all(node) as connections:
        connections[0].post("kv/put", key="bA==", value=LARGE_VALUE)
        assert all(each.post("kv/range", key="bA==")["kvs"][0]["value"] == LARGE_VALUE for each in connections)
        for snapshot in [connection.stream("maintenance/snapshot") for connection in connections]:
            assert sum(len(base64.b64decode(part["blob"])) for part in snapshot) > 1 << 20


@pytest.mark.parametrize("victim", [1, 0], ids=["second", "first"])
def test_other_gateways_serve_while_one_is_killed_and_restarted(node: FlagNode, victim: int) -> None:
    """All gateways show the same counter, and the end of the second gateway does not lower it."""
    puts = r'grpc_server_started_total\{grpc_method="Put",.*\}'
    with connections_to_all(node) as connections:
        before = connections[2].metric(puts)
        for connection in connections:
            connection.post("kv/put", key="aw==")
        assert [connection.metric(puts) for connection in connections] == 3 * [before + 3]
        processes = gateways_of(node)
        processes[GATEWAYS[victim]].kill()
        wait_until(lambda: not processes[GATEWAYS[victim]].is_running(), 60, "the gateway has ended")
        assert "header" in connections[2].post("kv/put", key="aw==")
        assert etcdctl(f"127.0.0.1:{client_port(node)}", "put", "k", "v") == "OK\n"
    with connections_to_all(node) as connections:
        assert all("header" in connection.post("kv/put", key="aw==") for connection in connections)
        (counted,) = {connection.metric(puts) for connection in connections}
        assert counted >= before + 7 or victim == 0
    assert gateways_of(node)["gateway3"] == processes["gateway3"]


@pytest.mark.long
def test_simple_token_is_valid_at_all_gateways_until_the_password_changes(tmp_path: Path) -> None:
    """Then each gateway refuses it."""
    with started(single_node(tmp_path), "--bcrypt-cost=4") as node, connections_to_all(node) as connections:
        first, second, third = connections
        first.post("auth/user/add", name="root", password="old")
        second.post("auth/user/grant", user="root", role="root")
        third.post("auth/enable")
        token = second.post("auth/authenticate", name="root", password="old")["token"]
        assert all("header" in connection.post("kv/put", token, key="aw==") for connection in connections)
        assert all(
            "user name is empty" in connection.post("kv/put", key="aw==")["message"] for connection in connections
        )
        third.post("auth/user/changepw", token, name="root", password="new")
        assert all("header" not in connection.post("kv/put", token, key="aw==") for connection in connections)


@pytest.mark.long
def test_node_restarts_with_fewer_gateways_and_keeps_the_writes_of_all(tmp_path: Path) -> None:
    """It is killed, so it applies the batches of gateways that it no longer has, with large answers."""
    with started(single_node(tmp_path)) as node:
        with connections_to_all(node) as connections:
            for connection in connections:
                connection.post("kv/put", key="bA==", value=LARGE_VALUE)
            connections[2].post(
                "kv/txn", success=8 * [{"request_range": {"key": "bA=="}}] + [{"request_put": {"key": "aw=="}}]
            )
        actors = psutil.Process(node.pid).children(recursive=True)
        node.close()
        wait_until(lambda: not psutil.wait_procs(actors, 0.1)[1], 60, "all actors have ended")
        node.arguments[-1] = "--gateways=1"
        node.start()
        node.await_ready()
        found = json.loads(etcdctl(f"127.0.0.1:{client_port(node)}", "get", "l", "-w=json"))
        assert (found["header"]["revision"], found["kvs"][0]["version"]) == (5, 3)


def test_gateways_share_a_socket_file_port_zero_and_one_certificate_and_stop_cleanly(tmp_path: Path) -> None:
    """After the stop the socket file is gone and the port is closed."""
    node = single_node(tmp_path)
    node.arguments = [text for text in node.arguments if not text.startswith("--listen-client-urls=")]
    with started(node, "--listen-client-urls=https://127.0.0.1:0,unix://clients:1", "--auto-tls"):
        (address,) = [line["address"] for line in node.lines if "listening_on_free_port" in line.values()]
        host, _, port = address.rpartition(":")
        context = ssl.create_default_context(cafile=tmp_path / "s1/fixtures/client/cert.pem")
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        (file,) = tmp_path.rglob("clients:1")
        with contextlib.ExitStack() as connections, contextlib.chdir(file.parent):
            for _ in range(2 * len(GATEWAYS)):
                secure = context.wrap_socket(socket.create_connection((host, int(port)), 60), server_hostname=host)
                local = socket.socket(socket.AF_UNIX)
                local.connect(file.name)
                for connection in map(connections.enter_context, (secure, local)):
                    connection.sendall(b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n")
                    assert connection.recv(100).startswith(b"HTTP/1.1 200")
        assert node.stop() == 0
        assert not file.exists()
        assert not [line for line in node.lines if line["level"] == "error"]
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((host, int(port)), 60)

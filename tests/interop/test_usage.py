"""`top`, `du`, the slow log, the audit log and the list of clients of real members (docs/usage.md)."""

import asyncio
import base64
import contextlib
import json
import re
import subprocess
import threading
import urllib.error
import urllib.request
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
from clusters import ROOT, STABLE_LEADER, Cluster, running, wait_until
from etcd_server import running_etcd
from flag_nodes import ACTD, etcdctl, single_node
from programs import need

from actd import AsyncClient, Client, PermissionDenied, RequestRefused, Unsupported, usage
from protocol.documents.clients import Connection
from protocol.documents.usage import OTHERS, DiskUsage, Top

pytestmark = pytest.mark.processes
USERS = {"reader": "/reports/", "writer": "/config/", "watcher": "/config/"}
"""Each can read and write one prefix."""


class Members:
    """Three members with users. `/reports/` has 12 MB, which are 90 % of the bytes."""

    def __init__(self, cluster: Cluster, audit_file: Path) -> None:
        self.cluster = cluster
        self.audit_file = audit_file

    def url(self, name: str = "n1") -> str:
        return f"http://{self.cluster.client_address(name)}"

    def client(self, user: str, endpoint: str = "") -> Client:
        return Client(endpoint or self.url(), user=user, password=f"{user}-secret", timeout_s=60, discover=False)

    def ask[T](self, user: str, question: Callable[[AsyncClient], Awaitable[T]], endpoint: str = "") -> T:
        return ask(endpoint or self.url(), question, user=user, password=user and f"{user}-secret")

    def http(self, method: str, path: str, body: str, authorization: str) -> int:
        request = urllib.request.Request(  # noqa: S310
            self.url() + path, body.encode(), {"authorization": authorization}, method=method
        )
        try:
            with urllib.request.urlopen(request, timeout=60) as response:  # noqa: S310
                return int(response.status)
        except urllib.error.HTTPError as error:
            with error:
                return error.code

    def v2(self, method: str, path: str, body: str = "", password: str = "writer-secret") -> int:
        return self.http(
            method, f"/v2/keys{path}", body, "Basic " + base64.b64encode(f"writer:{password}".encode()).decode()
        )

    def token(self) -> str:
        login = json.dumps({"name": "writer", "password": "writer-secret"}).encode()
        with urllib.request.urlopen(f"{self.url()}/v3/auth/authenticate", login, timeout=60) as response:  # noqa: S310
            return str(json.load(response)["token"])

    def audited(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.audit_file.read_text().split("\n")[:-1]]


def ask[T](endpoint: str, question: Callable[[AsyncClient], Awaitable[T]], **options: Any) -> T:
    async def run() -> T:
        async with AsyncClient(endpoint, timeout_s=60, **options) as client:
            return await question(client)

    return asyncio.run(run())


def du(prefix: str = "") -> Callable[[AsyncClient], Awaitable[DiskUsage]]:
    async def last(client: AsyncClient) -> DiskUsage:
        return [result async for result in usage.du(client, prefix)][-1]

    return last


@contextlib.contextmanager
def repeating(*steps: Callable[[], object], pause_s: float = 0.1) -> Iterator[None]:
    """Run each step in a loop in a thread of its own."""
    stop = threading.Event()

    def repeat(step: Callable[[], object]) -> None:
        while not stop.wait(pause_s):
            step()

    threads = [threading.Thread(target=repeat, args=(step,)) for step in steps]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()


def first[T](question: Callable[[], T], is_complete: Callable[[T], object]) -> T:
    """Ask until an answer is complete: on a busy machine a client can be silent for a whole second."""
    answers: list[T] = []
    wait_until(lambda: answers.append(question()) or is_complete(answers[-1]), 60, lambda: str(answers[-1]))
    return answers[-1]


def names(table: Any) -> list[str]:
    return [row.name for row in table]


@pytest.fixture(scope="module")
def members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Members]:
    directory = tmp_path_factory.mktemp("usage")
    sections = {"raft": STABLE_LEADER, "auth": {"bcrypt_cost": 4}, "usage": {"audit_file": str(directory / "audit")}}
    with running(Cluster(directory, **sections)) as cluster, pytest.MonkeyPatch.context() as patch:
        patch.setattr(usage, "MEMBER_TIMEOUT_S", 60)
        cluster.start()
        with cluster.client(timeout_s=60) as client:
            for number in range(12):
                client.put(f"/reports/2026/{number}", bytes(1_000_000))
                client.put(f"/config/app/{number}", bytes(110_000))
            for user in ("root", *USERS):
                client.auth.user_add(user, f"{user}-secret")
                client.auth.role_add(user)
                client.auth.user_grant_role(user, user)
            for user, prefix in USERS.items():
                client.auth.role_grant_prefix(user, "readwrite", prefix)
            client.auth.enable()
        yield Members(cluster, directory / "audit")


def test_top_and_slow_log_name_the_client_that_reads_12_mb_but_only_to_those_who_may_know(members: Members) -> None:
    """Each of the three clients uses another member."""
    with (
        members.client("reader", members.url("n2")) as reader,
        members.client("writer", members.cluster.zmq("n3")) as writer,
        members.client("watcher") as watcher,
        watcher.watch_prefix("/config/"),
        repeating(lambda: reader.get_prefix("/reports/"), lambda: writer.put("/config/color", "red"), pause_s=0.3),
    ):
        top = first(
            lambda: members.ask("root", usage.top),
            lambda top: {"KV.Range", "KV.Put", "Watch.Watch"} <= set(names(top.methods)),
        )
        restricted = first(
            lambda: members.ask("watcher", usage.top, members.cluster.zmq("n1")),
            lambda top: "KV.Put" in names(top.methods),
        )
    heaviest = top.users[0], top.methods[0], top.prefixes[0], top.addresses[0]
    assert names(heaviest) == ["reader", "KV.Range", "/reports/", "127.0.0.1"]
    assert top.users[0].out_bytes_per_s >= 12_000_000 / top.seconds
    assert [row.name for row in top.users if row.events_per_s] == ["watcher"]
    assert (top.unreachable, top.is_restricted, restricted.is_restricted) == ({}, False, True)
    assert set(names(restricted.users)) == {"watcher", OTHERS}
    assert set(names(restricted.prefixes)) <= {"/config/", ""}
    assert restricted.total.out_bytes_per_s < 100_000

    def large_reads(user: str) -> list[Any]:
        return [each for each in members.ask(user, usage.slow_requests).requests if each.response_bytes > 1_000_000]

    heaviest_address = top.connections[0].name  # the reader can have connected again since
    slow = first(lambda: [each for each in large_reads("root") if each.address == heaviest_address], bool)[0]
    assert (slow.user, slow.member, slow.method, slow.key) == ("reader", "n2", "KV.Range", "/reports/")
    assert large_reads("reader")
    assert "/reports/" not in members.ask("watcher", usage.slow_requests).model_dump_json()
    lines = [line for line in members.cluster.log.splitlines() if "slow_request" in line and "=reader" in line]
    assert any(f"address={slow.address}" in line for line in lines)
    for question in (usage.top, usage.slow_requests, du()):
        with pytest.raises(RequestRefused):
            members.ask("", question)


def test_du_names_the_prefix_with_90_percent_but_only_to_those_who_may_read_it(members: Members) -> None:
    result = members.ask("root", du())
    assert names(result.children) == ["/reports/", "/config/"]
    assert result.children[0].live_bytes / result.total.live_bytes == pytest.approx(0.9, abs=0.01)
    assert (result.children[0].keys, result.children[0].history_bytes, result.is_complete) == (12, 0, True)
    restricted = members.ask("writer", du(), members.cluster.zmq("n2"))
    assert (names(restricted.children), restricted.is_restricted) == (["/config/"], True)
    assert restricted.keys_expected == restricted.total.keys == result.children[1].keys
    assert members.ask("writer", du("/reports/")).total.keys == 0


def test_top_counts_json_and_v2_requests(members: Members) -> None:
    token, body = members.token(), json.dumps({"key": base64.b64encode(b"/config/json/a").decode()})
    with repeating(
        lambda: members.http("POST", "/v3/kv/range", body, token), lambda: members.v2("GET", "/config/v2/a")
    ):
        top: Top = first(
            lambda: members.ask("root", lambda client: usage.top(client, 1, "/config/")),
            lambda top: len(top.prefixes) == 2,
        )
    assert set(names(top.prefixes)) == {"/config/json/", "/config/v2/"}
    assert (set(names(top.methods)), names(top.users)) == ({"KV.Range", "v2.Read"}, ["writer"])


def test_audit_log_has_writes_administration_and_refusals_of_each_protocol(members: Members, tmp_path: Path) -> None:
    token, key = members.token(), base64.b64encode(b"/config/json").decode()
    with members.client("writer") as grpc, members.client("writer", members.cluster.zmq("n1")) as zmq:
        revision = grpc.put("/config/grpc", "value-secret").revision
        zmq.delete("/config/grpc")
        assert members.http("POST", "/v3/kv/put", json.dumps({"key": key}), token) == 200
        assert members.v2("PUT", "/config/v2", "value=value-secret") == 201
        for refused in (lambda: zmq.get("/reports/x"), lambda: grpc.auth.user_add("eve", "eve-secret")):
            with pytest.raises(PermissionDenied):
                refused()
        with pytest.raises(RequestRefused), grpc.watch("/reports/y") as watch:
            next(iter(watch))
        with pytest.raises(RequestRefused):
            grpc.put("/config/large", bytes(3_000_000))
    assert members.v2("DELETE", "/config/v2", password="wrong-secret") == 401
    assert members.v2("PUT", "/config/v2?ttl=x") == 400
    assert members.http("POST", "/v3/kv/put", "{", token) == 400
    for user in ("writer", "root"):
        with contextlib.suppress(AssertionError):
            etcdctl(members.url(), f"--user={user}:{user}-secret", "snapshot", "save", str(tmp_path / "snapshot"))
    lines = first(
        members.audited, lambda lines: (lines[-1]["method"], lines[-1]["user"]) == ("Maintenance.Snapshot", "root")
    )
    found = [(line["user"], line["method"], line["request"], line["result"], line.get("revision")) for line in lines]
    for expected in (
        ("writer", "KV.Put", {"key": "/config/grpc"}, "OK", revision),
        ("writer", "KV.DeleteRange", {"key": "/config/grpc"}, "OK", revision + 1),
        ("writer", "KV.Put", {"key": "/config/json"}, "OK", revision + 2),
        ("writer", "v2.Write", {"action": "SET", "key": "/config/v2", "recursive": False}, "OK", revision + 3),
        ("writer", "KV.Range", {"key": "/reports/x"}, "PERMISSION_DENIED", None),
        ("writer", "Auth.UserAdd", {"name": "eve"}, "PERMISSION_DENIED", None),
        ("writer", "Watch.Permit", {"key": "/reports/y"}, "PERMISSION_DENIED", None),
        ("", "KV.Put", {}, "RESOURCE_EXHAUSTED", None),
        ("", "v2.VerifyPassword", {"name": "writer"}, "AUTH_FAILED", None),
        ("", "v2.Write", {}, "TTL_NOT_A_NUMBER", None),
        ("", "KV.Put", {}, "INVALID_ARGUMENT", None),
        ("writer", "Maintenance.Snapshot", {}, "PERMISSION_DENIED", None),
        ("root", "Maintenance.Snapshot", {}, "OK", None),
        ("", "Auth.UserGrantRole", {"user": "reader", "role": "reader"}, "OK", 25),
    ):
        assert expected in found, found[-25:]
    assert all(line["address"].startswith("127.0.0.1:") for line in lines)
    assert not [line for line in lines if line["result"] == "OK" and line["method"] in ("KV.Range", "Usage.Top")]
    assert "secret" not in members.audit_file.read_text() + members.cluster.log


@pytest.mark.parametrize("protocol", ["gRPC", "ZeroMQ"])
def test_connection_is_listed_with_user_address_counts_and_leases_until_it_ends(
    members: Members, protocol: str
) -> None:
    def listed() -> list[Connection]:
        connections = members.ask("root", usage.clients).connections
        return [each for each in connections if (each.user, each.protocol) == ("reader", protocol)]

    with members.client("reader", members.cluster.zmq("n1") if protocol == "ZeroMQ" else "") as client:
        lease = client.lease_grant(60).lease
        (before,) = listed()
        client.get("/reports/2026/1")
        (after,) = listed()
    assert (after.id, after.requests - before.requests, after.leases) == (before.id, 1, (lease,))
    assert after.out_bytes - before.out_bytes > 1_000_000 > after.in_bytes - before.in_bytes > 0
    assert after.address.startswith("127.0.0.1:")
    wait_until(lambda: not listed(), 60, "the ended connection is gone")


def test_documented_program_prints_the_children(
    members: Members, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (program,) = re.findall(r"```python\n(.*?)```", (ROOT / "docs" / "usage.md").read_text(), re.DOTALL)
    monkeypatch.delenv("ACTD_ENDPOINTS", raising=False)
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", members.url())
    monkeypatch.setenv("ETCDCTL_USER", "root:root-secret")
    exec(program, {})  # noqa: S102
    assert "/reports/ 12 " in capsys.readouterr().out


def test_top_leaves_out_and_names_the_member_that_hangs(members: Members, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usage, "MEMBER_TIMEOUT_S", 2)
    gateway = members.cluster.processes_of("n3")["gateway"]
    gateway.suspend()
    try:
        first(
            lambda: members.ask("root", lambda client: usage.top(client, 1)), lambda top: [*top.unreachable] == ["n3"]
        )
    finally:
        with contextlib.suppress(psutil.NoSuchProcess):  # the watchdog has replaced it
            gateway.resume()


def test_node_refuses_audit_file_that_it_cannot_write(tmp_path: Path) -> None:
    command = [ACTD, *single_node(tmp_path).arguments, "--audit-log-file=gone/audit"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False, timeout=120)
    assert done.returncode
    assert f"audit log {tmp_path}/gone/audit: No such file" in done.stderr
    assert "Traceback" not in done.stderr


def test_node_with_etcds_flags_logs_slow_requests_and_survives_a_full_audit_disk(tmp_path: Path) -> None:
    node = single_node(tmp_path)
    node.arguments += ["--warning-unary-request-duration=1ms", "--audit-log-file=/dev/full"]
    with contextlib.closing(node), Client(node.zmq, timeout_s=60) as client:
        node.start()
        node.await_ready()
        wait_until(lambda: client.put("a", bytes(500_000)) and '"msg":"slow_request"' in node.log, 60)
        wait_until(lambda: client.metrics().value("actd_audit_lines_lost_total"), 60)
        assert node.stop() == 0
    assert node.log.count("audit_log_failed") == 1


def test_du_of_etcd_has_keys_and_live_bytes_but_no_history(tmp_path: Path) -> None:
    need("etcd")
    with running_etcd(tmp_path) as address, Client(f"http://{address}", timeout_s=60) as client:
        for number in range(10, 70):
            client.put(f"/{'large' if number % 3 else 'small'}/{number}", bytes(991 if number % 3 else 1))
        result = ask(f"http://{address}", du())
        with pytest.raises(Unsupported):
            ask(f"http://{address}", usage.top)
    assert [(row.name, row.keys, row.live_bytes, row.history_bytes) for row in result.children] == [
        ("/large/", 40, 40_000, None),
        ("/small/", 20, 200, None),
    ]
    assert (result.keys_expected, result.is_complete) == (60, True)

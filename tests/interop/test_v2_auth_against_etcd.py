"""Requests to `/v2/auth`, `/v2/members` and `/v2/keys` with users have the same responses from etcd and actd."""

import http.client
import json
import os
import re
import subprocess
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing
from typing import Any, NamedTuple

import pytest
from clusters import Cluster, running, wait_until
from etcd_server import running_etcd
from programs import need

pytestmark = [pytest.mark.processes, pytest.mark.slow]
ROOT = "root:secret"
BOB = "bob:new"
REPORT_S = 60.0


class Request(NamedTuple):
    """One request; `user` is `name:password` or empty."""

    method: str
    path: str
    body: Any = None
    user: str = ""


def user(name: str, **fields: Any) -> Request:
    return Request("PUT", f"/auth/users/{name}", {"user": name} | fields)


def role(name: str, **patterns: Any) -> Request:
    """Return a request that creates or changes a role; patterns are lists for reads and writes."""
    fields = {field: {"kv": {"read": read, "write": write}} for field, (read, write) in patterns.items()}
    return Request("PUT", f"/auth/roles/{name}", {"role": name} | fields)


def get(path: str, user: str = "") -> Request:
    return Request("GET", path, None, user)


WITHOUT_AUTHENTICATION = [
    get("/auth/enable"),
    Request("PUT", "/auth/enable"),
    Request("DELETE", "/auth/enable"),
    Request("POST", "/auth/enable"),
    get("/auth"),
    get("/auth/other"),
    get("/auth/users"),
    get("/auth/roles"),
    get("/auth/users/bob"),
    get("/auth/users/a/b"),
    get("/auth/roles/r"),
    Request("DELETE", "/auth/users/bob"),
    Request("DELETE", "/auth/roles/r"),
    Request("DELETE", "/auth/roles/root"),
    Request("POST", "/auth/users"),
    Request("POST", "/auth/users/bob"),
    Request("PUT", "/auth/users/bob", "{"),
    Request("PUT", "/auth/users/bob", {"user": "other"}),
    user("bob"),
    user("bob", password=1),
    user("bob", password="old"),
    user("bob", password="new"),
    user("bob", password="new", roles=["r"]),
    user("bob", grant=["r"], roles=["r"]),
    user("missing", grant=["r"]),
    role("r", permissions=(["/a", "/a/*"], ["/a", "/a/*"])),
    role("r"),
    role("root"),
    role("s"),
    get("/auth/roles/s"),
    Request("PUT", "/auth/roles/r", {"role": "other"}),
    Request("PUT", "/auth/roles/r", []),
    role("r", grant=(["/b", "/a/*"], [])),
    role("r", grant=(["/b"], [])),
    role("r", revoke=(["/missing"], [])),
    role("r", grant=(["/c"], []), permissions=(["/c"], [])),
    role("r", revoke=(["/b"], ["/a"])),
    role("missing", grant=(["/b"], [])),
    get("/auth/roles/r"),
    get("/auth/roles"),
    user("alice", password="a", roles=["r", "s"]),
    user("bob", grant=["r"]),
    user("bob", grant=["r"]),
    user("bob", revoke=["s"]),
    user("root", password="secret"),
    get("/auth/users/root"),
    get("/auth/users/bob"),
    get("/auth/users"),
    Request("PUT", "/keys/a/b?value=1", None, "unknown:x"),
    Request("PUT", "/keys/f?value=1"),
    Request("PUT", "/auth/enable"),
]
NO_GUESTS = role("guest", revoke=(["/*"], ["/*"]))._replace(user=ROOT)
"""Only etcd gives guests all rights when authentication is enabled."""
WITH_AUTHENTICATION = [
    get("/auth/enable"),
    get("/auth/roles/guest", ROOT),
    Request("PUT", "/auth/enable", None, ROOT),
    Request("PUT", "/auth/enable"),
    *(get(page, who) for page in ("/auth/users", "/auth/roles/r") for who in ("", BOB, "root:wrong", ROOT)),
    Request("DELETE", "/auth/users/root", None, ROOT),
    *(
        get(path, who)
        for path in ("/keys/a/b", "/keys/f", "/keys/?recursive=true&sorted=true")
        for who in ("", BOB, ROOT)
    ),
    get("/keys/a/b", "bob:old"),
    get("/keys/a/b", "unknown:x"),
    *(Request("PUT", "/keys/a/c?value=1", None, who) for who in ("", BOB, ROOT)),
    *(Request("DELETE", "/keys/a?recursive=true", None, who) for who in ("", BOB)),
    get("/keys/f?wait=true&waitIndex=1"),
    role("guest", grant=(["/f"], ["/f"]))._replace(user=ROOT),
    get("/keys/f"),
    Request("PUT", "/keys/f?value=2"),
    Request("PUT", "/keys/g?value=2"),
    get("/members", BOB),
    Request("POST", "/members", {"peerURLs": ["http://127.0.0.1:1"]}),
    Request("POST", "/members", {"peerURLs": ["http://127.0.0.1:1"]}, BOB),
    Request("POST", "/members", "", ROOT),
    Request("POST", "/members", {"peerURLs": []}, ROOT),
    Request("DELETE", "/members", None, ROOT),
    Request("DELETE", "/members/other", None, ROOT),
    Request("PATCH", "/members", None, ROOT),
    get("/members/12", BOB),
    Request("DELETE", "/auth/roles/s", None, ROOT),
    Request("DELETE", "/auth/users/alice", None, ROOT),
    Request("DELETE", "/auth/enable"),
    Request("DELETE", "/auth/enable", None, ROOT),
    get("/auth/users"),
]


def send(address: str, request: Request) -> list[Any]:
    """Return the response without what differs between two clusters."""
    method, path, body, credentials = request
    headers = {"Authorization": f"Basic {b64encode(credentials.encode()).decode()}"} if credentials else {}
    if isinstance(body, str | None):
        text = body
    else:
        text = json.dumps(body)
        headers["Content-Type"] = "application/json"
    with closing(http.client.HTTPConnection(address, timeout=60)) as connection:
        connection.request(method, f"/v2{path}", text, headers)
        response = connection.getresponse()
        data = response.read().decode()
    fields = [response.headers[name] for name in ("Content-Type", "Allow")]
    # Etcd has null for a list that was never filled, and it changes the texts of URL and JSON errors with its parsers.
    data = re.sub(r'"(\w*[iI]ndex|id|name)":("\w*"|\d+)', r'"\1":0', data.replace("null", "[]"))
    data = re.sub(r"127\.0\.0\.1:\d{2,}", "HOST", data)
    is_own_text = path == "/members" and method == "POST" and response.status >= 400
    return [response.status, bool(response.headers["X-Etcd-Cluster-ID"]), *fields, "" if is_own_text else data]


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, str]]:
    """The addresses of actd and etcd. Authentication is disabled before and after each test."""
    need("etcd", "etcdctl")
    directory = tmp_path_factory.mktemp("v2")
    with running_etcd(directory, "--enable-v2") as etcd, running(Cluster(directory / "actd", nodes=1)) as cluster:
        cluster.start()
        yield cluster.client_address("n1"), etcd


def test_requests_of_users_have_equal_responses(servers: tuple[str, str]) -> None:
    """The requests are the same, except one that takes the rights of guests from etcd."""
    differences = compare(*servers, WITHOUT_AUTHENTICATION)
    assert send(servers[1], NO_GUESTS)[0] == 200
    assert not differences + compare(*servers, WITH_AUTHENTICATION)


def compare(address: str, etcd: str, requests: list[Request]) -> list[Any]:
    """Return the requests whose responses differ, with both."""
    compared = [(request, send(address, request), send(etcd, request)) for request in requests]
    return [each for each in compared if each[1] != each[2]]


def test_stats_count_the_requests(servers: tuple[str, str]) -> None:
    """`/v2/stats/store` has etcd's fields; the counts appear with the next report of the store."""
    for request in (
        Request("PUT", "/keys/s?value=1"),
        Request("PUT", "/keys/s?value=2&prevValue=0"),
        get("/keys/s"),
    ):
        send(servers[0], request)
    wait_until(lambda: stats(servers[0], "store")["compareAndSwapFail"] == 1, REPORT_S, "the requests are counted")
    found = stats(servers[0], "store")
    assert found.keys() == stats(servers[1], "store").keys()
    assert found["setsSuccess"]
    assert found["getsSuccess"]
    own = stats(servers[0], "self")
    assert (own["state"], own["leaderInfo"]["leader"]) == ("StateLeader", own["id"])
    assert stats(servers[0], "leader") == {"leader": own["id"], "followers": {}}


def stats(address: str, page: str) -> Any:
    with closing(http.client.HTTPConnection(address, timeout=60)) as connection:
        connection.request("GET", f"/v2/stats/{page}")
        return json.loads(connection.getresponse().read())


ETCDCTL_LINES = """
user add root:secret
user add carl:c
user list
role add q
role grant q --path /q/* --readwrite
role get q
role list
user grant carl --roles q
user get carl
auth enable
-u root:secret role get guest
-u carl:c set /q/a 1
-u carl:c get /q/a
-u carl:c get /other
-u carl:wrong get /q/a
-u carl:c user list
-u root:secret ls /q --recursive
-u root:secret role grant guest --path /q/* --read
get /q/a
set /q/a 2
-u root:secret role revoke q --path /q/* --write
-u carl:c set /q/a 2
-u root:secret user revoke carl --roles q
-u root:secret user remove carl
-u root:secret role remove q
-u root:secret cluster-health
-u root:secret auth disable
"""


@pytest.mark.long
def test_etcdctl_manages_users_and_roles(servers: tuple[str, str]) -> None:
    differences = []
    for line in ETCDCTL_LINES.strip().splitlines():
        found, expected = (run_etcdctl(address, line.split()) for address in servers)
        if line == "auth enable":
            run_etcdctl(servers[1], ["-u", "root:secret", "role", "revoke", "guest", "--path", "/*", "--readwrite"])
        if found != expected:
            differences.append((line, found, expected))
    assert not differences


def run_etcdctl(address: str, words: list[str]) -> tuple[int, str]:
    """Return the status and output of a command, without what differs between two clusters."""
    command = ["etcdctl", "--endpoints", f"http://{address}", *words]
    environment = os.environ | {"ETCDCTL_API": "2"}
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, env=environment, check=False)
    text = re.sub(r"\[\d+\]|member \w+", "", (done.stdout + done.stderr).replace(address, "HOST"))
    return done.returncode, text

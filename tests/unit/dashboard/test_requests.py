"""Which requests the dashboard answers, without a node and a browser."""

import asyncio
import json
import socket
from typing import Any

import pytest

from actd._tls import TlsFiles
from actd.ctl.connection import Connection
from dashboard.application import STATIC, VIEWS, build_app
from dashboard.clients.connections import own_addresses
from dashboard.listener import ListenRefused, open_listener, url_of
from dashboard.settings import DashboardSettings

OPEN = DashboardSettings(Connection("tcp://127.0.0.1:9", 5))
OWN = {"host": "127.0.0.1:2382"}
SESSION = OWN | {"dashboard-session": ""}


def request(
    path: str, headers: dict[str, str], method: str = "GET", body: bytes = b"", settings: DashboardSettings = OPEN
) -> tuple[int, dict[str, str], bytes]:
    path, _, query = path.partition("?")
    scope: dict[str, Any] = {"type": "http", "method": method, "path": path, "query_string": query.encode()}
    scope |= {"headers": [(name.encode(), value.encode()) for name, value in headers.items()], "http_version": "1.1"}
    sent: list[Any] = []

    async def receive() -> dict[str, Any]:
        return {"type": "http.request", "body": body, "more_body": False}

    async def send(message: Any) -> None:
        sent.append(message)

    async def run() -> None:
        app = build_app(settings)
        async with app.router.lifespan_context(app):
            await app(scope, receive, send)

    asyncio.run(run())
    fields = {name.decode(): value.decode() for name, value in sent[0]["headers"]}
    return sent[0]["status"], fields, b"".join(message.get("body", b"") for message in sent[1:])


def test_page_executes_only_its_own_scripts() -> None:
    """The policy allows no inline scripts and styles, no other site, and no markup from text."""
    status, headers, body = request("/keys", OWN)
    assert status == 200
    policy = headers["content-security-policy"]
    assert "default-src 'none'" in policy
    assert "require-trusted-types-for 'script'" in policy
    assert "unsafe" not in policy
    assert b"<script>" not in body
    assert b"style=" not in body


@pytest.mark.parametrize("path", ["/", "/keys", "/static/style.css", "/api/keys/tree"])
@pytest.mark.parametrize("host", ["evil.example:2382", "", "127.0.0.1.evil.example"])
def test_request_under_a_foreign_name_is_refused(path: str, host: str) -> None:
    """A site whose name leads to this machine (DNS rebinding) gets nothing."""
    status, _, body = request(path, SESSION | {"host": host})
    assert status == 421
    assert b"--host-name" in body


@pytest.mark.parametrize("view", VIEWS, ids=lambda view: view.name)
def test_api_refuses_requests_that_other_sites_can_send(view: Any) -> None:
    """They cannot set the header. This holds for all methods and paths of all views."""
    for route in view.routes:
        for method in route.methods:
            status, _, body = request(f"/api/{view.name}{route.path}", OWN, method, b"{}")
            assert (status, body) == (403, b"The header dashboard-session is missing.\n")


@pytest.mark.parametrize("view", VIEWS, ids=lambda view: view.name)
def test_credentials_of_the_dashboard_serve_no_route_without_its_token(view: Any) -> None:
    settings = DashboardSettings(Connection("tcp://127.0.0.1:9", 5, user="root", password="root"), "x" * 20)
    body = b'{"key": "a", "text": "", "seen_revision": 0, "revision": 1}'
    for route in view.routes:
        path = f"/api/{view.name}{route.path}?text=a&key=a&user=a&action=read"
        assert request(path, SESSION, max(route.methods - {"HEAD"}), body, settings)[0] == 401, path


def test_unknown_login_must_log_in_again() -> None:
    """The page then shows the form."""
    status, _, body = request("/api/keys/tree", OWN | {"dashboard-session": "old"})
    assert (status, json.loads(body)) == (401, {"error": "log in first"})


@pytest.mark.parametrize(
    ("path", "body", "expected"),
    [
        ("/api/keys/put", b"[]", "the body is not a JSON object"),
        ("/api/keys/put", b"\xff", "the body is not JSON"),
        ("/api/keys/put", b'{"text": 1}', "text is missing or has the wrong type"),
        ("/api/keys/put", b'{"text": "", "key": "a", "seen_revision": 0, "ttl_s": -1}', "time to live"),
        ("/api/keys/delete", b'{"key": "a\\\\", "seen_revision": 0}', "for a backslash"),
        ("/api/keys/delete", b'{"key": "a", "seen_revision": true}', "seen_revision is missing or has the wrong type"),
        ("/api/raft/control", b'{"action": "kill", "member": "n1"}', "only the demo"),
        ("/api/raft/control", b'{"action": "transfer", "member": "n1"}', "only the demo"),
    ],
)
def test_invalid_body_is_refused_with_a_reason(path: str, body: bytes, expected: str) -> None:
    status, _, answer = request(path, SESSION, "POST", body)
    assert status == 400
    assert expected in json.loads(answer)["error"]


def test_large_body_is_refused_before_it_is_read() -> None:
    assert request("/api/keys/put", SESSION | {"content-length": "9999999"}, "POST")[0] == 413
    assert request("/api/keys/put", SESSION | {"transfer-encoding": "chunked"}, "POST")[0] == 413


def test_every_view_has_its_files() -> None:
    for name in (*(view.name for view in VIEWS), "login"):
        assert (STATIC / f"{name}.js").exists()
        assert (STATIC / f"{name}.css").exists()


@pytest.mark.parametrize(
    ("address", "expected"),
    [("2382", "is not host:port"), ("127.0.0.1:x", "is not host:port"), ("0.0.0.0:0", "is not a loopback address")],
)
def test_unsafe_address_is_refused(address: str, expected: str) -> None:
    """Passwords would be plain text on the network."""
    with pytest.raises(ListenRefused, match=expected):
        open_listener(address)


def test_address_in_use_is_refused() -> None:
    with open_listener("127.0.0.1:0") as listener:
        address = url_of(listener).removeprefix("http://").rstrip("/")
        with pytest.raises(ListenRefused, match="Address already in use"):
            open_listener(address)


def test_the_connection_of_a_scrape_counts_as_the_dashboards_own_after_its_end() -> None:
    """A member can have listed it a moment ago."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        TlsFiles().exchange(f"http://127.0.0.1:{server.getsockname()[1]}", b"", 60, 0)
        connection, (host, port) = server.accept()
        connection.close()
    assert f"{host}:{port}" in own_addresses()

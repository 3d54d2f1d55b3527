"""Access rules of the HTTP pages: origin, host name and certificate; and their routes."""

import asyncio
from typing import Any

import pytest
from echo_gateway import echo_gateway

from actors.gateway.apis.app import build_app, with_allowed_origins_and_hosts
from actors.gateway.apis.asgi import HOLDER
from actors.gateway.apis.json.api import JsonGateway
from actors.gateway.core.sharing import Holder
from config.cluster import HttpConfig


async def page(_scope: Any, _receive: Any, send: Any) -> None:
    await send({"type": "http.response.start", "status": 200, "headers": [(b"x", b"y")]})
    await send({"type": "http.response.body", "body": b"page"})


def request(
    app: Any, path: str = "/health", method: str = "GET", scheme: str = "http", **fields: str
) -> tuple[int, dict[str, str], bytes]:
    events: list[dict[str, Any]] = []

    async def send(event: dict[str, Any]) -> None:
        events.append(event)

    headers = [(name.encode(), value.encode()) for name, value in fields.items()]
    scope = {
        "type": "http",
        "path": path,
        "raw_path": path.encode(),
        "query_string": b"",
        "method": method,
        "scheme": scheme,
        "headers": headers,
    }
    asyncio.run(app(scope, None, send))
    received = {name.decode(): value.decode() for name, value in events[0]["headers"]}
    return events[0]["status"], received, b"".join(event.get("body", b"") for event in events[1:])


@pytest.mark.parametrize("host", ["good.example", "good.example:2379", "[::1]:2379", "::1"])
def test_allowed_host_name_is_served(host: str) -> None:
    """The port in the Host field is ignored."""
    assert request(with_allowed_origins_and_hosts(page, ["*"], ["good.example", "::1"]), host=host)[0] == 200


@pytest.mark.parametrize("host", ["evil.example", "", "good.example.evil", "[::2]:1"])
def test_other_host_name_gets_421_over_plain_http(host: str) -> None:
    """This prevents DNS rebinding, as in etcd. Over TLS all names are allowed."""
    app = with_allowed_origins_and_hosts(page, ["*"], ["good.example", "::1"])
    status, _, body = request(app, host=host)
    assert status == 421
    assert b"CVE-2018-5702" in body
    assert request(app, host=host, scheme="https")[0] == 200


def test_response_for_allowed_origin_has_cors_fields() -> None:
    """With `*` every origin is allowed. OPTIONS requests do not reach the application."""
    for_all = with_allowed_origins_and_hosts(page, ["*"], ["*"])
    assert request(for_all)[1]["access-control-allow-origin"] == "*"
    some = with_allowed_origins_and_hosts(page, ["http://a.example"], ["*"])
    allowed = request(some, origin="http://a.example")
    assert allowed[1]["access-control-allow-origin"] == "http://a.example"
    assert allowed[1]["x"] == "y"
    assert "access-control-allow-origin" not in request(some, origin="http://b.example")[1]
    assert "access-control-allow-origin" not in request(some)[1]
    status, fields, body = request(for_all, method="OPTIONS")
    assert (status, body) == (200, b"")
    assert fields["access-control-allow-methods"] == "POST, GET, OPTIONS, PUT, DELETE"


@pytest.mark.parametrize(
    ("path", "status"),
    [
        ("/a", 200),
        ("/a/", 404),
        ("/b", 404),
        ("/b/", 200),
        ("/b/c/d", 200),
        ("/c/d/e/f", 200),
        ("/c/e", 404),
        ("/", 404),
    ],
)
def test_route_with_slash_at_its_end_serves_paths_below_it(path: str, status: int) -> None:
    assert request(build_app({"/a": page, "/b/": page, "/c/d/": page}, HttpConfig()), path)[0] == status


@pytest.mark.parametrize(
    ("common_name", "is_auth_enabled", "status"), [("alice", True, 400), ("alice", False, 404), ("", True, 404)]
)
def test_json_request_with_common_name_is_refused_while_auth_is_enabled(
    common_name: str, is_auth_enabled: bool, status: int
) -> None:
    """The error text is etcd's. Other requests get as far as their unknown path."""
    with echo_gateway() as gateway:
        app = JsonGateway(gateway.shared, lambda: is_auth_enabled)

    async def from_holder(*arguments: Any) -> None:
        HOLDER.set(Holder(common_name=common_name))
        await app(*arguments)

    answered, _, body = request(from_holder, "/v3/nothing", "POST", "https")
    assert (answered, body.startswith(b"CommonName")) == (status, status == 400)

"""Access rules of the HTTP pages: origin, host name, certificate, and the paths of the metrics port."""

import asyncio
from typing import Any

import pytest

from actors.gateway.http.asgi_over_http2 import with_holder
from actors.gateway.http.cors_and_allowed_hosts import with_allowed_origins_and_hosts
from actors.gateway.http.pages_of_each_port import METRICS_PAGES, with_only_pages, without_common_names
from actors.gateway.sharing.holder import Holder


async def page(_scope: Any, _receive: Any, send: Any) -> None:
    """An application with one response."""
    await send({"type": "http.response.start", "status": 200, "headers": [(b"x", b"y")]})
    await send({"type": "http.response.body", "body": b"page"})


def request(
    app: Any, path: str = "/health", method: str = "GET", scheme: str = "http", **fields: str
) -> tuple[int, dict[str, str], bytes]:
    """Return status, header fields and body of one request."""
    events: list[dict[str, Any]] = []

    async def send(event: dict[str, Any]) -> None:
        events.append(event)

    headers = [(name.encode(), value.encode()) for name, value in fields.items()]
    scope = {"type": "http", "path": path, "method": method, "scheme": scheme, "headers": headers}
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
    ("path", "status"), [("/metrics", 200), ("/livez/serializable_read", 200), ("/v3/kv/put", 404), ("/", 404)]
)
def test_metrics_port_serves_only_its_own_pages(path: str, status: int) -> None:
    """Other paths are not found."""
    assert request(with_only_pages(page, METRICS_PAGES), path)[0] == status


def test_json_request_with_common_name_is_refused_while_auth_is_enabled() -> None:
    """The error text is etcd's. Other pages, and clients without a common name, are served."""
    auth_enabled = [True]
    app = without_common_names(page, lambda: auth_enabled[0])
    named = with_holder(app, Holder(common_name="alice"))
    for path in ("/v3/kv/range", "/v3beta/auth/authenticate"):
        status, _, body = request(named, path, "POST", "https")
        assert (status, body[:10]) == (400, b"CommonName")
        assert request(app, path, "POST", "https")[0] == 200
    assert request(named, "/health", scheme="https")[0] == 200
    auth_enabled[0] = False
    assert request(named, "/v3/kv/range", "POST", "https")[0] == 200

"""Requests for absolute URLs and for paths that are not clean."""

import asyncio
from typing import Any

import pytest

from actors.gateway.apis.app import with_clean_paths
from actors.gateway.transports.http1.exchange import with_absolute_urls


def request(target: str, query: str = "") -> tuple[int, dict[bytes, bytes]]:
    """Return status and header fields for a request; the application responds with the path and host that it gets."""
    events: list[dict[str, Any]] = []

    async def page(scope: Any, _receive: Any, send: Any) -> None:
        fields = [(b"path", scope["path"].encode()), (b"got-host", dict(scope["headers"])[b"host"])]
        await send({"type": "http.response.start", "status": 200, "headers": fields})

    async def send(event: dict[str, Any]) -> None:
        events.append(event)

    scope = {"raw_path": target.encode(), "path": target, "query_string": query.encode(), "headers": [(b"host", b"x")]}
    asyncio.run(with_absolute_urls(with_clean_paths(page))(scope, None, send))  # type: ignore[arg-type]
    return events[0]["status"], dict(events[0]["headers"])


@pytest.mark.parametrize(
    ("target", "location"),
    [
        ("//v3/kv/range", b"/v3/kv/range"),
        ("/a/../version", b"/version"),
        ("/./health/.", b"/health"),
        ("//other.host//", b"/other.host/"),
        ("/../..", b"/"),
        ("/a%2F//b", b"/a%2F/b"),
        ("http://h:1//version", b"/version"),
        ("http://h:1", b"/"),
    ],
)
def test_other_path_is_redirected_to_clean_path(target: str, location: bytes) -> None:
    """The location is a path of this server, whatever the client sends. The locations are those of etcd 3.7.1."""
    assert request(target) == (307, {b"location": location, b"content-length": b"0"})
    assert request(target, "a=//b")[1][b"location"] == location + b"?a=//b"


@pytest.mark.parametrize("target", ["/", "/version", "/v3/kv/range", "/readyz/", "/a%2F%2Fb", "*", "h:1"])
def test_clean_path_is_served(target: str) -> None:
    assert request(target) == (200, {b"path": target.encode(), b"got-host": b"x"})


@pytest.mark.parametrize("target", ["http://h:1/a%20b", "HTTP://user@h:1/a%20b"])
def test_absolute_url_replaces_path_and_host(target: str) -> None:
    """Otherwise the check of the host name would see another host than the client has asked for."""
    assert request(target) == (200, {b"path": b"/a b", b"got-host": b"h:1"})

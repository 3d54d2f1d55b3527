"""Which HTTP pages a port serves, and to which clients it refuses the JSON gateway. The rules are etcd's."""

from collections.abc import Callable, Collection
from typing import Any, Final

from actors.gateway.http.asgi_bodies_and_calls import send_text
from actors.gateway.http.asgi_over_http2 import COMMON_NAME, AsgiApp, Receive, Send

METRICS_PAGES: Final = frozenset({"metrics", "health", "livez", "readyz", "version"})
"""The first path segments that the metrics port serves."""
JSON_PAGES: Final = frozenset({"v3", "v3beta"})
V2_PAGES: Final = frozenset({"v2"})
_NAME_IGNORED: Final = (
    b"CommonName of client sending a request against gateway will be ignored and not used as expected\n"
)


def without_common_names(app: AsgiApp, is_auth_enabled: Callable[[], bool]) -> AsgiApp:
    """Return `app` that refuses JSON requests of clients with a common name while authentication is enabled.

    The JSON gateway ignores the common name, and such a client would expect it to be used.
    """

    async def answering(scope: Any, receive: Receive, send: Send) -> None:
        if scope.get(COMMON_NAME) and _first_word(scope) in JSON_PAGES and is_auth_enabled():
            await send_text(send, 400, _NAME_IGNORED, [])
            return
        await app(scope, receive, send)

    return answering


def with_only_pages(app: AsgiApp, pages: Collection[str]) -> AsgiApp:
    """Return `app` with only the paths that begin with one of `pages`."""
    return _limited(app, lambda page: page in pages)


def without_pages(app: AsgiApp, pages: Collection[str]) -> AsgiApp:
    """Return `app` without the paths that begin with one of `pages`."""
    return _limited(app, lambda page: page not in pages)


def _limited(app: AsgiApp, serves: Callable[[str], bool]) -> AsgiApp:
    async def limited(scope: Any, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and not serves(_first_word(scope)):
            await send_text(send, 404, b"404 page not found\n", [])
            return
        await app(scope, receive, send)

    return limited


def _first_word(scope: Any) -> str:
    return str(scope.get("path", "")).removeprefix("/").partition("/")[0]

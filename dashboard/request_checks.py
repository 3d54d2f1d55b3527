"""Checks of each request before a handler gets it, and the security headers of each response.

Invariants:
* a page of another site cannot read or change anything: its requests have a foreign name in `Host` (DNS rebinding), or
  lack the header `SESSION_HEADER`, which browsers let only our own scripts send;
* browsers execute only our script files, and no script can turn text into markup.
"""

from collections.abc import Collection
from typing import Final

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from dashboard.logins import SESSION_HEADER

API_PATH: Final = "/api/"
BODY_BYTES_MAX: Final = 4 * 1024 * 1024
SECURITY_HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
        "form-action 'none'; base-uri 'none'; frame-ancestors 'none'; "
        "require-trusted-types-for 'script'; trusted-types 'none'"
    ),
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


class RequestChecks:
    """The application `app` behind the checks."""

    def __init__(self, app: ASGIApp, host_names: Collection[str]) -> None:
        self._app = app
        self._host_names = host_names

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                headers.update(SECURITY_HEADERS)
                headers.setdefault("Cache-Control", "no-cache")
            await send(message)

        refusal = self._refusal(scope["path"], Headers(scope=scope))
        await (refusal or self._app)(scope, receive, send_with_headers)

    def _refusal(self, path: str, headers: Headers) -> PlainTextResponse | None:
        name = host_name(headers.get("host", ""))
        if name not in self._host_names:
            return PlainTextResponse(
                f"This dashboard does not answer under the name {name!r}. Use http://127.0.0.1 or http://localhost, or "
                "start it with --host-name.\n",
                421,
            )
        if path.startswith(API_PATH) and SESSION_HEADER not in headers:
            return PlainTextResponse(f"The header {SESSION_HEADER} is missing.\n", 403)
        length = headers.get("content-length", "0")
        if "transfer-encoding" in headers or not length.isdigit() or int(length) > BODY_BYTES_MAX:
            return PlainTextResponse(f"The body is larger than {BODY_BYTES_MAX} bytes.\n", 413)
        return None


def host_name(host: str) -> str:
    """Return the name in a `Host` header, without the port."""
    if host.startswith("["):
        return host[1:].partition("]")[0]
    return host.partition(":")[0].lower()

"""WebSockets as HTTP requests, for browsers, which cannot send a request body in parts.

As in etcd's gateway, each message of the client is a part of the request body, and each line of the response is a text
message. The method is always POST for the JSON gateway's paths. uvicorn serves the connection after the upgrade.

Invariants: the handshake is accepted when the application reads the body, so that it can refuse a request with an HTTP
status before that; the socket is closed after the response.
"""

import asyncio
import logging
from functools import cache
from typing import Any, Final

import structlog
from uvicorn.config import Config
from uvicorn.protocols.websockets.websockets_sansio_impl import WebSocketsSansIOProtocol
from uvicorn.server import ServerState

from actors.gateway.apis.asgi import BODY_BYTES_MAX, HOLDER, WEBSOCKET, AsgiApp, Event, Receive, Send, not_found
from actors.gateway.apis.json.paths import API_PREFIX, CLIENT_STREAMING_PATHS, OLD_API_PREFIX
from actors.gateway.core.sharing import Holder
from actors.gateway.transports.http1.exchange import with_absolute_urls
from actors.runtime.connection_errors import report_error
from storage.spool import WHOLE_BYTES_MAX, SpoolUnreadable

BEARER: Final = "Bearer"
"""The first item of a subprotocol `Bearer, TOKEN`, the only place where a page can send a token."""
_DROPPED_FIELDS: Final = (b"content-length", b"transfer-encoding")


class WebSocketConnection(WebSocketsSansIOProtocol):
    """uvicorn's protocol, with what the socket asks of an `Http1Connection`."""

    def __init__(self, app: AsgiApp, holder: Holder) -> None:
        super().__init__(_uvicorn_config(), ServerState(), {})
        self.app = with_absolute_urls(with_websockets(app, holder))

    def data_received(self, data: bytes) -> None:
        """Process `data`. An odd handshake can raise errors that nothing declares, as for a path that is not ASCII."""
        try:
            super().data_received(data)
        except Exception as error:  # noqa: BLE001 - the client's fault, so it is not counted
            structlog.get_logger().debug("websocket_failed", actor="gateway", error=repr(error))
            self.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        for task in self.tasks:
            task.cancel()

    @property
    def buffered_bytes(self) -> int:
        return len(self.data) + len(self.conn.reader.buffer)

    def close_if_idle(self, now: int) -> None:
        """Do nothing: uvicorn's pings find clients that are gone."""


@cache
def _uvicorn_config() -> Config:
    # Warnings are about invalid requests. Errors of the application are still logged.
    logger = logging.getLogger("uvicorn.error")
    logger.setLevel(logging.ERROR)
    logger.addFilter(lambda record: not str(record.msg).startswith("Invalid UTF-8"))  # the client's fault too
    config = Config(
        not_found,  # each connection replaces it
        http=asyncio.Protocol,
        ws="websockets-sansio",
        ws_max_size=BODY_BYTES_MAX,
        ws_per_message_deflate=False,
        lifespan="off",
        interface="asgi3",
        log_config=None,
        proxy_headers=False,
    )
    config.load()
    return config


def with_websockets(app: AsgiApp, holder: Holder) -> AsgiApp:
    """Return an application for the WebSocket of `holder`, which `app` sees as a request."""

    async def served(scope: Any, receive: Receive, send: Send) -> None:
        HOLDER.set(holder)
        websocket = _WebSocketRequest(scope, receive, send)
        try:
            await receive()  # the handshake
            await app(websocket.request(), websocket.receive, websocket.send)
        except asyncio.CancelledError, SpoolUnreadable:
            pass  # uvicorn would log them as errors
        except OSError:
            raise  # uvicorn's way to say that the client is gone
        except Exception as error:  # noqa: BLE001 - uvicorn then closes the WebSocket
            report_error(error, "page")

    return served


class _WebSocketRequest:
    """One WebSocket, with the interface of a request."""

    def __init__(self, scope: Any, receive: Receive, send: Send) -> None:
        self._scope = scope
        self._receive = receive
        self._send = send
        path: str = scope["path"]
        prefix = next((prefix for prefix in (API_PREFIX, OLD_API_PREFIX) if path.startswith(prefix + "/")), "")
        self._is_call = bool(prefix)
        self._is_client_streaming = path.removeprefix(prefix) in CLIENT_STREAMING_PATHS
        self._accepted = False
        self._ignoring: asyncio.Task[None] | None = None
        self._line: list[bytes] = []
        """The parts of a line that has not ended; they count as memory of the client."""
        self._line_bytes = 0

    def request(self) -> dict[str, Any]:
        """Return the scope of the request."""
        scope = self._scope
        fields = [(name, value) for name, value in scope["headers"] if name not in _DROPPED_FIELDS]
        offered = scope["subprotocols"]
        if offered[:1] == [BEARER] and len(offered) > 1:
            fields.append((b"authorization", offered[1].encode("latin-1")))
        return {
            **scope,
            "type": "http",
            "method": "POST" if self._is_call else "GET",
            "scheme": "https" if scope["scheme"] == "wss" else "http",
            "headers": fields,
            WEBSOCKET: True,
        }

    async def receive(self) -> Event:
        """Return the next message as a part of the body; unary calls read one message."""
        if not self._accepted:
            self._accepted = True
            subprotocol = BEARER if BEARER in self._scope["subprotocols"] else None
            await self._send({"type": "websocket.accept", "subprotocol": subprotocol, "headers": []})
        message = await self._receive()
        if message["type"] == "websocket.disconnect":
            await asyncio.get_running_loop().create_future()  # The socket is closing, which cancels this task.
        text: str | None = message.get("text")
        data: bytes = message["bytes"] if text is None else text.encode()
        if not self._is_client_streaming:
            self._ignoring = asyncio.create_task(self._ignore_messages())
        return {"type": "http.request", "body": data + b"\n", "more_body": self._is_client_streaming}

    async def _ignore_messages(self) -> None:
        """While a message waits, uvicorn does not read the socket, and would miss the client's pongs and its end."""
        while (await self._receive())["type"] != "websocket.disconnect":
            pass

    async def send(self, event: Event) -> None:
        if not self._accepted:
            await self._send({**event, "type": f"websocket.{event['type']}"})
            return
        if event["type"] != "http.response.body":
            return
        more = event.get("more_body", False)
        *ends, rest = (event.get("body", b"") + (b"" if more else b"\n")).split(b"\n")
        for end in ends:
            line = self._take_line() + end
            if line:
                await self._send({"type": "websocket.send", "text": line.decode()})
        self._line.append(rest)
        self._line_bytes += len(rest)
        HOLDER.get().kept_bytes += len(rest)
        if self._line_bytes > WHOLE_BYTES_MAX:
            # uvicorn sends only whole messages.
            self._take_line()
            await self._send({"type": "websocket.close", "code": 1009, "reason": "too large: use HTTP or gRPC"})
            raise asyncio.CancelledError
        if not more:
            await self._send({"type": "websocket.close", "code": 1000})

    def _take_line(self) -> bytes:
        HOLDER.get().kept_bytes -= self._line_bytes
        parts, self._line, self._line_bytes = self._line, [], 0
        return b"".join(parts)

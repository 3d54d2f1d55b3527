"""WebSockets as HTTP requests, for browsers, which cannot send a request body in parts.

As in etcd's gateway, each message of the client is a part of the request body, and each line of the response is a text
message. The method is always POST for the JSON gateway's paths. uvicorn serves the connection after the upgrade.

Invariants: the handshake is accepted when the application reads the body, so that it can refuse a request with an HTTP
status before that; the socket is closed after the response.
"""

import asyncio
import copy
import logging
from typing import Any, Final

import structlog
from uvicorn.config import Config
from uvicorn.protocols.websockets.wsproto_impl import WSProtocol
from uvicorn.server import ServerState

from actors.gateway.http.asgi_bodies_and_calls import ClientDisconnected
from actors.gateway.http.asgi_over_http2 import (
    BODY_BYTES_MAX,
    HOLDER,
    WEBSOCKET,
    AsgiApp,
    Event,
    Receive,
    Send,
    with_holder,
)
from actors.gateway.http.json_paths import API_PREFIX, CLIENT_STREAMING_PATHS, OLD_API_PREFIX
from actors.gateway.http.path_normalization import with_absolute_urls
from actors.gateway.sharing.holder import Holder
from actors.runtime.connection_errors import report_error
from storage.spool import WHOLE_BYTES_MAX

BEARER: Final = "Bearer"
"""The first item of a subprotocol `Bearer, TOKEN`, the only place where a page can send a token."""
_DROPPED_FIELDS: Final = (b"content-length", b"transfer-encoding")


def configure_uvicorn(app: AsgiApp, connections: set[Any]) -> tuple[Config, ServerState]:
    """Return uvicorn's settings for the WebSockets of `app`, and its state, which lists them in `connections`."""
    # Warnings are about invalid requests. Errors of the application are still logged.
    logging.getLogger("uvicorn.error").setLevel(logging.ERROR)
    config = Config(
        with_absolute_urls(with_websockets(app)),
        ws="wsproto",
        ws_max_size=BODY_BYTES_MAX,
        ws_per_message_deflate=False,
        lifespan="off",
        interface="asgi3",
        log_config=None,
        access_log=False,
        proxy_headers=False,
        server_header=False,
    )
    config.load()
    state = ServerState()
    state.connections = connections
    return config, state


def with_websockets(app: AsgiApp) -> AsgiApp:
    """Return `app`, which supports only requests, with support for WebSockets."""

    async def served(scope: Any, receive: Receive, send: Send) -> None:
        if scope["type"] != "websocket":
            await app(scope, receive, send)
            return
        websocket = _WebSocketRequest(scope, receive, send)
        await receive()  # the handshake
        try:
            await app(websocket.request(), websocket.receive, websocket.send)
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
        self._message_received = False
        self._client_disconnected = False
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
            "extensions": {},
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
            self._client_disconnected = True
            return {"type": "http.disconnect"}
        text: str | None = message.get("text")
        data: bytes = message["bytes"] if text is None else text.encode()
        if self._message_received and not self._is_client_streaming:
            return {"type": "http.request", "body": b"", "more_body": False}
        self._message_received = True
        return {"type": "http.request", "body": data + b"\n", "more_body": self._is_client_streaming}

    async def send(self, event: Event) -> None:
        """Send a part of the response."""
        if not self._accepted:
            await self._send({**event, "type": f"websocket.{event['type']}"})
            return
        if event["type"] != "http.response.body" or self._client_disconnected:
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
            raise ClientDisconnected
        if not more:
            await self._send({"type": "websocket.close", "code": 1000})

    def _take_line(self) -> bytes:
        HOLDER.get().kept_bytes -= self._line_bytes
        parts, self._line, self._line_bytes = self._line, [], 0
        return b"".join(parts)


class WebSocketProtocol(WSProtocol):
    """uvicorn's protocol, whose errors end only its connection."""

    def data_received(self, data: bytes) -> None:
        """Process `data`. wsproto raises errors that it does not declare, for example for a host that is not ASCII."""
        try:
            super().data_received(data)
        except Exception as error:  # noqa: BLE001 - the client's fault, so it is not counted
            structlog.get_logger().debug("websocket_failed", actor="gateway", error=repr(error))
            self.transport.abort()


def open_websocket(
    config: Config, state: ServerState, transport: asyncio.Transport, holder: Holder, head: bytes
) -> None:
    """Take over a connection; `head` is that of its request for a WebSocket."""
    config = copy.copy(config)  # the protocol takes the application from it
    config.loaded_app = with_holder(config.loaded_app, holder)
    protocol = WebSocketProtocol(config, state, {})
    protocol.connection_made(transport)
    transport.set_protocol(protocol)
    protocol.data_received(head)

"""Passes an HTTP/1.1 connection that becomes a WebSocket to uvicorn."""

import asyncio

import structlog
from uvicorn.config import Config
from uvicorn.protocols.websockets.wsproto_impl import WSProtocol
from uvicorn.server import ServerState


class WebSocketProtocol(WSProtocol):
    """uvicorn's protocol, whose errors end only its connection."""

    def data_received(self, data: bytes) -> None:
        """Process `data`. wsproto raises errors that it does not declare, for example for a host that is not ASCII."""
        try:
            super().data_received(data)
        except Exception as error:  # noqa: BLE001 - the loop would end the gateway
            structlog.get_logger().debug("websocket_failed", actor="gateway", error=repr(error))
            self.transport.abort()


def open_websocket(config: Config, state: ServerState, transport: asyncio.Transport, head: bytes) -> None:
    """Take over a connection; `head` is that of its request for a WebSocket."""
    protocol = WebSocketProtocol(config, state, {})
    protocol.connection_made(transport)
    transport.set_protocol(protocol)
    protocol.data_received(head)

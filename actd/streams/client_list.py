"""The clients of one member, for an overview."""

import json
from typing import Any, Final

from actd.asyncio_client import AsyncClient
from actd.calls import protobuf
from actd.errors import ActdError
from actd.streams.received_queue import ReceiveQueue
from actd.streams.stream_readers import AsyncReader

LIST_CLIENTS_METHOD: Final = 171


class _ListQueue(ReceiveQueue[dict[str, Any]]):
    """The received parts of the lists."""

    method = LIST_CLIENTS_METHOD
    requires_leader = False

    def _request(self) -> bytes:
        return b""

    def _on_message(self, message: bytes) -> None:
        try:
            self._add((json.loads(message),), len(message))
        except ValueError as error:
            raise protobuf.MalformedMessage(f"a list of clients is not JSON: {error}") from error

    def on_end(self, error: ActdError | None) -> bool:
        """Process the end of the stream. Without an error the lists are complete."""
        self.ended = error is None
        return super().on_end(error)


class AsyncClientList(AsyncReader[dict[str, Any]]):
    """The connections and watchers of the member that `client` uses (`AsyncClient.at`).

    `actors.gateway.services.clients` describes them. With authentication enabled, only users with the role
    root can read them.
    """

    def __init__(self, client: AsyncClient) -> None:
        super().__init__(client._driver, _ListQueue())

    async def read(self, timeout_s: float) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
        """Return the connections and the watchers. Raise `CallTimedOut` after `timeout_s` without data."""
        self._timeout_s = timeout_s
        parts = [part async for part in self]
        connections = [connection for part in parts for connection in part.get("connections", ())]
        return connections, [watcher for part in parts for watcher in part.get("watchers", ())]

"""Streams that show one member from the inside: its clients, and what Raft does there."""

import json
from typing import Any, Final

from actd import protobuf
from actd._streams import AsyncReader, ReceiveQueue
from actd.aio import AsyncClient
from actd.errors import ActdError

LIST_CLIENTS_METHOD: Final = 171

RAFT_TRACE_METHOD: Final = 170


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


class _TraceQueue(ReceiveQueue[dict[str, Any]]):
    """The received reports."""

    method = RAFT_TRACE_METHOD
    requires_leader = False

    def _request(self) -> bytes:
        return b""

    def _on_message(self, message: bytes) -> None:
        try:
            report = json.loads(message)
        except ValueError as error:
            raise protobuf.MalformedMessage(f"a report is not JSON: {error}") from error
        self._add((report,), len(message))


class AsyncRaftTrace(AsyncReader[dict[str, Any]]):
    """An asynchronous iterator over the reports of the connected member; `actors.raft.trace` describes them.

    Use a client of one member (`AsyncClient.at`). The trace continues when the member is back. With
    authentication enabled, only users with the role root can read it.
    """

    def __init__(self, client: AsyncClient) -> None:
        super().__init__(client._driver, _TraceQueue())

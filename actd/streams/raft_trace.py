"""What Raft does at one member, for a live view."""

import json
from typing import Any, Final

from actd.asyncio_client import AsyncClient
from actd.calls import protobuf
from actd.streams.received_queue import ReceiveQueue
from actd.streams.stream_readers import AsyncReader

RAFT_TRACE_METHOD: Final = 170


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
    """An asynchronous iterator over the reports of the connected member; `actors.raft.raft_trace` describes them.

    Use a client of one member (`AsyncClient.at`). The trace continues when the member is back. With
    authentication enabled, only users with the role root can read it.
    """

    def __init__(self, client: AsyncClient) -> None:
        super().__init__(client._driver, _TraceQueue())

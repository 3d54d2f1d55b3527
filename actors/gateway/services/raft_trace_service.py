"""The RPC `actd.Raft.Trace`: streams what Raft does at this member, as JSON.

`actors.raft.raft_trace` describes the reports. Raft makes them only while there is a stream. A client that reads too
slowly misses reports.
"""

from typing import Final

from actors.gateway.open_streams import Stream, StreamHandler
from actors.runtime.effects import Effect, Send
from protocol.errors import ErrorCode
from protocol.messages.gateway_raft import RaftTraced, TraceRaft
from protocol.types import Millis

STREAMS_MAX: Final = 16
UNSENT_BYTES_MAX: Final = 256 * 1024
"""A stream with more unsent bytes misses reports."""


class RaftTraceService:
    """The trace streams of one gateway."""

    def __init__(self) -> None:
        self.effects: list[Effect] = []
        """Messages to raft, which the core sends at the end of the turn."""
        self._streams: dict[int, Stream] = {}

    def open(self, stream: Stream, _now: Millis) -> StreamHandler:
        """Serve one stream."""
        if len(self._streams) >= STREAMS_MAX:
            stream.end(ErrorCode.TOO_MANY_REQUESTS)
        else:
            self._streams[stream.call_id] = stream
            self._enable(enabled=True)
        return _TraceStream(self, stream)

    def close(self, stream: Stream) -> None:
        """Forget a stream whose client is gone; without streams raft makes no more reports."""
        if self._streams.pop(stream.call_id, None) is not None and not self._streams:
            self._enable(enabled=False)

    def take(self) -> list[Effect]:
        """Return the messages to raft, and forget them."""
        effects, self.effects = self.effects, []
        return effects

    def on_traced(self, message: RaftTraced, _now: Millis) -> None:
        """Send a report to all clients."""
        for stream in self._streams.values():
            if stream.unsent_bytes < UNSENT_BYTES_MAX:
                stream.send(message.report)

    def raft_started(self) -> None:
        """Ask a restarted raft actor for its reports."""
        if self._streams:
            self._enable(enabled=True)

    def _enable(self, *, enabled: bool) -> None:
        self.effects.append(Send("raft", TraceRaft(enabled=enabled)))


class _TraceStream:
    """One `Trace` call."""

    def __init__(self, service: RaftTraceService, stream: Stream) -> None:
        self._service = service
        self._stream = stream

    def on_message(self, body: bytes, now: Millis) -> None:
        """Do nothing: the request is empty."""

    def on_half_close(self, now: Millis) -> None:
        """Do nothing: the client has one message only."""

    def on_writable(self, now: Millis) -> None:
        """Do nothing: the next report is sent when raft makes it."""

    def on_cancel(self) -> None:
        """Send no more reports."""
        self._service.close(self._stream)

"""The RPC `actd.Raft.Trace`: streams what Raft does at this member, as JSON.

`actors.raft.trace` describes the reports. Raft makes them only while there is a stream. A client that reads too
slowly misses reports.
"""

from typing import Final

from actors.gateway.core.router import Core
from actors.gateway.core.streams import Stream, StreamHandler
from actors.gateway.services.server_stream import ServerStream, root_only, stream_method
from protocol.documents.raft import TRACE
from protocol.documents.rpc import wrap
from protocol.errors import ErrorCode
from protocol.messages.gateway_raft import RaftTraced, TraceRaft
from protocol.messages.lifecycle import ActorStarted
from protocol.types import Millis

RAFT_TRACE: Final = stream_method(TRACE)
METHODS: Final = (RAFT_TRACE,)
STREAMS_MAX: Final = 16
UNSENT_BYTES_MAX: Final = 256 * 1024
"""A stream with more unsent bytes misses reports."""


class TraceService:
    """The trace streams of one gateway."""

    def __init__(self, core: Core) -> None:
        self._scheduler = core.scheduler
        self._streams: dict[int, Stream] = {}
        core.streams.serve(RAFT_TRACE, root_only(core, self._open))
        core.handlers.add(RaftTraced, self._on_traced)
        core.on_restart.append(self._on_restart)

    def _open(self, stream: Stream, _now: Millis) -> StreamHandler:
        if len(self._streams) >= STREAMS_MAX:
            stream.end(ErrorCode.TOO_MANY_REQUESTS)
        else:
            self._streams[stream.call_id] = stream
            self._scheduler.send("raft", TraceRaft(enabled=True))
        return _TraceStream(self, stream)

    def close(self, stream: Stream) -> None:
        """Forget a stream whose client is gone; without streams raft makes no more reports."""
        if self._streams.pop(stream.call_id, None) is not None and not self._streams:
            self._scheduler.send("raft", TraceRaft(enabled=False))

    def _on_traced(self, message: RaftTraced) -> None:
        for stream in self._streams.values():
            if stream.unsent_bytes < UNSENT_BYTES_MAX:
                stream.send(wrap(message.report))

    def _on_restart(self, message: ActorStarted) -> None:
        if message.actor == "raft" and self._streams:
            self._scheduler.send("raft", TraceRaft(enabled=True))


class _TraceStream(ServerStream):
    """One `Trace` call."""

    def __init__(self, service: TraceService, stream: Stream) -> None:
        self._service = service
        self._stream = stream

    def on_cancel(self) -> None:
        self._service.close(self._stream)

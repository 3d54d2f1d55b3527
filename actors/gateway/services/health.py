"""The standard gRPC health service: Check and Watch.

Like etcd, it knows one service name, the empty one.
"""

from typing import Final

from google.protobuf.message import DecodeError

from actors.gateway.core.methods import StreamMethod
from actors.gateway.core.streams import Stream, StreamHandler
from actors.gateway.services.server_stream import ServerStream
from protocol import rpcs
from protocol.errors import ErrorCode
from protocol.protobuf import health_pb2 as health
from protocol.types import Millis

HEALTH_WATCH: Final = StreamMethod(rpcs.HEALTH_WATCH, "grpc.health.v1.Health", "Watch", is_permitted_once=False)
METHODS: Final = (HEALTH_WATCH,)
_Status = health.HealthCheckResponse


class HealthService:
    """The health of this server, and the streams that watch it."""

    def __init__(self, *, serving: bool = True) -> None:
        self.serving = serving
        self._watchers: dict[int, Stream] = {}

    def start_serving(self) -> None:
        self._change(serving=True)

    def stop_serving(self) -> None:
        self._change(serving=False)

    def _change(self, *, serving: bool) -> None:
        self.serving = serving
        for stream in self._watchers.values():
            stream.send(self.answer())

    def answer(self) -> bytes:
        """Return the serialized HealthCheckResponse of the whole server."""
        return _Status(status=_Status.SERVING if self.serving else _Status.NOT_SERVING).SerializeToString()

    def check(self, message: bytes) -> bytes | None:
        """Return the response to a HealthCheckRequest, or None if the service is unknown.

        Raises:
            DecodeError: `message` is not a HealthCheckRequest.
        """
        return None if health.HealthCheckRequest.FromString(message).service else self.answer()

    def open_watch(self, stream: Stream, _now: Millis) -> StreamHandler:
        return _HealthWatch(self._watchers, self, stream)


class _HealthWatch(ServerStream):
    """One watcher: it gets the status immediately and after each change."""

    def __init__(self, watchers: dict[int, Stream], service: HealthService, stream: Stream) -> None:
        self._watchers = watchers
        self._service = service
        self._stream = stream

    def on_message(self, body: bytes, now: Millis) -> None:
        try:
            answer = self._service.check(body)
        except DecodeError:
            self._stream.end(ErrorCode.MALFORMED)
            return
        if answer is None:
            self._stream.send(_Status(status=_Status.SERVICE_UNKNOWN).SerializeToString())
            return
        self._watchers[self._stream.call_id] = self._stream
        self._stream.send(answer)

    def on_cancel(self) -> None:
        self._watchers.pop(self._stream.call_id, None)

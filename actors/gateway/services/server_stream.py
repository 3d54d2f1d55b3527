"""Parts of the services whose streams have one request and many responses."""

from functools import partial
from typing import Final

from actors.gateway.core.methods import AtLearner, internal, serializable
from actors.gateway.core.router import Core
from actors.gateway.core.streams import Opener, Stream, StreamHandler
from protocol.commands import ReadKind
from protocol.errors import ErrorCode
from protocol.types import Millis

_PERMIT_ROOT: Final = internal("permit root", serializable(ReadKind.PERMIT_ROOT), at_learner=AtLearner.ALWAYS)


class ServerStream:
    """A `StreamHandler` that ignores everything; subclasses override what concerns them."""

    def on_message(self, body: bytes, now: Millis) -> None:
        pass

    def on_half_close(self, now: Millis) -> None:
        pass

    def on_writable(self, now: Millis) -> None:
        pass

    def on_cancel(self) -> None:
        pass


def root_only(core: Core, opener: Opener) -> Opener:
    """Return an opener that calls `opener` once the store has confirmed that the client has the role root."""
    return lambda stream, _now: _RootOnlyStream(core, opener, stream)


class _RootOnlyStream(ServerStream):
    """One stream, with its service once that is started."""

    def __init__(self, core: Core, opener: Opener, stream: Stream) -> None:
        self._stream = stream
        self._service: StreamHandler | None = None
        self._request: bytes | None = None
        core.permit(_PERMIT_ROOT, b"", stream.head.credentials, partial(stream.run, self._on_permission, core, opener))

    def _on_permission(self, core: Core, opener: Opener, code: int, _body: bytes) -> None:
        if code:
            self._stream.end(ErrorCode(code))
        elif self._stream.outcome is None:
            self._service = opener(self._stream, core.scheduler.now)
            if self._request is not None and self._stream.outcome is None:
                self._service.on_message(self._request, core.scheduler.now)

    def on_message(self, body: bytes, now: Millis) -> None:
        """Pass the message on, or keep it until the check is done; a second one then ends the stream."""
        if self._service is not None:
            self._service.on_message(body, now)
        elif self._request is not None:
            self._stream.end(ErrorCode.TOO_MANY_REQUESTS)
        else:
            self._stream.keep(len(body))
            self._request = body

    def on_writable(self, now: Millis) -> None:
        if self._service is not None:
            self._service.on_writable(now)

    def on_cancel(self) -> None:
        if self._service is not None:
            self._service.on_cancel()

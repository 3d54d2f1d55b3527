"""Parts of the services whose streams have one request and many responses."""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from actors.gateway.core.methods import AtLearner, StreamMethod, internal, serializable
from actors.gateway.core.router import Core
from actors.gateway.core.streams import Opener, Stream, StreamHandler
from protocol.commands import ReadKind
from protocol.documents.rpc import Document, Rpc, decode, encode
from protocol.errors import ErrorCode, MalformedMessage
from protocol.types import Millis

REQUEST_BYTES_MAX: Final = 64 * 1024
"""Limit of a request in JSON, which is parsed in one piece."""
_PERMIT_ROOT: Final = internal("Auth.PermitRoot", serializable(ReadKind.PERMIT_ROOT), at_learner=AtLearner.ALWAYS)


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


def stream_method[D: Document](rpc: Rpc[D]) -> StreamMethod:
    """Return the method of one of actd's own RPCs. Learners serve them too, because they concern one member."""
    return StreamMethod(rpc.number, rpc.service, rpc.name, at_learner=AtLearner.ALWAYS)


def with_request[D: Document](model: type[D], start: Callable[[Stream, D], StreamHandler]) -> Opener:
    """Return an opener that waits for the request of one of actd's own RPCs, and passes it to `start`."""
    return lambda stream, _now: _DocumentStream(stream, model, start)


class _DocumentStream[D: Document](ServerStream):
    """One stream, with its service once the request is there."""

    def __init__(self, stream: Stream, model: type[D], start: Callable[[Stream, D], StreamHandler]) -> None:
        self._stream = stream
        self._model = model
        self._start = start
        self._service: StreamHandler | None = None

    def on_message(self, body: bytes, now: Millis) -> None:
        if self._service is not None:
            return
        if len(body) > REQUEST_BYTES_MAX:
            self._stream.end(ErrorCode.REQUEST_TOO_LARGE)
            return
        try:
            request = decode(self._model, body)
        except MalformedMessage:
            self._stream.end(ErrorCode.MALFORMED)
        else:
            self._stream.document = request
            self._service = self._start(self._stream, request)

    def on_writable(self, now: Millis) -> None:
        if self._service is not None:
            self._service.on_writable(now)

    def on_cancel(self) -> None:
        if self._service is not None:
            self._service.on_cancel()


class Responses(ServerStream):
    """Sends documents, one in each turn of the loop and only as fast as the client reads, and then ends the stream."""

    def __init__(self, stream: Stream, documents: Iterable[Document]) -> None:
        self._stream = stream
        self._documents = iter(documents)
        self._send_next()

    def _send_next(self) -> None:
        document = next(self._documents, None)
        if document is None:
            self._stream.end()
        else:
            self._stream.send(encode(document))
            self._stream.pause()

    def on_writable(self, now: Millis) -> None:
        self._send_next()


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

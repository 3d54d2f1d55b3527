"""Streams for users with the role root: the service starts after the store has confirmed the role.

Invariant: the service gets no message of a refused stream, and all messages of an accepted one, in order.
"""

from functools import partial
from typing import Protocol

from actors.gateway.auth.credentials_from_headers import Credentials
from actors.gateway.internal_requests import OnAnswer
from actors.gateway.open_streams import Opener, Stream, StreamHandler
from protocol.errors import ErrorCode
from protocol.types import Millis


class PermitRoot(Protocol):
    """`Authentication.permit_root`."""

    def __call__(self, now: Millis, credentials: Credentials, on_answer: OnAnswer) -> bool:
        """Ask the store; `on_answer` receives 0 or the error code. Return False if no check is necessary."""
        ...


def root_only(opener: Opener, permit: PermitRoot) -> Opener:
    """Return an opener that calls `opener` once the store has confirmed the role."""

    def open_stream(stream: Stream, now: Millis) -> StreamHandler:
        return _RootOnlyStream(opener, permit, stream, now)

    return open_stream


class _RootOnlyStream:
    """One stream, with its service once that is started."""

    def __init__(self, opener: Opener, permit: PermitRoot, stream: Stream, now: Millis) -> None:
        self._opener = opener
        self._stream = stream
        self._now = now
        self._service: StreamHandler | None = None
        self._queued: list[bytes] = []
        self._half_closed = False
        self._has_ended = False
        if not permit(now, stream.head.credentials, partial(stream.run, self._on_permission)):
            self._service = opener(stream, now)

    def _on_permission(self, code: int, _body: bytes) -> None:
        if self._has_ended:
            return
        if code:
            self._stream.end(ErrorCode(code))
            return
        service = self._service = self._opener(self._stream, self._now)
        for body in self._queued:
            service.on_message(body, self._now)
        self._queued = []
        if self._half_closed:
            service.on_half_close(self._now)

    def on_message(self, body: bytes, now: Millis) -> None:
        """Pass the message on, or keep it until the check is done; a second one then ends the stream."""
        self._now = now
        if self._service is not None:
            self._service.on_message(body, now)
        elif self._queued:
            self._stream.end(ErrorCode.TOO_MANY_REQUESTS)
        else:
            self._stream.keep(len(body))
            self._queued.append(body)

    def on_half_close(self, now: Millis) -> None:
        """Pass it on, or keep it until the check is done."""
        self._half_closed = True
        if self._service is not None:
            self._service.on_half_close(now)

    def on_writable(self, now: Millis) -> None:
        """Pass it on."""
        if self._service is not None:
            self._service.on_writable(now)

    def on_cancel(self) -> None:
        """Pass it on, and ignore the result of a check that is not done."""
        self._has_ended = True
        if self._service is not None:
            self._service.on_cancel()

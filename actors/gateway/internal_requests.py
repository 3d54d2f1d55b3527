"""Requests that the gateway itself makes, for streams and for maintenance. The core handles them like a client's.

Their call ids are negative. Invariant: each callback runs exactly once.
"""

from collections.abc import Callable
from typing import Protocol

from actors.gateway.auth.credentials_from_headers import Credentials
from actors.gateway.core_interface import RequestHandler
from actors.gateway.rpc_table import KEEP_ALIVE, Method
from protocol.types import Millis

OnAnswer = Callable[[int, bytes], None]
"""Receives the error code and, if that is OK, the whole response."""


class SubmitRequest(Protocol):
    """`InternalRequests.submit`, for services."""

    def __call__(self, method: Method, body: bytes, now: Millis, credentials: Credentials, on_answer: OnAnswer) -> None:
        """Make a request with the credentials of the client that caused it."""
        ...


class InternalRequests:
    """The open internal requests of one gateway, with their callbacks."""

    def __init__(self, core: RequestHandler) -> None:
        self._core = core
        self.commands: dict[int, None] = {}
        """The ids of open commands; without any, the core uses a faster way to answer batches."""
        self._callbacks: dict[int, OnAnswer] = {}
        self._last_id = 0

    def begin(self, on_answer: OnAnswer, *, command: bool) -> int:
        """Register a callback; return the id of the new call."""
        self._last_id -= 1
        self._callbacks[self._last_id] = on_answer
        if command:
            self.commands[self._last_id] = None
        return self._last_id

    def submit(self, method: Method, body: bytes, now: Millis, credentials: Credentials, on_answer: OnAnswer) -> None:
        """Make a request with the credentials of the client that caused it."""
        call_id = self.begin(on_answer, command=method is not KEEP_ALIVE)
        self._core.submit(call_id, method, body, now, None, credentials)

    def answer(self, call_id: int, code: int, body: bytes) -> None:
        """Pass an answer to its callback."""
        self.commands.pop(call_id, None)
        self._callbacks.pop(call_id)(code, body)

    def is_open(self, call_id: int) -> bool:
        """Return whether the callback of a call has not run yet."""
        return call_id in self._callbacks

    def check(self, open_calls: list[int]) -> None:
        """Assert that exactly the open internal calls have a callback."""
        assert sorted(call_id for call_id in open_calls if call_id < 0) == sorted(self._callbacks), (
            "an internal request was lost"
        )

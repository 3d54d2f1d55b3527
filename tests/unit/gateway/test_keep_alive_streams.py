"""Keep-alive streams: the order of responses, and errors."""

from collections.abc import Callable

import pytest

from actors.gateway.core.credentials import Credentials
from actors.gateway.core.methods import Method
from actors.gateway.core.streams import StreamHead, StreamTable
from actors.gateway.services.lease import KEEP_ALIVE_STREAM, KeepAliveStream
from actors.runtime.actor import ActorMetrics
from actors.runtime.internal_errors import InternalErrors
from actors.runtime.scheduler import Scheduler
from protocol.errors import ErrorCode
from protocol.types import Millis

pytestmark = pytest.mark.sources
NOW = Millis(0)
OnAnswer = Callable[[int, bytes], None]


class Lessor:
    """A lessor whose answers the test controls."""

    def __init__(self) -> None:
        self.asked: dict[bytes, OnAnswer] = {}

    def request(self, _method: Method, body: bytes, _credentials: Credentials, on_answer: OnAnswer) -> None:
        self.asked[body] = on_answer


def stream_of(*requests: bytes) -> tuple[StreamTable, Lessor]:
    """Open a stream, send requests, and half-close it."""
    lessor = Lessor()
    table = StreamTable(10, 1000, InternalErrors(ActorMetrics()), Scheduler())
    table.serve(KEEP_ALIVE_STREAM, lambda stream, _now: KeepAliveStream(lessor, stream))
    table.open(1, KEEP_ALIVE_STREAM, StreamHead(), NOW)
    for request in requests:
        table.message(1, request, NOW)
    table.half_close(1, NOW)
    return table, lessor


def taken(table: StreamTable) -> tuple[list[bytes], ErrorCode | None]:
    """Return the responses, and the status if the stream has ended."""
    dirty, table.dirty = table.dirty, []
    found = [table.take(stream) for stream in dirty]
    answers = [b"".join(pieces) for messages, _ in found for pieces in messages]
    return answers, found[-1][1] if found else None


def test_keep_alive_responses_have_the_order_of_requests() -> None:
    table, lessor = stream_of(b"1", b"2", b"3")
    lessor.asked[b"3"](0, b"three")
    lessor.asked[b"2"](0, b"two")
    assert taken(table) == ([], None)

    lessor.asked[b"1"](0, b"one")
    assert taken(table) == ([b"one", b"two", b"three"], ErrorCode.OK)


def test_keep_alive_error_ends_the_stream_after_earlier_responses() -> None:
    table, lessor = stream_of(b"1", b"2", b"3")
    lessor.asked[b"2"](int(ErrorCode.PERMISSION_DENIED), b"")
    lessor.asked[b"3"](0, b"three")
    lessor.asked[b"1"](0, b"one")

    assert taken(table) == ([b"one"], ErrorCode.PERMISSION_DENIED)

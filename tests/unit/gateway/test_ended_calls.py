"""A call that has ended keeps nothing of its request: no limit counts it any more.

The garbage collector is no help, because it counts objects and not bytes, so these tests run without it.
"""

import gc
import sys
from collections.abc import Iterator
from typing import Any

import pytest
from core_parts import lead, make_core

from actors.gateway.core.calls import LONG_TIMEOUT_MS
from actors.gateway.core.credentials import Credentials
from actors.gateway.core.streams import StreamHead
from actors.gateway.services.table import METHODS_BY_NUMBER, STREAM_METHODS_BY_NUMBER
from protocol.errors import ErrorCode
from protocol.types import Millis

pytestmark = pytest.mark.sources
PADDING = b"\xfa\x07\x02xy"
"""An unknown field."""


@pytest.fixture(autouse=True)
def _without_garbage_collection() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


@pytest.mark.parametrize("ending", ["cancelled", "expired"])
@pytest.mark.parametrize("token", ["", "early.99999"], ids=["at once", "after a barrier"])
def test_no_method_keeps_a_body_or_token_whose_batch_is_not_answered(token: str, ending: str) -> None:
    for method in METHODS_BY_NUMBER.values():
        gateway = make_core()
        lead(gateway, 1)
        body, own_token = b"\x0a\x01k" + PADDING * len(method.name), "".join(list(token))
        references = sys.getrefcount(body), token and sys.getrefcount(own_token)
        gateway.submit(1, method, body, Millis(0), None, Credentials(own_token))
        gateway.end_turn(Millis(0))
        if ending == "cancelled":
            gateway.cancel(1)
        for now in range(LONG_TIMEOUT_MS, 3 * LONG_TIMEOUT_MS, LONG_TIMEOUT_MS) if ending == "expired" else [200]:
            gateway.wake(Millis(now))
            gateway.end_turn(Millis(now))
        # A read is its own request, which its batch counts.
        sent = [batch for room in gateway.calls.rooms for batch in getattr(room, "inflight", {}).values()]
        counted = sum([call.request is body for batch in sent for call in batch.calls])
        assert sys.getrefcount(body) - counted == references[0], method.name
        if ending == "expired":
            assert (token and sys.getrefcount(own_token)) == references[1], method.name


@pytest.mark.parametrize("ending", ["cancelled", "aborted"])
def test_no_stream_keeps_its_handler(ending: str) -> None:
    for method in STREAM_METHODS_BY_NUMBER.values():
        gateway = make_core()
        gateway.streams.open(1, method, StreamHead(), Millis(0))
        stream: Any = gateway.streams._streams[1]
        if ending == "aborted":
            gateway.streams.end_all(ErrorCode.STOPPED)
            gateway.streams.take(stream)
        gateway.streams.cancel(1)
        assert stream.handler is None, method.name

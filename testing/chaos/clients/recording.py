"""A client of a chaos run: it makes calls and records each one before it is sent and after it ends.

The client also limits its rate and pauses after a failure.
Invariant: every call has a record, and the outcome of a record is set once.
"""

import random
import threading
from collections.abc import Callable, Sequence
from typing import Final

from google.protobuf.message import Message

from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.clients.transports import CALL_TIMEOUT_S, CallFailed, Transport
from testing.chaos.clients.v2_calls import V2Answer, V2Call, V2Transport, as_txn
from testing.chaos.clients.watch_streams import WatchStream
from testing.chaos.verdict.call_records import History, Record

PAUSE_AFTER_FAILURE_S: Final = 0.2
"""Without this pause, a partition would fill the history with failed calls."""


class ChaosClient:
    """A transport, a random generator, and the history of the run.

    Args:
        index: number of the client in the run; with `seed` it seeds the random generator.
        stopping: set when the run is over; it ends pauses early.
        v2_endpoints: the nodes that serve the v2 API.
    """

    def __init__(
        self,
        index: int,
        seed: int,
        transport: Transport,
        history: History,
        stopping: threading.Event,
        pause_s: float = 0.0,
        v2_endpoints: Sequence[str] = (),
    ) -> None:
        self.index = index
        self.name = f"c{index}"
        self.rng = random.Random(f"{seed} client {index}")
        self.v2 = V2Transport(v2_endpoints)
        self._transport = transport
        self._history = history
        self._stopping = stopping
        self._pause_s = pause_s
        self._made = 0

    def unique(self) -> str:
        self._made += 1
        return f"{self.name}.{self._made}"

    def record(self, workload: str, request: Message, timeout_s: float = CALL_TIMEOUT_S, **note: object) -> Record:
        """Make a call and return its record, whatever the outcome."""
        record = self._history.invoke(self.name, self._transport.name, workload, request, note)
        try:
            self._history.answered(record, self._transport.call(request, timeout_s))
        except CallFailed as failure:
            self._history.refused(record, failure.outcome, str(failure))
            self._stopping.wait(PAUSE_AFTER_FAILURE_S)
        if self._pause_s:
            self._stopping.wait(self._pause_s)
        return record

    def record_v2(self, workload: str, call: V2Call) -> V2Answer | None:
        """Make a call of the v2 API, and record it as a v3 txn; return the response, or None if it failed."""
        record = self._history.invoke(self.name, "v2", workload, call.request, {})
        answer = None
        try:
            answer = self.v2.call(call)
            record.request, response = as_txn(call, answer)
            self._history.answered(record, response)
        except CallFailed as failure:
            self._history.refused(record, failure.outcome, str(failure))
            self._stopping.wait(PAUSE_AFTER_FAILURE_S)
        if self._pause_s:
            self._stopping.wait(self._pause_s)
        return answer

    def call[M: Message](self, workload: str, request: Message, answer: type[M], **note: object) -> M | None:
        """Make a call and return the response, or None if it failed."""
        record = self.record(workload, request, CALL_TIMEOUT_S, **note)
        assert record.response is None or isinstance(record.response, answer), f"{record} is no {answer.__name__}"
        return record.response

    def record_possible_effect(self, workload: str, request: Message) -> Record:
        """Record an effect that can occur later without a request, for example the end of a lease."""
        return self._history.invoke(self.name, self._transport.name, workload, request, {})

    def record_effect(self, record: Record, response: Message) -> None:
        """Record that the effect has occurred; `response` is what an equivalent request would return."""
        self._history.answered(record, response)

    def watch(self, request: rpc.WatchCreateRequest) -> WatchStream:
        """Create a watch through this client's transport.

        Raises:
            CallFailed: no node created it in time; the method pauses before it raises.
        """
        try:
            return self._transport.watch(request)
        except CallFailed:
            self._stopping.wait(PAUSE_AFTER_FAILURE_S)
            raise

    def received(
        self, workload: str, request: rpc.WatchCreateRequest, responses: Sequence[rpc.WatchResponse], **note: object
    ) -> None:
        record = self._history.invoke(
            self.name, self._transport.name, workload, request, {**note, "responses": list(responses)}
        )
        newest = max(response.header.revision for response in responses)
        self._history.answered(record, rpc.WatchResponse(header=rpc.ResponseHeader(revision=newest)))

    def close(self) -> None:
        self._transport.close()
        self.v2.close()


def repeat(call: Callable[[], Record], times: int) -> Record:
    """Repeat a call until it succeeds, at most `times` times; return the last record."""
    assert times > 0, "`times` must be positive"
    for _ in range(times):
        record = call()
        if record.ok:
            break
    return record

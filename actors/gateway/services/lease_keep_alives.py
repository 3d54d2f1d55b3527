"""Serves keep-alive streams. The leader's lessor answers them, and decides when a lease expires."""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from actors.gateway.internal_requests import SubmitRequest
from actors.gateway.open_streams import Stream, StreamHandler
from actors.gateway.request_batcher import Request, RequestBatcher
from actors.gateway.rpc_table import KEEP_ALIVE
from protocol.errors import ErrorCode
from protocol.log_entries.caller_identity import decode_with_identity, encode_with_identity
from protocol.log_entries.command_batch import ReadKind
from protocol.messages.gateway_raft import LeaseRequestsAnswered
from protocol.protobuf.rpc_pb2 import LeaseTimeToLiveRequest, LeaseTimeToLiveResponse
from protocol.types import Millis

KEEP_ALIVES_OPEN_MAX: Final = 10_000
"""Limit of unanswered keep-alives of one stream."""


class KeepAlives:
    """Serves `LeaseKeepAlive` streams."""

    def __init__(self, ask: SubmitRequest) -> None:
        self._ask = ask

    def open(self, stream: Stream, _now: Millis) -> StreamHandler:
        """Serve one stream."""
        return _KeepAliveStream(self._ask, stream)


class _KeepAliveStream:
    """One keep-alive stream: responses have the order of the requests, as in etcd; the first error ends the stream."""

    def __init__(self, ask: SubmitRequest, stream: Stream) -> None:
        self._ask = ask
        self._stream = stream
        self._open: deque[list[tuple[int, bytes]]] = deque()
        """For each request without a response: an empty list, or its answer while earlier ones are missing."""
        self._half_closed = False

    def on_message(self, body: bytes, now: Millis) -> None:
        """Send a keep-alive to the leader."""
        if len(self._open) >= KEEP_ALIVES_OPEN_MAX:
            self._stream.end(ErrorCode.TOO_MANY_REQUESTS)
            return
        answer_slot: list[tuple[int, bytes]] = []
        self._open.append(answer_slot)
        self._ask(
            KEEP_ALIVE,
            body,
            now,
            self._stream.head.credentials,
            partial(self._stream.run, self._on_answer, answer_slot),
        )

    def on_half_close(self, now: Millis) -> None:
        """End the stream after the open requests are answered."""
        self._half_closed = True
        self._end_if_done()

    def on_writable(self, now: Millis) -> None:
        """Do nothing: responses are small and sent without waiting for room."""

    def on_cancel(self) -> None:
        """Do nothing: the stream ignores later answers."""

    def _on_answer(self, answer_slot: list[tuple[int, bytes]], code: int, body: bytes) -> None:
        """Send all answers that are next in order; answers can overtake each other when the leader changes."""
        answer_slot.append((code, body))
        while self._open and self._open[0]:
            ((code, body),) = self._open.popleft()
            if code:
                self._open.clear()
                self._stream.end(ErrorCode(code))
                return
            self._stream.send(body)
        self._end_if_done()

    def _end_if_done(self) -> None:
        if self._half_closed and not self._open:
            self._stream.end()


def answer_lease_requests(
    batcher: RequestBatcher,
    answer: Callable[[int, int, bytes], None],
    read_keys: Callable[[Request], None],
    message: LeaseRequestsAnswered,
    now: Millis,
) -> None:
    """Pass the lessor's answers to their calls; requests that did not reach the leader are sent again.

    A request for the keys of a lease continues with `read_keys`, as a linearizable read of this member.
    """
    batch = batcher.answered(message.batch_number, now)
    if batch is None:
        return
    again: list[Request] = []
    for position, (call_id, (code, body)) in enumerate(zip(batch.ids, message.results, strict=True)):
        if code == ErrorCode.NOT_LEADER:
            again.append(batch.request(position))
        elif not code and (read := _read_of_keys(batch.request(position), body)) is not None:
            read_keys(read)
        else:
            answer(call_id, code, body)
    if again:
        batcher.queue.extendleft(reversed(again))
        batcher.pause(now)


def _read_of_keys(request: Request, answer: bytes) -> Request | None:
    """Return the read that adds the keys to the lessor's answer, or None if they are not wanted."""
    call_id, kind, body = request
    identity = None
    if kind == ReadKind.AS_USER:
        identity, kind, body = decode_with_identity(body)
    if kind != ReadKind.LEASE_TIME_TO_LIVE or not LeaseTimeToLiveRequest.FromString(body).keys:
        return None
    if not LeaseTimeToLiveResponse.FromString(answer).grantedTTL:
        return None
    if identity is None:
        return call_id, int(ReadKind.LEASE_KEYS), answer
    return call_id, int(ReadKind.AS_USER), encode_with_identity(identity, int(ReadKind.LEASE_KEYS), answer)

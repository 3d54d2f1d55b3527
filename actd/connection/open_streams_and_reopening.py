"""A client's streaming calls, without a socket. They are reopened at the next endpoint after a failover.

Knows nothing about the methods: a `StreamHandler` returns the request that opens or resumes its stream.

Invariants: a stream is open at one endpoint at a time. Messages of streams that are not open are dropped. The handler
gets a permanent error once, and nothing after it.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from actd.errors import ActdError, Unavailable
from protocol.messages.zmq_client import STREAM_TAKEN_STEP_BYTES, CancelCalls, ClientMessage, OpenStream, StreamTaken


class StreamHandler(Protocol):
    """The owner of a stream."""

    method: int
    """The number of the streaming RPC."""
    requires_leader: bool
    """Whether the server ends the stream when its member has had no leader for some time."""

    def opening(self) -> tuple[bytes, ...]:
        """Return the messages that open the stream, or resume it."""
        ...

    def on_messages(self, messages: Sequence[bytes]) -> None:
        """Process messages of the server."""
        ...

    def on_end(self, error: ActdError | None) -> bool:
        """Process the end of the stream or of the connection. Return whether to open it again."""
        ...


class _Stream:
    """The state of one handler's stream."""

    __slots__ = ("call_id", "epoch", "handler", "open_at", "refusals", "reported", "taken")

    def __init__(self, handler: StreamHandler) -> None:
        self.handler = handler
        self.open_at = 0.0
        """Earliest time to open it."""
        self.call_id = 0
        """0: it is not open."""
        self.epoch = 0
        """How often it was opened."""
        self.refusals = 0
        """How often it was refused because of the token since the last message."""
        self.taken = 0
        self.reported = 0


class StreamingCalls:
    """All streams of a session."""

    def __init__(self, send: Callable[[ClientMessage], None]) -> None:
        """`send` sends a message to the endpoint in use."""
        self._send = send
        self._streams: dict[int, _Stream] = {}
        """By the identity of their handlers."""
        self._open: dict[int, _Stream] = {}

    def __len__(self) -> int:
        return len(self._streams)

    def add(self, handler: StreamHandler) -> None:
        """Open a stream for `handler` as soon as there is a connection."""
        self._streams[id(handler)] = _Stream(handler)

    def remove(self, handler: StreamHandler) -> None:
        """Cancel the stream of `handler` and call the handler no more."""
        stream = self._streams.pop(id(handler), None)
        if stream is not None and stream.call_id:
            del self._open[stream.call_id]
            self._send(CancelCalls(call_ids=(stream.call_id,)))

    def epoch(self, handler: StreamHandler) -> int:
        """Return how often the stream of `handler` was opened, as an argument for `report_consumed`."""
        stream = self._streams.get(id(handler))
        return stream.epoch if stream is not None else 0

    def report_consumed(self, handler: StreamHandler, size: int, epoch: int) -> None:
        """Record that `handler` has consumed `size` bytes of messages from the `epoch`th opening of its stream."""
        stream = self._streams.get(id(handler))
        if stream is None or not stream.call_id or stream.epoch != epoch:
            return
        stream.taken += size
        if stream.taken - stream.reported >= STREAM_TAKEN_STEP_BYTES // 2:
            stream.reported = stream.taken
            self._send(StreamTaken(call_id=stream.call_id, bytes_taken=stream.taken))

    def open_waiting(self, endpoint_is_ready: bool, now: float, next_id: Callable[[], int]) -> None:
        """Open the streams that are due, if the endpoint accepts calls."""
        if not endpoint_is_ready:
            return
        for stream in self._streams.values():
            if stream.call_id or stream.open_at > now:
                continue
            stream.call_id = next_id()
            stream.epoch += 1
            stream.taken = stream.reported = 0
            self._open[stream.call_id] = stream
            handler = stream.handler
            self._send(
                OpenStream(
                    call_id=stream.call_id,
                    method=handler.method,
                    require_leader=handler.requires_leader,
                    messages=handler.opening(),
                )
            )

    def due(self) -> float:
        """Return when the next stream is due to be opened, or infinity."""
        return min((stream.open_at for stream in self._streams.values() if not stream.call_id), default=float("inf"))

    def on_messages(self, call_id: int, messages: Sequence[bytes]) -> None:
        """Pass messages to the handler of the stream."""
        stream = self._open.get(call_id)
        if stream is not None:
            stream.refusals = 0
            stream.handler.on_messages(messages)

    def count_refusal(self, call_id: int) -> int:
        """Count a refusal because of the token. Return the number since the last message."""
        stream = self._open.get(call_id)
        if stream is None:
            return 0
        stream.refusals += 1
        return stream.refusals

    def on_end(self, call_id: int, error: ActdError | None, reopen_at: float) -> None:
        """Process the end of a stream. It is reopened at `reopen_at` if its handler asks for that."""
        stream = self._open.pop(call_id, None)
        if stream is None:
            return
        stream.call_id = 0
        stream.open_at = reopen_at
        if not stream.handler.on_end(error):
            self._streams.pop(id(stream.handler), None)

    def method_of(self, call_id: int) -> int:
        """Return the method of an open stream, or 0."""
        stream = self._open.get(call_id)
        return stream.handler.method if stream is not None else 0

    def reopen_later(self, call_id: int, reopen_at: float) -> None:
        """Close a stream without telling its handler, and reopen it at `reopen_at`."""
        stream = self._open.pop(call_id, None)
        if stream is not None:
            stream.call_id = 0
            stream.open_at = reopen_at
            self._send(CancelCalls(call_ids=(call_id,)))

    def lost(self, call_ids: Iterable[int] | None = None) -> None:
        """End these streams, or all, because the connection is lost. Their handlers decide whether to reopen them."""
        for call_id in list(self._open if call_ids is None else call_ids):
            self.on_end(call_id, Unavailable("the connection was lost", retryable=True), 0.0)

    def fail_all(self, make_error: Callable[[], ActdError]) -> None:
        """End all streams with an error, and cancel the open ones."""
        for call_id in self._open:
            self._send(CancelCalls(call_ids=(call_id,)))
        streams, self._streams, self._open = self._streams, {}, {}
        for stream in streams.values():
            stream.handler.on_end(make_error())

"""Services for tests of streaming calls."""

from actors.gateway.core.methods import StreamMethod
from actors.gateway.core.streams import Stream, StreamHandler, StreamTable
from actors.runtime.actor import ActorMetrics
from actors.runtime.internal_errors import InternalErrors
from actors.runtime.scheduler import Scheduler
from protocol.errors import ErrorCode
from protocol.types import MemberId, Millis

ECHO = StreamMethod(901, "test.Test", "Echo")
END = b"end"
FAIL = b"fail"


class Echo:
    """Sends each message back twice; ends after `END`, `FAIL` or a half-close; records its calls in `told`."""

    def __init__(self, stream: Stream) -> None:
        self.stream = stream
        self.notified: list[str] = []

    def on_message(self, body: bytes, now: Millis) -> None:
        """Send the message twice, or end."""
        self.notified.append(f"message {body[:20].decode()}")
        if body == END:
            self.stream.end()
        elif body == FAIL:
            self.stream.end(ErrorCode.COMPACTED)
        else:
            self.stream.send(body)
            self.stream.send(body[: len(body) // 2], body[len(body) // 2 :])

    def on_half_close(self, now: Millis) -> None:
        """End the stream."""
        self.notified.append("half_close")
        self.stream.end()

    def on_writable(self, now: Millis) -> None:
        self.notified.append("room")

    def on_cancel(self) -> None:
        self.notified.append("cancel")


class Flood:
    """Sends `count` numbered messages of `size` bytes while the stream is writable, then ends."""

    def __init__(self, stream: Stream, count: int, size: int) -> None:
        self.stream = stream
        self.left = count
        self.count = count
        self.size = size
        self.held_max = 0
        """The largest number of unsent bytes."""
        self.cancelled = False

    def on_message(self, body: bytes, now: Millis) -> None:
        """Start to send."""
        self._produce()

    def on_half_close(self, now: Millis) -> None:
        """Do nothing."""

    def on_writable(self, now: Millis) -> None:
        """Continue to send."""
        self._produce()

    def on_cancel(self) -> None:
        self.cancelled = True

    def _produce(self) -> None:
        while self.left and self.stream.can_send():
            self.stream.send(b"%08d" % (self.count - self.left), bytes(self.size - 8))
            self.left -= 1
            self.held_max = max(self.held_max, self.stream.unsent_bytes)
        if not self.left:
            self.stream.end()


def echo_table(streams_max: int = 10, leader: int = 1) -> tuple[StreamTable, list[Echo]]:
    """Return a table that serves `ECHO`, and a list of its handlers."""
    table = StreamTable(streams_max, 1000, InternalErrors(ActorMetrics()), Scheduler())
    made: list[Echo] = []

    def opener(stream: Stream, _now: Millis) -> StreamHandler:
        made.append(Echo(stream))
        return made[-1]

    table.serve(ECHO, opener)
    table.require_leader.on_leader_changed(MemberId(leader), Millis(0))
    return table, made

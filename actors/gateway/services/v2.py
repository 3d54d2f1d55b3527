"""The parts of the v2 API that are more than a request to the store: waits for events, and the expiry of nodes.

A wait is a stream. Each message of the client (`encode_v2_wait`) begins a wait for one event, and the responses are
`V2Response`s. The HTTP side begins the next wait when it has written the last event, so a slow client needs the memory
of one event.
"""

from typing import Final

import msgpack

from actors.gateway.core.methods import StreamMethod
from actors.gateway.core.router import Core
from actors.gateway.core.streams import Stream, StreamHandler
from actors.gateway.services.server_stream import ServerStream
from actors.runtime.scheduler import Timer
from protocol.commands import CommandKind
from protocol.errors import ErrorCode
from protocol.messages.gateway_applier import BeginV2Wait, EndV2Wait, V2WaitAnswered
from protocol.messages.lifecycle import ActorStarted
from protocol.types import Millis
from protocol.v2 import V2Action, V2Command, encode_v2_command
from storage.key_ranges import prefix_end
from storage.v2.apply import unpack_v2_response

V2_WAIT: Final = StreamMethod(None, "v2", "Wait")
CHECK_INTERVAL_MS: Final = 10_000
"""The time of day is read at least this often while nodes have a time to live, because it can jump."""
RETRY_MS: Final = 500
"""Time until the next proposal if the last one has no result yet, and until a follower checks whether it leads."""
_MS_NS: Final = 1_000_000


def encode_v2_wait(path: bytes, first_index: int, *, recursive: bool) -> bytes:
    packed: bytes = msgpack.packb((path, recursive, first_index))
    return packed


class V2Waits:
    """The waits of one gateway."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._streams: dict[int, Stream] = {}
        self._opened = 0
        core.streams.serve(V2_WAIT, self._open)
        core.handlers.add(V2WaitAnswered, self._on_answered)
        core.on_restart.append(self._on_restart)
        core.on_measure.append(self._measure)

    def _open(self, stream: Stream, _now: Millis) -> StreamHandler:
        self._streams[stream.call_id] = stream
        self._opened += 1
        return _WaitStream(self._core, self._streams, stream)

    def _on_answered(self, message: V2WaitAnswered) -> None:
        """Pass a response to its streams in two pieces: without its text, and the text, of which there is one copy."""
        response = unpack_v2_response(message.response)
        head = response._replace(text=b"").pack()
        for number in message.wait_numbers:
            if number in self._streams:
                self._streams[number].events = int(bool(response.text))
                self._streams[number].send(head, response.text)

    def _on_restart(self, message: ActorStarted) -> None:
        """End all streams: a restarted applier does not know them, and their clients can wait again."""
        while message.actor == "applier" and self._streams:
            self._streams.popitem()[1].end(ErrorCode.STOPPED)

    def _measure(self) -> None:
        self._core.metrics.gauge("etcd_debugging_store_watchers", len(self._streams))
        self._core.metrics.counters["etcd_debugging_store_watch_requests_total"] = self._opened


class _WaitStream(ServerStream):
    """The waits of one request."""

    def __init__(self, core: Core, streams: dict[int, Stream], stream: Stream) -> None:
        self._core = core
        self._streams = streams
        self._stream = stream

    def on_message(self, body: bytes, now: Millis) -> None:
        self._stream.keep(len(body) - self._stream.kept_bytes)
        path, recursive, first_index = msgpack.unpackb(body)
        self._stream.keys = path, prefix_end(path) if recursive else b""
        wait = BeginV2Wait(wait_number=self._stream.call_id, path=path, recursive=recursive, first_index=first_index)
        self._core.watermark.hold(wait)

    def on_cancel(self) -> None:
        if self._streams.pop(self._stream.call_id, None) is not None:
            self._core.watermark.hold(EndV2Wait(wait_number=self._stream.call_id))


class V2Expiry:
    """Removes nodes whose time to live has ended: the leader's gateway proposes it with its own time of day."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._next_ns = 0
        self._timer = Timer(core.scheduler, self._expire)
        core.on_progress.append(lambda message: self._plan(message.v2_expiry_ns))

    def _plan(self, next_ns: int) -> None:
        """Note when the next time to live ends; 0: no node has one."""
        self._next_ns = next_ns
        self._timer.set(Millis(0) if next_ns else None)

    def _expire(self) -> None:
        core, now, unix_ns = self._core, self._core.scheduler.now, self._core.unix_ns()
        if unix_ns < self._next_ns:
            self._timer.set(Millis(now + min(CHECK_INTERVAL_MS, (self._next_ns - unix_ns) // _MS_NS + 1)))
            return
        self._timer.set(Millis(now + RETRY_MS))
        if core.is_leader:
            core.propose(
                CommandKind.V2, encode_v2_command(V2Command(V2Action.EXPIRE, now_ns=unix_ns)), self._on_expired
            )

    def _on_expired(self, code: int, body: bytes) -> None:
        if code == ErrorCode.OK:
            self._plan(int.from_bytes(body, "big"))

"""Many watches on one gRPC call, which costs two threads however many they are.

The call is always read, because its watches share its flow control. A watch whose user is `WINDOW_BYTES` behind is
canceled at the server instead. When the user has caught up its stream ends, and the session resumes it at the next
revision, as after a failover.

Invariant: a watch gets a prefix of what the server sends for it, and is paused only between revisions.
"""

import threading
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from queue import SimpleQueue
from typing import Final

from actd import protobuf
from protocol.messages.client import EndpointMessage, StreamEnded, StreamMessages

WINDOW_BYTES: Final = 1024 * 1024
"""A stream is read while its user has less than this to consume."""
SHARED_REQUEST_BYTES_MAX: Final = 16 * 1024
"""A larger request needs a call of its own, because a server that finds it too large ends the call."""
UNCONFIRMED_MAX: Final = 100
_ID_OFFSET: Final = 1 << 32
"""A watch's id is its call id plus this, so it differs from those that a server chooses."""
_ROUTING: Final = {2: protobuf.Field("watch_id", "int")} | {number: protobuf.WATCH[number] for number in (3, 4, 7)}
_REQUEST: Final = {1: protobuf.Field("create", "bytes")}


@dataclass
class _Watch:
    create: bytes
    watch_id: int | None = None
    """While the server has it."""
    received: int = 0
    taken: int = 0
    is_paused: bool = False


class SharedWatches:
    """The watches of one call, by call id. The session's thread adds and removes them; another one reads the call."""

    def __init__(self, receive: Callable[[EndpointMessage], None]) -> None:
        self._receive = receive
        self._lock = threading.Lock()
        self._requests: SimpleQueue[bytes | None] = SimpleQueue()
        self._watches: dict[int, _Watch] = {}
        self._call_ids: dict[int, int] = {}
        """By watch id."""
        self._unsent: deque[int] = deque()
        self._unconfirmed: list[int] = []
        self._unconfirmed_max = 1
        """Until the server has taken an id of ours. etcd's proxy chooses its own, and confirms in any order."""
        self._has_ended = False

    def requests(self) -> Iterator[bytes]:
        """Return the requests of the call, which last until `end`."""
        return iter(self._requests.get, None)

    def add(self, call_id: int, request: bytes) -> bool:
        """Open a watch; return False if the call has ended."""
        with self._lock:
            if not self._has_ended:
                self._watches[call_id] = _Watch(protobuf.decode(_REQUEST, request)["create"])
                self._unsent.append(call_id)
                self._send_unsent()
            return not self._has_ended

    def remove(self, call_id: int) -> bool:
        """Cancel a watch, if it is one of these. Return True if the call is no longer needed."""
        with self._lock:
            if watch := self._watches.pop(call_id, None):
                self._cancel(watch)
            self._has_ended |= not self._watches
            return self._has_ended

    def report_taken(self, call_id: int, taken: int) -> bool:
        """Record what the user has consumed. Return True if a paused watch has ended, to be resumed."""
        with self._lock:
            watch = self._watches.get(call_id)
            if watch is None:
                return False
            watch.taken = taken
            if not watch.is_paused or watch.received - taken > WINDOW_BYTES // 2:
                return False
            self._receive(StreamEnded.make(call_id=call_id, code=0, text=""))
            return True

    def on_response(self, body: bytes) -> None:
        """Pass a response to its watch."""
        fields = protobuf.decode(_ROUTING, body)
        watch_id = fields.get("watch_id", 0)
        with self._lock:
            if fields.get("created") and self._unconfirmed:
                call_id = self._confirm(watch_id, is_refused=fields.get("canceled", False))
            else:
                call_id = self._call_ids.get(watch_id, 0)
            if watch := self._watches.get(call_id):
                self._receive(StreamMessages.make(call_id=call_id, messages=(body,)))
                watch.received += len(body)
                if watch.received - watch.taken >= WINDOW_BYTES and not fields.get("fragment"):
                    watch.is_paused = True
                    self._cancel(watch)

    def end(self) -> list[int]:
        """End the requests, after the call has ended. Return the call ids of its watches."""
        with self._lock:
            self._has_ended = True
            self._requests.put(None)
            watches, self._watches = self._watches, {}
            return list(watches)

    def _send_unsent(self) -> None:
        while self._unsent and len(self._unconfirmed) < self._unconfirmed_max:
            call_id = self._unsent.popleft()
            if watch := self._watches.get(call_id):
                self._unconfirmed.append(call_id)
                self._requests.put(protobuf.message(1, watch.create + protobuf.integer(7, call_id + _ID_OFFSET)))

    def _confirm(self, watch_id: int, *, is_refused: bool) -> int:
        """Return the call id of the watch that the server has created or refused. A refusal need not have its id."""
        call_id = watch_id - _ID_OFFSET
        if call_id in self._unconfirmed:
            self._unconfirmed_max = UNCONFIRMED_MAX
        else:
            call_id = self._unconfirmed[0]
        self._unconfirmed.remove(call_id)
        if not is_refused:
            self._call_ids[watch_id] = call_id
            if watch := self._watches.get(call_id):
                watch.watch_id = watch_id
            else:
                self._cancel(_Watch(b"", watch_id))
        self._send_unsent()
        return call_id

    def _cancel(self, watch: _Watch) -> None:
        if watch.watch_id is not None:
            del self._call_ids[watch.watch_id]
            self._requests.put(protobuf.message(2, protobuf.integer(1, watch.watch_id)))
            watch.watch_id = None

"""A watch stream over grpcio for tests, which records the responses by watcher."""

import queue
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import grpc

from protocol.protobuf import rpc_pb2 as rpc

TIMEOUT_S = 30.0


class WatcherMessage(NamedTuple):
    """One message to a watcher; how events are grouped into responses is left out, because it depends on timing."""

    what: str
    revision: int = 0
    pair: bytes = b""
    previous: bytes | None = None
    reason: str = ""


class WatchStream:
    """One watch stream."""

    def __init__(self, address: str, metadata: tuple[tuple[str, str], ...] = ()) -> None:
        self.channel = grpc.insecure_channel(address, options=[("grpc.max_receive_message_length", -1)])
        self.received: dict[int, list[WatcherMessage]] = {}
        self.responses: list[rpc.WatchResponse] = []
        self.failure: grpc.RpcError | None = None
        self._changed = threading.Condition()
        self._requests: queue.Queue[rpc.WatchRequest | None] = queue.Queue()
        call: Any = self.channel.stream_stream(
            "/etcdserverpb.Watch/Watch",
            request_serializer=rpc.WatchRequest.SerializeToString,
            response_deserializer=rpc.WatchResponse.FromString,
        )
        self._call = call(self._outgoing_requests(), metadata=metadata)
        self._thread = threading.Thread(target=self._listen, name="watch-talk", daemon=True)
        self._thread.start()

    def _outgoing_requests(self) -> Iterator[rpc.WatchRequest]:
        while (request := self._requests.get()) is not None:
            yield request

    def _listen(self) -> None:
        try:
            for response in self._call:
                with self._changed:
                    self._on(response)
                    self._changed.notify_all()
        except grpc.RpcError as error:
            with self._changed:
                self.failure = error
                self._changed.notify_all()

    def _on(self, response: rpc.WatchResponse) -> None:
        self.responses.append(response)
        received = self.received.setdefault(response.watch_id, [])
        revision = response.header.revision
        if response.created:
            received.append(WatcherMessage("created", revision))
        for event in response.events:
            what = "delete" if event.type else "put"
            previous = event.prev_kv.SerializeToString() if event.HasField("prev_kv") else None
            received.append(WatcherMessage(what, event.kv.mod_revision, event.kv.SerializeToString(), previous))
        if response.canceled:
            received.append(
                WatcherMessage("canceled", response.compact_revision or revision, reason=response.cancel_reason)
            )
        if not (response.created or response.canceled or response.events):
            received.append(WatcherMessage("progress", revision))

    def wait(self, condition: Callable[[], object], what: str = "") -> None:
        """Wait until the received messages satisfy a condition."""
        with self._changed:
            assert self._changed.wait_for(condition, TIMEOUT_S), f"timed out: {what} {self.received}"

    def send(self, **fields: Any) -> None:
        self._requests.put(rpc.WatchRequest(**fields))

    def half_close(self) -> None:
        self._requests.put(None)

    def watch(self, key: bytes, range_end: bytes = b"", **fields: Any) -> None:
        """Create a watcher and wait for the response."""
        before = sum(response.created for response in self.responses)
        self.send(create_request=rpc.WatchCreateRequest(key=key, range_end=range_end, **fields))
        self.wait(lambda: sum(response.created for response in self.responses) > before, "created")

    def cancel(self, watch_id: int) -> None:
        self.send(cancel_request=rpc.WatchCancelRequest(watch_id=watch_id))

    def progress(self, revision: int) -> None:
        """Request progress until it has reached a revision."""
        give_up_at = time.monotonic() + TIMEOUT_S
        while not self._reached(revision):
            assert time.monotonic() < give_up_at, f"no progress to {revision}: {self.received}"
            self.send(progress_request=rpc.WatchProgressRequest())
            with self._changed:
                self._changed.wait_for(lambda: self._reached(revision), 0.2)

    def _reached(self, revision: int) -> bool:
        return any(
            received.revision >= revision for received in self.received.get(-1, ()) if received.what == "progress"
        )

    def close(self) -> None:
        self._requests.put(None)
        self._call.cancel()
        self.channel.close()
        self._thread.join(60)


class Kv:
    """The requests of the KV service that watch tests need."""

    def __init__(self, address: str) -> None:
        self.channel = grpc.insecure_channel(address)

    def __call__(self, request: Any) -> Any:
        """Send a request of the KV service; return its response."""
        name = {"CompactionRequest": "Compact"}.get(type(request).__name__, type(request).__name__[: -len("Request")])
        response = getattr(rpc, type(request).__name__.replace("Request", "Response"))
        call = self.channel.unary_unary(
            f"/etcdserverpb.KV/{name}",
            request_serializer=type(request).SerializeToString,
            response_deserializer=response.FromString,
        )
        return call(request, timeout=TIMEOUT_S)

    def put(self, key: bytes, value: bytes = b"v") -> int:
        """Put a pair; return the revision."""
        return int(self(rpc.PutRequest(key=key, value=value)).header.revision)

    def close(self) -> None:
        self.channel.close()

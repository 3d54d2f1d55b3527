"""Watch streams for the workloads: grpcio with one node, and package actd's watch, which changes nodes itself.

A stream of grpcio has a thread that reads it. Invariant: a stream returns each response once and in order; `ended` is
set only after all responses have been taken.
"""

import queue
import threading
from collections.abc import Iterable, Iterator
from typing import Final, Protocol

import grpc

from actd import Client, WatchEvent
from actd.errors import ActdError, WatchCompacted
from actd.results import KeyValue
from protocol.protobuf import mvcc_pb2 as mvcc
from protocol.protobuf import rpc_pb2 as rpc

WATCH_PATH: Final = "/etcdserverpb.Watch/Watch"
RECEIVED_MAX: Final = 10_000
"""Limit of buffered responses; beyond it, flow control slows the server."""


class WatchStream(Protocol):
    """One watcher on one stream."""

    whole_revisions: bool
    """Whether a response contains all events of its revisions; otherwise each event is a response."""
    ended: str
    """Why the stream has ended; "" while it is open."""

    def take(self, timeout_s: float) -> list[rpc.WatchResponse]:
        """Return the received responses; wait up to `timeout_s` for the first one."""
        ...

    def close(self) -> None: ...


class GrpcWatch:
    """One watcher on a gRPC stream to one node; the messages in `before` are sent first."""

    whole_revisions = True

    def __init__(
        self, endpoint: str, request: rpc.WatchCreateRequest, before: Iterable[rpc.WatchRequest] = (), token: str = ""
    ) -> None:
        self.ended = ""
        self._received: queue.Queue[rpc.WatchResponse | str] = queue.Queue(RECEIVED_MAX)
        self._requests: queue.SimpleQueue[rpc.WatchRequest | None] = queue.SimpleQueue()
        for each in (*before, rpc.WatchRequest(create_request=request)):
            self._requests.put(each)
        self._closed = threading.Event()
        self._channel = grpc.insecure_channel(endpoint, options=[("grpc.use_local_subchannel_pool", 1)])
        method = self._channel.stream_stream(
            WATCH_PATH,
            request_serializer=rpc.WatchRequest.SerializeToString,
            response_deserializer=rpc.WatchResponse.FromString,
        )
        self._call = method(iter(self._requests.get, None), metadata=[("token", token)] if token else None)
        threading.Thread(target=self._read, name="chaos-watch", daemon=True).start()

    def _read(self) -> None:
        reason = "the server ended the stream"
        try:
            for response in self._call:
                self._put(response)
        except grpc.RpcError as error:
            reason = str(error)[:200] or "failed"
        self._put(reason)

    def _put(self, received: rpc.WatchResponse | str) -> None:
        while not self._closed.is_set():
            try:
                self._received.put(received, timeout=0.2)
                return
            except queue.Full:
                continue

    def take(self, timeout_s: float) -> list[rpc.WatchResponse]:
        return list(self._taken(timeout_s))

    def _taken(self, timeout_s: float) -> Iterator[rpc.WatchResponse]:
        try:
            received = self._received.get(timeout=timeout_s)
            while not isinstance(received, str):
                yield received
                received = self._received.get_nowait()
            self.ended = received
        except queue.Empty:
            return

    def close(self) -> None:
        """Cancel the stream and stop its thread."""
        self._closed.set()
        self._requests.put(None)
        self._call.cancel()
        self._channel.close()
        self.ended = self.ended or "closed"


class ZmqWatch:
    """One watch of package actd, which resumes at other nodes automatically."""

    whole_revisions = False

    def __init__(self, client: Client, request: rpc.WatchCreateRequest, timeout_s: float) -> None:
        """Create the watch.

        Raises:
            ActdError: no node created it in time.
        """
        self.ended = ""
        self._watch = client.watch(
            request.key,
            request.range_end,
            start_revision=request.start_revision,
            prev_kv=request.prev_kv,
            timeout_s=timeout_s,
        )

    def take(self, timeout_s: float) -> list[rpc.WatchResponse]:
        taken: list[rpc.WatchResponse] = []
        try:
            while (event := self._watch.next(0 if taken else timeout_s)) is not None:
                taken.append(rpc.WatchResponse(events=[_event(event)]))
        except WatchCompacted as error:
            taken.append(rpc.WatchResponse(canceled=True, compact_revision=error.compact_revision))
            self.ended = str(error)
        except ActdError as error:
            self.ended = f"{type(error).__name__}: {error}"
        return taken

    def close(self) -> None:
        self._watch.close()
        self.ended = self.ended or "closed"


def _event(event: WatchEvent) -> mvcc.Event:
    kind = mvcc.Event.PUT if event.kind == "put" else mvcc.Event.DELETE
    previous = None if event.previous is None else _pair(event.previous)
    return mvcc.Event(type=kind, kv=_pair(event.pair), prev_kv=previous)


def _pair(pair: KeyValue) -> mvcc.KeyValue:
    return mvcc.KeyValue(
        key=pair.key,
        value=pair.value,
        create_revision=pair.create_revision,
        mod_revision=pair.mod_revision,
        version=pair.version,
        lease=pair.lease,
    )

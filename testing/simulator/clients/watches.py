"""Watch clients: they watch, fall behind, request progress, cancel, lose their member and resume at another one.

Invariant: every response that a client receives is in a `WatchRecord`.
"""

import random

from actors.gateway.core.streams import StreamHead
from actors.gateway.services.watch.service import WATCH
from protocol.errors import WIRE_ERRORS, ErrorCode
from protocol.protobuf.rpc_pb2 import (
    WatchCancelRequest,
    WatchCreateRequest,
    WatchProgressRequest,
    WatchRequest,
    WatchResponse,
)
from testing.checker.watches import WatchRecord
from testing.simulator.clients.kv_workload import PREFIX, PREFIX_END
from testing.simulator.clients.streams import StreamClient, StreamClients
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.world import World
from testing.simulator.faults.read_bugs import count_failed_request


class WatchClient(StreamClient):
    """A client with one watch at a time. It resumes the watch after an interruption, or replaces it by another one."""

    name = "watcher"
    method = WATCH
    head = StreamHead(require_leader=True)
    prefix = PREFIX
    prefix_end = PREFIX_END

    def __init__(
        self, stream_clients: StreamClients[WatchClient], world: World, number: int, rng: random.Random
    ) -> None:
        super().__init__(stream_clients, world, number, rng)
        self.records: list[WatchRecord] = []
        self._revision_min = 0
        """The minimum revision that the member is allowed to show."""
        self._request = self._draw(0)
        self._next = 0

    def _draw(self, start: int) -> WatchCreateRequest:
        rng = self._rng
        shape = rng.randrange(4)
        prefix = (self.prefix, self.prefix_end)
        key, end = (prefix, prefix, (b"\0", b"\0"), (self.prefix + b"0", b""))[shape]
        request = WatchCreateRequest(key=key, range_end=end, start_revision=start)
        request.prev_kv = rng.random() < 0.5
        request.fragment = rng.random() < 0.3
        if rng.random() < 0.2:
            request.filters.append(rng.choice((WatchCreateRequest.NOPUT, WatchCreateRequest.NODELETE)))
        return request

    def first_message(self, node: SimNode) -> bytes:
        """Create a watch from the next revision that this client needs."""
        request = WatchCreateRequest()
        request.CopyFrom(self._request)
        request.start_revision = self._next
        self.records.append(WatchRecord(f"watcher {self._number}.{self._opened} on {node.name}", request))
        self._revision_min = self._world.shown.least(node.name)
        self._world.counts["watches_opened"] += 1
        return WatchRequest(create_request=request).SerializeToString()

    def act(self) -> bool:
        """Request progress, cancel the watch or close the stream."""
        chance = self._rng.random()
        if chance < 0.5 or not self._world.faults_active:
            self.send(WatchRequest(progress_request=WatchProgressRequest()).SerializeToString())
        elif chance < 0.65:
            self.send(WatchRequest(cancel_request=WatchCancelRequest(watch_id=0)).SerializeToString())
        elif chance < 0.85:
            self.close_stream()
            return False
        return True

    def on_message(self, body: bytes) -> None:
        """Record a response, and note where the next watch must begin."""
        response = WatchResponse.FromString(body)
        record = self.records[-1]
        record.responses.append(response)
        self._world.counts["watch_events"] += len(response.events)
        if not response.events and not response.canceled and self._process is not None:
            revision, where = response.header.revision, f"on {record.name}"
            self._world.shown.on_shown(self._process.node.name, revision, self._revision_min, where)
        if response.cancel_reason.endswith(WIRE_ERRORS[ErrorCode.INTERNAL].text):
            count_failed_request(self._world.counts, record.name)
        if response.canceled:
            self._world.counts["watch_compacted" if response.compact_revision else "watch_canceled"] += 1
            self._next = max(self._next, response.compact_revision)
            if not response.compact_revision:
                self._request = self._draw(0)
                self._next = self._rng.choice((0, 1, max(1, self._next - 5)))
            self.close_stream()
        elif response.created:
            self._next = self._next or response.header.revision + 1
        elif response.events:
            last = response.events[-1].kv.mod_revision
            self._next = max(self._next, last if response.fragment else last + 1)

    @property
    def settled(self) -> bool:
        """Whether it has a watch at a running member and has read all messages."""
        if self._process is None or not self.records:
            return False
        return self._process.alive and self.records[-1].created is not None and not self._unread

    def mark_complete(self) -> None:
        """Mark the record as complete if all messages were read: the cluster is idle, so there are no more events."""
        if not self.settled:
            return
        record = self.records[-1]
        if not any(response.canceled for response in record.responses):
            record.is_complete = True
            self._world.counts["watches_complete"] += 1

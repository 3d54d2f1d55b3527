"""Watches from the store to the client without sockets, and a model of the events that each watcher must receive.

`WatchWorld` connects a real store, the applier's event publisher, the gateway's hub and the stream table with queues.
Tests control the queues, so any message can be late. The model compares whole states of the store, not its event log.
"""

import itertools
import random
from collections import deque
from typing import Any, Final, NamedTuple

from core_parts import lead, make_core, tell

from actors.applier.events import EventPublisher
from actors.gateway.core.credentials import Credentials
from actors.gateway.core.sharing import NODE, Holder
from actors.gateway.core.streams import StreamHead
from actors.gateway.services.watch.service import WATCH
from actors.runtime.effects import Send
from actors.runtime.scheduler import Scheduler, Share
from config.cluster import WatchConfig
from protocol import codec
from protocol.message import LocalMessage
from protocol.protobuf import mvcc_pb2 as mvcc
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Millis, Revision
from storage.spool import whole
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import StoreDriver

ALL: Final = b"\x00"
INVALID_WATCH_ID: Final = -1

HUB_STEP_S = 5e-6


class Change(NamedTuple):
    """One event in the model."""

    main: int
    put: bool
    key: bytes
    pair: bytes
    """The new pair, or key and revision of a deletion."""
    previous: bytes


def state_of(driver: StoreDriver) -> dict[bytes, mvcc.KeyValue]:
    return {pair.key: pair for pair in driver.range(ALL, ALL).response.kvs}


class RequestedWatcher(NamedTuple):
    """The request of a watcher."""

    key: bytes
    range_end: bytes
    start: int
    """The first revision whose events it must receive."""
    request: rpc.WatchCreateRequest

    def wants(self, change: Change) -> bool:
        key = self.key or b"\x00"
        if change.main < self.start or change.key < key:
            return False
        inside = self.range_end == b"\x00" or change.key < self.range_end if self.range_end else change.key == key
        unwanted = rpc.WatchCreateRequest.NOPUT if change.put else rpc.WatchCreateRequest.NODELETE
        return inside and unwanted not in self.request.filters


class WatchClient:
    """A client with one stream, which checks each response against the model."""

    def __init__(self, world: WatchWorld, call_id: int) -> None:
        self.world = world
        self.call_id = call_id
        self.responses: list[rpc.WatchResponse] = []
        self.created: dict[int, RequestedWatcher] = {}
        """The open watchers."""
        self.refused: list[rpc.WatchResponse] = []
        self.canceled: dict[int, rpc.WatchResponse] = {}
        self.received: dict[int, list[Change]] = {}
        self.progress: list[int] = []
        self.asking: deque[rpc.WatchCreateRequest] = deque()
        self.outcome: Any = None
        self.waiting: deque[bytes] = deque()
        """Messages that the client has not read."""
        self._parts: dict[int, list[mvcc.Event]] = {}

    def read(self, limit: int | None = None) -> None:
        """Read messages, at most `limit` if that is given."""
        while self.waiting and limit != 0:
            self._on(rpc.WatchResponse.FromString(self.waiting.popleft()))
            limit = None if limit is None else limit - 1
        self.world.table.held(self.call_id, sum(map(len, self.waiting)), Millis(0))

    def _on(self, response: rpc.WatchResponse) -> None:
        self.responses.append(response)
        watch_id = response.watch_id
        if response.created:
            request = self.asking.popleft()
            if response.canceled:
                self.refused.append(response)
                return
            assert watch_id not in self.created, "two open watchers have the same id"
            start = request.start_revision or response.header.revision + 1
            self.created[watch_id] = RequestedWatcher(request.key, request.range_end, start, request)
            self.received[watch_id] = []
            self.canceled.pop(watch_id, None)
        elif response.canceled:
            assert watch_id in self.created, "a watcher was canceled before it was created"
            del self.created[watch_id]
            self.canceled[watch_id] = response
            if response.compact_revision:
                self._check_compacted(watch_id, response)
        elif response.events:
            self._on_events(response)
        elif watch_id == INVALID_WATCH_ID:
            self.progress.append(response.header.revision)
            for created_id in list(self.created):
                self.check_complete(created_id, response.header.revision)
        else:
            self.check_complete(watch_id, response.header.revision)

    def _check_compacted(self, watch_id: int, response: rpc.WatchResponse) -> None:
        assert response.compact_revision <= self.world.driver.store.compacted, "the store is not compacted that far"

    def _on_events(self, response: rpc.WatchResponse) -> None:
        watch_id = response.watch_id
        parts = self._parts.setdefault(watch_id, [])
        parts += response.events
        if response.fragment:
            return
        asked = self.created[watch_id]
        received = self.received[watch_id]
        revisions: dict[int, list[Change]] = {}
        for event in self._parts.pop(watch_id):
            change = self._change(event)
            revisions.setdefault(change.main, []).append(change)
        for main, changes in revisions.items():
            assert not received or main > received[-1].main, f"revision {main} was sent before, or after a later one"
            for change in changes:
                assert asked.wants(change), f"{change} was not requested"
            expected = [change for change in self.world.history.get(main, []) if asked.wants(change)]
            got = [change._replace(previous=b"") for change in changes]
            assert sorted(got) == sorted(change._replace(previous=b"") for change in expected), (
                f"revision {main} was sent as {changes}, not as {expected}"
            )
            self._check_previous(asked, changes, expected)
            received += changes
        assert response.header.revision >= max(revisions), "the header's revision is older than the events"

    def _check_previous(self, asked: RequestedWatcher, changes: list[Change], expected: list[Change]) -> None:
        by_key = {change.key: change for change in expected}
        for change in changes:
            before = by_key[change.key].previous
            if not asked.request.prev_kv:
                assert not change.previous, "the replaced pair was not requested"
            elif change.main - 1 >= self.world.driver.store.compacted:
                assert change.previous == before, f"{change} replaced {before!r}"
            else:
                assert change.previous in (before, b""), f"{change} replaced {before!r} or what is compacted"

    @staticmethod
    def _change(event: mvcc.Event) -> Change:
        pair = event.kv
        previous = event.prev_kv.SerializeToString() if event.HasField("prev_kv") else b""
        return Change(pair.mod_revision, event.type == mvcc.Event.PUT, pair.key, pair.SerializeToString(), previous)

    def check_complete(self, watch_id: int, through: int) -> None:
        """Assert that a watcher has received all events up to a revision."""
        asked = self.created[watch_id]
        expected = [
            (change.main, change.key)
            for main, changes in self.world.history.items()
            if main <= through
            for change in changes
            if asked.wants(change)
        ]
        received = [(change.main, change.key) for change in self.received[watch_id] if change.main <= through]
        assert sorted(received) == sorted(expected), f"watcher {watch_id} received {received}, not {expected}"


class WatchWorld:
    """A store, a gateway's watches, and clients; the test controls all queues between them."""

    def __init__(self, *, progress_interval_ms: int = 600_000, max_response_bytes: int = 2 << 20) -> None:
        self.disk = SimDisk(random.Random(1))
        # With 0, each deletion is written and published separately, which watchers must not notice.
        self.driver = StoreDriver(lambda: SimEngine(self.disk, "store"), pending_bytes_max=0)
        self.feed = EventPublisher(Share(Scheduler()))
        self.store_open = True
        self.to_applier: deque[bytes] = deque()
        self.to_gateway: deque[bytes] = deque()
        self.core = make_core(
            watch=WatchConfig.model_construct(max_watchers=1000, progress_notify_interval_ms=progress_interval_ms)
        )
        lead(self.core, 3)
        self.core.watermark.revision = Revision(1)
        self.core.watch.hub.clock = itertools.count(0.0, HUB_STEP_S).__next__
        self.core.watch.max_response_bytes = max_response_bytes
        self.table, self.spools, self.hub = self.core.streams, self.core.spools, self.core.watch.hub
        self.now = Millis(0)
        self.clients: dict[int, WatchClient] = {}
        self.history: dict[int, list[Change]] = {}
        self._state: dict[bytes, mvcc.KeyValue] = {}
        self._calls = 0

    # --- the store ---------------------------------------------------------------------------------

    def do(self, *requests: Any) -> list[Any]:
        """Apply requests, each as its own entry, and record the changes in the model."""
        answers = []
        for request in requests:
            before = self._state
            answers.append(self.driver.one(request))
            after = self._state = state_of(self.driver)
            self._note(before, after)
        return answers

    def put(self, key: bytes, value: bytes = b"v") -> None:
        self.do(rpc.PutRequest(key=key, value=value))

    def _note(self, before: dict[bytes, mvcc.KeyValue], after: dict[bytes, mvcc.KeyValue]) -> None:
        main = self.driver.store.revision
        changes = []
        for key in sorted({*before, *after}):
            old, new = before.get(key), after.get(key)
            previous = old.SerializeToString() if old is not None else b""
            if new is not None and new.mod_revision == main and (old is None or old.mod_revision != main):
                changes.append(Change(main, True, key, new.SerializeToString(), previous))
            elif old is not None and new is None:
                stone = mvcc.KeyValue(key=key, mod_revision=main).SerializeToString()
                changes.append(Change(main, False, key, stone, previous))
        if changes:
            self.history[main] = changes

    def compact(self, revision: int) -> None:
        """Compact the store, and remove old versions immediately, as far as the publisher allows."""
        self.driver.compact(revision)
        self._continue_compaction()

    def _continue_compaction(self) -> None:
        store = self.driver.store
        while store.compacting and store.cursor <= (needed := self.feed.oldest_needed(store, self.now)):
            store.compact_step(3, needed)

    # --- turns -------------------------------------------------------------------------------------

    def applier_turn(self, limit: int | None = None) -> None:
        """Let the applier handle messages of the gateway and publish events."""
        store = self.driver.store if self.store_open else None
        answers: list[LocalMessage] = []
        while self.to_applier and limit != 0:
            answers += self.feed.handle(codec.decode(self.to_applier.popleft()), store)
            limit = None if limit is None else limit - 1
        if store is not None:
            answers += self.feed.publish(store)
            self._continue_compaction()
        self.to_gateway += [codec.encode(answer) for answer in answers]

    def gateway_turn(self, limit: int | None = None) -> None:
        """Let the gateway handle messages of the applier and send responses."""
        while self.to_gateway and limit != 0:
            tell(self.core, "applier", codec.decode(self.to_gateway.popleft()), self.now)
            limit = None if limit is None else limit - 1
        self.end_gateway_turn()

    def end_gateway_turn(self) -> None:
        """Handle waiting requests, and send what the turn has collected."""
        self.core.wake(self.now)
        effects = self.core.end_turn(self.now)
        while self.core.watch._resuming:
            effects += self.core.wake(self.now) + self.core.end_turn(self.now)
        for effect in effects:
            assert isinstance(effect, Send), effect
            self.to_applier += [codec.encode(effect.message)] if effect.to == "applier" else []
        dirty, self.table.dirty = self.table.dirty, []
        for stream in dirty:
            messages, outcome = self.table.take(stream)
            client = self.clients[stream.call_id]
            client.waiting += [b"".join(map(whole, pieces)) for pieces in messages]
            client.outcome = outcome if outcome is not None else client.outcome
            self.table.held(stream.call_id, sum(map(len, client.waiting)), self.now)
        self.table.check()
        self.hub.check()

    def settle(self, *, reading: bool = True) -> None:
        """Run until nothing changes; with `reading` all clients read everything."""
        for _ in range(10_000):
            self.applier_turn()
            self.gateway_turn()
            if reading:
                for client in self.clients.values():
                    client.read()
            busy = self.to_applier or self.to_gateway or self.table.dirty or self.hub.tasks
            if not busy and not (reading and any(client.waiting for client in self.clients.values())):
                self.end_gateway_turn()
                if not self.to_applier and not self.table.dirty and not self.hub.tasks:
                    return
        raise AssertionError("the world does not stop changing")

    def restart_applier(self) -> None:
        """Restart the applier and lose what its store had not flushed."""
        self.begin_restart()
        self.end_restart()

    def begin_restart(self) -> None:
        """Replace the applier and lose its messages; the store is not open yet."""
        self.to_applier.clear()
        self.to_gateway.clear()
        self.feed = EventPublisher(Share(Scheduler()))
        self.store_open = False
        self.hub.applier_started()
        self.end_gateway_turn()

    def end_restart(self) -> None:
        """Open the store in an older state, and replay the log while messages are exchanged."""
        self.disk.crash()
        driver = self.driver
        driver.store = driver._open()
        self.store_open = True
        self.feed.store_opened(driver.store)
        for entry in driver.entries[driver.store.applied :]:
            driver.store.apply(entry)
            self.applier_turn()
            self.gateway_turn()

    # --- clients -----------------------------------------------------------------------------------

    def connect(self, holder: Holder = NODE) -> WatchClient:
        self._calls += 1
        client = self.clients[self._calls] = WatchClient(self, self._calls)
        self.table.open(self._calls, WATCH, StreamHead(credentials=Credentials(holder=holder)), self.now)
        return client

    def say(self, client: WatchClient, **fields: Any) -> None:
        request = rpc.WatchRequest(**fields)
        if request.HasField("create_request"):
            client.asking.append(request.create_request)
        self.table.message(client.call_id, request.SerializeToString(), self.now)

    def watch(self, client: WatchClient, key: bytes, range_end: bytes = b"", **fields: Any) -> None:
        request = rpc.WatchCreateRequest(key=key, range_end=range_end, **fields)
        self.say(client, create_request=request)

    def cancel(self, client: WatchClient, watch_id: int) -> None:
        self.say(client, cancel_request=rpc.WatchCancelRequest(watch_id=watch_id))

    def ask_progress(self, client: WatchClient) -> None:
        self.say(client, progress_request=rpc.WatchProgressRequest())

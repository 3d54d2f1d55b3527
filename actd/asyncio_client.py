"""The asyncio client.

`async with AsyncClient("tcp://127.0.0.1:2381") as client: await client.put("k", "v")`

Calls that several tasks start at the same time are sent in one batch.
"""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, TypeVar

from actd import calls
from actd.blocking_client import DEFAULT_TIMEOUT_S
from actd.calls import Call, DowngradeAction, Key
from actd.calls.call import prefix_range
from actd.connection.connection_state import Session
from actd.connection.dealer_socket import DealerSocket
from actd.connection.endpoint_failover import endpoint_filter
from actd.connection.initial_endpoints import initial_endpoints
from actd.connection.login import Login
from actd.curve_keys import CurveKeys
from actd.errors import ActdError, ClientClosed
from actd.leases import AsyncLease
from actd.results import (
    Alarm,
    CompactResult,
    DeleteResult,
    HashResult,
    KeyValue,
    LeaseResult,
    LeaseTimeResult,
    Member,
    PutResult,
    RangeResult,
    SavedSnapshot,
    StatusResult,
    TxnResult,
)
from actd.streams.prefix_cache import AsyncCache
from actd.streams.range_stream_iterators import AsyncRangeStream
from actd.streams.range_stream_resume import RangeQueue
from actd.streams.snapshot_download import SNAPSHOT_TIMEOUT_S, AsyncSnapshotReader, SnapshotFile, SnapshotQueue
from actd.streams.watch_events_and_resume import Filter, WatchQueue
from actd.streams.watch_iterators import AsyncWatch
from actd.txn import Txn
from actd.users_and_roles import AsyncAuth

R = TypeVar("R")


class AsyncClient:
    """An asyncio client with the arguments of `Client`. It belongs to the event loop of its first call."""

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        timeout_s: float = DEFAULT_TIMEOUT_S,
        cluster: int = 0,
        name: str = "",
        curve: CurveKeys | None = None,
        user: str = "",
        password: str = "",
        discover: bool = True,
    ) -> None:
        self._endpoints = initial_endpoints(endpoints)
        self._curve = curve
        self._options: dict[str, Any] = {
            "cluster": cluster,
            "name": name,
            "curve": curve,
            "user": user,
            "password": password,
        }
        self._session = Session(
            self._endpoints,
            cluster,
            name,
            endpoint_filter(curve, self._endpoints, discover=discover),
            Login(user, password),
        )
        self.auth = AsyncAuth(self.submit)
        """Users, roles, permissions."""
        self._timeout_s = timeout_s
        self._transport: DealerSocket | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._descriptor = -1
        self._tasks: list[Callable[[Session], None]] = []
        self._is_run_scheduled = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = 0.0
        self._pid = os.getpid()

    def __repr__(self) -> str:
        return f"AsyncClient({', '.join(self._endpoints)}; {'closed' if self._session.closed else 'open'})"

    async def __aenter__(self) -> "AsyncClient":
        return self

    async def __aexit__(self, *_exc: object) -> None:
        await self.close()

    async def close(self) -> None:
        """End open calls with `ClientClosed` and close the socket."""
        last_frames = self._session.close()
        if self._timer is not None:
            self._timer.cancel()
        if self._transport is not None and self._loop is not None and self._pid == os.getpid():
            self._loop.remove_reader(self._descriptor)
            self._transport.close(last_frames)
            self._transport = None

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The endpoints that this client knows: the given ones, and those that the servers have named."""
        return tuple(self._session.endpoints.known)

    def at(self, endpoint: str) -> "AsyncClient":
        """Return another client with the same credentials that uses only `endpoint`."""
        return AsyncClient(endpoint, timeout_s=self._timeout_s, discover=False, **self._options)

    def submit(self, call: Call[R], timeout_s: float | None = None) -> "asyncio.Future[R]":
        """Start a call and return its future."""
        if self._pid != os.getpid():
            raise ClientClosed("this client was made before a fork; make one per process")
        loop = self._loop
        if loop is None:
            loop = self._loop = asyncio.get_running_loop()
        future: asyncio.Future[R] = loop.create_future()
        until = time.monotonic() + (self._timeout_s if timeout_s is None else timeout_s)
        self._session.add(call, until, _future_callback(future))
        self._schedule_run()
        return future

    def _schedule_run(self) -> None:
        if not self._is_run_scheduled and self._loop is not None:
            self._is_run_scheduled = True
            self._loop.call_soon(self._run_once)

    def _run_once(self) -> None:
        self._is_run_scheduled = False
        session = self._session
        if session.closed or self._loop is None:
            return
        now = time.monotonic()
        transport = self._transport
        if transport is None:
            transport = self._transport = DealerSocket(self._curve)
        else:
            for frame in transport.receive():
                session.received(frame, now)
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task(session)
        session.tick(now)
        if session.needs_reconnect:
            self._reconnect(transport, now)
        for frame in session.take_frames(now):
            transport.send(frame)
        if transport.readable():
            self._schedule_run()
        if session.needs_endpoint:
            self._schedule_timer(session.deadline(now), now)

    def _reconnect(self, transport: DealerSocket, now: float) -> None:
        assert self._loop is not None, "a loop runs this"
        if self._descriptor >= 0:
            self._loop.remove_reader(self._descriptor)
        transport.connect(self._session.endpoint)
        self._descriptor = transport.fileno()
        self._loop.add_reader(self._descriptor, self._schedule_run)
        self._session.connected(now)

    def _schedule_timer(self, due: float, now: float) -> None:
        """Run at `due` at the latest. An earlier timer is enough, because each run sets the next timer."""
        assert self._loop is not None, "a loop runs this"
        if self._timer is not None:
            if self._timer_due <= due:
                return
            self._timer.cancel()
        self._timer_due = due
        self._timer = self._loop.call_later(max(0.0, due - now), self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._schedule_run()

    def put(
        self, key: Key, value: Key = b"", *, timeout_s: float | None = None, **options: Any
    ) -> "asyncio.Future[PutResult]":
        """Store a key and its value. Options: lease, prev_kv, ignore_value, ignore_lease."""
        return self.submit(calls.put(key, value, **options), timeout_s)

    def get(
        self, key: Key, *, revision: int = 0, serializable: bool = False, timeout_s: float | None = None
    ) -> "asyncio.Future[KeyValue | None]":
        """Return the key-value pair of `key`, or None."""
        return self.submit(calls.get(key, revision=revision, serializable=serializable), timeout_s)

    def range(
        self, key: Key, range_end: Key = b"", *, timeout_s: float | None = None, **options: Any
    ) -> "asyncio.Future[RangeResult]":
        """Return the pairs in `[key, range_end)`. Options as for `Client.range`."""
        return self.submit(calls.range_(key, range_end, **options), timeout_s)

    def get_prefix(
        self, prefix: Key, *, timeout_s: float | None = None, **options: Any
    ) -> "asyncio.Future[RangeResult]":
        """Return the pairs whose keys begin with `prefix`."""
        return self.submit(calls.get_prefix(prefix, **options), timeout_s)

    async def range_stream(
        self,
        prefix: Key,
        range_end: Key | None = None,
        *,
        revision: int = 0,
        limit: int = 0,
        keys_only: bool = False,
        timeout_s: float | None = None,
    ) -> AsyncRangeStream:
        """Return an asynchronous iterator over a range of any size; see `Client.range_stream`."""
        key, end = prefix_range(prefix) if range_end is None else (prefix, range_end)
        if not revision:
            revision = (await self.range(key, limit=1, keys_only=True, timeout_s=timeout_s)).revision
        queue = RangeQueue(key, end, revision=revision, limit=limit, keys_only=keys_only)
        return AsyncRangeStream(self, queue, self._timeout_s if timeout_s is None else timeout_s)

    def delete(
        self, key: Key, range_end: Key = b"", *, prev_kv: bool = False, timeout_s: float | None = None
    ) -> "asyncio.Future[DeleteResult]":
        """Delete a key or a range."""
        return self.submit(calls.delete(key, range_end, prev_kv=prev_kv), timeout_s)

    def delete_prefix(
        self, prefix: Key, *, prev_kv: bool = False, timeout_s: float | None = None
    ) -> "asyncio.Future[DeleteResult]":
        """Delete every key that begins with `prefix`."""
        return self.submit(calls.delete_prefix(prefix, prev_kv=prev_kv), timeout_s)

    def txn(self) -> "Txn[Awaitable[TxnResult]]":
        """Return a transaction to build. `commit()` is awaited."""
        return Txn(self.submit)

    def compact(
        self, revision: int, *, physical: bool = False, timeout_s: float | None = None
    ) -> "asyncio.Future[CompactResult]":
        """Delete the history before `revision`. With `physical`, return after its space is free."""
        return self.submit(calls.compact(revision, physical=physical), timeout_s)

    def lease(self, ttl_s: int, lease: int = 0) -> AsyncLease:
        """Return a context manager that grants a lease of `ttl_s` seconds and keeps it alive; see `Lease`."""
        return AsyncLease(self, ttl_s, lease)

    def lease_grant(
        self, ttl_s: int, lease: int = 0, *, timeout_s: float | None = None
    ) -> "asyncio.Future[LeaseResult]":
        """Grant a lease without keeping it alive. The server chooses the id unless `lease` is given."""
        return self.submit(calls.lease_grant(ttl_s, lease), timeout_s)

    def lease_revoke(self, lease: int, *, timeout_s: float | None = None) -> "asyncio.Future[int]":
        """Revoke a lease and delete its keys. Return the revision."""
        return self.submit(calls.lease_revoke(lease), timeout_s)

    def lease_keep_alive(self, lease: int, *, timeout_s: float | None = None) -> "asyncio.Future[LeaseResult]":
        """Renew a lease. `ttl_s` of the result is 0 if the lease does not exist."""
        return self.submit(calls.lease_keep_alive(lease), timeout_s)

    def lease_time_to_live(
        self, lease: int, *, keys: bool = False, timeout_s: float | None = None
    ) -> "asyncio.Future[LeaseTimeResult]":
        """Return the remaining time of a lease and, with `keys`, the keys attached to it."""
        return self.submit(calls.lease_time_to_live(lease, keys=keys), timeout_s)

    def leases(self, *, timeout_s: float | None = None) -> "asyncio.Future[tuple[int, ...]]":
        """Return the ids of all leases."""
        return self.submit(calls.leases(), timeout_s)

    def status(self, *, timeout_s: float | None = None) -> "asyncio.Future[StatusResult]":
        """Return the status of the connected member."""
        return self.submit(calls.status(), timeout_s)

    def hash_kv(self, revision: int = 0, *, timeout_s: float | None = None) -> "asyncio.Future[HashResult]":
        """Return the hash of the connected member's key-value data."""
        return self.submit(calls.hash_kv(revision), timeout_s)

    def alarms(self, *, timeout_s: float | None = None) -> "asyncio.Future[tuple[Alarm, ...]]":
        """Return the active alarms of the cluster."""
        return self.submit(calls.alarms(), timeout_s)

    def disarm(self, alarm: Alarm, *, timeout_s: float | None = None) -> "asyncio.Future[tuple[Alarm, ...]]":
        """Clear an alarm. Return it if it was active."""
        return self.submit(calls.disarm(alarm), timeout_s)

    def arm(self, alarm: Alarm, *, timeout_s: float | None = None) -> "asyncio.Future[tuple[Alarm, ...]]":
        """Activate an alarm and return it. Members do the same when they are full or corrupt."""
        return self.submit(calls.arm(alarm), timeout_s)

    def downgrade(
        self, action: DowngradeAction, version: str = "", *, timeout_s: float | None = None
    ) -> "asyncio.Future[str]":
        """Validate, enable or cancel a downgrade. Return the cluster's version; see `Client.downgrade`."""
        return self.submit(calls.downgrade(action, version), timeout_s)

    async def snapshot(self, path: str | os.PathLike[str], *, timeout_s: float = SNAPSHOT_TIMEOUT_S) -> SavedSnapshot:
        """Save a snapshot of the connected member's store as the file `path`; see `Client.snapshot`.

        A thread writes the file.
        """
        await self.status()
        async with AsyncSnapshotReader(self, SnapshotQueue()) as reader:
            with SnapshotFile(Path(path)) as file:
                while blobs := await reader.take(timeout_s):
                    await asyncio.to_thread(file.write, blobs)
                return await asyncio.to_thread(file.finish, reader.storage_version)

    def defragment(self, *, timeout_s: float | None = None) -> "asyncio.Future[None]":
        """Release the space that compaction has freed on the connected member. Requests are served meanwhile."""
        return self.submit(calls.defragment(), timeout_s)

    def hash(self, *, timeout_s: float | None = None) -> "asyncio.Future[int]":
        """Return the hash of all replicated data of the connected member, leases and users included."""
        return self.submit(calls.hash_all(), timeout_s)

    def members(
        self, *, linearizable: bool = True, timeout_s: float | None = None
    ) -> "asyncio.Future[tuple[Member, ...]]":
        """Return the members of the cluster."""
        return self.submit(calls.members(linearizable=linearizable), timeout_s)

    def member_add(
        self, peer_urls: Iterable[str], *, learner: bool = False, timeout_s: float | None = None
    ) -> "asyncio.Future[Member]":
        """Add a member with its peer URLs and return it. Start its node afterwards."""
        return self.submit(calls.member_add(peer_urls, learner=learner), timeout_s)

    def member_remove(self, member: int, *, timeout_s: float | None = None) -> "asyncio.Future[tuple[Member, ...]]":
        """Remove a member permanently; its node stops. Return the remaining members."""
        return self.submit(calls.member_remove(member), timeout_s)

    def member_update(
        self, member: int, peer_urls: Iterable[str], *, timeout_s: float | None = None
    ) -> "asyncio.Future[tuple[Member, ...]]":
        """Change the peer URLs of a member. Return the members."""
        return self.submit(calls.member_update(member, peer_urls), timeout_s)

    def member_promote(self, member: int, *, timeout_s: float | None = None) -> "asyncio.Future[tuple[Member, ...]]":
        """Make a learner a voting member, once its log is up to date. Return the members."""
        return self.submit(calls.member_promote(member), timeout_s)

    def move_leader(self, member: int, *, timeout_s: float | None = None) -> "asyncio.Future[None]":
        """Transfer leadership from the connected member, which must be the leader, to `member`."""
        return self.submit(calls.move_leader(member), timeout_s)

    def run_soon(self, task: Callable[[Session], None]) -> None:
        """Call `task` with the session in the next run of the event loop."""
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
        if not self._session.closed:
            self._tasks.append(task)
            self._schedule_run()

    def watch(
        self,
        prefix: Key,
        range_end: Key | None = None,
        *,
        start_revision: int = 0,
        prev_kv: bool = False,
        without: Filter | None = None,
    ) -> AsyncWatch:
        """Return an asynchronous iterator over the events of a prefix. Arguments as for `Client.watch`."""
        key, end = prefix_range(prefix) if range_end is None else (prefix, range_end)
        queue = WatchQueue(key, end, start_revision=start_revision, prev_kv=prev_kv, without=without)
        return AsyncWatch(self, queue)

    def cache(self, prefix: Key) -> AsyncCache:
        """Return a local copy of all keys that begin with `prefix`. A watch keeps it up to date."""
        return AsyncCache(self, prefix)


def _future_callback(future: "asyncio.Future[Any]") -> Any:
    def done(result: Any, error: ActdError | None) -> None:
        if future.done():
            return
        if error is not None:
            future.set_exception(error)
        else:
            future.set_result(result)

    return done

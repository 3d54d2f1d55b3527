"""The blocking client: safe to share between threads and after a fork.

`with Client() as client: client.put("k", "v")`

Calls that several threads start at the same time are sent in one batch.

After its first call a client has a thread, so since Python 3.12 `os.fork` gives a `DeprecationWarning`. The child makes
a thread, a socket and locks of its own, and uses none of the parent's.
"""

import contextlib
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

from actd import calls
from actd.calls import Call, DowngradeAction, Key
from actd.calls.call import prefix_range
from actd.connection.connection_state import Session
from actd.connection.dealer_socket import DealerSocket, SocketPoller
from actd.connection.endpoint_failover import endpoint_filter
from actd.connection.initial_endpoints import initial_endpoints
from actd.connection.login import Login
from actd.curve_keys import CurveKeys
from actd.errors import ActdError, ClientClosed
from actd.leases import Lease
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
from actd.streams.prefix_cache import Cache
from actd.streams.range_stream_iterators import RangeStream
from actd.streams.range_stream_resume import RangeQueue
from actd.streams.snapshot_download import SNAPSHOT_TIMEOUT_S, SnapshotFile, SnapshotQueue, SnapshotReader
from actd.streams.watch_events_and_resume import Filter, WatchQueue
from actd.streams.watch_iterators import Watch
from actd.txn import Txn
from actd.users_and_roles import Auth

R = TypeVar("R")
DEFAULT_TIMEOUT_S: Final = 10.0
PIPELINE_CALLS_MAX: Final = 10_000


class _Worker:
    """One background thread that owns the socket and the session. It belongs to one process."""

    def __init__(self, session: Session, curve: CurveKeys | None) -> None:
        self.pid = os.getpid()
        self._curve = curve
        self._session = session
        self._lock = threading.Lock()
        self._new_calls: list[tuple[Call[Any], float, Future[Any]]] = []
        self._tasks: list[Callable[[Session], None]] = []
        self._is_woken = False
        self._closing = False
        self._wake_read_fd, self._wake_write_fd = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._thread = threading.Thread(target=self._run, name="actd client", daemon=True)
        self._thread.start()

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The endpoints that the session knows."""
        return tuple(self._session.endpoints.known)

    def submit(self, call: Call[R], until: float) -> "Future[R]":
        """Queue a call and return its future."""
        future: Future[R] = Future()
        with self._lock:
            if self._closing:
                raise ClientClosed("the client is closed")
            self._new_calls.append((call, until, future))
            if not self._is_woken:
                self._wake()
        return future

    def run_soon(self, task: Callable[[Session], None]) -> None:
        """Call `task` with the session on the thread that owns it. The task must not block."""
        with self._lock:
            if self._closing:
                return
            self._tasks.append(task)
            if not self._is_woken:
                self._wake()

    def _wake(self) -> None:
        """Wake the thread. The caller holds the lock, so the pipe is open."""
        self._is_woken = True
        os.write(self._wake_write_fd, b"x")

    def close(self) -> None:
        """End all calls and stop the thread. A callback of one of its calls does not wait for the thread to end."""
        with self._lock:
            if not self._closing:
                self._closing = True
                self._wake()
        if threading.current_thread() is not self._thread:
            self._thread.join()

    def _run(self) -> None:
        transport = DealerSocket(self._curve)
        try:
            self._run_until_closed(transport)
        finally:
            # Also after an exception: otherwise callers would wait for a thread that has ended.
            with self._lock:
                self._closing = True
                os.close(self._wake_write_fd)
            self._take_new_work()
            os.close(self._wake_read_fd)
            transport.close(self._session.close())

    def _run_until_closed(self, transport: DealerSocket) -> None:
        waiter = SocketPoller(self._wake_read_fd)
        session = self._session
        while self._take_new_work():
            now = time.monotonic()
            session.tick(now)
            if session.needs_reconnect:
                transport.connect(session.endpoint)
                session.connected(now)
            for frame in session.take_frames(now):
                transport.send(frame)
            waiter.wait(transport, session.deadline(now) - time.monotonic())
            now = time.monotonic()
            for frame in transport.receive():
                session.received(frame, now)

    def _take_new_work(self) -> bool:
        """Pass new calls to the session. Return False once the client is being closed."""
        with self._lock:
            new_calls, self._new_calls = self._new_calls, []
            tasks, self._tasks = self._tasks, []
            closing = self._closing
            if self._is_woken:
                self._is_woken = False
                with contextlib.suppress(BlockingIOError):
                    os.read(self._wake_read_fd, 64)
        for call, until, future in new_calls:
            self._session.add(call, until, _future_callback(future))
        for task in tasks:
            task(self._session)
        return not closing


def _future_callback(future: "Future[Any]") -> Any:
    def done(result: Any, error: ActdError | None) -> None:
        if not future.set_running_or_notify_cancel():
            return
        if error is not None:
            future.set_exception(error)
        else:
            future.set_result(result)

    return done


class Client:
    """A blocking client.

    Args:
        endpoints: client endpoints of the cluster, each `host:port` or `tcp://host:port`, as a list or separated by
            commas. The first one that answers names the others. Without them, the client uses the environment
            variable `ACTD_ENDPOINTS`, or the cluster of `cluster.toml` on this machine.
        timeout_s: default time limit of a call in seconds.
        cluster: the expected cluster id, or 0 for any.
        name: the name of this client in the server's log.
        curve: keys, if the servers require CURVE.
        user, password: credentials, if the cluster has authentication enabled. The client renews its token.
        discover: whether to use the other members' endpoints, too. Without it, the client stays at `endpoints`.

    Raises:
        ValueError: an endpoint has another form.
    """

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
        is_usable = endpoint_filter(curve, self._endpoints, discover=discover)
        self._timeout_s = timeout_s
        self._curve = curve
        self._options: dict[str, Any] = {
            "cluster": cluster,
            "name": name,
            "curve": curve,
            "user": user,
            "password": password,
        }
        self._make_session = partial(Session, self._endpoints, cluster, name, is_usable, Login(user, password))
        self.auth = Auth(lambda call: self._call(call, None))
        """Users, roles, permissions."""
        self._worker: _Worker | None = None
        self._closed = False
        self._lock = threading.Lock()
        self._pid = os.getpid()

    def __repr__(self) -> str:
        state = "closed" if self._closed else "open"
        return f"Client({', '.join(self._endpoints)}; {state})"

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *_exc: object) -> None:
        self.close()

    def close(self) -> None:
        """End open calls with `ClientClosed` and close the socket."""
        self._closed = True
        worker, self._worker = self._worker, None
        if worker is not None and worker.pid == os.getpid():
            worker.close()

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The endpoints that this client knows: the given ones, and those that the servers have named."""
        worker = self._worker
        return self._endpoints if worker is None else worker.endpoints

    def at(self, endpoint: str) -> "Client":
        """Return another client with the same credentials that uses only `endpoint`."""
        return Client(endpoint, timeout_s=self._timeout_s, discover=False, **self._options)

    def submit(self, call: Call[R], timeout_s: float | None = None) -> "Future[R]":
        """Start a call and return its future. Calls started together are sent in one batch."""
        return self._current_worker().submit(
            call, time.monotonic() + (self._timeout_s if timeout_s is None else timeout_s)
        )

    def _current_worker(self) -> _Worker:
        """Return the worker thread of this process."""
        if self._closed:
            raise ClientClosed("the client is closed")
        pid = os.getpid()
        if self._pid != pid:
            # After a fork the parent's socket and thread are unusable, and its lock may be held: start with new ones.
            self._lock = threading.Lock()
            self._worker = None
            self._pid = pid
        worker = self._worker
        if worker is None:
            with self._lock:
                worker = self._worker
                if worker is None:
                    worker = self._worker = _Worker(self._make_session(), self._curve)
        return worker

    def _call(self, call: Call[R], timeout_s: float | None) -> R:
        return self.submit(call, timeout_s).result()

    def put(self, key: Key, value: Key = b"", *, timeout_s: float | None = None, **options: Any) -> PutResult:
        """Store a key and its value. Options: lease, prev_kv, ignore_value, ignore_lease."""
        return self._call(calls.put(key, value, **options), timeout_s)

    def get(
        self, key: Key, *, revision: int = 0, serializable: bool = False, timeout_s: float | None = None
    ) -> KeyValue | None:
        """Return the key-value pair of `key`, or None."""
        return self._call(calls.get(key, revision=revision, serializable=serializable), timeout_s)

    def range(self, key: Key, range_end: Key = b"", *, timeout_s: float | None = None, **options: Any) -> RangeResult:
        """Return the pairs in `[key, range_end)`.

        Options: limit, revision, order, sort_by, serializable, keys_only, count_only, min_mod_revision,
        max_mod_revision, min_create_revision, max_create_revision.
        """
        return self._call(calls.range_(key, range_end, **options), timeout_s)

    def get_prefix(self, prefix: Key, *, timeout_s: float | None = None, **options: Any) -> RangeResult:
        """Return the pairs whose keys begin with `prefix`. Options as for `range`."""
        return self._call(calls.get_prefix(prefix, **options), timeout_s)

    def range_stream(
        self,
        prefix: Key,
        range_end: Key | None = None,
        *,
        revision: int = 0,
        limit: int = 0,
        keys_only: bool = False,
        timeout_s: float | None = None,
    ) -> RangeStream:
        """Return an iterator over a range of any size. All pairs are of one revision.

        The server sends the range in parts, so memory is bounded.

        Args:
            prefix: prefix of the keys, or the first key if `range_end` is given.
            range_end: end of the range, as in `range`.
            revision: revision to read at; 0 is the current one, which costs one more request.
            limit: maximum number of pairs; 0 is no limit.
            keys_only: omit the values.
            timeout_s: longest time without data, in seconds.
        """
        key, end = prefix_range(prefix) if range_end is None else (prefix, range_end)
        revision = revision or self.range(key, limit=1, keys_only=True, timeout_s=timeout_s).revision
        queue = RangeQueue(key, end, revision=revision, limit=limit, keys_only=keys_only)
        return RangeStream(self._current_worker(), queue, self._timeout_s if timeout_s is None else timeout_s)

    def delete(
        self, key: Key, range_end: Key = b"", *, prev_kv: bool = False, timeout_s: float | None = None
    ) -> DeleteResult:
        """Delete a key or a range."""
        return self._call(calls.delete(key, range_end, prev_kv=prev_kv), timeout_s)

    def delete_prefix(self, prefix: Key, *, prev_kv: bool = False, timeout_s: float | None = None) -> DeleteResult:
        """Delete every key that begins with `prefix`."""
        return self._call(calls.delete_prefix(prefix, prev_kv=prev_kv), timeout_s)

    def txn(self) -> "Txn[TxnResult]":
        """Return a transaction to build: `.if_(…).then(…).else_(…).commit()`."""
        return Txn(self._call)

    def compact(self, revision: int, *, physical: bool = False, timeout_s: float | None = None) -> CompactResult:
        """Delete the history before `revision`. With `physical`, return after its space is free."""
        return self._call(calls.compact(revision, physical=physical), timeout_s)

    def lease(self, ttl_s: int, lease: int = 0) -> Lease:
        """Return a context manager that grants a lease of `ttl_s` seconds and keeps it alive; see `Lease`."""
        return Lease(self, ttl_s, lease)

    def lease_grant(self, ttl_s: int, lease: int = 0, *, timeout_s: float | None = None) -> LeaseResult:
        """Grant a lease without keeping it alive. The server chooses the id unless `lease` is given."""
        return self._call(calls.lease_grant(ttl_s, lease), timeout_s)

    def lease_revoke(self, lease: int, *, timeout_s: float | None = None) -> int:
        """Revoke a lease and delete its keys. Return the revision."""
        return self._call(calls.lease_revoke(lease), timeout_s)

    def lease_keep_alive(self, lease: int, *, timeout_s: float | None = None) -> LeaseResult:
        """Renew a lease. `ttl_s` of the result is 0 if the lease does not exist."""
        return self._call(calls.lease_keep_alive(lease), timeout_s)

    def lease_time_to_live(self, lease: int, *, keys: bool = False, timeout_s: float | None = None) -> LeaseTimeResult:
        """Return the remaining time of a lease and, with `keys`, the keys attached to it."""
        return self._call(calls.lease_time_to_live(lease, keys=keys), timeout_s)

    def leases(self, *, timeout_s: float | None = None) -> tuple[int, ...]:
        """Return the ids of all leases."""
        return self._call(calls.leases(), timeout_s)

    def status(self, *, timeout_s: float | None = None) -> StatusResult:
        """Return the status of the connected member."""
        return self._call(calls.status(), timeout_s)

    def hash_kv(self, revision: int = 0, *, timeout_s: float | None = None) -> HashResult:
        """Return the hash of the connected member's key-value data."""
        return self._call(calls.hash_kv(revision), timeout_s)

    def alarms(self, *, timeout_s: float | None = None) -> tuple[Alarm, ...]:
        """Return the active alarms of the cluster."""
        return self._call(calls.alarms(), timeout_s)

    def disarm(self, alarm: Alarm, *, timeout_s: float | None = None) -> tuple[Alarm, ...]:
        """Clear an alarm. Return it if it was active."""
        return self._call(calls.disarm(alarm), timeout_s)

    def arm(self, alarm: Alarm, *, timeout_s: float | None = None) -> tuple[Alarm, ...]:
        """Activate an alarm and return it. Members do the same when they are full or corrupt."""
        return self._call(calls.arm(alarm), timeout_s)

    def downgrade(self, action: DowngradeAction, version: str = "", *, timeout_s: float | None = None) -> str:
        """Validate, enable or cancel a downgrade of the cluster to `version`. Return the cluster's version.

        Raises:
            RequestRefused: `version` is malformed or not one minor version lower, or a downgrade is in progress.
        """
        return self._call(calls.downgrade(action, version), timeout_s)

    def snapshot(self, path: str | os.PathLike[str], *, timeout_s: float = SNAPSHOT_TIMEOUT_S) -> SavedSnapshot:
        """Save a snapshot of the connected member's store as the file `path`.

        An existing file is replaced after the new one is complete.

        Args:
            path: the file. A temporary file is written to the same directory first, which needs room for both.
            timeout_s: longest time without data, in seconds. The member writes its whole store to a file first.

        Raises:
            ActdError: no endpoint answers, the transfer fails, or the digest does not match. `path` is unchanged.
            OSError: the file cannot be written.
        """
        self.status()  # Fails early if there is no connection or no permission.
        with SnapshotReader(self._current_worker(), SnapshotQueue()) as reader, SnapshotFile(Path(path)) as file:
            while blobs := reader.take(timeout_s):
                file.write(blobs)
            return file.finish(reader.storage_version)

    def defragment(self, *, timeout_s: float | None = None) -> None:
        """Release the space that compaction has freed on the connected member. Requests are served meanwhile."""
        self._call(calls.defragment(), timeout_s)

    def hash(self, *, timeout_s: float | None = None) -> int:
        """Return the hash of all replicated data of the connected member, leases and users included."""
        return self._call(calls.hash_all(), timeout_s)

    def members(self, *, linearizable: bool = True, timeout_s: float | None = None) -> tuple[Member, ...]:
        """Return the members of the cluster."""
        return self._call(calls.members(linearizable=linearizable), timeout_s)

    def member_add(self, peer_urls: Iterable[str], *, learner: bool = False, timeout_s: float | None = None) -> Member:
        """Add a member with its peer URLs and return it. Start its node afterwards."""
        return self._call(calls.member_add(peer_urls, learner=learner), timeout_s)

    def member_remove(self, member: int, *, timeout_s: float | None = None) -> tuple[Member, ...]:
        """Remove a member permanently; its node stops. Return the remaining members."""
        return self._call(calls.member_remove(member), timeout_s)

    def member_update(
        self, member: int, peer_urls: Iterable[str], *, timeout_s: float | None = None
    ) -> tuple[Member, ...]:
        """Change the peer URLs of a member. Return the members."""
        return self._call(calls.member_update(member, peer_urls), timeout_s)

    def member_promote(self, member: int, *, timeout_s: float | None = None) -> tuple[Member, ...]:
        """Make a learner a voting member, once its log is up to date. Return the members."""
        return self._call(calls.member_promote(member), timeout_s)

    def move_leader(self, member: int, *, timeout_s: float | None = None) -> None:
        """Transfer leadership from the connected member, which must be the leader, to `member`."""
        self._call(calls.move_leader(member), timeout_s)

    def watch(
        self,
        prefix: Key,
        range_end: Key | None = None,
        *,
        start_revision: int = 0,
        prev_kv: bool = False,
        without: Filter | None = None,
        timeout_s: float | None = None,
    ) -> Watch:
        """Return an iterator over the events of all keys that begin with `prefix`.

        Args:
            prefix: prefix of the keys, or the first key if `range_end` is given.
            range_end: end of the range, as in `range`; b"" watches the single key.
            start_revision: first revision to report; 0 is the next one.
            prev_kv: add the previous pair to each event.
            without: omit "put" or "delete" events.
            timeout_s: time limit for the start of the watch, in seconds.
        """
        key, end = prefix_range(prefix) if range_end is None else (prefix, range_end)
        queue = WatchQueue(key, end, start_revision=start_revision, prev_kv=prev_kv, without=without)
        return Watch(self._current_worker(), queue, self._timeout_s if timeout_s is None else timeout_s)

    def cache(self, prefix: Key, *, timeout_s: float | None = None) -> Cache:
        """Return a local copy of all keys that begin with `prefix`. A watch keeps it up to date."""
        return Cache(self._current_worker(), prefix, self._timeout_s if timeout_s is None else timeout_s)

    @contextlib.contextmanager
    def pipeline(self, *, max_open_calls: int = PIPELINE_CALLS_MAX) -> Iterator["Pipeline"]:
        """Start many calls without waiting. At the end of the block, wait for all and raise the first error.

        Args:
            max_open_calls: maximum number of open calls, which bounds memory. The next one waits for the oldest.
        """
        pipeline = Pipeline(self, max_open_calls)
        yield pipeline
        pipeline.wait()


class Pipeline:
    """Calls that are sent in batches. Each method returns a future."""

    def __init__(self, client: Client, max_open_calls: int) -> None:
        self._client = client
        self._max_open_calls = max_open_calls
        self._futures: deque[Future[Any]] = deque()
        self._failed: BaseException | None = None

    def _start(self, call: Call[R]) -> "Future[R]":
        while len(self._futures) >= self._max_open_calls:
            self._wait_for_oldest()
        future = self._client.submit(call)
        self._futures.append(future)
        return future

    def _wait_for_oldest(self) -> None:
        error = self._futures.popleft().exception()
        if self._failed is None:
            self._failed = error

    def put(self, key: Key, value: Key = b"", **options: Any) -> "Future[PutResult]":
        """Start a put."""
        return self._start(calls.put(key, value, **options))

    def get(self, key: Key, **options: Any) -> "Future[KeyValue | None]":
        """Start a get."""
        return self._start(calls.get(key, **options))

    def delete(self, key: Key, range_end: Key = b"") -> "Future[DeleteResult]":
        """Start a delete."""
        return self._start(calls.delete(key, range_end))

    def wait(self) -> None:
        """Wait for all calls. Raise the first error."""
        while self._futures:
            self._wait_for_oldest()
        failed, self._failed = self._failed, None
        if failed is not None:
            raise failed

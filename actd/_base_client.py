"""The methods of `Client` and `AsyncClient`. Those that send one request are the functions of `actd.calls`."""

import asyncio
import contextlib
import functools
import inspect
import os
import time
from abc import abstractmethod
from collections.abc import Callable, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, Concatenate, Final, Protocol, Self, cast, get_args, overload
from weakref import WeakKeyDictionary

from actd import calls
from actd._driver import Asyncio, Blocking, Driver, Resource, outcome, shared
from actd._failover import endpoint_filter
from actd._session import Login, Session
from actd._tls import TlsFiles
from actd._transport import Connector
from actd.cache import AsyncCache, Cache
from actd.calls import Call, Key, prefix_range
from actd.curve import CurveKeys
from actd.endpoints import etcdctl_credentials, etcdctl_variable, initial_endpoints, is_zmq
from actd.errors import ActdError, Unsupported
from actd.leases import AsyncLease, Lease
from actd.metrics import Metrics, fetch_metrics, fetch_status
from actd.moments import Moment
from actd.range_stream import AsyncRangeStream, RangeQueue, RangeStream
from actd.results import Member, SavedSnapshot
from actd.snapshot import SNAPSHOT_TIMEOUT_S, save_snapshot
from actd.txn import Txn
from actd.watch import AsyncWatch, Filter, Watch, WatchQueue
from protocol.certificate import File
from protocol.documents.status import MemberStatus

DEFAULT_TIMEOUT_S: Final = 10.0
IDENTIFY_TIMEOUT_S: Final = 2.0
"""How long `by_member` waits for a ZeroMQ endpoint to say which member it is."""


default_endpoints: WeakKeyDictionary[Driver, tuple[str, ...]] = WeakKeyDictionary()
"""Of each client that was given none. The fixtures cannot point it to their servers afterwards."""


class CallMethod[**P, R](Protocol):
    """What type checkers see of a method that sends one request."""

    @overload
    def __get__(self, instance: Blocking, owner: type, /) -> Callable[P, R]: ...
    @overload
    def __get__(self, instance: Asyncio, owner: type, /) -> Callable[P, asyncio.Future[R]]: ...
    @overload
    def __get__(self, instance: None, owner: type, /) -> Callable[Concatenate[Any, P], Any]: ...


def call_method[**P, R](make: Callable[P, Call[R]]) -> CallMethod[P, R]:
    """Return the method that sends the call of `make`, with its arguments and its docstring.

    It is no coroutine, because the asyncio client starts a call at once, also if nobody awaits it.
    """

    @functools.wraps(make, assigned=("__name__", "__doc__"))
    def method(self: Any, /, *arguments: P.args, **options: P.kwargs) -> Any:
        return self._send(make(*arguments, **options))

    signature = inspect.signature(make)
    parameters = [inspect.Parameter("self", inspect.Parameter.POSITIONAL_ONLY), *signature.parameters.values()]
    (result,) = get_args(signature.return_annotation)
    vars(method)["__signature__"] = inspect.Signature(parameters, return_annotation=result)
    return cast("CallMethod[P, R]", method)


class BaseClient[
    AnyLease: Lease | AsyncLease,
    AnyWatch: Watch | AsyncWatch,
    AnyCache: Cache | AsyncCache,
    AnyRangeStream: RangeStream | AsyncRangeStream,
    AnyTxnResult,
    AnyClient,
](Resource):
    """A client of either kind. The type arguments are what its methods return."""

    _driver: Driver
    _lease_class: Callable[..., AnyLease]
    _watch_class: Callable[..., AnyWatch]
    _cache_class: Callable[..., AnyCache]
    _range_stream_class: Callable[..., AnyRangeStream]

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        timeout_s: float = DEFAULT_TIMEOUT_S,
        cluster: int = 0,
        name: str = "",
        curve: CurveKeys | None = None,
        ca: File | None = None,
        cert: File | None = None,
        key: File | None = None,
        user: str | None = None,
        password: str | None = None,
        discover: bool = True,
    ) -> None:
        """Make a client. It connects at its first call.

        With gRPC, `ca`, `cert`, `key`, `user` and `password` default to etcdctl's variables `ETCDCTL_CACERT`,
        `ETCDCTL_CERT`, `ETCDCTL_KEY`, `ETCDCTL_USER` and `ETCDCTL_PASSWORD`.

        Args:
            endpoints: client endpoints of the cluster, as a list or separated by commas. `http://host:port` and
                `https://host:port` speak gRPC, with actd or etcd. `tcp://host:port` speaks ZeroMQ, and so does
                `host:port` unless its port is 2379, or `ca` or `cert` is given. The first one that answers names the
                others. Without them, the client uses `ACTD_ENDPOINTS`, `ETCDCTL_ENDPOINTS`, or the cluster of
                `cluster.toml` on this machine.
            timeout_s: default time limit of a call in seconds.
            cluster: the expected cluster id, or 0 for any.
            name: the name of this client in the server's log; only ZeroMQ sends it.
            curve: keys, if the servers require CURVE.
            ca: PEM file of the CA that has signed the servers' certificates; by default the CAs of the system.
            cert: PEM file with the client's certificate, if the servers require one.
            key: PEM file with the key of that certificate.
            user: the user, if the cluster has authentication enabled. The client renews its token.
            password: the user's password.
            discover: whether to use the other members' endpoints, too. Without it, the client stays at `endpoints`.

        Raises:
            ValueError: an endpoint has another form, or a file cannot be used.
            ImportError: an endpoint speaks gRPC, and the extra `actd[grpc]` is not installed.
        """
        if calls.as_timeout(timeout_s) <= 0:
            raise ValueError(f"timeout_s must be positive, not {timeout_s}; math.inf is no limit")
        first = self._endpoints = initial_endpoints(endpoints, has_tls=bool(ca or cert))
        if any(endpoint.startswith("https") for endpoint in first):
            ca = ca or etcdctl_variable("CACERT")
            cert, key = cert or etcdctl_variable("CERT"), key or etcdctl_variable("KEY")
        if user is None and not is_zmq(first[0]):
            user, default_password = etcdctl_credentials()
            password = password or default_password
        tls = self._tls = TlsFiles(ca or None, cert or None, key or None)
        tls.check()
        connector = Connector(is_zmq(first[0]), curve, tls)
        is_usable = endpoint_filter(curve, first, discover=discover)
        login = functools.partial(Login, user or "", password or "", certificate=os.fspath(cert or ""))
        self._options: dict[str, Any] = {"cluster": cluster, "name": name, "user": user or "", "password": password}
        self._options |= {"timeout_s": timeout_s, "curve": curve, **vars(tls)}
        self._set_up(lambda: Session(first, cluster, name, is_usable, login()), connector, timeout_s)
        if endpoints is None:
            default_endpoints[self._driver] = first

    @abstractmethod
    def _set_up(self, make_session: Callable[[], Session], connector: Connector, timeout_s: float) -> None:
        """Set `_driver` and `auth`."""

    @abstractmethod
    def _send(self, call: Call[Any]) -> Any:
        """Send a call. Return its result, or with asyncio its future."""

    def __repr__(self) -> str:
        return f"{type(self).__name__}({', '.join(self._endpoints)}; {'closed' if self._driver.closed else 'open'})"

    @shared
    async def close(self) -> None:
        """End open calls with `ClientClosed` and close the socket."""
        self._driver.close()

    async def _exit(self) -> None:
        await outcome(cast("Any", self).close)

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The endpoints that this client knows: the given ones, and those that the servers have named."""
        session = self._driver.session
        return self._endpoints if session is None else tuple(session.endpoints.known)

    @property
    def cluster_id(self) -> int:
        """The id of the cluster; 0 until a call has succeeded."""
        session = self._driver.session
        return 0 if session is None else session.endpoints.cluster

    def at(self, endpoint: str) -> Self:
        """Return another client with the same credentials that uses only `endpoint`."""
        return self._only_at(endpoint)

    @shared
    async def by_member(self, *, timeout_s: float | None = None) -> dict[Member, AnyClient]:
        """Return a new client for each member, which uses only that member. The caller closes them.

        It needs no quorum, unless this client has to log in first. A member is left out if it has no endpoint with
        the scheme of this client, for example before its first start. With ZeroMQ it is left out while it is down,
        because only its endpoint can tell whose it is.
        """
        members = await self._driver.call(calls.members(linearizable=False, timeout_s=timeout_s))
        own, endpoint = self._connected_member()
        if is_zmq(endpoint):
            endpoints = {await self._member_at(other): other for other in self.endpoints if other != endpoint}
        else:
            is_usable = endpoint_filter(None, self._endpoints)
            endpoints = {each.id: url for each in members for url in reversed(each.client_urls) if is_usable(url)}
        endpoints[own] = endpoint  # its own URL may be `localhost`, or behind a forwarded port
        cluster = self.cluster_id
        clients = {each: self._only_at(endpoints[each.id], cluster=cluster) for each in members if each.id in endpoints}
        return cast("dict[Member, AnyClient]", clients)

    def _only_at(self, endpoint: str, **changes: Any) -> Self:
        return type(self)(endpoint, discover=False, **self._options | changes)

    def _connected_member(self) -> tuple[int, str]:
        """Return the id of the member in use, or 0, and its endpoint."""
        session = self._driver.session
        if session is None:
            return 0, self._endpoints[0]
        hello = session.hello
        return hello.member if hello else 0, session.endpoint

    async def _member_at(self, endpoint: str) -> int:
        client = self._only_at(endpoint, user="")
        try:
            with contextlib.suppress(ActdError):  # the reply to the hello is enough
                await client._driver.call(calls.status(timeout_s=IDENTIFY_TIMEOUT_S))
            return client._connected_member()[0]
        finally:
            client._driver.close()

    @shared
    async def metrics(self, *, timeout_s: float | None = None) -> Metrics:
        """Return the metrics of the member in use. It needs no quorum, and with gRPC no user.

        They come from /metrics at the member's client port. If that has TLS, a ZeroMQ client needs `ca` too.

        Raises:
            Unavailable: the page did not arrive in time; the text has the reason.
            Unsupported: the member has no such page.
        """
        url, left_s = await self._client_url(timeout_s)
        return await self._driver.run_blocking(lambda: fetch_metrics(url, self._tls, left_s))

    @shared
    async def member_status(self, *, timeout_s: float | None = None) -> MemberStatus:
        """Return the state of the member in use: repairs, backup, links and more. Otherwise as `metrics`."""
        url, left_s = await self._client_url(timeout_s)
        return await self._driver.run_blocking(lambda: fetch_status(url, self._tls, left_s))

    async def _client_url(self, timeout_s: float | None) -> tuple[str, float]:
        """Return the client URL of the member in use, and the time that is left."""
        timeout_s = self._driver.timeout_s if timeout_s is None else timeout_s
        until = time.monotonic() + timeout_s
        self._driver.open()
        own, url = self._connected_member()
        if is_zmq(url):
            members = await self._driver.call(calls.members(linearizable=False, timeout_s=timeout_s))
            own, _ = self._connected_member()
            urls = [url for each in members if each.id == own for url in each.client_urls if url.startswith("http")]
            if not urls:
                raise Unsupported("the member has no client URL with http or https, where its metrics would be")
            url = urls[0]
        elif len(self.endpoints) > 1:
            with contextlib.suppress(ActdError):  # it makes the session leave a member that is down
                await self._driver.call(calls.status(timeout_s=timeout_s / 2))
            _, url = self._connected_member()
        return url, max(0.001, until - time.monotonic())

    put = call_method(calls.put)
    get = call_method(calls.get)
    range = call_method(calls.range_)
    get_prefix = call_method(calls.get_prefix)
    delete = call_method(calls.delete)
    delete_prefix = call_method(calls.delete_prefix)
    compact = call_method(calls.compact)
    revision_at = call_method(calls.revision_at)
    changes = call_method(calls.changes)
    lease_grant = call_method(calls.lease_grant)
    lease_revoke = call_method(calls.lease_revoke)
    lease_keep_alive = call_method(calls.lease_keep_alive)
    lease_time_to_live = call_method(calls.lease_time_to_live)
    leases = call_method(calls.leases)
    status = call_method(calls.status)
    hash_kv = call_method(calls.hash_kv)
    hash = call_method(calls.hash_all)
    alarms = call_method(calls.alarms)
    arm = call_method(calls.arm)
    disarm = call_method(calls.disarm)
    downgrade = call_method(calls.downgrade)
    defragment = call_method(calls.defragment)
    members = call_method(calls.members)
    member_add = call_method(calls.member_add)
    member_remove = call_method(calls.member_remove)
    member_update = call_method(calls.member_update)
    member_promote = call_method(calls.member_promote)
    move_leader = call_method(calls.move_leader)

    def txn(self) -> Txn[AnyTxnResult]:
        """Return a transaction to build: `.if_(…).then(…).else_(…).commit()`."""
        return Txn(self._send)

    def lease(self, ttl_s: int, lease: int = 0) -> AnyLease:
        """Return a context manager that grants a lease of `ttl_s` seconds and keeps it alive; see `Lease`."""
        return self._lease_class(self, ttl_s, lease)

    def watch(
        self,
        key: Key,
        range_end: Key = b"",
        *,
        start_revision: Moment = 0,
        prev_kv: bool = False,
        without: Filter | None = None,
        fragment: bool = True,
        timeout_s: float | None = None,
    ) -> AnyWatch:
        """Return an iterator over the events of exactly this key, or of `[key, range_end)`.

        The blocking client returns once the watch has started; with asyncio, `async with` waits for that.

        Args:
            key: the key, or the first key if `range_end` is given.
            range_end: end of the range, as in `range`.
            start_revision: first revision to report, or the time after which to begin; 0 is the next revision.
            prev_kv: add the previous pair to each event.
            without: omit "put" or "delete" events.
            fragment: let the server split large responses. etcd is very slow at splitting many small events.
            timeout_s: time limit for the start of the watch, in seconds. With asyncio there is none by default.
        """
        queue = WatchQueue(
            key, range_end, start_revision=start_revision, prev_kv=prev_kv, without=without, fragment=fragment
        )
        return self._watch_class(self._driver, queue, timeout_s)

    def watch_prefix(
        self,
        prefix: Key,
        *,
        start_revision: Moment = 0,
        prev_kv: bool = False,
        without: Filter | None = None,
        timeout_s: float | None = None,
    ) -> AnyWatch:
        """Return an iterator over the events of all keys that begin with `prefix`. Options as for `watch`."""
        key, end = prefix_range(prefix)
        return self.watch(
            key, end, start_revision=start_revision, prev_kv=prev_kv, without=without, timeout_s=timeout_s
        )

    def cache(self, prefix: Key, *, timeout_s: float | None = None) -> AnyCache:
        """Return a local copy of all keys that begin with `prefix`. A watch keeps it up to date.

        The first listing is waited for like the start of a `watch`, with the same `timeout_s`.
        """
        return self._cache_class(self._driver, prefix, timeout_s)

    @shared
    async def range_stream(
        self,
        prefix: Key,
        range_end: Key | None = None,
        *,
        revision: Moment = 0,
        limit: int = 0,
        keys_only: bool = False,
        timeout_s: float | None = None,
    ) -> AnyRangeStream:
        """Return an iterator over a range of any size. All pairs are of one revision.

        The server sends the range in parts, so memory is bounded.

        Args:
            prefix: prefix of the keys, or the first key if `range_end` is given.
            range_end: end of the range, as in `range`.
            revision: revision or time to read at; 0 is the current one. A time or 0 costs one more request.
            limit: maximum number of pairs; 0 is no limit.
            keys_only: omit the values.
            timeout_s: longest time without data, in seconds.
        """
        key, end = prefix_range(prefix, range_end)
        if isinstance(revision, datetime):
            revision = await self._driver.call(calls.revision_at(revision, timeout_s=timeout_s))
        elif not revision:
            first = await self._driver.call(calls.range_(key, limit=1, keys_only=True, timeout_s=timeout_s))
            revision = first.revision
        queue = RangeQueue(key, end, revision=revision, limit=limit, keys_only=keys_only)
        return self._range_stream_class(self._driver, queue, self._driver.timeout_s if timeout_s is None else timeout_s)

    @shared
    async def snapshot(
        self, path: str | os.PathLike[str], *, serializable: bool = False, timeout_s: float = SNAPSHOT_TIMEOUT_S
    ) -> SavedSnapshot:
        """Save a snapshot of the connected member's store as the file `path`.

        An existing file is replaced after the new one is complete.

        Args:
            path: the file. A temporary file is written to the same directory first, which needs room for both.
            serializable: also from a member that is behind or has no quorum, so acknowledged writes can be missing.
            timeout_s: longest time without data, in seconds. The member writes its whole store to a file first.

        Raises:
            ActdError: no endpoint answers, the transfer fails, or the digest does not match. `path` is unchanged.
            OSError: the file cannot be written.
        """
        return await save_snapshot(self._driver, Path(path), timeout_s, serializable=serializable)

"""The methods of `Client` and `AsyncClient`. Those that send one request are the functions of `actd.calls`."""

import asyncio
import functools
import inspect
import os
from abc import abstractmethod
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Concatenate, Final, Generic, ParamSpec, Protocol, Self, TypeVar, cast, get_args, overload

from actd import calls
from actd._driver import Asyncio, Blocking, Driver, Resource, outcome, shared
from actd._failover import endpoint_filter
from actd._session import Login, Session
from actd.cache import AsyncCache, Cache
from actd.calls import Call, Key, prefix_range
from actd.curve import CurveKeys
from actd.endpoints import initial_endpoints
from actd.leases import AsyncLease, Lease
from actd.range_stream import AsyncRangeStream, RangeQueue, RangeStream
from actd.results import SavedSnapshot
from actd.snapshot import SNAPSHOT_TIMEOUT_S, save_snapshot
from actd.txn import Txn
from actd.watch import AsyncWatch, Filter, Watch, WatchQueue

P = ParamSpec("P")
R = TypeVar("R")
AnyLease = TypeVar("AnyLease", bound=Lease | AsyncLease)
AnyWatch = TypeVar("AnyWatch", bound=Watch | AsyncWatch)
AnyCache = TypeVar("AnyCache", bound=Cache | AsyncCache)
AnyRangeStream = TypeVar("AnyRangeStream", bound=RangeStream | AsyncRangeStream)
AnyTxnResult = TypeVar("AnyTxnResult")
DEFAULT_TIMEOUT_S: Final = 10.0


class CallMethod(Protocol[P, R]):
    """What type checkers see of a method that sends one request."""

    @overload
    def __get__(self, instance: Blocking, owner: type, /) -> Callable[P, R]: ...
    @overload
    def __get__(self, instance: Asyncio, owner: type, /) -> Callable[P, asyncio.Future[R]]: ...
    @overload
    def __get__(self, instance: None, owner: type, /) -> Callable[Concatenate[Any, P], Any]: ...


def _method(make: Callable[P, Call[R]]) -> CallMethod[P, R]:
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


class BaseClient(Resource, Generic[AnyLease, AnyWatch, AnyCache, AnyRangeStream, AnyTxnResult]):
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
        user: str = "",
        password: str = "",
        discover: bool = True,
    ) -> None:
        """Make a client. It connects at its first call.

        Args:
            endpoints: client endpoints of the cluster, each `host:port` or `tcp://host:port`, as a list or separated
                by commas. The first one that answers names the others. Without them, the client uses the environment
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
        first = self._endpoints = initial_endpoints(endpoints)
        is_usable = endpoint_filter(curve, first, discover=discover)
        self._options: dict[str, Any] = {"cluster": cluster, "name": name, "user": user, "password": password}
        self._options |= {"timeout_s": timeout_s, "curve": curve}
        self._set_up(lambda: Session(first, cluster, name, is_usable, Login(user, password)), curve, timeout_s)

    @abstractmethod
    def _set_up(self, make_session: Callable[[], Session], curve: CurveKeys | None, timeout_s: float) -> None:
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

    def at(self, endpoint: str) -> Self:
        """Return another client with the same credentials that uses only `endpoint`."""
        return type(self)(endpoint, discover=False, **self._options)

    put = _method(calls.put)
    get = _method(calls.get)
    range = _method(calls.range_)
    get_prefix = _method(calls.get_prefix)
    delete = _method(calls.delete)
    delete_prefix = _method(calls.delete_prefix)
    compact = _method(calls.compact)
    lease_grant = _method(calls.lease_grant)
    lease_revoke = _method(calls.lease_revoke)
    lease_keep_alive = _method(calls.lease_keep_alive)
    lease_time_to_live = _method(calls.lease_time_to_live)
    leases = _method(calls.leases)
    status = _method(calls.status)
    hash_kv = _method(calls.hash_kv)
    hash = _method(calls.hash_all)
    alarms = _method(calls.alarms)
    arm = _method(calls.arm)
    disarm = _method(calls.disarm)
    downgrade = _method(calls.downgrade)
    defragment = _method(calls.defragment)
    members = _method(calls.members)
    member_add = _method(calls.member_add)
    member_remove = _method(calls.member_remove)
    member_update = _method(calls.member_update)
    member_promote = _method(calls.member_promote)
    move_leader = _method(calls.move_leader)

    def txn(self) -> Txn[AnyTxnResult]:
        """Return a transaction to build: `.if_(…).then(…).else_(…).commit()`."""
        return Txn(self._send)

    def lease(self, ttl_s: int, lease: int = 0) -> AnyLease:
        """Return a context manager that grants a lease of `ttl_s` seconds and keeps it alive; see `Lease`."""
        return self._lease_class(self, ttl_s, lease)

    def watch(
        self,
        prefix: Key,
        range_end: Key | None = None,
        *,
        start_revision: int = 0,
        prev_kv: bool = False,
        without: Filter | None = None,
        timeout_s: float | None = None,
    ) -> AnyWatch:
        """Return an iterator over the events of all keys that begin with `prefix`.

        The blocking client returns once the watch has started; with asyncio, `async with` waits for that.

        Args:
            prefix: prefix of the keys, or the first key if `range_end` is given.
            range_end: end of the range, as in `range`; b"" watches the single key.
            start_revision: first revision to report; 0 is the next one.
            prev_kv: add the previous pair to each event.
            without: omit "put" or "delete" events.
            timeout_s: time limit for the start of the watch, in seconds. With asyncio there is none by default.
        """
        key, end = prefix_range(prefix, range_end)
        queue = WatchQueue(key, end, start_revision=start_revision, prev_kv=prev_kv, without=without)
        return self._watch_class(self._driver, queue, timeout_s)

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
        revision: int = 0,
        limit: int = 0,
        keys_only: bool = False,
        timeout_s: float | None = None,
    ) -> AnyRangeStream:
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
        key, end = prefix_range(prefix, range_end)
        if not revision:
            first = await self._driver.call(calls.range_(key, limit=1, keys_only=True, timeout_s=timeout_s))
            revision = first.revision
        queue = RangeQueue(key, end, revision=revision, limit=limit, keys_only=keys_only)
        return self._range_stream_class(self._driver, queue, self._driver.timeout_s if timeout_s is None else timeout_s)

    @shared
    async def snapshot(self, path: str | os.PathLike[str], *, timeout_s: float = SNAPSHOT_TIMEOUT_S) -> SavedSnapshot:
        """Save a snapshot of the connected member's store as the file `path`.

        An existing file is replaced after the new one is complete.

        Args:
            path: the file. A temporary file is written to the same directory first, which needs room for both.
            timeout_s: longest time without data, in seconds. The member writes its whole store to a file first.

        Raises:
            ActdError: no endpoint answers, the transfer fails, or the digest does not match. `path` is unchanged.
            OSError: the file cannot be written.
        """
        await self._driver.call(calls.status())  # Fails early if there is no connection or no permission.
        return await save_snapshot(self._driver, Path(path), timeout_s)

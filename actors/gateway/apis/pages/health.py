"""The checks of `/health`, `/livez` and `/readyz`.

Health checks are calls to the core like those of clients, with the same time limits.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from actors.gateway.apis.asgi import call_core
from actors.gateway.core.credentials import NODE_CREDENTIALS
from actors.gateway.core.dispatcher import Dispatcher
from actors.gateway.core.methods import Method
from actors.gateway.services.kv.methods import RANGE
from actors.gateway.services.maintenance.service import STATUS
from actors.runtime.actor import Sample
from protocol.errors import WIRE_ERRORS, ErrorCode
from protocol.protobuf import rpc_pb2 as rpc
from storage.spool import whole

_ALARM: Final = re.compile(r"alarm:\s*(\S+)")
_NO_STORE: Final = WIRE_ERRORS[ErrorCode.UNHEALTHY].text
"""Such a member is alive: it votes, and a restart would begin the copy of its next store again."""
LIVENESS_S: Final = 0.5
"""A store that takes longer is busy, and a restart would begin its work again. The supervisor ends one that hangs."""
_NAMED_ALARMS: Final = ("NOSPACE", "CORRUPT")
"""The alarms that `/health` reports by name, as in etcd; it reports others as UNKNOWN."""


class CheckFailed(Exception):
    """A health check has failed; the text is etcd's."""


class Health(NamedTuple):
    """The result of `/health`; `reason` is empty if the node is healthy."""

    healthy: bool
    reason: str = ""


Check = Callable[[], Awaitable[None]]


class HealthChecks:
    """The checks of one node, and their results as metrics."""

    def __init__(self, dispatcher: Dispatcher, has_leader: Callable[[], bool], is_joining: Callable[[], bool]) -> None:
        self._dispatcher = dispatcher
        self._has_leader = has_leader
        self._is_joining = is_joining
        self._health = {True: 0, False: 0}
        self._checked: dict[tuple[str, str], bool] = {}
        self._check_counts: dict[tuple[str, str, bool], int] = {}
        self.checks: Final[dict[str, dict[str, Check]]] = {
            "livez": {"serializable_read": self._check_alive},
            "readyz": {
                "data_corruption": self._check_data_corruption,
                "linearizable_read": partial(self.read, serializable=False, passes=ErrorCode.FOLLOWING),
                "non_learner": self._check_non_learner,
                "serializable_read": partial(self.read, serializable=True),
            },
        }
        """The checks of each page, by name."""

    # --- calls to the core ------------------------------------------------------------------------

    async def _call_core(self, method: Method, body: bytes) -> tuple[int, bytes]:
        code, answer = await call_core(self._dispatcher, method, body, None, NODE_CREDENTIALS)
        return code, whole(answer)

    async def read(self, *, serializable: bool, passes: ErrorCode = ErrorCode.OK) -> None:
        """Read one key; raise `CheckFailed` if the core refuses that with another code than `passes`."""
        request = rpc.RangeRequest(key=b"health", limit=1, keys_only=True, serializable=serializable)
        code, _ = await self._call_core(RANGE, request.SerializeToString())
        # With authentication the node itself has no permissions. As in etcd, a refused read is enough for a check.
        if code not in (ErrorCode.OK, ErrorCode.AUTH_OLD_REVISION, passes):
            raise CheckFailed(WIRE_ERRORS[ErrorCode(code)].text)

    async def status(self) -> rpc.StatusResponse:
        """Return the status of this member; raise `CheckFailed` if the core refuses the request."""
        code, body = await self._call_core(STATUS, b"")
        if code:
            raise CheckFailed(WIRE_ERRORS[ErrorCode(code)].text)
        return rpc.StatusResponse.FromString(body)

    async def _alarms(self) -> list[str]:
        """Return the names of the active alarms in the response of `Status`."""
        return [name for error in (await self.status()).errors for name in _ALARM.findall(error)]

    # --- checks -----------------------------------------------------------------------------------

    async def _check_alive(self) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(self.read(serializable=True, passes=ErrorCode.UNHEALTHY), LIVENESS_S)

    async def _check_data_corruption(self) -> None:
        if "CORRUPT" in await self._alarms():
            raise CheckFailed("alarm activated: CORRUPT")

    async def _check_non_learner(self) -> None:
        if (await self.status()).isLearner:
            raise CheckFailed("this member is a learner")
        if self._is_joining():
            raise CheckFailed("this member does not vote yet, has an unverified copy, or has an older directory")

    async def run_checks(self, page: str, names: Iterable[str]) -> dict[str, str]:
        """Run checks of a page; return for each name why it failed, or an empty string."""
        results: dict[str, str] = {}
        for name in names:
            try:
                await self.checks[page][name]()
                results[name] = ""
            except CheckFailed as failed:
                results[name] = str(failed)
            passed = not results[name]
            self._checked[page, name] = passed
            self._check_counts[page, name, passed] = self._check_counts.get((page, name, passed), 0) + 1
        return results

    async def health(self, *, serializable: bool, excluded: Iterable[str]) -> Health:
        health = Health(healthy=True)
        check = self._check_health(serializable=serializable, excluded=frozenset(excluded))
        with suppress(TimeoutError):  # a serializable check is a liveness probe
            health = await asyncio.wait_for(check, LIVENESS_S if serializable else None)
        self._health[health.healthy] += 1
        return health

    async def _check_health(self, *, serializable: bool, excluded: frozenset[str]) -> Health:
        try:
            for alarm in await self._alarms():
                if alarm not in excluded:
                    named = alarm if alarm in _NAMED_ALARMS else "UNKNOWN"
                    return Health(healthy=False, reason=f"ALARM {named}")
            if not serializable and not self._has_leader():
                return Health(healthy=False, reason="RAFT NO LEADER")
            await self.read(serializable=serializable)
        except CheckFailed as failed:
            if serializable and str(failed) == _NO_STORE:
                return Health(healthy=True)
            return Health(healthy=False, reason=f"RANGE ERROR:{failed}")
        # Not for a serializable check, which is a liveness probe. After the read, which waits for a current table.
        if not serializable and self._is_joining():
            return Health(healthy=False, reason="RAFT NO VOTER YET")
        return Health(healthy=True)

    def samples(self) -> Iterator[Sample]:
        yield "etcd_server_health_success", {}, self._health[True]
        yield "etcd_server_health_failures", {}, self._health[False]
        for (page, name), passed in self._checked.items():
            yield "etcd_server_healthcheck", {"type": page, "name": name}, float(passed)
        for (page, name, passed), count in self._check_counts.items():
            status = "success" if passed else "error"
            yield "etcd_server_healthchecks_total", {"type": page, "name": name, "status": status}, count


def probe_response(page: str, results: dict[str, str], *, verbose: bool) -> tuple[int, str]:
    """Return status and text of `/livez` or `/readyz` for the results of `run_checks`, as Kubernetes formats them."""
    lines = [f"[-]{name} failed: {reason}" if reason else f"[+]{name} ok" for name, reason in results.items()]
    if any(results.values()):
        return 503, "\n".join([*lines, f"{page} check failed"]) + "\n"
    if verbose:
        return 200, "\n".join([*lines, "ok"]) + "\n"
    return 200, "ok\n"

"""The data of the HTTP pages: health checks, versions and metrics of this node.

Health checks are calls to the core like those of clients, with the same time limits.
"""

import asyncio
import contextlib
import platform
import re
import resource
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple, Protocol

from actors.gateway.auth.credentials_from_headers import NODE_CREDENTIALS
from actors.gateway.core_interface import Core
from actors.gateway.gateway_loop import GatewayLoop
from actors.gateway.grpc import method_counters
from actors.gateway.grpc.grpc_connection import GrpcServerState
from actors.gateway.http.metrics_page import MetricsPage, Sample
from actors.gateway.open_calls import Body, join_body
from actors.gateway.rpc_table import INTERNAL_METHOD_NUMBER, METHODS, Method
from actors.gateway.services.cluster_service import MembershipCalls
from config.feature_gates import FEATURE_GATES
from protocol.errors import WIRE_ERRORS, ErrorCode
from protocol.messages.actor_lifecycle import MetricsReported
from protocol.messages.membership import MemberView
from protocol.node_identity import NodeIdentity
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import NO_MEMBER, MemberId, Millis

_RANGE: Final = METHODS[b"/etcdserverpb.KV/Range"]._replace(number=INTERNAL_METHOD_NUMBER)
_STATUS: Final = METHODS[b"/etcdserverpb.Maintenance/Status"]
_ALARM: Final = re.compile(r"alarm:\s*(\S+)")
_NAMED_ALARMS: Final = ("NOSPACE", "CORRUPT")
"""The alarms that `/health` reports by name, as in etcd; it reports others as UNKNOWN."""
REPORTS_S_MAX: Final = 1.0
"""A scrape waits this long for the metrics of an actor that is busy or has ended."""


class NodeCore(Core, Protocol):
    """The part of `GatewayCore` that the pages use, besides that of the loop."""

    leader: MemberId
    members: MembershipCalls
    leader_since: Millis
    """When the leader became known."""


class CheckFailed(Exception):
    """A health check has failed; the text is etcd's."""


class Health(NamedTuple):
    """The result of `/health`; `reason` is empty if the node is healthy."""

    healthy: bool
    reason: str = ""


Check = Callable[[], Awaitable[None]]


class NodeView:
    """The data of one node for its HTTP pages."""

    def __init__(
        self, loop: GatewayLoop, core: NodeCore, identity: NodeIdentity, page: MetricsPage, versions: tuple[str, str]
    ) -> None:
        """`versions` are those of the server and of the storage format."""
        self._loop = loop
        self._core = core
        self.identity = identity
        self._page = page
        self.server_version, self.storage_version = versions
        self._scrapes = 0
        self._metrics_requests = 0
        self._missing_reports: set[str] = set()
        """The actors that have not answered the newest request for metrics."""
        self._all_reported = asyncio.Event()
        self._health = {True: 0, False: 0}
        self._checked: dict[tuple[str, str], bool] = {}
        self._check_counts: dict[tuple[str, str, bool], int] = {}
        self.checks: Final[dict[str, dict[str, Check]]] = {
            "livez": {"serializable_read": self._check_serializable_read},
            "readyz": {
                "data_corruption": self._check_data_corruption,
                "linearizable_read": self._check_linearizable_read,
                "non_learner": self._check_non_learner,
                "serializable_read": self._check_serializable_read,
            },
        }
        """The checks of each page, by name."""

    def members(self) -> tuple[Sequence[MemberView], MemberId]:
        """Return the member table and the leader, as this member knows them."""
        return self._core.members.views, self._core.leader

    @property
    def leadership_ms(self) -> int:
        """For how long the leader has been known."""
        return self._loop.now_ms() - self._core.leader_since

    def measured(self) -> MetricsPage:
        """Return the page with the newest metrics of the gateway."""
        self._core.measure()
        return self._page

    @property
    def cluster_version(self) -> str:
        """The version that the whole cluster serves, if there is a leader."""
        if self._core.leader == NO_MEMBER:
            return "not_decided"
        return self.server_version.rpartition(".")[0] + ".0"

    # --- calls to the core ------------------------------------------------------------------------

    async def _call_core(self, method: Method, body: bytes) -> tuple[int, bytes]:
        """Return the core's response to a request."""
        answered: asyncio.Future[tuple[int, bytes]] = self._loop.loop.create_future()

        def on_answer(code: int, answer: Body) -> None:
            if not answered.done():
                answered.set_result((code, join_body(answer)))

        call_id = self._loop.submit(method, body, None, on_answer, NODE_CREDENTIALS)
        try:
            return await answered
        finally:
            self._loop.cancel(call_id)

    async def _range(self, *, serializable: bool) -> None:
        request = rpc.RangeRequest(key=b"health", limit=1, keys_only=True, serializable=serializable)
        code, _ = await self._call_core(_RANGE, request.SerializeToString())
        # With authentication the node itself has no permissions. As in etcd, a refused read is enough for a check.
        if code not in (ErrorCode.OK, ErrorCode.AUTH_OLD_REVISION):
            raise CheckFailed(WIRE_ERRORS[ErrorCode(code)].text)

    async def _status(self) -> rpc.StatusResponse:
        code, body = await self._call_core(_STATUS, b"")
        if code:
            raise CheckFailed(WIRE_ERRORS[ErrorCode(code)].text)
        return rpc.StatusResponse.FromString(body)

    async def _alarms(self) -> list[str]:
        """Return the names of the active alarms in the response of `Status`."""
        return [name for error in (await self._status()).errors for name in _ALARM.findall(error)]

    # --- checks -----------------------------------------------------------------------------------

    async def _check_serializable_read(self) -> None:
        await self._range(serializable=True)

    async def _check_linearizable_read(self) -> None:
        await self._range(serializable=False)

    async def _check_data_corruption(self) -> None:
        if "CORRUPT" in await self._alarms():
            raise CheckFailed("alarm activated: CORRUPT")

    async def _check_non_learner(self) -> None:
        if (await self._status()).isLearner:
            raise CheckFailed("this member is a learner")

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
        """Return the result of `/health`."""
        health = await self._check_health(serializable=serializable, excluded=frozenset(excluded))
        self._health[health.healthy] += 1
        return health

    async def _check_health(self, *, serializable: bool, excluded: frozenset[str]) -> Health:
        try:
            for alarm in await self._alarms():
                if alarm not in excluded:
                    named = alarm if alarm in _NAMED_ALARMS else "UNKNOWN"
                    return Health(healthy=False, reason=f"ALARM {named}")
            if not serializable and self._core.leader == NO_MEMBER:
                return Health(healthy=False, reason="RAFT NO LEADER")
            await self._range(serializable=serializable)
        except CheckFailed as failed:
            return Health(healthy=False, reason=f"RANGE ERROR:{failed}")
        return Health(healthy=True)

    async def variables(self) -> dict[str, object]:
        """Return the content of `/debug/vars`: etcd's variables, where actd has an equivalent."""
        raft: dict[str, object] | None = None
        with contextlib.suppress(CheckFailed):  # no status before the store is open
            status = await self._status()
            raft = {
                "id": f"{self.identity.member:x}",
                "term": status.raftTerm,
                "commit": status.raftIndex,
                "lead": f"{status.leader:x}",
                "raftState": "StateLeader" if status.leader == self.identity.member else "StateFollower",
                "applied": status.raftAppliedIndex,
            }
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        return {"cmdline": sys.argv, "file_descriptor_limit": limit, "raft.status": raft}

    # --- metrics ----------------------------------------------------------------------------------

    def samples(self) -> Iterator[Sample]:
        """Yield the metrics of the node and its health checks."""
        yield "etcd_server_id", {"server_id": f"{self.identity.member:x}"}, 1
        yield "etcd_server_version", {"server_version": self.server_version}, 1
        if self._core.leader != NO_MEMBER:
            yield "etcd_cluster_version", {"cluster_version": self.cluster_version.rpartition(".")[0]}, 1
        yield "etcd_server_go_version", {"server_go_version": f"none (Python {platform.python_version()})"}, 1
        for name, gate in FEATURE_GATES.items():
            yield "etcd_server_feature_enabled", {"name": name, "stage": gate.stage}, float(gate.is_enabled)
        yield "promhttp_metric_handler_requests_total", {"code": "200"}, self._scrapes
        yield "promhttp_metric_handler_requests_in_flight", {}, 1
        yield "etcd_server_health_success", {}, self._health[True]
        yield "etcd_server_health_failures", {}, self._health[False]
        for (page, name), passed in self._checked.items():
            yield "etcd_server_healthcheck", {"type": page, "name": name}, float(passed)
        for (page, name, passed), count in self._check_counts.items():
            status = "success" if passed else "error"
            yield "etcd_server_healthchecks_total", {"type": page, "name": name, "status": status}, count

    def on_metrics(self, report: MetricsReported) -> None:
        """Receive the metrics of another actor."""
        self._page.report(report)
        if report.request == self._metrics_requests:
            self._missing_reports.discard(report.actor)
            if not self._missing_reports:
                self._all_reported.set()

    async def _update_metrics(self) -> None:
        """Get the current metrics of the other actors. After `REPORTS_S_MAX`, use their last ones."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(REPORTS_S_MAX):
                with contextlib.suppress(CheckFailed):
                    # A put can be answered before it is applied. A read waits until it is, and so it is counted.
                    await self._range(serializable=True)
                self._metrics_requests += 1
                self._all_reported.clear()
                self._missing_reports = set(self._loop.request_metrics(self._metrics_requests))
                if self._missing_reports:
                    await self._all_reported.wait()

    async def metrics(self) -> bytes:
        """Return the metrics page."""
        from actors.gateway.http.process_metrics import node_pids, read_processes

        await self._update_metrics()
        self._core.measure()
        processes = await self._loop.loop.run_in_executor(None, lambda: read_processes(node_pids()))
        page = self._page.render(processes)
        self._scrapes += 1
        return page


def grpc_samples(shared: GrpcServerState) -> Iterator[Sample]:
    """Yield the metrics of the gRPC port."""
    yield "etcd_network_client_grpc_received_bytes_total", {}, shared.received_bytes
    yield "etcd_network_client_grpc_sent_bytes_total", {}, shared.sent_bytes
    yield from shared.client_version_counts.samples()
    yield from method_counters.samples(shared.methods)

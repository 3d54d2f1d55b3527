"""What the HTTP pages show of this node: its versions, `/debug/vars`, and the metrics that a scrape collects.

CPU, memory and file descriptors are those of supervisor and actors together, from /proc. Reading them is slow because
the kernel walks page tables, so another thread does it.
"""

import asyncio
import contextlib
import os
import platform
import resource
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final, Protocol

from actors.gateway.apis.pages.health import CheckFailed, HealthChecks
from actors.gateway.apis.pages.metrics import MetricsPage, parse_key
from actors.gateway.apis.pages.symptoms import RecentPast
from actors.gateway.apis.rpc import GrpcServerState
from actors.gateway.core.dispatcher import CoreInterface
from actors.runtime.actor import Sample
from config.feature_gates import FEATURE_GATES, LOCAL_ADDRESS_GATE
from protocol.documents import gauges
from protocol.documents.rpc import encode
from protocol.documents.status import Build, EtcdStatus, MemberStatus
from protocol.messages.lifecycle import MetricsReported
from protocol.messages.membership import MemberView
from protocol.node import NodeIdentity
from protocol.release import commit
from protocol.types import NO_MEMBER, MemberId, Millis
from protocol.versions import ETCD_VERSION, NEWEST, RELEASE, version_text
from storage.engine.engine import SLICE_S

_TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")

REPORTS_S_MAX: Final = 1.0
"""A scrape waits this long for the metrics of an actor that is busy or has ended."""


def node_pids() -> list[int]:
    """Return the pids of the supervisor and its children, or only our own if there is no supervisor."""
    supervisor = os.getppid()
    try:
        children = Path(f"/proc/{supervisor}/task/{supervisor}/children").read_text().split()
    except OSError:
        return [os.getpid()]
    pids = [int(child) for child in children]
    return [supervisor, *pids] if os.getpid() in pids else [os.getpid()]


def _shared_bytes(pid: int) -> int:
    """Return the memory of a process, with shared pages divided among the processes that use them."""
    for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines():
        if line.startswith("Pss:"):
            return int(line.split()[1]) * 1024
    return 0


_BUILD: Final = Build(release=RELEASE, commit=commit(), newest_version=version_text(NEWEST))
"""Read at the start, because a checkout can change while its node runs."""


class _CpuTicks:
    """Keeps the highest CPU time: the time of a process that ends during a scrape is briefly missing from the sum."""

    def __init__(self) -> None:
        self._most = 0

    def at_least(self, ticks: int) -> int:
        """Return the maximum of `ticks` and all earlier values."""
        self._most = max(self._most, ticks)
        return self._most


_CPU: Final = _CpuTicks()
_BOOTED_S: Final = int(time.time() - time.clock_gettime(time.CLOCK_BOOTTIME))
"""Not from /proc/stat, which systemd's `ProcSubset=pid` hides."""


def read_processes(pids: list[int]) -> list[tuple[str, dict[str, str], float]]:
    """Return name, labels and value of each metric; the first pid is the parent of the others."""
    cpu_ticks = resident = virtual = descriptors = 0
    started_ticks = 0
    for position, pid in enumerate(pids):
        try:
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            cpu_ticks += int(fields[11]) + int(fields[12])
            if position == 0:
                # Includes the CPU time of ended children; without it the sum would decrease when one ends.
                cpu_ticks += int(fields[13]) + int(fields[14])
            virtual += int(fields[20])
            started_ticks = started_ticks or int(fields[19])
            resident += _shared_bytes(pid)
            descriptors += sum(1 for _ in Path(f"/proc/{pid}/fd").iterdir())
        except OSError, IndexError, ValueError:
            continue
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    metrics = {
        "process_cpu_seconds_total": _CPU.at_least(cpu_ticks) / _TICKS_PER_S,
        "process_resident_memory_bytes": resident,
        "process_virtual_memory_bytes": virtual,
        "process_start_time_seconds": _BOOTED_S + started_ticks / _TICKS_PER_S,
        "process_open_fds": descriptors,
        "process_max_fds": limit,
        "os_fd_used": descriptors,
        "os_fd_limit": limit,
    }
    return [(name, {}, float(value)) for name, value in metrics.items()]


class NodeCore(CoreInterface, Protocol):
    """The part of `Gateway` that the pages use, besides that of the loop."""

    leader: MemberId
    members: tuple[MemberView, ...]
    is_joining: bool
    leader_since: Millis
    """When the leader became known."""


class NodeView:
    """The data of one node for its HTTP pages."""

    def __init__(self, shared: GrpcServerState, core: NodeCore, identity: NodeIdentity) -> None:
        self.identity = identity
        self._shared = shared
        self._core = core
        self._page = MetricsPage(core.metrics, self._samples)
        self.has_peer_source_address = False
        self.request_metrics: Callable[[int], frozenset[str]] = lambda _number: frozenset()
        """Asks the node's other actors, if there are any, and returns their names; `on_metrics` gets the answers."""
        self.read_setup: Callable[[MemberStatus], None] = lambda _status: None
        """Sets further fields; another thread calls it."""
        self._recent_past = RecentPast()
        self._scrapes = 0
        self._metrics_requests = 0
        self._missing_reports: set[str] = set()
        """The actors that have not answered the newest request for metrics."""
        self._all_reported = asyncio.Event()
        self.health_checks = HealthChecks(shared.dispatcher, lambda: core.leader != NO_MEMBER, lambda: core.is_joining)

    def members(self) -> tuple[Sequence[MemberView], MemberId]:
        return self._core.members, self._core.leader

    @property
    def leadership_ms(self) -> int:
        """For how long the leader has been known."""
        return self._shared.dispatcher.now_ms() - self._core.leader_since

    def measured(self) -> MetricsPage:
        self._core.measure()
        return self._page

    @property
    def cluster_version(self) -> str:
        """The version that the whole cluster serves, if there is a leader."""
        if self._core.leader == NO_MEMBER:
            return "not_decided"
        return ETCD_VERSION.rpartition(".")[0] + ".0"

    async def variables(self) -> dict[str, object]:
        """Return the content of `/debug/vars`: etcd's variables, where actd has an equivalent."""
        raft: dict[str, object] | None = None
        with contextlib.suppress(CheckFailed):  # no status before the store is open
            status = await self.health_checks.status()
            raft = {
                "id": f"{self.identity.member:x}",
                "term": status.raftTerm,
                "commit": status.raftIndex,
                "lead": f"{status.leader:x}",
                "raftState": "StateLeader" if status.leader == self.identity.member else "StateFollower",
                "applied": status.raftAppliedIndex,
            }
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        # Without the arguments: the page needs no login, and flags such as --discovery-password are secret.
        return {"cmdline": sys.argv[:1], "file_descriptor_limit": limit, "raft.status": raft}

    # --- metrics ----------------------------------------------------------------------------------

    def _identity_samples(self) -> Iterator[gauges.Sample]:
        yield "etcd_server_id", {"server_id": f"{self.identity.member:x}"}, 1
        yield "etcd_server_version", {"server_version": ETCD_VERSION}, 1
        if self._core.leader != NO_MEMBER:
            yield "etcd_cluster_version", {"cluster_version": self.cluster_version.rpartition(".")[0]}, 1

    def _samples(self) -> Iterator[Sample]:
        yield from self._identity_samples()
        yield "etcd_server_go_version", {"server_go_version": f"none (Python {platform.python_version()})"}, 1
        for name, gate in FEATURE_GATES.items():
            yield "etcd_server_feature_enabled", {"name": name, "stage": gate.stage}, float(gate.is_enabled)
        labels = {"name": LOCAL_ADDRESS_GATE, "stage": "ALPHA"}
        yield "etcd_server_feature_enabled", labels, float(self.has_peer_source_address)
        yield "promhttp_metric_handler_requests_total", {"code": "200"}, self._scrapes
        yield "promhttp_metric_handler_requests_in_flight", {}, 1
        yield from self.health_checks.samples()
        yield from self._shared.samples()

    def on_metrics(self, report: MetricsReported) -> None:
        self._page.report(report)
        self._recent_past.note(report, self._shared.dispatcher.now_ms())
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
                    await self.health_checks.read(serializable=True)
                self._metrics_requests += 1
                self._all_reported.clear()
                self._missing_reports = set(self.request_metrics(self._metrics_requests))
                if self._missing_reports:
                    await self._all_reported.wait()

    async def _collect(self) -> tuple[MemberStatus, list[gauges.Sample]]:
        """Return the status without etcd's part, and the metrics of the processes."""
        await self._update_metrics()
        status = self.measured().status()
        status.build, status.time = _BUILD, time.time()
        self._recent_past.measure(status, self._shared.dispatcher.now_ms())
        await asyncio.to_thread(self.read_setup, status)
        return status, await asyncio.to_thread(lambda: read_processes(node_pids()))

    async def status(self) -> bytes:
        """Return the response of `actd.Member.Status`."""
        status, processes = await self._collect()
        reported = [(*parse_key(key), value) for key, value in self._page.gauges().items()]
        of_etcd = gauges.from_gauges(EtcdStatus, [*reported, *processes, *self._identity_samples()])
        return encode(status.model_copy(update=dict(of_etcd)))

    async def metrics(self) -> bytes:
        status, processes = await self._collect()
        pieces = []  # in slices, because a thread would keep the interpreter lock for 5 ms
        slice_ends = time.monotonic() + SLICE_S
        for piece in self._page.render([*processes, *gauges.to_gauges(status, without=EtcdStatus.model_fields)]):
            pieces.append(piece)
            if time.monotonic() > slice_ends:
                await asyncio.sleep(0)
                slice_ends = time.monotonic() + SLICE_S
        self._scrapes += 1
        return b"".join(pieces)

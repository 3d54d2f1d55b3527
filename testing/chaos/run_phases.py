"""Run one chaos test: start a cluster and clients, inject the planned faults, heal, and check the history.

Safety is checked from the history alone. Liveness deadlines use a clock that excludes pauses of the host.
Invariant: no process that a run starts outlives the run.
"""

import contextlib
import heapq
import random
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.clients.all_keys_watcher import FeedWatcher
from testing.chaos.clients.recording import ChaosClient, repeat
from testing.chaos.clients.transports import GrpcTransport, Transport, ZmqTransport, call_once
from testing.chaos.cluster.host_pauses import HostPauseMonitor
from testing.chaos.cluster.target import ActdTarget, make_target, small_disks
from testing.chaos.faults.interface import Fault, start_stopped_nodes
from testing.chaos.faults.machine import ClockJump
from testing.chaos.faults.table import FAULTS
from testing.chaos.scenarios import PlannedFault, Settings, plan_faults
from testing.chaos.verdict.call_records import History, now_us
from testing.chaos.verdict.node_log_checks import broken_invariants, ended_processes
from testing.chaos.verdict.store_hashes import state_hashes, store_hashes
from testing.chaos.verdict.verdict import Event, RunVerdict, check_history, check_unrecorded
from testing.chaos.workloads.interface import Workload
from testing.chaos.workloads.leases import record_clock_jump
from testing.chaos.workloads.table import ACTD_WORKLOADS, UNRECORDED_WORKLOADS, WORKLOADS
from testing.chaos.workloads.unrecorded import NotServed, UnrecordedWorkload
from testing.launcher.cluster import Cluster
from testing.launcher.machine import cluster_slot

HEAL_S: Final = 60.0
"""Time in which a healed cluster must serve on every node and have equal stores."""
COMPACTION_INTERVAL_S: Final = 0.7
REVISIONS_KEPT: Final = 300
GUARD_INTERVAL_S: Final = 0.3
ATTEMPTS_MAX: Final = 30
"""Attempts of a call after the healing."""


def run(
    settings: Settings,
    directory: Path,
    print_line: Callable[[str], None] = lambda _line: None,
    operate: Callable[[Cluster], None] = lambda _target: None,
) -> RunVerdict:
    """Run once in `directory` and return the verdict.

    Args:
        print_line: receives one line of text for each event.
        operate: does something with the cluster under load, before the planned faults.

    Raises:
        ClusterFailed: the cluster did not start.
    """
    scenario = settings.scenario
    with (
        cluster_slot(),
        HostPauseMonitor() as watch,
        contextlib.closing(make_target(settings.target, directory, scenario.nodes, scenario.settings)) as target,
        small_disks(target) if scenario.small_disks else contextlib.nullcontext(),
    ):
        target.cwd = settings.sources
        target.launch_separately()
        target.await_leader()
        phases = _RecordedRun if scenario.is_recorded else _UnrecordedRun
        verdict = phases(settings, target, watch, print_line).run(operate)
        verdict.logs = target.logs()
    verdict.safety += broken_invariants(verdict.logs)
    verdict.host_pauses = list(watch.host_pauses)
    return verdict


class _Run(ABC):
    """The phases that every run on a started cluster has."""

    def __init__(
        self, settings: Settings, target: Cluster, watch: HostPauseMonitor, print_line: Callable[[str], None]
    ) -> None:
        self._settings = settings
        self._target = target
        self._watch = watch
        self._print_line = print_line
        self._history = History()
        self._verdict = RunVerdict(settings, self._history)
        self._stopping = threading.Event()
        self._client_errors: list[str] = []

    @abstractmethod
    def run(self, operate: Callable[[Cluster], None]) -> RunVerdict: ...

    @contextlib.contextmanager
    def _running(self, clients: dict[str, Callable[[], None]]) -> Iterator[None]:
        """Return a context in which each of these functions is repeated on a thread of its own."""

        def run_client(name: str) -> None:
            try:
                while not self._stopping.is_set():
                    clients[name]()
            except Exception as error:  # noqa: BLE001 - any exception makes the run invalid
                self._client_errors.append(f"client {name} crashed: {type(error).__name__}: {error}")

        threads = [threading.Thread(target=run_client, args=(name,)) for name in clients]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            self._stopping.set()
            for thread in threads:
                thread.join()

    # --- faults ------------------------------------------------------------------------------------

    def _inject_faults(self) -> None:
        """Inject the planned faults. Call this on the thread that stays alive: its child processes end with it."""
        settings = self._settings
        planned_faults = plan_faults(settings.scenario, self._target.kind, settings.seed, settings.seconds)
        due: list[tuple[float, int, PlannedFault, Fault | None]] = []
        for number, planned_fault in enumerate(planned_faults):
            heapq.heappush(due, (planned_fault.begins_s, number, planned_fault, None))
        began = time.monotonic()
        while due:
            at, number, planned_fault, fault = heapq.heappop(due)
            self._stopping.wait(max(0.0, began + at - time.monotonic()))
            if fault is None:
                if self._stopping.is_set() or (self._verdict.faults and time.monotonic() > began + settings.seconds):
                    continue  # the run has failed, or earlier faults took longer than planned
                fault = FAULTS[planned_fault.fault]()
                began_us = now_us()
                text = fault.begin(self._target, random.Random(planned_fault.seed))
                if isinstance(fault, ClockJump):
                    record_clock_jump(self._history, fault.lease_time_lost_ms, began_us)
                self._event(text, "begin", planned_fault.fault)
                self._verdict.faults[planned_fault.fault] += 1
                heapq.heappush(due, (planned_fault.ends_s, number, planned_fault, fault))
            else:
                fault.end(self._target)
                self._event(planned_fault.fault, "end", planned_fault.fault)
        self._stopping.wait(max(0.0, began + settings.seconds - time.monotonic()))

    def _event(self, text: str, kind: str, fault: str = "") -> None:
        at_us = time.monotonic_ns() // 1000 - self._history.began_us
        self._verdict.events.append(Event(at_us, text, kind, fault))
        mark = {"begin": "+", "end": "-"}.get(kind, " ")
        self._print_line(f"{at_us / 1e6:8.1f} s {mark} {text}")

    def _note(self, text: str) -> None:
        self._event(text, "note")

    # --- afterwards --------------------------------------------------------------------------------

    def _heal(self, clients: int) -> None:
        """End every fault; wait until each node serves a linearizable read and each client gets an answer."""
        self._note("healing")
        target = self._target
        target.network.heal()
        if isinstance(target, ActdTarget):
            for switches in target.switches.values():
                switches.clear()
        until = self._watch.running_s() + HEAL_S
        first = len(self._history.records)
        waiting = set(target.names)
        while waiting and self._watch.running_s() < until:
            start_stopped_nodes(target, target.names)
            waiting = {
                name
                for name in waiting
                if call_once(target.client_address(name), rpc.RangeRequest(key=b"ready")) is None
            }
        if waiting:
            self._verdict.liveness.append(f"{sorted(waiting)} did not serve {HEAL_S:.0f} s after everything was healed")
            return
        silent = {f"c{index}" for index in range(clients)}
        while silent and self._watch.running_s() < until:
            silent -= {record.client for record in self._history.records[first:] if record.ok}
            self._stopping.wait(0.1)
        if silent:
            self._verdict.liveness.append(f"{sorted(silent)} got no answer {HEAL_S:.0f} s after everything was healed")
            return
        self._note("every node serves, every client gets answers" if clients else "every node serves")

    def _compare_stores(self) -> None:
        """Check that all members have the same store at one revision, history included."""
        target = self._target
        client = ChaosClient(
            -2, 0, GrpcTransport([target.client_address(target.names[0])]), self._history, threading.Event()
        )
        with contextlib.closing(client):
            mark = repeat(lambda: client.record("end", rpc.PutRequest(key=b"end", value=b"end")), ATTEMPTS_MAX)
        if not mark.ok:
            self._verdict.liveness.append(f"the last write failed: {mark.error}")
            return
        hashes = store_hashes(target, mark.revision, self._watch.running_s, HEAL_S)
        if None in hashes.values() or len({found[1] for found in hashes.values() if found is not None}) > 1:
            self._verdict.liveness.append(f"stores are at different compactions after {HEAL_S:.0f} s: {hashes}")
        elif len(set(hashes.values())) > 1:
            self._verdict.safety.append(f"stores differ at revision {mark.revision}: {hashes}")


class _RecordedRun(_Run):
    """A run whose calls are in a history, which is checked at the end."""

    def __init__(
        self, settings: Settings, target: Cluster, watch: HostPauseMonitor, print_line: Callable[[str], None]
    ) -> None:
        super().__init__(settings, target, watch, print_line)
        self._workloads: list[Workload] = [
            WORKLOADS[name]()
            for name in settings.scenario.workloads
            if target.kind == "actd" or name not in ACTD_WORKLOADS
        ]
        endpoints = [target.client_address(name) for name in target.names]
        self._feed = FeedWatcher(endpoints, lambda: self._history.newest_revision)

    def run(self, operate: Callable[[Cluster], None]) -> RunVerdict:
        """Run the load with faults, compare the stores, and check the history."""
        with self._clients() as clients:
            self._feed.start()
            try:
                self._load(clients, operate)
                self._compare_stores()
                self._await_feed()
            finally:
                self._verdict.feed = self._feed.stop()
        self._check_history()
        return self._verdict

    def _load(self, clients: list[ChaosClient], operate: Callable[[Cluster], None]) -> None:
        """Run the clients until the faults are over and the cluster is healed; then read the final state."""
        for workload in self._workloads:
            workload.prepare(clients[0])
        steps: dict[str, Callable[[], None]] = {client.name: partial(self._step, client) for client in clients}
        with self._running(steps | ({"compaction": self._compact} if self._settings.scenario.has_compaction else {})):
            operate(self._target)
            self._inject_faults()
            self._heal(len(clients))
        for workload in self._workloads:
            workload.conclude(clients[0])

    def _await_feed(self) -> None:
        """Wait until the watcher of all keys has received every acknowledged revision."""
        until = self._watch.running_s() + HEAL_S
        while not self._feed.caught_up():
            if self._watch.running_s() > until:
                self._verdict.liveness.append(f"a watcher of all keys missed revisions after {HEAL_S:.0f} s")
                return
            time.sleep(0.05)

    def _check_history(self) -> None:
        self._note("checking the history")
        verdict = self._verdict
        verdict.feed_status = self._feed.text()
        verdict.safety += self._feed.log.faults
        check_history(verdict, self._workloads)
        verdict.safety += self._client_errors

    # --- clients -----------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _clients(self) -> Iterator[list[ChaosClient]]:
        """Yield the clients; they use all transports, and each starts at a different node."""
        settings = self._settings
        transports = ("grpc", "zmq") if self._target.kind == "actd" else ("grpc",)
        main = settings.transport or transports[0]
        pause_s = settings.clients / settings.calls_per_s if settings.calls_per_s else 0.0
        with contextlib.ExitStack() as stack:
            clients = []
            for index in range(settings.clients):
                if settings.transport:
                    other = next((transport for transport in transports if transport != main), main)
                    name = other if index == settings.clients - 1 else main
                else:
                    name = transports[index % len(transports)]
                transport = self._transport(name, index)
                endpoints = self._endpoints(index)
                client = ChaosClient(index, settings.seed, transport, self._history, self._stopping, pause_s, endpoints)
                stack.callback(client.close)
                clients.append(client)
            yield clients

    def _transport(self, name: str, index: int) -> Transport:
        if name == "zmq":
            return ZmqTransport([self._target.zmq(node) for node in self._nodes_from(index)])
        return GrpcTransport(self._endpoints(index))

    def _endpoints(self, index: int) -> list[str]:
        return [self._target.client_address(node) for node in self._nodes_from(index)]

    def _nodes_from(self, index: int) -> list[str]:
        names = self._target.names
        return [names[(index + step) % len(names)] for step in range(len(names))]

    def _step(self, client: ChaosClient) -> None:
        client.rng.choice(self._workloads).step(client)

    def _compact(self) -> None:
        """Compact repeatedly to `REVISIONS_KEPT` revisions behind the newest one."""
        transport = GrpcTransport([self._target.client_address(name) for name in self._target.names])
        client = ChaosClient(-1, self._settings.seed, transport, self._history, self._stopping)
        while not self._stopping.wait(COMPACTION_INTERVAL_S):
            revision = self._feed.compactable(self._history.newest_revision - REVISIONS_KEPT)
            if revision > 0:
                client.record("compaction", rpc.CompactionRequest(revision=revision))
        client.close()


class _UnrecordedRun(_Run):
    """A run of a workload that checks its responses itself. It ends at the first failure, while the cause is recent.

    Its faults kill whole nodes, so a supervisor logs the end of an actor only if the actor has failed.
    """

    def run(self, operate: Callable[[Cluster], None]) -> RunVerdict:
        """Run the load with faults, and compare the stores before and after a restart of all nodes."""
        verdict, (name,) = self._verdict, self._settings.scenario.workloads
        workload = UNRECORDED_WORKLOADS[name](self._target, self._settings.seed, self._stopping, self._watch.running_s)
        with workload.resources:
            try:
                workload.prepare()
                clients = {f"c{index}": client for index, client in enumerate(workload.clients())}
                with self._running(clients | {"guard": partial(self._guard, workload)}):
                    operate(self._target)
                    self._inject_faults()
                if not self._failures(workload):
                    workload.conclude()
            except NotServed as error:
                verdict.liveness.append(str(error))
        if verdict.ok and not self._failures(workload):
            self._compare_whole_states()
            self._note("restarting all nodes")
            for node in self._target.names:
                self._target.kill_node(node)
            self._compare_whole_states()
        if failures := self._failures(workload):
            verdict.safety += [*failures, *workload.latest_requests()]
        verdict.answers, verdict.measurements = workload.answers, workload.measurements
        check_unrecorded(verdict)
        return verdict

    def _failures(self, workload: UnrecordedWorkload) -> list[str]:
        return [*ended_processes(self._target), *workload.failures, *self._client_errors]

    def _guard(self, workload: UnrecordedWorkload) -> None:
        if not self._stopping.wait(GUARD_INTERVAL_S) and self._failures(workload):
            self._stopping.set()

    def _compare_whole_states(self) -> None:
        self._heal(clients=0)
        self._compare_stores()
        hashes = state_hashes(self._target, self._watch.running_s, HEAL_S if self._verdict.ok else 0)
        if None in hashes.values() or len(set(hashes.values())) > 1:
            self._verdict.safety.append(f"leases, users, roles or alarms differ: {hashes}")

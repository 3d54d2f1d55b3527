"""Run one seed under overload: 1 to 10 times the capacity, beside compactions, a watcher and a joining member.

It needs the limits of `testing.small_limits`: what fails under overload are limits of megabytes for each turn, and a
run with the real ones would move gigabytes. The store is slow instead, so the capacity is some hundred calls a second.
"""

import math
import random
from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from protocol.commands import BATCH_BYTES_MAX
from protocol.errors import ErrorCode
from protocol.node import InitialMember
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import NO_MEMBER
from testing.simulator.clients.kv_workload import PREFIX, PREFIX_END, Request
from testing.simulator.clients.load import (
    CONNECTIONS,
    DEADLINE_MS,
    NUMBER_BYTES,
    Callers,
    Load,
    costly_txn,
    large_put,
    slow_txn,
    small_put,
)
from testing.simulator.clients.membership_administrator import machine_peer_urls, make_request
from testing.simulator.clients.streams import StreamActorFactory, StreamClients
from testing.simulator.clients.watches import WatchClient
from testing.simulator.cluster.actor_process import Process
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.settings import plain_config
from testing.simulator.cluster.world import World
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.runs.options import Options
from testing.simulator.runs.phases import LIVE_WITHIN_TIMEOUTS, choose_faults, converge, repair, time_limit_us
from testing.simulator.runs.report import Report, Stage, new_report, reporting
from testing.simulator.runs.status_lines import Show

LOADS: Final = (1, 2, 5, 10)
"""The schedule: the offered load of each stage, in multiples of the capacity."""
STAGE_US: Final = 3_000_000
STORE_FACTOR: Final = 200
"""A large put then takes 7 ms, and the batches that a gateway has in flight take a tenth of the clients' deadline."""
JOINER_STORE_FACTOR: Final = STORE_FACTOR // 4
"""A member that applies entries no faster than a busy leader could never catch up."""
TRANSFER_FACTOR: Final = 200
"""A byte of a snapshot stands for so many, so that the log is cut several times during the transfer."""
COMPACTION_INTERVAL_US: Final = 1_000_000
OPERATOR: Final = CONNECTIONS
OPERATOR_TIMEOUT_MS: Final = 5000
MODEST_PAUSE_US: Final = 500_000
MODEST_KEY: Final = PREFIX + b"modest"
MODEST_TTL_S: Final = 3
HOPELESS_FACTOR: Final = 1.5
"""The others do not wait for a member that is so much slower, so it has no modest client, and falls behind."""
SAMPLE_US: Final = 50_000
GOODPUT_MIN: Final = 0.5
"""The share of the capacity below which the goodput has collapsed."""
APPLIER_S_MAX: Final = 1.0
BACKLOG_S_MAX: Final = 4.0
"""The age of the oldest work that is not done at the end of the load."""


class Workload(NamedTuple):
    """One kind of writes."""

    write: Callable[[random.Random, bytes], Request]
    saturating_calls: int
    """The capacity is the goodput of so many calls at a time, beside the compactions and the watcher."""
    is_spread: bool = False
    """The writes come through all of three members, instead of one member of one or three."""
    follower_factor: float = 1
    """The store of one follower of three members takes so many times as long."""
    store_factor: int = STORE_FACTOR


WORKLOADS: Final = {
    "large puts": Workload(large_put, 32),
    "large puts through all members": Workload(large_put, 32, is_spread=True),
    "costly txns": Workload(costly_txn, 8),
    "costly txns through all members": Workload(costly_txn, 8, is_spread=True),
    "small puts": Workload(small_put, 32),
    "costly txns beside a slower follower": Workload(costly_txn, 8, follower_factor=1.25),
    "large puts beside a very slow follower": Workload(large_put, 32, follower_factor=10),
    "slow txns through all members": Workload(slow_txn, 2, is_spread=True, store_factor=700),
}
"""Seeds take these in turn, first with retries and then without."""


class _Watcher(WatchClient):
    """Watches all writes, and reads without delay."""

    read_us_choices = (30,)

    def _draw(self, _start: int) -> rpc.WatchCreateRequest:
        return rpc.WatchCreateRequest(key=PREFIX, range_end=PREFIX_END)

    def _choose_node(self) -> SimNode:
        return self._world.endpoints[0]

    def act(self) -> bool:
        return True

    @property
    def revision(self) -> int:
        """The last revision that it has received."""
        return self._next - 1


class _TimedWorld(World):
    """A world that notes its longest turn."""

    longest_turn_us = 0

    def observe_turn(self, process: Process) -> None:
        super().observe_turn(process)
        if process.name != "snapshot_receiver":
            self.longest_turn_us = max(self.longest_turn_us, process.free_us() - self.now_us)


class _Timeline:
    """When a number that only grows, such as the revision, has reached each value."""

    def __init__(self) -> None:
        self._values: list[int] = []
        self._times_us: list[int] = []

    def note(self, value: int, now_us: int) -> None:
        if not self._values or value > self._values[-1]:
            self._values.append(value)
            self._times_us.append(now_us)

    def age_s(self, done: int, now_us: int) -> float:
        """Return how long ago the number has first exceeded `done`; 0 if it has not."""
        place = bisect_right(self._values, done)
        return (now_us - self._times_us[place]) / 1e6 if place < len(self._values) else 0.0


class Scenario:
    """The clients, the operator who compacts and adds a learner, and the measurements."""

    def __init__(self, world: _TimedWorld, workload: Workload, watchers: StreamClients[_Watcher]) -> None:
        self.world = world
        self.workload = workload
        self.node = world.rng("loaded member").choice(world.nodes)
        self._members = [self.node, *(node for node in world.nodes if node is not self.node)]
        """The voters that can keep up."""
        self.callers = Callers(world, list(self._members) if workload.is_spread else [self.node])
        self._modest_ms = 0.0
        self.load = Load(world, self.callers, workload.write)
        self.is_loaded = True
        world.known_nodes = [self.node]
        watchers.join(world)
        self.watcher = watchers.clients[0]
        self._joiner: SimNode | None = None
        self._joined_us = 0
        self._commits, self._revisions, self._compactions = _Timeline(), _Timeline(), _Timeline()
        self._revision = self._compacted = 0

    def start(self) -> None:
        """Start the members, and wait until the watcher is served."""
        world = self.world
        for node in world.nodes:
            node.cpu.store_factor = self.workload.store_factor
            node.boot()
        self._sample()
        limit_us = time_limit_us(world, LIVE_WITHIN_TIMEOUTS)
        if not world.run_until(limit_us, lambda: self.watcher.settled and world.logs.committed.last > 1):
            raise SimulationFailed("every watcher is served", "the cluster has not started")
        self._compact(0)
        for node in [node for node in self._members[1:] if _core(node).leading is None][:1]:
            node.cpu.store_factor = int(self.workload.store_factor * self.workload.follower_factor)
            if self.workload.follower_factor > HOPELESS_FACTOR:
                self._members.remove(node)
        for number, node in enumerate(self._members, OPERATOR + 1):
            grant = make_request("grant", rpc.LeaseGrantRequest(ID=number, TTL=MODEST_TTL_S))
            self._call_modestly(number, node, grant)

    def _call_modestly(self, number: int, node: SimNode, request: Request) -> None:
        """Renew a lease and put a key with it in turn, so that a lost lease fails a put."""
        world, began_us = self.world, self.world.now_us
        put = make_request("put", rpc.PutRequest(key=MODEST_KEY, lease=number))
        renewal = make_request("keep_alive", rpc.LeaseKeepAliveRequest(ID=number))

        def on_end(code: int) -> None:
            self._modest_ms = max(self._modest_ms, math.inf if code else (world.now_us - began_us) / 1000)
            if self.is_loaded:
                following = renewal if request.method == "put" else put
                world.at(world.now_us + MODEST_PAUSE_US, self._call_modestly, number, node, following)

        self.callers.call(number, request, 2 * DEADLINE_MS, on_end, node)

    @property
    def term(self) -> int:
        return int(_core(self.node).term)

    def measure_capacity(self, calls: int) -> float:
        """Return the goodput of a closed loop, after the first compactions have begun."""
        world = self.world
        self.load.saturate(calls, world.now_us + 2 * STAGE_US)
        world.run_until(world.now_us + STAGE_US)
        capacity = self._run_stage(0).goodput_per_s
        if not capacity:
            raise SimulationFailed("goodput holds", f"{calls} calls at a time get no answer in time")
        return capacity

    def run_stage(self, load: int, capacity: float) -> Stage:
        self.load.offer(load * capacity, self.world.now_us + STAGE_US)
        return self._run_stage(load)

    def _run_stage(self, load: int) -> Stage:
        world, began_us = self.world, self.world.now_us
        world.longest_turn_us, self._modest_ms = 0, 0.0
        world.run_until(began_us + STAGE_US)
        ended = [attempt for attempt in self.load.attempts if attempt.end_us > began_us]
        latencies_us = sorted(attempt.end_us - attempt.begin_us for attempt in ended if attempt.is_good)
        refused = sum(attempt.code == ErrorCode.TOO_MANY_REQUESTS for attempt in ended)
        per_s = 1e6 / STAGE_US
        return Stage(
            load=load,
            goodput_per_s=len(latencies_us) * per_s,
            refused_per_s=refused * per_s,
            late_per_s=(len(ended) - len(latencies_us) - refused) * per_s,
            median_ms=latencies_us[len(latencies_us) // 2] / 1000 if latencies_us else None,
            modest_ms=self._modest_ms,
            longest_turn_ms=world.longest_turn_us / 1000,
            backlogs_s=self.backlogs_s(),
        )

    def check_hopeless_member(self) -> None:
        """Check that a member which is far behind refuses a write at once, instead of leaving its outcome unknown."""
        world, codes = self.world, list[int]()
        for node in [node for node in world.nodes if node not in self._members and node is not self._joiner]:
            put = make_request("put", rpc.PutRequest(key=MODEST_KEY))
            self.callers.call(OPERATOR, put, DEADLINE_MS, codes.append, node)
            world.run_until(world.now_us + SAMPLE_US)
            if codes != [ErrorCode.UNHEALTHY]:
                raise SimulationFailed("a slow member refuses", f"{node.name} has answered {codes}")

    # --- backlogs ----------------------------------------------------------------------------------

    def _sample(self) -> None:
        world, store = self.world, _store(self.node)
        self._commits.note(world.logs.committed.last, world.now_us)
        if store is not None:
            self._revision = max(self._revision, store.revision)
            self._revisions.note(store.revision, world.now_us)
            self._compactions.note(store.compacted, world.now_us)
        world.at(world.now_us + SAMPLE_US, self._sample)

    def backlogs_s(self) -> dict[str, float]:
        """Return the age of the oldest work that is not done, by who has to do it. Each can hold up the next."""
        now_us = self.world.now_us
        voters = [_store(node) for node in self._members]
        stores = [store for store in voters if store is not None]
        joiner = _store(self._joiner) if self._joiner is not None else None
        joiner_s = self._commits.age_s(joiner.applied if joiner is not None else 0, now_us)
        return {
            "applier": max((self._commits.age_s(store.applied, now_us) for store in stores), default=0.0),
            "watcher": self._revisions.age_s(self.watcher.revision, now_us),
            "compaction": max((self._compactions.age_s(_walked(store), now_us) for store in stores), default=0.0),
            "joiner": min(joiner_s, (now_us - self._joined_us) / 1e6) if self._joined_us else 0.0,
        }

    # --- the operator ------------------------------------------------------------------------------

    def _compact(self, revision: int) -> None:
        """Compact up to the revision of one interval ago, as Kubernetes does, but never beyond the watcher."""
        world, revision = self.world, min(revision, self.watcher.revision)
        if not self.is_loaded:
            return
        if revision > 1:
            request = make_request("compact", rpc.CompactionRequest(revision=revision))
            self.callers.call(OPERATOR, request, OPERATOR_TIMEOUT_MS, lambda _code: None)
        world.at(world.now_us + COMPACTION_INTERVAL_US, self._compact, self._revision)

    def add_learner(self) -> None:
        """Add a member, and start its machine."""
        world = self.world
        urls = machine_peer_urls(len(world.config.nodes) + 1)
        self._joined_us = self._joined_us or world.now_us

        def on_end(code: int) -> None:
            if code not in (ErrorCode.OK, ErrorCode.PEER_URL_EXISTS):
                world.at(world.now_us + SAMPLE_US, self.add_learner)
                return
            contacts = tuple(node.peer_urls[0] for node in world.nodes)
            self._joiner = world.add_machine(InitialMember(NO_MEMBER, "joiner", urls[:1], ()), contacts, urls)
            self._joiner.cpu.store_factor = JOINER_STORE_FACTOR
            self._joiner.slow_down(["snapshot_receiver"], TRANSFER_FACTOR)
            self._joiner.boot()

        request = make_request("member_add", rpc.MemberAddRequest(peerURLs=urls[:1], isLearner=True))
        self.callers.call(OPERATOR, request, OPERATOR_TIMEOUT_MS, on_end)

    # --- after the load ----------------------------------------------------------------------------

    def recover(self, report: Report) -> None:
        """End the load and the faults, and wait until every call is answered and every backlog is gone."""
        world, began_us = self.world, self.world.now_us
        self.is_loaded = False
        repair(world)
        for node in world.nodes:
            node.cpu.store_factor = min(node.cpu.store_factor, STORE_FACTOR if node in self._members else 1)
        while True:
            world.run_until(world.now_us + 4 * SAMPLE_US)
            if not self.callers.open and not any(self.backlogs_s().values()):
                break
            if world.now_us > began_us + time_limit_us(world, LIVE_WITHIN_TIMEOUTS):
                text = f"{len(self.callers.open)} calls are open; backlogs in seconds: {self.backlogs_s()}"
                raise SimulationFailed("recovers after overload", text)
        report.live_after_us = world.now_us - began_us

    def check_outcomes(self) -> None:
        """Compare the answers with the watcher's events: no acknowledged write is lost, no refused one applied."""
        events = [event for record in self.watcher.records for each in record.responses for event in each.events]
        applied = {
            int.from_bytes(event.kv.value[:NUMBER_BYTES], "big") for event in events if event.kv.key != MODEST_KEY
        }
        for number, attempt in enumerate(self.load.attempts):
            if attempt.code == ErrorCode.OK and number not in applied:
                raise SimulationFailed("watch reliable", f"write {number} is acknowledged, but has no event")
            if attempt.code == ErrorCode.TOO_MANY_REQUESTS and number in applied:
                raise SimulationFailed("a refused write has no effect", f"write {number} is refused and applied")
        self.world.counts["applied_in_vain"] = sum(not self.load.attempts[number].is_good for number in applied)


def _store(node: SimNode) -> Any:
    applier: Any = node.processes.get("applier")
    return None if applier is None else applier.actor.store


def _core(node: SimNode) -> Any:
    raft: Any = node.processes["raft"]
    return raft.actor.core


def _walked(store: Any) -> int:
    """Return the revision up to which a store is freed. A compaction that is requested meanwhile extends its walk."""
    return int(store.cursor - 1 if store.compacting else store.compacted)


def broken_rules(stages: list[Stage], capacity: float) -> list[SimulationFailed]:
    """Return the violations of the rules about overload: the goodput of each stage, the backlogs after the last."""
    least = GOODPUT_MIN * capacity
    low = [f"{each.goodput_per_s:.0f} at {each.load}x" for each in stages if each.goodput_per_s < least]
    broken = [SimulationFailed("goodput holds", f"of {capacity:.0f} writes a second: {', '.join(low)}")] if low else []
    return broken + [
        SimulationFailed(f"{who} keeps up", f"it is {age_s:.1f} s behind at {stages[-1].load} times the capacity")
        for who, age_s in stages[-1].backlogs_s.items()
        if age_s > (APPLIER_S_MAX if who == "applier" else BACKLOG_S_MAX)
    ]


def run_overload_seed(
    seed: int, options: Options | None = None, *, show: Show | None = None, loads: Sequence[int] = LOADS
) -> Report:
    """Run one seed under overload and return its report, with a row for each stage. It has only the given faults."""
    assert BATCH_BYTES_MAX < 10_000, "this mode needs testing.small_limits"
    options = options or Options()
    name = list(WORKLOADS)[seed % len(WORKLOADS)]
    nodes = (
        3
        if WORKLOADS[name].is_spread or WORKLOADS[name].follower_factor > 1
        else random.Random(f"{seed}/setting").choice((1, 3))
    )
    config = options.config or plain_config(options.nodes or nodes)
    options = replace(options, faults=options.faults or frozenset(), config=config)
    watchers = StreamClients(_Watcher, 1)
    faults = choose_faults(seed, config, options)
    world = _TimedWorld(seed, config, faults, StreamActorFactory(config, watchers), show=show)
    world.clients = []
    report = new_report(world, options)
    report.workload = name
    scenario = Scenario(world, WORKLOADS[name], watchers)
    scenario.load.retries = 1 - seed // len(WORKLOADS) % 2
    with reporting(world, report):
        scenario.start()
        report.capacity_per_s = capacity = scenario.measure_capacity(WORKLOADS[name].saturating_calls)
        term = scenario.term
        world.faults.begin()
        scenario.add_learner()
        report.stages = [scenario.run_stage(load, capacity) for load in loads]
        broken = broken_rules(report.stages, capacity)
        if not options.faults and any(each.modest_ms == math.inf for each in report.stages):
            broken.append(SimulationFailed("a modest client is served", "one of its calls has failed"))
        if not options.faults and scenario.term != term:
            broken.append(SimulationFailed("load causes no election", f"term {scenario.term} follows {term}"))
        if broken:
            raise SimulationFailed(broken[0].rule, "; ".join([broken[0].text, *map(str, broken[1:])]))
        if not options.faults:
            scenario.check_hopeless_member()
        scenario.recover(report)
        converge(world, report)
        scenario.check_outcomes()
    report.calls = len(scenario.load.attempts)
    report.acknowledged = sum(attempt.code == ErrorCode.OK for attempt in scenario.load.attempts)
    return report

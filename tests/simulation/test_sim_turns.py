"""A lone request takes the turns that docs/turns.md lists, and no others."""

import re
from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import pytest
from asker import Asker
from seeds import seeds

from actors.gateway.core.streams import StreamHead
from actors.gateway.services.watch.service import WATCH
from protocol.protobuf import rpc_pb2 as rpc
from testing.simulator.cluster import actor_process
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.network import NetworkFaults
from testing.simulator.cluster.settings import draw_config
from testing.simulator.cluster.world import World
from testing.simulator.faults.plan import NO_FAULTS
from testing.simulator.storage.faulty_disk import FaultyDisk

PAGE: Final = Path(__file__).parents[2] / "docs" / "turns.md"
Turns = dict[str, list[str]]
"""For each process, the kinds of the messages of each turn."""


class SteadyCluster:
    """A cluster with a watch at each member. Nothing takes a random time, and the second follower has a slower disk."""

    def __init__(self, size: int) -> None:
        config = draw_config(1, size, frozenset())
        faults = replace(NO_FAULTS, network=NetworkFaults(delay_us_min=300, delay_us_mean=0))
        self.world = world = World(seeds()[0], config, faults, ProductionActorFactory(config))
        for node in world.nodes:
            node.boot()
        self.client = Asker(world, 1)
        self.client.ask(world.nodes[0], "grant", rpc.LeaseGrantRequest(ID=1, TTL=60))
        leader = world.leader()
        assert leader is not None
        self.leader, self.followers = leader, [node for node in world.nodes if node is not leader]
        self._names = dict(zip([leader, *self.followers], ["leader", "follower 1", "follower 2"], strict=False))
        self.run_for(2_000_000)
        watch = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"pod", prev_kv=True)).SerializeToString()
        for number, node in enumerate(self._names):
            for process in node.processes.values():
                process._turn_us_max = 0
            node.processes["wal"].slowdown_factor = 20 * (1 + number)
            gateway: Any = node.processes["gateway"]
            gateway.transport.receive(-1, lambda each: each.open_stream(WATCH, StreamHead(), watch, lambda *_: 0))
            gateway._turn()
        self.run_for(300_000)
        self._revision = 0

    def run_for(self, duration_us: int) -> None:
        self.world.run_until(self.world.now_us + duration_us)

    def update(self) -> None:
        unchanged = rpc.Compare(key=b"pod", target=rpc.Compare.MOD, mod_revision=self._revision)
        put = rpc.RequestOp(request_put=rpc.PutRequest(key=b"pod", value=b"spec"))
        get = rpc.RequestOp(request_range=rpc.RangeRequest(key=b"pod"))
        txn = rpc.TxnRequest(compare=[unchanged], success=[put], failure=[get])
        response = self.client.ask(self.leader, "txn", txn)
        assert response.succeeded
        self._revision = response.header.revision

    def turns_of(self, request: Callable[[], object]) -> Turns:
        """Return the turns that most of five requests take: timers add some to the others."""
        seen = [self._record(request) for _ in range(5)]
        return max(seen, key=seen.count)

    def _record(self, request: Callable[[], object]) -> Turns:
        processes = [process for node in self._names for process in node.processes.values()]
        before = {process: process.turns for process in processes}
        kinds: dict[tuple[Any, int], list[str]] = defaultdict(list)
        self.world.receivers.append(lambda process, _, message: kinds[process, process.turns].append(message.kind))
        request()
        self.run_for(3_000)
        self.world.receivers.pop()
        return {
            f"{self._names[process.node]}, {process.name}": [
                " ".join(kinds[process, turn + 1]) for turn in range(before[process], process.turns)
            ]
            for process in processes
            if process.turns > before[process]
        }


@pytest.fixture(autouse=True)
def steady_times(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(actor_process, "local_delay_us", lambda _rng: 20)
    monkeypatch.setattr(FaultyDisk, "take_waited_us", lambda _disk: 0)


def listed_turns(heading: str) -> Turns:
    section = PAGE.read_text().partition(f"## {heading}\n")[2].partition("\n## ")[0]
    turns: Turns = defaultdict(list)
    for process, messages in re.findall(r"^\| \d+ \| (.*?) \| (.*?) \|", section, re.MULTILINE):
        turns[process].append(" ".join(re.findall(r"`(\w+)`", messages)))
    return turns


@pytest.mark.parametrize(("size", "heading"), [(1, "one member"), (3, "three members")])
def test_guarded_update_takes_the_listed_turns(size: int, heading: str) -> None:
    cluster = SteadyCluster(size)
    assert cluster.turns_of(cluster.update) == listed_turns(f"A guarded update with {heading}")


@pytest.mark.parametrize("size", [1, 3])
def test_keep_alive_at_leader_takes_the_listed_turns(size: int) -> None:
    cluster = SteadyCluster(size)
    turns = cluster.turns_of(lambda: cluster.client.ask(cluster.leader, "keep_alive", rpc.LeaseKeepAliveRequest(ID=1)))
    assert turns == listed_turns("A keep-alive")


def test_get_at_the_only_member_takes_the_listed_turns() -> None:
    cluster = SteadyCluster(1)
    turns = cluster.turns_of(lambda: cluster.client.ask(cluster.leader, "range", rpc.RangeRequest(key=b"pod")))
    assert turns == listed_turns("A get with one member")


def test_keep_alive_at_follower_takes_seven_turns() -> None:
    cluster = SteadyCluster(3)
    follower = cluster.followers[0]
    turns = cluster.turns_of(lambda: cluster.client.ask(follower, "keep_alive", rpc.LeaseKeepAliveRequest(ID=1)))
    assert sum(map(len, turns.values())) == 7


@pytest.mark.parametrize("slow", range(3))
def test_member_with_slowest_disk_applies_without_waiting_for_a_timer(slow: int) -> None:
    """Its entry is committed before it is on its disk, so the wal's message must start a turn."""
    cluster = SteadyCluster(3)
    node = [cluster.leader, *cluster.followers][slow]
    node.processes["wal"].slowdown_factor = 300
    began_us = cluster.world.now_us
    cluster.update()
    cluster.run_for(3_000)
    assert cluster.world.now_us - began_us < 8_000
    appliers: list[Any] = [each.processes["applier"].actor for each in cluster.world.nodes]
    assert [applier.store.revision for applier in appliers] == [2, 2, 2]

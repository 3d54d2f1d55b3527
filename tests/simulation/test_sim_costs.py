"""Work takes virtual time, and production code ends its slices by that time."""

from functools import partial
from typing import Any

from asker import Asker
from seeds import seeds

from protocol.protobuf import rpc_pb2 as rpc
from storage.engine.engine import SLICE_ROWS, SliceBudget
from testing.simulator.clients.method_table import GATEWAY_METHODS
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.settings import plain_config
from testing.simulator.cluster.transport import Connection
from testing.simulator.cluster.world import World
from testing.simulator.cpu import REQUEST_US
from testing.simulator.faults.plan import draw_fault_plan


def lone_member(*faults: str) -> tuple[World, Asker]:
    """Return a member that has 300 keys, and its client."""
    config = plain_config(1)
    world = World(seeds()[0], config, draw_fault_plan(1, 1000, faults), ProductionActorFactory(config))
    world.nodes[0].boot()
    client = Asker(world, 1)
    for first in range(0, 300, 100):
        puts = [rpc.RequestOp(request_put=rpc.PutRequest(key=b"k%d" % key)) for key in range(first, first + 100)]
        client.ask(world.nodes[0], "txn", rpc.TxnRequest(success=puts))
    return world, client


def read_us(world: World, client: Asker, range_end: bytes) -> int:
    began_us = world.now_us
    client.ask(world.nodes[0], "range", rpc.RangeRequest(key=b"k0", range_end=range_end))
    return world.now_us - began_us


def test_read_takes_longer_with_its_rows_and_on_a_slow_member() -> None:
    usual, slow = lone_member(), lone_member("slow_member")
    usual[0].nodes[0].cpu.store_factor = slow[0].nodes[0].cpu.store_factor = 100
    one_us, all_us = read_us(*usual, b""), read_us(*usual, b"l")
    assert all_us > one_us + 300 * 100
    assert 8 * all_us < read_us(*slow, b"l") < 12 * all_us


def test_slice_of_slow_store_ends_by_the_clock() -> None:
    world, _ = lone_member()
    applier: Any = world.nodes[0].processes["applier"].actor
    engine = applier.store.engine

    def has_slices() -> bool:
        budget = SliceBudget(engine.timings, SLICE_ROWS)
        return any(budget.is_spent_after(1) for _ in zip(range(100), engine.scan(b"", b"\xff"), strict=False))

    assert not has_slices()
    world.nodes[0].cpu.store_factor = 100
    assert has_slices()


def test_gateway_reads_a_flood_in_slices_and_lets_another_client_pass() -> None:
    world, _ = lone_member()
    gateway = world.nodes[0].processes["gateway"]
    assert gateway.transport is not None
    read_at: dict[int, int] = {}

    def submit(call_id: int, connection: Connection) -> None:
        read_at[call_id] = gateway.turns
        connection.submit(call_id, GATEWAY_METHODS["range"], rpc.RangeRequest(key=b"k0").SerializeToString(), 5000)

    flood = 50_000 // REQUEST_US
    for call_id in range(flood):
        gateway.transport.receive(7, partial(submit, 1000 + call_id))
    gateway.transport.receive(8, partial(submit, 999))
    gateway.schedule_wake()
    world.run_until(world.now_us + 1_000_000)
    assert world.counts["answers_late"] == flood + 1, "nobody waits for these answers, but all have come"
    assert len(set(read_at.values())) >= 4
    assert list(read_at).index(999) < flood // 4

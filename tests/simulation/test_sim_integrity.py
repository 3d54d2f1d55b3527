"""A store with damaged data: the members detect it, and quarantine the right member."""

from typing import Any

import pytest
from seeds import seeds

from actors.applier.actor import ApplierActor
from actors.applier.damage import UNAGREED_FILE
from actors.gateway.services.maintenance.corruption import HashChecks
from actors.runtime.actor import Source
from actors.runtime.effects import Send
from protocol.commands import CommandKind, Origin, ReadKind, encode_batch
from protocol.entries import EntryKind, encode_hash_check
from protocol.errors import ErrorCode
from protocol.messages.gateway_applier import ReadsServed
from protocol.messages.raft_applier import ServeReads
from protocol.protobuf.rpc_pb2 import CORRUPT, RangeRequest
from protocol.types import Incarnation
from storage.mvcc.records import KV, KV_END, LOG, LOG_END
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.network import NO_NETWORK_FAULTS
from testing.simulator.cluster.settings import plain_config
from testing.simulator.cluster.world import World
from testing.simulator.faults.plan import FaultPlan

pytestmark = pytest.mark.slow
CONFIG = plain_config(3)
CONFIG = CONFIG.model_copy(update={"storage": CONFIG.storage.model_copy(update={"hash_check_interval_ms": 1000})})
SECOND_US = 1_000_000


def world_of(max_repairs: int = 0) -> World:
    """Return a cluster of three members with a few hundred revisions, whose clients have stopped."""
    config = CONFIG.model_copy(update={"raft": CONFIG.raft.model_copy(update={"max_repairs": max_repairs})})
    world = World(seeds()[0], config, FaultPlan(NO_NETWORK_FAULTS, {}), ProductionActorFactory(config), clients_max=3)
    for node in world.nodes:
        node.boot()
    for client in world.clients:
        client.begin()
    world.run_until(20 * SECOND_US)
    for client in world.clients:
        client.stopped = True
    world.run_until(25 * SECOND_US)
    return world


def applier(world: World, number: int) -> ApplierActor:
    actor = world.nodes[number].processes["applier"].actor
    assert isinstance(actor, ApplierActor)
    return actor


def alarms(world: World) -> list[dict[tuple[int, int], None]]:
    stores = [applier(world, number).store for number in range(3)]
    return [dict(store.alarms.raised) for store in stores if store is not None]  # type: ignore[arg-type]


def read_code(world: World, number: int) -> int:
    actor = applier(world, number)
    body = RangeRequest(key=b"k/1", serializable=True).SerializeToString()
    data = encode_batch(Origin(world.nodes[number].member, Incarnation(1), 1), [ReadKind.RANGE, body])
    now = world.nodes[number].clock.now_ms()
    effects = actor.handle(ServeReads(batch_number=1, data=data), Source("gateway"), now)
    (served,) = [each.message for each in effects if isinstance(each, Send) and isinstance(each.message, ReadsServed)]
    ((code, _),) = served.results
    return code


def corrupt_table(world: World, number: int, table: bytes, end: bytes) -> None:
    """Change a byte in one row of a member's store."""
    store = applier(world, number).store
    assert store is not None
    key, record = list(store.engine.scan(table, end))[-1]
    store.engine.write([(key, record[:-30] + bytes((record[-30] ^ 1,)) + record[-29:])])


def test_equal_stores_raise_no_alarm() -> None:
    """Equal stores are compared again and again without an alarm, also with different compaction progress."""
    world = world_of()
    checks = [
        entry
        for entry in world.logs.committed.entries.values()
        if entry.kind == EntryKind.COMMANDS and b"\x92\x01\xcd\xc3\x50" in entry.data
    ]
    assert len(checks) >= 15
    assert alarms(world) == [{}, {}, {}]


@pytest.mark.long
@pytest.mark.parametrize(
    ("table", "end", "number"),
    [(LOG, LOG_END, 0), (LOG, LOG_END, 1), (LOG, LOG_END, 2), (KV, KV_END, 0)],
    ids=["history-0", "history-1", "history-2", "pairs-0"],
)
def test_member_with_corrupt_store_is_quarantined(table: bytes, end: bytes, number: int) -> None:
    """With repairs off, CORRUPT is raised for this member only. It serves no reads, and no member takes writes."""
    world = world_of()
    corrupt_table(world, number, table, end)
    world.run_until(world.now_us + 10 * SECOND_US)
    corrupt_member = world.nodes[number].member
    assert alarms(world) == [{(CORRUPT, corrupt_member): None}] * 2
    assert world.leader() not in (None, world.nodes[number])
    for at, node in enumerate(world.nodes):
        expected = ErrorCode.UNHEALTHY if at == number else ErrorCode.OK
        assert read_code(world, at) == expected, node.name


@pytest.mark.parametrize(("table", "end", "is_leader"), [(LOG, LOG_END, True), (KV, KV_END, False)])
def test_member_with_corrupt_store_repairs_itself_without_an_alarm(table: bytes, end: bytes, is_leader: bool) -> None:
    world = world_of(max_repairs=1)
    number, node = next(each for each in enumerate(world.nodes) if (each[1] is world.leader()) == is_leader)
    member = node.member
    corrupt_table(world, number, table, end)
    world.run_until(world.now_us + 15 * SECOND_US)
    assert world.counts["log_repair_needed"] == world.counts["log_repair_started"] == 1
    assert member in world.logs.configurations.committed[-1].configuration.voters
    assert alarms(world) == [{}, {}, {}]
    assert len({world.actor_factory.hash_kv(applier(world, at)) for at in range(3)}) == 1


def test_restart_of_all_members_forgets_no_open_comparison(monkeypatch: pytest.MonkeyPatch) -> None:
    world = world_of()
    leader = world.leader()
    assert leader is not None
    with monkeypatch.context() as patch:
        patch.setattr(HashChecks, "_propose_complete_hash", lambda _self: None)
        gateway: Any = leader.processes["gateway"].actor
        gateway.propose(CommandKind.HASH_CHECK, encode_hash_check(None), lambda _code, _body: None)
        world.run_until(world.now_us + 2 * SECOND_US)
        for node in world.nodes:
            node.stop()
        world.run_until(world.now_us + 5 * SECOND_US)
        assert all(node.disk.exists(UNAGREED_FILE) for node in world.nodes)
    for node in world.nodes:
        node.boot_if_off()
    world.run_until(world.now_us + 15 * SECOND_US)
    assert not any(node.disk.exists(UNAGREED_FILE) for node in world.nodes)

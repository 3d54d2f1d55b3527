"""Leases in simulated clusters: lease times, fencing tokens, snapshots with leases, and broken rules."""

from typing import Any

import pytest
from asker import Asker
from plants_lease import DEPOSED_LEADER
from seeds import run_until, seeds

from config.cluster import ClusterConfig
from protocol.protobuf import rpc_pb2 as rpc
from protocol.protobuf.mvcc_pb2 import KeyValue
from storage.leases import leases_from
from testing.simulator.checks.lease_times import LeaseChecker, LogTimes
from testing.simulator.checks.log_replay import Replay
from testing.simulator.clients.leases import FENCED_KEY
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.settings import draw_config
from testing.simulator.cluster.world import World
from testing.simulator.faults.plan import NO_FAULTS
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.storage.store_driver import attached_keys


def test_deposed_leader_promises_only_what_its_successor_keeps() -> None:
    run_until(lambda seed: DEPOSED_LEADER.run(seed, None), renewed_after_election=4, lease_expired=4)


def test_decreasing_fencing_token_is_detected() -> None:
    world = _world()
    replay = Replay()
    checker = LeaseChecker(world, LogTimes(world), replay)
    for revision, token in ((2, 2), (3, 7), (4, 7), (5, 2)):
        pair = KeyValue(key=FENCED_KEY, value=b"%d x" % token, mod_revision=revision)
        replay.model.past[revision] = {FENCED_KEY: pair}
        if revision < 5:
            checker.check()
    with pytest.raises(SimulationFailed, match="fencing token never decreases"):
        checker.check()


# --- fencing -----------------------------------------------------------------------------------------


def _world(**raft: int) -> World:
    drawn = draw_config(1, 3, frozenset())
    config: ClusterConfig = drawn.model_copy(update={"raft": drawn.raft.model_copy(update=raft)})
    world = World(seeds()[0], config, NO_FAULTS, ProductionActorFactory(config), clients_max=0)
    world.clients = []
    return world


def _lock(lease: int) -> rpc.TxnRequest:
    free = rpc.Compare(key=b"lock", target=rpc.Compare.CREATE, result=rpc.Compare.EQUAL, create_revision=0)
    put = rpc.PutRequest(key=b"lock", value=b"%d" % lease, lease=lease)
    return rpc.TxnRequest(compare=[free], success=[rpc.RequestOp(request_put=put)])


def _write_under(token: int, value: bytes) -> rpc.TxnRequest:
    has_token = rpc.Compare(key=b"lock", target=rpc.Compare.CREATE, result=rpc.Compare.EQUAL, create_revision=token)
    return rpc.TxnRequest(
        compare=[has_token], success=[rpc.RequestOp(request_put=rpc.PutRequest(key=b"guarded", value=value))]
    )


def test_write_with_token_of_expired_lock_is_refused() -> None:
    """The lease expired while the first owner paused. Another owner has the lock, so the old token is refused."""
    world = _world()
    for node in world.nodes:
        node.boot()
    first, second = Asker(world, 1), Asker(world, 2)
    node, other = world.nodes[0], world.nodes[1]
    first.ask(node, "grant", rpc.LeaseGrantRequest(ID=1, TTL=2))
    locked = first.ask(node, "txn", _lock(1))
    assert locked.succeeded
    token = locked.header.revision
    assert first.ask(node, "txn", _write_under(token, b"awake")).succeeded

    second.ask(other, "grant", rpc.LeaseGrantRequest(ID=2, TTL=60))
    assert not second.ask(other, "txn", _lock(2)).succeeded
    world.run_until(world.now_us + 5_000_000)  # the first owner pauses
    later = second.ask(other, "txn", _lock(2))
    assert later.succeeded
    assert later.header.revision > token
    assert second.ask(other, "txn", _write_under(later.header.revision, b"second")).succeeded

    assert not first.ask(node, "txn", _write_under(token, b"late")).succeeded
    assert second.ask(other, "range", rpc.RangeRequest(key=b"guarded")).kvs[0].value == b"second"


# --- snapshots ---------------------------------------------------------------------------------------


def _leases_of(node: SimNode) -> dict[int, tuple[Any, list[bytes]]]:
    engine = node.processes["applier"].actor.store.engine  # type: ignore[attr-defined]
    return {lease: (record, attached_keys(engine, lease)) for lease, record in leases_from(engine, b"", 100)[0]}


def test_snapshot_transfers_leases_to_follower() -> None:
    """The follower gets leases with TTLs and keys. As leader it continues them, and they expire with their keys."""
    world = _world(snapshot_count=3, snapshot_catchup_entries=0)
    for node in world.nodes:
        node.boot()
    requester = Asker(world, 1)
    requester.ask(world.nodes[0], "put", rpc.PutRequest(key=b"before", value=b"1"))
    leader = world.leader()
    assert leader is not None
    behind = next(node for node in world.nodes if node is not leader)
    others = [node for node in world.nodes if node is not behind]
    links = [pair for node in others for pair in ((node.member, behind.member), (behind.member, node.member))]
    for sender, receiver in links:
        for bulk in (False, True):
            world.network.cut(sender, receiver, bulk=bulk)
    world.run_until(world.now_us + 3_000_000)  # the leader does not wait for the follower any more
    for lease, ttl_s in ((11, 30), (12, 600), (13, 40)):
        requester.ask(leader, "grant", rpc.LeaseGrantRequest(ID=lease, TTL=ttl_s))
        requester.ask(leader, "put", rpc.PutRequest(key=b"a%d" % lease, value=b"v", lease=lease))
    requester.ask(leader, "put", rpc.PutRequest(key=b"moved", value=b"v", lease=12))
    requester.ask(leader, "revoke", rpc.LeaseRevokeRequest(ID=13))
    for number in range(20):
        requester.ask(leader, "put", rpc.PutRequest(key=b"more", value=b"%d" % number))
        world.run_until(world.now_us + 200_000)
    assert _leases_of(behind) == {}
    for sender, receiver in links:
        for bulk in (False, True):
            world.network.repair(sender, receiver, bulk=bulk)

    caught_up = world.run_until(world.now_us + 30_000_000, lambda: 11 in _stored(behind))
    assert caught_up
    assert world.counts["snapshot_receiver"] >= 1
    assert _leases_of(behind) == _leases_of(leader)
    assert _leases_of(behind)[12][1] == [b"a12", b"moved"]
    assert sorted(_leases_of(behind)) == [11, 12]

    while world.leader() is not behind:
        _elect_another(world, behind)
    left = requester.ask(behind, "time_to_live", rpc.LeaseTimeToLiveRequest(ID=12, keys=True))
    assert (left.grantedTTL, list(left.keys)) == (600, [b"a12", b"moved"])
    assert left.TTL >= 500
    world.run_until(world.now_us + 45_000_000)
    assert [sorted(_leases_of(node)) for node in world.nodes] == [[12]] * 3
    assert not requester.ask(behind, "range", rpc.RangeRequest(key=b"a11")).kvs


def _stored(node: SimNode) -> dict[int, Any]:
    applier = node.processes.get("applier")
    return {} if applier is None or applier.actor.store is None else _leases_of(node)  # type: ignore[attr-defined]


def _elect_another(world: World, transfer_target: SimNode) -> None:
    """Cut the leader's power and let the others elect a leader, preferably `transfer_target`."""
    leader = world.leader()
    assert leader is not None
    leader.lose_power("test")
    third = next(node for node in world.nodes if node not in (leader, transfer_target))
    third.pause("raft", 900_000)
    world.run_until(world.now_us + 6_000_000, lambda: world.leader() not in (None, leader))
    if not leader.powered:
        leader.boot()
    world.run_until(world.now_us + 3_000_000)

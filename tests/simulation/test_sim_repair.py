"""Repairs in the simulator: the cases that random runs do not reach."""

import copy
import random
from collections.abc import Callable
from typing import Any

import pytest
from seeds import seeds

from actors.links.zmtp import pack_packet
from actors.runtime.bootstrap import JoinedCluster
from actors.supervisor.repair import Repair
from protocol.damage import Damage, Damaged
from protocol.node import InitialCluster
from protocol.peer_header import ANONYMOUS_HEADER
from protocol.types import StoreId
from storage.engine.disk import write_file
from storage.kept_data import COMPARED_FILE, move_aside
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.repairing_node import SelfRepair
from testing.simulator.cluster.settings import plain_config
from testing.simulator.cluster.world import World
from testing.simulator.faults.plan import NO_FAULTS
from testing.simulator.storage.power_cut_disk import SimDisk

SECOND_US = 1_000_000


def started(offset: int = 0, *, seconds: int = 3, size: int = 3, scrub_ms: int = 0, **raft: int) -> World:
    """Return members without clients, which repair themselves for any reason. A scrubbed log has small segments."""
    config = plain_config(size)
    storage = {"scrub_interval_ms": scrub_ms, "wal_segment_bytes": 8192} if scrub_ms else {}
    config = config.model_copy(update={"storage": config.storage.model_copy(update=storage)})
    config = config.model_copy(update={"raft": config.raft.model_copy(update=raft)})
    world = World(seeds()[offset], config, NO_FAULTS, ProductionActorFactory(config))
    world.faults_active = False
    world.faults.on_node_down = lambda _node: None  # type: ignore[method-assign]
    members = {node.member for node in world.nodes}
    for node in world.nodes:
        node.self_repair = SelfRepair(world, node, members)
        node.boot()
    run(world, seconds)
    return world


def run(world: World, seconds: int) -> None:
    world.run_until(world.now_us + seconds * SECOND_US)


def wipe(node: SimNode) -> None:
    """Empty the directory of a machine, and leave it off."""
    assert node.self_repair is not None
    node.lose_power("wiped")
    node.disk.replace_files({})
    node.self_repair.has_identity = False


def copy_directory(node: SimNode) -> Callable[[], None]:
    """Return a function that restarts the machine with the directory that it has now."""
    files, store, logs = node.disk.files(), node.store, copy.deepcopy(node.world.logs.logs[node.name])
    identity = JoinedCluster(InitialCluster(node.world.cluster, node.initial_members), node.member)

    def restore() -> None:
        assert node.self_repair is not None
        node.lose_power("rollback")
        node.disk.replace_files(files)
        node.self_repair.become(identity, store, logs)
        node.boot()

    return restore


def test_member_that_answers_is_not_replaced_even_with_the_ticket() -> None:
    """Its answers come from elsewhere, while a damaged node has its address."""
    world = started()
    leader = world.leader()
    assert leader is not None
    alive = next(node for node in world.nodes if node is not leader)
    history = (world.cluster, alive.memory.timeline)
    repair = Repair(Damaged(Damage.LOG, ""), (alive.member, alive.store), StoreId(7), alive.peer_urls, (), history)
    deliver = world.peers.receive

    def receive(node: SimNode, head: bytes, body: bytes, *sender: Any) -> None:
        if node is alive:
            repair.receive(pack_packet(head, [body]))
        deliver(node, head, body, *sender)

    world.peers.receive = receive  # type: ignore[method-assign, assignment]
    for _ in range(8):
        deliver(leader, ANONYMOUS_HEADER, repair.next_request())
        run(world, 1)
    assert "may be alive elsewhere" in repair.waits_for
    assert world.counts["log_member_replaced"] == 0


def test_member_that_has_lost_only_its_store_keeps_its_id_and_its_log() -> None:
    world = started(snapshot_count=1, snapshot_catchup_entries=0)
    node = next(each for each in world.nodes if each is not world.leader())
    member = node.member
    node.lose_power("damage")
    node.disk.remove_tree("store")
    node.boot()
    run(world, 6)
    assert (node.member, world.counts["log_repair_started"], world.counts["log_log_restarted"]) == (member, 1, 0)
    dumps = [world.actor_factory.dump(each.processes["applier"].actor) for each in world.nodes]
    assert world.counts["log_snapshot_install_started"] == 1
    assert dumps[0] == dumps[1] == dumps[2]


@pytest.mark.slow
def test_leader_refuses_a_member_that_is_emptied_again_and_again() -> None:
    world = started(max_repairs=2)
    node = next(each for each in world.nodes if each is not world.leader())
    for _ in range(3):
        wipe(node)
        node.boot()
        run(world, 6)
    assert world.counts["repair_new_identity"] == 2
    assert not node.powered


@pytest.mark.slow
def test_member_that_has_not_caught_up_lets_no_empty_majority_start() -> None:
    """Its own log is empty too, but it knows that the cluster has run."""
    world = started()
    repaired, *others = sorted(world.nodes, key=lambda node: node is world.leader())
    wipe(repaired)
    repaired.boot()
    while not world.counts["repair_new_identity"]:
        world.run_until(world.now_us + 100)
    for node in others:
        wipe(node)
        node.boot()
    run(world, 3)
    assert world.logs.logs[repaired.name].memory.last == 0
    assert not any(node.processes for node in others)


@pytest.mark.slow
def test_older_copy_that_knows_no_current_id_is_replaced() -> None:
    world = started(disposable_disks=True)
    node = world.nodes[0]
    restore = copy_directory(node)
    for each in world.nodes:
        wipe(each)
        each.boot()
        run(world, 8)
    restore()
    run(world, 10)
    assert (world.counts["repair_for_removed"], world.counts["repair_new_identity"]) == (1, 4)


@pytest.mark.slow
def test_member_that_was_replaced_before_it_was_bound_returns_with_its_old_directory() -> None:
    """For example, its volume was mounted late."""
    world = started(seconds=0)
    node = world.nodes[0]
    restore = copy_directory(node)
    assert node.self_repair is not None
    node.self_repair.on_halt(Damaged(Damage.LOG, ""), None, is_stopping=False)
    run(world, 8)
    restore()
    run(world, 10)
    assert (world.counts["repair_for_removed"], world.counts["repair_new_identity"]) == (1, 2)


@pytest.mark.slow
@pytest.mark.parametrize("offset", range(3))
def test_restarted_members_wait_an_election_timeout_for_the_missing_one(offset: int) -> None:
    """It may be the survivor of `actd recover`, which would tell them that they were removed."""
    world = started(offset)
    for node in world.nodes:
        node.lose_power("all")
    elections = world.counts["log_election_started"]
    for node in world.nodes[1:]:
        node.boot()
    world.run_until(world.now_us + SECOND_US * 9 // 10)
    assert world.counts["log_election_started"] == elections
    run(world, 4)
    assert world.leader() is not None


def test_older_copy_is_deleted_only_for_a_newer_one_with_all_its_parts() -> None:
    disk = SimDisk(random.Random(0))
    for names, left in ((("wal", "store"), [1]), (("store",), [1, 2]), ((), [1, 2]), (("wal", "store"), [3])):
        for name in names:
            disk.make_dir(name)
        if "store" in names:
            write_file(disk, COMPARED_FILE, b"")
        move_aside(disk, ("wal", "store"))
        assert disk.list("") == [f"damaged.{number}" for number in left]


@pytest.mark.slow
def test_only_a_member_that_has_caught_up_may_supersede_older_copies() -> None:
    """After a recovery on a damaged store a returning member never catches up, and its old folder is the whole one."""
    world = started()
    node = next(node for node in world.nodes if node is not world.leader())
    assert node.memory.has_caught_up
    node.lose_power("wipe")
    node.disk.replace_files({})
    node.self_repair = repair = SelfRepair(world, node, {node.member})
    repair.has_identity = False
    node.boot()
    assert world.run_until(world.now_us + 20 * SECOND_US, lambda: world.counts["repair_new_identity"] > 0)
    assert not node.memory.has_caught_up
    assert world.run_until(world.now_us + 20 * SECOND_US, lambda: node.memory.has_caught_up)
    assert node.member in world.logs.configurations.committed[-1].configuration.voters

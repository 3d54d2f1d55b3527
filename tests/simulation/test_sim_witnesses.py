"""Damaged and differing stores in the simulator: the cases that random runs seldom reach."""

from collections.abc import Callable

import pytest
from test_sim_repair import run, started, wipe

from actors.applier.damage import UNREADABLE_FILE
from actors.runtime.actor import Source
from protocol.commands import CommandKind
from protocol.messages.raft_applier import SnapshotReceiveFailed
from protocol.protobuf.auth_pb2 import Role
from protocol.protobuf.rpc_pb2 import CORRUPT, CompactionRequest, LeaseGrantRequest, PutRequest
from protocol.types import NO_MEMBER, LeaseId
from storage.dedup import BatchWindow, window_key
from storage.engine.disk import write_file
from storage.kept_data import unshared_folders
from storage.mvcc.records import (
    KV,
    PUT,
    ROLE,
    lease_key,
    log_key,
    old_key,
    pack_lease,
    pack_old_version,
    trailer,
    unpack_lease,
)
from storage.v2.records import DIRECTORY, DirectoryRecord, pack_directory
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.world import World
from testing.simulator.faults.damage import store_of
from testing.simulator.faults.wrong_value import propose_at, put_at
from testing.simulator.storage.memory_engine import UNREADABLE
from testing.simulator.storage.store_driver import hide_from_checksum

pytestmark = pytest.mark.slow
LEASE = LeaseId(7)


def cluster() -> tuple[World, SimNode, SimNode, SimNode]:
    """Return three members, the leader first, with the key `cold` and logs that are cut."""
    world = started(snapshot_count=1, snapshot_catchup_entries=0)
    for key in (b"cold", b"a", b"b"):
        put(world, key)
    leader, second, third = sorted(world.nodes, key=lambda node: node is not world.leader())
    return world, leader, second, third


def put(world: World, key: bytes, until: Callable[[], bool] = lambda: False) -> None:
    leader = world.leader()
    assert leader is not None
    put_at(leader, key)
    world.run_until(world.now_us + 2_000_000, until)


def propose(world: World, kind: CommandKind, request: PutRequest | CompactionRequest) -> None:
    propose_at(world.leader(), kind, request.SerializeToString())
    run(world, 2)


def damage(node: SimNode, key: bytes = b"cold") -> None:
    store_of(node).engine.write([(KV + key, UNREADABLE)])


def falsify(node: SimNode, *, is_hidden: bool = True) -> None:
    engine = store_of(node).engine
    wrong = engine.rows[KV + b"cold"].replace(b"=100", b"=900")
    engine.write([(KV + b"cold", wrong), (log_key(trailer(wrong).main, 0), wrong)])
    if is_hidden:
        hide_from_checksum(engine, store_of(node))


def is_right(node: SimNode) -> bool:
    return store_of(node) is not None and b"balance=100" in store_of(node).engine.rows[KV + b"cold"]


def voters(world: World) -> set[str]:
    configuration = world.logs.configurations.committed[-1].configuration
    return {node.name for node in world.nodes if node.member in configuration.voters}


@pytest.mark.parametrize("accident", ["flipped bit", "deleted segment"])
@pytest.mark.parametrize("place", [0, 1])
def test_scrub_frees_a_log_of_its_damage_before_a_start_needs_it(accident: str, place: int) -> None:
    world = started(scrub_ms=3000)
    node = sorted(world.nodes, key=lambda each: each is not world.leader())[place]
    put(world, b"cold")
    while accident == "deleted segment" and len(node.disk.list("wal")) < 2:
        put(world, bytes(2000))
    member, oldest = node.member, f"wal/{node.disk.list('wal')[0]}"
    assert world.counts["log_log_damaged"] == 0
    node.disk.flip_bit(oldest, 200) if accident == "flipped bit" else node.disk.remove(oldest)
    run(world, 8)
    node.lose_power("script")
    node.boot()
    run(world, 8)
    assert (world.counts["log_log_damaged"], node.member, is_right(node)) == (1, member, True)


def test_copy_comes_from_another_member_if_the_leaders_store_is_damaged() -> None:
    world, leader, wiped, whole = cluster()
    member = leader.member
    damage(leader)
    wipe(wiped)
    wiped.boot()
    run(world, 20)
    assert world.counts["log_snapshot_receive_failed"] == world.counts["log_damaged_leader_transfers"] == 1
    assert world.leader() is whole
    assert all(map(is_right, world.nodes))
    assert (leader.member, len(voters(world))) == (member, 3)
    assert leader.disk.list("damaged.1") == ["store"]


def test_changed_row_is_not_copied_also_after_its_compaction() -> None:
    """The follower is behind, and its own store could tell nothing against the copy."""
    world, leader, behind, whole = cluster()
    behind.lose_power("script")
    falsify(leader, is_hidden=False)
    propose(world, CommandKind.PUT, PutRequest(key=b"cold", ignore_value=True))
    propose(world, CommandKind.COMPACT, CompactionRequest(revision=store_of(leader).revision))
    whole.lose_power("script")
    behind.boot()
    run(world, 20)
    assert (store_of(leader), is_right(behind), world.counts["log_snapshot_installed"]) == (None, True, 0)
    whole.boot()
    run(world, 60)
    assert all(map(is_right, world.nodes))


def test_copy_is_compared_with_the_old_store_while_the_third_voter_is_down() -> None:
    world, leader, repaired, down = cluster()
    down.lose_power("script")
    falsify(leader)
    damage(repaired, b"a")
    repaired.lose_power("script")
    write_file(repaired.disk, UNREADABLE_FILE, b"a scrub has found it")
    repaired.boot()
    run(world, 30)
    assert (world.counts["log_copy_contradicted"], is_right(repaired), store_of(repaired).is_doubted) == (
        1,
        False,
        True,
    )


def test_copy_does_not_outvote_the_right_member_and_is_not_promoted() -> None:
    """Then the operator does what `doctor` says."""
    world, leader, wiped, right = cluster()
    falsify(leader)
    wipe(wiped)
    wiped.boot()
    run(world, 130)
    assert [is_right(node) for node in (leader, wiped, right)] == [False, False, True]
    assert list(store_of(right).alarms.raised) == [(CORRUPT, NO_MEMBER)]
    assert [store_of(node).is_corrupt for node in (leader, wiped, right)] == [False, True, False]
    assert voters(world) == {leader.name, right.name}
    for node in (leader, wiped):
        node.lose_power("operator")
        node.disk.remove_tree("store")
        node.boot()
        run(world, 15)
    assert all(map(is_right, world.nodes))
    assert len(voters(world)) == 3


def test_copy_is_not_promoted_while_a_witness_that_answers_pings_has_no_hash_yet() -> None:
    world, leader, wiped, slow = cluster()
    store_of(slow).take_hash_checks = lambda: (None, [])
    wipe(wiped)
    wiped.boot()
    run(world, 30)
    assert voters(world) == {leader.name, slow.name}
    del store_of(slow).take_hash_checks
    run(world, 70)
    assert len(voters(world)) == 3


def test_copy_does_not_wait_for_a_witness_whose_store_is_damaged() -> None:
    world, _, wiped, damaged = cluster()
    damaged.processes["applier"].actor._damage._max_repairs = 0
    damage(damaged)
    wipe(wiped)
    wiped.boot()
    run(world, 40)
    assert (len(voters(world)), damaged.disk.exists("store/UNREADABLE")) == (3, True)


def shift_count(node: SimNode) -> None:
    keys = store_of(node).keys
    keys._boundaries, keys._counts = [b"", b"z"], [keys.total - 1, 1]
    keys.check = lambda _reader: None
    keys.rows_to_save = lambda _revision: {}  # that would join the two blocks


def add_role(node: SimNode) -> None:
    store_of(node).engine.write([(ROLE + b"thief", Role(name=b"thief").SerializeToString())])


def misdate_version(node: SimNode) -> None:
    engine = store_of(node).engine
    engine.write([(old_key(b"a", trailer(engine.rows[KV + b"a"]).previous_main, 0), pack_old_version(PUT, 99))])


def shorten_lease(node: SimNode) -> None:
    engine = store_of(node).engine
    engine.write([(lease_key(LEASE), pack_lease(unpack_lease(engine.rows[lease_key(LEASE)])._replace(ttl_s=900)))])


def add_directory(node: SimNode) -> None:
    store_of(node).engine.write([(DIRECTORY + b"/lost", pack_directory(DirectoryRecord(1)))])


@pytest.mark.parametrize("change", [shift_count, add_role, misdate_version, shorten_lease, add_directory])
def test_everything_is_compared_after_a_scrub(change: Callable[[SimNode], None]) -> None:
    world, leader, wrong, _ = cluster()
    grant = LeaseGrantRequest(ID=LEASE, TTL=9000).SerializeToString()
    leader.processes["gateway"].actor.propose(CommandKind.LEASE_GRANT, grant, lambda *_: None)
    put(world, b"a")
    change(wrong)
    wrong.processes["applier"].actor._scrub._timer.set(0)
    put(world, b"wakes the applier")
    run(world, 20)
    assert [node for node in world.nodes if node.disk.exists("damaged.1")] == [wrong]


@pytest.mark.parametrize("skipped", [0, 1, 2])
def test_store_that_skips_the_batches_of_a_member_is_replaced(skipped: int) -> None:
    world, *nodes = cluster()
    wrong = nodes[1]
    key, window = window_key(nodes[skipped].member), BatchWindow(incarnation=1 << 40)
    store_of(wrong)._windows._windows[key] = window
    store_of(wrong).engine.write([(key, window.pack())])
    world.states.on_store = lambda *_: None  # the simulator would see it first
    run(world, 190)
    assert [node for node in nodes if node.disk.exists("damaged.1")] == [wrong]


@pytest.mark.parametrize("change", [add_role, shorten_lease])
def test_rows_without_history_are_compared_soon_after_a_start(change: Callable[[SimNode], None]) -> None:
    world, leader, wrong, _ = cluster()
    grant = LeaseGrantRequest(ID=LEASE, TTL=9000).SerializeToString()
    leader.processes["gateway"].actor.propose(CommandKind.LEASE_GRANT, grant, lambda *_: None)
    put(world, b"a")
    change(wrong)
    store_of(wrong).engine.flush()
    world.states.on_store = lambda *_: None
    wrong.lose_power("script")
    wrong.boot()
    run(world, 8)
    assert [node for node in world.nodes if node.disk.exists("damaged.1")] == [wrong]


@pytest.mark.parametrize("is_wrong", [False, True])
@pytest.mark.parametrize("is_third_down", [False, True])
def test_store_that_was_behind_is_deleted_only_if_its_successor_is_confirmed(
    *, is_wrong: bool, is_third_down: bool
) -> None:
    world, leader, behind, third = cluster()
    behind.lose_power("script")
    for key in (b"c", b"d", b"e"):
        put(world, key)
    if is_third_down:
        third.lose_power("script")
    if is_wrong:
        falsify(leader)
    behind.boot()
    run(world, 30)
    assert world.counts["log_snapshot_install_started"] == 1
    assert behind.disk.exists("damaged.1") == is_wrong
    assert unshared_folders(behind.disk) == ["damaged.1"] * is_wrong
    assert store_of(behind).is_corrupt == is_wrong


@pytest.mark.parametrize("is_of_leader", [False, True])
def test_unverified_copy_is_kept_as_a_witness(*, is_of_leader: bool) -> None:
    world, leader, behind, third = cluster()
    set_origin(behind, leader if is_of_leader else third)
    behind.lose_power("script")
    for key in (b"c", b"d", b"e"):
        put(world, key)
    third.lose_power("script")
    falsify(leader)
    behind.boot()
    run(world, 30)
    assert unshared_folders(behind.disk) == ["damaged.1"]


def set_origin(node: SimNode, source: SimNode) -> None:
    store = store_of(node)
    store.write_between_entries(store._with_origin(source.member))
    store.engine.flush()


def test_copy_that_returns_to_its_origin_is_still_a_copy() -> None:
    world, leader, behind, third = cluster()
    behind.lose_power("script")
    for key in (b"c", b"d", b"e"):
        put(world, key)
    third.lose_power("script")
    set_origin(leader, behind)
    falsify(leader)
    behind.boot()
    run(world, 30)
    assert store_of(behind).is_corrupt


@pytest.mark.parametrize("is_wrong", [False, True])
def test_store_that_was_behind_makes_room_for_a_snapshot_only_if_it_agrees(*, is_wrong: bool) -> None:
    world, leader, behind, third = cluster()
    behind.lose_power("script")
    for key in (b"c", b"d", b"e"):
        put(world, key)
    if is_wrong:
        falsify(leader)
    behind.boot()
    assert world.run_until(world.now_us + 30_000_000, lambda: world.counts["log_snapshot_installed"] > 1)
    assert behind.disk.exists("damaged.1")
    for node in (leader, third):
        node.lose_power("nothing verifies the copy")
    applier = behind.processes["applier"].actor
    applier.handle(SnapshotReceiveFailed(reason="", lacks_room=True), Source("raft"), applier._scheduler.now)
    assert behind.disk.exists("damaged.1") == bool(unshared_folders(behind.disk)) == is_wrong


def test_verified_copy_is_a_witness() -> None:
    world, leader, wiped, _ = cluster()
    wipe(wiped)
    wiped.boot()
    run(world, 8)
    assert len(voters(world)) == 3
    falsify(leader)
    run(world, 70)
    assert all(map(is_right, world.nodes))
    assert not store_of(leader).alarms.raised


def test_copy_is_promoted_without_a_silent_witness_and_verified_when_that_returns() -> None:
    world = started(size=5, snapshot_count=1, snapshot_catchup_entries=0)
    put(world, b"cold")
    silent, copy, *others = [node for node in world.nodes if node is not world.leader()]
    silent.lose_power("down")
    for node in (copy, *others):  # all that run then have copies of one store
        node.lose_power("damage")
        node.disk.remove_tree("store")
    for node in (copy, *others):
        node.boot()
    run(world, 20)
    wipe(copy)
    copy.boot()
    run(world, 15)
    assert copy.name in voters(world)
    assert store_of(copy).is_copy
    silent.boot()
    run(world, 70)
    assert not any(store_of(node).is_copy for node in world.nodes)


def test_member_that_cannot_apply_votes_and_even_leads_if_it_has_the_longest_log() -> None:
    """Otherwise the two members that run would elect nobody."""
    world, leader, damaged, behind = cluster()
    damaged.kill_group("its cache has the key")
    run(world, 3)
    behind.lose_power("down")
    damage(damaged)
    put(world, b"cold", until=lambda: store_of(damaged) is None)
    assert store_of(damaged) is None
    leader.lose_power("down")
    behind.boot()
    run(world, 20)
    assert world.leader() is behind
    assert is_right(damaged)


def test_members_that_all_have_other_damage_go_on_serving() -> None:
    world, *nodes = cluster()
    for node, key in zip(nodes, (b"cold", b"a", b"b"), strict=True):
        damage(node, key)
    run(world, 130)
    elections = world.counts["log_leader_elected"]
    put(world, b"later")
    run(world, 60)
    assert all(KV + b"later" in store_of(node).engine.rows for node in nodes)
    assert (world.counts["log_repair_needed"], world.counts["log_repair_started"]) == (3, 0)
    assert world.counts["log_leader_elected"] == elections

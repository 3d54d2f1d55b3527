"""Machines that lose their disks one after the other: who waits for a person, and when a member counts as ready."""

import pytest
from test_sim_repair import copy_directory, run, started, wipe

from actors.raft import lost_disks
from protocol.messages.membership import ChangeKind, MemberChange
from raft.configuration import MemberRecord
from testing.simulator.clients.operator import request_change
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.world import World


def lose_disk(node: SimNode) -> None:
    wipe(node)
    node.boot()
    run(node.world, 8)


def record_of(node: SimNode) -> MemberRecord:
    return node.world.logs.configurations.committed[-1].configuration.members[node.member]


def allow(world: World, node: SimNode) -> None:
    leader = world.leader()
    assert leader is not None
    request_change(leader, MemberChange(ChangeKind.ALLOW_REPAIR, node.member))
    run(world, 6)


@pytest.mark.slow
def test_second_lost_disk_waits_across_restarts_and_beyond_the_hour_until_it_is_allowed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = started()
    first, second, third = world.nodes
    lose_disk(first)
    for node in world.nodes:
        node.lose_power("all")
    for node in world.nodes:
        node.boot()
    run(world, 4)
    lose_disk(second)
    assert (world.counts["repair_new_identity"], record_of(second).is_held) == (1, True)
    with monkeypatch.context() as patch:
        patch.setattr(lost_disks, "WINDOW_MS", 1000)
        run(world, 6)
    assert (world.counts["repair_new_identity"], record_of(first).has_lost_disk) == (1, False)
    allow(world, second)
    assert world.counts["repair_new_identity"] == 2
    lose_disk(third)
    assert (world.counts["repair_new_identity"], record_of(third).is_held) == (2, True), "it was allowed for one"


@pytest.mark.slow
def test_lost_disk_after_the_hour_is_the_first_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lost_disks, "WINDOW_MS", 20_000)
    world = started()
    first, second, _ = world.nodes
    lose_disk(first)
    run(world, 10)
    assert record_of(first).has_lost_disk
    run(world, 10)
    lose_disk(second)
    assert world.counts["repair_new_identity"] == 2


@pytest.mark.slow
def test_clocks_that_jump_do_not_end_the_hour() -> None:
    world = started()
    first, second, _ = world.nodes
    lose_disk(first)
    for node in world.nodes:
        node.wall_clock_error_ms += 365 * 86_400_000
    run(world, 6)
    lose_disk(second)
    assert world.counts["repair_new_identity"] == 1


@pytest.mark.slow
def test_hold_ends_when_the_volume_is_back_and_nothing_is_allowed_in_advance() -> None:
    world = started()
    first, second, _ = world.nodes
    lose_disk(first)
    member, mount = second.member, copy_directory(second)
    lose_disk(second)
    mount()
    run(world, 4)
    allow(world, second)
    assert (second.member, record_of(second).is_held, record_of(second).is_allowed) == (member, False, False)
    lose_disk(second)
    assert (world.counts["repair_new_identity"], world.counts["log_repair_held"]) == (1, 2)


@pytest.mark.slow
@pytest.mark.parametrize("offset", range(4))
def test_quorum_survives_the_loss_of_another_member_at_the_moment_of_readiness(offset: int) -> None:
    world = started(offset, disposable_disks=True)
    for _ in range(2):
        repaired = world.nodes[0]
        wipe(repaired)
        repaired.boot()
        deadline_us = world.now_us + 20_000_000
        while "gateway" not in repaired.processes and world.now_us < deadline_us:
            world.run_until(world.now_us + 100)
        ready: list[bool] = []
        repaired.processes["gateway"].actor.readiness.on_ready = lambda ready=ready: ready.append(True)
        while not ready and world.now_us < deadline_us:
            world.run_until(world.now_us + 100)
        assert ready
        stopped = world.nodes[1 + offset % 2]
        stopped.lose_power("next")
        run(world, 6)
        assert world.leader() is not None
        stopped.boot()
        run(world, 3)
    assert not any(record_of(node).has_lost_disk for node in world.nodes)

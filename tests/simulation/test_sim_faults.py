"""Each fault kind is injected, has its effect, and is repaired."""

import random
from collections import Counter
from dataclasses import replace
from functools import partial

import pytest
from seeds import Run, passed, run_until, seeds

from protocol.entries import Entry, EntryKind, HardState
from protocol.errors import Corruption
from protocol.types import Index, MemberId, Millis, Term
from storage.wal.writer import Wal, WalOwner
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.settings import (
    SETTING_VALUES,
    describe_config,
    draw_config,
    draw_extreme_settings,
    plain_config,
)
from testing.simulator.cluster.world import World
from testing.simulator.faults.plan import FAULT_KINDS, FAULT_RATES, NO_FAULTS, draw_fault_plan
from testing.simulator.runs.options import Options
from testing.simulator.runs.phases import run_seed
from testing.simulator.runs.report import Report
from testing.simulator.storage.bit_rot import flip_log_bit
from testing.simulator.storage.faulty_disk import FaultyDisk
from testing.simulator.storage.power_cut_disk import DiskFull, SimDisk

OWNER = WalOwner(1, 2, 3)
CUTTING = Options(nodes=3, ticks=60, extreme_settings=frozenset({"raft.snapshot_count"}))
"""A short run. Only the number of entries before a log cut is extreme; all other values are defaults."""


def with_faults(*kinds: str, options: Options = CUTTING) -> Run:
    return partial(run_seed, options=replace(options, faults=frozenset(kinds)))


@pytest.mark.slow
@pytest.mark.parametrize("kind", [kind for kind in FAULT_KINDS if kind != "chunk_rot"])
def test_selected_fault_kind_is_injected_and_breaks_no_rule(kind: str) -> None:
    kinds = [kind, "power_cut", "cluster_cut"] if kind == "recovery_cut" else [kind]
    run_until(with_faults(*kinds), **{f"fault_{kind}": 1})


def test_run_without_faults_has_one_leader() -> None:
    report = passed(with_faults()(seeds()[0]))
    assert not [kind for kind in report.counts if kind.startswith("fault_")]
    assert report.counts["leaders"] == 1


def test_removed_fault_kind_does_not_change_others() -> None:
    """Fault kinds and values have their own random sources, so the minimizer can remove them one by one."""
    for seed in range(20):
        drawn = draw_fault_plan(seed, 1000)
        pinned = draw_fault_plan(seed, 1000, frozenset(drawn.kinds))
        assert pinned == drawn
        fewer = draw_fault_plan(seed, 1000, frozenset(drawn.kinds[1:]))
        assert all(fewer.rates[kind] == rate for kind, rate in drawn.rates.items() if kind in drawn.kinds[1:])
        extreme_settings = draw_extreme_settings(seed)
        assert draw_config(seed, 3, frozenset(extreme_settings)) == draw_config(seed, 3)


def test_seeds_include_every_fault_kind_and_extreme_value() -> None:
    kinds: Counter[str] = Counter()
    extreme_settings: Counter[str] = Counter()
    for seed in range(200):
        kinds.update(draw_fault_plan(seed, 1000).kinds)
        extreme_settings.update(draw_extreme_settings(seed))
    assert set(kinds) == set(FAULT_KINDS)
    assert set(extreme_settings) == set(SETTING_VALUES)
    assert max(kinds.values()) < 100, "no kind is active in most seeds"
    assert set(FAULT_RATES) < set(FAULT_KINDS)
    assert "raft.snapshot_count" in describe_config(draw_config(1, 3))


# --- clocks and stops ------------------------------------------------------------------------------


@pytest.fixture
def world() -> World:
    """Return a world with one node and no faults."""
    config = plain_config(1)
    return World(1, config, NO_FAULTS, ProductionActorFactory(config))


def test_changed_clock_is_monotonic_and_invertible(world: World) -> None:
    """With jumps, skew and stalls the clock never goes back, and `world_time_us` is the exact inverse of `now_ms`."""
    node, rng = world.nodes[0], random.Random(5)
    shown = node.clock.now_ms()
    for _ in range(300):
        world.now_us += rng.randrange(2_000_000)
        assert node.clock.now_ms() >= shown
        node.clock.set(ahead_us=rng.choice((0, rng.randrange(10**6))), rate=rng.choice((None, 1, 500, 2000)))
        shown = node.clock.now_ms()
        deadline = Millis(shown + rng.randrange(1, 1000))
        at_us = node.clock.world_time_us(deadline)
        now_us = world.now_us
        world.now_us = at_us
        assert node.clock.now_ms() >= deadline
        world.now_us = at_us - 1
        assert node.clock.now_ms() < deadline
        world.now_us = now_us


def test_clock_jump_wakes_actor_immediately(world: World) -> None:
    node = world.nodes[0]
    node.boot()
    world.run_until(50_000)
    raft = node.processes["raft"]
    before = raft.actor.deadline
    assert before is not None
    assert before > node.clock.now_ms()
    node.clock.set(ahead_us=10_000_000)
    world.run_until(world.now_us + 10_000)
    assert world.leader() is node, "the only member started an election immediately"


def test_node_whose_actor_is_killed_while_it_stops_goes_down(world: World) -> None:
    node = world.nodes[0]
    node.boot()
    world.run_until(1_000_000)
    node.stop()
    assert world.run_until(world.now_us + 1_000_000, lambda: "raft" not in node.processes)
    node.kill_actor("applier", "test")
    assert world.run_until(world.now_us + 1_000_000, lambda: not node.powered)


# --- disks -----------------------------------------------------------------------------------------


def test_write_to_full_disk_fails_and_is_recorded() -> None:
    disk = SimDisk(random.Random(1), capacity_bytes=100)
    port = FaultyDisk(disk, lambda: 0)
    file = port.open("file", create=True)
    file.write_at(0, b"x" * 100)
    assert not port.failed
    with pytest.raises(DiskFull):
        file.write_at(100, b"x")
    assert port.failed


def test_flipped_log_bit_is_detected() -> None:
    for seed in range(60):
        disk = SimDisk(random.Random(seed))
        wal = Wal.open(disk, OWNER, 4096)
        for index in range(1, 12):
            entry = Entry(Term(1), Index(index), EntryKind.COMMANDS, b"x" * 300)
            wal.append(HardState(Term(1), MemberId(1), Index(index - 1)), (entry,))
        wal.close()
        bit_rot = flip_log_bit(disk, random.Random(seed))
        assert bit_rot is not None
        with pytest.raises(Corruption, match=r"wal/.*\.wal"):
            Wal.open(disk, OWNER, 4096)
        bit_rot.undo()
        assert len(Wal.open(disk, OWNER, 4096).read_all()) == 11


def test_nodes_detect_flipped_bits() -> None:
    """A node whose log or store was damaged while it was off does not start until the disk is repaired."""
    run_until(with_faults("wal_rot", "store_rot"), bit_rot_noticed=2)


@pytest.mark.long
def test_damaged_snapshot_chunk_is_refused() -> None:
    options = replace(CUTTING, ticks=80, extreme_settings=CUTTING.extreme_settings | {"raft.snapshot_catchup_entries"})
    run = with_faults("chunk_rot", "partition", "power_cut", "pause_node", "bulk_cut", options=options)
    run_until(run, fault_chunk_rot=3, log_snapshot_installed=1)


# --- wrong frames ----------------------------------------------------------------------------------


def test_wrong_frames_are_refused_and_counted() -> None:
    """Frames of other clusters, versions and members, and invalid ones, reach no actor and cause no election."""

    def run(seed: int) -> Report:
        report = with_faults("wrong_frames")(seed)
        assert report.counts["leaders"] == 1, "a node has accepted a term of a million"
        return report

    run_until(run, frame_refusals=4, frame_faults=4)

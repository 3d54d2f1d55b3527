"""Whichever files vanish, that is noticed exactly if a moment within `keep` has needed them."""

from functools import partial
from itertools import combinations
from unittest.mock import patch

import pytest
from test_archive import HOUR_MS, World
from test_branches import production_and_child
from test_deposed_leader import Leader

from actors.runtime.effects import Log
from backup.archive import SCRUB_MS, Archive
from backup.catalog import About, History
from backup.losses import find_losses
from protocol.entries import LOG_START
from protocol.timeline import Origin
from protocol.versions import V0_3, V0_4, Version
from raft.configuration import Configuration, MemberRecord
from testing.simulator.storage.recorder import GENERATION


def world_with_gaps() -> World:
    world = World()
    for _ in range(2):
        world.seconds(2)
        world.copy()
        world.bucket.delete(world.seconds(2)[-1].name)
        world.copy()
    assert len(world.history().spans) == 3
    return world


def look(world: World, noted: About, *, is_time_sure: bool = True) -> tuple[bool, About]:
    catalog = world.archive.catalog()
    history = catalog.histories[world.generation]
    now_ms = world.unix_ms + (0 if is_time_sure else 1000 * HOUR_MS)
    return find_losses(catalog, history, noted, noted, world.point.index, now_ms, is_time_sure=is_time_sure)


def moments(history: History) -> set[int]:
    """Return the doubled indexes, and the times between them."""
    return {at for first, last in history.spans for at in range(2 * first.index, 2 * last.index + 1)}


@pytest.mark.parametrize("is_time_sure", [True, False])
def test_loss_of_any_files_before_the_last_copy_is_noticed_once(*, is_time_sure: bool) -> None:
    world = world_with_gaps()
    history, files, (_, noted) = world.history(), dict(world.bucket), look(world, About(keep_ms=HOUR_MS))
    names = [file.name for file in (*history.logs, *history.copies[:-1])]
    for lost in (each for count in range(4) for each in combinations(names, count)):
        world.bucket.update(files)
        for name in lost:
            world.bucket.delete(name)
        is_lossy, later = look(world, noted, is_time_sure=is_time_sure)
        assert is_lossy == (moments(world.history()) != moments(history)), lost
        assert not look(world, later)[0]


@pytest.mark.parametrize("was_cut", [False, True])
def test_log_file_that_vanishes_between_two_leaders_is_noticed_once(*, was_cut: bool) -> None:
    world = World()
    _, noted = look(world, About(keep_ms=HOUR_MS, voters=(1,)))
    _, missing, _ = world.seconds(3)
    world.bucket.delete(missing.name)
    if was_cut:
        world.archive.write_note(world.generation, "cut", missing.last.index)
    world.copy()
    is_lossy, later = look(world, noted)
    assert (is_lossy, look(world, later)[0]) == (not was_cut, False)


@pytest.mark.parametrize("keep_s", range(10))
def test_what_the_retention_deletes_is_no_loss(keep_s: int) -> None:
    world = world_with_gaps()
    _, noted = look(world, About(keep_ms=1000 * keep_s))
    world.tidy(noted.keep_ms)
    assert not any(look(world, noted, is_time_sure=each)[0] for each in (True, False))


def test_new_generation_misses_what_the_note_of_its_parent_has_promised() -> None:
    first, world = production_and_child(Origin.RESTORE)
    parent = world.history()
    world.archive.write_about(parent, look(world, parent.about)[1])
    world.branch(Origin.RESTORE, HOUR_MS)
    assert not look(world, world.history().about)[0]
    for file in first.history().files:
        world.bucket.delete(file.name)
    is_lossy, noted = look(world, world.history().about)
    assert (is_lossy, look(world, noted)[0]) == (True, False)


def test_each_file_is_read_once_a_week_and_a_flipped_bit_is_a_loss() -> None:
    world = World()
    world.seconds(5)
    history, (_, noted) = world.history(), look(world, About(keep_ms=HOUR_MS))
    names = [file.name for file in (*history.logs, *history.copies, *history.pieces.values())]
    spoil(world.bucket, names[-1])
    catalog = world.archive.catalog()
    assert not look(world, noted)[0]
    with patch.object(world.archive, "get", wraps=world.archive.get) as get:
        for now_ms in range(world.unix_ms, world.unix_ms + SCRUB_MS + 1, HOUR_MS):
            list(world.archive.tidy(catalog, world.generation, now_ms, noted.keep_ms))
    assert sorted(call.args[0] for call in get.call_args_list) == sorted(names)
    assert look(world, noted)[0]


def spoil(bucket: dict[str, bytes], name: str) -> None:
    bucket[name] = bytes([bucket[name][0] ^ 1]) + bucket[name][1:]


@pytest.mark.parametrize("folder", ["/pieces/", "/log/"])
def test_damage_that_the_weekly_read_finds_is_known_to_the_next_leader_until_it_is_mended(folder: str) -> None:
    leader = Leader(GENERATION.began_ms)
    leader.store.seconds(2)
    damaged = sorted(name for name in leader.bucket if folder in name)[-2 if folder == "/log/" else -1]
    index, sound = leader.store.point.index, leader.bucket[damaged]
    leader.read = leader.read.model_copy(update={"applied": index, "commit": index})
    leader.run(7000)  # past the first verification, which would find it too
    spoil(leader.bucket, damaged)
    with patch("backup.archive.SCRUB_MS", 1):
        while damaged not in leader._actor._archive.damaged:
            leader.read = leader.read.model_copy(update={"unix_ms": leader.read.unix_ms + 1000})
            leader.run(1000)
    leader.run(3000)
    assert damaged in Archive(leader.bucket).catalog().histories[GENERATION].damaged
    leader.bucket[damaged] = sound
    assert not Archive(leader.bucket).catalog().histories[GENERATION].damaged


@pytest.mark.parametrize(
    ("left", "is_loss"), [("log", True), ("a later copy", True), ("all", False), ("the files of release 0.3", False)]
)
def test_new_leader_reports_a_generation_that_has_lost_its_notes(left: str, *, is_loss: bool) -> None:
    """The last leader has gone on uploading into an emptied bucket."""
    leader = Leader(GENERATION.began_ms)
    store = leader.store
    if is_loss:
        leader.bucket.clear()
    store.seconds(1)
    if left in ("a later copy", "all"):
        store.store.version = V0_4
        store.copy()
    if left == "all":
        store.describe(HOUR_MS)
    leader.read = leader.read.model_copy(update={"lineage": store.lineage})
    assert any(each.event == "backup_vanished" for each in leader.run(2000) if isinstance(each, Log)) == is_loss
    assert bool(Archive(leader.bucket).catalog().histories[GENERATION].about.vanished_ms) == is_loss


@pytest.mark.parametrize("way", ["cut", "move", "force"])
def test_loss_of_any_files_is_noticed_once_although_a_new_copy_comes_first(way: str) -> None:
    for kept in (each for count in range(5) for each in combinations(range(4), count)):
        world = World()
        world.describe(HOUR_MS)
        logs = world.seconds(3)
        world.archive.write_about(world.history(), look(world, world.history().about)[1])
        for at, file in enumerate([*logs, *world.history().copies]):
            if at not in kept:
                world.bucket.delete(file.name)
        if not kept:
            world.bucket.delete(world.history().logs[0].name)
        if way == "cut":
            world.archive.write_note(world.generation, "cut", world.point.index)
            world.seconds(1)
            world.copy()
        elif way == "move":
            world.move(HOUR_MS)
        else:
            world.branch(Origin.FORCE, HOUR_MS)
        is_lossy, noted = look(world, world.history().about)
        assert (is_lossy, look(world, noted)[0]) == (len(kept) < 4, False), kept


def test_moments_between_a_skipped_entry_and_the_next_copy_are_no_loss() -> None:
    world = World()
    world.seconds(1)
    skipped = world.seconds(2)[0].last.index
    _, noted = look(world, About(keep_ms=HOUR_MS))
    world.seconds(1)
    with patch.object(world.archive, "write_copy", partial(world.archive.write_copy, skipped=skipped)):
        world.copy()
    assert len(world.history().spans) == 2
    assert not look(world, noted)[0]


@pytest.mark.parametrize("state", ["whole", "emptied", "reported", "reported long ago"])
@pytest.mark.parametrize("way", ["force", "copy"])
def test_leader_that_begins_a_generation_reports_the_loss_of_the_one_that_it_leaves(way: str, state: str) -> None:
    leader = Leader(GENERATION.began_ms * (way == "copy"))
    store = leader.store
    store.describe(HOUR_MS, vanished_ms={"reported": store.now_ms, "reported long ago": 1}.get(state, 0))
    if state == "emptied":
        leader.bucket.clear()
    change = {"is_copy": True} if way == "copy" else {"left_generation": GENERATION.began_ms}
    leader.read = leader.read.model_copy(update={"lineage": store.lineage, **change})
    leader.run(2000)
    *_, new = Archive(leader.bucket).catalog().histories.values()
    assert new.generation != GENERATION
    assert bool(new.about.vanished_ms) == (state in ("emptied", "reported"))


@pytest.mark.parametrize("version", [V0_3, V0_4])
@pytest.mark.parametrize("origin", [Origin.RECOVERY, Origin.FORCE, Origin.FORK])
def test_only_a_recovery_and_a_force_remember_the_generation_that_they_leave(origin: Origin, version: Version) -> None:
    record = MemberRecord("n1", (), (), 0)
    configuration = Configuration((1,), members={1: record}, version=version, generation=7)
    for each in (origin, Origin.FORCE):  # the second before a backup has begun
        configuration = Configuration.decode(configuration.alone(1, record).branched(each, LOG_START, 0, 1, 1).encode())
    assert (configuration.generation, configuration.left_generation) == (
        0,
        7 * (version == V0_4 and origin != Origin.FORK),
    )

"""Whichever files vanish, that is noticed exactly if a moment within `keep` has needed them."""

from itertools import combinations

import pytest
from test_archive import HOUR_MS, World

from backup.catalog import About, History
from backup.losses import find_losses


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


@pytest.mark.parametrize("keep_s", range(10))
def test_what_the_retention_deletes_is_no_loss(keep_s: int) -> None:
    world = world_with_gaps()
    _, noted = look(world, About(keep_ms=1000 * keep_s))
    world.tidy(noted.keep_ms)
    assert not any(look(world, noted, is_time_sure=each)[0] for each in (True, False))

"""A listing that lacks files of the plan gives no earlier end and no sure time, and a file that hangs stops none."""

import random
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from itertools import combinations
from pathlib import Path
from unittest import mock

import pytest
from test_archive import HOUR_MS, World
from test_branches import denying
from test_doubtful_times import Story

from backup.archive import SMALL_BYTES_MAX, Archive
from backup.bucket import BucketLate
from backup.catalog import ArchiveError, OutOfReach, Target
from backup.replay import Replay
from backup.succession import Claim
from commands.backup import END, Source
from testing.simulator.storage.memory_engine import SimEngine


@contextmanager
def source_of(world: World) -> Iterator[partial[Source]]:
    with (
        mock.patch("commands.backup.open_archive", return_value=Archive(world.bucket)),
        mock.patch("backup.reading.PosixDisk", return_value=(disk := world.replay()._disk)),
        mock.patch("backup.reading.RocksEngine", lambda _directory, path, _config: SimEngine(disk, path)),
    ):
        yield partial(Source, "s3://scripted", END, None, None)


@pytest.mark.parametrize("change", ["last files", "late note"])
def test_end_that_shrinks_after_the_plan_is_refused(change: str) -> None:
    world = World()
    logs = world.seconds(3)
    with source_of(world) as plan:
        source = plan()
        if change == "late note":
            world.archive.write_note(world.generation, "late", world.point.index + 1)
        else:
            world.bucket.delete(logs[-1].name)
        with pytest.raises(OutOfReach):
            source.replay(Path())


def test_verification_fails_if_the_end_shrinks_after_its_plan() -> None:
    world = World()
    logs = world.seconds(3)
    with source_of(world) as plan:
        source = plan()
        world.bucket.delete(logs[-1].name)
        with pytest.raises(ArchiveError, match="an earlier listing"):
            source.verify(Path(), every_copy=False)


def test_end_that_grows_after_the_plan_is_restored() -> None:
    world = World()
    with source_of(world) as plan:
        source = plan()
        world.seconds(2)
        assert source.replay(Path()).revision == world.store.revision


def test_end_that_shrinks_while_a_damaged_copy_is_passed_over_is_refused() -> None:
    world = World()
    world.seconds(1)
    world.copy(is_fresh=True)
    last, history, replay = world.seconds(2)[-1], world.history(), world.replay()
    piece = history.pieces[min(history.pieces_of(history.copies[-1]))].name
    world.bucket[piece] = bytes(len(world.bucket[piece]))

    def get(name: str) -> bytes:
        if name == piece:
            world.bucket.pop(last.name, None)
        return world.bucket[name]

    with mock.patch.object(world.bucket, "get", get), pytest.raises(OutOfReach, match="an earlier listing"):
        replay.restore("restored", world.generation, Target())


def test_restore_at_the_start_needs_the_end_that_its_claim_has_seen() -> None:
    world = World()
    last = world.seconds(2)[-1]
    claim = Claim(world.archive, world.history(), 99)
    world.bucket.delete(last.name)
    with source_of(world) as plan, pytest.raises(OutOfReach, match="an earlier listing"):
        plan(known=claim.history)


def test_doubt_of_the_plan_outlasts_the_generation_that_has_shown_it() -> None:
    story = Story()
    world, first = story.world, story.world.generation
    world.describe(HOUR_MS)
    story.write(3, 20_000)
    world.move(HOUR_MS)
    story.write(2)
    planned = world.archive.catalog().histories[first]
    for file in world.history().listed:
        world.bucket.delete(file.name)
    replay: Replay = world.replay()
    replay.known = planned
    with pytest.raises(ArchiveError, match="no sure time"):
        replay.restore("restored", first, Target(unix_ms=story.made_ms[4] + 500))


@contextmanager
def hanging(world: World, *names: str) -> Iterator[list[str]]:
    """Return a context in which these files get no answer, with the requests for them."""
    asked: list[str] = []

    def get(name: str) -> bytes:
        if name in names:
            asked.append(name)
            raise BucketLate(name)
        return world.bucket[name]

    with mock.patch.object(world.bucket, "get", get):
        yield asked


@pytest.mark.parametrize("threads", [1, 4])
@pytest.mark.parametrize("value_bytes", [1, 2 * SMALL_BYTES_MAX])
def test_files_that_hang_give_the_answers_of_files_that_may_not_be_read(value_bytes: int, threads: int) -> None:
    world = World()
    world.describe(HOUR_MS)
    world.seconds(1)
    world.copy()
    world.describe(2 * HOUR_MS)
    world.archive.write_note(world.generation, "seen", 1)
    world.put(b"large", random.randbytes(value_bytes))
    world.seconds(1)

    def answers(archive: Archive) -> tuple[object, ...]:
        history = archive.catalog().histories[world.generation]
        return history.about, history.unread_about, history.named_end, history.spans, history.damaged

    for names in (*combinations(world.bucket, 1), *combinations(world.bucket, 2)):
        with hanging(world, *names):
            found = answers(Archive(world.bucket, threads=threads))
        assert found == answers(denying(world, names)), names


def test_log_file_that_hangs_stops_only_the_restores_that_need_it() -> None:
    world = World()
    first, middle, last = world.seconds(3)
    for log in (middle, last):
        with hanging(world, log.name):
            assert world.restore(revision=first.last.revision).revision == first.last.revision
            with pytest.raises(OutOfReach, match=log.name):
                world.restore()


def test_note_that_has_hung_delays_few_listings_and_counts_again_when_it_comes() -> None:
    world = World()
    archive = Archive(world.bucket)
    with hanging(world, *(name for name in world.bucket if "/about/" in name)) as asked:
        assert all(archive.catalog().histories[world.generation].unread_about for _ in range(20))
    assert len(asked) == 2 * 2 * 3
    assert [archive.catalog() for _ in range(20)][-1].histories[world.generation].about


@pytest.mark.parametrize("what", ["one piece", "that once", "all pieces"])
def test_piece_that_hangs_is_replaced_by_an_earlier_copy_and_the_log(what: str) -> None:
    """One that is late only beside others can be so because the link is slow."""
    world = World()
    world.seconds(1)
    world.copy(is_fresh=True)
    history, replay = world.history(), world.replay()
    (piece,) = history.pieces_of(history.copies[-1])
    names = [name for name in world.bucket if ("/pieces/" if what == "all pieces" else piece) in name]
    with hanging(world, *names) as asked:
        if what == "that once":
            get = world.bucket.get
            world.bucket.get = lambda name: world.bucket[name] if asked else get(name)
        with nullcontext() if what == "one piece" else pytest.raises(BucketLate if "once" in what else ArchiveError):
            assert replay.restore("restored", world.generation, Target()).revision == world.point.revision
    assert sorted(replay._archive.damaged) == sorted(names) * (what != "that once")

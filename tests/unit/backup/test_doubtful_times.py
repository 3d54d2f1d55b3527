"""With clocks that jump, the store and its backup answer each time exactly, or name revisions around it."""

import random
import re
from contextlib import nullcontext
from datetime import UTC, datetime
from functools import partial
from unittest import mock

import pytest
from test_archive import HOUR_MS, World

from backup import plans
from backup.catalog import ArchiveError, Target
from backup.gaps import gaps_of
from backup.names import Point
from backup.replay import begin_new_cluster
from protocol.commands import EMPTY_BATCH
from protocol.entries import LOG_START, EntryKind, LogPosition, with_time
from protocol.errors import ClientError
from protocol.timeline import Origin
from protocol.types import Index, Term
from protocol.versions import NEWEST, V0_3, Version
from raft.configuration import Configuration
from storage.bbolt import BoltFile
from storage.mvcc.records import LINEAGE_KEY
from storage.mvcc.stamps import highest_ms, last_doubt, revisions_at
from storage.mvcc.store import MvccStore
from storage.snapshot_file import StoreBuilder, etcd_file, highest_time_in, last_time_in
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.store_driver import CLUSTER, MEMBER

YEAR_MS = 365 * 24 * HOUR_MS


class Story:
    """Writes a second apart, with the true time of each revision."""

    def __init__(self, *, is_upgraded: bool = False, version: Version = NEWEST) -> None:
        self.world = World(version=V0_3)
        self.true_ms, self.world.unix_ms = self.world.unix_ms, None
        self.world.apply(EntryKind.CONFIGURATION, Configuration((1,), version=version).encode())
        if not is_upgraded:
            self.world.apply(EntryKind.COMMANDS, with_time(EMPTY_BATCH, self.true_ms + 1))
        self.made_ms = {self.world.store.revision: self.true_ms}
        self.world.bucket.unix_ms = lambda: self.true_ms
        self.highest_ms = self.world.store.unix_ms

    def write(self, count: int, error_ms: int = 0, *, is_doubtful: bool = False, per_file: int = 1) -> None:
        world = self.world
        for number in range(1, count + 1):
            self.true_ms += 1000
            world.unix_ms, world.is_doubtful = self.true_ms + error_ms, is_doubtful
            self.made_ms[world.put(b"key").response.header.revision] = self.true_ms
            store = world.store
            self.highest_ms = max(self.highest_ms, store.unix_ms)
            assert highest_ms(store.engine, store.state()) == store.highest_ms >= self.highest_ms, "it never falls"
            if number % per_file == 0 or number == count:
                world.log()

    def jump(self) -> None:
        """Let the leader tell that its clock has become right."""
        self.world.unix_ms = None
        self.world.apply(EntryKind.COMMANDS, with_time(EMPTY_BATCH, self.true_ms, has_jumped=True))
        self.world.log()

    def answers(self, unix_ms: int) -> tuple[tuple[int, int], tuple[int, int] | None]:
        """Return the bounds of the store, and those of the backup if it names any."""
        world = self.world
        world.measure(0)
        live = revisions_at(world.store.engine, world.store.state(), unix_ms, self.true_ms)
        try:
            return live, (world.restore(unix_ms=unix_ms, now_ms=self.true_ms).revision,) * 2
        except ArchiveError as error:
            bounds = re.search(r"from (\d+) to (\d+)", str(error))
            return live, bounds and (int(bounds[1]), int(bounds[2]))

    def check(self) -> list[int]:
        """Ask between all writes; return the revisions that both have found exactly."""
        exact = []
        for revision, made_ms in self.made_ms.items():
            answers = self.answers(made_ms + 500)
            assert all(first <= revision <= last for first, last in filter(None, answers)), (revision, answers)
            exact += [revision] * (answers == ((revision, revision),) * 2)
        return exact


@pytest.mark.parametrize("error_ms", [YEAR_MS, -YEAR_MS, 600_000])
def test_times_that_the_leader_doubts_answer_nothing_and_spoil_nothing(error_ms: int) -> None:
    story = Story()
    story.write(2)
    story.write(2, error_ms, is_doubtful=True)
    story.write(3)
    assert story.check() == [2, 3, 7, 8]
    assert story.answers(story.made_ms[5]) == ((4, 6), (4, 6))


@pytest.mark.parametrize("error_ms", [YEAR_MS, 30 * HOUR_MS, -YEAR_MS])
def test_a_wrong_clock_that_nobody_has_seen_jump_is_found_out(error_ms: int) -> None:
    """The member has started with it. Until its next write, only the clock of whoever asks shows that."""
    story = Story()
    story.write(2)
    story.write(2, error_ms)
    story.check()
    story.write(3)
    assert story.check() == [2, 3, 7, 8]


@pytest.mark.parametrize(("night_h", "first_error_h", "second_error_h"), [(14, 0, -5), (0, 5, 0)])
def test_of_two_clocks_that_differ_by_hours_either_can_be_wrong(
    night_h: int, first_error_h: int, second_error_h: int
) -> None:
    """The log is the same if a clock is behind after a night without entries, and if the one before it was ahead."""
    story = Story()
    story.write(2)
    story.true_ms += night_h * HOUR_MS
    story.write(2, first_error_h * HOUR_MS)
    story.world.copy()
    story.write(2, second_error_h * HOUR_MS)
    story.check()
    for _ in range(12):
        story.true_ms += HOUR_MS // 2
        story.write(1)
    story.world.tidy()
    exact = story.check()
    assert exact[:2] == [2, 3]
    assert exact[2] > 8


@pytest.mark.slow
@pytest.mark.parametrize("is_seen", [False, True])
def test_a_clock_that_has_been_ahead_for_longer_than_its_error_is_doubted_from_its_jump(is_seen: bool) -> None:
    """`is_seen`: the leader has seen the correction."""
    story = Story()
    story.write(2)
    story.write(1, 20_000, is_doubtful=True)
    story.write(30, 20_000, per_file=10)
    story.write(2, is_doubtful=is_seen)
    story.check()
    story.write(25, per_file=5)
    exact = story.check()
    assert exact[:2] == [2, 3]
    assert 50 < exact[2] < 60


@pytest.mark.parametrize(("hours", "more"), [(5, 9), (48, 9), (12, 0)])
def test_a_clock_that_is_set_forward_soon_after_a_start_has_been_behind(hours: int, more: int) -> None:
    story = Story()
    story.true_ms += HOUR_MS
    story.write(2)
    story.true_ms += (hours + more) * HOUR_MS
    story.world.unix_ms = None
    story.world.apply(EntryKind.NOOP, b"")
    story.write(2, -hours * HOUR_MS)
    story.jump()
    story.write(1, is_doubtful=True)
    story.write(3)
    assert story.answers(story.made_ms[5] - HOUR_MS) == ((4, 7), (4, 7))
    assert story.check() == [2, 3, 8, 9]


@pytest.mark.parametrize("origin", [Origin.RECOVERY, Origin.RESTORE])
@pytest.mark.parametrize("was_doubtful", [False, True])
def test_no_revision_is_named_for_a_time_whose_writes_may_be_lost(origin: Origin, was_doubtful: bool) -> None:
    story = Story()
    story.write(2)
    world = story.world
    if was_doubtful:
        world.is_doubtful = True
        world.grant(1)
        world.log()
        world.is_doubtful = False
    if origin is Origin.RESTORE:
        assert Point.of(begin_new_cluster(world.restore(), world.store.term + 1, None, 0)).is_doubtful
        world.store.begin_gap(world.store.revision)
    else:
        world.unix_ms = None
        world.apply(EntryKind.CONFIGURATION, Configuration((1,)).branched(origin, LOG_START, 0, 1, 1).encode())
    world.unix_ms = None
    world.apply(EntryKind.NOOP, b"")
    gap, engine = world.store.revision, world.store.engine  # a recovery skips revisions
    assert revisions_at(engine, world.store.state(), story.made_ms[4] + 500) == (gap, gap + 1), "before a write too"
    world.unix_ms = story.true_ms = story.true_ms + 60_000
    world.apply(EntryKind.NOOP, b"")
    story.write(1)
    times = (story.made_ms[3] + 500, story.made_ms[4] + 500, story.made_ms[gap + 1] - 500, story.made_ms[gap + 1])
    found = [revisions_at(world.store.engine, world.store.state(), each) for each in times]
    assert found == [(3, 3), (gap, gap + 1), (gap, gap), (gap + 1, gap + 1)]


def test_a_time_means_the_millisecond_in_which_it_lies() -> None:
    assert [Target.of(datetime(1970, 1, 1, 0, 0, 7, us, UTC)).unix_ms for us in (0, 999, 1000)] == [7000, 7000, 7001]


def test_a_restore_of_cluster_version_0_3_has_its_gap_too() -> None:
    restored = World().restore()
    restored.version = V0_3
    state = begin_new_cluster(restored, restored.term + 1, 1000, restored.unix_ms + 5000)
    found = [revisions_at(restored.engine, state, restored.unix_ms + later_ms) for later_ms in (4000, 6000)]
    assert (state.doubts, found) == (0, [(1000, 1001), (1000, 1000)])


def test_a_clock_that_has_been_days_ahead_for_longer_than_that_is_doubted_from_its_leap() -> None:
    story = Story()
    story.write(2)
    for _ in range(6):
        story.write(1, 48 * HOUR_MS)
        story.true_ms += 12 * HOUR_MS
    story.write(1, 48 * HOUR_MS)
    story.write(2)
    assert story.check()[:1] == [2]


@pytest.mark.parametrize(("error_ms", "off_ms"), [(120 * HOUR_MS, 48 * HOUR_MS), (-12 * HOUR_MS, 3000)])
def test_a_second_start_or_leap_does_not_hide_the_first(error_ms: int, off_ms: int) -> None:
    story = Story()
    story.true_ms += HOUR_MS
    story.write(2)
    for pause_ms in (max(0, -error_ms), off_ms):
        story.true_ms += pause_ms
        story.world.unix_ms = None
        story.world.apply(EntryKind.NOOP, b"")
        story.write(2, error_ms)
    if error_ms < 0:
        story.jump()
    story.write(1, is_doubtful=error_ms < 0)
    story.write(3)
    assert story.answers(story.made_ms[4] + HOUR_MS * (error_ms < 0) + 500)[0][0] == 4
    assert not set(story.check()) & {5, 6}


def test_a_time_that_was_taken_back_during_a_gap_answers_nothing() -> None:
    story = Story()
    story.write(2)
    world = story.world
    world.unix_ms = None
    world.apply(EntryKind.NOOP, b"")
    story.write(40, 30_000, per_file=10)
    with mock.patch.object(world, "log"):
        story.write(40)
    world.archived = world.point.index
    world.copy()
    story.write(2)
    assert not set(story.check()) & set(range(5, 45))


def test_a_later_restart_does_not_hide_the_start_at_which_the_clock_became_wrong() -> None:
    story = Story()
    story.write(2)
    for pause_ms in (0, 15_000):
        story.true_ms += pause_ms
        story.world.unix_ms = None
        story.world.apply(EntryKind.NOOP, b"")
        story.write(20, 30_000, per_file=10)
    story.write(40, per_file=10)
    assert story.check()[:1] == [2]


def test_the_revisions_that_a_restore_skips_are_not_doubtful() -> None:
    story = Story()
    story.write(2)
    world, restored = story.world, story.world.restore()
    for revision in (500, 1000):  # twice without a write
        begin_new_cluster(restored, restored.term + 1, revision, 0)
        world.store = restored = MvccStore(restored.engine, CLUSTER, MEMBER)
    story.write(1)
    doubt = last_doubt(restored.engine)
    assert doubt is not None
    assert (doubt.first, doubt.last) == (1001, 1000)


def test_a_clock_that_is_hours_behind_casts_doubt_only_on_those_hours() -> None:
    story = Story()
    for _ in range(10):
        story.true_ms += HOUR_MS // 2
        story.write(1)
    story.write(2, -3 * HOUR_MS)
    story.write(2)
    assert story.check() == [2, 3, 4, 5, 15]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(25))
def test_every_answer_is_exact_or_refused(seed: int) -> None:
    rng, story = random.Random(seed), Story()
    for _ in range(6):
        error_ms = rng.choice((0, 0, YEAR_MS, 3 * HOUR_MS, -YEAR_MS, -600_000))
        story.write(rng.randint(1, 3), error_ms, is_doubtful=rng.random() < 0.4, per_file=rng.choice((1, 3)))
        if rng.random() < 0.3:
            story.world.copy()
        if rng.random() < 0.3:
            story.world.tidy()
        story.write(rng.randint(1, 2))
    story.check()
    story.true_ms += 4 * HOUR_MS
    story.write(2)
    assert story.world.store.revision - 1 in story.check()


@pytest.mark.parametrize("later_writes", [0, 2])
def test_times_that_only_a_later_generation_takes_back_are_doubtful_in_its_parent_too(later_writes: int) -> None:
    """With later writes of the parent, the child is a branch."""
    story = Story()
    world, parent = story.world, story.world.generation
    world.describe(HOUR_MS)
    story.write(2)
    story.write(3, 600_000)
    world.unix_ms = story.true_ms
    with mock.patch.object(world, "describe"), mock.patch.object(world, "copy"):
        world.branch(Origin.RECOVERY, HOUR_MS)
    child, world.generation = world.generation, parent
    story.write(later_writes, 600_000)
    world.generation = child
    world.describe(HOUR_MS)
    world.copy()
    story.write(2)
    assert len(world.archive.catalog().tips()) == 1 + bool(later_writes)
    with pytest.raises(ArchiveError, match="no sure time"):
        world.replay().restore("restored", parent, Target(unix_ms=story.made_ms[6] + 500))
    assert world.replay().restore("restored", parent, Target(unix_ms=story.made_ms[2] + 500)).revision == 2


def test_a_cluster_that_was_founded_with_its_clock_ahead_was_not_empty_before_its_first_time() -> None:
    story = Story()
    story.write(3, 2 * HOUR_MS)
    story.write(1)
    store = story.world.store
    assert revisions_at(store.engine, store.state(), story.made_ms[3])[1] >= 3


@pytest.mark.slow
def test_a_doubt_within_one_file_reaches_back_a_day_until_a_copy_tells_how_far() -> None:
    story = Story()
    story.write(2)
    world = story.world
    world.unix_ms = None
    world.apply(EntryKind.NOOP, b"")
    story.write(10, 30_000)
    with mock.patch.object(world, "log"):
        story.write(40)
    story.write(2)
    assert (world.history().hides_doubt, [each for each in story.check() if each < 40]) == (True, [])
    story.write(1, is_doubtful=True)  # neither a later doubt nor a compaction may hide it from the copy
    story.write(1)
    store, live = world.store, story.answers(story.made_ms[8])[0]
    world.compact(store.revision)
    world.finish_compaction()
    world.log()
    world.copy()
    assert (world.history().hides_doubt, world.restore(unix_ms=story.made_ms[3] + 500).revision) == (False, 3)
    world.measure(0)
    with pytest.raises(ArchiveError, match=f"from {live[0]} to"):
        world.restore(unix_ms=story.made_ms[8])


def test_a_start_at_a_saved_time_before_the_last_entry_is_a_start_too() -> None:
    story = Story()
    story.write(1)
    story.true_ms += HOUR_MS
    story.write(8)
    story.true_ms += 8 * HOUR_MS
    story.world.unix_ms = None
    story.world.apply(EntryKind.NOOP, b"")
    story.write(20, -8 * HOUR_MS - 5000)
    story.jump()
    story.write(1, is_doubtful=True)
    story.write(2)
    assert not set(story.check()) & set(range(12, 32))


@pytest.mark.parametrize("error_ms", [9000, -9000])
def test_a_start_explains_a_small_step_too(error_ms: int) -> None:
    story = Story()
    story.write(2)
    story.true_ms += HOUR_MS
    story.world.unix_ms = None
    story.world.apply(EntryKind.NOOP, b"")
    story.write(30, error_ms)
    story.write(1, error_ms, is_doubtful=True)  # one of two clocks is corrected first
    story.jump()
    story.write(20)
    assert not set(story.check()) & set(range(5, 35))


def test_the_first_start_explains_a_jump_too() -> None:
    with mock.patch.object(World, "seconds"):
        story = Story()
    story.write(40, 15_000)
    story.jump()
    story.write(20)
    store = story.world.store
    for revision in (2, 10, 30):
        first, last = revisions_at(store.engine, store.state(), story.made_ms[revision] + 500)
        assert first <= revision < last


def test_clocks_that_only_disagree_take_nothing_back() -> None:
    story = Story()
    story.write(3)
    story.true_ms += 60_000
    story.write(1, is_doubtful=True)
    story.write(2)
    assert story.check()[:3] == [2, 3, 4]


def test_the_first_file_after_a_doubt_is_never_merged() -> None:
    story = Story()
    story.write(1, is_doubtful=True)
    story.write(8)
    history = story.world.history()
    first = next(log for log in history.logs if log.last.doubts == 2)
    merged = [log for group in plans.merges(history, 2) for log in group]
    assert (first in merged, history.logs[-2] in merged) == (False, True)


@pytest.mark.parametrize("error_ms", [25_000, 48 * HOUR_MS])
def test_the_first_start_explains_an_error_of_any_size(error_ms: int) -> None:
    story = Story()
    world = story.world
    world.store = store = MvccStore(SimEngine(world.disk, "empty"), CLUSTER, MEMBER)
    world.apply(EntryKind.CONFIGURATION, Configuration((1,)).encode())
    with mock.patch.object(world, "log"):
        story.write(60, error_ms)
        story.write(2)
    for unix_ms in (story.made_ms[30], story.true_ms + 1000):
        assert revisions_at(store.engine, store.state(), unix_ms) == (1, 63)


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_gap_stays_one_if_the_time_of_its_end_is_taken_back(*, has_ended: bool) -> None:
    story = Story()
    world = story.world
    story.write(1)
    story.true_ms += HOUR_MS
    story.write(1)
    world.apply(EntryKind.NOOP, b"")
    world.unix_ms = story.true_ms = story.true_ms + 1000
    world.apply(EntryKind.COMMANDS, EMPTY_BATCH)
    world.store.begin_gap(world.store.revision)
    story.true_ms += 60_000
    world.unix_ms, world.is_doubtful = story.true_ms - 30_000, not has_ended
    world.apply(EntryKind.COMMANDS, EMPTY_BATCH)
    lost_ms = story.true_ms - 10_000
    story.jump()
    for _ in range(2):
        assert revisions_at(world.store.engine, world.store.state(), lost_ms) == (4, 5)
        story.write(1)


@pytest.mark.parametrize("error_ms", [HOUR_MS, 48 * HOUR_MS, YEAR_MS])
def test_a_child_that_begins_before_its_branch_point_doubts_the_times_that_can_be_wrong(error_ms: int) -> None:
    """It comes from a snapshot file, so it does not know since when its parent was ahead."""
    story = Story()
    world, parent = story.world, story.world.generation
    world.describe(HOUR_MS)
    story.write(2)
    story.write(3, error_ms)
    history = world.history()
    branch = mock.Mock(branch=mock.Mock(index=history.end.index), unix_ms=story.true_ms, branch_ms=history.end.unix_ms)
    generation = parent._replace(began_ms=story.true_ms)
    history.learn_times(mock.Mock(generation=generation, timelines_after=lambda _: [branch], _first_ms={}))
    with pytest.raises(ArchiveError):
        history.base(Target(unix_ms=story.made_ms[4] + 500))


def test_a_jump_after_a_restore_to_an_earlier_moment_leaves_the_times_of_the_parent() -> None:
    story = Story()
    world, parent = story.world, story.world.generation
    world.describe(HOUR_MS)
    story.write(2)
    with mock.patch.object(world, "describe"), mock.patch.object(world, "copy"):
        world.branch(Origin.RECOVERY, HOUR_MS)
    child, world.generation = world.generation, parent
    story.write(4)
    world.generation = child
    world.describe(HOUR_MS)
    world.copy()
    story.jump()
    assert world.replay().restore("restored", parent, Target(unix_ms=story.made_ms[5] + 500)).revision == 5


def test_a_store_from_a_snapshot_doubts_the_times_before_its_last_one() -> None:
    story = Story()
    world = story.world
    world.store.write_between_entries({LINEAGE_KEY: b"\x90"})
    story.write(3)
    file = BoltFile(b"".join(etcd_file(world.store.engine).pieces()))
    engine = SimEngine(world.disk, "from a file")
    StoreBuilder(engine, world.term, world.store.applied).build(file)
    world.store, story.highest_ms = MvccStore(engine, CLUSTER, MEMBER), 0
    for error_ms in (-50_000, -50_000, 0):
        story.write(1, error_ms)
    assert revisions_at(engine, world.store.state(), story.made_ms[6]) == (5, 7)
    with pytest.raises(ClientError):
        revisions_at(engine, world.store.state(), story.made_ms[2])
    assert revisions_at(engine, world.store.state(), story.true_ms) == (8, 8)


@pytest.mark.parametrize("error_ms", [0, 60_000, 5 * HOUR_MS])
@pytest.mark.parametrize("idle_ms", [0, 6 * HOUR_MS])
@pytest.mark.parametrize("has_grandparent", [False, True])
def test_a_doubt_reaches_the_parent_of_a_snapshot_file(error_ms: int, idle_ms: int, *, has_grandparent: bool) -> None:
    """The clock is wrong from the founding until some time after the restore."""
    story = Story()
    world, first = story.world, story.world.generation
    world.store.write_between_entries({LINEAGE_KEY: b"\x90"})
    world.describe(HOUR_MS)
    story.write(3, error_ms)
    for _ in range(3):  # the terms of a file's cluster begin anew
        world.start()
    story.write(2, error_ms)
    if has_grandparent:
        world.branch(Origin.FORCE, HOUR_MS)
    file = BoltFile(b"".join(etcd_file(world.store.engine).pieces()))
    engine, applied = SimEngine(world.disk, "from a file"), world.store.applied
    StoreBuilder(engine, Term(1), applied).build(file)
    world.store, world.term, story.highest_ms = MvccStore(engine, CLUSTER, MEMBER), Term(1), 0
    world.branch(Origin.RESTORE, HOUR_MS)
    end = world.archive.catalog().with_data()[-2].end
    own = world.lineage[-1]._replace(branch=LogPosition(end.term, end.index), first=Index(1), highest_ms=0)
    world.lineage = (*world.lineage[:-1], own)
    world.describe(HOUR_MS)
    story.write(2, error_ms)
    story.true_ms += idle_ms
    story.write(1, error_ms)
    story.write(2)
    with pytest.raises(ArchiveError, match="no sure time") if error_ms else nullcontext():
        found = world.replay().restore("restored", first, Target(unix_ms=story.made_ms[3] + error_ms + 500))
        assert found.revision == 3


def test_a_snapshot_has_the_highest_time_although_it_was_taken_back() -> None:
    story = Story()
    story.world.store.write_between_entries({LINEAGE_KEY: b"\x90"})
    story.write(3)
    story.write(1, -HOUR_MS)
    file = BoltFile(b"".join(etcd_file(story.world.store.engine).pieces()))
    assert last_time_in(file) < highest_time_in(file) == story.highest_ms


def test_the_moments_between_a_skipped_entry_and_the_next_copy_are_a_gap() -> None:
    world = World()
    skipped = world.seconds(3)[1].last
    with mock.patch.object(world.archive, "write_copy", partial(world.archive.write_copy, skipped=skipped.index)):
        world.copy()
    world.seconds(1)
    assert all(
        group[0].first >= skipped.index or group[-1].last < skipped for group in plans.merges(world.history(), 3)
    )
    assert [(each.first.revision, each.last.revision) for each in world.history().spans] == [(2, 3), (5, 6)]


@pytest.mark.parametrize("is_stepped", [True, False])
def test_a_second_boot_at_the_same_old_time_leaves_the_first_run_doubtful(*, is_stepped: bool) -> None:
    story = Story()
    image_ms = story.true_ms
    story.true_ms += 40 * 24 * HOUR_MS
    story.write(3)
    story.write(1, image_ms + 1000 - story.true_ms)
    if is_stepped:
        story.jump()
    story.true_ms += 60_000
    story.write(1)
    assert story.check() == []


def test_time_before_the_first_entry_of_a_new_cluster_version_is_refused() -> None:
    """The start before it can have been that of an image."""
    story = Story(is_upgraded=True)
    story.write(2)
    assert story.check() == [3]


def test_a_copy_of_a_boot_at_an_old_time_makes_no_earlier_moment_old() -> None:
    story, day_ms = Story(), 24 * HOUR_MS
    world = story.world
    world.describe(30 * day_ms)
    story.true_ms += 40 * day_ms
    story.write(2)
    world.copy()
    with mock.patch.object(story, "true_ms", story.true_ms - 40 * day_ms):
        story.write(1)
        world.copy()
    for _ in range(60):
        story.true_ms += HOUR_MS
        story.write(1)
    world.tidy(30 * day_ms)
    assert world.restore(revision=3).revision == 3


def test_a_leap_past_the_times_that_a_wrong_boot_has_given_up_doubts_them_however_late() -> None:
    story, off_ms = Story(), 72 * HOUR_MS
    story.write(2)
    story.true_ms += off_ms
    story.write(3)
    for _ in range(3):
        story.write(1, -off_ms)
        story.true_ms += HOUR_MS
    story.write(3)
    assert story.world.store.revision - 1 in story.check()


def test_an_undone_leap_makes_no_time_sure_that_was_doubted_before_it() -> None:
    story = Story()
    story.write(3)
    story.write(1, -HOUR_MS)
    story.write(2, YEAR_MS)
    story.write(2, -600_000)
    story.write(3)
    assert story.world.store.revision - 1 in story.check()


def upgraded_after(error_ms: int, *, is_compacted: bool = False) -> Story:
    """Return a story whose revision 4 had a wrong clock at version 0.3, which never lets a time go back."""
    story = Story(is_upgraded=True, version=V0_3)
    story.write(1)
    story.write(1, error_ms)
    story.write(1, max(error_ms - 1000, 0))
    if is_compacted:
        story.world.compact(5)
    story.world.unix_ms = None
    story.world.apply(EntryKind.CONFIGURATION, Configuration((1,)).encode())
    return story


@pytest.mark.parametrize("is_compacted", [False, True])
@pytest.mark.parametrize("doubtful", [0, 2])
def test_a_clock_that_was_far_ahead_at_version_0_3_spoils_no_later_time(doubtful: int, *, is_compacted: bool) -> None:
    story = upgraded_after(YEAR_MS, is_compacted=is_compacted)
    story.write(doubtful, is_doubtful=True)
    story.write(2)
    story.world.copy()
    story.write(2)
    story.made_ms = {revision: at for revision, at in story.made_ms.items() if revision > 5 or not is_compacted}
    assert story.check()[-2:] == [7 + doubtful, 8 + doubtful]
    assert not story.world.store.doubts % 2


def test_the_backup_ages_and_its_gaps_end_after_a_clock_that_was_far_ahead_at_version_0_3() -> None:
    story = upgraded_after(YEAR_MS)
    world = story.world
    world.start()
    world.log()
    world.unix_ms = story.true_ms
    world.copy()
    story.write(2)
    assert all(gap.before for gap in gaps_of(world.history()))
    for _ in range(3):
        story.true_ms += HOUR_MS
        story.write(1)
        world.copy()
        world.tidy(HOUR_MS)
    assert world.history().spans[0].first.revision == world.store.revision - 1


@pytest.mark.parametrize("earlier", [0, 1])
def test_a_clock_that_is_far_behind_after_the_rise_answers_nothing_once_it_is_set(earlier: int) -> None:
    story = upgraded_after(0)
    story.write(earlier)
    story.write(2, -YEAR_MS)
    assert story.world.store.doubts % 2 == earlier, "a sure time of version 0.4 is not given up"
    story.write(4)
    assert story.check()[-1] == story.world.store.revision - 1


@pytest.mark.parametrize("error_ms", [20_000, 600_000, YEAR_MS])
@pytest.mark.parametrize("later", ["move", "move move", "rollback", "force", "force move", "move force"])
@pytest.mark.parametrize("has_moved", [False, True])
def test_a_doubt_reaches_each_earlier_generation(later: str, error_ms: int, *, has_moved: bool) -> None:
    story = Story()
    world = story.world
    world.describe(HOUR_MS)
    story.write(2)
    if has_moved:
        world.move(HOUR_MS)
    world.measure(0)
    story.write(2)
    story.true_ms += 1000
    world.start()
    story.write(3, error_ms)
    world.measure(0)
    wrong = world.generation
    for step in later.split():
        if step == "force":
            world.branch(Origin.FORCE, HOUR_MS)
        else:
            world.move(HOUR_MS, lacks=(wrong.began_ms,) * (step == "rollback"))
    story.write(2)
    with pytest.raises(ArchiveError):
        world.replay().restore("restored", wrong, Target(unix_ms=story.made_ms[7] + error_ms + 500))
    with pytest.raises(ArchiveError, match="no sure time"):
        world.replay().restore("restored", wrong, Target(unix_ms=story.made_ms[8] + 500))
    assert world.replay().restore("restored", wrong, Target(unix_ms=story.made_ms[5] + 500)).revision == 5


@pytest.mark.parametrize("is_drill", [False, True])
def test_a_move_with_a_right_clock_and_a_drill_with_a_wrong_one_spoil_no_time(*, is_drill: bool) -> None:
    story = Story()
    world, first = story.world, story.world.generation
    story.write(3)
    world.measure(0)
    world.describe(HOUR_MS, branches=(world.now_ms,) * is_drill)
    world.move(HOUR_MS)
    story.write(2, -600_000 * is_drill)
    assert world.replay().restore("restored", first, Target(unix_ms=story.made_ms[4] + 500)).revision == 4


@pytest.mark.parametrize("origin", [Origin.FORCE, Origin.RESTORE])
@pytest.mark.parametrize("moves_after", [0, 1])
def test_the_parent_is_the_generation_that_has_the_branch_point(origin: Origin, moves_after: int) -> None:
    world = World()
    world.describe(HOUR_MS)
    world.move(HOUR_MS)
    world.seconds(2)
    parent, lineage = world.generation, world.lineage
    world.branch(origin, HOUR_MS)
    child, world.lineage = world.generation, lineage
    for _ in range(moves_after):
        world.move(HOUR_MS)
    catalog = world.archive.catalog()
    assert catalog.parent(catalog.histories[child])[0].generation == parent


def test_a_doubt_reaches_a_grandparent_although_the_wrong_clock_has_named_the_parent() -> None:
    story = Story()
    world, first = story.world, story.world.generation
    world.describe(HOUR_MS)
    story.write(2)
    world.start()
    story.write(3, 600_000)
    world.branch(Origin.FORCE, HOUR_MS)
    world.start()
    world.unix_ms = story.true_ms
    with mock.patch.object(world, "describe"), mock.patch.object(world, "copy"):
        world.branch(Origin.FORCE, HOUR_MS)
    world.generation = first._replace(began_ms=story.true_ms)
    world.describe(HOUR_MS)
    story.write(2)
    world.copy()
    with pytest.raises(ArchiveError, match="no sure time"):
        world.replay().restore("restored", first, Target(unix_ms=story.made_ms[6] + 500))

"""A leader measures its clock against the bucket's, and then a time is exact or refused."""

import asyncio
import itertools
from contextlib import nullcontext, suppress
from datetime import UTC, datetime
from unittest.mock import AsyncMock, Mock, patch

import pytest
from test_archive import World
from test_deposed_leader import Leader

from actd.clocks import await_measurement
from actd.errors import DoubtfulTime
from actors.backup.clock import Clock
from actors.backup.tasks import Tasks
from backup.archive import Archive
from backup.bucket import BucketFailed
from backup.catalog import NOWHERE, ArchiveError, History, Target
from backup.clocks import measurements, misleading, unmeasured
from backup.reading import check_clock
from commands.backup import fixed_moment
from protocol.documents.status import BackupProgress
from protocol.entries import EntryKind
from protocol.errors import ConfigError
from testing.simulator.storage.recorder import GENERATION, START_MS


class Timed(Leader):
    """Its time passes, and is `ahead_ms` ahead of the bucket's."""

    def __init__(self, ahead_ms: int) -> None:
        super().__init__(GENERATION.began_ms)
        self.ahead_ms = ahead_ms
        self.bucket.unix_ms = lambda: START_MS + self._now

    def wait(self, duration_ms: int) -> list[int]:
        """Return the noted errors in seconds."""
        for _ in range(duration_ms // 50):
            self.read = self.read.model_copy(update={"unix_ms": START_MS + self._now + 100 + self.ahead_ms})
            self.run(50)
        history = Archive(self.bucket).catalog().histories[GENERATION]
        return [round(each.ahead_ms / 1000) for each in measurements(history) if each.ahead_ms is not None]

    def write(self) -> None:
        store = self.store
        store.put(b"key")
        update = {"entries": (store.entries[-1],), "end": store.point, "applied": store.point.index}
        idle = self.read.model_copy(update={"applied": store.point.index})
        self.read = self.read.model_copy(update=update)
        while self._actor._last != store.point:
            self.wait(50)
        self.read = idle


@pytest.mark.parametrize("ahead_s", [0, 17, -40])
def test_leader_notes_its_clock_and_leaves_no_probe(ahead_s: int) -> None:
    leader = Timed(1000 * ahead_s)
    assert leader.wait(2000) == [ahead_s]
    assert not [name for name in leader.bucket if "/probe/" in name]


def test_step_is_noted_drift_at_the_next_write_and_a_steady_clock_only_once() -> None:
    leader = Timed(0)
    leader.wait(2000)
    leader.write()
    assert leader.wait(62_000) == [0]
    leader.ahead_ms = -30_000
    assert leader.wait(62_000) == [0, -30], "also in an idle cluster"
    leader.bucket.unix_ms = lambda: START_MS + leader._now + 5000
    assert leader.wait(62_000) == [0, -30], "but it sends nothing without a step"
    leader.write()
    assert sorted(leader.wait(3000)) == [-35, -30, 0]


def test_note_that_has_vanished_is_written_again() -> None:
    leader = Timed(-600_000)
    leader.wait(2000)
    leader.bucket.delete(next(name for name in leader.bucket if "/clock/" in name))
    leader.write()
    assert leader.wait(62_000) == [-600]


@pytest.mark.parametrize("fault", ["slow", "refused", "suspended"])
def test_late_request_is_no_wrong_clock(fault: str) -> None:
    leader, faults = Timed(0), [fault]
    put = leader.bucket.put

    def disturbed(name: str, data: bytes) -> None:
        if "/probe/" in name and faults and faults.pop():
            if fault == "refused":
                raise BucketFailed("503")
            if fault == "slow":
                leader._now += 40_000
            else:  # the monotonic clock stands still
                leader.ahead_ms, leader.bucket.unix_ms = 40_000, lambda: START_MS + leader._now + 40_000
        put(name, data)

    leader.bucket.put = disturbed
    assert leader.wait(5000) == [0]
    assert not faults


def test_answer_of_raft_that_has_waited_is_no_wrong_clock() -> None:
    leader = Timed(-2400)
    leader.wait(500)
    leader.ahead_ms = -500
    assert leader.wait(4000) in ([0], [-1])


@pytest.mark.parametrize("errors_s", list(itertools.product((0, -30), (0, -30, 30), (0, 30))))
@pytest.mark.parametrize("writes", [2, 3])
def test_time_is_exact_or_refused_and_refused_only_near_a_wrong_clock(errors_s: tuple[int, ...], writes: int) -> None:
    """Three boots, each with its own clock and a gap. The bucket's times of the files say nothing, as in a copy."""
    world, true_ms, made = World(), START_MS, {}
    for error_s in (0, *errors_s, 0):
        true_ms, world.term, world.unix_ms = true_ms + 100_000, world.term + 1, None
        resumed = world.point
        world.apply(EntryKind.NOOP, b"")
        world.measure(1000 * error_s, resumed)
        for _ in range(writes):
            true_ms += 20_000
            world.unix_ms = true_ms + 1000 * error_s
            made[true_ms] = world.seconds(1, 0)[0].last.revision, error_s
    history, replay = world.history(), world.replay()
    for unix_ms in range(min(made) + 5000, max(made), 20_000):
        target, revision = Target(unix_ms=unix_ms), None
        with suppress(ArchiveError):
            check_clock(replay, history, target, found := replay.point_at(GENERATION, target), is_for_keys=False)
            revision = found.revision
        beside = max(at for at in made if at <= unix_ms), min(at for at in made if at > unix_ms)
        is_near = any(error_s and (abs(at - unix_ms) <= 30_000 or at in beside) for at, (_, error_s) in made.items())
        if beside[1] - beside[0] > 20_000:  # a boot
            assert revision is None
        else:
            assert revision == made[beside[0]][0] or (revision is None and is_near)


def is_refused(world: World, unix_ms: int) -> bool:
    replay, target = world.replay(), Target(unix_ms=unix_ms)
    found = replay.point_at(GENERATION, target)
    with suppress(ArchiveError):
        check_clock(replay, world.history(), target, found, is_for_keys=True)
        return False
    return True


@pytest.mark.parametrize("has_measured", [False, True])
def test_term_without_a_measurement_is_refused(*, has_measured: bool) -> None:
    world = World()
    world.seconds(1)
    if has_measured:
        world.measure(0)
    world.seconds(3)
    world.term += 1
    world.seconds(3)
    times = [world.unix_ms - back for back in (4500, 1500)]
    assert [is_refused(world, each) for each in times] == [not has_measured, True]


def test_first_measurement_also_counts_before_its_generation() -> None:
    leader = Timed(-60_000)
    leader.wait(2000)
    noted = measurements(Archive(leader.bucket).catalog().histories[GENERATION])
    assert [each.since for each in noted if each.ahead_ms] == [NOWHERE]


def test_slow_bucket_still_shows_a_large_error() -> None:
    leader = Timed(600_000)
    put = leader.bucket.put

    def slow(name: str, data: bytes) -> None:
        leader._now += 1600 * ("/probe/" in name)
        put(name, data)

    leader.bucket.put = slow
    assert leader.wait(8000) == [598]


@pytest.mark.parametrize(
    ("way", "later_s", "is_noted"),
    [
        ("log", 3, False),
        ("log", 600, True),
        ("log", -600, True),
        ("cut", 3, True),
        ("generation", 3, True),
        ("no note", 3, True),
    ],
)
def test_leader_vouches_only_for_the_writes_just_before_it(way: str, later_s: int, *, is_noted: bool) -> None:
    """The earlier leader has measured once. Its clock can have stood still since, or another one has led."""
    world = World()
    world.seconds(1)
    unnoted = world.history()
    world.measure(0)
    since, history = world.point, world.history()
    world.put(b"key")
    clock, began_ms = Clock(Tasks(), world.archive, world.term + 1, 1000, 60_000), world.point.unix_ms + 1000 * later_s
    if way in ("generation", "no note"):
        clock.start(History(GENERATION, []) if way == "generation" else unnoted, [], world.point, bool)
    else:
        clock.start(history, [], since, bool)
        read = Mock(unix_ms=None, is_cut=way == "cut", clock_errors=b"")
        clock.on_read(read, world.entries[-1:] * (way == "log"), world.point, 0)
    for step in clock._note_unmeasured(began_ms, 0):
        step()
    assert [each.until_ms for each in clock._errors] == [began_ms] * (is_noted and way in ("log", "cut"))
    for unix_ms, is_unsure in ((began_ms - 1, is_noted), (began_ms, False)):
        assert bool(misleading(world.history(), unix_ms, world.point, world.point)) == is_unsure
    assert bool(misleading(world.history(), began_ms, since, since)) == is_noted, "it was made, but has a later time"


@pytest.mark.parametrize(("behind_s", "is_named"), [(0, True), (30, True), (3600, False)])
def test_refusal_names_no_moment_that_can_be_after_the_time(behind_s: int, *, is_named: bool) -> None:
    world = World()
    world.seconds(2)
    world.measure(-1000 * behind_s)
    with pytest.raises(ArchiveError, match="latest moment before it" if is_named else "3600 s behind"):
        world.history().base(Target(unix_ms=world.unix_ms + 60_000))


def test_term_without_a_measurement_is_one_stretch() -> None:
    world = World()
    world.seconds(1)
    world.measure(0)
    since, world.term = world.point, world.term + 1
    world.seconds(4)
    assert [(each.since, each.at) for each in unmeasured(world.history())] == [(since, world.point)]


def test_measurements_stay_as_long_as_their_moments() -> None:
    world = World()
    for ahead_s in range(6):
        world.measure(1000 * ahead_s)
        world.seconds(2)
        world.copy()
    world.tidy(keep_ms=3000)
    assert [each.ahead_ms for each in measurements(world.history())] == [2000, 3000, 4000, 5000]


@pytest.mark.parametrize(
    ("generation", "measured", "is_for_writing", "is_refused"),
    [
        (1, 6, True, False),
        (1, 5, True, True),
        (None, None, True, True),
        (1, None, False, True),
        (None, None, False, False),
    ],
)
def test_undo_is_refused_until_the_log_has_a_measurement(
    generation: int | None, measured: int | None, *, is_for_writing: bool, is_refused: bool
) -> None:
    backup = BackupProgress(generation=generation, clock_revision=measured)
    client = AsyncMock(member_status=AsyncMock(return_value=Mock(backup=backup)), revision_at=AsyncMock(return_value=5))
    client.status.return_value = Mock(revision=9)
    with patch("actd.clocks.MEASURING_S", 0), pytest.raises(DoubtfulTime) if is_refused else nullcontext():
        asyncio.run(await_measurement(client, datetime.now(UTC), is_for_writing=is_for_writing))


@pytest.mark.parametrize("to", ["1m ago", "now", "14:05"])
def test_restore_believes_no_clock_of_its_own_machine(to: str) -> None:
    with pytest.raises(ConfigError, match="give a date and a time") as refusal:
        fixed_moment(to)
    assert isinstance(fixed_moment(str(refusal.value).split('"')[1]), datetime)
    assert fixed_moment("42") == 42

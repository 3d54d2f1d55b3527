"""A backup actor, its bucket and a store together: what the bucket shows of the clock reaches the history."""

import random
import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from test_archive import HOUR_MS, World

from actd.calls import _read_revision
from actd.errors import DoubtfulTime
from actors.applier.reports import AppliedReports
from actors.backup.actor import BackupActor
from actors.raft.probes import SETTLE_MS
from actors.runtime.actor import Source
from actors.runtime.effects import RunInBackground, Send
from backup.archive import Archive
from backup.bucket import BucketFailed
from backup.catalog import NOWHERE, ArchiveError, Target
from backup.clocks import measurements
from backup.names import Measurement, Point
from backup.reading import check_clock
from commands.backup import _keep_doubts
from config.backup import BackupConfig
from config.cluster import RaftConfig
from protocol import timeline
from protocol.clocks import CLOCK_ERRORS_MAX, ClockCheck, ClockError, pack_errors, unpack_errors
from protocol.commands import EMPTY_BATCH, CommandKind, Origin, encode_batch
from protocol.documents.history import Time
from protocol.documents.rpc import encode
from protocol.entries import EntryKind, with_time
from protocol.errors import Corruption
from protocol.message import Message
from protocol.messages.lifecycle import StopActor
from protocol.messages.raft_backup import LogRead, ReadLog, RecordClocks
from raft.configuration import Configuration
from storage.bbolt import BoltFile
from storage.etcd.requests import as_node
from storage.mvcc.reads import _revision_at
from storage.mvcc.records import LINEAGE_KEY
from storage.mvcc.store import MvccStore
from storage.snapshot_file import StoreBuilder, etcd_file
from testing.simulator.storage.faulty_bucket import FaultyBucket
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.recorder import GENERATION
from testing.simulator.storage.store_driver import MEMBER

TURN_MS = 100
YEAR_MS = 365 * 24 * HOUR_MS


class Node:
    """An only member, with a script in the place of raft and the gateway. It writes a key each five seconds."""

    def __init__(self, *, shares_clock: bool = False, interval: str = "1s") -> None:
        """If it `shares_clock`, the bucket is a folder on its own machine."""
        self.world = world = World()
        self.true_ms, self.error_ms, world.unix_ms = world.unix_ms, 0, None
        world.apply(EntryKind.CONFIGURATION, Configuration((1,)).encode())
        world.bucket.unix_ms = lambda: self.true_ms + self.error_ms * shares_clock
        world.measure(0)
        self.made_ms: dict[int, int] = {}
        self._now = self._settled_at = 0
        self._config = BackupConfig(url="s3://scripted", interval=interval)
        self.hanging = ""
        """The task whose requests get no answer."""
        self.is_away = False
        """The bucket fails each request."""

    def boot(self, error_ms: int) -> None:
        world = self.world
        self.true_ms, self.error_ms, self._settled_at = self.true_ms + 20_000, error_ms, 0
        world.term, world.unix_ms = world.term + 1, None
        world.apply(EntryKind.NOOP, b"")
        self.start_actor()

    def start_actor(self) -> None:
        world = self.world
        arguments = {"name": "backup-1", "term": world.term, "inherited": world.point.index}
        bucket = FaultyBucket(world.bucket, Mock(request=self._request), print)
        parts = Archive(bucket), world.disk, partial(SimEngine, world.disk)
        self.actor = BackupActor(GENERATION.cluster, MEMBER, self._config, *parts, arguments)
        self._mailbox: list[Message] = []
        self.actor.start(self._now)

    def _request(self, _wait: object, change: Callable[[], None] = lambda: None, **_puts: bool) -> None:
        if self.is_away:
            raise BucketFailed("refused")
        change()

    def stop(self) -> None:
        self._mailbox.append(StopActor())
        self.run(1, writes=False)

    def pause(self, duration_ms: int) -> None:
        self.true_ms, self.error_ms = self.true_ms + duration_ms, self.error_ms - duration_ms

    def step(self, error_ms: int) -> None:
        self.error_ms, self._settled_at, self.world.unix_ms = error_ms, self._now + SETTLE_MS, None
        self.world.apply(EntryKind.COMMANDS, with_time(EMPTY_BATCH, self.true_ms + error_ms, has_jumped=True))

    def run(self, seconds: int, *, writes: bool = True) -> list[int]:
        """Return the new revisions."""
        world, revisions = self.world, []
        for turn in range(seconds * 1000 // TURN_MS):
            self._now, self.true_ms = self._now + TURN_MS, self.true_ms + TURN_MS
            world.unix_ms, world.is_doubtful = self.true_ms + self.error_ms, self._now < self._settled_at
            if writes and turn % 50 == 20:
                revisions.append(world.put(b"key").response.header.revision)
                self.made_ms[revisions[-1]] = self.true_ms
            received, self._mailbox = self._mailbox, []
            for message in received:
                self.actor.handle(message, Source("raft"), self._now)
            for effect in self.actor.wake(self._now) + self.actor.end_turn(self._now):
                if isinstance(effect, RunInBackground) and effect.label != self.hanging:
                    self._mailbox.append(effect.job())
                elif isinstance(effect, Send):
                    self._answer(effect.message)
        return revisions

    def _answer(self, message: Message) -> None:
        world = self.world
        if isinstance(message, RecordClocks):
            world.batch_number += 1
            command = as_node(CommandKind.CLOCK_CHECK, message.check)
            world.apply(EntryKind.COMMANDS, encode_batch(Origin(MEMBER, 1, world.batch_number), command))
        elif isinstance(message, ReadLog):
            entries = () if message.after == NOWHERE else tuple(world.entries[message.after[0] :])
            read = LogRead(
                entries=entries,
                end=world.point if entries or message.after == NOWHERE else None,
                applied=world.point.index,
                commit=world.point.index,
                generation=world.generation.began_ms,
                lineage=world.lineage,
                voters=(MEMBER,),
                unix_ms=world.unix_ms,
                is_sure=not world.is_doubtful,
                clock_errors=world.store.clock_errors,
            )
            self._mailbox.append(read)

    def in_history(self, revision: int) -> int | None:
        """Return what a client gets for a true time between this revision and the next; None if that is refused."""
        with suppress(DoubtfulTime):
            return _read_revision(encode(_revision_at(self.world.store, Time(unix_ms=self.made_ms[revision] + 2500))))
        return None

    def in_backup(self, revision: int) -> int | None:
        replay, target = self.world.replay(), Target(unix_ms=self.made_ms[revision] + 2500)
        with suppress(ArchiveError):
            found = replay.point_at(GENERATION, target)
            check_clock(replay, self.world.history(), target, found, is_for_keys=True)
            return found.revision
        return None

    def exact(self, revisions: list[int]) -> list[int]:
        """Return those that both find. Neither may give another."""
        answers = {each: (self.in_history(each), self.in_backup(each)) for each in revisions}
        assert all({each, None}.issuperset(found) for each, found in answers.items()), answers
        return [each for each, found in answers.items() if None not in found]


def test_right_clock_adds_no_entry() -> None:
    node = Node()
    node.boot(0)
    before = node.world.point.index
    revisions = node.run(70)
    assert node.world.point.index == before + len(revisions)
    assert node.exact(revisions) == revisions[:-1]
    assert node.actor._clock.revision == revisions[-1]


@pytest.mark.parametrize("error_s", [-12, 12])
def test_history_knows_a_wrong_clock_also_after_a_start_without_the_bucket(error_s: int) -> None:
    node = Node()
    node.boot(0)
    before = node.run(20)
    node.boot(1000 * error_s)
    wrong = node.run(30)
    assert (node.exact(wrong[:-1]), round(node.actor._clock.ahead_s)) == ([], error_s)
    with pytest.raises(DoubtfulTime, match=f"clock was 12 ?s {'behind' if error_s < 0 else 'ahead of'}"):
        _read_revision(encode(_revision_at(node.world.store, Time(unix_ms=node.made_ms[wrong[4]]))))
    node.world.restart()
    node.is_away = True
    node.boot(1000 * error_s)
    after = node.run(20)
    assert [node.in_history(each) for each in (before[1], wrong[2], after[1])] == [before[1], None, None]


def test_clock_that_creeps_out_of_the_tolerance_is_noted() -> None:
    node = Node()
    node.boot(-1900)
    node.run(10)
    node.pause(1400)
    node.run(70)
    assert round(node.actor._clock.ahead_s) == -3


def test_clock_that_gains_is_noted_within_seconds() -> None:
    node = Node()
    node.boot(0)
    for _ in range(8):
        node.pause(-400)
        node.run(5)
    assert node.actor._clock.ahead_s


@pytest.mark.parametrize("shares_clock", [False, True])
@pytest.mark.parametrize("has_bucket", [False, True])
@pytest.mark.parametrize("how", ["start", "start at the time of the image", "start a year ahead", "resume"])
def test_no_time_is_answered_at_which_a_rollback_can_have_lost_writes(
    how: str, *, has_bucket: bool, shares_clock: bool
) -> None:
    """Nothing else shows them here: their files can be late, lost or damaged."""
    node = Node(shares_clock=shares_clock)
    node.boot(0)
    node.run(700)
    before = node.run(30)
    node.is_away, node.made_ms[0] = not has_bucket, node.true_ms + 30_000
    if how == "resume":
        node.pause(60_000)
        node.step(0)
    else:
        node.true_ms += 60_000
        node.boot({"start": 0, "start a year ahead": YEAR_MS}.get(how, -79_000))
        node.run(5)
        assert node.in_history(0) is None or how == "start at the time of the image"
        node.boot(0)
    node.run(65, writes=False)
    node.is_away = False
    after = node.run(30)
    assert (node.in_history(0), node.in_backup(0)) == (None, None)
    assert node.exact([before[1], after[2]]) == [before[1], after[2]]


@pytest.mark.parametrize("is_uploaded", [False, True])
def test_writes_after_a_step_that_no_leader_has_measured_answer_no_time(*, is_uploaded: bool) -> None:
    node = Node()
    node.boot(0)
    before = node.run(700)
    node.hanging = "clock" if is_uploaded else "log"
    node.actor._clock._archive = Mock(write_note=Mock(side_effect=BucketFailed("refused")))
    node.step(15_000)
    wrong = node.run(100)[-6:]
    node.hanging = ""
    node.boot(15_000)
    node.run(30)
    assert (node.exact(before[1:3]), node.exact(wrong)) == (before[1:3], [])


def test_writes_of_a_leader_that_has_never_measured_answer_no_time_however_they_are_stamped() -> None:
    node = Node()
    node.boot(0)
    node.run(20)
    node.is_away = True
    node.boot(4000)
    wrong = node.run(8)
    node.is_away, node.true_ms = False, node.true_ms - 15_000  # a short stop
    node.boot(0)
    node.run(30)
    assert node.exact(wrong) == []


@pytest.mark.parametrize(("before_ms", "after_ms"), [(0, YEAR_MS), (0, -25_000), (25_000, 0)])
def test_gap_is_refused_whichever_clock_beside_it_is_wrong(before_ms: int, after_ms: int) -> None:
    node = Node()
    node.boot(before_ms)
    node.run(60)
    node.made_ms[0], node.true_ms = node.true_ms + 12_000, node.true_ms + 10_000
    for error_ms in (after_ms, 0):
        node.boot(error_ms)
        node.world.unix_ms = node.true_ms + error_ms
        node.world.apply(EntryKind.COMMANDS, EMPTY_BATCH)
        node.run(30, writes=False)
        node.world.apply(EntryKind.COMMANDS, EMPTY_BATCH)
    node.run(30)
    assert (node.in_history(0), node.in_backup(0)) == (None, None)


def test_end_is_refused_if_log_files_from_before_the_last_listing_are_gone() -> None:
    node = Node()
    node.boot(0)
    node.run(130)
    for log in node.world.history().logs[-20:]:
        node.world.bucket.delete(log.name)
    with pytest.raises(ArchiveError, match="files that the cluster has written are gone"):
        node.world.history().check_seen()


def test_writes_that_nobody_has_measured_spoil_no_time_after_a_later_start() -> None:
    node = Node()
    node.boot(0)
    node.run(20)
    node.is_away = True
    node.run(10)
    node.is_away = False
    node.boot(0)
    last = node.run(20)[-1]
    assert any(each.until_ms for each in unpack_errors(node.world.store.clock_errors))
    node.boot(0)
    node.world.unix_ms = node.true_ms
    node.world.apply(EntryKind.COMMANDS, EMPTY_BATCH)
    node.made_ms[0] = node.true_ms + 10_000
    node.run(30, writes=False)
    node.run(10)
    assert (node.in_history(0), node.in_backup(0)) == (last, last)


def test_refusal_in_a_gap_names_the_revision_before_it() -> None:
    node = Node()
    node.boot(0)
    last = node.run(30)[-1]
    node.boot(0)
    node.run(30)
    unix_ms = node.made_ms[last] + 10_000
    with pytest.raises(DoubtfulTime, match=f"has a gap at that time.* give revision {last},"):
        _read_revision(encode(_revision_at(node.world.store, Time(unix_ms=unix_ms))))
    with pytest.raises(ArchiveError, match=rf"in a gap .*\(revision {last}\)"):
        node.world.replay().point_at(GENERATION, Target(unix_ms=unix_ms))


@pytest.mark.parametrize("shares_clock", [False, True], ids=["measured", "taken back"])
def test_restored_history_has_the_doubts_of_later_entries(*, shares_clock: bool) -> None:
    node = Node(shares_clock=shares_clock)
    node.boot(0)
    right = node.run(20)
    node.run(100, writes=False)
    node.is_away = True
    node.boot(45_000 if shares_clock else -25_000)
    wrong = node.run(40)
    index, node.is_away = node.world.point.index, False
    node.run(10)
    node.boot(0)
    node.run(70)
    store = node.world.restore(index=index)
    _keep_doubts(store, node.world.history())
    with pytest.raises(DoubtfulTime):
        _read_revision(encode(_revision_at(store, Time(unix_ms=node.made_ms[wrong[-2]] + 2500))))
    assert _revision_at(store, Time(unix_ms=node.made_ms[right[1]] + 2500)).revision == node.in_history(right[1])


def test_member_without_a_backup_ends_the_errors_that_last() -> None:
    node, effects = Node(), []
    node.boot(12_000)
    revision = node.run(10)[-1]
    reports = AppliedReports(Mock(backup=None, raft=RaftConfig(), compaction=Mock(auto_retention_ms=0)))
    reports.start(0)
    reports.end_turn(node.world.store, 0, effects)
    node._answer(effects[-1].message)
    assert [each.last for each in unpack_errors(node.world.store.clock_errors)] == [revision]


@pytest.mark.parametrize("error_ms", [2 * HOUR_MS, YEAR_MS])
@pytest.mark.parametrize("way", ["boot", "step"])
@pytest.mark.parametrize("writes", [True, False], ids=["busy", "idle"])
def test_times_are_right_soon_after_the_clock_is(error_ms: int, way: str, *, writes: bool) -> None:
    node = Node()
    node.boot(0)
    early = node.run(10)
    for error in (error_ms, 0):
        getattr(node, way)(error)
        early += node.run(130, writes=writes)
    assert not node.world.point.is_doubtful
    late = node.run(15)
    assert node.exact(early[::4] + late)[-2:] == late[:2]


@pytest.mark.parametrize("errors_ms", [(5 * HOUR_MS, HOUR_MS), (5 * HOUR_MS, -HOUR_MS), (YEAR_MS, HOUR_MS, 60_000)])
def test_times_are_right_soon_after_a_clock_that_was_corrected_in_steps(errors_ms: tuple[int, ...]) -> None:
    node, early = Node(), []
    for error_ms in (0, *errors_ms, 0):
        node.boot(error_ms)
        early += node.run(15)
    late = node.run(15)
    assert node.exact(early[::2] + late)[-2:] == late[:2]


@pytest.mark.parametrize("error_ms", [5 * HOUR_MS, YEAR_MS])
@pytest.mark.parametrize("way", ["move", "restore", "move restore", "restore into another bucket"])
def test_times_are_right_soon_in_a_new_generation_if_its_own_bucket_has_seen_the_error(way: str, error_ms: int) -> None:
    node = Node()
    world = node.world
    for error in (0, error_ms):
        node.boot(error)
        node.run(10)
    for step in way.split()[:2]:
        if step == "move":
            world.move(HOUR_MS)
        elif step == "restore":
            world.branch(timeline.Origin.RESTORE, HOUR_MS)
    for name in [name for name in world.bucket if "bucket" in way and name.startswith(GENERATION.folder)]:
        world.bucket.delete(name)
    node.boot(0)
    node.run(10)
    late = node.run(10)
    if "bucket" in way:  # a folder on its own machine agrees with any clock
        assert error_ms == YEAR_MS or world.point.is_doubtful
    else:
        assert [node.in_history(each) for each in late] == late


@pytest.mark.parametrize("error_ms", [5 * HOUR_MS, YEAR_MS])
def test_times_are_right_soon_after_a_snapshot_file_whose_time_was_ahead(error_ms: int) -> None:
    node = Node()
    world = node.world
    world.store.write_between_entries({LINEAGE_KEY: b"\x90"})
    node.boot(error_ms)
    node.run(10)
    engine = SimEngine(world.disk, "from a file")
    file = BoltFile(b"".join(etcd_file(world.store.engine).pieces()))
    StoreBuilder(engine, world.term, world.store.applied).build(file)
    world.store = MvccStore(engine, GENERATION.cluster, MEMBER)
    world.branch(timeline.Origin.RESTORE, HOUR_MS)
    node.is_away = True
    node.boot(0)
    doubtful = node.run(40)
    node.is_away = False
    node.run(10, writes=False)
    late = node.run(10)
    assert [node.in_history(each) for each in doubtful[:-1] + late] == [None] * len(doubtful[:-1]) + late


def test_times_are_right_soon_in_a_cluster_that_was_founded_with_a_wrong_clock() -> None:
    node = Node()
    node.true_ms -= YEAR_MS
    node.world.bucket.stored_ms = dict.fromkeys(node.world.bucket, node.true_ms)
    node.boot(YEAR_MS)
    node.run(10)
    node.boot(0)
    node.run(10)
    late = node.run(15)
    assert [node.in_history(each) for each in late] == late


@pytest.mark.parametrize("way", ["boot", "step"])
@pytest.mark.parametrize("shares_clock", [False, True], ids=["bucket", "own folder"])
def test_clock_that_goes_back_by_mistake_is_not_believed(way: str, *, shares_clock: bool) -> None:
    """An error of last week explains nothing."""
    node = Node(shares_clock=shares_clock)
    for error_ms in (2 * HOUR_MS, 0):
        node.boot(error_ms * (not shares_clock))
        node.run(20)
    getattr(node, way)(-HOUR_MS)
    node.run(130)
    assert node.world.point.is_doubtful


@pytest.mark.parametrize("interval", ["1s", "1m"])
@pytest.mark.parametrize("ends", ["", "stop", "step", "step stop", "step start_actor", "start_actor"])
def test_pause_just_before_the_end_of_a_term_gives_no_wrong_moment(ends: str, interval: str) -> None:
    node = Node(interval=interval)
    node.boot(0)
    node.run(5)
    node.run(600, writes=False)  # a step soon after the first write casts doubt on all
    before = node.run(70)
    node.pause(15_000)
    paused = node.run(20)
    for end in ends.split():
        getattr(node, end)(*[0] * (end == "step"))
        node.run(2, writes=False)
    assert {node.in_backup(each) for each in paused} == {None}, "if the machine is lost now"
    node.boot(0)
    after = node.run(70)
    assert {before[1], after[1]}.issubset(node.exact([before[1], *paused, after[1]]))


def test_second_pause_is_measured_without_a_probe() -> None:
    node = Node()
    node.boot(0)
    for pause_ms in (0, 1800, 20_000):
        node.pause(pause_ms)
        revisions = node.run(15)
    node.boot(0)
    node.run(10)
    assert not node.exact(revisions[:-1])


def test_no_upload_waits_for_a_measurement() -> None:
    node = Node()
    node.boot(0)
    node.run(5)
    node.hanging = "backup_uploads"
    revisions = node.run(20)
    assert node.world.history().end.revision == revisions[-1]


def test_upload_that_is_repeated_across_a_step_confirms_no_clock() -> None:
    node = Node(shares_clock=True)
    node.boot(0)
    node.run(5)
    node.is_away = True
    node.run(5)
    node.step(-HOUR_MS)
    node.is_away = False
    node.run(130)
    assert node.world.point.is_doubtful


def test_bucket_whose_servers_disagree_gets_few_notes() -> None:
    node, rng = Node(), random.Random(1)
    node.world.bucket.unix_ms = lambda: node.true_ms + rng.choice((0, 5000))
    node.boot(0)
    node.run(300)
    assert len(measurements(node.world.history())) <= 12


def test_first_measurement_vouches_for_no_write_before_a_step() -> None:
    node = Node()
    node.is_away = True
    node.boot(0)
    node.run(5)
    node.run(700, writes=False)
    node.pause(15_000)
    paused = node.run(30)
    node.step(0)
    node.run(70)
    node.is_away = False
    after = node.run(20)
    assert node.exact([*paused, after[1]]) == [after[1]]


def test_step_casts_doubt_also_on_changes_that_make_no_revision() -> None:
    node = Node(interval="1m")
    node.boot(0)
    node.run(5, writes=False)
    node.pause(15_000)
    node.run(1, writes=False)
    node.world.grant(7)
    node.step(0)
    node.run(2, writes=False)
    assert [each.ahead_ms for each in measurements(node.world.history())].count(None) == 1


@pytest.mark.parametrize("is_stopped", [False, True])
def test_note_that_is_gone_gives_no_wrong_moment_and_no_flood_of_notes(*, is_stopped: bool) -> None:
    node = Node()
    _, wrong, revisions = [node.boot(error_ms) or node.run(30) for error_ms in (0, -12_000, 0)]
    assert None not in [each.ahead_ms for each in measurements(node.world.history())]
    node.world.bucket.delete(next(name for name in node.world.bucket if "behind1" in name))
    if is_stopped:
        node.boot(0)
    node.run(70, writes=False)
    notes = [name for name in node.world.bucket if "/clock/" in name]
    node.run(130, writes=False)
    assert notes == [name for name in node.world.bucket if "/clock/" in name]
    assert node.exact([*wrong[:-1], revisions[1]]) == [revisions[1]]


@pytest.mark.parametrize("has_ended", [False, True])
def test_note_that_is_lost_after_its_cluster_gives_no_wrong_moment(*, has_ended: bool) -> None:
    node = Node()
    right, wrong, *_ = [node.boot(error_ms) or node.run(70) for error_ms in (0, -12_000, *[0] * has_ended)]
    node.world.bucket.delete(next(name for name in node.world.bucket if "behind1" in name))
    assert node.exact([right[1], *wrong[:-1:4]]) == [right[1]]


def test_bounds_of_a_doubt_include_the_error_of_the_clock() -> None:
    node = Node()
    node.boot(-100_000)
    node.run(5)
    node.run(700, writes=False)
    revision = node.run(120)[12]
    node.step(0)
    node.run(130)
    unix_ms = node.made_ms[revision] + 2500
    first, last = _revision_at(node.world.store, Time(unix_ms=unix_ms)).between
    assert first <= revision <= last
    with pytest.raises(ArchiveError) as refusal:
        node.world.replay().point_at(GENERATION, Target(unix_ms=unix_ms))
    first, last = map(int, re.search(r"from (\d+) to (\d+)", str(refusal.value)).groups())
    assert first <= revision <= last


def test_end_is_refused_if_only_a_note_is_left_of_the_log() -> None:
    node = Node()
    for _ in range(2):
        node.boot(0)
        node.run(10)
    for name in [name for name in node.world.bucket if "/log/" in name]:
        node.world.bucket.delete(name)
    with pytest.raises(ArchiveError, match="are gone"):
        node.world.history().check_seen()


@pytest.mark.parametrize(("made_s", "is_refused"), [(1, True), (60, False)])
def test_history_refuses_a_time_before_a_write_that_was_made_by_then(made_s: int, *, is_refused: bool) -> None:
    node = Node()
    node.is_away = True
    node.boot(0)
    revisions = node.run(20)
    error = ClockError(revisions[2], revisions[3], 0, node.made_ms[revisions[1]] + 1000 * made_s)
    node._answer(RecordClocks(check=ClockCheck(pack_errors([error])).pack()))
    assert (node.in_history(revisions[1]) is None, node.in_history(revisions[2])) == (is_refused, None)


def test_added_note_spoils_no_time_of_later_revisions() -> None:
    node = Node()
    node.world.archive.write_measurement(GENERATION, Measurement(node.world.point, Point(99, 1, 10**17, 1), None))
    node.boot(0)
    revisions = node.run(20)
    assert [node.in_history(each) for each in revisions] == revisions


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_time_is_exact_or_refused_after_any_accidents(seed: int) -> None:
    rng = random.Random(seed)
    node = Node(interval=rng.choice(("1s", "1s", "30s")))
    node.boot(0)
    revisions = node.run(10)
    for _ in range(rng.randint(1, 4)):
        node.is_away, way = rng.random() < 0.2, rng.choice(("boot", "step", "pause"))
        errors_ms = {0, 15_000, -15_000, HOUR_MS, -HOUR_MS, YEAR_MS} - {node.error_ms}
        getattr(node, way)(rng.choice((15_000, HOUR_MS) if way == "pause" else sorted(errors_ms)))
        revisions += node.run(rng.choice((10, 40, 130)))
        if rng.random() < 0.2:
            node.start_actor()
    node.is_away = False
    node.boot(0)
    node.run(10)
    node.exact(rng.sample(revisions, min(len(revisions), 20)))


@given(
    st.lists(
        st.builds(ClockError, st.integers(0, 99), st.integers(1, 200), st.integers(-9, 9), st.just(0)),
        max_size=300,
    )
)
def test_many_errors_are_merged_once_and_none_is_forgotten(errors: list[ClockError]) -> None:
    """The leader adds its own to those of the store again and again, and must come to rest."""
    errors += [ClockError(1, last, 5) for last in range(100, 100 + CLOCK_ERRORS_MAX)]
    kept = unpack_errors(ClockCheck.unpack(ClockCheck(pack_errors(errors)).pack()).errors)
    assert unpack_errors(pack_errors([*kept, *errors])) == kept
    assert all(each in kept or (kept[0].after <= each.after and each.last <= kept[0].last) for each in errors)


@pytest.mark.parametrize("body", [b"", b"\x02" + bytes(16), ClockCheck(b"x").pack(), ClockCheck(bytes(3232)).pack()])
def test_malformed_check_is_refused(body: bytes) -> None:
    with pytest.raises(Corruption):
        ClockCheck.unpack(body)

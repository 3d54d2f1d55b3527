"""A time for which writes may be missing is refused, as is each of cluster version 0.3; `backup list` shows why."""

import json
from datetime import UTC, datetime
from unittest import mock

import pytest
from test_archive import HOUR_MS, World
from test_deposed_leader import Leader

from actd.calls import _read_revision
from actd.errors import DoubtfulTime
from actors.runtime.effects import Send
from backup.catalog import ArchiveError, OutOfReach
from backup.gaps import gap_before
from commands.backup import Source, list_generations
from protocol.commands import EMPTY_BATCH
from protocol.documents.history import Time
from protocol.documents.rpc import encode
from protocol.entries import LOG_START, EntryKind, with_time
from protocol.messages.raft_backup import BackupReported
from protocol.timeline import Origin
from protocol.versions import V0_3, V0_4, Version
from raft.configuration import Configuration
from storage.mvcc.reads import _revision_at


def apply_without_time(world: World, kind: EntryKind, data: bytes = b"") -> None:
    now_ms, world.unix_ms = world.unix_ms, None
    world.apply(kind, data)
    world.unix_ms = now_ms


def rise(world: World, version: Version) -> None:
    apply_without_time(world, EntryKind.CONFIGURATION, Configuration((1,), version=version).encode())


def world_at(version: Version) -> World:
    """Return a world with revision 4."""
    rise(world := World(version=V0_3), version)
    world.seconds(2)
    return world


def restart(world: World) -> int:
    """Start a minute later; return a time at which writes can have been made that this disk lacks."""
    world.unix_ms, world.term = world.now_ms + 60_000, world.term + 1
    apply_without_time(world, EntryKind.NOOP)
    world.log()
    return world.now_ms - 30_000


def in_store(world: World, unix_ms: int) -> int:
    return _read_revision(encode(_revision_at(world.store, Time(unix_ms=unix_ms))))


@pytest.mark.parametrize("has_risen", [False, True])
@pytest.mark.parametrize("has_written", [False, True])
def test_store_refuses_a_time_of_a_rollback_at_version_0_3(*, has_written: bool, has_risen: bool) -> None:
    world = world_at(V0_3)
    lost_ms = restart(world)
    if has_written:
        world.seconds(1)
    else:
        world.apply(EntryKind.COMMANDS, EMPTY_BATCH)
    if has_risen:
        rise(world, V0_4)
        world.seconds(2)
        assert in_store(world, world.now_ms - 500) == world.store.revision - 1
    with pytest.raises(DoubtfulTime, match="give revision 4,"):
        in_store(world, lost_ms)


@pytest.mark.parametrize("has_risen", [False, True])
def test_restore_refuses_each_time_of_version_0_3_and_names_its_moment(*, has_risen: bool) -> None:
    world = world_at(V0_3)
    world.measure(0)
    moments = [log.last for log in world.seconds(2)]
    world.copy()
    moments += [log.last for log in world.seconds(2)][:1]
    if has_risen:
        rise(world, V0_4)
        world.seconds(2)
        assert world.restore(unix_ms=world.now_ms - 500).revision == world.store.revision - 1
    for point in moments:
        with pytest.raises(OutOfReach, match=f"cluster version 0.3.* --to entry:{point.index}$") as refused:
            world.restore(unix_ms=point.unix_ms + 500)
        assert str(refused.value.for_keys).endswith(f"--to {point.revision}")
        assert world.restore(index=point.index).revision == world.restore(revision=point.revision).revision
    assert world.restore().revision == world.store.revision


def test_moments_of_version_0_3_stay_until_a_later_copy_is_older_than_keep() -> None:
    def oldest_after(hours: int) -> int:
        for _ in range(hours):
            world.seconds(1, HOUR_MS)
            world.copy()
            world.tidy(5 * HOUR_MS)
        return world.history().spans[0].first.revision

    world = world_at(V0_3)
    assert oldest_after(40) == 2
    last_old = world.store.revision
    rise(world, V0_4)
    assert [oldest_after(5), oldest_after(1)] == [2, last_old + 1]


def test_refusal_names_no_write_from_after_a_gap_as_the_last_one_before_it() -> None:
    world = world_at(V0_4)
    forced = Configuration((1,)).branched(Origin.FORCE, LOG_START, 0, 1, 1)
    apply_without_time(world, EntryKind.CONFIGURATION, forced.encode())
    lost_ms, world.is_doubtful = restart(world), True
    world.seconds(2)
    world.is_doubtful = False
    world.seconds(1)
    world.measure(0)
    with pytest.raises(ArchiveError, match="from 4 to 6"):
        world.restore(unix_ms=lost_ms)


def listed(world: World, capsys: pytest.CaptureFixture[str]) -> tuple[str, dict]:
    with mock.patch("commands.backup.open_archive", return_value=world.archive):
        list_generations("", as_json=True)
        documents = json.loads(capsys.readouterr().out)
        list_generations("")
    return capsys.readouterr().out, documents[-1]


def test_list_shows_each_gap_around_the_times_that_are_refused(capsys: pytest.CaptureFixture[str]) -> None:
    world = world_at(V0_4)
    text, document = listed(world, capsys)
    assert ("gap" in text, document["gaps"]) == (False, [])
    refused = [restart(world)]
    lost = world.seconds(4)[-1]
    world.bucket.delete(lost.name)
    world.seconds(1)
    world.copy()
    world.seconds(1)
    refused += [lost.last.unix_ms, world.now_ms + 30_000]
    world.unix_ms += 60_000
    apply_without_time(world, EntryKind.COMMANDS, with_time(EMPTY_BATCH, world.now_ms, has_jumped=True))
    world.is_doubtful = True
    world.seconds(1)
    world.is_doubtful = False
    world.seconds(2)
    text, document = listed(world, capsys)
    assert [gap["cause"] for gap in document["gaps"]] == ["election", "files", "clock"]
    assert text.count("gap between revision") == 3
    for gap, unix_ms in zip(document["gaps"], refused, strict=True):
        assert gap["after"]["unix_ms"] < unix_ms < gap["before"]["unix_ms"]
        with pytest.raises(ArchiveError):
            world.restore(unix_ms=unix_ms)


def test_list_shows_a_start_that_nothing_has_followed_and_a_rollback(capsys: pytest.CaptureFixture[str]) -> None:
    world = world_at(V0_4)
    restart(world)
    restart(world)
    world.describe(HOUR_MS, lacks=(7,))
    text, document = listed(world, capsys)
    assert [(gap["after"]["revision"], gap["before"]) for gap in document["gaps"]] == [(4, None)]
    assert (document["lacks"], "last entries of generation 7" in text) == ([7], True)


def plan_warns(world: World, unix_ms: int, capsys: pytest.CaptureFixture[str]) -> bool:
    with mock.patch("commands.backup.open_archive", return_value=world.archive):
        to = datetime.fromtimestamp(unix_ms / 1000, UTC).isoformat()
        Source("", to, None, world.generation.began_ms).print_plan()
    return "near a gap" in capsys.readouterr().err


@pytest.mark.parametrize("cause", ["start", "start within a file", "jump", "doubt", "step back", "force"])
def test_plan_warns_of_each_time_that_only_the_replay_refuses(cause: str, capsys: pytest.CaptureFixture[str]) -> None:
    world = world_at(V0_4)
    world.measure(0)
    first_ms = world.now_ms
    world.seconds(20)
    if cause == "start":
        restart(world)
    elif cause == "start within a file":
        world.unix_ms, world.term = world.now_ms + 9000, world.term + 1
        apply_without_time(world, EntryKind.NOOP)
    elif cause == "force":
        forced = Configuration((1,), version=V0_4).branched(Origin.FORCE, LOG_START, 0, 1, 1)
        apply_without_time(world, EntryKind.CONFIGURATION, forced.encode())
        world.copy()
        world.unix_ms += 9000
    else:
        world.unix_ms += {"jump": 60_000, "doubt": 0, "step back": -8000}[cause]
        if cause == "jump":
            apply_without_time(world, EntryKind.COMMANDS, with_time(EMPTY_BATCH, world.now_ms, has_jumped=True))
        world.is_doubtful = True
        world.seconds(3)
        world.is_doubtful = False
    world.seconds(20)
    world.measure(0)
    refused = []
    for unix_ms in range(first_ms + 500, world.now_ms, 1000):
        try:
            world.restore(unix_ms=unix_ms)
        except ArchiveError:
            refused.append(unix_ms)
    assert refused
    assert [unix_ms for unix_ms in refused if not plan_warns(world, unix_ms, capsys)] == []
    assert not plan_warns(world, world.now_ms - 500, capsys)
    assert plan_warns(world, first_ms + 500, capsys) == (first_ms + 500 in refused)


def begin_generation(world: World, way: str) -> None:
    world.archived = len(world.entries)
    if way == "move":
        return world.move(HOUR_MS)
    with mock.patch.object(world, "copy"):
        world.branch(Origin[way.upper()], HOUR_MS)
    apply_without_time(world, EntryKind.CONFIGURATION, Configuration((1,), timelines=world.lineage).encode())
    world.archived = len(world.entries)
    world.copy()
    return None


@pytest.mark.parametrize("missing", ["nothing", "hash checks", "writes"])
@pytest.mark.parametrize("way", ["move", "force", "recovery"])
def test_revisions_between_two_generations_are_a_gap(
    way: str, missing: str, capsys: pytest.CaptureFixture[str]
) -> None:
    world = world_at(V0_4)
    apply_without_time(world, EntryKind.CONFIGURATION, Configuration((1,), timelines=world.lineage).encode())
    world.describe(HOUR_MS)
    last = world.log().last
    if missing == "writes":
        world.put(b"key")
    elif missing == "hash checks":
        world.apply(EntryKind.COMMANDS, EMPTY_BATCH)
    begin_generation(world, way)
    text, document = listed(world, capsys)
    gaps = [(gap["after"]["index"], gap["before"]["index"]) for gap in document["gaps"] if gap["cause"] == "files"]
    assert gaps == [(last.index, world.point.index)] * (missing == "writes")
    assert ("log files are missing" in text) == (missing == "writes")


def test_copy_that_the_retention_has_deleted_leaves_no_gap_before_its_generation() -> None:
    world = world_at(V0_4)
    world.describe(9 * HOUR_MS)
    world.move(HOUR_MS)
    for _ in range(4):
        world.seconds(1, HOUR_MS)
        world.copy()
        world.tidy(HOUR_MS)
    catalog = world.archive.catalog()
    first, second = catalog.with_data()
    assert first.end.revision < second.spans[0].first.revision
    assert gap_before(catalog, second) is None


def test_leader_reports_the_gap_before_its_generation() -> None:
    leader = Leader(0)
    store = leader.store
    store.describe(HOUR_MS)
    last_ms = store.now_ms
    store.put(b"key")
    store.move(HOUR_MS)
    point = {"applied": store.point.index, "commit": store.point.index, "generation": store.generation.began_ms}
    leader.read = leader.read.model_copy(update={"lineage": store.lineage, **point})
    sent = [each.message for each in leader.run(2000) if isinstance(each, Send)]
    assert [each for each in sent if isinstance(each, BackupReported)][-1].progress["gap_time"] == last_ms / 1000

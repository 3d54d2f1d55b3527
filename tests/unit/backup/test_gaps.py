"""A time for which writes may be missing is refused, also at cluster version 0.3; `actd backup list` shows why."""

import json
from unittest import mock

import pytest
from test_archive import HOUR_MS, World

from actd.calls import _read_revision
from actd.errors import DoubtfulTime
from backup.catalog import ArchiveError
from commands.backup import list_generations
from protocol.commands import EMPTY_BATCH
from protocol.documents.history import Time
from protocol.documents.rpc import encode
from protocol.entries import LOG_START, EntryKind, with_time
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
    rise(world := World(), version)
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


@pytest.mark.parametrize("is_copied", [False, True])
def test_restore_refuses_only_the_times_around_a_start_at_version_0_3(*, is_copied: bool) -> None:
    world = world_at(V0_3)
    last_ms, lost_ms = world.now_ms, restart(world)
    if is_copied:  # then the replay does not pass the start
        world.copy()
    world.seconds(2)
    rise(world, V0_4)
    world.seconds(1)
    with pytest.raises(ArchiveError, match=r"in a gap of the log.*\(revision 4\)"):
        world.restore(unix_ms=lost_ms)
    assert [world.restore(unix_ms=each).revision for each in (last_ms - 1, last_ms, world.now_ms - 1500)] == [3, 4, 5]


@pytest.mark.parametrize("witness", ["the bucket", "later files", "later parts"])
def test_restore_refuses_the_times_that_a_clock_ahead_has_covered_at_version_0_3(witness: str) -> None:
    """Release 0.3 repeats the wrong time until the clock has passed it."""
    world = world_at(V0_3)
    began_ms = world.now_ms
    if witness == "the bucket":
        world.bucket.unix_ms = lambda: began_ms + 1000
    world.seconds(1, 50_000)
    world.seconds(0 if witness == "the bucket" else 2, 0)
    world.bucket.unix_ms = lambda: world.now_ms
    world.seconds(2)
    if witness == "later parts":
        for count in [len(world.history().logs)] * 2:
            list(world.archive.tidy(world.archive.catalog(), world.generation, world.now_ms, 1 << 40, count))
        assert len([name for name in world.bucket if "/log/" in name]) == 1
    with pytest.raises(ArchiveError, match=f"clock was ahead.* from 4 to {world.store.revision}$"):
        world.restore(unix_ms=began_ms + 10_000)
    revisions = [world.restore(unix_ms=each).revision for each in (began_ms - 1, began_ms + 50_000, world.now_ms - 1)]
    assert revisions == [3, world.store.revision - 2, world.store.revision - 1]


def test_refusal_names_no_write_from_after_a_gap_as_the_last_one_before_it() -> None:
    world = world_at(V0_4)
    forced = Configuration((1,)).branched(Origin.FORCE, LOG_START, 0, 1, 1)
    apply_without_time(world, EntryKind.CONFIGURATION, forced.encode())
    lost_ms, world.is_doubtful = restart(world), True
    world.seconds(2)
    world.is_doubtful = False
    world.seconds(1)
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

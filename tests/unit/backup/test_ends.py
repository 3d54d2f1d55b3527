"""The end of a backup is refused as long as anything is left that shows later writes."""

from contextlib import closing, nullcontext, suppress
from datetime import UTC, datetime
from functools import partial
from itertools import combinations, product
from pathlib import Path
from unittest.mock import patch

import pytest
from test_archive import HOUR_MS, World

from backup.archive import Archive
from backup.catalog import ArchiveError, Target
from backup.reading import open_archive, read_range
from commands.backup import END, Source, _lines
from config.cluster import StorageConfig
from protocol.timeline import Origin
from storage.engine.disk import PosixDisk
from storage.engine.rocksdb import RocksEngine
from testing.simulator.storage.recorder import START_MS, Recorder


def spoil(world: World, name: str, how: str) -> None:
    data, get = world.bucket[name], world.bucket.get

    def refuse(wanted: str) -> bytes:
        if wanted == name:
            raise FileNotFoundError(name)
        return get(wanted)

    if how == "gone":
        world.bucket.delete(name)
    elif how == "refused":
        world.bucket.get = refuse
    else:
        world.bucket[name] = data[:20] if how == "cut" else bytes(len(data))


@pytest.mark.parametrize("how", ["refused", "cut", "altered"])
@pytest.mark.parametrize("last", ["log", "copy"])
@pytest.mark.parametrize("is_merged", [False, True])
def test_end_is_refused_if_a_damaged_file_follows_a_missing_one(how: str, last: str, *, is_merged: bool) -> None:
    world = World()
    world.describe(HOUR_MS)
    world.seconds(4)
    world.grant(7)  # no revision shows these
    missing = world.log()
    world.unix_ms += 1000
    world.grant(8)
    if last == "log":
        name = world.log().name
    else:
        world.copy()
        name = world.history().copies[-1].name
    if is_merged:
        world.unix_ms += 1000
        list(world.archive.tidy(world.archive.catalog(), world.generation, 0, HOUR_MS, 5))
        assert world.history().logs[0].level
    spoil(world, missing.name, "gone")
    spoil(world, name, how)
    with pytest.raises(ArchiveError, match=f"{name}.*--to entry:{missing.first - 1}"):
        world.restore()


FOLDERS = ("about", "clock", "copies", "log", "pieces", "seen")


def source_of(world: World, *identities: object, to: str = END) -> Source:
    with patch("commands.backup.open_archive", return_value=Archive(world.bucket, identities=identities)):
        return Source("s3://scripted", to, None, None, may_be_drill=True)


@pytest.mark.parametrize("way", ["founding", "move", "restore"])
@pytest.mark.parametrize("how", ["gone", "refused"])
def test_end_is_exact_or_refused_whichever_folders_of_the_last_generation_are_lost(way: str, how: str) -> None:
    """Only a generation of which at most one file is left can pass for none."""
    world = World()
    world.describe(HOUR_MS)
    if way != "founding":
        world.move(HOUR_MS) if way == "move" else world.branch(Origin.RESTORE, HOUR_MS)
    for number in (0, 1):
        world.archive.write_note(world.generation, "seen", number)
    world.measure(0)
    world.seconds(2)
    world.describe(HOUR_MS, copied=world.history().copies[-1].point.index, reached=world.point.index)
    files, folder = dict(world.bucket), world.generation.folder
    for lost in (each for count in range(len(FOLDERS)) for each in combinations(FOLDERS, count)):
        vars(world.bucket).pop("get", None)
        world.bucket.update(files)
        for name, kind in product(files, lost):
            if name.startswith(f"{folder}/{kind}/"):
                spoil(world, name, how if kind == "about" else "gone")
        with suppress(ArchiveError):
            found = source_of(world)._history.end
            assert found == world.point or sum(name.startswith(folder) for name in world.bucket) < 2, lost
            continue
        assert lost or way == "move", "a whole backup is restored, except that a move can be a drill"


@pytest.mark.parametrize("left", ["a note", "pieces that are junk"])
def test_generation_that_has_never_had_data_stops_no_restore(left: str) -> None:
    """A leader can be killed after its first note."""
    world = World()
    world.describe(HOUR_MS)
    later = world.generation._replace(began_ms=world.now_ms + 1)
    world.archive.write_note(later, "seen", 1)
    for number in range(5 * (left != "a note")):
        world.bucket.put(f"{later.folder}/pieces/1-{number}-4-00000000.zst", b"junk")
    assert source_of(world)._history.end == world.point


@pytest.mark.parametrize("is_aged", [False, True])
def test_verification_of_all_misses_an_earlier_generation_within_its_keep(tmp_path: Path, *, is_aged: bool) -> None:
    url = (tmp_path / "bucket").as_uri()
    store = Recorder(open_archive(url, ()), PosixDisk(tmp_path), partial(RocksEngine, tmp_path, config=StorageConfig()))
    with closing(store.store.engine):
        store.describe(HOUR_MS, ends=((1, 5, store.now_ms + HOUR_MS),))
        store.copy()
        store.seconds(1, HOUR_MS if is_aged else 1000)
    catalog = store.archive.catalog()
    assert any("generation 1 " in line for line in _lines(catalog, catalog.choose(Target()))) != is_aged
    source = Source(url, END, None, None)
    source.verify(tmp_path, every_copy=False)
    with nullcontext() if is_aged else pytest.raises(ArchiveError, match="generation 1 "):
        source.verify(tmp_path, every_copy=True)


def test_undo_takes_no_time_before_the_first_write_from_a_backup(tmp_path: Path) -> None:
    url = (tmp_path / "bucket").as_uri()
    store = Recorder(open_archive(url, ()), PosixDisk(tmp_path), partial(RocksEngine, tmp_path, config=StorageConfig()))
    with closing(store.store.engine):
        store.grant(7)
        store.copy()
        store.seconds(2, 60_000)
        store.measure(0)
    with pytest.raises(ArchiveError, match="before the first write"):
        read_range(url, [], store.generation.cluster, datetime.fromtimestamp(START_MS / 1000 + 30, UTC), b"", None)
    assert read_range(url, [], store.generation.cluster, 1, b"", None) == (1, [])

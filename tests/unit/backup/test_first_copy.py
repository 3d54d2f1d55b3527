"""The copy that a restore at the start uploads before the node serves."""

import itertools
import shutil
from collections.abc import Callable
from contextlib import closing, nullcontext
from functools import partial
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from test_archive import World

from actors.supervisor.data_dir import IDENTITY_FILE
from backup.archive import Archive
from backup.bucket import BucketFailed, Directory, open_bucket
from backup.catalog import UNREADABLE, ArchiveError, Target
from backup.succession import Claim, replacement_of
from commands.backup import END, Source
from commands.restore import _at_last, node_of_flags, restore_at_start, restore_from_backup
from config.cluster import StorageConfig
from protocol.timeline import Origin
from storage.engine.disk import PosixDisk
from storage.engine.rocksdb import RocksEngine
from testing.simulator.storage.recorder import GENERATION, Recorder


def test_successor_starts_on_a_volume_that_takes_only_the_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    url, usage = (tmp_path / "bucket").as_uri(), shutil.disk_usage(tmp_path)
    archive = Archive(open_bucket(url))
    recorder = Recorder(archive, PosixDisk(tmp_path), partial(RocksEngine, tmp_path, config=StorageConfig()))
    with closing(recorder.store.engine):
        recorder.describe(1000, vanished_ms=7)
        recorder.seconds(1)
        recorder.copy()
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: usage._replace(total=10**10, free=4 * 10**8))
    node = node_of_flags({"name": "n1", "data-dir": tmp_path / "n1", "backup-url": url})
    claim = Mock(next_generation=lambda _unix_ms: GENERATION.began_ms + 1, history=archive.catalog().choose(Target()))
    claim.wins = lambda generation: archive.write_note(generation, "seen", 0)
    restore_from_backup(Source(url, END, [], None), node, claim=claim)
    assert [len(each.copies) for each in archive.catalog().histories.values()] == [1, 1]
    assert [each.about.vanished_ms for each in archive.catalog().histories.values()] == [7, 7], "it keeps the alarm"


def test_successor_with_a_complete_copy_asks_until_the_bucket_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("commands.restore.time.sleep", Mock())
    assert not _at_last(Mock(side_effect=[BucketFailed("503"), BucketFailed("503"), False]), GENERATION)


@pytest.mark.slow
@pytest.mark.parametrize("refused", ["v1", "/pieces/", "/copies/"])
def test_restore_at_the_start_waits_after_a_refused_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, refused: str
) -> None:
    """The supervisor calls it again as long as the directory is empty."""
    url = (tmp_path / "bucket").as_uri()
    node = node_of_flags({"name": "n1", "data-dir": tmp_path / "n1", "backup-url": url})
    archive = Archive(open_bucket(url))
    recorder = Recorder(archive, PosixDisk(tmp_path), partial(RocksEngine, tmp_path, config=StorageConfig()))
    recorder.generation = GENERATION._replace(cluster=node.founding.cluster)
    with closing(recorder.store.engine):
        recorder.describe(3_600_000, beats=True)
        recorder.seconds(1)
        recorder.copy()
    method = "list" if refused == "v1" else "put"
    request = getattr(Directory, method)

    def refuse(bucket: Directory, name: str, *more: object) -> object:
        if refused in name:
            raise BucketFailed("403")
        return request(bucket, name, *more)

    monkeypatch.setattr("commands.restore.time.sleep", Mock())
    monkeypatch.setattr("commands.restore.renewing", nullcontext)  # its last renewal could break the next silence
    with patch.object(Directory, method, refuse):
        restore_at_start(node.config, node.name, node.founding, node.data_dir)
    assert not list(node.data_dir.glob("*"))
    restore_at_start(node.config, node.name, node.founding, node.data_dir)
    assert (node.data_dir / IDENTITY_FILE).exists()
    assert [len(each.copies) for each in archive.catalog().with_data()] == [1, 1]
    assert sum(bool(each.pieces) for each in archive.catalog().histories.values()) == 2, "a failed attempt has none"


class Succession:
    """An only voter is silent, and its successor has uploaded a complete copy."""

    def __init__(self) -> None:
        self.world = world = World()
        world.describe(3_600_000, beats=True)
        self.old, self.lineage = world.generation, world.lineage
        self.claim = Claim(world.archive, world.history(), 99)
        world.branch(Origin.RESTORE, 3_600_000, is_successor=True, beats=True)

    def successor(self) -> int | None:
        catalog = self.world.archive.catalog()
        return replacement_of(catalog, catalog.histories[self.old], self.lineage, 2)


@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize(("beats_at", "lists_at"), list(itertools.combinations_with_replacement(range(4), 2)))
def test_never_both_serve_and_nobody_waits(beats_at: int, lists_at: int, *, is_killed: bool) -> None:
    """The predecessor returns between the requests of `Claim.wins`, and the successor can die before its beat."""
    both, steps, found = Succession(), itertools.count(), list[int | None]()
    archive, generation = both.world.archive, both.world.generation

    def step(request: Callable[..., object] = lambda: None, *arguments: object) -> object:
        at = next(steps)
        if at == beats_at:
            archive.write_note(both.old, "seen", 0)
        if at == lists_at:
            found.append(both.successor())
        return request(*arguments)

    both.claim.holds = partial(step, both.claim.holds)
    both.claim._archive = Mock(catalog=archive.catalog, write_note=partial(step, archive.write_note))
    has_won = not is_killed and both.claim.wins(generation)
    while not found:
        step()
    assert found[0] is not None
    assert not (has_won and found[0] == 0)
    assert has_won or found[0] == 0 or (beats_at in (1, 2) and lists_at >= 2), "only then do both give way"
    if not has_won:
        both.claim.give_up(generation)  # nothing is deleted
        assert both.successor() == 0


def test_copy_of_a_successor_that_has_not_beaten_is_no_branch_and_no_loss() -> None:
    both = Succession()
    world, attempt = both.world, both.world.generation
    assert world.archive.catalog().choose(Target()).generation == both.old
    newer = Claim(world.archive, world.archive.catalog().histories[both.old], 100)
    both.claim.clear_attempts()
    assert world.history().pieces, "only the latest claim knows that the others have ended"
    newer.clear_attempts()
    assert not world.history().pieces
    world.copy()  # its manifest arrives late
    assert world.archive.catalog().choose(Target()).generation == both.old
    world.archive.write_note(attempt, "seen", 0)
    assert world.archive.catalog().choose(Target()).generation == attempt


@pytest.mark.parametrize("failures", [3, 4])
def test_restore_at_the_start_asks_again_for_a_file_that_is_not_delivered(tmp_path: Path, failures: int) -> None:
    node = node_of_flags({"name": "n1", "data-dir": tmp_path / "n1", "backup-url": tmp_path.as_uri()})
    restore = Mock(side_effect=[*[ArchiveError(f"piece: {UNREADABLE}")] * failures, Mock(compacted=0)])
    parts = {"await_claim": Mock(), "Source": Mock(), "time": Mock(), "restore_from_backup": restore}
    with patch.multiple("commands.restore", **parts), pytest.raises(ArchiveError) if failures > 3 else nullcontext():
        restore_at_start(node.config, node.name, node.founding, node.data_dir)

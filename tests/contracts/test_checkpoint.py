"""A checkpoint of RocksDB is exact or says that it is not, whatever is written, flushed and merged meanwhile.

It rests on how RocksDB orders its files and counts its changes, so these tests also guard an update of rocksdict.
"""

import errno
import os
import random
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from unittest.mock import DEFAULT, Mock

import pytest

from config.cluster import StorageConfig
from protocol.errors import StoreDamaged
from storage.engine import checkpoint, rocksdb
from storage.engine.engine import delete_rows
from storage.engine.rocksdb import RocksEngine

CONFIG = StorageConfig(memtable_bytes=64 << 10)
KEYS = [b"%03d" % number for number in range(200)]


def rows_of_files(root: Path) -> dict[bytes, bytes]:
    """Return the rows that a member gets from the `files` of the checkpoint `copy`."""
    shutil.rmtree(root / "received", ignore_errors=True)
    (root / "received").mkdir()
    with closing(RocksEngine(root, "copy", CONFIG, read_only=True)) as copy:
        for file in copy.files():
            shutil.copy(root / file, root / "received")
    with closing(RocksEngine(root, "received", CONFIG, read_only=True)) as received:
        return dict(received.scan(b"", b"\xff"))


def change(engine: RocksEngine, rng: random.Random) -> None:
    if rng.random() < 0.02:
        delete_rows(engine, *sorted(rng.sample(KEYS, 2)))
    else:
        engine.write([(rng.choice(KEYS), rng.choice((None, rng.randbytes(500)))) for _ in range(rng.randrange(1, 4))])


def refuse_link(_source: Path, target: Path) -> None:
    raise OSError(errno.EEXIST if target.exists() else errno.EXDEV, "no link")


@pytest.mark.parametrize("has_links", [True, False])
@pytest.mark.parametrize("rounds", [25, pytest.param(2000, marks=pytest.mark.long)])
def test_checkpoints_beside_writes_and_merges(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rounds: int, has_links: bool
) -> None:
    monkeypatch.setattr(rocksdb, "_MANIFEST_BYTES_MAX", 2000)
    if not has_links:
        monkeypatch.setattr(os, "link", refuse_link)
    rng = random.Random(rounds)
    with closing(RocksEngine(tmp_path, "store", CONFIG)) as engine, ThreadPoolExecutor() as threads:
        for _ in range(rounds):
            shutil.rmtree(tmp_path / "copy", ignore_errors=True)
            (tmp_path / "copy").mkdir()
            is_exact, expected = False, {}
            while not is_exact:
                change(engine, rng)
                if rng.random() < 0.5:
                    threads.submit(engine.compact_range, None, None)
                expected = dict(engine.scan(b"", b"\xff"))
                completion = threads.submit(engine.checkpoint("copy"))
                for _ in range(rng.choice((0, 5, 50, 500))):
                    change(engine, rng)
                is_exact = completion.result()
            assert rows_of_files(tmp_path) == expected


@pytest.mark.parametrize("manifest_bytes_max", [1, 1 << 20], ids=["new manifest", "same manifest"])
def test_merge_that_ends_while_the_tables_are_linked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, manifest_bytes_max: int
) -> None:
    monkeypatch.setattr(rocksdb, "_MANIFEST_BYTES_MAX", manifest_bytes_max)
    (tmp_path / "copy").mkdir()
    with closing(RocksEngine(tmp_path, "store", CONFIG)) as engine:
        for value in (b"1", b"2"):
            engine.write([(b"a", value), (b"b" + value, value)])
            engine.flush()
        old = set((tmp_path / "store").glob("*.sst"))

        def link(table: Path, target: Path) -> None:
            if table in old:
                engine.compact_range(None, None)
                table.unlink(missing_ok=True)  # RocksDB does that a little later
            os.link(table, target)

        monkeypatch.setattr(checkpoint, "_link", link)
        assert engine.checkpoint("copy")()
    assert rows_of_files(tmp_path) == {b"a": b"2", b"b1": b"1", b"b2": b"2"}


def test_table_that_is_being_written_is_not_among_the_files(tmp_path: Path) -> None:
    (tmp_path / "copy").mkdir()
    with closing(RocksEngine(tmp_path, "store", CONFIG)) as engine:
        engine.write([(b"a", b"1")])
        (tmp_path / "store/000999.sst").write_text("its beginning")
        assert engine.checkpoint("copy")()
    assert rows_of_files(tmp_path) == {b"a": b"1"}
    assert not (tmp_path / "received/000999.sst").exists()


def test_copy_of_a_table_that_has_grown_is_made_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "link", refuse_link)
    (tmp_path / "copy").mkdir()
    with closing(RocksEngine(tmp_path, "store", CONFIG)) as engine:
        for text in ("begun", "begun and ended"):
            (tmp_path / "store/000999.sst").write_text(text)
            assert engine.checkpoint("copy")()
            assert (tmp_path / "copy/000999.sst").read_text() == text


def test_checkpoint_begins_while_rocksdb_stops_writes(tmp_path: Path) -> None:
    """RocksDB then refuses a flush that does not wait. The long run of the first test gets there by chance."""
    (tmp_path / "copy").mkdir()
    with closing(RocksEngine(tmp_path, "store", CONFIG)) as engine:
        engine.write([(b"a", b"1")])
        engine._db = Mock(wraps=engine._db)
        engine._db.flush.side_effect = [Exception("Operation failed. Try again."), DEFAULT]
        assert engine.checkpoint("copy")()
    assert rows_of_files(tmp_path) == {b"a": b"1"}


def test_checkpoint_fails_if_the_store_cannot_be_flushed(tmp_path: Path) -> None:
    (tmp_path / "copy").mkdir()
    engine = RocksEngine(tmp_path, "store", CONFIG)
    engine.write([(b"a", b"1")])
    (tmp_path / "store").rename(tmp_path / "gone")
    with pytest.raises(StoreDamaged, match="No such file"):
        engine.checkpoint("copy")()


def test_table_that_cannot_be_linked_is_copied_only_if_the_log_keeps_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "table").write_bytes(b"data")
    usage = shutil.disk_usage(tmp_path)._replace(free=checkpoint.SPARED_BYTES)
    monkeypatch.setattr(os, "link", Mock(side_effect=OSError(errno.EXDEV, "another volume")))
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: usage)
    with pytest.raises(OSError, match="no room"):
        checkpoint._link(tmp_path / "table", tmp_path / "copy")

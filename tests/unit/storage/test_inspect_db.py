"""`inspect db` prints the content of a store and writes nothing."""

from pathlib import Path

import pytest
from typer.testing import CliRunner

from commands.inspect.__main__ import app
from commands.inspect.show_store import shown
from config.cluster import StorageConfig
from storage.engine.rocksdb import RocksEngine
from testing.simulator.storage.store_driver import StoreDriver


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    """A data directory with a small store, closed cleanly."""
    driver = StoreDriver(lambda: RocksEngine(tmp_path, "store", StorageConfig()))
    driver.put(b"alpha", b"one")
    driver.put(b"alpha", b"two" * 200)
    driver.put(b"beta", b"\x00\xff")
    driver.delete(b"beta")
    driver.store.engine.close()
    return tmp_path


def contents(directory: Path) -> dict[str, bytes]:
    """Return the files in a directory with their bytes, without RocksDB's info log."""
    return {
        str(path.relative_to(directory)): path.read_bytes()
        for path in sorted(directory.rglob("*"))
        if path.is_file() and not path.name.startswith("LOG")
    }


@pytest.mark.parametrize("below", ["", "store"])
def test_prints_state_keys_and_history_without_writing(data_dir: Path, below: str) -> None:
    before = contents(data_dir)
    result = CliRunner().invoke(app, ["db", str(data_dir / below)], env={"COLUMNS": "160"})
    assert result.exit_code == 0, result.output
    for text in ("applied", "alpha", "two", "4/0", "delete", "2/0", "incarnation 1, up to 4"):
        assert text in result.output
    assert contents(data_dir) == before


def test_options_limit_keys_and_revisions(data_dir: Path) -> None:
    arguments = [str(data_dir), "--keys", "0", "--start-revision", "5"]
    output = CliRunner().invoke(app, ["db", *arguments], env={"COLUMNS": "160"}).output
    assert "5/0" in output
    assert "3/0" not in output.split("revisions")[-1].replace("replaces", "")
    assert "alpha" not in output


def test_directory_without_store_is_refused(tmp_path: Path) -> None:
    result = CliRunner().invoke(app, ["db", str(tmp_path)], env={"COLUMNS": "160"})
    assert result.exit_code == 1
    assert "no store here" in result.output
    assert list(tmp_path.iterdir()) == []


def test_shown_escapes_control_bytes_and_shortens_long_values() -> None:
    assert shown(b"a\x00\xff") == "a\\x00\\xff"
    assert shown(b"x" * 50).endswith("(50 bytes)")

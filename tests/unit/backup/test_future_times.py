"""A backup whose times have not come yet by another clock answers no time, whichever reader asks."""

from contextlib import closing, nullcontext
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from test_archive import HOUR_MS

from actors.feeder.position import Position
from actors.feeder.standby import BackupFeeds
from backup.catalog import Target
from backup.reading import open_archive, read_range
from commands.backup import Source
from commands.standby import _check_time
from config.cluster import StorageConfig
from protocol.errors import NodeError
from protocol.timeline import Origin
from storage.engine.disk import PosixDisk
from storage.engine.rocksdb import RocksEngine
from testing.simulator.storage.recorder import GENERATION, START_MS, Recorder

END_MS = START_MS + 100_000
TIME = datetime.fromtimestamp(START_MS / 1000 + 15, UTC)


def write(directory: Path, child: str) -> str:
    """Return the URL of a backup with a write each 10 s up to `END_MS`; `TIME` is at revision 2."""
    url = (directory / "bucket").as_uri()
    store = Recorder(
        open_archive(url, ()), PosixDisk(directory), partial(RocksEngine, directory, config=StorageConfig())
    )
    with closing(store.store.engine):
        store.describe(HOUR_MS, branches=(END_MS - 30_000,) * (child == "noted drill"))
        store.copy()
        store.seconds(5, 10_000)
        store.measure(0)
        if child == "continuation":
            store.branch(Origin.FORCE, HOUR_MS)
        elif child:  # of an earlier moment, and begun before the parent's last time
            lineage, store.unix_ms = store.lineage, END_MS - 30_000
            store.branch(Origin.RESTORE, HOUR_MS)
            store.generation, store.lineage, store.unix_ms = GENERATION, lineage, END_MS - 50_000
        store.seconds(5, 10_000)
    return url


def ask(reader: str, url: str, directory: Path) -> None:
    if reader == "restore":
        Source(url, TIME.isoformat(), None, GENERATION.began_ms).replay(directory).engine.close()
    elif reader == "undo":
        read_range(url, [], GENERATION.cluster, TIME, b"", None, GENERATION.began_ms)
    else:
        feeds = BackupFeeds(open_archive(url, ()))
        feeds.look(Position(cluster=GENERATION.cluster, generation=GENERATION.began_ms))
        _check_time(feeds, Target.of(TIME))


@pytest.mark.parametrize("reader", ["restore", "undo", "standby"])
@pytest.mark.parametrize(
    ("child", "now_ms", "is_refused"),
    [
        ("", END_MS - 1000, False),
        ("", END_MS - 5000, True),
        ("continuation", END_MS - 5000, True),
        ("continuation", END_MS, False),
        ("branch", END_MS + HOUR_MS, True),
        ("noted drill", END_MS + HOUR_MS, False),
    ],
)
def test_time_is_refused_if_the_backup_ends_after_another_clock(
    tmp_path: Path, reader: str, child: str, now_ms: int, *, is_refused: bool
) -> None:
    url, directory = write(tmp_path, child), tmp_path / "restored"
    directory.mkdir()
    with (
        patch("backup.reading.time", Mock(time=lambda: now_ms / 1000), create=True),
        pytest.raises(NodeError, match=r"revision 2 .*only if") if is_refused else nullcontext(),
    ):
        ask(reader, url, directory)

"""The plan of `actd standby promote`."""

from contextlib import closing, nullcontext
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from actors.feeder.position import Position
from actors.feeder.settings import FEEDER_SETTINGS, FeederSettings
from backup.reading import open_archive
from commands.standby import Promotion
from config.cluster import StorageConfig
from protocol.errors import NodeError
from protocol.feed import SourceState
from protocol.versions import V0_3, V0_4, Version
from storage.engine.disk import PosixDisk
from storage.engine.rocksdb import RocksEngine
from testing.simulator.storage.recorder import GENERATION, START_MS, Recorder

pytestmark = pytest.mark.slow


def plan(directory: Path, ahead_s: int | None, to_s: int, *, back_s: int = 0, version: Version = V0_4) -> str:
    """Return it for a source that writes once a minute, and whose clock is ahead of the bucket's.

    With None that is not measured. At the end its clock is set `back_s` back.
    """
    url = (directory / "bucket").as_uri()
    source = Recorder(
        open_archive(url, ()), PosixDisk(directory), partial(RocksEngine, directory, config=StorageConfig()), version
    )
    with closing(source.store.engine):
        source.describe(1000)
        source.seconds(1, 0)
        source.copy()
        logs = source.seconds(4, 60_000)
        source.seconds(bool(back_s), -1000 * back_s)
        if ahead_s is not None:
            source.measure(1000 * ahead_s)
    (directory / FEEDER_SETTINGS).parent.mkdir()
    (directory / FEEDER_SETTINGS).write_text(FeederSettings(url=url).model_dump_json())
    position = Position(cluster=GENERATION.cluster, generation=GENERATION.began_ms, index=logs[0].first - 1)
    promotion = Promotion(Mock(data_dir=directory), datetime.fromtimestamp(START_MS / 1000 + to_s, UTC).isoformat())
    return "\n".join(promotion.look(SourceState(position=position.pack()), force=True))


@pytest.mark.parametrize(
    ("ahead_s", "to_s", "is_refused"),
    [(0, 110, False), (20, 110, True), (20, 90, False), (-20, 130, True), (-20, 250, True), (-20, 150, False)],
)
def test_time_is_refused_if_the_clock_of_the_bucket_gives_it_another_entry(
    tmp_path: Path, ahead_s: int, to_s: int, *, is_refused: bool
) -> None:
    with pytest.raises(NodeError, match=r"clock was 20 s .* two moments") if is_refused else nullcontext():
        assert "It gets all up to" in plan(tmp_path, ahead_s, to_s)


def test_time_is_refused_if_no_leader_has_measured_its_clock(tmp_path: Path) -> None:
    with pytest.raises(NodeError, match="no leader has compared its clock"):
        plan(tmp_path, None, 125)


def test_time_of_cluster_version_0_3_is_refused_with_its_entry(tmp_path: Path) -> None:
    with pytest.raises(NodeError, match=r"version 0\.3.*--to entry:3$"):
        plan(tmp_path, 0, 125, version=V0_3)


def test_time_that_the_clock_has_shown_twice_is_refused_before_anything_is_fed(tmp_path: Path) -> None:
    with pytest.raises(NodeError, match="doubtful times"):
        plan(tmp_path, 0, 200, back_s=100)

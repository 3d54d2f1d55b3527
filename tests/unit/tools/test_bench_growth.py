"""The benchmark of growth runs against a real member, and its prefilled stores are like loaded ones."""

import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from config.cluster import StorageConfig
from protocol.protobuf import rpc_pb2 as rpc
from storage.engine.rocksdb import RocksEngine
from storage.mvcc.records import KV, KV_END, LOG, LOG_END, TRAILER_BYTES, value_of
from testing.simulator.storage.store_driver import StoreDriver
from tools.bench.growth.__main__ import app
from tools.bench.growth.prefill import prefill
from tools.bench.growth.store_steps import Shape, put_txns


def test_prefilled_store_equals_a_loaded_one_except_for_values(tmp_path: Path) -> None:
    """Otherwise the figures for the largest sizes would be those of another store."""
    prefill(tmp_path / "prefilled", Shape(200, 0), 300)
    prefilled = StoreDriver(lambda: RocksEngine(tmp_path, "prefilled", StorageConfig()))
    loaded = StoreDriver(lambda: RocksEngine(tmp_path, "loaded", StorageConfig()))
    for body in put_txns(range(300), 200):
        loaded.one(rpc.TxnRequest.FromString(body))

    def contents(driver: StoreDriver) -> object:
        store = driver.store
        rows = [*store.engine.scan(KV, KV_END), *store.engine.scan(LOG, LOG_END)]
        assert {len(value_of(record)) for _, record in rows} == {200}
        without_values = [(key, record[: -200 - TRAILER_BYTES], record[-TRAILER_BYTES:]) for key, record in rows]
        store.engine.close()
        return without_values, store.revision, store.size_in_use, store.keys.total

    assert contents(prefilled) == contents(loaded)


@pytest.mark.long
def test_growth_measures_all_phases_and_plots_them(tmp_path: Path) -> None:
    """The second run continues with the store of the first."""
    for arguments in (
        "run keys --sizes 2000 --phases load",
        "run keys --sizes 5000",
        "run prefix-watches --sizes 1500",
        "idle",
        f"plot --pictures {tmp_path}",
    ):
        result = CliRunner().invoke(app, [*arguments.split(), "--directory", str(tmp_path)], catch_exceptions=False)
        assert result.exit_code == 0, result.output
    found = json.loads((tmp_path / "keys-actd.json").read_text())["5000"]
    assert found["added_keys"] < 5000
    assert found["snapshot_mib"] > 0.1
    assert sorted(file.name for file in tmp_path.glob("*.png")) == ["growth-keys.png", "growth-watches.png"]

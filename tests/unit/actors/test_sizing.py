"""A node finds the limits of its cgroup and its volume, and fits its sizes to them."""

import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from actors.gateway.services.kv.methods import check_txn_in_steps
from actors.supervisor.cgroup import Cgroup
from actors.supervisor.sizing import fit
from config.cluster import ClusterConfig, StorageConfig
from protocol.errors import ClientError
from protocol.protobuf.rpc_pb2 import TxnRequest
from storage.engine.disk import PosixDisk
from storage.spool import FREE_BYTES_MIN, usable_bytes
from storage.volumes import ALARM_RESERVES, RESERVE_FILE, UNLIMITED_BYTES, Volumes, full_reserve_bytes

MIB = 1 << 20


def config_with(**sections: dict[str, int]) -> ClusterConfig:
    node = {"name": "n1", "client": "127.0.0.1:1", "peer": "127.0.0.1:2", "zmq": "127.0.0.1:3"}
    return ClusterConfig.model_validate({"nodes": [node], **sections})


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


@pytest.mark.parametrize(
    ("own", "limit", "events"),
    [
        ("0::/", "memory.max", "memory.events"),
        ("0::/pod/node", "pod/memory.max", "pod/node/memory.events"),
        ("5:cpu:/\n4:memory:/docker/1f\n0::/", "memory/memory.limit_in_bytes", "memory/memory.oom_control"),
    ],
    ids=["v2 container", "limit of a parent", "v1 container"],
)
def test_cgroup_has_its_limit_and_names_only_a_new_oom_kill(tmp_path: Path, own: str, limit: str, events: str) -> None:
    assert Cgroup(tmp_path).memory_bytes() == UNLIMITED_BYTES
    top = tmp_path / "sys/fs/cgroup"
    write(tmp_path / "proc/self/cgroup", own)
    write(top / "pod/node/memory.max", "max\n")
    write(top / limit, f"{192 * MIB}\n")
    write(top / events, "oom_kill_disable 0\noom_kill 2\n")
    cgroup = Cgroup(tmp_path)
    assert (cgroup.memory_bytes(), cgroup.cause_of_kill()) == (192 * MIB, "")
    write(top / events, "oom_kill_disable 0\noom_kill 3\n")
    assert cgroup.cause_of_kill() == "out of memory (OOM kill): raise the cgroup's limit of 192 MiB"
    assert cgroup.cause_of_kill() == ""


def test_large_machine_keeps_all_defaults() -> None:
    assert fit(config_with(), UNLIMITED_BYTES, 2048 * MIB) == (config_with(), {})


def test_small_container_gets_small_caches_and_queues() -> None:
    config, changed = fit(config_with(), 192 * MIB, UNLIMITED_BYTES)
    assert 0 < config.storage.max_block_cache_bytes < sum(changed.values()) < 48 * MIB
    assert max(config.limits.max_pending_bytes, config.raft.max_log_bytes, config.storage.memtable_bytes) <= 8 * MIB


def test_chosen_sizes_stay_and_the_largest_request_fits() -> None:
    chosen = config_with(storage={"memtable_bytes": 40 * MIB}, limits={"max_request_bytes": 10 * MIB})
    config, _ = fit(chosen, MIB, MIB)
    assert ClusterConfig.model_validate(config.model_dump()).storage.memtable_bytes == 40 * MIB


@pytest.mark.parametrize(("free_mib", "is_kept"), [(8, False), (10, True), (100, False)])
def test_reserve_is_made_only_on_a_volume_that_can_be_full_soon(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free_mib: int, *, is_kept: bool
) -> None:
    usage = shutil.disk_usage(tmp_path)._replace(total=1000 * MIB, free=free_mib * MIB)
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: usage)
    volumes = Volumes(tmp_path, StorageConfig(wal_segment_bytes=MIB, memtable_bytes=MIB))
    volumes.keep_reserve()
    assert not volumes.release_reserve()
    assert (tmp_path / RESERVE_FILE).exists() == is_kept


def test_spools_leave_more_than_what_raises_the_alarm() -> None:
    assert ALARM_RESERVES * full_reserve_bytes(StorageConfig()) + StorageConfig().wal_segment_bytes <= FREE_BYTES_MIN


def test_small_node_refuses_a_txn_that_no_replay_would_survive() -> None:
    limits = fit(config_with(), 192 * MIB, UNLIMITED_BYTES)[0].limits
    txn = TxnRequest(success=[{"request_range": {"key": b"k"}}] * 40)
    for _ in range(2):
        txn = TxnRequest(success=[{"request_txn": txn}] * 25)
    with pytest.raises(ClientError, match="too many operations"):
        list(check_txn_in_steps(txn.SerializeToString(), limits.max_txn_ops, limits.max_nested_txn_ops))


@pytest.mark.parametrize(("total_mib", "usable_mib"), [(1024, 140), (8192, -20)])
def test_large_responses_have_room_until_the_alarm_is_near(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, total_mib: int, usable_mib: int
) -> None:
    monkeypatch.setattr("shutil.disk_usage", lambda _path: SimpleNamespace(total=total_mib << 20, free=300 << 20))
    assert usable_bytes(PosixDisk(tmp_path)) == usable_mib << 20

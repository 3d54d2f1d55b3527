"""An entry that cannot be applied: members get the store of one that can, or else need `actd skip-entry`."""

import contextlib
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from clusters import ROOT, Cluster, wait_until

from actd import Put
from actd.errors import ActdError
from config.cluster import StorageConfig
from storage.engine.rocksdb import RocksEngine
from storage.snapshot_dirs import STORE_DIR
from testing.simulator.storage.store_driver import has_right_checksum

pytestmark = [pytest.mark.processes, pytest.mark.slow]
FAULTY = """
import sys
sys.path.insert(0, ".")
from storage.mvcc.store import MvccStore
from commands.launch import app

applied = MvccStore._txn

def fail(store, body, encode):
    if b"poison" in body and b"%x" % store._member not in body:
        raise ZeroDivisionError("planted")
    return applied(store, body, encode)

MvccStore._txn = fail
app(sys.argv[sys.argv.index("tools.launch") + 1 :])
"""
"""Runs the launcher whose command line follows, with a bug in the stores of the members that a txn does not name."""


def skip(directory: Path, index: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tools.actd", "skip-entry", str(directory), index]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


@pytest.fixture
def faulty(tmp_path: Path) -> tuple[str, ...]:
    (tmp_path / "faulty.py").write_text(FAULTY)
    return sys.executable, str(tmp_path / "faulty.py")


def test_majority_that_cannot_apply_an_entry_gets_the_store_of_the_third(
    faulty: tuple[str, ...], make_cluster: Callable[..., Cluster]
) -> None:
    cluster = make_cluster()
    cluster.launch(prefix=faulty)
    whole = min(set(cluster.names) - {cluster.await_leader()})
    value = f"poison, except for {cluster.member(whole):x}"
    with cluster.client(whole) as client:
        revision = client.txn().then(Put("key", value)).commit().revision
    wait_until(lambda: cluster.log.count("snapshot_installed") >= 2, 60, lambda: cluster.log[-3000:])
    for name in cluster.names:
        cluster.await_serving(name)
    assert len(set(cluster.hashes(revision).values())) == 1
    assert "node_failed" not in cluster.log


@pytest.mark.long
def test_skipped_entry_lets_members_continue_with_equal_stores(
    faulty: tuple[str, ...], make_cluster: Callable[..., Cluster]
) -> None:
    """Each member prints what to do; after the command was run on each, their stores are equal."""
    cluster = make_cluster()
    cluster.launch(prefix=faulty)
    cluster.await_leader()
    with cluster.client(timeout_s=5) as client:
        client.put("before", "1")
        used = skip(cluster.data / "n1", "1")
        assert (used.returncode, "in use by a running node" in used.stderr) == (2, True), used
        with contextlib.suppress(ActdError):
            client.txn().then(Put("key", "poison")).commit()
    wait_until(lambda: cluster.log.count("repair_needed") == 3, 60, "all nodes fail")
    cluster.stop()
    named = set(re.findall(r"entry (\d+) \(commands, \d+ bytes\) cannot be applied: ZeroDivisionError", cluster.log))
    assert len(named) == 1, named
    (index,) = named
    for name in cluster.names:
        skipped = skip(cluster.data / name, index)
        assert f"skips entry {index} of term" in skipped.stdout, skipped
        assert "1 x txn" in skipped.stdout

    cluster.launch(prefix=faulty)
    cluster.await_leader()
    with cluster.client() as client:
        revision = client.put("after", "2").revision
        assert client.get("key") is None
    for name in cluster.names:
        cluster.await_serving(name)
    assert len(set(cluster.hashes(revision).values())) == 1
    cluster.stop()
    for name in cluster.names:
        with contextlib.closing(RocksEngine(cluster.data / name, STORE_DIR, StorageConfig(), read_only=True)) as engine:
            assert has_right_checksum(engine), "or all members would stop at their next scrub"
    assert "has applied entry" in skip(cluster.data / "n2", index).stderr
    assert "has no entry 999999" in skip(cluster.data / "n2", "999999").stderr

"""An entry that no member can apply: all members stop with its index; after `actd skip-entry` they continue."""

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

pytestmark = [pytest.mark.processes, pytest.mark.slow]
FAULTY = """
import sys
sys.path.insert(0, ".")
from storage.mvcc.store import MvccStore
from commands.launch import app

applied = MvccStore._txn

def fail(store, body, encode):
    if b"poison" in body:
        raise ZeroDivisionError("planted")
    return applied(store, body, encode)

MvccStore._txn = fail
app(sys.argv[sys.argv.index("tools.launch") + 1 :])
"""
"""Runs the launcher whose command line follows, with a bug in the store of all nodes."""


def skip(directory: Path, index: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tools.actd", "skip-entry", str(directory), index]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def test_skipped_entry_lets_members_continue_with_equal_stores(
    tmp_path: Path, make_cluster: Callable[..., Cluster]
) -> None:
    """Each member stops and prints what to do; after the command was run on each, their stores are equal."""
    (tmp_path / "faulty.py").write_text(FAULTY)
    faulty = (sys.executable, str(tmp_path / "faulty.py"))
    cluster = make_cluster()
    launcher = cluster.launch(prefix=faulty)
    cluster.await_leader()
    with cluster.client(timeout_s=5) as client:
        client.put("before", "1")
        used = skip(cluster.data / "n1", "1")
        assert (used.returncode, "in use by a running node" in used.stderr) == (2, True), used
        with contextlib.suppress(ActdError):
            client.txn().then(Put("key", "poison")).commit()
    wait_until(lambda: launcher.poll() is not None, 60, "all nodes stop")
    named = set(re.findall(r"entry (\d+) \(commands, \d+ bytes\) cannot be applied: ZeroDivisionError", cluster.log))
    assert len(named) == 1, named
    (index,) = named
    assert len(re.findall("node_failed", cluster.log)) == 3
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
    assert "has applied entry" in skip(cluster.data / "n2", index).stderr
    assert "has no entry 999999" in skip(cluster.data / "n2", "999999").stderr

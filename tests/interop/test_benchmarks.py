"""The commands of docs/speed.md at a small size: each ends without a failure, and has all its figures."""

import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from built_programs import go
from clusters import ROOT
from programs import program

from tools.bench import kwok
from tools.bench.go_programs import SOURCES

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(1800)]


def figures_of(module: str, options: str, file: Path) -> Any:
    """Run a benchmark, and return its rounds by row, number of members and server."""
    go()
    command = [sys.executable, "-m", module, *options.split()]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(file.read_text())["rounds"]


def test_generated_pods_are_what_kubernetes_encodes() -> None:
    done = subprocess.run([go(), "test", "."], cwd=SOURCES, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout


def test_table_has_each_row_for_both_servers_and_sizes(tmp_path: Path) -> None:
    program("h2load")
    file = tmp_path / "bench.json"
    rows = figures_of(
        "tools.bench", f"--rounds 1 --scale 0.02 --seconds 1 --directory {tmp_path} --report {file}", file
    )
    assert {"list their keys only, ms", "restart of all members after kill -9, s", "put, 1 in flight, per s"} < set(
        rows
    )
    assert all(row[members][server][0] > 0 for row in rows.values() for members in "13" for server in ("actd", "etcd"))


def test_half_of_the_capacity_is_offered_and_each_applied_write_was_acknowledged(tmp_path: Path) -> None:
    go()
    options = f"--server actd --members 1 --workload txns --times 0.5 --retries 0 --seconds 2 --directory {tmp_path}"
    subprocess.run([sys.executable, "-m", "tools.bench.overload", *options.split()], cwd=ROOT, check=True)
    closed, half = map(json.loads, (tmp_path / "figures.jsonl").read_text().splitlines())
    assert half["offered/s"] == pytest.approx(closed["good/s"] / 2, rel=0.3)
    assert (half["late%"], half["m_failed"], half["lease"], half["terms"]) == (0, 0, 1, 0)
    assert "actd, 0 retries" in (tmp_path / "overload.svg").read_text()


def test_large_store_is_loaded_compacted_restarted_and_joined(tmp_path: Path) -> None:
    options = f"--gigabytes 0.05 --minutes 0.1 --compact-every 5 --rate 100 --directory {tmp_path}"
    rows = figures_of("tools.bench.large", options, tmp_path / "actd-0.05" / "figures.json")
    figures = {name: row["1"]["actd"][0] for name, row in rows.items()}
    assert figures["logical size, GB"] == pytest.approx(0.05, rel=0.03)
    assert figures["compactions that have ended, count"] > 0
    assert figures["join: until the second member votes, s"] > 0
    assert "compaction" in (tmp_path / "actd-0.05" / "latency.svg").read_text()
    assert not (tmp_path / "actd-0.05" / "data").exists()


def test_all_pods_of_kwok_run_although_the_leader_is_killed(tmp_path: Path) -> None:
    for name in kwok.PROGRAMS:
        if shutil.which(name) is None:
            pytest.skip(f"needs {name}")
    options = f"--nodes 20 --pods 300 --qps 15 --directory {tmp_path}"
    rows = figures_of("tools.bench.kwok", options, tmp_path / "figures.json")
    assert all(rows["calls for one object, count"]["3"][server][0] > 3 * 300 for server in ("actd", "etcd"))


@pytest.mark.needs("etcd")
def test_migration_and_standby_are_measured() -> None:
    options = f"--etcd {shutil.which('etcd')} --megabytes 5 --rate 50 --seconds 2"
    assert b"standby's lag" in subprocess.check_output(
        [sys.executable, "-m", "tools.bench.migration", *options.split()]
    )

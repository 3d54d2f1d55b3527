"""Limits for an otherwise idle machine: the time until a cluster serves, and its CPU usage without requests."""

import os
import shutil
import statistics
import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from clusters import Cluster

from tools.bench.target import Actd, Etcd, Target, cpu_seconds

pytestmark = [pytest.mark.processes, pytest.mark.long, pytest.mark.timeout(300)]
Record = Callable[[str, object], None]
STARTS = 5
START_S_MAX = 3.0
IDLE_S = 60.0
IDLE_CORE_SHARE_MAX = 0.03


def test_three_nodes_serve_within_three_seconds(tmp_path: Path, record_property: Record) -> None:
    """This is the time from the command to the first write, as the median of `STARTS` new clusters."""
    took: list[float] = []
    for number in range(STARTS):
        cluster = Cluster(tmp_path / f"fresh{number}")
        began = time.monotonic()
        try:
            cluster.launch()
            with cluster.client() as client:
                client.put("first", "write")
            took.append(time.monotonic() - began)
        finally:
            cluster.close()
    record_property("start_s", [round(one, 2) for one in took])
    assert statistics.median(took) < START_S_MAX, took


def idle_core_share(target: Target) -> float:
    """Start a cluster, wait until it is idle, and return its CPU usage as a share of one core."""
    timer = threading.Event()
    target.start()
    try:
        timer.wait(5)
        pids = target.pids()
        before = cpu_seconds(pids)
        timer.wait(IDLE_S)
        assert target.pids() == pids, "no process has restarted"
        return (cpu_seconds(pids) - before) / IDLE_S
    finally:
        target.stop()


def test_idle_cluster_uses_little_cpu(tmp_path: Path, record_property: Record) -> None:
    """Three idle nodes use at most 3 % of a core, or at most as much as etcd on the same machine."""
    ours = idle_core_share(Actd(tmp_path / "actd"))
    record_property("actd_core_share", round(ours, 4))
    share_max = IDLE_CORE_SHARE_MAX
    etcd = shutil.which("etcd")
    if ours > share_max and etcd is not None:
        theirs = idle_core_share(Etcd(tmp_path / "etcd", etcd))
        record_property("etcd_core_share", round(theirs, 4))
        share_max = max(share_max, theirs)
    assert ours <= share_max, f"{ours:.2%} of a core; {os.cpu_count()} cores, load {os.getloadavg()}"

"""Migrates a filled etcd under steady writes, and then keeps a standby. Reports latencies, the pause and the lag.

etcd and its client get the first core, and actd the last, as if it had another machine. They still share the disk.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import Future
from contextlib import ExitStack, closing
from functools import partial
from itertools import count, pairwise
from pathlib import Path
from typing import Annotated, Final

import typer

import actd
from actd import calls
from commands.command import Command
from testing.launcher.cluster import EtcdCluster
from testing.launcher.machine import free_ports
from testing.launcher.process import wait_for
from tools.bench.clients.grpc_load import BenchFailed

CORES: Final = sorted(os.sched_getaffinity(0))
ACTD: Final = ("taskset", "-c", str(CORES[-1]), sys.executable, "-m", "tools.actd")
QUOTA: Final = {"quota-backend-bytes": 8 << 30}
JOINS: Final = {"initial-cluster-state": "existing"}
VALUE_BYTES: Final = 10_000
LONG_S: Final = 3600

app = Command("bench.migration", __doc__)


class Writer:
    """Puts at a fixed rate, whether or not earlier ones were answered."""

    def __init__(self, client: actd.Client, rate: int) -> None:
        self.puts: list[tuple[float, float, int]] = []
        """Begin, end and revision of each successful one."""
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._write, args=(client, rate))
        self._thread.start()

    def _write(self, client: actd.Client, rate: int) -> None:
        began = time.monotonic()
        for number in count():
            if self._is_closed.wait(began + number / rate - time.monotonic()):
                return
            done = partial(self._note, time.monotonic())
            client.submit(calls.put(f"steady/{number % 1000}", bytes(256)), 5).add_done_callback(done)

    def _note(self, began: float, put: Future[actd.PutResult]) -> None:
        if not put.exception():
            self.puts.append((began, time.monotonic(), put.result().revision))

    def report(self, title: str, since: float, more_s: float = 0) -> None:
        time.sleep(more_s)
        puts, took_s = [each for each in self.puts if each[1] >= since], time.monotonic() - since
        if len(puts) < 2:
            raise BenchFailed(f"{title}: no put has succeeded")
        times = sorted(1000 * (ended - began) for began, ended, _ in puts)
        gap_s = max(later[1] - earlier[1] for earlier, later in pairwise(puts))
        typer.echo(
            f"{title:16}{took_s:5.0f} s, {len(puts) / took_s:4.0f} puts/s, median {times[len(times) // 2]:.1f} ms, "
            f"p99 {times[len(times) * 99 // 100]:.1f} ms, longest gap {gap_s:.2f} s"
        )

    def close(self) -> None:
        self._is_closed.set()
        self._thread.join()


def succeeds(*arguments: object) -> bool:
    return not subprocess.run([*ACTD, *map(str, arguments)], capture_output=True, check=False).returncode


def follow(cluster: EtcdCluster, command: str, *options: str) -> None:
    flags = [f"--{name}={value}" for name, value in cluster.flags["n1"].items()]
    subprocess.run([*ACTD, command, "start", *options, "--no-run", "--", *flags], check=True, stdout=subprocess.DEVNULL)
    cluster.launch_separately()
    wait_for(lambda: succeeds(command, "status", cluster.data / "n1"), f"{command} has caught up", LONG_S)


def measure_lag(standby: EtcdCluster, writer: Writer, seconds: int) -> None:
    """The lag is the age of the oldest acknowledged put that the standby lacks."""
    with actd.Client([f"http://{standby.client_address('n1')}"]) as client:
        for _ in range(2):
            wait_for(partial(lambda due: client.status().revision >= due, writer.puts[-1][2]), "it is current", LONG_S)
        lags, first = [], len(writer.puts) // 2
        for _ in range(3 * seconds):
            revision, now = client.status().revision, time.monotonic()
            lags.append(now - next((ended for _, ended, each in writer.puts[first:] if each > revision), now))
            time.sleep(1 / 3)
    typer.echo(f"standby's lag: median {sorted(lags)[len(lags) // 2]:.1f} s, highest {max(lags):.1f} s")


@app.command()
def main(
    etcd: Annotated[Path, typer.Option(exists=True, help="the program")],
    members: Annotated[int, typer.Option(min=1, help="of etcd, and of the actd that follows it")] = 1,
    megabytes: Annotated[int, typer.Option(min=0, help="of values in etcd")] = 100,
    rate: Annotated[int, typer.Option(min=10, help="puts a second")] = 500,
    seconds: Annotated[int, typer.Option(min=2, help="of each measurement")] = 60,
) -> None:
    """Print one line for each phase. The switch fails unless the stores are equal."""
    os.sched_setaffinity(0, CORES[:1])
    directory = Path(tempfile.mkdtemp(prefix="actd-bench-"))
    (bucket := directory / "bucket").mkdir()
    old = EtcdCluster(directory / "etcd", [str(etcd)], members, QUOTA | {"snapshot-count": 1000})
    new = EtcdCluster(directory / "actd", ACTD, members, {**QUOTA, **JOINS, "backup-url": bucket.as_uri()})
    standby = EtcdCluster(directory / "standby", ACTD, 1, {**QUOTA, **JOINS})
    url = new.flags["n1"]["inherited-client-urls"] = f"http://{old.client_address('n1')}"
    with ExitStack() as stack:
        for cluster in (old, new, standby):
            stack.callback(cluster.close)
        old.launch_separately()
        client = stack.enter_context(actd.Client([url], timeout_s=60, discover=False))
        for megabyte in range(megabytes):
            client.txn().then(*(actd.Put(f"{megabyte:05}/{at}", os.urandom(VALUE_BYTES)) for at in range(100))).commit()
        writer = stack.enter_context(closing(Writer(client, rate)))
        writer.report("etcd alone", time.monotonic(), seconds)
        began = time.monotonic()
        follow(new, "migrate", url, "--yes", f"--learner-url=http://127.0.0.1:{free_ports(1)[0]}")
        writer.report("etcd is copied", began)
        for _ in range(2):
            writer.report("etcd is followed", time.monotonic(), seconds)
        began, stop = time.monotonic(), f"--stop=kill {' '.join(str(each.pid) for each in old.launchers)}"
        subprocess.run([*ACTD, "migrate", "switch", new.data / "n1", stop, "--yes"], check=True)
        writer.report("switch", began, 5)
        wait_for(lambda: succeeds("backup", "list", bucket.as_uri()), "there is a backup", LONG_S)
        follow(standby, "standby", bucket.as_uri())
        measure_lag(standby, writer, seconds)
    shutil.rmtree(directory)


if __name__ == "__main__":
    app()

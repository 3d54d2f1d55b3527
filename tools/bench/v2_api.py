"""Compares the speed of the v2 API of actd and of etcd 3.4 or 3.5: `python -m tools.bench.v2_api`.

Two clusters of three members run side by side. h2load sends HTTP/1.1 requests to their leaders in short alternating
rounds, because the speed of a machine drifts. The results are medians of the rounds.
"""

import json
import re
import shutil
import statistics
import subprocess
import urllib.request
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated, Final, NamedTuple

import typer
from rich.console import Console
from rich.table import Table

from storage.v2.records import INDEXES_PER_REVISION
from tools.bench.clients.grpc_load import BenchFailed
from tools.bench.target import Actd, Etcd, Target, cpu_seconds
from tools.command import Command

PATH: Final = "/v2/keys/bench/fixed-key"
FORM: Final = b"value=" + b"v" * 256


class V2Load(NamedTuple):
    """One row of the table."""

    name: str
    connections: int
    requests: int
    """Requests of one round."""


LOADS: Final = (
    V2Load("put", 1, 400),
    V2Load("put", 64, 6400),
    V2Load("get", 1, 3000),
    V2Load("get", 64, 19_200),
    V2Load("get quorum", 1, 400),
    V2Load("get quorum", 64, 6400),
)


class Round(NamedTuple):
    """One measurement. `cpu_us` is the CPU time of all server processes per request."""

    per_s: float
    cpu_us: float


app = Command("bench.v2_api", __doc__)


def put_key(target: Target) -> int:
    """Put the key of the loads, and return the number of changes in the store."""
    request = urllib.request.Request(f"http://{target.leader()}{PATH}", FORM, method="PUT")
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as response:
        index: int = json.load(response)["node"]["modifiedIndex"]
    return index // INDEXES_PER_REVISION if isinstance(target, Actd) else index


def run_round(target: Target, load: V2Load) -> Round:
    """Run a load once against the leader.

    Raises:
        BenchFailed: a request failed, or the number of changes in the store is not that of the puts.
    """
    command = ["h2load", "--h1", "-n", str(load.requests), "-c", str(load.connections)]
    if load.name == "put":
        form = target.directory / "form"
        form.write_bytes(FORM)
        command += ["-d", str(form), "-H", ":method: PUT", "-H", "content-type: application/x-www-form-urlencoded"]
    command.append(f"http://{target.leader()}{PATH}" + ("?quorum=true" if load.name == "get quorum" else ""))
    changes, pids = put_key(target), target.pids()
    cpu = cpu_seconds(pids)
    text = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    cpu = cpu_seconds(pids) - cpu
    rate = re.search(r"finished in .*?, ([\d.]+) req/s", text)
    if rate is None or f"status codes: {load.requests} 2xx" not in text:
        raise BenchFailed(f"{target.name} {load.name}: h2load: {text.strip()}")
    written = put_key(target) - changes - 1
    if written != (load.requests if load.name == "put" else 0):
        raise BenchFailed(f"{target.name} {load.name}: {load.requests} requests made {written} changes")
    return Round(float(rate[1]), cpu / load.requests * 1e6)


def compare(actd: Target, etcd: Target, loads: list[V2Load], rounds: int) -> Table:
    """Return the table of all loads. The ratio is the median of the ratios of neighbouring rounds."""
    table = Table("load", "connections", "actd /s", "etcd /s", "ratio", "range", "actd µs", "etcd µs", box=None)
    for load in loads:
        results: dict[Target, list[Round]] = {actd: [], etcd: []}
        for number in range(rounds):
            for target in (actd, etcd) if number % 2 else (etcd, actd):
                results[target].append(run_round(target, load))
        ratios = [ours.per_s / theirs.per_s for ours, theirs in zip(*results.values(), strict=True)]
        table.add_row(
            load.name,
            str(load.connections),
            *(f"{statistics.median(one.per_s for one in each):,.0f}" for each in results.values()),
            f"{statistics.median(ratios):.2f}",
            f"{min(ratios):.2f}-{max(ratios):.2f}",
            *(f"{statistics.median(one.cpu_us for one in each):,.0f}" for each in results.values()),
        )
    return table


@app.command()
def bench(
    rounds: Annotated[int, typer.Option(min=1, help="rounds of each load for each server")] = 7,
    only: Annotated[str, typer.Option(help="loads, separated by commas, e.g. 'put,get 64'; default: all")] = "",
    etcd: Annotated[str, typer.Option(help="etcd binary with API v2")] = "etcd",
    directory: Annotated[Path, typer.Option(help="directory of the data, on the disk to measure")] = Path(
        "build/bench-v2"
    ),
) -> None:
    """Print requests per second, their ratio, and the CPU time of all members for one request."""
    names = {name.strip() for name in only.split(",")}
    loads = [load for load in LOADS if not only or names & {load.name, f"{load.name} {load.connections}"}]
    if not loads:
        raise typer.BadParameter(f"there is no load {only!r}")
    if not (shutil.which(etcd) and shutil.which("h2load")):
        raise typer.BadParameter("etcd and h2load are needed (Debian: apt-get install etcd-server nghttp2-client)")
    directory = directory.resolve()
    targets = Actd(directory / "actd"), Etcd(directory / "etcd", etcd, more_flags={"enable-v2": "true"})
    with ExitStack() as running:
        for target in targets:
            target.wipe()
            running.callback(target.stop)
            target.start()
        Console(width=120).print(compare(*targets, loads, rounds))
    for target in targets:
        target.wipe()


if __name__ == "__main__":
    app()

"""Compares the speed of actd and etcd under the same load on this machine: `python -m tools.bench`.

A cluster of three nodes of each server runs on the same disk. They get each load alternately, because the speed of a
shared machine changes within minutes. The results are medians of all rounds, as JSON, a Markdown table and a plot.
"""

import os
import signal
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from types import FrameType
from typing import Annotated

import typer
from rich.console import Console

from tools.bench import load_runners, million_keys
from tools.bench.clients.api_server import start_api_server
from tools.bench.clients.grpc_load import BenchFailed
from tools.bench.go_programs import default_etcd, has_go
from tools.bench.load_table import BUSY_PROCESSES, CASES, Case
from tools.bench.report import Report, million_table, table_of, write
from tools.bench.target import Actd, Etcd, Sockets, Target, Tls, cpu_seconds, pss_bytes
from tools.command import Command

app = Command("bench", __doc__)
console = Console(width=max(Console().width, 150))
QUICK_SHARE = 10
"""`--quick` divides the number of requests and keys by this."""


def fdatasync_p50_us(directory: Path) -> float:
    """Return the median time of a small write and fdatasync on the disk of `directory`."""
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / "fdatasync"
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT)
    try:
        os.posix_fallocate(descriptor, 0, 1 << 20)
        times = []
        for number in range(300):
            os.pwrite(descriptor, b"x" * 400, number * 400)
            began = time.perf_counter()
            os.fdatasync(descriptor)
            times.append(time.perf_counter() - began)
    finally:
        os.close(descriptor)
        path.unlink()
    return statistics.median(times) * 1e6


def measure_case(target: Target, case: Case, report: Report, api_server_url: str) -> None:
    """Run one case against the leader or the API server. Check the result against the revision of the cluster.

    Raises:
        BenchFailed: a request failed, the revision does not match, or a server process ended.
    """
    leader = target.leader()
    pids = target.pids()
    revision = target.revision()
    cpu = cpu_seconds(pids)
    with load_runners.busy_processes(BUSY_PROCESSES if case.busy else 0):
        if case.in_go:
            figure = load_runners.go(
                api_server_url if case.load.startswith("kubernetes") else target.load_url(leader), case
            )
        else:
            figure = (
                load_runners.varied(leader, case)
                if case.varied
                else load_runners.h2load(leader, target.load_url(leader), case)
            )
    cpu = cpu_seconds(pids) - cpu
    report.usage[target.name].add(cpu, pss_bytes(pids))
    written = target.revision() - revision
    if not case.in_go and written != (case.requests if case.writes else 0):
        raise BenchFailed(f"{target.name} {case.name}: {case.requests} requests moved the revision by {written}")
    if target.pids() != pids:
        raise BenchFailed(f"{target.name} {case.name}: a server process ended; see {target.directory}")
    report.add(target.name, case, figure._replace(cpu_us=cpu / case.requests * 1e6))


def wanted_cases(only: str, *, quick: bool) -> list[Case]:
    """Return the cases that `--only` selects by case or load name, with fewer requests if `quick`.

    Raises:
        typer.BadParameter: there is no such case.
    """
    names = [name.strip() for name in only.split(",") if name.strip()]
    known = {case.name for case in CASES} | {case.load for case in CASES}
    unknown = [name for name in names if name not in known]
    if unknown:
        raise typer.BadParameter(f"there is no case {unknown[0]!r}; the cases are {', '.join(sorted(known))}")
    cases = [case for case in CASES if not names or case.name in names or case.load in names]
    return [shortened(case) if quick else case for case in cases]


def shortened(case: Case) -> Case:
    """Return a case with fewer requests: a multiple of the number in flight."""
    return case._replace(requests=max(case.requests // QUICK_SHARE // case.inflight, 1) * case.inflight)


def version_of(etcd: str) -> str:
    return subprocess.run([etcd, "--version"], capture_output=True, text=True, check=True).stdout.splitlines()[0]


def _stop_cleanly(_number: int, _frame: FrameType | None) -> None:
    raise SystemExit("stopped by a signal")


def run_rounds(cases: list[Case], targets: list[Target], report: Report, api_server: str, *, with_zmq: bool) -> None:
    """Start the clusters and add all rounds of each case to `report`. After a failure, data and logs are kept."""
    api_server_urls: dict[Target, str] = {}
    with ExitStack() as running:
        for target in targets:
            target.wipe()
            running.callback(target.stop)
            target.start()
            load_runners.prepare(target.leader(), cases)
        for case in cases:
            if case.needs_api_server and not api_server_urls:
                api_server_urls = {target: start_api_server(api_server, target) for target in targets}
            report.fdatasync_us.append(fdatasync_p50_us(targets[0].directory))
            for number in range(report.rounds):
                for target in targets if number % 2 == 0 else targets[::-1]:
                    measure_case(target, case, report, api_server_urls.get(target, ""))
                    if with_zmq and target.name == "actd" and not (case.busy or case.in_go):
                        endpoint = target.zmq(target.leader())
                        report.add("actd zmq", case, load_runners.zmq(endpoint, case))
            console.print(f"measured {case.name}")
    for target in targets:
        target.wipe()


def possible_cases(cases: list[Case], tls: Tls, api_server: str) -> list[Case]:
    """Return the cases whose programs are installed and support `tls`; print the others."""
    impossible = {
        "without Go": [case for case in cases if case.in_go and not has_go()],
        "without --kube-apiserver": [case for case in cases if case.needs_api_server and not api_server],
        "with TLS": [case for case in cases if (case.varied or case.needs_api_server) and tls is not Tls.NONE],
    }
    for reason, omitted in impossible.items():
        if omitted:
            console.print(f"not measured {reason}: {', '.join(dict.fromkeys(case.load for case in omitted))}")
    return [case for case in cases if not any(case in omitted for omitted in impossible.values())]


@app.command()
def bench(
    rounds: Annotated[int, typer.Option(min=1, help="number of rounds; results are medians")] = 5,
    only: Annotated[
        str, typer.Option(help="cases or loads, separated by commas, e.g. 'put 64,range'; default: all")
    ] = "",
    quick: Annotated[bool, typer.Option("--quick", help="a tenth of the requests and keys, for a quick test")] = False,
    etcd: Annotated[str, typer.Option(help="etcd binary; default: 3.7.1, built with Go, or the one on PATH")] = "",
    baseline: Annotated[Path | None, typer.Option(help="another checkout of actd, to measure a change")] = None,
    tls: Annotated[Tls, typer.Option(help="the connections that use TLS")] = Tls.NONE,
    sockets: Annotated[Sockets, typer.Option(help="the sockets inside a node of actd")] = Sockets.DIRECT,
    kube_apiserver: Annotated[str, typer.Option(help="kube-apiserver binary, for the loads of Kubernetes")] = "",
    skip_etcd: Annotated[bool, typer.Option("--skip-etcd", help="measure only actd")] = False,
    skip_zmq: Annotated[bool, typer.Option("--skip-zmq", help="omit the ZeroMQ client")] = False,
    skip_million: Annotated[bool, typer.Option("--skip-million", help="omit the test with a million keys")] = False,
    million_only: Annotated[bool, typer.Option("--million-only", help="only the test with a million keys")] = False,
    keys: Annotated[int, typer.Option(min=1000, help="number of keys in that test")] = million_keys.KEYS,
    directory: Annotated[Path, typer.Option(help="directory of the data, on the disk to measure")] = Path(
        "build/bench"
    ),
    report: Annotated[Path, typer.Option(help="JSON file; table and plot are written next to it")] = Path(
        "build/bench.json"
    ),
) -> None:
    """Run the benchmark, print the tables, and write JSON, Markdown and PNG.

    `--only` omits the test with a million keys.
    """
    signal.signal(signal.SIGTERM, _stop_cleanly)
    cases = [] if million_only else possible_cases(wanted_cases(only, quick=quick), tls, kube_apiserver)
    keys = keys // QUICK_SHARE if quick else keys
    directory = directory.resolve()
    try:
        binary = "" if skip_etcd else etcd or default_etcd()
        found = Report(rounds if cases else 0, version_of(binary) if binary else "", os.cpu_count() or 0, tls, sockets)
        if cases:
            targets: list[Target] = [Actd(directory / "actd", tls, sockets=sockets)]
            targets += [Etcd(directory / "etcd", binary, tls)] if binary else []
            targets += [Actd(directory / "baseline", tls, baseline.resolve(), sockets)] if baseline else []
            run_rounds(cases, targets, found, kube_apiserver, with_zmq=not skip_zmq and tls is Tls.NONE)
            console.print(table_of(cases, found))
        if million_only or not (only or skip_million):
            found.fdatasync_us.append(fdatasync_p50_us(directory))
            found.million = million_keys.compare(directory, binary, keys, console, sockets)
            console.print(million_table(keys, found))
    except BenchFailed as failed:
        console.print(f"{failed}\ndata and logs are in {directory}", style="red", markup=False)
        raise typer.Exit(1) from failed
    for path in write(cases, keys, found, report):
        console.print(f"wrote {path}", markup=False)


if __name__ == "__main__":
    sys.exit(app())

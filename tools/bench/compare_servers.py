"""Compares the speed of actd and etcd under the same load on this machine: `python -m tools.bench`.

A cluster of each server runs on the same disk, first with three members and then with one. They get each load
alternately, because the speed of a shared machine changes within minutes. It needs Go and h2load.
"""

import functools
import os
import statistics
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final

import typer

from commands.command import Command
from testing.launcher.process import ClusterFailed
from tools.bench.clients.api_server import start_api_server
from tools.bench.clients.grpc_load import BenchFailed
from tools.bench.go_programs import default_etcd, go_client
from tools.bench.load_runners import rate_of
from tools.bench.load_table import CASES, Case
from tools.bench.pod_loads import PodLoads
from tools.bench.report import RATE, Figures, Report, listed
from tools.bench.target import ACTD, Members, Target, Tls

DIRECTORY: Final = Path("build/bench")
SETTLE_S: Final = 5.0
"""After a store is filled, both servers still write files and release memory."""

app = Command("bench", __doc__)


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


def selected(only: str, names: Sequence[str]) -> list[str]:
    """Return the names that `--only` selects by their first words.

    Raises:
        typer.BadParameter: there is no such load.
    """
    found: set[str] = set()
    for words in filter(None, map(str.strip, only.split(","))):
        if not (matches := [name for name in names if f"{name} ".startswith(f"{words} ")]):
            raise typer.BadParameter(f"there is no load {words!r}; the loads are {', '.join(names)}")
        found.update(matches)
    return [name for name in names if name in found or not found]


def possible_cases(cases: list[Case], tls: Tls, api_server: str) -> list[Case]:
    """Return the cases that can run with these options; print the others."""
    omitted = [case for case in cases if case.needs_api_server and (not api_server or tls is not Tls.NONE)]
    if omitted:
        typer.echo(f"only with --kube-apiserver, and without --tls: {', '.join(case.name for case in omitted)}")
    return [case for case in cases if case not in omitted]


@dataclass
class Comparison:
    """Gives loads to clusters with the same number of members. A load that fails is left out, and noted."""

    targets: Sequence[Target]
    rounds: int
    report: Report
    failures: list[str]

    def small_requests(self, cases: list[Case], api_server: str) -> None:
        """Measure the cases on new clusters. Those of Kubernetes are last, because an API server is never idle."""
        urls: dict[Target, str] = {}

        def run(case: Case, target: Target) -> Figures:
            if case.needs_api_server and target not in urls:
                urls[target] = start_api_server(api_server, target)
            return {f"{case.load}, {case.inflight} in flight, {RATE}": rate_of(case, target, urls.get(target, ""))}

        if cases:
            with self._running():
                for case in cases:
                    self._measure(case.name, functools.partial(run, case))

    def pods(self, loads: PodLoads, names: Sequence[str]) -> None:
        """Measure the named loads on new clusters."""
        stages = [(loads.put_pods, loads.with_pods()), (loads.put_small_keys, loads.with_small_keys())]
        while stages and not stages[-1][1].keys() & names:
            stages.pop()
        if stages:
            with self._running():
                for fill, by_name in stages:
                    for target in self.targets:
                        typer.echo(f"{len(target.clients)} × {target.name}: {fill.__name__.replace('_', ' ')}")
                        fill(target)
                    time.sleep(SETTLE_S * loads.scale)
                    for name in filter(names.__contains__, by_name):
                        self._measure(name, by_name[name])

    @contextmanager
    def _running(self) -> Iterator[None]:
        with ExitStack() as running:
            for target in self.targets:
                running.enter_context(target.running())
            yield

    def _measure(self, name: str, load: Callable[[Target], Figures]) -> None:
        for number in range(self.rounds):
            for target in self.targets[:: -1 if number % 2 else 1]:
                members = len(target.clients)
                try:
                    figures = load(target)
                except (BenchFailed, ClusterFailed, OSError) as failed:
                    self.failures.append(f"{members} × {target.name}: {name} failed: {failed}")
                    typer.echo(self.failures[-1], err=True)
                    return
                self.report.add(members, target.name, figures)
                typer.echo(f"{members} × {target.name}: {listed(figures)}")


def conditions(etcd: str, directory: Path) -> str:
    """Return what a table's figures depend on: the version of etcd, the cores and the disk."""
    parts = [f"{os.cpu_count()} cores", f"fdatasync p50 {fdatasync_p50_us(directory):.0f} µs"]
    if etcd:
        version = subprocess.run([etcd, "--version"], capture_output=True, text=True, check=True).stdout
        parts.insert(0, version.splitlines()[0])
    return ", ".join(parts)


@app.command()
def bench(
    rounds: Annotated[int, typer.Option(min=1, help="number of rounds; results are medians")] = 5,
    only: Annotated[str, typer.Option(help="first words of loads, e.g. 'put 64,pods'; default: all")] = "",
    members: Annotated[list[int], typer.Option(min=1, max=9, help="size of the clusters; can be repeated")] = [3, 1],  # noqa: B006
    seconds: Annotated[float, typer.Option(min=0.1, help="duration of a round of updates of pods")] = 6,
    scale: Annotated[float, typer.Option(min=0.001, help="factor for the numbers of requests, pods and keys")] = 1,
    real_pods: Annotated[bool, typer.Option("--real-pods", help="pods of 10 to 20 kB, not values of 6 kB")] = False,
    etcd: Annotated[str, typer.Option(help="etcd binary; default: 3.7.5, built with Go")] = "",
    skip_etcd: Annotated[bool, typer.Option("--skip-etcd", help="measure only actd")] = False,
    baseline: Annotated[Path | None, typer.Option(help="another checkout of actd, to measure a change")] = None,
    tls: Annotated[Tls, typer.Option(help="the connections that use TLS")] = Tls.NONE,
    kube_apiserver: Annotated[str, typer.Option(help="kube-apiserver binary, for the loads of Kubernetes")] = "",
    directory: Annotated[Path, typer.Option(help="directory of the data, on the disk to measure")] = DIRECTORY,
    report: Annotated[Path, typer.Option(help="JSON file; the table is written next to it")] = Path("build/bench.json"),
) -> None:
    """Run the benchmark, and print its table. The files have the results so far at any time."""
    loads = PodLoads(scale, seconds, real_pods)
    names = selected(only, [*(case.name for case in CASES), *loads.with_pods(), *loads.with_small_keys()])
    cases = possible_cases([case.scaled(scale) for case in CASES if case.name in names], tls, kube_apiserver)
    go_client()
    etcd = "" if skip_etcd else etcd or default_etcd()
    commands: dict[str, Sequence[str]] = {"actd": ACTD}
    commands |= {"etcd": [etcd]} if etcd else {}
    commands |= {"baseline": ["env", f"--chdir={baseline.resolve()}", *ACTD]} if baseline else {}
    title = f"Medians of {rounds} rounds, scale {scale:g}, {'real pods' if real_pods else 'pods of 6 kB'}, TLS: {tls}"
    found = Report(f"{title}, {conditions(etcd, directory)}", report)
    failures: list[str] = []
    for size in members:
        targets = [Members(name, directory / f"{name}-{size}", each, size, tls) for name, each in commands.items()]
        comparison = Comparison(targets, rounds, found, failures)
        comparison.pods(loads, names)
        comparison.small_requests(cases, kube_apiserver)
    typer.echo(f"\n{found.markdown()}\nwrote {report} and {report.with_suffix('.md')}")
    if failures:
        raise BenchFailed("\n".join([*failures, f"the logs are in {directory}"]))


if __name__ == "__main__":
    app()

"""Tests a cluster of real processes with faults: `python -m tools.chaos --minutes 10 --seed 7`.

Starts a cluster of actd, or of etcd for comparison. Clients use it through gRPC and ZeroMQ while processes are killed,
suspended and disconnected. Checks the history of all responses. Prints each fault and the verdict, and writes the
history, logs and a plot.

Three scenarios have no history. `survival` sends unusual requests to every RPC while members are killed. `bursts` sends
many requests with large responses at once. `soak` is a constant load, under which memory and latency must not grow.
"""

import sys

from testing import small_limits

if __name__ == "__main__":
    small_limits.use(sys.argv)

import shutil
import time
from pathlib import Path
from tempfile import mkdtemp
from typing import Annotated

import typer
from rich.console import Console
from rich.table import Table

from commands.command import Command
from testing.chaos.run_phases import run
from testing.chaos.scenarios import SCENARIOS, Settings
from testing.chaos.verdict.report import summary, write
from testing.chaos.verdict.verdict import RunVerdict
from testing.launcher.process import ClusterFailed

app = Command("chaos", __doc__)
TARGETS = ("actd", "etcd")


@app.command()
def main(
    minutes: Annotated[float, typer.Option(help="duration of the faults")] = 1.0,
    seed: Annotated[int, typer.Option(help="seed of the faults and of the clients' requests")] = 1,
    target: Annotated[str, typer.Option(help="actd, or etcd for comparison")] = "actd",
    scenario: Annotated[str, typer.Option(help="one of: " + ", ".join(SCENARIOS))] = "combined",
    clients: Annotated[int, typer.Option(help="number of clients with a history; half use gRPC, half ZeroMQ")] = 8,
    calls_per_s: Annotated[
        float, typer.Option(help="maximum number of calls per second of all clients; 0: no limit")
    ] = 150.0,
    report: Annotated[Path | None, typer.Option(help="directory of the report; default: chaos-SCENARIO-SEED")] = None,
    rounds: Annotated[int, typer.Option(min=1, help="number of runs, each with a new cluster and the next seed")] = 1,
    _scale: Annotated[small_limits.Scale | None, typer.Option("--small-limits", help=small_limits.HELP)] = None,
) -> None:
    """Run one scenario and check it. Exit with status 1 as soon as a guarantee was violated."""
    if target not in TARGETS:
        raise typer.BadParameter(f"--target must be one of {', '.join(TARGETS)}, not {target!r}")
    if scenario not in SCENARIOS:
        raise typer.BadParameter(f"--scenario must be one of {', '.join(SCENARIOS)}, not {scenario!r}")
    if target == "etcd" and not SCENARIOS[scenario].is_recorded:
        raise typer.BadParameter(f"--scenario {scenario} needs actd; leave out --target")
    console = Console(highlight=False, markup=False, soft_wrap=True)
    for number in range(seed, seed + rounds):
        settings = Settings(SCENARIOS[scenario], number, minutes * 60, target, clients, calls_per_s=calls_per_s)
        directory = Path(mkdtemp(prefix="actd-chaos-"))
        console.print(f"{target}, {scenario}, seed {number}, {minutes:g} min; nodes run in {directory}")
        began = time.monotonic()
        try:
            verdict = run(settings, directory, console.print)
        except ClusterFailed as error:
            console.print(f"not run: {error}", style="red")
            raise typer.Exit(2) from error
        report_directory = report or Path(f"chaos-{scenario}-{number}")
        if report and rounds > 1:
            report_directory /= str(number)
        write(verdict, report_directory)
        shutil.rmtree(directory, ignore_errors=True)
        _print(console, verdict, report_directory, time.monotonic() - began)
        if not verdict.ok:
            options = f"--target {target} --scenario {scenario} --seed {number} --minutes {minutes:g}"
            console.print(f"repeat: python -m tools.chaos {options} --clients {clients}", *small_limits.flags())
            raise typer.Exit(1)


def _print(console: Console, verdict: RunVerdict, report_directory: Path, took_s: float) -> None:
    table = Table(box=None, show_header=False, pad_edge=False)
    table.add_column(style="bold")
    table.add_column(overflow="fold")
    results = summary(verdict)
    table.add_row("calls", f"{results['calls']} in {took_s:.0f} s")
    is_recorded = verdict.settings.scenario.is_recorded
    for name in ("outcomes", "workloads", "faults") if is_recorded else ("outcomes", "faults"):
        table.add_row(name, ", ".join(f"{key} {count}" for key, count in results[name].items()) or "none")
    if is_recorded:
        table.add_row("history", f"{results['linearizability']}, in {results['check_duration_s']} s")
        table.add_row("feed", results["feed"])
    for name, trend in results["trends"].items():
        table.add_row(name, trend)
    table.add_row("host suspended", f"{sum(results['host_pauses_s']):.1f} s, {len(verdict.host_pauses)} times")
    table.add_row("report", str(report_directory))
    console.print(table, soft_wrap=False)
    for name in ("safety", "liveness"):
        for line in results[name]:
            console.print(f"{name}: {line}", style="red")
    console.print(results["verdict"], style="bold green" if verdict.ok else "bold red")


if __name__ == "__main__":
    if not __debug__:
        sys.exit("cannot run with python -O: the checks are assertions")
    app()

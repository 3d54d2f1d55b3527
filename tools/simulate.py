"""Runs seeds of the simulated cluster and prints the results: `python -m tools.simulate`.

For every failure it prints the command that replays it. The runs are in `testing.simulator.runs`.
"""

import sys

from testing import small_limits
from tools.compile import import_compiled

if __name__ == "__main__" and "--overload" in sys.argv and small_limits.FLAG not in " ".join(sys.argv):
    sys.argv.insert(1, f"{small_limits.FLAG}=bytes")
if __name__ == "__main__" and not small_limits.use(sys.argv):
    import_compiled.use()

import gc
import math
import os
import queue
import statistics
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Annotated, Final

import typer
from rich.columns import Columns
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn
from rich.table import Table

from commands.command import Command
from testing.simulator.cluster.settings import SETTING_VALUES
from testing.simulator.faults.plan import FAULT_KINDS
from testing.simulator.raft_core.random_membership_changes import CoreMembershipRequests
from testing.simulator.raft_core.run import run_core_seed
from testing.simulator.runs.auth import run_auth_seed
from testing.simulator.runs.backup import run_backup_seed
from testing.simulator.runs.bursts import run_burst_seed
from testing.simulator.runs.dashboard_recording import Recording
from testing.simulator.runs.leases import run_lease_seed
from testing.simulator.runs.membership import run_member_seed
from testing.simulator.runs.minimize import minimize as shrink
from testing.simulator.runs.options import Options
from testing.simulator.runs.overload import run_overload_seed
from testing.simulator.runs.phases import run_seed
from testing.simulator.runs.repair import run_repair_seed
from testing.simulator.runs.report import Report
from testing.simulator.runs.rollbacks import run_rollback_seed
from testing.simulator.runs.shared_backup import run_shared_backup_seed
from testing.simulator.runs.spares import run_spare_seed
from testing.simulator.runs.status_lines import Show
from testing.simulator.runs.timelines import run_timeline_seed
from testing.simulator.runs.upgrades import run_upgrade_seed
from testing.simulator.runs.v2 import run_v2_seed
from testing.simulator.runs.watches import run_watch_seed

FAILURES_SHOWN_MAX: Final = 5
TICKS: Final = Options().ticks
MODES: Final[dict[str, Callable[..., Report]]] = {
    "leases": run_lease_seed,
    "watches": run_watch_seed,
    "v2": run_v2_seed,
    "auth": run_auth_seed,
    "members": run_member_seed,
    "bursts": run_burst_seed,
    "upgrades": run_upgrade_seed,
    "spares": run_spare_seed,
    "repair": run_repair_seed,
    "timelines": run_timeline_seed,
    "rollbacks": run_rollback_seed,
    "backup": run_backup_seed,
    "shared_backup": run_shared_backup_seed,
    "overload": run_overload_seed,
}
"""Workloads for whole nodes other than keys, by option name."""
_FAULTS_HELP: Final = f"Active kinds of faults, separated by commas, or none. Kinds: {', '.join(FAULT_KINDS)}."

app = Command("simulate")


@app.command()
def main(
    seed: Annotated[int | None, typer.Option(help="Run one seed and print its digest.")] = None,
    seeds: Annotated[str | None, typer.Option(help="Run a range of seeds, FIRST..LAST, inclusive.")] = None,
    jobs: Annotated[int, typer.Option(min=1, help="Processes for a range.")] = os.cpu_count() or 1,
    seconds: Annotated[float | None, typer.Option(min=1, help="Start no seed of a range after this time.")] = None,
    nodes: Annotated[int | None, typer.Option(help="Number of nodes; default: chosen by the seed.")] = None,
    clients: Annotated[int | None, typer.Option(help="Maximum number of clients; default: chosen by the seed.")] = None,
    ticks: Annotated[int, typer.Option(help="Length of the fault phase in tenths of an election timeout.")] = TICKS,
    faults: Annotated[str, typer.Option(help=_FAULTS_HELP)] = "",
    extreme_settings: Annotated[str, typer.Option(help="Names of settings, separated by commas, or none.")] = "",
    core: Annotated[bool, typer.Option(help="Simulate only the raft core, with membership changes.")] = False,
    member_requests: Annotated[bool, typer.Option(help="As --core, with changes that clients request.")] = False,
    leases: Annotated[bool, typer.Option(help="Clients hold leases and a lock; all leases expire.")] = False,
    watches: Annotated[bool, typer.Option(help="Clients watch, disconnect, and resume at other nodes.")] = False,
    v2: Annotated[bool, typer.Option(help="Clients of the v2 and the v3 API use the same keys.")] = False,
    auth: Annotated[bool, typer.Option(help="Users log in while root changes users and permissions.")] = False,
    members: Annotated[bool, typer.Option(help="An administrator adds, removes and replaces members.")] = False,
    bursts: Annotated[bool, typer.Option(help="Bursts of requests have large responses and events.")] = False,
    upgrades: Annotated[bool, typer.Option(help="Members change to a planted next release, and back.")] = False,
    spares: Annotated[bool, typer.Option(help="Spares replace voters that are cut off.")] = False,
    repair: Annotated[bool, typer.Option(help="Files are damaged, and members repair themselves.")] = False,
    timelines: Annotated[bool, typer.Option(help="Copies, recoveries and empty disks make several clusters.")] = False,
    rollbacks: Annotated[bool, typer.Option(help="Most members return from older images.")] = False,
    backup: Annotated[bool, typer.Option(help="The leader writes a backup, and every moment is restored.")] = False,
    shared_backup: Annotated[bool, typer.Option(help="Several clusters share a backup, and clocks jump.")] = False,
    overload: Annotated[bool, typer.Option(help="Clients offer 1 to 10 times the capacity.")] = False,
    _scale: Annotated[small_limits.Scale | None, typer.Option("--small-limits", help=small_limits.HELP)] = None,
    minimize: Annotated[bool, typer.Option(help="Reduce the first failing run to a smaller one.")] = False,
    status: Annotated[bool, typer.Option(help="Print one line per event (only with --seed).")] = False,
    record: Annotated[
        Path | None, typer.Option(help="Write what Raft does to this file, for the dashboard (only with --seed).")
    ] = None,
    worker: Annotated[bool, typer.Option("--worker", hidden=True)] = False,
) -> None:
    """Run the production actors in virtual time with faults of network, disk, clock and power.

    During the faults, every safety property must hold. Then the faults end, and the cluster must serve again and all
    stores become equal within a time limit. Exit status 1 if a seed fails.
    """
    modes = {name: is_set for name, is_set in locals().items() if name in MODES}
    options = Options(
        **modes,
        core=core or member_requests,
        member_requests=member_requests,
        nodes=nodes,
        clients=clients,
        ticks=ticks,
        faults=_names("--faults", faults, FAULT_KINDS),
        extreme_settings=_names("--extreme-settings", extreme_settings, SETTING_VALUES),
    )
    if worker:
        return _work(options)
    _check_seeds(seed, seeds, is_recorded=record is not None, can_record=not (status or options.core))
    _check_mode(options, minimize=minimize)
    console, began = Console(stderr=True), time.perf_counter()
    if seed is not None:
        reports = [_run_one(console, seed, options, print if status else None, record)]
    else:
        reports = _run_range(console, _parse_range(seeds or ""), options, jobs, seconds)
    return _conclude(console, reports, options, time.perf_counter() - began, minimize=minimize)


def _run_one(console: Console, seed: int, options: Options, show: Show | None, record: Path | None) -> Report:
    report = _timed(seed, options, show) if record is None else _record(seed, options, record)
    _print_settings(console, report)
    return report


def _conclude(console: Console, reports: list[Report], options: Options, took_s: float, *, minimize: bool) -> None:
    _print_summary(console, reports, took_s)
    if failed := [report for report in reports if report.failure is not None]:
        for report in failed[:FAILURES_SHOWN_MAX]:
            _print_failure(console, report, options)
        if minimize:
            _minimize(console, failed[0], options)
        raise typer.Exit(1)


def _check_seeds(seed: int | None, seeds: str | None, *, is_recorded: bool, can_record: bool) -> None:
    if (seed is None) == (seeds is None):
        raise typer.BadParameter("use --seed N or --seeds FIRST..LAST")
    if is_recorded and (seed is None or not can_record):
        raise typer.BadParameter("--record needs --seed, without --status and --core")


def _check_mode(options: Options, *, minimize: bool) -> None:
    if minimize and (options.core or options.overload):
        raise typer.BadParameter("--minimize supports neither --core nor --overload")
    if sum(getattr(options, mode) for mode in ("core", *MODES)) > 1:
        raise typer.BadParameter(f"--core (or --member-requests), --{', --'.join(MODES)} are modes: use only one")


def _names(option: str, text: str, known: Collection[str]) -> frozenset[str] | None:
    """Return the names in a comma-separated list: None for an empty text, an empty set for "none"."""
    if not text:
        return None
    names = frozenset() if text == "none" else frozenset(text.split(","))
    unknown = sorted(names - set(known))
    if unknown:
        raise typer.BadParameter(f"{option}: unknown: {', '.join(unknown)}; possible names are {', '.join(known)}")
    return names


def _parse_range(text: str) -> range:
    first, separator, last = text.partition("..")
    if not separator or not first.isdigit() or not last.isdigit() or int(last) < int(first):
        raise typer.BadParameter(f"--seeds must be FIRST..LAST, not {text!r}")
    return range(int(first), int(last) + 1)


def _run_range(console: Console, seeds: range, options: Options, jobs: int, seconds: float | None) -> list[Report]:
    """Run a range of seeds in several processes with a progress bar. Return the reports in the order of the seeds.

    No seed starts after `seconds`.
    """
    until = math.inf if seconds is None else time.monotonic() + seconds
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    todo: queue.SimpleQueue[int] = queue.SimpleQueue()
    done: queue.SimpleQueue[Report | BaseException | None] = queue.SimpleQueue()
    for seed in seeds:
        todo.put(seed)
    working = min(jobs, len(seeds))
    for _ in range(working):
        threading.Thread(target=_drive_worker, args=(todo, done, options, until), daemon=True).start()
    reports: list[Report] = []
    with Progress(*columns, console=console) as progress:
        task = progress.add_task("seeds", total=len(seeds))
        failures = 0
        while working:
            report = done.get()
            if isinstance(report, BaseException):
                raise report
            if report is None:
                working -= 1
                continue
            reports.append(report)
            if report.failure is not None:  # at once, because a long run can be interrupted
                failures += 1
                console.print(f"seed {report.seed} breaks: {report.failure.rule}", markup=False)
            progress.update(task, advance=1, description=f"seeds ({failures} failed)" if failures else "seeds")
    return sorted(reports, key=lambda report: report.seed)


def _drive_worker(
    todo: queue.SimpleQueue[int],
    done: queue.SimpleQueue[Report | BaseException | None],
    options: Options,
    until: float,
) -> None:
    """Send seeds to one worker process until none is left or the time is over. Then put None into `done`."""
    command = [sys.executable, "-m", "tools.simulate", "--worker", *_flags(options)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as worker:
        assert worker.stdin is not None, "the worker reads seeds from a pipe"
        assert worker.stdout is not None, "the worker writes reports to a pipe"
        while time.monotonic() < until:
            try:
                seed = todo.get_nowait()
            except queue.Empty:
                break
            print(seed, file=worker.stdin, flush=True)
            line = worker.stdout.readline()
            if not line:
                done.put(RuntimeError(f"the worker died on seed {seed}; replay: {_command(seed, options)}"))
                return
            done.put(Report.from_json(line))
    done.put(None)


def _work(options: Options) -> None:
    """Run as a worker: read one seed per line, write one report per line."""
    gc.freeze()
    gc.set_threshold(50_000, 20, 100)
    for line in sys.stdin:
        print(_timed(int(line), options).to_json(), flush=True)


def _record(seed: int, options: Options, file: Path) -> Report:
    with file.open("w") as opened:
        recording = Recording(opened)
        recording.begin(seed, _command(seed, options).removesuffix(" --status"))
        report = _timed(seed, options, recording)
        recording.end(report)
    return report


def _timed(seed: int, options: Options, show: Show | None = None) -> Report:
    began_s = time.process_time()
    report = _run(seed, options, show)
    report.cpu_s = time.process_time() - began_s
    return report


def _run(seed: int, options: Options, show: Show | None = None) -> Report:
    if options.core:
        return run_core_seed(seed, schedule=CoreMembershipRequests(seed) if options.member_requests else None)
    for mode, run in MODES.items():
        if getattr(options, mode):
            return run(seed, options, show=show)
    return run_seed(seed, options, show=show)


def _flags(options: Options) -> list[str]:
    flags = small_limits.flags()
    if options.core:
        return [*flags, "--core", "--member-requests"] if options.member_requests else [*flags, "--core"]
    flags += [f"--{mode.replace('_', '-')}" for mode in MODES if getattr(options, mode)]
    flags += [] if options.ticks == TICKS else ["--ticks", str(options.ticks)]
    for name in ("nodes", "clients"):
        number = getattr(options, name)
        flags += [] if number is None else [f"--{name}", str(number)]
    for name in ("faults", "extreme_settings"):
        names = getattr(options, name)
        flags += [] if names is None else [f"--{name.replace('_', '-')}", ",".join(sorted(names)) or "none"]
    return flags


def _command(seed: int, options: Options) -> str:
    return " ".join(["python -m tools.simulate", "--seed", str(seed), *_flags(options), "--status"])


def _print_settings(console: Console, report: Report) -> None:
    table = Table(title=f"seed {report.seed}: {report.nodes} nodes", box=None, title_justify="left")
    table.add_column("setting")
    table.add_column("value", justify="right")
    for name, value in report.settings.items():
        table.add_row(name, str(value))
    console.print(table)


def _print_summary(console: Console, reports: list[Report], took_s: float) -> None:
    virtual_s = sum(report.virtual_us for report in reports) / 1e6
    cpu_s = sum(report.cpu_s for report in reports)
    counts: Counter[str] = Counter()
    for report in reports:
        counts.update(report.counts)
    table = Table(box=None, show_header=False)
    table.add_column(style="bold")
    table.add_column(justify="right")
    sizes = Counter(report.nodes for report in reports)
    table.add_row("seeds", f"{len(reports)}")
    table.add_row("by nodes", ", ".join(f"{size}: {count}" for size, count in sorted(sizes.items())))
    table.add_row("failed", f"{sum(report.failure is not None for report in reports)}")
    table.add_row("simulated", f"{virtual_s / 3600:.2f} h ({virtual_s:.0f} s)")
    table.add_row("speed", f"{virtual_s / took_s:.1f} x real time ({took_s:.1f} s)")
    table.add_row("processor", f"{cpu_s / len(reports):.3f} s per seed, {virtual_s / cpu_s:.1f} x real time each")
    table.add_row("events", f"{sum(report.events for report in reports)}")
    table.add_row("calls / acknowledged", f"{sum(r.calls for r in reports)} / {sum(r.acknowledged for r in reports)}")
    table.add_row("entries committed", f"{sum(report.entries for report in reports)}")
    for name, times in (
        ("live after healing", sorted(report.live_after_us for report in reports)),
        ("converged after load", sorted(report.converged_after_us for report in reports)),
    ):
        table.add_row(name, f"median {times[len(times) // 2] / 1e6:.2f} s, most {times[-1] / 1e6:.2f} s")
    console.print(table)
    if len(reports) == 1:
        console.print(f"trace digest {reports[0].digest}", soft_wrap=True)
    injected = {kind: count for kind, count in counts.items() if kind.startswith("fault_")}
    _print_counts(console, f"{sum(injected.values())} faults", injected)
    _print_counts(console, "events", {kind: count for kind, count in counts.items() if kind not in injected})
    _print_overload(console, reports)


def _print_overload(console: Console, reports: list[Report]) -> None:
    """Print the stages of each workload, with the mean of its seeds or for turns and backlogs the worst."""
    for workload in sorted({report.workload for report in reports if report.stages}):
        runs = [report for report in reports if report.workload == workload and report.stages]
        capacity = statistics.mean(report.capacity_per_s for report in runs)
        backlogs = list(runs[0].stages[0].backlogs_s)
        table = Table(box=None, padding=(0, 0, 0, 1))
        for heading in ("load", "goodput", "refused", "late", "median", "modest", "turn", *backlogs):
            table.add_column(heading, justify="right")
        for stages in zip(*(report.stages for report in runs), strict=True):
            rates = zip(*((each.goodput_per_s, each.refused_per_s, each.late_per_s) for each in stages), strict=True)
            medians_ms = [each.median_ms for each in stages if each.median_ms is not None]
            table.add_row(
                f"{stages[0].load}x",
                *(f"{statistics.mean(per_s) / capacity:.0%}" for per_s in rates),
                f"{statistics.mean(medians_ms):.0f} ms" if medians_ms else "-",
                f"{max(each.modest_ms for each in stages):.0f} ms",
                f"{max(each.longest_turn_ms for each in stages) / 1000:.2f} s",
                *(f"{max(each.backlogs_s[who] for each in stages):.1f} s" for who in backlogs),
            )
        console.print(f"[bold]{workload}[/]: {len(runs)} seeds, capacity of {capacity:.0f} writes/s = 100%")
        console.print(table)


def _print_counts(console: Console, title: str, counts: dict[str, int]) -> None:
    words = [f"{kind.removeprefix('fault_')} {count}" for kind, count in sorted(counts.items())]
    console.print(f"[bold]{title}[/]")
    console.print(Columns(words, equal=True, padding=(0, 2)))


def _minimize(console: Console, report: Report, options: Options) -> None:
    """Reduce a failing run and print the command that replays the smaller one."""
    console.rule(f"minimizing seed {report.seed}")
    smaller = shrink(lambda candidate: _run(report.seed, candidate), options, report, console.print)
    console.print(f"smallest of {smaller.runs} runs:", style="bold")
    _print_failure(console, smaller.report, smaller.options)


def _print_failure(console: Console, report: Report, options: Options) -> None:
    console.rule(f"seed {report.seed} failed")
    for line in report.last_events:
        console.print(line, markup=False, highlight=False, soft_wrap=True)
    console.print(str(report.failure), style="bold red", markup=False, soft_wrap=True)
    console.print(f"replay: {_command(report.seed, options)}", markup=False, soft_wrap=True)


if __name__ == "__main__":
    if not __debug__:
        sys.exit("cannot run with python -O: the checks of the simulator are assertions")
    app()

"""Offers actd and etcd multiples of their capacity, and reports what succeeds and what a modest client notices.

Each stage has a new cluster. The first one measures the capacity in a closed loop; the others send on a schedule, with
a deadline of 3 s. Options with several defaults can be repeated. docs/speed.md explains the columns.
"""

import itertools
import json
import math
import subprocess
from collections.abc import Iterator, Sequence
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Annotated, Final

import typer

from commands.command import Command
from testing.chaos.clients.requests import get
from testing.chaos.clients.transports import call_once
from testing.launcher.process import wait_for
from tools.bench.clients.grpc_load import BenchFailed
from tools.bench.go_programs import Samples, default_etcd, load_command, percentile, samples_in
from tools.bench.target import ACTD, Members, Target

Row = dict[str, float]
"""The figures of a stage by column. Those that need a cluster that has recovered are otherwise NaN."""

app = Command("overload", __doc__)


class Server(StrEnum):
    """What is measured."""

    ACTD = "actd"
    ETCD = "etcd"


class Layout(StrEnum):
    """The number of members, and which of them get the load."""

    ONE = "1"
    LEADER = "3-leader"
    ALL = "3-all"


class Workload(StrEnum):
    """Puts of 100 bytes, puts of pods, or txns of 100 small puts."""

    PUTS = "puts"
    PODS = "pods"
    TXNS = "txns"


IN_FLIGHT: Final = {Workload.PUTS: 512, Workload.PODS: 128, Workload.TXNS: 32}
"""Requests of the closed loop: enough to keep a cluster busy, and far too few to reach the deadline."""

Results = dict[tuple[Layout, Workload], dict[Server, list[Row]]]


def row_of(flood: Samples, modest: Samples, seconds: float) -> Row:
    """Return the figures in the samples of the two clients in `go_client/overload.go`."""
    (began,), attempts = flood["began"], sum(flood["sent"])

    def goodput(last_s: float) -> float:
        return sum(0 <= ms < last_s * 1000 for ms in flood["ok before end"]) / last_s

    def p99_under_load(kind: str) -> float:
        pairs = zip(modest[kind][::2], modest[kind][1::2], strict=True)
        return percentile([ms for at, ms in pairs if began <= at < began + seconds], 99) or math.nan

    def final(kind: str) -> float:
        return modest[kind][0] if modest[kind] else math.nan

    return {
        "offered/s": sum(flood["offered"]) / seconds,
        "sent/s": attempts / seconds,
        "good/s": goodput(seconds),
        "at_end/s": goodput(seconds / 3),
        "p50_ms": percentile(flood["ok"], 50) or math.nan,
        "p99_ms": percentile(flood["ok"], 99) or math.nan,
        "refused%": 100 * sum(flood["refused"]) / attempts,
        "timeout%": 100 * sum(flood["timed out"]) / attempts,
        "other%": 100 * sum(flood["other error"]) / attempts,
        "late%": 100 * (final("writes of others") - len(flood["ok"])) / (final("writes of others") or 1),
        "m_failed": len(modest["failed"]) + sum(modest["missed events"]),
        "m_p99_ms": p99_under_load("call"),
        "watch_ms": p99_under_load("event"),
        "lease": float(final("lease ttl") >= 0) if modest["lease ttl"] else math.nan,
        "terms": final("new terms"),
        "normal_s": max(final("normal") - began - seconds, 0),
        "gen_cpu%": 100 * flood["cores"][0],
    }


def run_stage(target: Target, layout: Layout, workload: Workload, seconds: float, **options: float) -> Row:
    """Flood a new cluster, with the modest client at its leader. Raise `BenchFailed` if a client cannot start."""
    with target.running():
        for client in target.clients:  # two members elect a leader while the third one still starts
            wait_for(partial(call_once, client, get("any")), f"{client} serves; see {target.directory}")
        urls = target.load_urls()[: None if layout is Layout.ALL else 1]
        command = load_command(f"flood {workload}", urls, seconds=seconds, **options)
        pipe = subprocess.PIPE
        with subprocess.Popen(load_command("modest", urls), stdin=pipe, stdout=pipe, text=True) as modest:
            assert modest.stdin is not None
            assert modest.stdout is not None
            if not any(samples_in([line])["ready"] for line in modest.stdout):
                raise BenchFailed(f"the modest client did not start; see {target.directory}")
            flood = subprocess.run(command, stdout=pipe, text=True, check=True)
            modest.stdin.close()
            return row_of(samples_in(flood.stdout.splitlines()), samples_in(modest.stdout), seconds)


def stages(
    target: Target, layout: Layout, workload: Workload, seconds: float, times: Sequence[float], retries: Sequence[int]
) -> Iterator[Row]:
    """Yield the row of the closed loop, whose `times` is 0, and then those of the multiples of its goodput."""
    closed = run_stage(target, layout, workload, seconds, rate=0, clients=IN_FLIGHT[workload])
    yield {"times": 0, "retries": 0} | closed
    for count, factor in itertools.product(retries, times):
        rate = max(round(factor * closed["good/s"]), 1)
        yield {"times": factor, "retries": count} | run_stage(
            target, layout, workload, seconds, rate=rate, retries=count
        )


def plot(results: Results, file: Path) -> None:
    """Plot goodput and latencies against the load that was really offered, in a line of panels for each case."""
    import matplotlib as mpl
    from matplotlib.figure import Figure

    columns = {"good/s": "goodput, requests/s", "p99_ms": "p99 of successes, ms", "m_p99_ms": "modest client's p99, ms"}
    figure = Figure(figsize=(11, 0.4 + 2.6 * len(results)), layout="constrained")
    lines = figure.subplots(len(results), len(columns), squeeze=False)
    for panels, ((layout, workload), servers) in zip(lines, results.items(), strict=True):
        for panel, (column, label) in zip(panels, columns.items(), strict=True):
            for color, (server, (closed, *rows)) in enumerate(servers.items()):
                panel.plot(1, closed[column], f"C{color}*", label=f"{server}, closed loop")
                for count, group in itertools.groupby(rows, lambda row: row["retries"]):
                    points = [(row["offered/s"] / (closed["good/s"] or math.nan), row[column]) for row in group]
                    style = f"C{color}.{'--' if count else '-'}"
                    panel.plot(*zip(*points, strict=True), style, label=f"{server}, {count} retries")
            panel.set(title=f"{workload}, members: {layout}", xlabel="offered load / capacity", ylabel=label)
            panel.set(ylim=(0, None)) if column == "good/s" else panel.set(yscale="log")
            panel.grid(alpha=0.3)
    figure.legend(*lines[0][0].get_legend_handles_labels(), loc="outside lower center", ncols=6, fontsize=8)
    with mpl.rc_context({"svg.fonttype": "none"}):
        figure.savefig(file, metadata={"Date": None})


@app.command()
def main(
    servers: Annotated[list[Server], typer.Option("--server", help=Server.__doc__)] = [*Server],  # noqa: B006
    layouts: Annotated[list[Layout], typer.Option("--members", help=Layout.__doc__)] = [*Layout],  # noqa: B006
    workloads: Annotated[list[Workload], typer.Option("--workload", help=Workload.__doc__)] = [*Workload],  # noqa: B006
    times: Annotated[list[float], typer.Option(min=0.01, help="multiple of the capacity")] = [1, 2, 5, 10],  # noqa: B006
    retries: Annotated[list[int], typer.Option(min=0, max=10, help="of a request that fails")] = [0, 2],  # noqa: B006
    seconds: Annotated[float, typer.Option(min=0.5, help="duration of each stage")] = 15,
    etcd: Annotated[str, typer.Option(metavar="PATH", help="the program of etcd; default: 3.7.5 is built")] = "",
    directory: Annotated[Path, typer.Option(help="for data, logs, figures and the plot")] = Path("build/overload"),
) -> None:
    """Print a row as each stage ends, and write figures.jsonl and overload.svg."""
    results: Results = {}
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / "figures.jsonl").open("w") as figures:
        for layout, workload, server in itertools.product(layouts, workloads, servers):
            command = ACTD if server is Server.ACTD else [etcd or default_etcd()]
            place = directory.resolve() / f"{server}-{layout}-{workload}"
            target = Members(server, place, command, 1 if layout is Layout.ONE else 3)
            rows = results.setdefault((layout, workload), {})[server] = list[Row]()
            for row in stages(target, layout, workload, seconds, times, retries):
                if not rows:
                    typer.echo(f"\n{server}, {workload}, members: {layout}\n{' '.join(row)}")
                rows.append(row)
                typer.echo(" ".join(f"{round(figure, int(figure < 100)):{len(name)}g}" for name, figure in row.items()))
                case = {"server": server, "members": layout, "workload": workload}
                print(json.dumps(case | row), file=figures, flush=True)
            plot(results, directory / "overload.svg")
    typer.echo(f"\nThe plot is {directory / 'overload.svg'}")


if __name__ == "__main__":
    app()

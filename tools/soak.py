"""Runs a cluster under constant load and checks that its memory does not grow: `python -m tools.soak --minutes 60`.

The load consists of writes, reads, leases, watches, compactions, defragmentations, restarts and thousands of idle
connections. It leaves CPU time for other work. Memory and descriptors of each process, latencies and store size are
measured every 10 seconds and plotted.
"""

import json
import shutil
import sys
from pathlib import Path
from tempfile import mkdtemp
from typing import Annotated

import typer
from rich.console import Console
from rich.table import Table

from testing.chaos.soak.load import Measurements, run
from testing.launcher.process import ClusterFailed
from tools.command import Command

app = Command("soak", __doc__)


@app.command()
def main(
    minutes: Annotated[float, typer.Option(help="duration")] = 60.0,
    seed: Annotated[int, typer.Option(help="seed of the clients' requests")] = 1,
    connections: Annotated[int, typer.Option(help="number of idle connections")] = 5000,
    plot: Annotated[Path, typer.Option(help="file of the plot; the data is written next to it as JSON")] = Path(
        "soak.png"
    ),
) -> None:
    """Run the load and print a verdict for each series. Exit with status 1 if one grows."""
    console = Console(highlight=False, soft_wrap=True)
    directory = Path(mkdtemp(prefix="actd-soak-"))
    console.print(f"nodes run in {directory}")
    try:
        found = run(minutes * 60, seed, connections, directory, console.print)
    except ClusterFailed as error:
        console.print(f"not run: {error}", style="red", markup=False)
        raise typer.Exit(2) from error
    shutil.rmtree(directory)
    plot.with_suffix(".json").write_text(json.dumps({"series": found.series, "restarts": found.restarts}))
    draw(found, plot)
    raise typer.Exit(0 if _judge(console, found) else 1)


def _judge(console: Console, found: Measurements) -> bool:
    table = Table(box=None, pad_edge=False)
    for column in ("measured", "of", "level", "growth", "noise", "verdict"):
        table.add_column(column, justify="right" if column in ("level", "growth", "noise") else "left")
    flat = True
    for what, each in found.trends().items():
        for whose, trend in each.items():
            if trend is None:
                table.add_row(what, whose, "", "", "", "too few points")
                continue
            flat = flat and trend.flat
            numbers = (f"{value:.2f}" for value in (trend.level, trend.growth, trend.noise))
            table.add_row(what, whose, *numbers, "flat" if trend.flat else "GROWS")
    console.print(table)
    console.print(f"{found.calls:,} calls, {found.failed:,} failed, {len(found.restarts)} restarts")
    return flat


def draw(found: Measurements, path: Path) -> None:
    """Plot each kind of measurement in its own panel. A vertical line marks the restart of a member."""
    import matplotlib as mpl

    mpl.use("Agg")
    from matplotlib import pyplot as plt

    figure, panels = plt.subplots(len(found.series), 1, sharex=True, figsize=(12, 3 * len(found.series)), squeeze=False)
    for panel, (what, each) in zip(panels[:, 0], sorted(found.series.items()), strict=True):
        for whose, points in sorted(each.items()):
            if "(restarted)" not in whose:
                panel.plot([at / 60 for at, _ in points], [value for _, value in points], label=whose, linewidth=1)
        for at in found.restarts:
            panel.axvline(at / 60, color="tab:red", alpha=0.3, linewidth=0.8)
        panel.set_ylabel(what)
        panel.set_ylim(bottom=0)
        panel.legend(loc="upper left", fontsize=7, ncols=2)
    panels[-1, 0].set_xlabel("minutes; red: restart of a member")
    figure.tight_layout()
    figure.savefig(path, dpi=100)
    plt.close(figure)


if __name__ == "__main__":
    if not __debug__:
        sys.exit("cannot run with python -O: the checks are assertions")
    app()

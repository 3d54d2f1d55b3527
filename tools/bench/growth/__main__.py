"""Measures how the costs of one member grow with its data: `python -m tools.bench.growth run keys`.

The series are `keys` (values of 16 bytes), `bytes` (values of 10,000 random bytes), `watches` and `prefix-watches`.
A store is kept, so a later run can continue with larger sizes or repeat a phase. Delete the directory afterwards.
"""

import json
import shutil
import time
from pathlib import Path
from typing import Annotated, Final

import typer

from actors.runtime.tuning import BEATS_BEFORE_FIRST_TRIM
from storage.snapshot_dirs import STORE_DIR
from tools.bench.clients.grpc_load import BenchFailed
from tools.bench.growth import store_steps, watch_steps
from tools.bench.growth.lone_member import LoneMember, memory_mib
from tools.bench.growth.plots import plot_all
from tools.bench.growth.prefill import prefill
from tools.bench.growth.store_steps import Results, Shape
from tools.bench.target import ACTD
from tools.command import Command

SHAPES: Final = {"keys": Shape(16, 1), "bytes": Shape(10_000, 10)}
WATCH_SERIES: Final = ("watches", "prefix-watches")
PHASES: Final = {"load": store_steps.load, "probe": store_steps.probe, "snapshot": store_steps.snapshot}
ETCD_QUOTA_BYTES: Final = 8 << 30
"""The largest quota that etcd recommends."""
ACTD_QUOTA_BYTES: Final = 1 << 40
DIRECTORY: Final = Path("build/growth")

app = Command("bench.growth", __doc__)
EtcdProgram = Annotated[str, typer.Option(help="measure this program of etcd instead of actd")]
Directory = Annotated[Path, typer.Option(help="directory of the stores and of the results")]


def _save(file: Path, size: int, results: Results) -> None:
    """Add results to those of earlier runs."""
    by_size = json.loads(file.read_text()) if file.exists() else {}
    by_size.setdefault(str(size), {}).update(results)
    file.write_text(json.dumps(by_size, indent=1))
    typer.echo(f"{file.stem} {size:,}: " + ", ".join(f"{name} {value:.2f}" for name, value in results.items()))


@app.command()
def run(
    series: Annotated[str, typer.Argument(help=", ".join((*SHAPES, *WATCH_SERIES)))],
    sizes: Annotated[str, typer.Option(help="ascending numbers of keys or watches")] = "1e4,1e5,1e6",
    phases: Annotated[str, typer.Option(help="what to do at each number of keys")] = ",".join(PHASES),
    etcd: EtcdProgram = "",
    directory: Directory = DIRECTORY,
) -> None:
    """Measure one server at each size. Each phase starts the server, and kills it with SIGKILL at its end."""
    if series not in (*SHAPES, *WATCH_SERIES) or not set(phases.split(",")) <= set(PHASES):
        raise typer.BadParameter("unknown series or phase; see --help")
    home = directory.resolve() / f"{series}-{'etcd' if etcd else 'actd'}"
    command = [etcd] if etcd else ACTD
    typer.echo(etcd or "actd: direct sockets")
    quota_bytes = ETCD_QUOTA_BYTES if etcd else ACTD_QUOTA_BYTES
    try:
        for size in (int(float(word)) for word in sizes.split(",")):
            if series in WATCH_SERIES:
                shutil.rmtree(home, ignore_errors=True)
                with LoneMember(command, home, quota_bytes) as member:
                    results = watch_steps.watch(member, size, prefixes=series == "prefix-watches")
                _save(home.with_suffix(".json"), size, results)
                continue
            for phase in phases.split(","):
                with LoneMember(command, home, quota_bytes) as member:
                    _save(home.with_suffix(".json"), size, PHASES[phase](member, SHAPES[series], size))
    except BenchFailed as failed:
        typer.echo(f"{failed}\ndata and log are in {home}", err=True)
        raise typer.Exit(1) from failed


@app.command()
def idle(etcd: EtcdProgram = "", directory: Directory = DIRECTORY) -> None:
    """Print the CPU time to start an empty member, and its memory."""
    home = directory.resolve() / "idle"
    shutil.rmtree(home, ignore_errors=True)
    with LoneMember([etcd] if etcd else ACTD, home, ETCD_QUOTA_BYTES) as member:
        typer.echo(etcd or "actd: direct sockets")
        typer.echo(f"start: {member.start_s:.2f} s, {member.cpu_s():.2f} s of CPU")
        time.sleep(BEATS_BEFORE_FIRST_TRIM + 1)
        for process in member.processes():
            typer.echo(f"only of {process.cmdline()[0]}: {memory_mib(process, 'Private_Dirty'):.1f} MiB")
        typer.echo(f"all without files: {member.memory_mib():.1f} MiB, with its share of files: ", nl=False)
        typer.echo(f"{member.memory_mib('Pss'):.1f} MiB")


@app.command("prefill")
def prefill_store(
    series: Annotated[str, typer.Argument(help=", ".join(SHAPES))],
    keys: Annotated[float, typer.Argument(help="number of keys")],
    directory: Directory = DIRECTORY,
) -> None:
    """Create a store of actd without its API, which is faster. `run` continues with larger sizes."""
    if series not in SHAPES:
        raise typer.BadParameter("unknown series; see --help")
    home = directory.resolve() / f"{series}-actd"
    with LoneMember(ACTD, home, ACTD_QUOTA_BYTES):
        pass  # creates the data directory
    prefill(home / "data" / STORE_DIR, SHAPES[series], int(keys))


@app.command()
def plot(
    directory: Directory = DIRECTORY,
    pictures: Annotated[Path, typer.Option(help="directory of the PNG files")] = DIRECTORY,
) -> None:
    """Plot the results of all runs."""
    for file in plot_all(directory, pictures):
        typer.echo(f"wrote {file}")


if __name__ == "__main__":
    app()

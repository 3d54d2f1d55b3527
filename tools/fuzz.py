"""Fuzzes every decoder of external data: `python -m tools.fuzz`.

The targets and their limits are in `testing.fuzz`. With the package `atheris` (extra `fuzz`), code coverage guides the
inputs. Without it, they are random.
"""

import importlib.util
import json
import random
import subprocess
import sys
import time
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from rich.console import Console
from rich.table import Table

from commands.command import Command
from testing.fuzz.libfuzzer_worker import REPORT
from testing.fuzz.runner import InputFailed, InputRunner
from testing.fuzz.target_table import TARGETS

CACHE: Final = Path.home() / ".cache" / "actd" / "fuzz"
FOUND: Final = Path("fuzz-found")
START_S_MAX: Final = 120
"""Extra time of a worker process for its imports, its seed inputs and its report."""

app = Command("fuzz", __doc__)


@app.command()
def main(
    target: Annotated[list[str] | None, typer.Option(help=f"One of {', '.join(TARGETS)}; can be repeated.")] = None,
    seconds: Annotated[float, typer.Option(help="Time for each target.")] = 60.0,
    seed: Annotated[int | None, typer.Option(help="Seed of the inputs; default: random.")] = None,
    blind: Annotated[bool, typer.Option(help="Use random inputs even if atheris is installed.")] = False,
    replay: Annotated[Path | None, typer.Option(help="Run only the input in this file.")] = None,
    corpus: Annotated[Path, typer.Option(help="Directory for inputs that reached new code.")] = CACHE,
    found: Annotated[Path, typer.Option(help="Directory for failing inputs.")] = FOUND,
) -> None:
    """Fuzz each target. Exit with status 1 if an input failed, and print the command that replays it."""
    names = target or list(TARGETS)
    unknown = [name for name in names if name not in TARGETS]
    if unknown:
        raise typer.BadParameter(f"there is no target {unknown[0]}; the targets are {', '.join(TARGETS)}")
    if replay is not None:
        raise typer.Exit(_replay(names, replay, found))
    engine = "blind" if blind or importlib.util.find_spec("atheris") is None else "guided"
    seed = random.randrange(1, 1 << 31) if seed is None else seed
    table = Table(box=None, pad_edge=False)
    for column in ("target", "engine", "inputs", "seconds", "peak MiB", "slowest ms", "result"):
        table.add_column(column, justify="left" if column in ("target", "engine", "result") else "right")
    failures = []
    for name in names:
        began = time.monotonic()
        results = _work(name, engine, seconds, seed, corpus / name, found)
        failure = str(results["failure"])
        failures += [f"{name}: {failure}"] if failure else []
        table.add_row(
            name,
            engine,
            f"{results['inputs']:,}",
            f"{time.monotonic() - began:.0f}",
            f"{results['peak_mib']:.0f}",
            f"{results['slowest_s'] * 1000:.0f}",
            "FAILED" if failure else "passed",
        )
    Console().print(table)
    for failure in failures:
        print(failure)
    raise typer.Exit(1 if failures else 0)


def _work(name: str, engine: str, seconds: float, seed: int, corpus: Path, found: Path) -> dict[str, Any]:
    """Fuzz one target in its own process. Return its results, with a failure if the process ended abnormally."""
    command = [
        sys.executable, "-m", "testing.fuzz.libfuzzer_worker", name, f"--engine={engine}", f"--seconds={seconds}",
        f"--seed={seed}", f"--corpus={corpus}", f"--found={found}",
    ]  # fmt: skip
    results: dict[str, Any] = {"inputs": 0, "peak_mib": 0.0, "slowest_s": 0.0, "failure": ""}
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=seconds + START_S_MAX, check=False)
        output, status = done.stdout + done.stderr, done.returncode
    except subprocess.TimeoutExpired as error:
        output, status = f"{error.stdout!r}{error.stderr!r}", -1
    for line in output.splitlines():
        if line.startswith(REPORT):
            results = json.loads(line.removeprefix(REPORT))
        elif line.startswith("stat::number_of_executed_units:"):
            results["inputs"] = int(line.rpartition(" ")[2])
        elif line.startswith("stat::peak_rss_mb:"):
            results["peak_mib"] = float(line.rpartition(" ")[2])
    if status and not results["failure"]:
        results["failure"] = f"the worker ended with status {status}; its last output:\n" + "\n".join(
            output.splitlines()[-25:]
        )
    return results


def _replay(names: list[str], path: Path, found: Path) -> int:
    """Run one input with the limits used for fuzzing."""
    if len(names) != 1:
        raise typer.BadParameter("--replay needs exactly one --target")
    runner = InputRunner(TARGETS[names[0]], found)
    try:
        runner.run(path.read_bytes())
    except InputFailed as failed:
        print(failed)
        return 1
    print(f"passed in {runner.slowest_s * 1000:.1f} ms")
    return 0


if __name__ == "__main__":
    app()

"""Sends random requests of every kind to real processes: `python -m tools.random_requests --minutes 30 --seed 7`.

Alternates between two parts. `comparison` sends the same requests to a new node of actd and to a real etcd, and
compares the responses. `survival` sends requests to three members that are killed and restarted. No process may fail
otherwise, and all stores must be equal at the end.

Stops at the first failure and prints the command that repeats it. `ACTD_TEST_ETCD` is the etcd binary for the
comparison; default: the one on PATH.
"""

import random
import shutil
import sys
import time
from collections import Counter
from collections.abc import Sequence
from itertools import count
from pathlib import Path
from tempfile import mkdtemp
from typing import Annotated, Final

import typer
from rich.console import Console

from testing.chaos.cluster.actd_and_etcd_clusters import TargetFailed
from testing.chaos.random_requests import survival_under_kills
from testing.chaos.random_requests.comparison_with_etcd import compare, replay, shorten, start_node_pair
from testing.chaos.random_requests.requests_to_all_rpcs import Step
from testing.chaos.random_requests.survival_under_kills import command

PARTS: Final = ("comparison", "survival")
SURVIVAL_S: Final = 60.0
SHORTEN_S: Final = 180.0
"""Time limit for the search for a shorter failing sequence. Each attempt starts both servers."""
SHOWN_MAX: Final = 30
"""Maximum number of printed requests of a failure."""

app = typer.Typer(add_completion=False, help=__doc__)


@app.command()
def main(
    minutes: Annotated[float, typer.Option(help="duration; the last part is always completed")] = 1.0,
    seed: Annotated[
        int | None, typer.Option(help="seed of the first round; increases by 1 per round; default: random")
    ] = None,
    part: Annotated[str, typer.Option(help="run only this part: " + " or ".join(PARTS))] = "",
    steps: Annotated[int, typer.Option(help="number of requests per comparison")] = 1000,
) -> None:
    """Send requests until the time is over. Exit with status 1 if a guarantee was violated."""
    if part not in ("", *PARTS):
        raise typer.BadParameter(f"--part must be one of {', '.join(PARTS)}, not {part!r}")
    console = Console(highlight=False, markup=False, soft_wrap=True)
    until = time.monotonic() + minutes * 60
    totals: Counter[str] = Counter()
    for number in count(random.randrange(1, 1 << 31) if seed is None else seed):
        for name in (part,) if part else PARTS:
            directory = Path(mkdtemp(prefix="actd-requests-"))
            try:
                if name == "comparison":
                    failures = _compare(console, number, steps, directory, totals)
                else:
                    failures = _survive(console, number, min(SURVIVAL_S, minutes * 60), directory, totals)
            except TargetFailed as error:
                console.print(f"not run: {error}", style="red")
                raise typer.Exit(2) from error
            if failures:
                console.print(*failures, sep="\n", style="red")
                console.print(f"repeat: python -m tools.random_requests --minutes 0.5 --part {name} --seed {number}")
                console.print(f"logs: {directory}")
                raise typer.Exit(1)
            shutil.rmtree(directory)
        if time.monotonic() > until:
            break
    console.print("passed: " + ", ".join(f"{amount:,} {what}" for what, amount in totals.items()), style="green")


def _compare(console: Console, seed: int, steps: int, directory: Path, totals: Counter[str]) -> list[str]:
    """Send the same requests to both servers.

    Return the shortest sequence with different responses, or an empty list.
    """
    with start_node_pair(directory, seed) as pair:
        found = compare(pair, seed, steps)
    totals["requests compared"] += len(found.steps)
    console.print(f"comparison {seed}: {len(found.steps)} requests, {len(found.answers)} kinds of responses")
    if found.difference is None:
        return []
    step, etcd, actd = found.difference
    console.print(command(step), f"etcd: {etcd!s:.2000}", f"actd: {actd!s:.2000}", sep="\n", style="red")
    console.print("searching for a shorter sequence")
    until = time.monotonic() + SHORTEN_S

    def fails(fewer: Sequence[Step]) -> bool:
        with start_node_pair(Path(mkdtemp(dir=directory)), seed) as pair:
            return replay(pair, fewer).difference is not None

    shortest = [command(step) for step in shorten(found.steps, fails, lambda: time.monotonic() < until)]
    left_out = [f"… {len(shortest) - SHOWN_MAX} more requests before"] if len(shortest) > SHOWN_MAX else []
    return left_out + shortest[-SHOWN_MAX:]


def _survive(console: Console, seed: int, seconds: float, directory: Path, totals: Counter[str]) -> list[str]:
    """Send requests to members that are killed. Return the failures with the latest requests."""
    verdict = survival_under_kills.run(seed, seconds, directory, console.print)
    answered = sum(amount for (_, status), amount in verdict.answers.items() if status == "OK")
    totals["requests to killed members"] += sum(verdict.answers.values())
    totals["members killed"] += verdict.kills
    console.print(f"survival {seed}: {sum(verdict.answers.values())} requests, {answered} successful")
    return [*verdict.failures, *verdict.latest_requests]


if __name__ == "__main__":
    if not __debug__:
        sys.exit("cannot run with python -O: the checks are assertions")
    app()

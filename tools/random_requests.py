"""Sends random requests of every kind to real processes: `python -m tools.random_requests --minutes 30 --seed 7`.

Alternates between three parts. `comparison` sends the same requests to a new node of actd and to a real etcd, and
compares the responses. `survival` sends requests to three members that are killed and restarted. No process may fail
otherwise, and all stores must be equal at the end. `bursts` sends many requests with large responses at once.
With `--small-limits` there is no comparison, because etcd has the real limits.

Stops at the first failure and prints the command that repeats it. `ACTD_TEST_ETCD` is the etcd binary for the
comparison; default: the one on PATH.
"""

import sys

from testing import small_limits

if __name__ == "__main__":
    small_limits.use(sys.argv)

import random
import shutil
import time
from collections import Counter
from collections.abc import Sequence
from itertools import count
from pathlib import Path
from tempfile import mkdtemp
from typing import Annotated, Final

import typer
from rich.console import Console

from testing.chaos.random_requests import burst_load, survival_under_kills
from testing.chaos.random_requests.comparison_with_etcd import compare, replay, shorten, start_node_pair
from testing.chaos.random_requests.requests_to_all_rpcs import Step
from testing.chaos.random_requests.survival_under_kills import command
from testing.launcher.process import ClusterFailed
from tools.command import Command

PARTS: Final = ("comparison", "survival", "bursts")
SURVIVAL_S: Final = 60.0
SHORTEN_S: Final = 180.0
"""Time limit for the search for a shorter failing sequence. Each attempt starts both servers."""
SHOWN_MAX: Final = 30
"""Maximum number of printed requests of a failure."""

app = Command("random_requests", __doc__)


@app.command()
def main(
    minutes: Annotated[float, typer.Option(help="duration; the last part is always completed")] = 1.0,
    seed: Annotated[
        int | None, typer.Option(help="seed of the first round; increases by 1 per round; default: random")
    ] = None,
    part: Annotated[str, typer.Option(help="run only this part: " + " or ".join(PARTS))] = "",
    steps: Annotated[int, typer.Option(help="number of requests per comparison")] = 1000,
    scale: Annotated[small_limits.Scale | None, typer.Option("--small-limits", help=small_limits.HELP)] = None,
) -> None:
    """Send requests until the time is over. Exit with status 1 if a guarantee was violated."""
    parts = PARTS if scale is None else PARTS[1:]
    if part not in ("", *parts):
        raise typer.BadParameter(f"--part must be one of {', '.join(parts)}, not {part!r}")
    console = Console(highlight=False, markup=False, soft_wrap=True)
    until = time.monotonic() + minutes * 60
    totals: Counter[str] = Counter()
    for number in count(random.randrange(1, 1 << 31) if seed is None else seed):
        for name in (part,) if part else parts:
            directory = Path(mkdtemp(prefix="actd-requests-"))
            try:
                if name == "comparison":
                    failures = _compare(console, number, steps, directory, totals)
                else:
                    failures = _survive(console, name, number, min(SURVIVAL_S, minutes * 60), directory, totals)
            except ClusterFailed as error:
                console.print(f"not run: {error}", style="red")
                raise typer.Exit(2) from error
            if failures:
                console.print(*failures, sep="\n", style="red")
                repeat = f"repeat: python -m tools.random_requests --minutes 0.5 --part {name} --seed {number}"
                console.print(repeat, *small_limits.flags())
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
    with start_node_pair(directory) as pair:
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
        with start_node_pair(Path(mkdtemp(dir=directory))) as pair:
            return replay(pair, fewer).difference is not None

    shortest = [command(step) for step in shorten(found.steps, fails, lambda: time.monotonic() < until)]
    left_out = [f"… {len(shortest) - SHOWN_MAX} more requests before"] if len(shortest) > SHOWN_MAX else []
    return left_out + shortest[-SHOWN_MAX:]


def _survive(
    console: Console, part: str, seed: int, seconds: float, directory: Path, totals: Counter[str]
) -> list[str]:
    """Send requests to three members. Return the failures with the latest requests."""
    if part == "bursts":
        verdict = burst_load.run(seed, seconds, directory)
    else:
        verdict = survival_under_kills.run(seed, seconds, directory, console.print)
    answered = sum(amount for (_, status), amount in verdict.answers.items() if status == "OK")
    totals[f"requests of {part}"] += sum(verdict.answers.values())
    totals["members killed"] += verdict.kills
    console.print(f"{part} {seed}: {sum(verdict.answers.values())} requests, {answered} successful")
    for text, amount in verdict.texts.most_common(5 if part == "bursts" else 0):
        console.print(f"{amount:>8} {text}")
    return [*verdict.failures, *verdict.latest_requests]


if __name__ == "__main__":
    if not __debug__:
        sys.exit("cannot run with python -O: the checks are assertions")
    app()

"""Compares actd with etcd under random requests of every kind: `python -m tools.random_requests --minutes 10 --seed 7`.

Each round sends the same requests to a new node of actd and to a real etcd, and compares the responses. Stops at the
first difference, and prints the shortest sequence of requests that shows it. `ACTD_TEST_ETCD` is the etcd binary;
default: the one on PATH.
"""

import random
import shutil
import sys
import time
from collections.abc import Sequence
from itertools import count
from pathlib import Path
from tempfile import mkdtemp
from typing import Annotated, Final

import typer
from rich.console import Console

from commands.command import Command
from testing.chaos.random_requests.comparison_with_etcd import compare, replay, shorten, start_node_pair
from testing.chaos.random_requests.requests_to_all_rpcs import Step
from testing.chaos.random_requests.rpc_transports import command
from testing.launcher.process import ClusterFailed

SHORTEN_S: Final = 180.0
"""Time limit for the search for a shorter failing sequence. Each attempt starts both servers."""
SHOWN_MAX: Final = 30
"""Maximum number of printed requests of a failure."""

app = Command("random_requests", __doc__)


@app.command()
def main(
    minutes: Annotated[float, typer.Option(help="duration; the last round is always completed")] = 1.0,
    seed: Annotated[
        int | None, typer.Option(help="seed of the first round; increases by 1 per round; default: random")
    ] = None,
    steps: Annotated[int, typer.Option(help="number of requests per comparison")] = 1000,
) -> None:
    """Send requests until the time is over. Exit with status 1 if two responses differ."""
    console = Console(highlight=False, markup=False, soft_wrap=True)
    until = time.monotonic() + minutes * 60
    for rounds, number in enumerate(count(random.randrange(1, 1 << 31) if seed is None else seed), 1):
        directory = Path(mkdtemp(prefix="actd-requests-"))
        try:
            failures = _compare(console, number, steps, directory)
        except ClusterFailed as error:
            console.print(f"not run: {error}", style="red")
            raise typer.Exit(2) from error
        if failures:
            console.print(*failures, sep="\n", style="red")
            console.print(f"repeat: python -m tools.random_requests --minutes 0 --steps {steps} --seed {number}")
            console.print(f"logs: {directory}")
            raise typer.Exit(1)
        shutil.rmtree(directory)
        if time.monotonic() > until:
            console.print(f"passed: {rounds} rounds", style="green")
            return


def _compare(console: Console, seed: int, steps: int, directory: Path) -> list[str]:
    """Send the same requests to both servers.

    Return the shortest sequence with different responses, or an empty list.
    """
    with start_node_pair(directory) as pair:
        found = compare(pair, seed, steps)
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


if __name__ == "__main__":
    if not __debug__:
        sys.exit("cannot run with python -O: the checks are assertions")
    app()

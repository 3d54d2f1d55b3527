"""Checks whether a recorded history of an etcd-compatible store is linearizable: `python -m tools.linearize HISTORY`.

The checker is `testing.checker.entry_point`.
"""

import sys
import time
from pathlib import Path
from typing import Annotated, Final

import typer

from commands.command import Command
from testing.checker.entry_point import CheckResult, check_linearizability
from testing.checker.history_file import InvalidHistory, read_history_file
from testing.checker.html_diagram import render_page
from testing.checker.linearization_search import SearchOutcome
from testing.checker.revision_feed import InvalidFeed, read_feed

INVALID_STATUS: Final = 2
GAVE_UP_STATUS: Final = 3

app = Command("linearize", __doc__)


@app.command()
def main(
    history: Annotated[Path, typer.Argument(help="JSON lines in the format of testing/checker/history_file.py.")],
    html: Annotated[Path | None, typer.Option(help="Write a page with a diagram of the history.")] = None,
    feed: Annotated[Path | None, typer.Option(help="JSON lines with the changes of every revision.")] = None,
    steps: Annotated[
        int, typer.Option(help="Maximum number of search steps; 0: depends on the size of the history.")
    ] = 0,
) -> None:
    """Check whether a history is linearizable. If it is not, print the shortest contradiction.

    Exit status: 0 linearizable, 1 not linearizable, 2 invalid file, 3 undecided: the search reached its limit.
    """
    try:
        recorded = read_history_file(history)
        changes = read_feed(feed.read_text(encoding="utf-8").splitlines()) if feed is not None else None
    except (InvalidHistory, InvalidFeed, OSError) as error:
        print(f"{feed if isinstance(error, InvalidFeed) else history}: {error}", file=sys.stderr)
        raise typer.Exit(INVALID_STATUS) from error
    began = time.perf_counter()
    check_result = check_linearizability(recorded, feed=changes, steps_max=steps)
    print(check_result.text())
    print(f"checked in {time.perf_counter() - began:.1f} s")
    if html is not None:
        html.write_text(render_page(check_result), encoding="utf-8")
        print(f"diagram written to {html}")
    raise typer.Exit(_status(check_result))


def _status(check_result: CheckResult) -> int:
    if check_result.passed:
        return 0
    return GAVE_UP_STATUS if check_result.verdict.answer == SearchOutcome.GAVE_UP else 1


if __name__ == "__main__":
    app()

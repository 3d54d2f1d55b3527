"""What changes nothing cannot end a process: a bug in a read, a page or a connection costs only that one.

Code that serves one request or connection catches `Exception`, calls `InternalErrors.report`, and fails what it serves
with `ErrorCode.INTERNAL`. Code that changes the store or the log never does: the state after its bug is unknown.
Invariant: disk errors pass through and halt the actor, and so does corruption unless the actor has `on_corruption`.
"""

import json
import os
from collections.abc import Callable
from pathlib import Path
from traceback import format_exception, walk_tb
from typing import Final

from actors.runtime.actor import ActorMetrics
from actors.runtime.effects import Effect, Log
from protocol.errors import Corruption, DiskFailed, ErrorCode

INTERNAL_ERRORS: Final = "actd_internal_errors_total"
LOGGED_FIRST: Final = 10
LOGGED_EVERY: Final = 1000
"""A client can repeat a failing request without end, so only these errors of one line of code are logged."""
FILE_VARIABLE: Final = "TESTED_ACTD_ERRORS_FILE"
"""The tests name a file here that gets a copy of each log line, because a counter ends with its process."""


def _unchanged(error: Exception) -> Exception:
    return error


class InternalErrors:
    """Counts and logs the unexpected exceptions that one actor survives."""

    def __init__(self, metrics: ActorMetrics, classify: Callable[[Exception], Exception] = _unchanged) -> None:
        """`classify` turns the database's own exceptions into `Corruption` or `DiskFailed`."""
        self.logs: list[Effect] = []
        """Log lines that the actor returns at the end of its turn."""
        self.on_corruption: Callable[[Corruption], None] | None = None
        self.metrics = metrics
        self._classify = classify
        self._counts: dict[tuple[str, str, int], int] = {}

    def report(self, error: Exception, during: str) -> ErrorCode:
        """Count `error`, log its traceback, and return the code for the client. `during` is what fails, such as "read".

        Raises:
            Corruption, DiskFailed: `error` is one, so the actor must halt.
        """
        error = self._classify(error)
        if isinstance(error, Corruption) and self.on_corruption is not None:
            self.on_corruption(error)
            return ErrorCode.UNHEALTHY  # clients then try another member
        if isinstance(error, Corruption | DiskFailed):
            raise error
        self.count()
        origin = (during, "", 0)
        for frame, line in walk_tb(error.__traceback__):
            origin = (during, frame.f_code.co_filename, line)
        count = self._counts[origin] = self._counts.get(origin, 0) + 1
        if count <= LOGGED_FIRST or count % LOGGED_EVERY == 0:
            traceback = "".join(format_exception(error))
            fields = {"during": during, "error": type(error).__name__, "count": count, "traceback": traceback}
            self.logs.append(Log("error", "internal_error", fields))
            if FILE_VARIABLE in os.environ:
                with Path(os.environ[FILE_VARIABLE]).open("a") as file:
                    file.write(json.dumps(fields) + "\n")
        return ErrorCode.INTERNAL

    def count(self) -> None:
        self.metrics.count(INTERNAL_ERRORS)

    def report_now(self, error: Exception, during: str, log: Callable[..., object]) -> None:
        """As `report`, for a loop or a thread, which has no turn: `log` gets the event and its fields."""
        self.report(error, during)
        for line in self.take():
            assert isinstance(line, Log), "`logs` has nothing else"
            log(line.event, **line.fields)

    def take(self) -> list[Effect]:
        """Return `logs` and forget them."""
        logs, self.logs = self.logs, []
        return logs

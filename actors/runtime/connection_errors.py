"""Passes the exceptions of connections, pages and tasks to the event loop's handler, which counts and logs them."""

import asyncio
from collections.abc import Callable
from typing import Final, Protocol

DURING: Final = "during"
"""The key in asyncio's context of an exception that names what has failed."""


class Abortable(Protocol):
    """A connection or its transport."""

    def abort(self) -> None: ...


def report_error(error: Exception, during: str) -> None:
    """Report an unexpected exception, as `InternalErrors.report` does; call it in the loop's thread."""
    asyncio.get_running_loop().call_exception_handler({"message": during, "exception": error, DURING: during})


def run_for(connection: Abortable, step: Callable[[], object]) -> None:
    """Call `step`; if it raises, report that and close `connection`, whose client would otherwise wait for ever."""
    try:
        step()
    except Exception as error:  # noqa: BLE001 - only this connection fails
        report_error(error, "connection")
        connection.abort()

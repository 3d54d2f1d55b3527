"""The exit codes of `actdctl`, and the line and the code for each exception."""

import tempfile
import traceback
from enum import IntEnum

from actd import NoSpace
from actd.errors import ActdError, AuthenticationFailed, PermissionDenied, RequestRefused, Unsupported


class Exit(IntEnum):
    """Exit codes. docs/actdctl.md explains them to users."""

    OK = 0
    NO = 1
    USAGE = 2
    UNAVAILABLE = 3
    UNKNOWN = 4
    DENIED = 5
    REFUSED = 6
    UNSUPPORTED = 7
    BUG = 70
    LOCK_BUSY = 124
    LOCK_LOST = 125
    INTERRUPTED = 130
    CLOSED_PIPE = 141


class Failure(Exception):
    """Ends a command with one line and an exit code."""

    def __init__(self, line: str, code: Exit) -> None:
        super().__init__(line)
        self.code = code


def failure_of(error: Exception) -> Failure:
    """Return what the user gets for an exception. The traceback of a bug goes to a file that the line names."""
    if isinstance(error, Failure):
        return error
    if isinstance(error, AuthenticationFailed):
        return Failure(f"{error}: give a valid --user or --cert", Exit.DENIED)
    if isinstance(error, NoSpace):
        return Failure(f"{error}; `actdctl doctor` shows where to make room", Exit.REFUSED)
    if isinstance(error, ActdError):
        if error.outcome_unknown:
            return Failure(f"{error}; the change may still take effect", Exit.UNKNOWN)
        codes = {PermissionDenied: Exit.DENIED, Unsupported: Exit.UNSUPPORTED, RequestRefused: Exit.REFUSED}
        return Failure(str(error), next((codes[kind] for kind in codes if isinstance(error, kind)), Exit.UNAVAILABLE))
    if isinstance(error, OSError):
        return Failure(
            f"{error.filename}: {error.strerror}" if error.filename else error.strerror or str(error), Exit.USAGE
        )
    line = f"unexpected {type(error).__name__}: {error}"
    try:
        with tempfile.NamedTemporaryFile("w", prefix="actdctl-traceback-", suffix=".txt", delete=False) as file:
            traceback.print_exception(error, file=file)
    except OSError:
        return Failure(line, Exit.BUG)
    return Failure(f"{line}; please report it with {file.name}", Exit.BUG)

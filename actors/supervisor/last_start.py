"""Whether a data directory and its log on another volume have last run together.

Nothing else shows it: a clone has all ids of its original, and a member with an older directory only looks slow.
So each start writes a random token to both.
Invariant: the identity has the log's token, also after a crash between the two writes.
"""

import secrets
from contextlib import suppress
from pathlib import Path
from typing import Final

from protocol.files import is_mount, is_symlink, replace_file

LAST_START_FILE: Final = "last_start"


def _is_apart(log: Path) -> bool:
    return is_symlink(log) or is_mount(log)


def last_start(log: Path, store: int) -> str:
    """Return the token in a linked log; "" if it has none of the data directory `store`."""
    with suppress(OSError, ValueError):
        writer, token = (log / LAST_START_FILE).read_text().split()
        return token if _is_apart(log) and int(writer, 16) == store else ""
    return ""


def note_last_start(log: Path, store: int, token: str) -> None:
    """Write the token into a linked log, unless its disk refuses that. The identity must have it already."""
    with suppress(OSError):
        if _is_apart(log):
            replace_file(log / LAST_START_FILE, f"{store:x} {token}".encode(), 0o600)
        else:  # that of a copy would be wrong when the log is moved out again
            (log / LAST_START_FILE).unlink(missing_ok=True)


def new_token(incarnation: int) -> str:
    return f"{incarnation}.{secrets.token_hex(8)}"


def has_run_apart(log: Path, store: int, incarnation: int, tokens: list[str]) -> bool:
    """Return whether the log's token is none of those in the identity.

    Release 0.3 drops them, so then only a later start than the identity's `incarnation` shows it.
    """
    token = last_start(log, store)
    noted = token.partition(".")[0]
    return token not in ("", *tokens) if tokens else noted.isdecimal() and int(noted) > incarnation

"""Shows that a node runs in a directory, also when all its files were deleted, and with them its lock.

It is a lock of the directory's open file description (fcntl(2)), because other commands take its `flock`.
"""

import fcntl
from contextlib import suppress
from struct import Struct
from typing import Final

_RANGE: Final = Struct("hhqqi0q")
"""`struct flock`. Zeros after the type mean the whole file."""


def show_presence(descriptor: int) -> None:
    """Show it until the descriptor is closed, if the file system can."""
    with suppress(OSError):
        fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, _RANGE.pack(fcntl.F_RDLCK, 0, 0, 0, 0))


def has_presence(descriptor: int) -> bool:
    """Return whether another descriptor of this directory is known to show it."""
    with suppress(OSError):
        found = fcntl.fcntl(descriptor, fcntl.F_OFD_GETLK, _RANGE.pack(fcntl.F_WRLCK, 0, 0, 0, 0))
        return bool(_RANGE.unpack(found)[0] != fcntl.F_UNLCK)
    return False

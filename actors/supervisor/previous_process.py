"""Wait for the processes of a killed node to end, so that the node can be restarted immediately.

They have ended when the lock of the data directory and the ports are free.
"""

import fcntl
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from actors.supervisor.data_directory import LOCK_FILE
from protocol.errors import ConfigError

WAIT_S_MAX: Final = 3.0
"""After this time, the lock or the port belongs to another running process."""
POLL_INTERVAL_S: Final = 0.02


def is_locked(directory: Path) -> bool:
    """Whether a process holds the lock of a data directory."""
    try:
        lock = os.open(directory / LOCK_FILE, os.O_RDWR)
    except OSError:
        return False
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return True
    finally:
        os.close(lock)
    return False


def wait_for_previous_process(directory: Path, check_ports: Callable[[], None], wait_s: float = WAIT_S_MAX) -> None:
    """Return when the lock and the ports are free, or when only the lock is still held after `wait_s`.

    `DataDirectory.open` reports a lock that is still held.

    Raises:
        ConfigError: from `check_ports`, if a port is not free in time.
    """
    give_up_at = time.monotonic() + wait_s
    while True:
        try:
            check_ports()
        except ConfigError:
            if time.monotonic() > give_up_at:
                raise
        else:
            if not is_locked(directory) or time.monotonic() > give_up_at:
                return
        time.sleep(POLL_INTERVAL_S)

"""The file of the audit log. A thread writes it, so a slow, full or missing disk costs lines and nothing else.

Invariants: at most `WAITING_BYTES_MAX` wait in memory; each line is written whole or counted as lost, unless the
process is killed; a line that a full disk has cut does not spoil the next one.
"""

import json
import os
import threading
import time
from collections import deque
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from actors.runtime.logs import get_logger
from protocol.errors import ConfigError

WAITING_BYTES_MAX: Final = 16 << 20
INTERVAL_S: Final = 0.05
"""Waking the thread for each line would cost the gateway more than the line."""
CLOSE_S_MAX: Final = 2.0


def check_audit_file(path: str) -> None:
    """Raise `ConfigError` if an audit log is configured whose file cannot be written."""
    try:
        if path and not Path(path).is_fifo():
            os.close(_open(path))
    except OSError as error:
        raise ConfigError(f"audit log {path}: {error.strerror}; choose a file that actd can write") from error


def _open(path: str) -> int:
    return os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)


class AuditFile:
    """Appends lines to a file. It is opened for each batch of them, so it can be renamed at any time."""

    def __init__(self, path: str, member: str, has_room: Callable[[int, int], bool] = lambda *_: True) -> None:
        """`has_room` tells from the number of a device whether the store can spare so many bytes there."""
        self._has_room = has_room
        self._path = path
        self._member = member
        self._lines: deque[bytes] = deque()
        # Each counter is changed by one thread only.
        self._added_bytes = self._dropped_lines = 0
        self._taken_bytes = self._failed_lines = self._reported_lines = 0
        self._is_line_cut = False
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="audit", daemon=True)
        self._thread.start()

    @property
    def lost_lines(self) -> int:
        return self._dropped_lines + self._failed_lines

    def write(self, line: bytes) -> None:
        if self._added_bytes - self._taken_bytes + len(line) > WAITING_BYTES_MAX:
            self._dropped_lines += 1
        else:
            self._added_bytes += len(line)
            self._lines.append(line)

    def close(self) -> None:
        """Write the last lines, but wait at most `CLOSE_S_MAX` for the disk."""
        self._closing.set()
        self._thread.join(CLOSE_S_MAX)

    def _run(self) -> None:
        is_last = False
        while not is_last:
            time.sleep(INTERVAL_S)  # `Event.wait` can last as much longer as the clock is set back
            is_last = self._closing.is_set()
            if self._lines:
                data = b"".join([self._lines.popleft() for _ in range(len(self._lines))])
                self._append(data)
                self._taken_bytes += len(data)

    def _append(self, lines: bytes) -> None:
        lost = self.lost_lines
        notice = b"\n" if self._is_line_cut else b""
        if lost > self._reported_lines:
            gap = {"time": datetime.now(UTC).isoformat(), "member": self._member, "lost": lost - self._reported_lines}
            notice += json.dumps(gap, separators=(",", ":")).encode() + b"\n"
        data, written = notice + lines, 0
        try:
            with open(self._path, "ab", buffering=0, opener=lambda path, _flags: _open(path)) as file:
                status = os.fstat(file.fileno())
                if not self._has_room(status.st_dev, status.st_size + len(data)):  # so it leaves the store half
                    raise OSError("it would take the room of the store; keep it on another disk")
                while written < len(data):
                    written += file.write(data[written:])
        except OSError as error:
            if not notice:  # so only at the first of a series of failures
                get_logger().error("audit_log_failed", actor="gateway", file=self._path, reason=str(error))
        if written:
            self._is_line_cut = data[written - 1] != ord("\n")
        if written >= len(notice):
            self._reported_lines = lost
        self._failed_lines += data.count(b"\n", max(written, len(notice)))

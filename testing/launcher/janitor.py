"""A temporary directory that is removed, with the servers in it, even if its owner dies of SIGKILL.

`Janitor` starts this file as a program, which reads the numbers of sessions and acts when its input ends.
"""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final, Self

POLL_S: Final = 0.02


class Janitor:
    """A context manager with a new `directory`. The owner ends its servers before it leaves the context."""

    def __enter__(self) -> Self:
        self.directory = Path(tempfile.mkdtemp(prefix="actd-test-")).resolve()
        # In a session of its own, it survives Ctrl-C and a signal to the owner's process group.
        self._process = subprocess.Popen(
            [sys.executable, "-I", "-S", __file__, self.directory],
            stdin=subprocess.PIPE,
            bufsize=0,
            start_new_session=True,
        )
        return self

    def guard(self, session: int) -> None:
        """Name the session of a server whose working directory is `directory` or below it."""
        assert self._process.stdin is not None, "the janitor reads from a pipe"
        self._process.stdin.write(b"%d\n" % session)

    def __exit__(self, *_: object) -> None:
        shutil.rmtree(self.directory, ignore_errors=True)
        with self._process:
            self._process.kill()


def _kill(sessions: set[int], directory: Path) -> bool:
    """Kill the servers; return whether there were any. A stranger may have got the number of an ended session."""
    found = False
    for entry in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if os.getsid(int(entry.name)) in sessions and (entry / "cwd").readlink().is_relative_to(directory):
                os.kill(int(entry.name), signal.SIGKILL)
                found = True
    return found


def _clean_up_after_owner(directory: Path) -> None:
    sessions = set(map(int, sys.stdin))
    while _kill(sessions, directory):
        time.sleep(POLL_S)
    shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    _clean_up_after_owner(Path(sys.argv[1]))

"""Temporary directories of commands, which hold whole stores in clear."""

import signal
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path


@contextmanager
def scratch_directory(prefix: str, parent: Path | None = None) -> Iterator[str]:
    """Return a context with a new private directory. SIGTERM and SIGHUP act like Ctrl-C in it, so they delete it."""
    with ExitStack() as stack:
        for number in (signal.SIGTERM, signal.SIGHUP):
            if threading.current_thread() is threading.main_thread() and signal.getsignal(number) is signal.SIG_DFL:
                stack.callback(signal.signal, number, signal.signal(number, signal.default_int_handler))
        yield stack.enter_context(tempfile.TemporaryDirectory(prefix=prefix, dir=parent))

"""`actdctl lock`: runs a command while it holds a lock.

The command runs in this process group, so it can use the terminal, and Ctrl-C reaches it by itself.
Invariant: the lock is released only after the command has ended.
"""

import contextlib
import math
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Final

import typer

from actd import ActdError, CallTimedOut, Watch
from actd.ctl import tether
from actd.ctl.connection import Connection, duration_option, with_connection
from actd.ctl.failure import Exit, Failure
from actd.ctl.output import note
from actd.recipes import Lock

FORWARDED: Final = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
TTL_S_MAX: Final = 86400
POLL_S: Final = 0.05
KILL_AFTER_S: Final = 2.0
"""The time between SIGTERM and SIGKILL after the lock is lost. It is short, because the next holder may be running."""


@with_connection
def lock(
    connection: Connection,
    name: Annotated[str, typer.Argument(help="the lock; `etcdctl lock` uses the same one")],
    command: Annotated[list[str], typer.Argument(help="the program and its arguments, after --")],
    ttl: Annotated[float, duration_option(help="until the lock of a dead holder is free")] = 10,
    wait: Annotated[float | None, duration_option(help="give up after this time; default: never")] = None,
) -> None:
    """Run a command while holding a lock, and exit with its status. If the lock is lost, the command is ended."""
    if not 0 < ttl <= TTL_S_MAX:
        raise typer.BadParameter("--ttl must be longer than 0, and at most a day")
    with connection.lasting_client() as client:
        held = Lock(client, os.fsencode(name), ttl_s=math.ceil(ttl))
        client.get(os.fsencode(name) + b"/")  # so that a timeout below means a busy lock, not a wrong endpoint
        _on_signals((signal.SIGHUP, signal.SIGTERM), lambda number: sys.exit(128 + number))  # leave the queue
        try:
            held.acquire(timeout_s=wait)
        except CallTimedOut as error:
            if wait is None:
                raise
            raise Failure(f"the lock {name} was not free within {wait:g} s", Exit.LOCK_BUSY) from error
        try:
            with client.watch(held.key, b"", without="put") as deletions:
                # The watch shows at once that somebody has deleted the key or revoked its lease.
                status = _run(command, held, deletions) if client.get(held.key) else 0
        finally:
            try:
                is_kept = not held.lost and held.release()
            except ActdError as error:
                is_kept = True
                note(f"the lock ends within {ttl:g} s, because it could not be released: {error}")
    if not is_kept:
        raise Failure(f"the lock {name} was lost while the command ran", Exit.LOCK_LOST)
    raise typer.Exit(status if status >= 0 else 128 - status)


def _on_signals(numbers: tuple[signal.Signals, ...], handle: Callable[[int], object]) -> None:
    for number in numbers:
        if signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
            signal.signal(number, lambda received, _frame: handle(received))


def _run(command: list[str], held: Lock, deletions: Watch) -> int:
    """Run the command until it ends or the lock is lost; return its status."""
    received: list[int] = []
    _on_signals(FORWARDED, received.append)
    variables = {"ETCD_LOCK_KEY": os.fsdecode(held.key), "ETCD_LOCK_REV": str(held.token)}
    tethered = [sys.executable, "-I", "-S", tether.__file__, str(os.getpid()), *command]
    child = subprocess.Popen(tethered, env=os.environ | variables)
    orphans: dict[int, list[int]] = {}
    while not _has_ended(child, POLL_S):
        while received:
            number = received.pop(0)
            orphans[number] = _with_descendants(child.pid)[1:]
            if number not in (signal.SIGINT, signal.SIGQUIT) or not _is_in_foreground():
                child.send_signal(number)
        if held.lost or _has_event(deletions):
            family = _with_descendants(child.pid)
            _kill(family, signal.SIGTERM)
            still_running = [] if _has_ended(child, KILL_AFTER_S) else _with_descendants(child.pid)
            _kill(family + still_running, signal.SIGKILL)
            break
    status = child.wait()
    _kill(orphans.get(signal.SIGTERM, []) + orphans.get(-status, []), signal.SIGKILL)  # or they run beside the next one
    return status


def _has_event(watch: Watch) -> bool:
    with contextlib.suppress(ActdError):  # then only the lease tells
        return watch.next(0) is not None
    return False


def _has_ended(child: subprocess.Popen[bytes], timeout_s: float) -> bool:
    with contextlib.suppress(subprocess.TimeoutExpired):
        child.wait(timeout_s)
    return child.returncode is not None


def _is_in_foreground() -> bool:
    """Whether the keys of a terminal send their signals to the command as well."""
    with contextlib.suppress(OSError), Path("/dev/tty").open("rb", buffering=0) as terminal:
        return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    return False


def _with_descendants(pid: int) -> list[int]:
    """Return a process and all that it has started: a shell that is ended leaves its children running."""
    family = [pid]
    for parent in family:
        with contextlib.suppress(OSError):
            for children in Path(f"/proc/{parent}/task").glob("*/children"):
                family += map(int, children.read_text().split())
    return family


def _kill(pids: list[int], number: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(OSError):
            os.kill(pid, number)

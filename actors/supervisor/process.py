"""Child processes that end with their parent, and functions that run in one.

The supervisor runs such functions in a process of their own, so that it has no threads and stays small.
"""

import ctypes
import os
import select
import signal
import time
from collections.abc import Callable
from typing import Final

from protocol.damage import Damage, Damaged
from protocol.errors import StartRefused

EXIT_FAILED: Final = 1
STOP_CHECK_MS: Final = 200
KILL_S: Final = 1.0
_PR_SET_PDEATHSIG: Final = 1


class Stopped(StartRefused):
    """The node was told to stop before its actors ran."""


def die_with_parent(parent: int, number: int) -> None:
    """Have the kernel send signal `number` to this process when its parent dies. Exit if the parent is already dead."""
    ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, number, 0, 0, 0)
    if os.getppid() != parent:
        os._exit(EXIT_FAILED)


def kill(pid: int, *, can_hang: bool) -> None:
    """Kill and reap a child. One that `can_hang` in a mount is left after a while: it runs no further code."""
    os.kill(pid, signal.SIGKILL)
    until = time.monotonic() + KILL_S
    while not os.waitpid(pid, os.WNOHANG if can_hang else 0)[0] and time.monotonic() < until:
        time.sleep(KILL_S / 100)


def run_in_child_process(work: Callable[[], bytes], stopping: Callable[[], bool], *, can_hang: bool = False) -> bytes:
    """Run `work` in a child process and return its result. `can_hang` is as for `kill`.

    Raises:
        Stopped: `stopping` returned True.
        StartRefused: `work` failed.
    """
    parent, (read_end, write_end) = os.getpid(), os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            die_with_parent(parent, signal.SIGKILL)  # it has the lock of the data directory, and maybe the peer port
            os.close(read_end)
            try:
                result = b"1" + work()
            except Damaged as damaged:
                result = f"2{damaged.damage} {damaged}".encode()
            except StartRefused as refused:
                result = b"0" + str(refused).encode()
            except Exception as error:  # noqa: BLE001 - the parent process reports it
                result = b"0" + f"{type(error).__name__}: {error}".encode()
            os.write(write_end, result)
            os.close(write_end)  # its end would wait for a thread that hangs
        finally:
            os._exit(0)
    os.close(write_end)
    try:
        result = _read_result(read_end, stopping)
    finally:
        os.close(read_end)
        kill(pid, can_hang=can_hang)
    if result[:1] == b"1":
        return result[1:]
    if result[:1] == b"2":
        damage, _, reason = result[1:].decode(errors="replace").partition(" ")
        raise Damaged(Damage(damage), reason)
    if not result and stopping():
        raise Stopped("stopped before the start was complete")
    raise StartRefused(result[1:].decode(errors="replace") or "a process of the start was killed")


def _read_result(read_end: int, stopping: Callable[[], bool]) -> bytes:
    result = b""
    poller = select.poll()
    poller.register(read_end, select.POLLIN)
    while not stopping():
        if poller.poll(STOP_CHECK_MS):
            part = os.read(read_end, 65536)
            if not part:
                break
            result += part
    return result

"""`tools.launch` from the sources, with counters of calls and turns. Its first argument is their directory.

Each process has its counters in a file, so that reading them costs it nothing.
"""

import mmap
import os
import sys
import time
from functools import partial
from importlib import import_module
from pathlib import Path
from struct import Struct
from types import FrameType
from typing import Final

COUNTERS: Final = Struct("QQ")
"""Calls of functions, also built-in ones, and turns."""


def _count(directory: Path) -> None:
    with (directory / str(os.getpid())).open("w+b") as file:
        file.truncate(COUNTERS.size)
        counters = memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")

    def on_event(frame: FrameType, event: str, _argument: object) -> None:
        if event in ("call", "c_call"):
            counters[0] += 1
            if event == "call" and frame.f_code.co_qualname in ("ActorLoop._turn", "GatewayLoop._end_turn"):
                counters[1] += 1

    sys.setprofile(on_event)


def main() -> None:
    time.perf_counter = float  # work takes no time, so the speed of the machine ends no slice and no turn
    # On one core, without preemption and without a disk, the actors run in nearly the same order each time.
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    os.register_at_fork(after_in_child=partial(_count, Path(sys.argv.pop(1))))
    # A slow machine would have these timers in most samples. Both stay below the election timeout.
    vars(import_module("actors.runtime.actor"))["METRICS_INTERVAL_MS"] = 4000
    vars(import_module("actors.raft.probes"))["PING_INTERVAL_MS"] = 4000
    import_module("tools.launch").app()

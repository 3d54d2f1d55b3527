"""The limits of fuzz inputs, and the runner that checks the exceptions, CPU time and memory of each input.

Invariant: a failing input is written to a file before `InputFailed` is raised.
"""

import hashlib
import resource
import time
import traceback
from pathlib import Path
from typing import Final

from testing.fuzz.target_interface import FuzzTarget

CPU_S_MAX: Final = 1.0
"""CPU time limit of one input."""
ATTEMPTS: Final = 3
"""Number of runs of a slow input, because other processes can slow down a single run."""
MEMORY_MIB_MAX: Final = 256
"""Limit for the growth of the process over all inputs, each with at most `INPUT_BYTES_MAX`."""
INPUT_BYTES_MAX: Final = 8192
"""Longer inputs find few additional faults and take much longer."""
RSS_MIB_MAX: Final = 1024
"""Memory limit at which libFuzzer ends the process."""
HANG_S_MAX: Final = 30
"""Time after which libFuzzer stops an input that does not return; `InputRunner` checks all others."""


def peak_mib() -> float:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024


class InputFailed(Exception):
    """An input caused a failure; the text has the details and the command to replay it."""


class InputRunner:
    """Runs inputs of one target."""

    def __init__(self, target: FuzzTarget, found: Path) -> None:
        """Failing inputs are written to the directory `found`."""
        self._target = target
        self._found = found
        self.inputs = 0
        self.slowest_s = 0.0
        self._before_mib = peak_mib()

    def run(self, data: bytes) -> None:
        """Run one input.

        Raises:
            InputFailed: the target raised an exception, or exceeded a limit.
        """
        self.inputs += 1
        spent_s = self._spent_s(data)
        for _ in range(ATTEMPTS - 1):
            if spent_s > CPU_S_MAX:
                spent_s = min(spent_s, self._spent_s(data))
        self.slowest_s = max(self.slowest_s, spent_s)
        if spent_s > CPU_S_MAX:
            raise InputFailed(
                self._failure_report(data, f"{spent_s:.1f} s for {len(data)} bytes, the limit is {CPU_S_MAX} s")
            )
        grown_mib = peak_mib() - self._before_mib if self.inputs % 64 == 0 else 0.0
        if grown_mib > MEMORY_MIB_MAX:
            raise InputFailed(
                self._failure_report(data, f"grown by {grown_mib:.0f} MiB, the limit is {MEMORY_MIB_MAX} MiB")
            )

    def _spent_s(self, data: bytes) -> float:
        began = time.process_time()
        try:
            self._target.run(data)
        except Exception as error:
            raise InputFailed(self._failure_report(data, traceback.format_exc())) from error
        return time.process_time() - began

    def _failure_report(self, data: bytes, what: str) -> str:
        self._found.mkdir(parents=True, exist_ok=True)
        name = self._target.name
        path = self._found / f"{name}-{hashlib.sha256(data).hexdigest()[:12]}"
        path.write_bytes(data)
        return f"{what}\nreplay: python -m tools.fuzz --target {name} --replay {path}"

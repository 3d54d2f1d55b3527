"""The rules for the times in the log."""

from collections.abc import Iterable

from protocol.entries import STEP_MS_MAX, Entry, has_doubtful_time, time_of
from testing.simulator.runs.failures import SimulationFailed


def check_times(entries: Iterable[Entry], latest_ms: int) -> int:
    """Check the committed log, and return how many entries have a time. `latest_ms`: what no good clock has passed."""
    timed = [(entry, unix_ms) for entry in entries if (unix_ms := time_of(entry)) is not None]
    before = 0
    for entry, unix_ms in sorted(timed):
        # The store doubts a time that goes back, so only a jump may do that.
        if 0 < before - unix_ms <= STEP_MS_MAX and not has_doubtful_time(entry):
            text = f"entry {entry.index} has {unix_ms}, after {before}"
            raise SimulationFailed("clocks that agree never turn the time back", text)
        if unix_ms > latest_ms and not has_doubtful_time(entry):
            text = f"entry {entry.index} has {unix_ms}, at {latest_ms}"
            raise SimulationFailed("one clock cannot spoil the time", text)
        before = 0 if has_doubtful_time(entry) else unix_ms
    return len(timed)

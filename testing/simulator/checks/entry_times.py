"""The rules for the times in the log."""

from collections.abc import Iterable

from protocol.entries import Entry, has_doubtful_time, time_of
from testing.simulator.runs.failures import SimulationFailed


def check_times(entries: Iterable[Entry], latest_ms: int) -> int:
    """Check the committed log; return how many entries have a sure time. `latest_ms`: what no good clock shows."""
    timed = [(each.index, unix_ms) for each in entries if (unix_ms := time_of(each)) and not has_doubtful_time(each)]
    before = 0
    for index, unix_ms in sorted(timed):
        if unix_ms < before:
            raise SimulationFailed("time never runs backwards", f"entry {index} has {unix_ms}, after {before}")
        if unix_ms > latest_ms:
            raise SimulationFailed("one clock cannot spoil the time", f"entry {index} has {unix_ms}, at {latest_ms}")
        before = unix_ms
    return len(timed)

"""Reduce a failing run: break the same rule with less time, fewer faults, extreme values, clients and nodes.

This works because every fault kind and every configuration value has its own random source: leaving one out does not
change the others. Invariant: the returned options were run and failed.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Final

from testing.simulator.runs.options import Options
from testing.simulator.runs.report import Report

RUNS_MAX: Final = 120
"""Maximum number of runs."""

Run = Callable[[Options], Report]


@dataclass
class Minimized:
    """The smallest failing run that was found."""

    options: Options
    report: Report
    runs: int


class _Search:
    """Keeps the smallest failing options and tries smaller ones, up to `RUNS_MAX` runs."""

    def __init__(self, run: Run, options: Options, report: Report, notify: Callable[[str], None]) -> None:
        assert report.failure is not None, "only a failing run is minimized"
        self.options = options
        self.report = report
        self.runs = 0
        self._rule = report.failure.rule
        self._run = run
        self._notify = notify

    def fails(self, candidate: Options) -> bool:
        """Run `candidate`; keep it and return True if the same rule is broken."""
        if self.runs >= RUNS_MAX or candidate == self.options:
            return False
        self.runs += 1
        report = self._run(candidate)
        if report.failure is None or report.failure.rule != self._rule:
            return False
        self.options, self.report = candidate, report
        self._notify(_describe(candidate))
        return True

    def shrink_set(self, name: str) -> bool:
        """Remove halves, quarters and so on, down to single names, from the option `name`."""
        shrunk = False
        size = len(getattr(self.options, name))
        while size >= 1:
            for start in range(0, len(getattr(self.options, name)), size):
                names = sorted(getattr(self.options, name))
                rest = frozenset(names[:start] + names[start + size :])
                shrunk = self._fails_with(name, rest) or shrunk
            size //= 2
        return shrunk

    def shrink_ticks(self) -> bool:
        """End the fault phase when the rule was broken, or earlier."""
        at = -(-self.report.virtual_us // self.report.tick_us)
        shorter = sorted({at, *(self.options.ticks * part // 8 for part in range(1, 8))})
        return any(self._fails_with("ticks", ticks) for ticks in shorter if 0 < ticks < self.options.ticks)

    def shrink_number(self, name: str, candidates: tuple[int, ...]) -> bool:
        """Try the candidates below the current number in their order; return whether one still fails."""
        known = getattr(self.options, name)
        return any(self._fails_with(name, number) for number in candidates if number < known)

    def _fails_with(self, name: str, value: object) -> bool:
        changes: dict[str, Any] = {name: value}
        return self.fails(replace(self.options, **changes))


def pinned(options: Options, report: Report) -> Options:
    """Return options that fix everything the seed chose in the run of `report`."""
    return replace(
        options,
        nodes=report.nodes,
        clients=report.clients,
        faults=frozenset(report.kinds),
        extreme_settings=frozenset(report.extreme_settings),
    )


def minimize(
    run: Run, options: Options, report: Report, notify: Callable[[str], None] = lambda _text: None
) -> Minimized:
    """Return the smallest run that was found to break the same rule.

    Args:
        run: runs the failing seed with the given options.
        options: the options of the failed run.
        report: the report of the failed run.
        notify: called with a description of each smaller failing run.
    """
    search = _Search(run, pinned(options, report), report, notify)
    while True:
        shrunk = search.shrink_ticks()
        shrunk = search.shrink_set("faults") or shrunk
        shrunk = search.shrink_set("extreme_settings") or shrunk
        shrunk = search.shrink_number("clients", (1, 2, 4)) or shrunk
        shrunk = search.shrink_number("nodes", (1, 3, 5)) or shrunk
        if not shrunk or search.runs >= RUNS_MAX:
            return Minimized(search.options, search.report, search.runs)


def _describe(options: Options) -> str:
    return (
        f"{options.ticks} ticks, {len(options.faults or ())} faults, {len(options.extreme_settings or ())} extreme "
        f"settings, {options.clients} clients, {options.nodes} nodes"
    )

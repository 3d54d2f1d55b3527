"""Writes the report of a run into a directory: the history, the faults, the logs, the verdict and a plot.

Defines the names and formats of these files.
"""

import json
from collections import Counter
from pathlib import Path
from typing import Any, Final

from testing.chaos.verdict.call_records import FOREVER_US, Record
from testing.chaos.verdict.linearizability_checks import checker_history
from testing.chaos.verdict.trends import trends
from testing.chaos.verdict.verdict import Event, RunVerdict
from testing.checker.history_file import write_history
from testing.checker.html_diagram import render_page
from testing.checker.revision_feed import write_feed

HISTORY: Final = "history.jsonl"
FEED: Final = "feed.jsonl"
"""The changes of every revision; absent if the watcher of all keys missed a revision."""
FAULTS: Final = "faults.jsonl"
VERDICT: Final = "verdict.json"
MEASUREMENTS: Final = "measurements.json"
PLOT: Final = "plot.png"
"""The calls of the history, or else the measurements; absent if the run has neither."""
HISTORY_PAGE: Final = "history.html"
"""The history as a timeline, reduced to the contradiction if there is one."""
LOGS: Final = "logs"


def write(verdict: RunVerdict, directory: Path) -> None:
    """Write all files into `directory`, which is created if necessary."""
    directory.mkdir(parents=True, exist_ok=True)
    if verdict.settings.scenario.is_recorded:
        with (directory / HISTORY).open("w") as file:
            write_history(file, checker_history(verdict.history))
        plot(verdict, directory / PLOT)
    elif verdict.measurements:
        (directory / MEASUREMENTS).write_text(json.dumps(verdict.measurements))
        plot(verdict, directory / PLOT)
    if verdict.feed is not None:
        with (directory / FEED).open("w", encoding="utf-8") as file:
            write_feed(file, verdict.feed)
    with (directory / FAULTS).open("w") as file:
        for event in verdict.events:
            row = {"at_s": event.at_us / 1e6, "kind": event.kind, "fault": event.fault, "text": event.text}
            file.write(json.dumps(row) + "\n")
    (directory / VERDICT).write_text(json.dumps(summary(verdict), indent=2) + "\n")
    (directory / LOGS).mkdir(exist_ok=True)
    for name, text in verdict.logs.items():
        (directory / LOGS / name).write_text(text)
    if verdict.check_result is not None:
        (directory / HISTORY_PAGE).write_text(render_page(verdict.check_result), encoding="utf-8")


def summary(verdict: RunVerdict) -> dict[str, Any]:
    """Return the verdict and the parameters of the run as JSON values."""
    settings = verdict.settings
    return {
        "verdict": "passed" if verdict.ok else "FAILED",
        "safety": verdict.safety,
        "liveness": verdict.liveness,
        "target": settings.target,
        "scenario": settings.scenario.name,
        "seed": settings.seed,
        "seconds": settings.seconds,
        "nodes": settings.scenario.nodes,
        "calls": verdict.outcomes().total(),
        "outcomes": dict(sorted(verdict.outcomes().items())),
        "workloads": dict(sorted(Counter(record.workload for record in verdict.history.records).items())),
        "answers": {" ".join(kind): count for kind, count in sorted(verdict.answers.items())},
        "trends": {name: str(trend or "too few points") for name, trend in trends(verdict.measurements).items()},
        "faults": dict(sorted(verdict.faults.items())),
        "linearizability": verdict.check_result.text().splitlines()[0]
        if verdict.check_result is not None
        else "not checked",
        "check_duration_s": round(verdict.check_duration_s, 1),
        "feed": verdict.feed_status,
        "host_pauses_s": [round(length, 2) for _, length in verdict.host_pauses],
    }


def plot(verdict: RunVerdict, path: Path) -> None:
    """Plot the measurements, or else the calls per second and their latency, with a shaded area for each fault."""
    from matplotlib.figure import Figure

    count = len(verdict.measurements) or 2
    figure = Figure(figsize=(13, 1 + 3 * count))
    panels = figure.subplots(count, 1, sharex=True, squeeze=False)[:, 0]
    if verdict.measurements:
        _plot_measurements(verdict, panels)
    else:
        _plot_calls(verdict, *panels)
    _mark_faults(panels, verdict.events)
    panels[-1].set_xlabel("seconds")
    for panel in panels:
        panel.legend(loc="upper right", fontsize=7)
    settings = verdict.settings
    figure.suptitle(f"{settings.target}, {settings.scenario.name}, seed {settings.seed}", fontsize=10)
    figure.tight_layout()
    figure.savefig(path, dpi=110)


def _plot_measurements(verdict: RunVerdict, panels: Any) -> None:
    for panel, (quantity, sources) in zip(panels, sorted(verdict.measurements.items()), strict=True):
        for source, series in sorted(sources.items()):
            panel.plot(*zip(*series, strict=True), label=source, linewidth=1)
        panel.set_ylabel(quantity)
        panel.set_ylim(bottom=0)


def _plot_calls(verdict: RunVerdict, rates: Any, latencies: Any) -> None:
    for outcome in sorted(verdict.outcomes()):
        transport, _, how = outcome.partition(" ")
        seconds = Counter(
            _ended_s(record)
            for record in verdict.history.records
            if (record.transport, record.outcome) == (transport, how)
        )
        across = range(max(seconds) + 1)
        rates.plot(across, [seconds[second] for second in across], label=outcome, linewidth=0.9)
    for transport in sorted({record.transport for record in verdict.history.records}):
        good = [record for record in verdict.history.records if record.ok and record.transport == transport]
        latencies.scatter(
            [record.returned_us / 1e6 for record in good],
            [(record.returned_us - record.invoked_us) / 1e3 for record in good],
            s=2,
            label=transport,
            alpha=0.5,
        )
    rates.set_ylabel("calls per second")
    latencies.set_ylabel("latency of successful calls, ms")
    latencies.set_yscale("log")


def _ended_s(record: Record) -> int:
    return (record.invoked_us if record.returned_us == FOREVER_US else record.returned_us) // 1_000_000


def _mark_faults(panels: Any, events: list[Event]) -> None:
    """Shade each fault from its beginning to its end, and write its name at one of six heights."""
    open_since: dict[str, list[int]] = {}
    top = panels[0].get_ylim()[1]
    for number, event in enumerate(event for event in events if event.kind in ("begin", "end")):
        if event.kind == "begin":
            open_since.setdefault(event.fault, []).append(event.at_us)
            continue
        began_us = open_since[event.fault].pop(0)
        for panel in panels:
            panel.axvspan(began_us / 1e6, event.at_us / 1e6, color="tab:red", alpha=0.1, linewidth=0.8)
        height = top * (0.98 - 0.06 * (number % 6))
        panels[0].text(began_us / 1e6, height, event.fault, fontsize=6, va="top", clip_on=True)

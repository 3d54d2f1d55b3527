"""The benchmark's results as medians and ratios: a table, Markdown, JSON and a plot."""

import json
import statistics
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from rich.table import Table

from tools.bench.load_runners import Measurement
from tools.bench.load_table import Case
from tools.bench.target import Sockets, Tls

TARGETS = ("etcd", "actd", "actd zmq")
COLUMNS = ("case, in flight", "etcd/s", "actd/s", "ratio", "etcd p50/p99 ms", "actd p50/p99 ms", "etcd CPU µs",
           "actd CPU µs", "actd zmq/s", "zmq ratio", "ratio to baseline")  # fmt: skip


@dataclass(slots=True)
class Usage:
    """CPU time of all server processes for all cases and rounds, and their maximum memory."""

    cpu_s: float = 0.0
    pss_bytes_peak: int = 0

    def add(self, cpu_s: float, pss_bytes: int) -> None:
        """Add one case. Memory is measured at the end of each case."""
        self.cpu_s += cpu_s
        self.pss_bytes_peak = max(self.pss_bytes_peak, pss_bytes)

    def __str__(self) -> str:
        return f"{self.cpu_s:.1f} CPU s, {self.pss_bytes_peak / 2**20:.0f} MiB PSS at most"


@dataclass(slots=True)
class Report:
    """All results."""

    rounds: int
    etcd: str
    cores: int
    tls: Tls = Tls.NONE
    sockets: Sockets = Sockets.DIRECT
    fdatasync_us: list[float] = field(default_factory=list)
    measurements: dict[str, dict[str, list[Measurement]]] = field(default_factory=dict)
    """By server, then by case: one measurement per round."""
    usage: defaultdict[str, Usage] = field(default_factory=lambda: defaultdict(Usage))
    million: dict[str, dict[str, float]] = field(default_factory=dict)

    def add(self, target: str, case: Case, figure: Measurement) -> None:
        self.measurements.setdefault(target, {}).setdefault(case.name, []).append(figure)

    def median(self, target: str, case: Case) -> Measurement | None:
        """Return the median of each value over the rounds, or None if nothing was measured."""
        found = self.measurements.get(target, {}).get(case.name)
        if not found:
            return None
        return Measurement(*(statistics.median(part) for part in zip(*found, strict=True)))

    def ratio(self, target: str, base: str, case: Case) -> float | None:
        """Return the median of the ratios of two servers' rates in each round, or None if one was not measured."""
        ours, theirs = (self.measurements.get(name, {}).get(case.name) for name in (target, base))
        if not ours or not theirs:
            return None
        return statistics.median(one.per_s / other.per_s for one, other in zip(ours, theirs, strict=True))

    @property
    def title(self) -> str:
        parts = [f"median of {self.rounds} interleaved rounds"] if self.rounds else []
        parts += [self.etcd, f"{self.cores} cores", f"{self.sockets} sockets"]
        parts += [] if self.tls is Tls.NONE else [f"TLS: {self.tls}"]
        if self.fdatasync_us:
            parts.append(f"fdatasync p50 {statistics.median(self.fdatasync_us):.0f} µs")
        return ", ".join(part for part in parts if part)


def _rate(figure: Measurement | None) -> str:
    return f"{figure.per_s:,.0f}" if figure else "-"


def _ratio(ratio: float | None) -> str:
    return f"{ratio:.2f}" if ratio else "-"


def _times(figure: Measurement | None) -> str:
    return f"{figure.p50_ms:.2f} / {figure.p99_ms:.2f}" if figure else "-"


def _cpu(figure: Measurement | None) -> str:
    return f"{figure.cpu_us:,.0f}" if figure else "-"


def row_of(case: Case, report: Report) -> list[str]:
    """Return one row. A dash stands for a missing value."""
    etcd, actd, zmq = (report.median(target, case) for target in TARGETS)
    return [
        *(case.name, _rate(etcd), _rate(actd), _ratio(report.ratio("actd", "etcd", case))),
        *(_times(etcd), _times(actd), _cpu(etcd), _cpu(actd)),
        *(_rate(zmq), _ratio(report.ratio("actd zmq", "etcd", case)), _ratio(report.ratio("actd", "baseline", case))),
    ]


def usage_lines(report: Report) -> list[str]:
    """Return one line per server with CPU time and memory."""
    return [f"{target}: {used}, all server processes" for target, used in report.usage.items()]


def table_of(cases: list[Case], report: Report) -> Table:
    table = Table(title=report.title, title_justify="left", caption="\n".join(usage_lines(report)))
    for column in COLUMNS:
        table.add_column(column, justify="left" if column == COLUMNS[0] else "right")
    for case in cases:
        table.add_row(*row_of(case, report))
    return table


def million_rows(million: dict[str, dict[str, float]]) -> list[list[str]]:
    """Return one row per measurement: the value of each server, and the ratio actd : etcd if both were measured."""
    rows = []
    for figure in next(iter(million.values())):
        cells = [figure, *(f"{measurements[figure]:,.2f}" for measurements in million.values())]
        if len(million) > 1:
            cells.append(f"{million['actd'][figure] / million['etcd'][figure]:.2f}")
        rows.append(cells)
    return rows


def million_columns(keys: int, million: dict[str, dict[str, float]]) -> list[str]:
    return [f"{keys:,} keys of 256 bytes", *million, *(["ratio"] if len(million) > 1 else [])]


def million_table(keys: int, report: Report) -> Table:
    table = Table(title=report.title, title_justify="left")
    for number, column in enumerate(million_columns(keys, report.million)):
        table.add_column(column, justify="right" if number else "left")
    for row in million_rows(report.million):
        table.add_row(*row)
    return table


def markdown(cases: list[Case], keys: int, report: Report) -> str:
    lines = [f"{report.title}.", ""]
    if cases:
        lines += ["| " + " | ".join(COLUMNS) + " |", "|---" + "|---:" * (len(COLUMNS) - 1) + "|"]
        lines += ["| " + " | ".join(row_of(case, report)) + " |" for case in cases]
        lines += ["", *(f"- {line}" for line in usage_lines(report)), ""]
    if report.million:
        columns = million_columns(keys, report.million)
        lines += ["| " + " | ".join(columns) + " |", "|---" + "|---:" * (len(columns) - 1) + "|"]
        lines += ["| " + " | ".join(row) + " |" for row in million_rows(report.million)]
    return "\n".join(lines).rstrip() + "\n"


def as_json(report: Report) -> dict[str, Any]:
    """Return all results of all rounds as JSON values."""
    return {
        "title": report.title,
        "rounds": report.rounds,
        "etcd": report.etcd,
        "cores": report.cores,
        "fdatasync_p50_us": report.fdatasync_us,
        "measurements": {
            target: {name: [one._asdict() for one in found] for name, found in by_case.items()}
            for target, by_case in report.measurements.items()
        },
        "usage": {
            target: {"cpu_s": used.cpu_s, "pss_bytes_peak": used.pss_bytes_peak}
            for target, used in report.usage.items()
        },
        "million": report.million,
    }


def write(cases: list[Case], keys: int, report: Report, path: Path) -> list[Path]:
    """Write JSON to `path`, and the Markdown table and the plot next to it. Return the paths."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(as_json(report), indent=2) + "\n")
    table = path.with_suffix(".md")
    table.write_text(markdown(cases, keys, report))
    if not cases:
        return [path, table]
    picture = path.with_suffix(".png")
    plot(cases, report, picture)
    return [path, table, picture]


def plot(cases: list[Case], report: Report, path: Path) -> None:
    """Plot requests per second.

    Each number in flight has its own panel, because the rates differ by orders of magnitude.
    """
    import matplotlib as mpl

    mpl.use("Agg")
    from matplotlib import pyplot as plt

    counts = sorted({case.inflight for case in cases})
    figure, panels = plt.subplots(1, len(counts), figsize=(4 * len(counts), 4.5), squeeze=False)
    for panel, inflight in zip(panels[0], counts, strict=True):
        shown = [case for case in cases if case.inflight == inflight]
        for offset, target in enumerate(TARGETS):
            heights = [median.per_s if (median := report.median(target, case)) else 0 for case in shown]
            panel.bar([place + offset * 0.27 for place in range(len(shown))], heights, 0.27, label=target)
        panel.set_xticks([place + 0.27 for place in range(len(shown))], [case.load for case in shown], rotation=40,
                         ha="right")  # fmt: skip
        panel.set_title(f"{inflight} in flight")
    panels[0][0].set_ylabel("requests per second")
    panels[0][-1].legend()
    figure.suptitle(report.title, fontsize=9)
    figure.tight_layout()
    figure.savefig(path, dpi=110)
    plt.close(figure)

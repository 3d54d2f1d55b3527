"""Plots of the results: one picture for each kind of growth, one panel for each cost, both axes logarithmic."""

import json
from pathlib import Path
from typing import Any, Final

COLORS: Final = {"actd": "tab:blue", "etcd": "tab:orange"}
LATENCY_AXIS_MS: Final = (0.1, 100)
"""Fixed, because an axis that fits the points magnifies their noise."""
STORE_PANELS: Final = {
    "put, ms": {"put_p50_ms": "p50", "put_p99_ms": "p99"},
    "get, ms": {"get_p50_ms": "p50", "get_p99_ms": "p99"},
    "page of 500 keys, ms": {"page_p50_ms": "p50", "page_p99_ms": "p99"},
    "memory, MiB": {"memory_mib": "serving", "load_memory_mib": "loading"},
    "disk, MiB": {"disk_mib": ""},
    "restart, and CPU of a snapshot, s": {"restart_s": "restart", "snapshot_cpu_s": "snapshot"},
}
WATCH_PANELS: Final = {
    "put with one event, ms": {"put_p50_ms": "p50", "put_p99_ms": "p99"},
    "memory of the watches, MiB": {"watch_memory_mib": ""},
    "CPU to create them, s": {"create_cpu_s": ""},
}
PICTURES: Final = {
    "keys": [("keys", "keys with values of 16 bytes", STORE_PANELS)],
    "bytes": [("bytes", "keys with values of 10,000 bytes", STORE_PANELS)],
    "watches": [("watches", "watches of keys", WATCH_PANELS), ("prefix-watches", "watches of ranges", WATCH_PANELS)],
}
"""For each picture its series, with the label of the x axis and the panels. Each picture has six panels."""


def _draw(panel: Any, directory: Path, series: str, lines: dict[str, str]) -> None:
    for server, color in COLORS.items():
        file = directory / f"{series}-{server}.json"
        by_size = json.loads(file.read_text()) if file.exists() else {}
        for (name, label), style in zip(lines.items(), ("o-", ".--"), strict=False):
            points = sorted((int(size), found[name]) for size, found in by_size.items() if found.get(name, 0) > 0)
            if points:
                panel.loglog(*zip(*points, strict=True), style, color=color, label=f"{server} {label}", markersize=4)


def plot_all(directory: Path, pictures: Path) -> list[Path]:
    """Plot the series that have results in `directory`. Return the files of the pictures."""
    from matplotlib.figure import Figure

    written = []
    for name, rows in PICTURES.items():
        figure = Figure(figsize=(11, 6), layout="constrained")
        panels = iter(figure.subplots(2, 3).flat)
        for series, x_label, titles in rows:
            for (title, lines), panel in zip(titles.items(), panels, strict=False):
                _draw(panel, directory, series, lines)
                panel.set(title=title, xlabel=x_label)
                if title.startswith(("put", "get")):
                    panel.set_ylim(*LATENCY_AXIS_MS)
                panel.grid(alpha=0.3)
                if panel.lines:
                    panel.legend(fontsize=8)
        if any(panel.lines for panel in figure.axes):
            written.append(pictures / f"growth-{name}.png")
            figure.savefig(written[-1], dpi=80)
    return written

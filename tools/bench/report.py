"""The figures of a benchmark by round, and their table with medians and ratios."""

import json
import statistics
from pathlib import Path
from typing import Final

RATE: Final = "per s"
"""The unit of the figures that are better when they are higher."""

Figures = dict[str, float]
"""By the name of their row, which ends with the unit."""


class Report:
    """All results. Each new one is written at once, as JSON to `path` and as Markdown next to it."""

    def __init__(self, title: str, path: Path) -> None:
        self._title = title
        self._path = path
        self._rounds: dict[str, dict[int, dict[str, list[float]]]] = {}
        """By row, number of members and server."""
        path.parent.mkdir(parents=True, exist_ok=True)

    def add(self, members: int, server: str, figures: Figures) -> None:
        """Add the figures of one round."""
        for row, figure in figures.items():
            self._rounds.setdefault(row, {}).setdefault(members, {}).setdefault(server, []).append(figure)
        self._path.write_text(json.dumps({"title": self._title, "rounds": self._rounds}, indent=1) + "\n")
        self._path.with_suffix(".md").write_text(self.markdown())

    def markdown(self) -> str:
        """Return the table. A ratio above 1 is better for actd, and a dash stands for a missing figure."""
        measured = {(members, server) for row in self._rounds.values() for members in row for server in row[members]}
        sizes = sorted({members for members, _ in measured}, reverse=True)
        others = sorted({server for _, server in measured} - {"actd"}, reverse=True)
        head = [""]
        for members in sizes:
            head += [*others, "actd", *(f"ratio to {other}" if len(others) > 1 else "ratio" for other in others)]
            head[-2 * len(others) - 1] = f"{members} member{'s' * (members > 1)}: {head[-2 * len(others) - 1]}"
        rows = [[row, *(cell for size in sizes for cell in self._cells(row, size, others))] for row in self._rounds]
        widths = [max(map(len, column)) for column in zip(head, *rows, strict=True)]
        rule = ["-" * widths[0], *("-" * (width - 1) + ":" for width in widths[1:])]
        lines = [
            f"| {' | '.join([first.ljust(widths[0]), *map(str.rjust, cells, widths[1:], strict=True)])} |"
            for first, *cells in (head, rule, *rows)
        ]
        return "\n".join([f"{self._title}.", "", *lines, ""])

    def _cells(self, row: str, members: int, others: list[str]) -> list[str]:
        rounds = self._rounds[row].get(members, {})
        cells = [rounded(statistics.median(rounds[each])) if each in rounds else "-" for each in (*others, "actd")]
        for other in others:
            pairs = zip(rounds.get("actd", ()), rounds.get(other, ()), strict=False)
            ratios = [ours / theirs if row.endswith(RATE) else theirs / ours for ours, theirs in pairs if ours * theirs]
            cells.append(f"{statistics.median(ratios):.2f}" if ratios else "-")
        return cells


def rounded(figure: float) -> str:
    """Return a figure with three digits, or with all before the point."""
    return f"{figure:,.0f}" if figure >= 100 else f"{figure:.3g}"


def listed(figures: Figures) -> str:
    """Return figures as a line of progress."""
    return "; ".join(f"{row} {rounded(figure)}" for row, figure in figures.items())

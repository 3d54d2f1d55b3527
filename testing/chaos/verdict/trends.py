"""Decides whether a measured series is flat. Pure.

The first half of a series is warm-up. A line is fitted to the second half with the Theil-Sen estimator, which ignores
outliers. Its rise is compared with the noise and with a tolerance. Example: 60 MiB with a noise of 2 MiB that end 1 MiB
higher are flat; 60 MiB that grow by 1 MiB a minute are not.
"""

from collections.abc import Sequence
from itertools import combinations
from statistics import median
from typing import Final, NamedTuple

Series = Sequence[tuple[float, float]]
"""Pairs of a time in seconds and a value."""
Measurements = dict[str, dict[str, list[tuple[float, float]]]]
"""Series by quantity, which is a key of `TOLERANCES`, and by source."""
POINTS_MIN: Final = 6
"""Minimum number of points in the second half for a trend."""
POINTS_MAX: Final = 200
"""Longer series are thinned out, because the estimator compares all pairs of points."""
NOISE_FACTOR: Final = 3.0
"""A rise of up to this multiple of the noise counts as flat."""


class Tolerance(NamedTuple):
    """The allowed rise in the second half: a share of the level, but at least `least`."""

    share: float
    least: float


TOLERANCES: Final = {
    "memory, MiB": Tolerance(0.05, 2.0),
    "descriptors": Tolerance(0.05, 5.0),
    "latency, ms": Tolerance(0.5, 5.0),
    "store, MiB": Tolerance(0.1, 5.0),
}
"""By measured quantity; each one has a panel in the plot."""


class Trend(NamedTuple):
    """The trend in the second half of a series."""

    level: float
    growth: float
    noise: float
    """Median distance of the points from the line."""
    flat: bool

    def __str__(self) -> str:
        numbers = f"level {self.level:.2f}, growth {self.growth:.2f}, noise {self.noise:.2f}"
        return f"{'flat' if self.flat else 'GROWS'}: {numbers}"


def trends(measurements: Measurements) -> dict[str, Trend | None]:
    """Return the trend of every series, by a name such as `descriptors of raft`."""
    return {
        f"{quantity} of {source}": trend_of(series, TOLERANCES[quantity])
        for quantity, sources in measurements.items()
        for source, series in sources.items()
    }


def trend_of(series: Series, tolerance: Tolerance) -> Trend | None:
    """Return the trend, or None if there are fewer than `POINTS_MIN` points."""
    half = series[len(series) // 2 :]
    half = half[:: 1 + len(half) // POINTS_MAX]
    if len(half) < POINTS_MIN:
        return None
    slope = median((b - a) / (until - since) for (since, a), (until, b) in combinations(half, 2))
    level = median(value for _, value in half)
    middle = median(instant for instant, _ in half)
    noise = median(abs(value - level - slope * (instant - middle)) for instant, value in half)
    growth = slope * (half[-1][0] - half[0][0])
    return Trend(level, growth, noise, growth <= max(NOISE_FACTOR * noise, tolerance.share * level, tolerance.least))

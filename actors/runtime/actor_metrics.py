"""The metrics of one actor. The actor loop sends them to the gateway, which serves them at `/metrics`."""

from bisect import bisect_left
from typing import Final

from protocol.histogram_bounds import HISTOGRAM_BOUNDS

METRICS_INTERVAL_MS: Final = 1000
"""Time between two reports of progress and metrics."""
Distribution = tuple[float, list[int]]
"""Sum and bucket counts of a histogram; the bounds are in `protocol.histogram_bounds`."""
Sample = tuple[str, dict[str, str], float | Distribution]
"""Name, labels and value of a metric that is collected at a scrape."""


class ActorMetrics:
    """Counters, gauges and histograms by Prometheus name, with labels if there are any: `name{To="1f"}`.

    Counters start at 0 in each incarnation; the gateway adds the incarnations, so that its counters never decrease.
    """

    def __init__(self) -> None:
        self.counters: dict[str, float] = {}
        self.gauges: dict[str, float] = {}
        self.sums: dict[str, float] = {}
        self.buckets: dict[str, list[int]] = {}

    def count(self, key: str, amount: float = 1) -> None:
        """Add `amount` (not negative) to a counter."""
        self.counters[key] = self.counters.get(key, 0) + amount

    def gauge(self, key: str, value: float) -> None:
        self.gauges[key] = value

    def observe(self, key: str, value: float, times: int = 1) -> None:
        """Add `value` to a histogram, `times` times. Its buckets are defined in `protocol.histogram_bounds`."""
        bounds = HISTOGRAM_BOUNDS[key.partition("{")[0]]
        counts = self.buckets.get(key)
        if counts is None:
            counts = self.buckets[key] = [0] * (len(bounds) + 1)
        counts[bisect_left(bounds, value)] += times
        self.sums[key] = self.sums.get(key, 0.0) + value * times

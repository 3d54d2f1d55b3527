"""The `/metrics` page: the sum of the metrics that all actors of the node report.

Names are etcd's where the meaning is the same.

Invariants:
* a counter is the sum over all incarnations of an actor, so that a restart never decreases it;
* reports of earlier incarnations are ignored;
* metrics without labels in `DESCRIPTIONS` are present from the first scrape.
"""

import re
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import accumulate
from typing import Final

from prometheus_client import generate_latest
from prometheus_client.core import Metric
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from actors.gateway.http.metrics_table import DESCRIPTIONS, Description
from actors.runtime.actor_metrics import ActorMetrics, Distribution, Sample
from protocol.histogram_bounds import HISTOGRAM_BOUNDS
from protocol.messages.actor_lifecycle import MetricsReported

LABELLED_SERIES_MAX: Final = 10_000
"""The limit of series in one report; a larger report is an error and is ignored."""

_COMPACTED: Final = "etcd_debugging_mvcc_compact_revision"
_KEY: Final = re.compile(r"([a-zA-Z_:][a-zA-Z0-9_:]*)(?:\{(.*)\})?", re.DOTALL)
_LABEL: Final = re.compile(r'([a-zA-Z_][a-zA-Z0-9_]*)="((?:[^"\\]|\\.)*)",?')


def parse_key(key: str) -> tuple[str, dict[str, str]]:
    """Return name and labels of a key in Prometheus text format; invalid labels are ignored."""
    match = _KEY.fullmatch(key)
    if match is None:
        return re.sub(r"[^a-zA-Z0-9_:]", "_", key) or "_", {}
    labels = {}
    for name, value in _LABEL.findall(match[2] or ""):
        labels[name] = value.replace('\\"', '"').replace("\\n", "\n").replace("\\\\", "\\")
    return match[1], labels


class MetricsPage:
    """Collects the reports of the actors, and renders their sums."""

    def __init__(self, own: ActorMetrics, collect_own: Callable[[], Iterable[Sample]] = list) -> None:
        """`own` are the metrics of the gateway's core; `collect_own` yields those of its ports at each scrape."""
        self._own = own
        self._collect_own = collect_own
        self._latest: dict[str, MetricsReported] = {}
        self._earlier_counters: dict[str, float] = {}
        self._earlier_histograms: dict[str, Distribution] = {}
        """With `_earlier_counters`, the sums of the last reports of all incarnations that have ended."""
        self._compacted_at = 0.0

    def report(self, message: MetricsReported) -> None:
        """Store the report of an actor, unless it is too large or came from an earlier incarnation."""
        last = self._latest.get(message.actor)
        size = len(message.counters) + len(message.gauges) + len(message.histograms)
        if size > LABELLED_SERIES_MAX or (last is not None and message.incarnation < last.incarnation):
            return
        self._latest[message.actor] = message
        if last is None:
            return
        if message.incarnation > last.incarnation:
            _add_counters(self._earlier_counters, last.counters)
            _add_histograms(self._earlier_histograms, last.histograms)
        elif _COMPACTED in last.gauges and last.gauges[_COMPACTED] != message.gauges.get(_COMPACTED):
            self._compacted_at = time.time()

    def counters(self) -> dict[str, float]:
        """Return the sums of the counters, by key in Prometheus text format."""
        total = dict(self._own.counters)
        for counters in (self._earlier_counters, *(report.counters for report in self._latest.values())):
            _add_counters(total, counters)
        return total

    def gauges(self) -> dict[str, float]:
        """Return the newest gauges, as `counters`."""
        latest = self._own.gauges | {"etcd_debugging_mvcc_db_compaction_last": self._compacted_at}
        for actor in sorted(self._latest):
            latest.update(self._latest[actor].gauges)
        return latest

    def histograms(self) -> dict[str, Distribution]:
        """Return the sums of the histograms, as `counters`."""
        total = {key: (self._own.sums[key], list(counts)) for key, counts in self._own.buckets.items()}
        _add_histograms(total, self._earlier_histograms)
        for report in self._latest.values():
            _add_histograms(total, report.histograms)
        return total

    def render(self, processes: Iterable[Sample] = ()) -> bytes:
        """Return the page in Prometheus text format; `processes` are the metrics of the node's processes."""
        page = _Families()
        for kind, values in (("counter", self.counters()), ("gauge", self.gauges()), ("histogram", self.histograms())):
            for key, value in values.items():
                page.add(kind, *parse_key(key), value)
        for name, labels, measured in (*self._collect_own(), *processes):
            page.add("histogram" if isinstance(measured, tuple) else "gauge", name, labels, measured)
        for name, described in DESCRIPTIONS.items():
            if described.from_start and name not in page.by_name:
                is_histogram = described.kind == "histogram"
                page.add(
                    described.kind, name, {}, (0.0, [0] * (len(HISTOGRAM_BOUNDS[name]) + 1)) if is_histogram else 0
                )
        return generate_latest(page)


def _add_counters(total: dict[str, float], more: Mapping[str, float]) -> None:
    for key, value in more.items():
        total[key] = total.get(key, 0) + value


def _add_histograms(total: dict[str, Distribution], more: Mapping[str, tuple[float, Sequence[int]]]) -> None:
    """Add those of `more` that are known, and have as many buckets as their bounds ask for."""
    for key, (amount, counts) in more.items():
        bounds = HISTOGRAM_BOUNDS.get(key.partition("{")[0])
        if bounds is not None and len(counts) == len(bounds) + 1:
            amount_before, before = total.get(key, (0.0, [0] * len(counts)))
            total[key] = amount_before + amount, [old + new for old, new in zip(before, counts, strict=True)]


class _Families(Collector):
    """The metrics of one scrape, as prometheus-client wants them."""

    def __init__(self) -> None:
        self.by_name: dict[str, Metric] = {}

    def add(self, kind: str, name: str, labels: dict[str, str], value: float | Distribution) -> None:
        """Add a sample to its family; the kind in `DESCRIPTIONS` takes precedence."""
        if name not in self.by_name:
            kind, help_text, *_ = DESCRIPTIONS.get(name) or Description(kind, name.replace("_", " "))
            if kind == "counter" and not name.endswith("_total"):
                kind = "unknown"  # for a counter the library would append _total to etcd's name
            self.by_name[name] = Metric(name.removesuffix("_total") if kind == "counter" else name, help_text, kind)
        metric = self.by_name[name]
        if not isinstance(value, tuple):
            metric.add_sample(name, labels, value)
            return
        total, counts = value
        for bound, running in zip((*HISTOGRAM_BOUNDS[name], float("inf")), accumulate(counts), strict=True):
            le = str(floatToGoString(bound))  # type: ignore[no-untyped-call]
            metric.add_sample(f"{name}_bucket", labels | {"le": le}, running)
        metric.add_sample(f"{name}_count", labels, sum(counts))
        metric.add_sample(f"{name}_sum", labels, total)

    def collect(self) -> Iterable[Metric]:
        return self.by_name.values()

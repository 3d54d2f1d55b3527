"""The `/metrics` page: the sum of the metrics that all actors of the node report.

Names are etcd's where the meaning is the same.

Invariants:
* a counter is the sum over all incarnations of an actor, so that a restart never decreases it;
* reports of earlier incarnations are ignored;
* metrics without labels in `actors.gateway.http.metrics_table` are present from the first scrape.
"""

import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Final

from actors.gateway.http.metrics_table import DESCRIPTIONS
from actors.runtime.actor_metrics import ActorMetrics
from protocol.histogram_bounds import HISTOGRAM_BOUNDS
from protocol.messages.actor_lifecycle import MetricsReported

if TYPE_CHECKING:
    from prometheus_client.core import Metric

LABELLED_SERIES_MAX: Final = 10_000
"""The limit of series in one report; a larger report is an error and is ignored."""

Distribution = tuple[float, list[int]]
"""Sum and bucket counts of a histogram; the bounds are in `protocol.histogram_bounds`."""
Sample = tuple[str, dict[str, str], float | Distribution]
"""Name, labels, value."""
_Number = tuple[str, dict[str, str], float]
_C: Final = "counter"
_G: Final = "gauge"
_H: Final = "histogram"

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


class _Series:
    """The metrics of one actor: those of the current incarnation, and the sums of the earlier ones."""

    __slots__ = (
        "buckets",
        "counters",
        "earlier_buckets",
        "earlier_counters",
        "earlier_sums",
        "gauges",
        "incarnation",
        "sums",
    )

    def __init__(self) -> None:
        self.incarnation = -1
        self.counters: Mapping[str, float] = {}
        self.gauges: Mapping[str, float] = {}
        self.sums: Mapping[str, float] = {}
        self.buckets: Mapping[str, tuple[int, ...]] = {}
        self.earlier_counters: dict[str, float] = {}
        self.earlier_sums: dict[str, float] = {}
        self.earlier_buckets: dict[str, list[int]] = {}

    def begin(self, incarnation: int) -> None:
        """Add the counts of the last incarnation to the sums, and begin a new one."""
        self.incarnation = incarnation
        for key, value in self.counters.items():
            self.earlier_counters[key] = self.earlier_counters.get(key, 0) + value
        for key, value in self.sums.items():
            self.earlier_sums[key] = self.earlier_sums.get(key, 0) + value
        for key, counts in self.buckets.items():
            self.earlier_buckets[key] = _added(self.earlier_buckets.get(key), counts)
        self.counters, self.gauges, self.sums, self.buckets = {}, {}, {}, {}


def _added(before: Iterable[int] | None, counts: Iterable[int]) -> list[int]:
    return list(counts) if before is None else [old + new for old, new in zip(before, counts, strict=True)]


class MetricsPage:
    """Collects the reports of the actors, and renders their sums."""

    def __init__(self, own: ActorMetrics, collect_own: Callable[[], Iterable[Sample]] | None = None) -> None:
        """`own` are the metrics of the gateway's core; `collect_own` yields those of its ports at each scrape."""
        self._own = own
        self._collect_own = collect_own
        self._actors: dict[str, _Series] = {}
        self._compacted_at = 0.0

    def report(self, message: MetricsReported) -> None:
        """Store the report of an actor, unless it is too large or came from an earlier incarnation."""
        series = self._actors.setdefault(message.actor, _Series())
        size = len(message.counters) + len(message.gauges) + len(message.histograms)
        if message.incarnation < series.incarnation or size > LABELLED_SERIES_MAX:
            return
        if message.incarnation > series.incarnation:
            series.begin(message.incarnation)
        before, now = (gauges.get(_COMPACTED) for gauges in (series.gauges, message.gauges))
        if before is not None and now != before:
            self._compacted_at = time.time()
        series.counters = message.counters
        series.gauges = message.gauges
        series.sums = {key: total for key, (total, _) in message.histograms.items()}
        series.buckets = {key: counts for key, (_, counts) in message.histograms.items() if _known(key, counts)}

    # --- sums -------------------------------------------------------------------------------------

    def counters(self) -> dict[str, float]:
        """Return the sums of the counters, by key in Prometheus text format."""
        total = dict(self._own.counters)
        for _, series in sorted(self._actors.items()):
            for part in (series.earlier_counters, series.counters):
                for key, value in part.items():
                    total[key] = total.get(key, 0) + value
        return total

    def gauges(self) -> dict[str, float]:
        """Return the newest gauges, as `counters`."""
        latest = self._own.gauges | {"etcd_debugging_mvcc_db_compaction_last": self._compacted_at}
        for _, series in sorted(self._actors.items()):
            latest.update(series.gauges)
        return latest

    def histograms(self) -> dict[str, Distribution]:
        """Return the sums of the histograms, as `counters`."""
        buckets: dict[str, list[int]] = {}
        sums: dict[str, float] = {}
        parts: list[tuple[Mapping[str, Iterable[int]], Mapping[str, float]]] = [(self._own.buckets, self._own.sums)]
        for _, series in sorted(self._actors.items()):
            parts += [(series.earlier_buckets, series.earlier_sums), (series.buckets, series.sums)]
        for counts_by_key, sums_by_key in parts:
            for key, counts in counts_by_key.items():
                buckets[key] = _added(buckets.get(key), counts)
                sums[key] = sums.get(key, 0) + sums_by_key.get(key, 0)
        return {key: (sums[key], counts) for key, counts in buckets.items()}

    # --- the page ---------------------------------------------------------------------------------

    def collect(self, extra: Iterable[Sample] = ()) -> Iterator["Metric"]:
        """Yield every metric family, including the `extra` samples."""
        families: dict[str, tuple[str, list[_Number]]] = {
            name: (described.kind, []) for name, described in DESCRIPTIONS.items() if described.from_start
        }
        for key, value in self.counters().items():
            _add(families, _C, (*parse_key(key), value))
        for key, value in self.gauges().items():
            _add(families, _G, (*parse_key(key), value))
        histograms: dict[str, list[tuple[dict[str, str], Distribution]]] = {}
        for name, labels, measured in (*(self._collect_own() if self._collect_own is not None else ()), *extra):
            if isinstance(measured, tuple):
                histograms.setdefault(name, []).append((labels, measured))
            else:
                _add(families, _G, (name, labels, measured))
        for key, distribution in self.histograms().items():
            name, labels = parse_key(key)
            histograms.setdefault(name, []).append((labels, distribution))
        for name, (kind, samples) in families.items():
            if kind == _H:
                histograms.setdefault(name, [({}, (0.0, [0] * (len(HISTOGRAM_BOUNDS[name]) + 1)))])
            else:
                yield _family(name, kind, samples or [(name, {}, 0.0)])
        for name, parts in histograms.items():
            yield _histogram(name, parts)

    def render(self, processes: Iterable[Sample] = ()) -> bytes:
        """Return the page in Prometheus text format; `processes` are the metrics of the node's processes."""
        from prometheus_client import CollectorRegistry, generate_latest

        registry = CollectorRegistry(auto_describe=False)
        registry.register(_Scrape(self, list(processes)))
        return generate_latest(registry)


class _Scrape:
    """A collector for prometheus-client, for one scrape."""

    def __init__(self, page: MetricsPage, extra: Iterable[Sample]) -> None:
        self._page = page
        self._extra = extra

    def collect(self) -> Iterator["Metric"]:
        """Yield every metric family."""
        return self._page.collect(self._extra)


def _known(key: str, counts: tuple[int, ...]) -> bool:
    """Return whether the histogram is known and the number of buckets matches its bounds."""
    bounds = HISTOGRAM_BOUNDS.get(key.partition("{")[0])
    return bounds is not None and len(counts) == len(bounds) + 1


def _add(families: dict[str, tuple[str, list[_Number]]], kind: str, sample: _Number) -> None:
    """Add a sample to its family; the kind in `DESCRIPTIONS` takes precedence."""
    name = sample[0]
    family = families.get(name)
    if family is None:
        described = DESCRIPTIONS.get(name)
        family = families[name] = (described.kind if described is not None else kind, [])
    family[1].append(sample)


def _help(name: str) -> str:
    described = DESCRIPTIONS.get(name)
    return described.help if described is not None else name.replace("_", " ")


def _family(name: str, kind: str, samples: list[_Number]) -> "Metric":
    from prometheus_client.core import Metric

    if kind == _C and not name.endswith("_total"):
        kind = "unknown"  # for a counter the library would append _total to etcd's name
    metric = Metric(name.removesuffix("_total") if kind == _C else name, _help(name), kind)
    for sample_name, labels, value in samples:
        metric.add_sample(sample_name, labels, value)
    return metric


def _histogram(name: str, parts: list[tuple[dict[str, str], Distribution]]) -> "Metric":
    from prometheus_client.core import Metric
    from prometheus_client.utils import floatToGoString

    metric = Metric(name, _help(name), _H)
    for labels, (total, counts) in parts:
        running = 0
        for bound, count in zip((*HISTOGRAM_BOUNDS[name], float("inf")), counts, strict=True):
            running += count
            le = str(floatToGoString(bound))  # type: ignore[no-untyped-call]
            metric.add_sample(f"{name}_bucket", labels | {"le": le}, running)
        metric.add_sample(f"{name}_count", labels, running)
        metric.add_sample(f"{name}_sum", labels, total)
    return metric

"""A member's metrics, parsed from its page /metrics (Prometheus' text format), and its status."""

import math
import os
import re
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from importlib.util import find_spec
from typing import Final, NamedTuple

from pydantic import ValidationError

from actd._diagnosis import explain
from actd._tls import TlsFiles, http_get
from actd._tls import last_addresses as last_addresses
from actd.errors import CallTimedOut, TooLarge, Unavailable, Unsupported
from protocol.documents.gauges import from_gauges
from protocol.documents.rpc import decode
from protocol.documents.status import METHOD, SERVICE, MemberStatus
from protocol.errors import MalformedMessage

PAGE_BYTES_MAX: Final = 16 * 1024 * 1024
"""Limit for the page. Those of actd and etcd have less than 1 MB."""
_SAMPLE: Final = re.compile(r"^([a-zA-Z_:][\w:]*+)(?:\{(.*)\})? +([-+]?(?:\d+\.?\d*(?:[eE][-+]?\d+)?|Inf)|NaN)", re.M)
_LABEL: Final = re.compile(r'\b(\w++)="((?:[^"\\]|\\.)*+)"')
_ESCAPE: Final = re.compile(r"\\(.)")


class Sample(NamedTuple):
    """One series of a metric."""

    labels: dict[str, str]
    value: float


class Metrics(Mapping[str, tuple[Sample, ...]]):
    """The samples of one member by name. A histogram `x` has the names `x_bucket`, `x_sum` and `x_count`."""

    def __init__(self, samples: Mapping[str, tuple[Sample, ...]]) -> None:
        self._samples = samples

    @classmethod
    def parse(cls, text: str) -> Metrics:
        """Return the metrics of a page. Lines that are not samples are skipped."""
        samples = defaultdict(list)
        for name, labels, value in _SAMPLE.findall(text):
            pairs = {label: _ESCAPE.sub(_unescaped, escaped) for label, escaped in _LABEL.findall(labels)}
            samples[name].append(Sample(pairs, float(value)))
        return cls({name: tuple(series) for name, series in samples.items()})

    def __getitem__(self, name: str) -> tuple[Sample, ...]:
        return self._samples[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._samples)

    def __len__(self) -> int:
        return len(self._samples)

    def __repr__(self) -> str:
        return f"<Metrics with {len(self)} names>"

    def _matching(self, name: str, labels: dict[str, str]) -> list[Sample]:
        return [sample for sample in self.get(name, ()) if labels.items() <= sample.labels.items()]

    def value(self, name: str, /, **labels: str) -> float | None:
        """Return the sum of the samples that have these labels, or None if there is none."""
        found = self._matching(name, labels)
        return sum(sample.value for sample in found) if found else None

    def quantile(self, name: str, fraction: float, /, **labels: str) -> float | None:
        """Estimate a quantile of a histogram since the member's start, as Prometheus does; None if it is empty."""
        counts: dict[float, float] = defaultdict(float)
        for sample in self._matching(f"{name}_bucket", labels):
            counts[float(sample.labels["le"])] += sample.value
        rank = fraction * counts.get(math.inf, 0)
        lower = below = 0.0
        for upper, count in sorted(counts.items()):
            if count >= rank and count > below:
                return lower if upper == math.inf else lower + (upper - lower) * (rank - below) / (count - below)
            lower, below = upper, count
        return None


def _unescaped(found: re.Match[str]) -> str:
    return "\n" if found[1] == "n" else found[1]


def fetch_metrics(url: str, tls: TlsFiles, timeout_s: float) -> Metrics:
    """Return the metrics of the member with the client URL `url`. It blocks for about `timeout_s` at most."""
    try:
        response = tls.exchange(url, http_get(url, "/metrics"), timeout_s, PAGE_BYTES_MAX)
    except (OSError, ValueError) as error:
        kind = CallTimedOut if isinstance(error, TimeoutError) else Unavailable
        raise kind(f"{url}/metrics: {explain(error, tls)}", retryable=True) from None
    if len(response) == PAGE_BYTES_MAX:
        raise TooLarge(f"{url}/metrics is larger than {PAGE_BYTES_MAX} bytes")
    head, _, page = response.partition(b"\r\n\r\n")
    status = head.partition(b"\r\n")[0].partition(b" ")[2][:80].decode(errors="replace")
    if status.startswith("404"):
        raise Unsupported(f"{url} does not serve /metrics")
    if not status.startswith("200") or not page.endswith(b"\n"):
        raise Unavailable(f"{url}/metrics: the response is not a whole page ({status or 'none'})", retryable=True)
    return Metrics.parse(page.decode(errors="replace"))


def status_in(metrics: Metrics) -> MemberStatus:
    """Return the status that a member's gauges show. Raise `ValidationError` if they do not fit."""
    return from_gauges(MemberStatus, [(name, *each) for name, series in metrics.items() for each in series])


def fetch_status(url: str, tls: TlsFiles, timeout_s: float) -> MemberStatus:
    """As `fetch_metrics`. etcd and release 0.3 lack the RPC, so after any failure of it the gauges are read."""
    until = time.monotonic() + timeout_s
    try:
        if find_spec("grpc"):
            os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # a client of ZeroMQ has not set it yet
            from actd._grpc import call_once

            if response := call_once(url, tls, f"/{SERVICE}/{METHOD}", timeout_s):
                return decode(MemberStatus, response)
        return status_in(fetch_metrics(url, tls, max(0.001, until - time.monotonic())))
    except MalformedMessage, ValidationError:
        raise Unsupported(f"{url}: its status is not understood; use the client of its release") from None

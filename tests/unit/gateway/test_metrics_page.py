"""The metrics page: sums over incarnations, metrics that are present from the start, and the text format."""

from collections.abc import Iterator

import pytest
from prometheus_client.parser import text_string_to_metric_families

from actors.gateway.apis.pages.metrics import DESCRIPTIONS, PIECE_LINES, MetricsPage, parse_key
from actors.gateway.apis.pages.node import node_pids, read_processes
from actors.runtime.actor import ActorMetrics, Sample
from protocol.histograms import HISTOGRAM_BOUNDS
from protocol.messages.lifecycle import MetricsReported
from protocol.types import Incarnation

FSYNC = "etcd_disk_wal_fsync_duration_seconds"


def report(page: MetricsPage, actor: str, incarnation: int, metrics: ActorMetrics) -> None:
    page.report(
        MetricsReported(
            actor=actor,
            incarnation=Incarnation(incarnation),
            counters=dict(metrics.counters),
            gauges=dict(metrics.gauges),
            histograms={key: (metrics.sums[key], tuple(counts)) for key, counts in metrics.buckets.items()},
        )
    )


def samples(page: MetricsPage) -> dict[tuple[str, tuple[tuple[str, str], ...]], float]:
    """Return every sample of the page, parsed as by a Prometheus server."""
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(b"".join(page.render()).decode())
        for sample in family.samples
    }


def counted(**counters: float) -> ActorMetrics:
    metrics = ActorMetrics()
    metrics.counters.update(counters)
    return metrics


def test_actor_restart_does_not_decrease_counters() -> None:
    page = MetricsPage(ActorMetrics())
    seen = []
    for incarnation, values in ((1, (5, 9)), (2, (0, 3)), (4, (1,))):
        for value in values:
            report(page, "applier", incarnation, counted(etcd_mvcc_put_total=value))
            seen.append(samples(page)["etcd_mvcc_put_total", ()])

    assert seen == [5, 9, 9, 12, 13]


def test_late_report_of_earlier_incarnation_is_ignored() -> None:
    page = MetricsPage(ActorMetrics())
    report(page, "wal", 2, counted(etcd_mvcc_put_total=4))

    report(page, "wal", 1, counted(etcd_mvcc_put_total=100))

    assert samples(page)["etcd_mvcc_put_total", ()] == 4


def test_counters_of_actors_and_gateway_are_summed() -> None:
    own = counted(actd_peer_faults_total=1)
    page = MetricsPage(own)
    report(page, "raft", 1, counted(actd_peer_faults_total=2))
    report(page, "wal", 1, counted(actd_peer_faults_total=4))

    assert samples(page)["actd_peer_faults_total", ()] == 7


def test_labels_in_keys_become_labels_of_samples() -> None:
    page = MetricsPage(ActorMetrics())
    metrics = ActorMetrics()
    metrics.count('etcd_network_peer_sent_bytes_total{To="1f"}', 10)
    metrics.count('etcd_network_peer_sent_bytes_total{To="2a"}', 20)
    report(page, "raft", 1, metrics)

    shown = samples(page)

    assert shown["etcd_network_peer_sent_bytes_total", (("To", "1f"),)] == 10
    assert shown["etcd_network_peer_sent_bytes_total", (("To", "2a"),)] == 20


@pytest.mark.parametrize(
    ("key", "parsed"),
    [
        ("name", ("name", {})),
        ('name{a="1",b="x y"}', ("name", {"a": "1", "b": "x y"})),
        (r'name{a="say \"hi\""}', ("name", {"a": 'say "hi"'})),
        ("not a name", ("not_a_name", {})),
        ("", ("_", {})),
    ],
)
def test_key_is_parsed_into_name_and_labels(key: str, parsed: tuple[str, dict[str, str]]) -> None:
    assert parse_key(key) == parsed


def test_histograms_are_summed_over_incarnations() -> None:
    page = MetricsPage(ActorMetrics())
    for incarnation in (1, 2):
        metrics = ActorMetrics()
        for seconds in (0.0005, 0.003, 100.0):
            metrics.observe(FSYNC, seconds)
        report(page, "wal", incarnation, metrics)

    shown = samples(page)

    assert shown[f"{FSYNC}_bucket", (("le", "0.001"),)] == 2
    assert shown[f"{FSYNC}_bucket", (("le", "0.004"),)] == 4
    assert shown[f"{FSYNC}_bucket", (("le", "+Inf"),)] == 6
    assert shown[f"{FSYNC}_count", ()] == 6
    assert shown[f"{FSYNC}_sum", ()] == pytest.approx(200.007)


def test_histogram_with_other_bounds_is_ignored() -> None:
    page = MetricsPage(ActorMetrics())
    page.report(
        MetricsReported(
            actor="wal",
            incarnation=Incarnation(1),
            counters={},
            gauges={},
            histograms={FSYNC: (1.0, (1, 2)), "unheard_of": (1.0, (1,))},
        )
    )

    assert samples(page)[f"{FSYNC}_count", ()] == 0


def test_gauge_has_latest_value() -> None:
    page = MetricsPage(ActorMetrics())
    for value in (7.0, 2.0):
        metrics = ActorMetrics()
        metrics.gauge("etcd_server_proposals_committed_total", value)
        report(page, "raft", 1, metrics)

    assert samples(page)["etcd_server_proposals_committed_total", ()] == 2


def test_metrics_without_labels_are_present_before_first_report() -> None:
    """Alerts on them work from the start."""
    names = {name for name, _ in samples(MetricsPage(ActorMetrics()))}

    for name, described in DESCRIPTIONS.items():
        if described.from_start:
            assert (f"{name}_count" if described.kind == "histogram" else name) in names


def test_described_histograms_have_bounds() -> None:
    described = {name for name, description in DESCRIPTIONS.items() if description.kind == "histogram"}

    assert described <= set(HISTOGRAM_BOUNDS)


def test_samples_of_gateway_ports_are_included() -> None:
    def collect() -> Iterator[Sample]:
        yield "grpc_server_started_total", {"grpc_method": "Put"}, 3

    assert samples(MetricsPage(ActorMetrics(), collect))["grpc_server_started_total", (("grpc_method", "Put"),)] == 3


def test_page_comes_in_short_pieces_with_one_head_for_each_metric() -> None:
    def collect() -> Iterator[Sample]:
        for number in range(300):
            yield "grpc_server_started_total", {"grpc_method": str(number)}, 3
            yield FSYNC, {"disk": str(number)}, (0.0, [0] * (len(HISTOGRAM_BOUNDS[FSYNC]) + 1))

    pieces = list(MetricsPage(ActorMetrics(), collect).render())

    assert max(piece.count(b"\n") for piece in pieces) <= 2 * PIECE_LINES
    lines = b"".join(pieces).splitlines()
    assert len(lines) == len(set(lines))
    assert sum(line.startswith((b"grpc_server_started_total", f"{FSYNC}_sum".encode())) for line in lines) == 600


def test_process_metrics_of_this_process_are_read() -> None:
    metrics = {name: value for name, _, value in read_processes(node_pids())}

    assert metrics["process_resident_memory_bytes"] > 1_000_000
    assert metrics["process_cpu_seconds_total"] > 0
    assert 3 <= metrics["process_open_fds"] <= metrics["process_max_fds"]
    assert metrics["process_start_time_seconds"] > 1_600_000_000


def test_process_that_has_ended_is_not_counted() -> None:
    """An actor can end while the page is created."""
    metrics = {name: value for name, _, value in read_processes([2**22 + 1])}

    assert metrics["process_resident_memory_bytes"] == 0

"""Metrics as rates and quantiles, and what the health page says about them."""

from typing import Any

import pytest

from dashboard.health.findings import findings, full_in
from dashboard.health.metrics_scraping import parse
from dashboard.health.rates import WANTED, make_point, quantile

BEFORE = """# HELP etcd_mvcc_put_total Puts
etcd_mvcc_put_total 100.0
grpc_server_handling_seconds_bucket{grpc_method="Put",le="0.005"} 90.0
grpc_server_handling_seconds_bucket{grpc_method="Put",le="+Inf"} 100.0
"""
NOW = """etcd_mvcc_put_total 150.0
etcd_mvcc_db_total_size_in_bytes 1e+06
etcd_server_has_leader 1.0
unknown_metric 3
grpc_server_handling_seconds_bucket{grpc_method="Put",le="0.005"} 140.0
grpc_server_handling_seconds_bucket{grpc_method="Put",le="+Inf"} 150.0
grpc_server_handled_total{grpc_method="Put",grpc_code="Unavailable"} 5.0
etcd_debugging_server_alarms{server_id="a",alarm_type="NOSPACE"} 1.0
"""


def healthy(**changes: Any) -> dict[str, Any]:
    """Return a member without problems, except for `changes`."""
    return (
        make_point({}, parse("etcd_server_has_leader 1.0\netcd_server_quota_backend_bytes 1000", WANTED), 10) | changes
    )


def titles(*members: dict[str, Any] | None) -> list[str]:
    point = {"time": 0.0, "members": {f"n{number}": member for number, member in enumerate(members, 1)}}
    return [finding.title for finding in findings([point])]


def test_point_has_rates_and_latencies_since_the_last_reading() -> None:
    """Earlier observations do not count."""
    point = make_point(parse(BEFORE, WANTED), parse(NOW, WANTED), 10)
    assert point["puts"] == 5
    assert point["size"] == 1_000_000
    assert point["methods"] == {"Put": {"rate": 5.0, "p50": 0.0025, "p99": 0.00495, "failures": 0.5}}
    assert point["alarms"] == [{"server_id": "a", "alarm_type": "NOSPACE"}]


def test_restarted_member_has_no_negative_rates() -> None:
    """Its counters begin at zero again."""
    assert make_point(parse(NOW, WANTED), parse(BEFORE, WANTED), 10)["puts"] == 0


@pytest.mark.parametrize(
    ("buckets", "share", "expected"),
    [
        ({}, 0.5, None),
        ({1.0: 0.0, float("inf"): 0.0}, 0.5, None),
        ({1.0: 4.0, 2.0: 8.0, float("inf"): 8.0}, 0.75, 1.5),
        ({1.0: 0.0, float("inf"): 8.0}, 0.5, 1.0),
    ],
)
def test_quantile_is_estimated_within_its_bucket(
    buckets: dict[float, float], share: float, expected: float | None
) -> None:
    """Observations above the last bound count as this bound."""
    assert quantile(buckets, share) == expected


def test_healthy_cluster_has_no_findings() -> None:
    """There is also nothing to report before the first point."""
    assert titles(healthy(), healthy(), healthy()) == []
    assert findings([]) == []


def test_findings_name_what_is_wrong() -> None:
    assert titles(healthy(), None, healthy()) == ["n2 does not answer"]
    assert titles(healthy(), None, None) == ["No majority"]
    assert titles(healthy(has_leader=0)) == ["No leader"]
    assert titles(healthy(alarms=[{"alarm_type": "CORRUPT"}])) == ["Corrupt data: writes are refused"]
    assert titles(healthy(fsync_p99=0.2), healthy(alarms=[{"alarm_type": "NOSPACE"}])) == [
        "No space: writes are refused",
        "Slow disk at n1",
    ]
    assert titles(healthy(fsync_p99=0.2), healthy(fsync_p99=0.1), None, healthy(fsync_p99=0.1), healthy())[1:] == [
        "Slow disk at n1, n2 and n4"
    ]
    assert titles(healthy(size=900)) == ["n1 has used 90% of its quota"]
    assert titles(healthy(open_files=95, max_files=100)) == ["n1 has almost as many open files as allowed"]


def test_forecast_extends_the_growth_until_the_quota() -> None:
    """A store that does not grow has no forecast."""
    growing = [{"time": 10.0 * at, "members": {"n1": healthy(size=10 * at)}} for at in range(80)]
    assert full_in(growing, "n1") == pytest.approx(1000 - 790)
    assert [finding.title for finding in findings(growing)] == ["n1 will be full in 4 minutes"]
    steady = [point | {"members": {"n1": healthy(size=20)}} for point in growing]
    assert full_in(steady, "n1") is None
    assert full_in(growing[:3], "n1") is None

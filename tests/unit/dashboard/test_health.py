"""Metrics as rates and quantiles."""

import pytest

from actd import Metrics
from dashboard.health.rates import make_point, quantile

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
grpc_server_handled_total{grpc_method="Put",grpc_code="OK"} 45.0
"""


def test_point_has_rates_and_latencies_since_the_last_reading() -> None:
    """Earlier observations do not count."""
    point = make_point(Metrics.parse(BEFORE), Metrics.parse(NOW), 10)
    assert point["puts"] == 5
    assert point["size"] == 1_000_000
    assert point["methods"] == {"Put": {"rate": 5.0, "p50": 0.0025, "p99": 0.00495, "failures": 0.5}}


def test_restarted_member_has_no_negative_rates() -> None:
    """Its counters begin at zero again."""
    assert make_point(Metrics.parse(NOW), Metrics.parse(BEFORE), 10)["puts"] == 0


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

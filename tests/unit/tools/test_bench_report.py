"""Benchmark results are medians of complete responses. An incomplete load is an error."""

import json
from pathlib import Path

import psutil
import pytest
import typer
from clusters import wait_until

from tools.bench.clients.grpc_load import BenchFailed
from tools.bench.compare_servers import selected
from tools.bench.costs.__main__ import deviations
from tools.bench.kwok import latencies, parse_metrics
from tools.bench.load_runners import busy_processes, h2load_rate
from tools.bench.load_table import CASES, INFLIGHT, Case
from tools.bench.report import Report

PUT, RANGE = Case("put", 16, 4), Case("range", 16, 4)
H2LOAD = """
finished in 2.00s, 2000.50 req/s, 1.23MB/s
requests: 4 total, 4 started, 4 done, {succeeded} succeeded, 0 failed, 0 errored, 0 timeout
status codes: 4 2xx, 0 3xx, 0 4xx, 0 5xx
traffic: 1.04KB (1069) total, 96B (96) headers (space savings 95.00%), {data}B ({data}) data
"""


def table_in(file: Path) -> dict[str, list[str]]:
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in file.read_text().splitlines()[2:]]
    return {first: cells for first, *cells in rows}


def test_complete_responses_give_rate() -> None:
    assert h2load_rate(RANGE, H2LOAD.format(succeeded=4, data=40), 10, 0) == 2000.5
    assert h2load_rate(PUT, H2LOAD.format(succeeded=4, data=77), 5, 4) == 2000.5


@pytest.mark.parametrize(
    ("case", "text", "expected"),
    [
        (RANGE, H2LOAD.format(succeeded=3, data=40), "3 succeeded"),
        (RANGE, H2LOAD.format(succeeded=4, data=30), "30 bytes came for 4 answers of 10"),
        (PUT, H2LOAD.format(succeeded=4, data=40), "4 puts moved the revision by 3"),
        (RANGE, "h2load: connection refused", "connection refused"),
    ],
)
def test_incomplete_response_fails_benchmark(case: Case, text: str, expected: str) -> None:
    """A gRPC error has HTTP status 200, so h2load counts it as a success."""
    with pytest.raises(BenchFailed, match=expected):
        h2load_rate(case, text, 10, 3)


def test_ratio_is_median_of_rounds_and_above_one_where_actd_is_better(tmp_path: Path) -> None:
    """A round in which one server is slow does not change it. The files are complete after each round."""
    report = Report("Title", tmp_path / "deep" / "bench.json")
    for etcd, actd in ((100, 300), (1, 200), (110, 9)):
        report.add(3, "etcd", {"put, per s": etcd, "list, ms": actd})
        report.add(3, "actd", {"put, per s": actd, "list, ms": etcd})
    report.add(1, "actd", {"list, ms": 1234.5})
    table = table_in(tmp_path / "deep" / "bench.md")
    assert table[""] == ["3 members: etcd", "actd", "ratio", "1 member: etcd", "actd", "ratio"]
    assert table["put, per s"] == ["100", "200", "3.00", "-", "-", "-"]
    assert table["list, ms"] == ["200", "100", "3.00", "-", "1,234", "-"]
    rounds = json.loads((tmp_path / "deep" / "bench.json").read_text())["rounds"]
    assert rounds["put, per s"]["3"]["actd"] == [300, 200, 9]


def test_busy_processes_run_during_block() -> None:
    with busy_processes(2):
        running = psutil.Process().children()
        assert len(running) == 2
        wait_until(lambda: all(process.cpu_times().user > 0.1 for process in running), 60, "both use CPU time")
    assert not any(process.is_running() for process in running)


def test_loads_are_selected_by_their_first_words() -> None:
    names = ["put 1", "put 1000", "pods list", "pods update"]
    assert selected("pods, put 1", names) == ["put 1", "pods list", "pods update"]
    assert selected("", names) == names
    with pytest.raises(typer.BadParameter, match="there is no load 'put 10'"):
        selected("put 10", names)


@pytest.mark.parametrize("scale", [1, 0.123, 0.001])
def test_requests_divide_evenly_among_connections(scale: float) -> None:
    """Otherwise the number of requests would differ from the number of responses."""
    for case in (each.scaled(scale) for each in CASES):
        connections, streams = (1, case.inflight) if case.in_go else INFLIGHT[case.inflight]
        assert connections * streams == case.inflight
        assert case.requests > 0
        assert case.requests % case.inflight == 0


def test_objective_of_kubernetes_is_the_worst_p99_of_frequent_calls_for_one_object() -> None:
    series = {  # calls within 0.1 s, within 1 s, and all
        ("PUT", "resource"): (900, 1000, 1000),
        ("GET", "resource"): (8990, 8990, 8990),
        ("DELETE", "resource"): (0, 0, 10),
        ("LIST", "cluster"): (0, 0, 1000),
    }
    lines = [
        "apiserver_request_sli_duration_seconds_bucket"
        f'{{resource="pods",scope="{scope}",subresource="",verb="{verb}",le="{upper}"}} {count}'
        for (verb, scope), counts in series.items()
        for upper, count in zip(("0.1", "1", "+Inf"), counts, strict=True)
    ]
    lines += [f'apiserver_request_total{{code="{code}"}} 7' for code in (200, 409, 500, 504)]
    lines += [
        'etcd_request_duration_seconds_sum{type="pods"} 2',
        'etcd_request_duration_seconds_count{type="pods"} 1e3',
    ]
    figures = latencies(parse_metrics("\n".join(lines)))
    assert list(figures.values()) == pytest.approx([10_000, 190, 910, 14, 2, 0])


def test_cost_fails_if_it_rises_by_over_a_twentieth_or_is_not_recorded() -> None:
    recorded = {"put": {"calls": 1000, "turns": 6}}
    assert not deviations(recorded, {"put": {"calls": 1050, "turns": 6}})
    assert deviations(recorded, {"put": {"turns": 3}})
    assert deviations(recorded, {"put": {"calls": 1051, "turns": 7}, "get": {"calls": 9}}) == [
        "put: 1,051 calls instead of 1,000",
        "put: 7 turns instead of 6",
        "get: 9 calls instead of 0",
    ]

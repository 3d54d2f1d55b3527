"""Benchmark results are medians of complete responses. An incomplete load is an error."""

import json
from pathlib import Path

import psutil
import pytest
import typer
from clusters import wait_until

from tools.bench.clients.grpc_load import BenchFailed
from tools.bench.compare_servers import shortened, wanted_cases
from tools.bench.load_runners import Measurement, busy_processes, h2load_measurement
from tools.bench.load_table import CASES, INFLIGHT, Case
from tools.bench.report import COLUMNS, Report, Usage, markdown, million_table, row_of, table_of, write

PUT, RANGE = Case("put", 16, 4), Case("range", 16, 4)
H2LOAD = """
finished in 2.00s, 2000.50 req/s, 1.23MB/s
requests: 4 total, 4 started, 4 done, {succeeded} succeeded, {failed} failed, 0 errored, 0 timeout
status codes: 4 2xx, 0 3xx, 0 4xx, 0 5xx
traffic: 1.04KB (1069) total, 96B (96) headers (space savings 95.00%), {data}B ({data}) data
"""
LOG = "".join(f"100\t200\t{latency}\n" for latency in (4000, 1000, 3000, 2000))


def report(**rates_by_target: list[float]) -> Report:
    """Return a report with these rates of `PUT`, one per round."""
    made = Report(rounds=3, etcd="etcd Version: 1", cores=2, fdatasync_us=[100.0, 300.0, 200.0])
    for target, rates in rates_by_target.items():
        for rate in rates:
            made.add(target.replace("_", " "), PUT, Measurement(rate, 1000 / rate, 2000 / rate, 5.0))
    return made


def test_complete_responses_give_measurement() -> None:
    figure = h2load_measurement(RANGE, H2LOAD.format(succeeded=4, failed=0, data=40), LOG, 10)
    assert figure == Measurement(2000.5, 3.0, 4.0)


@pytest.mark.parametrize(
    ("text", "log", "expected"),
    [
        (H2LOAD.format(succeeded=3, failed=1, data=40), LOG, "3 succeeded"),
        (H2LOAD.format(succeeded=4, failed=0, data=30), LOG, "30 bytes came for 4 answers of 10"),
        (H2LOAD.format(succeeded=4, failed=0, data=40), LOG.replace("200\t4", "503\t4"), "some that failed"),
        (H2LOAD.format(succeeded=4, failed=0, data=40), LOG[:12], "logged 1 answers"),
        ("h2load: connection refused", "", "connection refused"),
    ],
)
def test_incomplete_response_fails_benchmark(text: str, log: str, expected: str) -> None:
    """Examples are a failed request, a gRPC error with HTTP status 200, and a missing line."""
    with pytest.raises(BenchFailed, match=expected):
        h2load_measurement(RANGE, text, log, 10)


def test_ratio_is_median_of_ratios_of_rounds() -> None:
    """A round in which one server is slow does not change it."""
    cells = dict(zip(COLUMNS, row_of(PUT, report(etcd=[100, 1, 110], actd=[300, 200, 9])), strict=True))
    assert (cells["etcd/s"], cells["actd/s"], cells["ratio"]) == ("100", "200", "3.00")
    assert cells["actd p50/p99 ms"] == "5.00 / 10.00"


def test_busy_processes_run_during_block() -> None:
    with busy_processes(2):
        running = psutil.Process().children()
        assert len(running) == 2
        wait_until(lambda: all(process.cpu_times().user > 0.1 for process in running), 60, "both use CPU time")
    assert not any(process.is_running() for process in running)


def test_missing_measurement_is_a_dash() -> None:
    cells = dict(zip(COLUMNS, row_of(PUT, report(actd=[300], actd_zmq=[400])), strict=True))
    assert [cells[name] for name in ("etcd/s", "ratio", "zmq ratio", "actd/s", "actd zmq/s")] == [
        *("-", "-", "-", "300", "400")
    ]


def test_title_contains_conditions_of_measurement() -> None:
    """These are rounds, etcd's version, number of CPUs and the disk's sync time."""
    alone = Report(rounds=0, etcd="etcd Version: 1", cores=2)
    assert alone.title == "etcd Version: 1, 2 cores, direct sockets"
    assert report().title == (
        "median of 3 interleaved rounds, etcd Version: 1, 2 cores, direct sockets, fdatasync p50 200 µs"
    )


def test_report_is_written_as_json_markdown_and_plot(tmp_path: Path) -> None:
    made = report(etcd=[100, 120, 110], actd=[300, 200, 250])
    made.usage["actd"] = Usage(3.0, 4 << 20)
    made.million = {"etcd": {"load, puts/s": 1.0}, "actd": {"load, puts/s": 2.5}}
    written = write([PUT], 1000, made, tmp_path / "deep" / "bench.json")
    assert [path.name for path in written] == ["bench.json", "bench.md", "bench.png"]
    found = json.loads(written[0].read_text())
    assert [one["per_s"] for one in found["measurements"]["actd"]["put 16"]] == [300, 200, 250]
    assert "| put 16 | 110 | 250 | 2.27 |" in written[1].read_text()
    assert "| 1,000 keys of 256 bytes | etcd | actd | ratio |" in written[1].read_text()
    assert "| load, puts/s | 1.00 | 2.50 | 2.50 |" in written[1].read_text()
    assert million_table(1000, made).row_count == 1
    assert "actd: 3.0 CPU s, 4 MiB PSS at most" in written[1].read_text()
    assert written[2].read_bytes().startswith(b"\x89PNG")
    assert table_of([PUT], made).row_count == 1
    assert markdown([], 1000, report()).count("|") == 0


def test_cases_are_selected_by_name_or_load() -> None:
    assert [case.name for case in wanted_cases("put 64, range", quick=False)] == [
        *("put 64", "range 1", "range 16", "range 64", "range 1000")
    ]
    assert wanted_cases("", quick=False) == list(CASES)
    with pytest.raises(typer.BadParameter, match="there is no case 'put 65'"):
        wanted_cases("put 65", quick=False)


@pytest.mark.parametrize("case", [*CASES, *map(shortened, CASES)], ids=lambda case: f"{case.name} of {case.requests}")
def test_requests_divide_evenly_among_connections(case: Case) -> None:
    """Otherwise the number of requests would differ from the number of responses."""
    connections, streams = (1, case.inflight) if case.in_go else INFLIGHT[case.inflight]
    assert connections * streams == case.inflight
    assert case.requests > 0
    assert case.requests % case.inflight == 0

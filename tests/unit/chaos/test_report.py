"""The report of a run contains a history that the checker reads, and the faults, logs, verdict and plot."""

import json
from pathlib import Path

import pytest
from histories import MadeUpHistory, listing, pair, put_answer

from testing.chaos.clients.requests import get, put
from testing.chaos.scenarios import SCENARIOS, Settings
from testing.chaos.verdict.report import FAULTS, FEED, HISTORY, LOGS, MEASUREMENTS, PLOT, VERDICT, write
from testing.chaos.verdict.verdict import Event, RunVerdict, check_unrecorded
from testing.checker.history_file import Outcome, read_history
from testing.checker.revision_feed import read_feed


def verdict() -> RunVerdict:
    """Return a run with a call of each outcome and one fault."""
    made = MadeUpHistory("register")
    made.call(put("a", "1"), put_answer(2))
    made.call(get("a"), listing(2, pair("a", "1", 2)))
    made.call(put("a", "2"), None, "unknown").error = "DEADLINE_EXCEEDED: Stream removed"
    made.call(get("a"), None, "failed").error = "OUT_OF_RANGE: etcdserver: mvcc: required revision has been compacted"
    events = [Event(10, "kill -9 n1", "begin", "kill-node"), Event(50, "kill-node", "end", "kill-node")]
    return RunVerdict(Settings(SCENARIOS["kill-nodes"], 7, 12.0), made.history, events, logs={"log-n1-1.txt": "hello"})


@pytest.mark.slow
def test_checker_reads_the_written_history(tmp_path: Path) -> None:
    """Every call has its transport, times and outcome; an error of etcd has its name."""
    write(verdict(), tmp_path)
    with (tmp_path / HISTORY).open() as file:
        operations = read_history(file).operations
    assert [operation.outcome for operation in operations] == [
        *(Outcome.OK, Outcome.OK, Outcome.UNKNOWN, Outcome.FAILED)
    ]
    assert operations[0].client == "c0/grpc"
    assert operations[1].answer["kvs"][0]["value"] == "1"
    assert (operations[2].returned, operations[3].error) == (None, "COMPACTED")


def test_report_has_faults_verdict_logs_and_plot(tmp_path: Path) -> None:
    write(verdict(), tmp_path / "deep")
    faults = [json.loads(line) for line in (tmp_path / "deep" / FAULTS).read_text().splitlines()]
    assert [(fault["kind"], fault["fault"]) for fault in faults] == [("begin", "kill-node"), ("end", "kill-node")]
    summary = json.loads((tmp_path / "deep" / VERDICT).read_text())
    assert (summary["verdict"], summary["calls"], summary["seed"]) == ("passed", 4, 7)
    assert (tmp_path / "deep" / LOGS / "log-n1-1.txt").read_text() == "hello"
    assert (tmp_path / "deep" / PLOT).read_bytes().startswith(b"\x89PNG")


@pytest.mark.slow
def test_feed_is_written_only_if_it_is_complete(tmp_path: Path) -> None:
    whole = verdict()
    whole.feed, whole.feed_status = {2: {"a": "1"}, 3: {"a": None}}, "2 revisions without a gap"
    write(whole, tmp_path / "whole")
    assert read_feed((tmp_path / "whole" / FEED).read_text().splitlines()) == whole.feed
    broken = verdict()
    broken.feed_status = "not used: a compaction to 9 overtook the watcher at 3"
    write(broken, tmp_path / "broken")
    assert not (tmp_path / "broken" / FEED).exists()
    assert json.loads((tmp_path / "broken" / VERDICT).read_text())["feed"] == broken.feed_status


def test_one_fault_makes_the_verdict_failed(tmp_path: Path) -> None:
    broken = verdict()
    broken.safety.append("two writes at revision 2")
    write(broken, tmp_path)
    summary = json.loads((tmp_path / VERDICT).read_text())
    assert (summary["verdict"], summary["safety"]) == ("FAILED", ["two writes at revision 2"])


def test_series_that_grows_fails_a_run_without_a_history_and_is_plotted(tmp_path: Path) -> None:
    soak = verdict()
    soak.settings = Settings(SCENARIOS["soak"], 7, 3600.0)
    soak.answers["put", "OK"] = 1000
    times = range(0, 3600, 100)
    soak.measurements = {"memory, MiB": {"raft": [(at, 60) for at in times], "wal": [(at, at / 60) for at in times]}}
    check_unrecorded(soak)
    write(soak, tmp_path)
    summary = json.loads((tmp_path / VERDICT).read_text())
    assert [line.partition(":")[0] for line in summary["safety"]] == ["memory, MiB of wal GROWS"]
    assert (summary["calls"], summary["liveness"]) == (1000, [])
    assert summary["trends"]["memory, MiB of raft"].startswith("flat")
    assert {file.name for file in tmp_path.iterdir()} == {FAULTS, VERDICT, LOGS, MEASUREMENTS, PLOT}

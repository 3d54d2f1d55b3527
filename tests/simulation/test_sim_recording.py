"""The recording of a run, which the dashboard replays."""

import io
import json
from typing import Any

from seeds import seeds

from testing.simulator.runs.dashboard_recording import Recording
from testing.simulator.runs.options import Options
from testing.simulator.runs.phases import run_seed

OPTIONS = Options(nodes=3, ticks=40, clients=2, faults=frozenset({"power_cut", "loss"}))


def test_recording_shows_the_run_and_does_not_change_it() -> None:
    """The states add up to those at the end; each elected leader has asked for the votes that it got."""
    file = io.StringIO()
    recording = Recording(file)
    (seed,) = seeds(1)
    recording.begin(seed, "command")
    report = run_seed(seed, OPTIONS, show=recording)
    recording.end(report)
    assert report.failure is None
    assert report.digest == run_seed(seed, OPTIONS).digest
    first, *records, last = [json.loads(line) for line in file.getvalue().splitlines()]
    assert (first["seed"], last["type"], last["failure"]) == (seed, "end", None)
    times = [record["at"] for record in records]
    assert times == sorted(times)
    states: dict[str, dict[str, Any]] = {}
    asked: set[tuple[str, str, int]] = set()
    elected = 0
    for record in records:
        if record["type"] == "state":
            states.setdefault(record["member"], {}).update(record)
        elif record["type"] == "message" and record["kind"] == "RequestVote" and record["arrives"]:
            asked.add((record["member"], record["to"], record["term"]))
        elif record["type"] == "event" and record["event"] == "leader_elected":
            leader, term = record["member"], record["fields"]["term"]
            others = set(record["fields"]["votes"].split()) - {leader}
            assert {(leader, voter, term) for voter in others} <= asked
            elected += 1
    assert elected
    assert {state["committed"] for state in states.values()} == {report.entries}
    assert sorted(state["role"] for state in states.values()) == ["follower", "follower", "leader"]

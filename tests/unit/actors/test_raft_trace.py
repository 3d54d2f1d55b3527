"""What raft reports to clients that watch it."""

import itertools
import json
from typing import Any

import pytest
from test_raft import N2, RaftDriver

from actors.raft.trace import BUSY_ENTRIES_MIN, BUSY_INTERVAL_MS, EVENTS_KEPT_MAX, REPORT_INTERVAL_MS
from protocol.messages import gateway_raft, lifecycle, peer
from protocol.types import Incarnation, Index, Millis, Term


def records(raft: RaftDriver) -> list[dict[str, Any]]:
    reports = [json.loads(message.report) for message in raft.sent(gateway_raft.RaftTraced)]
    raft.forget()
    assert all(report["member"] == "1" and report["name"] == "n1" for report in reports)
    return [record for report in reports for record in report["records"]]


@pytest.fixture
def raft() -> RaftDriver:
    driver = RaftDriver()
    driver.open()
    return driver


def test_nothing_is_reported_while_nobody_watches(raft: RaftDriver) -> None:
    """Reports begin with a request, and end with the gateway that made it."""
    raft.lead()
    assert records(raft) == []
    raft.turn(gateway_raft.TraceRaft(enabled=True))
    assert records(raft)
    raft.turn(lifecycle.ActorStarted(actor="gateway", incarnation=Incarnation(9)))
    raft.wait()
    assert records(raft) == []


def test_first_report_has_earlier_elections(raft: RaftDriver) -> None:
    """They show when, in which term and by which votes this member was elected."""
    raft.lead()
    raft.turn(gateway_raft.TraceRaft(enabled=True))
    *events, state = records(raft)
    elected = next(event for event in events if event.get("event") == "leader_elected")
    assert elected["fields"] == {"term": 1, "votes": "1 2"}
    assert (state["type"], state["role"], state["leader"]) == ("state", "leader", "1")
    assert state["matched"].keys() == {"2", "3"}
    assert [member["name"] for member in state["members"]] == ["n1", "n2", "n3"]


def test_election_is_reported_immediately_with_its_reason(raft: RaftDriver) -> None:
    """The follower reports how long its leader was silent, and each request for a vote."""
    raft.follow()
    raft.turn(gateway_raft.TraceRaft(enabled=True))
    records(raft)
    heard_at = raft.now
    raft.wait()
    found = records(raft)
    lost = next(record for record in found if record.get("event") == "leader_lost")
    assert lost["fields"] == {"term": 1, "leader": "2", "silent_ms": raft.now - heard_at}
    asked = [record for record in found if record["type"] == "message"]
    assert [(record["kind"], record["to"], record["pre_vote"]) for record in asked] == [
        ("RequestVote", "2", True),
        ("RequestVote", "3", True),
    ]
    assert found[-1]["role"] == "pre_candidate"


def test_reports_have_samples_of_frequent_messages(raft: RaftDriver) -> None:
    """While there is a leader, the number of reports does not depend on the load."""
    raft.follow()
    raft.turn(gateway_raft.TraceRaft(enabled=True))
    records(raft)
    for round_number in range(5):
        raft.turn(peer.Heartbeat(term=Term(1), commit=Index(0), round=round_number), sender=N2)
    assert records(raft) == []
    raft.now = Millis(raft.now + REPORT_INTERVAL_MS)
    raft.turn()
    assert records(raft) == [], "a turn with messages shows more"
    raft.turn(peer.Heartbeat(term=Term(1), commit=Index(0), round=5), sender=N2)
    message, state = records(raft)
    assert (message["kind"], message["round"], message["to"]) == ("HeartbeatReply", 5, f"{N2:x}")
    assert state["type"] == "state"


def test_busy_member_reports_less_often(raft: RaftDriver) -> None:
    """It returns to the short interval when few entries are added."""
    raft.lead()
    raft.turn(gateway_raft.TraceRaft(enabled=True))
    records(raft)
    numbers = itertools.count(1)

    def is_reported(after_ms: int, entries: int) -> bool:
        raft.now = Millis(raft.now + after_ms)
        raft.turn(*(gateway_raft.ProposeBatch(batch_number=next(numbers), data=b"x") for _ in range(entries)))
        return bool(records(raft))

    # A turn without messages is reported one interval later.
    late_ms = 2 * REPORT_INTERVAL_MS
    assert is_reported(late_ms, BUSY_ENTRIES_MIN)
    assert not is_reported(late_ms, 1)
    assert is_reported(BUSY_INTERVAL_MS - REPORT_INTERVAL_MS, 1)
    assert is_reported(late_ms, 1)


def test_number_of_kept_events_is_limited(raft: RaftDriver) -> None:
    """A member that never wins an election keeps only its last events."""
    for _ in range(EVENTS_KEPT_MAX + 10):
        raft.wait()
    raft.turn(gateway_raft.TraceRaft(enabled=True))
    found = [record for record in records(raft) if record["type"] == "event"]
    assert len(found) == EVENTS_KEPT_MAX

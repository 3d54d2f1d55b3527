"""Watch clients in simulated clusters, and the rules that check their responses."""

from functools import partial
from typing import Any

import pytest
from plants_watch import tighten
from seeds import run_until

from protocol.protobuf.mvcc_pb2 import Event, KeyValue
from protocol.protobuf.rpc_pb2 import ResponseHeader, WatchCreateRequest, WatchResponse
from testing.checker.watches import Changes, WatchRecord, watch_faults
from testing.simulator.runs.options import Options
from testing.simulator.runs.watches import events_of, run_watch_seed

SHORT = Options(nodes=3, ticks=60)


def test_watch_seeds_with_small_limits_break_no_rule(monkeypatch: pytest.MonkeyPatch) -> None:
    """With small limits nearly all events are read from the log."""
    tighten(monkeypatch)
    run_until(partial(run_watch_seed, options=SHORT), runs_min=2, watch_events_checked=40)


# --- the rules ---------------------------------------------------------------------------------------


def pair(key: bytes, value: bytes, create: int, mod: int, version: int) -> KeyValue:
    return KeyValue(key=key, value=value, create_revision=create, mod_revision=mod, version=version)


A2, A3, B3 = pair(b"a", b"1", 2, 2, 1), pair(b"a", b"2", 2, 3, 2), pair(b"b", b"1", 3, 3, 1)
PAST = {1: {}, 2: {b"a": A2}, 3: {b"a": A3, b"b": B3}, 4: {b"b": B3}}
PUT_A2 = Event(kv=A2)
PUT_A3, PUT_B3 = Event(kv=A3, prev_kv=A2), Event(kv=B3)
DELETE_A4 = Event(type=Event.DELETE, kv=KeyValue(key=b"a", mod_revision=4), prev_kv=A3)
ALL = WatchCreateRequest(key=b"\0", range_end=b"\0", start_revision=2, prev_kv=True)


def response_with(*events: Event, revision: int = 4, **fields: Any) -> WatchResponse:
    return WatchResponse(header=ResponseHeader(revision=revision), events=events, **fields)


CREATED = response_with(revision=1, created=True)
GOOD = [
    CREATED,
    response_with(PUT_A2, revision=2),
    response_with(PUT_A3, PUT_B3, revision=3),
    response_with(DELETE_A4),
    response_with(),
]


def broken(*responses: WatchResponse, is_complete: bool = True, compacted: int = -1) -> list[str]:
    """Return the rules that responses break, given the states in `PAST`."""
    changes = Changes(events_of(PAST), lambda _response: compacted)
    return [rule for rule, _ in watch_faults(WatchRecord("w", ALL, list(responses), is_complete), changes)]


def test_complete_interrupted_and_cancelled_watches_pass() -> None:
    assert not broken(*GOOD)
    assert not broken(*GOOD[:2], is_complete=False)
    assert not broken(*GOOD[:2], response_with(PUT_A3, fragment=True), is_complete=False)
    assert not broken(*GOOD[:2], response_with(PUT_A3, fragment=True), response_with(PUT_B3), *GOOD[3:])
    assert not broken(*GOOD[:2], response_with(canceled=True, compact_revision=4), is_complete=False, compacted=4)


def test_progress_beyond_a_missing_event_is_detected() -> None:
    assert broken(*GOOD[:2], response_with(revision=3), is_complete=False) == ["watch bookmarkable"]


@pytest.mark.parametrize(
    ("rule", "responses"),
    [
        ("created first", [GOOD[1], CREATED]),
        ("watch ordered", [CREATED, response_with(PUT_A3, PUT_B3), response_with(PUT_A2)]),
        ("watch unique", [CREATED, response_with(PUT_A2), response_with(PUT_A2)]),
        ("watch atomic", [CREATED, response_with(PUT_A2), response_with(PUT_A3), response_with(PUT_B3)]),
        ("watch reliable", [CREATED, response_with(PUT_A2), response_with(DELETE_A4)]),
        ("watch reliable", GOOD[:3]),
        ("watch bookmarkable", [CREATED, response_with(PUT_A2), response_with(revision=3), *GOOD[2:]]),
        ("watch events match the store", [CREATED, response_with(Event(kv=pair(b"a", b"9", 2, 2, 1))), *GOOD[2:]]),
        ("watch events match the store", [*GOOD, response_with(Event(kv=pair(b"c", b"1", 5, 5, 1)))]),
        ("watch prev_kv", [CREATED, GOOD[1], response_with(Event(kv=A3), PUT_B3), response_with(DELETE_A4)]),
        ("watch cancelled", [*GOOD, response_with(canceled=True, compact_revision=3, revision=0)]),
    ],
)
def test_wrong_watch_responses_are_detected(rule: str, responses: list[WatchResponse]) -> None:
    assert broken(*responses, compacted=3 if rule == "watch cancelled" else -1)[0] == rule

"""Clients of the v2 and the v3 API on the same keys of simulated clusters, and the rules that check them."""

from functools import partial

import pytest
from plants_v2 import tighten
from seeds import run_until

from protocol.v2 import V2Action
from storage.v2.apply import V2Response
from storage.v2.json import Event, event_json
from storage.v2.nodes import Node
from testing.simulator.checks.v2_replay import V2Replay, V2WaitRecord, check_waits
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.runs.options import Options
from testing.simulator.runs.v2 import run_v2_seed

SHORT = Options(nodes=3, ticks=60)


def test_v2_seeds_with_small_slices_break_no_rule(monkeypatch: pytest.MonkeyPatch) -> None:
    tighten(monkeypatch)
    run_until(partial(run_v2_seed, options=SHORT), runs_min=2, v2_events_received=10)


def put_event(index: int) -> Event:
    return Event(V2Action.SET, Node(b"/a", b"%d" % index, False, index, index), None, 0)


def wait(first_index: int, got: int = 0, **fields: bool) -> V2WaitRecord:
    """Return a wait for `/a` that got the event of an index; 0: none."""
    response = V2Response(200, got, 1, 1, event_json(put_event(got))) if got else None
    return V2WaitRecord("w", b"/a", False, first_index, response, **fields)


REPLAY = V2Replay()
REPLAY.events = [(index, put_event(index)) for index in (2000, 2001, 3000)]


def test_correct_waits_pass() -> None:
    """Each wait got the next event. An interrupted one can have none."""
    records = [wait(0), wait(2000, 2000), wait(2001, 2001), wait(2002, 3000), wait(2000), wait(3001, is_complete=True)]
    assert check_waits(records, REPLAY) == 3


@pytest.mark.parametrize(
    "record",
    [wait(2001, 3000), wait(2001, 2000), wait(3001, 3000), wait(3000, is_complete=True), wait(2000, is_cleared=True)],
    ids=["missed", "repeated", "not new", "never got", "refused without a compaction"],
)
def test_wrong_waits_are_detected(record: V2WaitRecord) -> None:
    """A client that continues with the next index gets every event once."""
    with pytest.raises(SimulationFailed, match="v2 waits"):
        check_waits([record], REPLAY)

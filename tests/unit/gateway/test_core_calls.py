"""Open calls compared with a model, and the limits of a batcher."""

from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from actors.gateway.open_calls import BUCKET_MS, OpenCalls
from actors.gateway.request_batcher import BATCH_STALL_MS, RETRY_MS, Batch, RequestBatcher
from actors.gateway.sharing.holder import NODE
from protocol.errors import ErrorCode
from protocol.types import Index, Millis

TIMEOUT_MS = 1000

steps = st.lists(
    st.one_of(
        st.tuples(st.just("open"), st.integers(1, 400), st.one_of(st.none(), st.integers(-500, 3000))),
        st.tuples(st.just("close"), st.integers(0, 30), st.none()),
        st.tuples(st.just("pass"), st.integers(0, 700), st.none()),
    ),
    max_size=60,
)


@given(steps)
@settings(max_examples=300)
def test_open_calls_match_a_model(script: list[tuple[str, int, Any]]) -> None:
    """Each call is open until it is closed, or expires less than `BUCKET_MS` after its deadline."""
    calls = OpenCalls(calls_max=20, bytes_max=2000, evicted_code=lambda _call_id: ErrorCode.TIMEOUT)
    model: dict[int, tuple[int, int, ErrorCode]] = {}
    now = next_id = 0
    for what, number, deadline in script:
        if what == "open":
            until = now + TIMEOUT_MS if deadline is None else min(now + TIMEOUT_MS, max(now, now + deadline))
            own = deadline is not None and now + deadline < now + TIMEOUT_MS
            asked = None if deadline is None else Millis(now + deadline)
            room = sum(max(size, 100) for size, _, _ in model.values()) + max(number, 100) <= 2000
            assert calls.open(next_id, NODE, number, Millis(now), asked, TIMEOUT_MS) is room
            if room:
                model[next_id] = (number, until, ErrorCode.DEADLINE_EXCEEDED if own else ErrorCode.TIMEOUT)
            next_id += 1
        elif what == "close":
            assert calls.close(number) is (model.pop(number, None) is not None)
        else:
            now += number
            for call_id, code in calls.expire(Millis(now)):
                _, until, expected = model.pop(call_id)
                assert until <= now
                assert code is expected
            assert all(now < until + BUCKET_MS for _, until, _ in model.values())
        calls.check()
        assert calls.all() == list(model)
        assert all(calls.is_open(call_id) for call_id in model)


def test_deadline_is_that_of_the_first_call() -> None:
    """Without open calls there is none."""
    calls = OpenCalls(10, 1000, lambda _call_id: ErrorCode.TIMEOUT)
    assert calls.deadline is None
    calls.open(1, NODE, 1, Millis(0), None, TIMEOUT_MS)
    calls.open(2, NODE, 1, Millis(0), Millis(250), TIMEOUT_MS)
    assert calls.deadline == 300
    assert calls.expire(Millis(300)) == [(2, ErrorCode.DEADLINE_EXCEEDED)]
    assert calls.deadline == TIMEOUT_MS
    assert calls.close(1)
    assert calls.expire(Millis(TIMEOUT_MS)) == []
    assert calls.deadline is None
    assert len(calls) == 0


def batch(*ids: int, now: int = 0) -> Batch:
    """Return a batch that is being sent."""
    return Batch(list(ids), [], Index(0), Millis(now))


def test_full_batcher_can_send_after_stall_time() -> None:
    """The time starts with the last batch sent or answer received."""
    batcher = RequestBatcher("commands", inflight_max=1)
    out = batch(1, now=10)
    batcher.sent(1, out)
    assert not batcher.can_send(Millis(10 + BATCH_STALL_MS - 1))
    assert batcher.stalls_at(Millis(20)) == 10 + BATCH_STALL_MS
    assert batcher.can_send(Millis(10 + BATCH_STALL_MS))


def test_batch_with_an_open_call_is_kept() -> None:
    """`forget_abandoned` removes the others."""
    batcher = RequestBatcher("commands", inflight_max=8)
    batcher.sent(1, batch(1, 2))
    batcher.sent(2, batch(3, 4))
    batcher.forget_abandoned({4}.__contains__)
    assert list(batcher.inflight) == [2]
    batcher.check()


def test_pause_ends_at_its_time() -> None:
    """`resume` clears it."""
    batcher = RequestBatcher("reads", inflight_max=1)
    assert batcher.resume(Millis(5))
    batcher.pause(Millis(5))
    assert not batcher.resume(Millis(4 + RETRY_MS))
    assert batcher.resume(Millis(5 + RETRY_MS))
    assert batcher.paused_until is None

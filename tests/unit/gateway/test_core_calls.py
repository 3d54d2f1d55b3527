"""Open calls compared with a model."""

from typing import Any

from core_parts import TIMEOUT_MS, ask, make_core, put, turn
from hypothesis import given, settings
from hypothesis import strategies as st

from actors.gateway.core.calls import BUCKET_MS
from protocol.errors import ErrorCode

steps = st.lists(
    st.one_of(
        st.tuples(st.just("open"), st.integers(1, 400), st.one_of(st.none(), st.integers(-500, 3 * TIMEOUT_MS))),
        st.tuples(st.just("close"), st.integers(0, 30), st.none()),
        st.tuples(st.just("pass"), st.integers(0, TIMEOUT_MS // 2), st.none()),
    ),
    max_size=60,
)


@given(steps)
@settings(max_examples=100)
def test_open_calls_match_a_model(script: list[tuple[str, int, Any]]) -> None:
    """Each call is open until it is closed, or expires less than `BUCKET_MS` after its deadline."""
    gateway = make_core(max_request_bytes=500_000, max_pending_requests=20, max_pending_bytes=2_000_000)
    model: dict[int, tuple[int, int, ErrorCode]] = {}
    now = next_id = 0
    for what, number, deadline in script:
        if what == "open":
            body, is_own = put(value=bytes(1000 * number)), deadline is not None and deadline < TIMEOUT_MS
            has_room = sum(max(size, 100_000) for size, _, _ in model.values()) + max(len(body), 100_000) <= 2_000_000
            ask(gateway, next_id, "Put", body, now, None if deadline is None else now + deadline)
            assert gateway.answers == ([] if has_room else [(next_id, ErrorCode.TOO_MANY_REQUESTS, b"")])
            if has_room:
                until = now + (max(0, deadline) if is_own else TIMEOUT_MS)
                model[next_id] = (len(body), until, ErrorCode.DEADLINE_EXCEEDED if is_own else ErrorCode.TIMEOUT)
            next_id += 1
        elif what == "close":
            gateway.cancel(number)
            model.pop(number, None)
        else:
            now += number
            turn(gateway, now)
            for call_id, code, _ in gateway.answers:
                _, until, expected = model.pop(call_id)
                assert (until <= now, code) == (True, expected)
            assert all(now < until + BUCKET_MS for _, until, _ in model.values())
        gateway.answers.clear()
        assert {call.id for call in gateway.calls.all_open()} == set(model)

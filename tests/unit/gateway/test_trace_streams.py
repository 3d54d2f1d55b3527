"""The RPC `actd.Raft.Trace` at the gateway."""

import pytest
from core_parts import INCARNATION, make_core, served, tell, turn

from actors.gateway.actor import Gateway
from actors.gateway.core.streams import StreamHead
from actors.gateway.services.trace import RAFT_TRACE, STREAMS_MAX, UNSENT_BYTES_MAX
from actors.runtime.effects import Send
from protocol.commands import ReadKind, decode_batch
from protocol.documents.rpc import wrap
from protocol.errors import ErrorCode
from protocol.messages import lifecycle
from protocol.messages.gateway_applier import AuthChanged
from protocol.messages.gateway_raft import RaftTraced, TraceRaft
from protocol.types import Index, Millis

NOW = Millis(0)


def requests(gateway: Gateway) -> list[bool]:
    """End a turn; return what raft is asked to do: to report, or to stop."""
    effects = gateway.end_turn(NOW)
    gateway.check_invariants()
    return [
        effect.message.enabled
        for effect in effects
        if isinstance(effect, Send) and isinstance(effect.message, TraceRaft)
    ]


def received(gateway: Gateway) -> dict[int, tuple[list[bytes], ErrorCode | None]]:
    """Return the reports and the status that each stream gets; the client does not acknowledge them."""
    dirty, gateway.streams.dirty = gateway.streams.dirty, []
    found = {}
    for stream in dirty:
        messages, outcome = gateway.streams.take(stream)
        bodies = [b"".join(pieces) for pieces in messages]
        if outcome is None:
            gateway.streams.held(stream.call_id, stream.buffered_bytes + sum(map(len, bodies)), NOW)
        found[stream.call_id] = (bodies, outcome)
    return found


@pytest.fixture
def gateway() -> Gateway:
    """Return a gateway without a leader, one of whose clients traces raft."""
    core = make_core()
    core.streams.open(1, RAFT_TRACE, StreamHead(), NOW)
    assert requests(core) == [True]
    return core


def test_raft_reports_only_while_there_is_a_stream(gateway: Gateway) -> None:
    gateway.streams.open(2, RAFT_TRACE, StreamHead(), NOW)
    assert requests(gateway) == [True], "the new client needs the recent events"
    tell(gateway, "raft", RaftTraced(report=b"{}"))
    assert received(gateway) == {1: ([wrap(b"{}")], None), 2: ([wrap(b"{}")], None)}
    gateway.streams.cancel(1)
    assert requests(gateway) == []
    gateway.streams.cancel(2)
    assert requests(gateway) == [False]


def test_restarted_raft_is_asked_again(gateway: Gateway) -> None:
    """It has forgotten the request."""
    tell(gateway, "supervisor", lifecycle.ActorStarted(actor="raft", incarnation=INCARNATION))
    assert requests(gateway) == [True]


def test_slow_client_misses_reports(gateway: Gateway) -> None:
    """It does not fill the memory of the gateway."""
    report = b"x" * (UNSENT_BYTES_MAX // 4)
    for _ in range(20):
        tell(gateway, "raft", RaftTraced(report=report))
    assert len(received(gateway)[1][0]) == 4


def test_number_of_streams_is_limited(gateway: Gateway) -> None:
    for call_id in range(2, STREAMS_MAX + 2):
        gateway.streams.open(call_id, RAFT_TRACE, StreamHead(), NOW)
    assert received(gateway) == {STREAMS_MAX + 1: ([], ErrorCode.TOO_MANY_REQUESTS)}


def test_store_decides_who_can_trace_raft_with_authentication() -> None:
    """Only users with the role root see the members and their messages."""
    gateway = make_core()
    enabled = AuthChanged(applied=Index(1), enabled=True, revision=2, root_users=("root",), token_changes=())
    tell(gateway, "applier", enabled)
    gateway.streams.open(1, RAFT_TRACE, StreamHead(), NOW)
    (question,) = turn(gateway)
    assert [kind for kind, _ in decode_batch(question.data)[1]] == [ReadKind.PERMIT_ROOT]
    tell(gateway, "applier", served(question.batch_number, (ErrorCode.PERMISSION_DENIED, b"")))
    assert requests(gateway) == []
    assert received(gateway) == {1: ([], ErrorCode.PERMISSION_DENIED)}

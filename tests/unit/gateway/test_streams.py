"""Streaming calls without sockets."""

from stream_services import ECHO, END, Flood, echo_table

from actors.gateway.core.credentials import Credentials
from actors.gateway.core.methods import StreamMethod
from actors.gateway.core.sharing import Holder
from actors.gateway.core.streams import HIGH_WATER_BYTES, STREAM_UNSENT_BYTES_MAX, StreamHead, StreamTable
from protocol.errors import ErrorCode
from protocol.types import NO_MEMBER, MemberId, Millis

NOW = Millis(0)
PLAIN = StreamHead()


def taken(table: StreamTable) -> dict[int, tuple[list[bytes], ErrorCode | None]]:
    """Take the output of all streams, as a connection whose clients read immediately."""
    found: dict[int, tuple[list[bytes], ErrorCode | None]] = {}
    dirty, table.dirty = table.dirty, []
    for stream in dirty:
        messages, outcome = table.take(stream)
        found[stream.call_id] = ([b"".join(pieces) for pieces in messages], outcome)
        table.held(stream.call_id, 0, NOW)
    table.check()
    return found


def test_stream_returns_responses_in_order_and_then_its_status() -> None:
    table, (echoes) = echo_table()
    table.open(1, ECHO, PLAIN, NOW)
    table.message(1, b"ab", NOW)
    table.message(1, END, NOW)
    table.message(1, b"too late", NOW)

    assert taken(table) == {1: ([b"ab", b"ab"], ErrorCode.OK)}
    assert len(table) == 0
    assert echoes[0].notified == ["message ab", "message end"]


def test_service_can_respond_after_half_close() -> None:
    table, echoes = echo_table()
    table.open(1, ECHO, PLAIN, NOW)
    table.half_close(1, NOW)

    assert echoes[0].notified == ["half_close"]
    assert taken(table) == {1: ([], ErrorCode.OK)}


def test_cancelled_stream_sends_nothing() -> None:
    table, echoes = echo_table()
    table.open(1, ECHO, PLAIN, NOW)
    table.message(1, b"x", NOW)

    assert table.cancel(1)
    assert not table.cancel(1)

    echoes[0].stream.send(b"late")
    assert taken(table) == {1: ([], ErrorCode.CANCELED)}
    assert echoes[0].notified == ["message x", "cancel"]
    assert table.unsent_bytes == 0


def test_streams_over_the_limit_and_unknown_methods_are_refused() -> None:
    table, _ = echo_table(streams_max=1)
    table.open(1, ECHO, PLAIN, NOW)
    table.open(2, ECHO, PLAIN, NOW)
    assert taken(table) == {2: ([], ErrorCode.TOO_MANY_REQUESTS)}
    table.cancel(1)

    table.open(3, StreamMethod(999, "no", "No"), PLAIN, NOW)

    assert taken(table) == {3: ([], ErrorCode.UNIMPLEMENTED)}


def test_deadline_ends_the_stream() -> None:
    table, echoes = echo_table()
    table.open(1, ECHO, StreamHead(deadline=Millis(50)), NOW)
    table.open(2, ECHO, PLAIN, NOW)
    assert table.deadline == 50

    table.wake(Millis(49))
    assert taken(table) == {}
    table.wake(Millis(50))

    assert taken(table) == {1: ([], ErrorCode.DEADLINE_EXCEEDED)}
    assert echoes[0].notified == ["cancel"]
    assert table.deadline is None


def test_deadlines_of_closed_streams_are_removed() -> None:
    """Otherwise distant deadlines would use more and more memory."""
    table, _ = echo_table()
    for call_id in range(10_000):
        table.open(call_id, ECHO, StreamHead(deadline=Millis(10**9)), NOW)
        table.cancel(call_id)
        table.dirty.clear()

    assert len(table._deadlines) < 100


def test_stream_that_requires_a_leader_ends_without_one() -> None:
    """It is refused without a leader, and ends after three election timeouts without one."""
    table, echoes = echo_table(leader=NO_MEMBER)
    table.open(1, ECHO, StreamHead(require_leader=True), NOW)
    assert taken(table) == {1: ([], ErrorCode.NO_LEADER)}

    table.require_leader.on_leader_changed(MemberId(3), Millis(10))
    table.open(2, ECHO, StreamHead(require_leader=True), Millis(10))
    table.open(3, ECHO, PLAIN, Millis(10))
    table.require_leader.on_leader_changed(NO_MEMBER, Millis(1000))
    assert table.deadline == 4000
    table.wake(Millis(3999))
    assert taken(table) == {}
    table.wake(Millis(4000))

    assert taken(table) == {2: ([], ErrorCode.NO_LEADER)}
    assert echoes[0].notified == ["cancel"]


def test_stream_that_requires_a_leader_survives_an_election() -> None:
    """The election takes less than three election timeouts."""
    table, _ = echo_table()
    table.open(1, ECHO, StreamHead(require_leader=True), NOW)
    table.require_leader.on_leader_changed(NO_MEMBER, Millis(1000))
    table.require_leader.on_leader_changed(MemberId(2), Millis(3000))

    assert table.deadline is None
    table.wake(Millis(10_000))
    assert taken(table) == {}


def test_service_pauses_while_the_client_does_not_read() -> None:
    table, _ = echo_table()
    floods: list[Flood] = []

    def opener(stream, _now):  # type: ignore[no-untyped-def]
        floods.append(Flood(stream, 500, 10_000))
        return floods[-1]

    table.serve(ECHO, opener)
    table.open(1, ECHO, PLAIN, NOW)
    table.message(1, b"go", NOW)
    received: list[bytes] = []
    outcome = None
    rounds = 0
    while outcome is None:
        rounds += 1
        (stream,) = set(table.dirty)
        table.dirty = []
        messages, outcome = table.take(stream)
        size = sum(len(piece) for pieces in messages for piece in pieces)
        received += [b"".join(pieces)[:8] for pieces in messages]
        table.held(1, size, NOW)  # the client takes nothing at first
        assert outcome is not None or not table.dirty
        table.held(1, 0, NOW)

    assert received == [b"%08d" % number for number in range(500)]
    assert rounds >= 4
    assert floods[0].held_max < HIGH_WATER_BYTES + 10_000


def test_stream_of_a_client_that_sends_without_reading_is_aborted() -> None:
    """Responses to requests are limited, too."""
    table, echoes = echo_table()
    table.open(1, ECHO, PLAIN, NOW)
    for _ in range(STREAM_UNSENT_BYTES_MAX // 2_000_000 + 2):
        table.message(1, bytes(1_000_000), NOW)

    _, outcome = table.take(table.dirty[0])

    assert outcome is ErrorCode.TOO_MANY_REQUESTS
    assert echoes[0].notified[-1] == "cancel"


def test_end_all_sends_queued_messages_first() -> None:
    table, _ = echo_table()
    for call_id in (1, 2):
        table.open(call_id, ECHO, PLAIN, NOW)
        table.message(call_id, b"m", NOW)

    table.end_all(ErrorCode.STOPPED)

    assert taken(table) == {1: ([b"m", b"m"], ErrorCode.STOPPED), 2: ([b"m", b"m"], ErrorCode.STOPPED)}


def test_stream_of_the_largest_holder_makes_room_for_another_client() -> None:
    table, _ = echo_table(streams_max=3)
    large, small = (StreamHead(credentials=Credentials(holder=Holder(address))) for address in ("10.0.0.1", "10.0.0.2"))
    for call_id, head in enumerate((large, large, large, small), 1):
        table.open(call_id, ECHO, head, NOW)
    assert taken(table) == {3: ([], ErrorCode.TOO_MANY_REQUESTS)}
    assert table.has(4)

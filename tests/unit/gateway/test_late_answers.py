"""Calls that the applier answers after their batch, and the spools of their responses."""

from pathlib import Path
from typing import Any

import pytest
from core_parts import (
    INCARNATION,
    TIMEOUT_MS,
    applied,
    get,
    lead,
    make_core,
    method,
    only_turn,
    progress,
    put,
    served,
    tell,
)

from actors.gateway.actor import Gateway
from actors.gateway.core.calls import SWEEP_MS
from actors.gateway.core.credentials import Credentials
from actors.gateway.core.late_answers import PLACES_MAX
from actors.gateway.core.sharing import Holder
from actors.gateway.core.spools import SPILLED_BYTES_MIN, UNREAD_IN_MEMORY_BYTES_MAX, ClientSpools
from actors.gateway.core.streams import StreamHead
from actors.gateway.services.kv.methods import RANGE_STREAM
from actors.gateway.services.lease import KEEP_ALIVE
from actors.runtime.effects import Send
from protocol.commands import ReadKind, decode_batch
from protocol.errors import ClientError, ErrorCode
from protocol.messages import gateway_raft, lifecycle
from protocol.messages.gateway_applier import CallAnswered, DropCalls, ResumeCall, Ticket
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Incarnation, Index, Millis, Revision
from storage.engine.disk import PosixDisk
from storage.spool import FREE_BYTES_MIN, SPOOL_DIR, SpoolDirectory, Spooled, SpoolUnreadable, whole

SPOOL_BYTES_MAX = 1 << 20
FIRST, SECOND = Holder("10.0.0.1"), Holder("10.0.0.2")


@pytest.fixture
def gateway() -> Gateway:
    core = make_core(max_spool_bytes=SPOOL_BYTES_MAX)
    lead(core, 1)
    return core


def late(gateway: Gateway, holders: list[Holder], code: ErrorCode, name: str = "Range", first: int = 1) -> list[Ticket]:
    """Send one call for each holder in one batch, whose results are all `code`; the call ids count from `first`."""
    for call_id, holder in enumerate(holders, first):
        body = get() if name == "Range" else put()
        gateway.submit(call_id, method(name), body, Millis(0), None, Credentials(holder=holder))
    number = only_turn(gateway).batch_number
    results = [(int(code), b"") for _ in range(len(holders))]
    tell(gateway, "applier", served(number, *results) if name == "Range" else applied(number, *[code] * len(holders)))
    return [(INCARNATION, number, position) for position in range(len(holders))]


def answer(gateway: Gateway, ticket: Ticket, body: bytes = b"late", *, in_spool: bool = False) -> None:
    spool = None
    if in_spool:
        spool = gateway.spools.directory.new_path()
        gateway.spools.directory.disk.open(spool, create=True).write_at(0, body)
    fields = {"code": 0, "body": b"" if in_spool else body, "applied": Index(9), "revision": Revision(9)}
    tell(gateway, "applier", CallAnswered(ticket=ticket, spool=spool, **fields))
    assert gateway.spools.directory.disk.list(SPOOL_DIR) == []


def sent(gateway: Gateway, kind: type, now: int = 0) -> list[Any]:
    """End a turn; return its messages of one kind."""
    gateway.wake(Millis(now))
    effects = gateway.end_turn(Millis(now))
    gateway.check_invariants()
    return [effect.message for effect in effects if isinstance(effect, Send) and isinstance(effect.message, kind)]


def test_long_read_of_one_client_does_not_wait_behind_the_hundred_of_another(gateway: Gateway) -> None:
    """Each answer gives its place to the next queued read."""
    tickets = late(gateway, [FIRST] * 100 + [SECOND], ErrorCode.QUEUED)
    resumed = sent(gateway, ResumeCall)
    assert {message.ticket for message in resumed} == {*tickets[: PLACES_MAX[-1]], tickets[-1]}
    assert resumed[0].read == (ReadKind.RANGE, get())
    answer(gateway, tickets[0])
    assert [message.ticket for message in sent(gateway, ResumeCall)] == [tickets[PLACES_MAX[-1]]]
    assert gateway.answers == [(1, 0, b"late")]


@pytest.mark.parametrize("depth", [1, 2, 3])
def test_many_connections_of_one_client_leave_places_for_others(gateway: Gateway, depth: int) -> None:
    """The client is one user, one address or one second, and has taken its places before the other comes."""
    crowd = [Holder(f"10.1.0.{each * (depth < 2)}", 1000 * each * (depth < 3)) for each in range(50)]
    other = Holder("10.1.0.0" if depth == 3 else "10.2.0.0", 99_000)
    other.identify("root" if depth == 1 else "")
    for holder in crowd:
        holder.identify("")
    late(gateway, crowd, ErrorCode.QUEUED)
    assert len(sent(gateway, ResumeCall)) == PLACES_MAX[depth]
    tickets = late(gateway, [other] * 5, ErrorCode.QUEUED, first=100)
    resumed = {message.ticket for message in sent(gateway, ResumeCall)}
    assert resumed == set(tickets[:2])


def test_cancelled_call_leaves_the_queue_for_places(gateway: Gateway) -> None:
    tickets = late(gateway, [FIRST] * 5, ErrorCode.QUEUED)
    assert [message.ticket for message in sent(gateway, ResumeCall)] == tickets[:3]
    gateway.cancel(4)
    assert [message.tickets for message in sent(gateway, DropCalls, now=SWEEP_MS)] == [(tickets[3],)]
    answer(gateway, tickets[0])
    assert [message.ticket for message in sent(gateway, ResumeCall, now=SWEEP_MS)] == [tickets[4]]


def test_work_on_a_response_is_not_limited_by_the_usual_timeout(gateway: Gateway) -> None:
    """Two gigabytes take longer."""
    (ticket,) = late(gateway, [FIRST], ErrorCode.PENDING)
    assert sent(gateway, DropCalls, now=3 * TIMEOUT_MS) == []
    answer(gateway, ticket)
    assert gateway.answers == [(1, 0, b"late")]


def test_applier_is_told_about_cancelled_calls_and_unknown_batches(gateway: Gateway) -> None:
    """It would keep their responses, and hold up compactions. A spool that comes all the same is removed."""
    (ticket,) = late(gateway, [FIRST], ErrorCode.PENDING, "Put")
    gateway.cancel(1)
    tell(gateway, "applier", applied(77, 0, ErrorCode.QUEUED))
    (dropped,) = sent(gateway, DropCalls, now=SWEEP_MS)
    assert set(dropped.tickets) == {ticket, (INCARNATION, 77, 1)}
    answer(gateway, ticket, in_spool=True)
    assert gateway.answers == []


def test_long_read_is_sent_again_after_one_restart_and_answered_after_two(gateway: Gateway) -> None:
    """It may be what ends the applier."""
    late(gateway, [FIRST], ErrorCode.PENDING)
    tell(gateway, "supervisor", lifecycle.ActorStarted(actor="applier", incarnation=Incarnation(8)))
    (again,) = sent(gateway, gateway_raft.RequestReads)
    reads = decode_batch(again.data).commands
    assert (ReadKind.RANGE, get()) in reads
    tell(gateway, "applier", served(again.batch_number, *[(ErrorCode.PENDING, b"") for _ in range(len(reads))]))
    tell(gateway, "supervisor", lifecycle.ActorStarted(actor="applier", incarnation=Incarnation(9)))
    assert gateway.answers == [(1, ErrorCode.LOST_TWICE, b"")]


def test_largest_holder_of_unread_spools_loses_and_a_write_keeps_its_outcome_open(gateway: Gateway) -> None:
    """A file that its client has read does not count any more."""
    third = bytes(SPOOL_BYTES_MAX // 3)
    tickets = late(gateway, [FIRST] * 4 + [SECOND, FIRST], ErrorCode.PENDING, "Put")
    for ticket in tickets[:5]:
        answer(gateway, ticket, third, in_spool=True)
    assert [code for _, code, _ in gateway.answers] == [0, 0, 0, ErrorCode.RESPONSE_LOST, 0]
    assert whole(gateway.answers[4][2]) == third
    with pytest.raises(SpoolUnreadable, match="lost its place"):
        gateway.answers[2][2].read()
    gateway.answers.clear()
    answer(gateway, tickets[5], 3 * third, in_spool=True)
    assert [code for _, code, _ in gateway.answers] == [0]


def test_spools_leave_half_of_the_disk_to_the_store_and_the_largest_holder_loses() -> None:
    """They give room back when the store grows."""
    gateway = make_core()
    lead(gateway, 1)
    disk, size = gateway.spools.directory.disk, 100_000
    free = [FREE_BYTES_MIN + 9 * size]
    disk.free_bytes = lambda: free[0]  # type: ignore[method-assign]
    for ticket in late(gateway, [FIRST] * 4 + [SECOND], ErrorCode.PENDING):
        free[0] -= size
        answer(gateway, ticket, bytes(size), in_spool=True)

    def readable() -> list[bool]:
        return [body.source._file is not None for _, _, body in gateway.answers]

    assert readable() == [True, True, True, False, True]
    free[0] = FREE_BYTES_MIN
    progress(gateway, 10)
    assert readable() == [True, False, False, False, True]


def test_spools_leave_the_headroom_for_deletions_free() -> None:
    spools, holder = make_core().spools, Holder("reader")
    spools.directory.disk.capacity_bytes = FREE_BYTES_MIN + (1 << 30)
    spools.admit(holder, Spooled(spools.directory.create(), 0, 200 << 20))
    spools.headroom_bytes = 900 << 20
    with pytest.raises(ClientError):
        spools.admit(holder, Spooled(spools.directory.create(), 0, 200 << 20))


def test_unread_responses_of_a_connection_share_a_file_while_there_is_room() -> None:
    """Without room on the disk they stay in memory."""
    spools = make_core().spools
    bodies = [bytes([number]) * SPILLED_BYTES_MIN for number in range(3)]
    assert spools.spill(FIRST, bodies[0], UNREAD_IN_MEMORY_BYTES_MAX - 1) is bodies[0]
    spilled = [spools.spill(FIRST, body, UNREAD_IN_MEMORY_BYTES_MAX) for body in bodies]
    assert [each.read() for each in spilled] == bodies
    assert len({each.source for each in spilled}) == 1
    spools.directory.disk.capacity_bytes = FREE_BYTES_MIN
    assert spools.spill(FIRST, bodies[0], UNREAD_IN_MEMORY_BYTES_MAX) is bodies[0]


def test_keys_of_a_lease_are_read_at_this_member_after_the_leaders_answer(gateway: Gateway) -> None:
    """So no message between members depends on their number."""
    request = rpc.LeaseTimeToLiveRequest(ID=5, keys=True).SerializeToString()
    gateway.submit(1, method("LeaseTimeToLive", "Lease"), request, Millis(0), None)
    (asked,) = sent(gateway, gateway_raft.SendLeaseRequests)
    times = rpc.LeaseTimeToLiveResponse(ID=5, TTL=3, grantedTTL=9).SerializeToString()
    tell(gateway, "raft", gateway_raft.LeaseRequestsAnswered(batch_number=asked.batch_number, results=((0, times),)))
    (read,) = sent(gateway, gateway_raft.RequestReads)
    assert list(decode_batch(read.data).commands) == [(ReadKind.LEASE_KEYS, times)]
    tell(gateway, "applier", served(read.batch_number, (0, b"complete")))
    assert gateway.answers == [(1, 0, b"complete")]


def test_lessors_answer_to_the_previous_gateway_is_ignored(gateway: Gateway) -> None:
    """That one has used the same batch numbers."""
    gateway.submit(1, KEEP_ALIVE, b"\x08\x05", Millis(0), None)
    (asked,) = sent(gateway, gateway_raft.SendLeaseRequests)
    own = gateway.identity.incarnation
    for incarnation, answers in ((Incarnation(own - 1), 0), (own, 1)):
        answer = gateway_raft.LeaseRequestsAnswered(
            batch_number=asked.batch_number, results=((0, b""),), incarnation=incarnation
        )
        tell(gateway, "applier", answer)
        assert len(gateway.answers) == answers


@pytest.mark.parametrize(("deadline", "is_refused"), [(1500, True), (2500, False)])
def test_long_read_that_has_lost_the_time_it_needs_does_not_begin(
    gateway: Gateway, deadline: int, *, is_refused: bool
) -> None:
    count = PLACES_MAX[-1] + 1
    for call_id in range(count):
        gateway.submit(call_id, method("Range"), get(), Millis(0), Millis(deadline), Credentials(holder=FIRST))
    tell(gateway, "applier", served(only_turn(gateway).batch_number, *[(ErrorCode.QUEUED, b"")] * count))
    ticket = sent(gateway, ResumeCall)[0].ticket
    fields = {"code": 0, "body": b"", "spool": None, "applied": Index(9), "revision": Revision(9)}
    tell(gateway, "applier", CallAnswered(ticket=ticket, **fields), 1000)
    assert len(sent(gateway, ResumeCall, 1000) + sent(gateway, ResumeCall, 1000)) != is_refused
    assert gateway.answers[1:] == [(count - 1, ErrorCode.TOO_MANY_REQUESTS, b"")] * is_refused


def test_commands_are_refused_while_the_responses_of_similar_ones_stand_in_a_queue(gateway: Gateway) -> None:
    tickets = late(gateway, [FIRST] * 20, ErrorCode.QUEUED, "Put")

    def is_refused(call_id: int, holder: Holder, now: int) -> bool:
        gateway.submit(call_id, method("Put"), put(), Millis(now), None, Credentials(holder=holder))
        return (call_id, ErrorCode.TOO_MANY_REQUESTS, b"") in gateway.answers

    assert [is_refused(30, FIRST, 900), is_refused(31, FIRST, 1000), is_refused(32, SECOND, 1000)] == [0, 1, 0]
    for ticket in tickets[:15]:
        answer(gateway, ticket)
    assert not is_refused(33, FIRST, 1000)


def queued_page(gateway: Gateway) -> Ticket:
    number = only_turn(gateway).batch_number
    tell(gateway, "applier", served(number, (ErrorCode.QUEUED, b"")))
    return INCARNATION, number, 0


def test_read_of_a_begun_stream_passes_only_new_streams_and_ends_with_its_stream(gateway: Gateway) -> None:
    tickets, codes = late(gateway, [FIRST] * 4, ErrorCode.QUEUED), list[int]()
    sent(gateway, ResumeCall)
    for call_id in (98, 99):
        gateway.streams.open(call_id, RANGE_STREAM, StreamHead(credentials=Credentials(holder=FIRST)), Millis(0))
        stream = gateway.streams._streams[call_id]
        gateway.read(stream, method("Range"), get(), lambda code, _: codes.append(code), is_new_work=call_id == 98)
        tickets.append(queued_page(gateway))
    for ticket in tickets[:3]:
        answer(gateway, ticket)
    assert [each.ticket for each in sent(gateway, ResumeCall)] == [tickets[3], tickets[5], tickets[4]]
    gateway.cancel(99)
    assert [each.tickets for now in (0, SWEEP_MS) for each in sent(gateway, DropCalls, now)] == [(tickets[5],)]
    assert codes == [ErrorCode.CANCELED]


def test_owed_responses_refuse_only_those_who_are_owed_many(gateway: Gateway) -> None:
    late(gateway, [FIRST] * 20, ErrorCode.QUEUED, "Put")
    for call_id, holder in enumerate([FIRST, Holder(FIRST.address)], 100):
        gateway.submit(call_id, method("Put"), put(), Millis(2000), None, Credentials(holder=holder))
    assert gateway.answers == [(100, ErrorCode.TOO_MANY_REQUESTS, b"")]


def test_response_that_is_being_written_raises_no_alarm(tmp_path: Path) -> None:
    spools = ClientSpools(SpoolDirectory(PosixDisk(tmp_path), "gateway"), 1 << 30)
    assert spools.spare_bytes(lambda headroom_bytes: 900 - headroom_bytes, 1000) == -100
    (tmp_path / spools.directory.new_path()).write_bytes(bytes(300))
    assert spools.spare_bytes(lambda headroom_bytes: 900 - headroom_bytes, 1000) == 200

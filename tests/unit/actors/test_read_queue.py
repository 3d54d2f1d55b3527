"""The applier's answers: what goes with its batch, what follows later, and what a failure of a response means."""

from random import Random
from typing import Any

import pytest

from actors.applier.reads import BATCH_SLICES_MAX, EAGER_JOBS_MAX, ReadQueue
from actors.runtime.actor import ActorMetrics
from actors.runtime.effects import Effect, Send
from actors.runtime.internal_errors import InternalErrors
from protocol import codec
from protocol.caller import Identity, encode_with_identity
from protocol.commands import ReadKind
from protocol.errors import WIRE_ERRORS, ErrorCode
from protocol.messages.gateway_applier import CallAnswered, ReadsServed, ResumeCall, Ticket
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import RESPONSE_BYTES_MAX, Incarnation
from storage.engine.engine import SLICE_ROWS
from storage.mvcc.compaction import READER_WAIT_MS_MAX
from storage.mvcc.postponed import ROOM_BYTES
from storage.mvcc.status import StatusFields
from storage.spool import FREE_BYTES_MIN, IN_MEMORY_BYTES_MAX, SPOOL_DIR, SpoolDirectory, whole
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import StoreDriver

STATUS = StatusFields(0, 0)
LARGE_BYTES = 400_000
EVERYTHING = [(b"big/%03d" % number, bytes([number]) * LARGE_BYTES) for number in range(20)]
BIG: dict[str, Any] = {"key": b"big/", "range_end": b"big0"}
ALL = rpc.RangeRequest(**BIG)
KINDS = {rpc.RangeRequest: ReadKind.RANGE, rpc.TxnRequest: ReadKind.TXN, rpc.HashKVRequest: ReadKind.HASH_KV}


class Reader:
    """A store with large values, its read queue, and the part of a gateway that collects the answers."""

    def __init__(self, response_bytes_max: int = RESPONSE_BYTES_MAX) -> None:
        self.driver = StoreDriver(lambda: SimEngine(SimDisk(Random(1)), "store"))
        for key, value in EVERYTHING:
            self.driver.put(key, value)
        self.store = self.driver.store
        self.spools = SpoolDirectory(SimDisk(Random(1)), "applier")
        self.queue = ReadQueue(self.spools, response_bytes_max, InternalErrors(ActorMetrics()))
        self.answers: dict[Ticket, tuple[int, bytes]] = {}
        self.queued: dict[Ticket, tuple[int, bytes] | None] = {}
        self.largest_message_bytes = 0
        self._batch_number = 1000

    def read(self, *requests: Any) -> list[Ticket]:
        self._batch_number += 1
        reads = [(int(KINDS[type(request)]), request.SerializeToString()) for request in requests]
        served = self._received(self.queue.serve(self.store, Incarnation(1), self._batch_number, reads, STATUS, 0))
        assert isinstance(served, ReadsServed)
        return [
            self._note((Incarnation(1), self._batch_number, at), *result, reads[at])
            for at, result in enumerate(served.results)
        ]

    def write(self, *requests: Any) -> list[Ticket]:
        """Apply commands in one entry."""
        compacted = self.store.compacted
        applied = self.driver.apply_requests(requests)
        results = self.queue.postpone(self.store, applied, compacted)
        assert sum(len(body) for _, body in results) < ROOM_BYTES + 2 * LARGE_BYTES
        _, incarnation, number = applied.origin
        return [self._note((incarnation, number, at), *result, None) for at, result in enumerate(results)]

    def _note(self, ticket: Ticket, code: int, body: bytes, read: tuple[int, bytes] | None) -> Ticket:
        if code == ErrorCode.QUEUED:
            self.queued[ticket] = read
        elif code != ErrorCode.PENDING:
            self.answers[ticket] = (code, body)
        return ticket

    def _received(self, effect: Effect) -> Any:
        assert isinstance(effect, Send)
        encoded = codec.encode(effect.message)
        self.largest_message_bytes = max(self.largest_message_bytes, len(encoded))
        return codec.decode(encoded)

    def receive(self, effects: list[Effect]) -> None:
        """Take late answers and their spools."""
        for message in map(self._received, effects):
            assert isinstance(message, CallAnswered)
            assert message.ticket not in self.answers, "a call is answered once"
            body = message.body if message.spool is None else whole(self.spools.take(message.spool))
            self.answers[message.ticket] = (message.code, body)

    def step(self) -> None:
        """Resume one queued call, and run one slice of a job and one of the compaction, as far as it may go."""
        if self.queued:
            ticket = next(iter(self.queued))
            self.queue.resume(self.store, ResumeCall(ticket=ticket, read=self.queued.pop(ticket)))
        if self.queue.has_work(self.store):
            self.receive(self.queue.advance(self.store, STATUS))
        if self.store.compacting and self.store.cursor <= (needed := self.queue.oldest_needed(self.store)):
            self.store.compact_step(SLICE_ROWS, needed)

    def work(self) -> None:
        """Run until all is answered; no spool may be left."""
        while self.queued or self.queue.has_work(self.store) or self.store.compacting:
            self.step()
        assert self.spools.disk.list(SPOOL_DIR) == []

    def response(self, ticket: Ticket, form: Any = rpc.RangeResponse) -> Any:
        code, body = self.answers[ticket]
        assert code == ErrorCode.OK
        return form.FromString(body)


def pairs(found: Any) -> list[tuple[bytes, bytes]]:
    return [(pair.key, pair.value) for pair in found]


@pytest.fixture
def reader() -> Reader:
    """A store of 20 keys with 400 KB each."""
    return Reader()


def test_gets_beyond_the_room_of_their_batch_are_answered_later(reader: Reader) -> None:
    tickets = reader.read(*(rpc.RangeRequest(key=key) for key, _ in EVERYTHING * 3))
    assert 0 < len(reader.answers) < 20
    reader.work()
    assert [pairs(reader.response(ticket).kvs) for ticket in tickets] == [[pair] for pair in EVERYTHING * 3]
    assert reader.largest_message_bytes < ROOM_BYTES + 2 * LARGE_BYTES


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, EVERYTHING),
        ({"sort_target": rpc.RangeRequest.MOD, "sort_order": rpc.RangeRequest.DESCEND}, EVERYTHING[::-1]),
        ({"sort_target": rpc.RangeRequest.VALUE, "sort_order": rpc.RangeRequest.DESCEND}, EVERYTHING[::-1]),
        ({"sort_order": rpc.RangeRequest.DESCEND, "revision": 16}, EVERYTHING[:15][::-1]),
        ({"limit": 15}, EVERYTHING[:15]),
        ({"min_mod_revision": 3}, EVERYTHING[1:]),
    ],
)
def test_large_range_travels_in_a_spool_and_ignores_later_writes(
    reader: Reader, options: dict[str, int], expected: list[tuple[bytes, bytes]]
) -> None:
    """Its keys are deleted and compacted after its first slice."""
    (ticket,) = reader.read(rpc.RangeRequest(**BIG, **options))
    reader.driver.delete(**BIG)
    reader.driver.compact(reader.store.revision)
    reader.work()
    response = reader.response(ticket)
    assert pairs(response.kvs) == expected
    assert (response.count, response.header.revision) == (15 if "revision" in options else 20, 21)
    assert reader.largest_message_bytes < 1000


def test_txn_sees_its_own_changes_in_order_when_its_response_is_read_later(reader: Reader) -> None:
    """Large ranges stand before, between and after the writes, and later entries change everything."""
    (first, _), (second, _) = EVERYTHING[:2]
    everything = rpc.RequestOp(request_range=ALL)
    put = rpc.RequestOp(request_put=rpc.PutRequest(key=first, value=b"new", prev_kv=True))
    deletion = rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=second, range_end=b"big0", prev_kv=True))
    nested = rpc.RequestOp(request_txn=rpc.TxnRequest(success=[everything, deletion]))
    (ticket,) = reader.write(rpc.TxnRequest(success=[everything, put, nested, everything]))
    reader.driver.put(first, b"later")
    reader.driver.compact(reader.store.revision)
    reader.work()
    before, was_put, inner, after = reader.response(ticket, rpc.TxnResponse).responses
    between, deleted = inner.response_txn.responses
    assert pairs(before.response_range.kvs) == EVERYTHING
    assert pairs([was_put.response_put.prev_kv]) == EVERYTHING[:1]
    assert pairs(between.response_range.kvs) == [(first, b"new"), *EVERYTHING[1:]]
    assert pairs(deleted.response_delete_range.prev_kvs) == EVERYTHING[1:]
    assert pairs(after.response_range.kvs) == [(first, b"new")]


@pytest.mark.slow
def test_every_put_of_a_batch_gets_its_previous_value(reader: Reader) -> None:
    """Together they are 20 times the room of the entry."""
    values = [bytes([number]) * LARGE_BYTES for number in range(200)]
    tickets = reader.write(*(rpc.PutRequest(key=b"big/000", value=value, prev_kv=True) for value in values[1:]))
    reader.work()
    assert [reader.response(ticket, rpc.PutResponse).prev_kv.value for ticket in tickets] == values[:-1]


@pytest.mark.parametrize("cause", [ErrorCode.RESPONSE_TOO_LARGE, ErrorCode.SPOOL_FAILED])
def test_response_without_room_fails_a_read_and_leaves_the_outcome_of_a_write_open(cause: ErrorCode) -> None:
    """It exceeds the limit of responses, or would take the last space of the disk."""
    reader = Reader(3 * IN_MEMORY_BYTES_MAX if cause is ErrorCode.RESPONSE_TOO_LARGE else RESPONSE_BYTES_MAX)
    if cause is ErrorCode.SPOOL_FAILED:
        reader.spools.disk.capacity_bytes = FREE_BYTES_MIN + 3 * IN_MEMORY_BYTES_MAX
    (read,) = reader.read(ALL)
    reader.work()
    (write,) = reader.write(rpc.DeleteRangeRequest(**BIG, prev_kv=True))
    reader.work()
    assert (reader.answers[read], reader.answers[write]) == ((cause, b""), (ErrorCode.RESPONSE_LOST, b""))
    assert WIRE_ERRORS[ErrorCode.RESPONSE_LOST].outcome_unknown
    assert reader.store.keys.total == 0


def test_short_reads_pass_long_ones_of_their_batch(reader: Reader) -> None:
    """Only a few long reads begin without the gateway, and only a few more are tried."""
    short = rpc.RangeRequest(**BIG, limit=1)
    long_count = BATCH_SLICES_MAX - 1
    tickets = reader.read(*[ALL] * long_count, short, ALL, short, rpc.RangeRequest(key=b"big/001"))
    assert reader.queue.in_progress == EAGER_JOBS_MAX
    assert list(reader.answers) == [tickets[long_count], tickets[-1]]


def test_dropped_calls_leave_no_job_no_file_and_no_hold_on_a_compaction(reader: Reader) -> None:
    reader.read(ALL, ALL)
    reader.write(*[rpc.TxnRequest(success=[rpc.RequestOp(request_range=ALL)])] * 3)
    reader.queued.clear()
    reader.driver.compact(reader.store.revision)
    while not reader.spools.disk.list(SPOOL_DIR):
        reader.step()
    assert reader.queue.oldest_needed(reader.store) < reader.store.compacted
    reader.queue.gateway_started()
    assert not reader.queue.has_work(reader.store)
    assert reader.queue.oldest_needed(reader.store) == reader.store.compacted
    assert (reader.answers, reader.spools.disk.list(SPOOL_DIR)) == ({}, [])


@pytest.mark.parametrize("request_", [ALL, rpc.HashKVRequest()], ids=["ranges", "hashes"])
def test_compactions_go_on_while_long_reads_overlap_without_end(reader: Reader, request_: Any) -> None:
    """Two reads are always open, and a new compaction comes before the last one is finished."""
    tickets: list[Ticket] = []
    for step in range(200):
        if len(tickets) - len(reader.answers) < 2:
            tickets += reader.read(request_)
        if step % 5 == 0:
            reader.driver.put(b"small")
            reader.driver.compact(reader.store.revision)
        reader.step()
    assert max(reader.store.cursor, reader.store.finished) > reader.store.revision - 15
    assert len(reader.answers) > 3
    assert {code for code, _ in reader.answers.values()} == {ErrorCode.OK}


@pytest.mark.parametrize("is_compacted", [False, True])
def test_very_long_read_fails_only_if_a_compaction_waits_for_it(reader: Reader, is_compacted: bool) -> None:
    """Nested txns can scan for an hour."""
    (ticket,) = reader.read(ALL)
    if is_compacted:
        reader.driver.put(b"small")
        reader.driver.compact(reader.store.revision)
    later = reader.store.engine.timings.clock() + READER_WAIT_MS_MAX / 1000 + 1
    reader.store.engine.timings.clock = lambda: later
    while ticket not in reader.answers:
        reader.step()
    assert reader.answers[ticket][0] == (ErrorCode.COMPACTED if is_compacted else ErrorCode.OK)


def test_end_answers_running_and_postponed_calls_with_its_code(reader: Reader) -> None:
    tickets = reader.read(ALL) + reader.write(*[rpc.TxnRequest(success=[rpc.RequestOp(request_range=ALL)])] * 3)
    reader.receive(reader.queue.end(ErrorCode.STOPPED, reader.store))
    assert reader.answers == dict.fromkeys(tickets, (ErrorCode.STOPPED, b""))
    assert not reader.queue.has_work(reader.store)


@pytest.mark.parametrize("as_user", [False, True])
def test_batch_without_time_serves_gets_but_no_txn_that_looks_like_one(*, as_user: bool) -> None:
    reader = Reader()
    scan = rpc.TxnRequest(compare=[rpc.Compare(**BIG)])
    requests = [*[ALL] * BATCH_SLICES_MAX, scan, rpc.RangeRequest(key=b"k"), rpc.RangeRequest(key=bytes(200), limit=1)]
    reads = [(int(KINDS[type(request)]), request.SerializeToString()) for request in requests]
    if as_user:
        reads = [(int(ReadKind.AS_USER), encode_with_identity(Identity("app", 1), *read)) for read in reads]
    served: Any = reader.queue.serve(reader.store, Incarnation(1), 1, reads, STATUS, 0)
    assert [code for code, _ in served.message.results[-3:]] == [ErrorCode.QUEUED, ErrorCode.OK, ErrorCode.OK]


def test_resumed_read_begins_only_in_its_turn() -> None:
    reader, ticket = Reader(), (Incarnation(1), 1, 0)
    get = (int(ReadKind.RANGE), rpc.RangeRequest(key=b"k").SerializeToString())
    reader.queue.resume(reader.store, ResumeCall(ticket=ticket, read=get))
    reader.driver.put(b"k", b"v")
    reader.work()
    assert reader.response(ticket).count == 1


def test_one_of_many_long_reads_ends_early(reader: Reader) -> None:
    def steps_to_first_answer(reads: int) -> int:
        tickets, steps = reader.read(*[ALL] * reads), 0
        while reader.answers.keys().isdisjoint(tickets):
            reader.step()
            steps += 1
        reader.work()
        return steps

    assert steps_to_first_answer(10) < 3 * steps_to_first_answer(1)

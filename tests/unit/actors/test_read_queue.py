"""The read queue: long reads run in slices, large answers are sent in pieces, and flow control stops reads."""

from random import Random

import pytest

from actors.applier import read_queue
from actors.applier.read_queue import (
    JOBS_MAX,
    MESSAGE_ANSWERS_BYTES_MAX,
    SMALL_BYTES_MAX,
    UNACKNOWLEDGED_BYTES_MAX,
    ReadQueue,
)
from actors.runtime.actor_metrics import ActorMetrics
from actors.runtime.effects import Effect, Send
from actors.runtime.internal_errors import InternalErrors
from protocol.errors import ErrorCode
from protocol.log_entries.command_batch import ReadKind
from protocol.message import Message
from protocol.messages.applier_gateway import AnswerPiece, ReadsServed
from protocol.protobuf.rpc_pb2 import RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse
from protocol.types import Incarnation
from storage.engine.slice_budget import SLICE_ROWS
from storage.mvcc.reads.range_read import PIECE_BYTES
from storage.mvcc.reads.status_response import StatusFields
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import StoreDriver

BATCH = (Incarnation(1), 5)
STATUS = StatusFields(0, 0)
LARGE_BYTES = 400_000
KEYS = [b"big/%03d" % number for number in range(20)]
ALL = RangeRequest(key=b"big/", range_end=b"big0")


class Reader:
    """A store with large values, its read queue, and a gateway that joins the pieces of answers."""

    def __init__(self) -> None:
        disk = SimDisk(Random(1))
        self.driver = StoreDriver(lambda: SimEngine(disk, "store"))
        for number, key in enumerate(KEYS):
            self.driver.put(key, bytes([number]) * LARGE_BYTES)
        self.queue = ReadQueue(InternalErrors(ActorMetrics()))
        self.answers: dict[int, tuple[int, bytes]] = {}
        self.sent: list[Message] = []
        self.unacknowledged_bytes = 0
        self._pieces: dict[int, bytes] = {}

    def send_requests(self, *requests: RangeRequest | TxnRequest) -> None:
        """Send requests in one batch."""
        kinds = {RangeRequest: ReadKind.RANGE, TxnRequest: ReadKind.TXN}
        commands = [(int(kinds[type(request)]), request.SerializeToString()) for request in requests]
        self.receive(self.queue.serve(self.driver.store, BATCH, commands, STATUS))

    def receive(self, effects: list[Effect]) -> None:
        """Receive the queue's messages, as a gateway does."""
        for effect in effects:
            assert isinstance(effect, Send)
            message = effect.message
            self.sent.append(message)
            if isinstance(message, AnswerPiece):
                self._pieces[message.position] = self._pieces.get(message.position, b"") + message.piece
                self.unacknowledged_bytes += len(message.piece)
                continue
            assert isinstance(message, ReadsServed)
            for position, code, body in message.results:
                assert position not in self.answers, "a read is answered once"
                self.answers[position] = (code, self._pieces.pop(position, b"") + body)

    def work(self) -> None:
        """Advance the queue while it has work, without acknowledgements."""
        while self.queue.has_work:
            self.receive(self.queue.advance(self.driver.store, STATUS))

    def acknowledge(self) -> None:
        """Acknowledge all received pieces."""
        self.queue.acknowledged(self.unacknowledged_bytes)
        self.unacknowledged_bytes = 0

    def pairs(self, position: int) -> list[tuple[bytes, bytes]]:
        """Return the pairs of a Range answer."""
        code, body = self.answers[position]
        assert code == ErrorCode.OK
        return [(pair.key, pair.value) for pair in RangeResponse.FromString(body).kvs]

    @property
    def largest_message_bytes(self) -> int:
        """The size of the largest message."""
        sizes = [len(message.piece) for message in self.sent if isinstance(message, AnswerPiece)]
        sizes += [
            sum(len(body) for *_, body in message.results) for message in self.sent if isinstance(message, ReadsServed)
        ]
        return max(sizes)


@pytest.fixture
def reader() -> Reader:
    """A store of 20 keys with 400 KB each."""
    return Reader()


EVERYTHING = [(key, bytes([number]) * LARGE_BYTES) for number, key in enumerate(KEYS)]


def test_reads_over_the_message_limit_wait_for_the_next_message(reader: Reader) -> None:
    """All 200 reads of a batch are answered, and no message exceeds its limit."""
    reader.send_requests(*(RangeRequest(key=KEYS[number % 20]) for number in range(200)))
    assert 0 < len(reader.answers) < 20
    while len(reader.answers) < 200:
        reader.work()
        reader.acknowledge()
    assert [reader.pairs(number) for number in range(200)] == [[EVERYTHING[number % 20]] for number in range(200)]
    assert reader.largest_message_bytes < MESSAGE_ANSWERS_BYTES_MAX + LARGE_BYTES + 1000


def test_large_range_is_sent_in_pieces(reader: Reader) -> None:
    """The joined answer has all pairs, the count and the header."""
    reader.send_requests(ALL)
    reader.work()
    assert reader.pairs(0) == EVERYTHING
    response = RangeResponse.FromString(reader.answers[0][1])
    assert (response.count, response.header.revision) == (20, 21)
    assert reader.largest_message_bytes <= PIECE_BYTES + LARGE_BYTES + 1000


@pytest.mark.parametrize(
    "options",
    [
        {"sort_target": RangeRequest.MOD, "sort_order": RangeRequest.DESCEND},
        {"limit": 15},
        {"revision": 16},
        {"min_mod_revision": 3},
        {"keys_only": True, "sort_target": RangeRequest.VALUE, "sort_order": RangeRequest.DESCEND},
    ],
)
def test_range_options_work_in_pieces(reader: Reader, options: dict[str, int]) -> None:
    """The joined pieces equal the answer in one message."""
    request = RangeRequest(key=ALL.key, range_end=ALL.range_end, **options)  # type: ignore[arg-type]
    reader.send_requests(request)
    reader.work()
    whole = reader.driver.read(ReadKind.RANGE, request, RangeResponse)
    assert RangeResponse.FromString(reader.answers[0][1]) == whole.response


def test_large_txn_of_ranges_is_sent_in_pieces(reader: Reader) -> None:
    """The joined answer has all responses in order."""
    reader.send_requests(
        TxnRequest(success=[RequestOp(request_range=ALL), RequestOp(request_range=RangeRequest(key=KEYS[3]))])
    )
    reader.work()
    response = TxnResponse.FromString(reader.answers[0][1])
    assert [len(answer.response_range.kvs) for answer in response.responses] == [20, 1]
    assert reader.largest_message_bytes <= PIECE_BYTES + LARGE_BYTES + 1000


def test_count_of_a_page_of_large_values_ignores_later_writes(reader: Reader) -> None:
    """The page is long because of its bytes, not its number of keys."""
    reader.send_requests(RangeRequest(key=ALL.key, range_end=ALL.range_end, limit=10))
    reader.driver.put(b"big/new")
    reader.work()
    response = RangeResponse.FromString(reader.answers[0][1])
    assert (len(response.kvs), response.count, response.more) == (10, 20, True)


def test_reads_stop_until_the_gateway_acknowledges(reader: Reader) -> None:
    """The unacknowledged bytes are limited. After an acknowledgement the reads continue."""
    reader.send_requests(*[ALL] * 40)
    reader.work()
    assert len(reader.answers) < 40
    assert reader.unacknowledged_bytes < UNACKNOWLEDGED_BYTES_MAX + PIECE_BYTES + LARGE_BYTES
    while len(reader.answers) < 40:
        assert not reader.queue.has_work
        reader.acknowledge()
        assert reader.queue.has_work
        reader.work()
    assert all(reader.pairs(number) == EVERYTHING for number in range(40))


def test_new_gateway_resets_the_flow_control(reader: Reader) -> None:
    """The previous gateway acknowledges nothing any more. Another gateway does not acknowledge for it."""
    reader.send_requests(*[ALL] * 40)
    reader.work()
    reader.queue.gateway_started("gateway2")
    reader.queue.acknowledged(1 << 30, "gateway2")
    assert not reader.queue.has_work
    reader.queue.gateway_started()
    assert reader.queue.has_work


def test_long_reads_are_limited_to_jobs_max_and_short_ones_are_answered_first(reader: Reader) -> None:
    """Each long read can hold a whole answer in memory."""
    for number in range(2 * SLICE_ROWS):
        reader.driver.put(b"row/%05d" % number)
    rows = RangeRequest(key=b"row/", range_end=b"row0")
    short = RangeRequest(key=b"row/", range_end=b"row0", limit=1)
    reader.send_requests(
        *[rows] * (JOBS_MAX + read_queue.DISCARDED_READS_MAX - 1), short, *[rows] * 30, RangeRequest(key=b"row/00001")
    )
    assert len(reader.queue._jobs) == JOBS_MAX
    short_at = JOBS_MAX + read_queue.DISCARDED_READS_MAX - 1
    assert set(reader.answers) == {short_at, short_at + 31}
    reader.work()
    assert len(reader.answers) == short_at + 32
    assert len({reader.answers[at][1] for at in range(short_at)}) == 1


def test_end_answers_all_reads_with_its_code(reader: Reader) -> None:
    """This includes reads in progress and waiting reads."""
    reader.send_requests(*[ALL] * 30)
    reader.receive(reader.queue.end(ErrorCode.STOPPED, reader.driver.store))
    assert {code for code, _ in reader.answers.values()} == {ErrorCode.STOPPED}
    assert len(reader.answers) == 30
    assert not reader.queue.has_work


def test_large_results_of_commands_are_sent_in_pieces(reader: Reader) -> None:
    """Codes and small bodies stay in the message; the large bodies are replaced by empty ones."""
    large = bytes(range(256)) * (PIECE_BYTES // 100)
    results = ((0, b"small"), (0, large), (int(ErrorCode.KEY_NOT_FOUND), b""), (0, b"x" * (SMALL_BYTES_MAX + 1)))
    effects, left = reader.queue.in_pieces(BATCH, results)
    assert left == ((0, b"small"), (0, b""), (int(ErrorCode.KEY_NOT_FOUND), b""), (0, b""))
    reader.receive(effects)
    assert reader._pieces == {1: large, 3: results[3][1]}
    assert reader.largest_message_bytes == PIECE_BYTES

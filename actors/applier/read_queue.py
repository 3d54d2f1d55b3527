"""The queue of reads: long reads run in slices, large answers are sent in pieces, other reads wait.

The applier calls `advance` between its other tasks.
Invariants: at most `JOBS_MAX` reads are in progress, because each can hold a whole answer in memory; no read advances
while the gateways have not acknowledged `UNACKNOWLEDGED_BYTES_MAX` bytes; every read is answered once.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from actors.runtime.effects import Effect, Send
from actors.runtime.internal_errors import InternalErrors
from protocol.errors import ErrorCode
from protocol.gateway_numbers import sender_of
from protocol.messages.applier_gateway import AnswerPiece, ReadsServed
from protocol.types import Incarnation, Revision
from storage.engine.duration_metrics import RANGE, RANGE_REFUSED
from storage.mvcc.apply_commands import Result
from storage.mvcc.mvcc_store import MvccStore
from storage.mvcc.reads.range_read import PIECE_BYTES, plain_key
from storage.mvcc.reads.read_dispatch import ReadJob, advance_read, choose_begin_read
from storage.mvcc.reads.status_response import StatusFields

JOBS_MAX: Final = 8
"""Limit of long reads in progress."""
MESSAGE_ANSWERS_BYTES_MAX: Final = 4 * 1024 * 1024
"""Limit of answers in one message. Further reads wait, or their answers are sent in pieces."""
UNACKNOWLEDGED_BYTES_MAX: Final = 32 * 1024 * 1024
"""Limit of pieces that the gateways have not acknowledged."""
SMALL_BYTES_MAX: Final = 64 * 1024
"""Answers up to this size are not sent in pieces."""
DISCARDED_READS_MAX: Final = 16
"""When `JOBS_MAX` reads are in progress, `serve` still starts each read to find the short ones. It stops after this
many long reads of a batch."""
_FAILED: Final[Result] = (int(ErrorCode.INTERNAL), b"")

Batch = tuple[Incarnation, int]
"""The gateway's incarnation and the number of a batch of reads."""


class _Waiting(NamedTuple):
    batch: Batch
    position: int
    kind: int
    body: bytes


class _Job(NamedTuple):
    batch: Batch
    position: int
    read: ReadJob
    began: float


class ReadQueue:
    """The reads of one open store."""

    def __init__(self, errors: InternalErrors) -> None:
        self._errors = errors
        self._jobs: deque[_Job] = deque()
        self._waiting: deque[_Waiting] = deque()
        self._unacknowledged_bytes = 0
        self._unacknowledged_by_gateway: dict[str, int] = {}
        self.deferred: list[tuple[Batch, int]] = []
        """Requests that the applier carries out itself (defragmentation): batch and position."""

    @property
    def in_progress(self) -> int:
        """The number of long reads in progress."""
        return len(self._jobs)

    @property
    def has_work(self) -> bool:
        """Whether `advance` has work."""
        return bool(self._jobs or self._waiting) and self._unacknowledged_bytes < UNACKNOWLEDGED_BYTES_MAX

    def allows_compaction(self, compacted: int) -> bool:
        """Whether no read in progress needs revisions that a compaction to `compacted` removes."""
        return all(compacted <= job.read.compaction_max for job in self._jobs)

    def serve(
        self, store: MvccStore, batch: Batch, commands: Sequence[tuple[int, bytes]], status: StatusFields
    ) -> list[Effect]:
        """Answer the short reads and queue the others."""
        effects: list[Effect] = []
        results: list[tuple[int, int, bytes]] = []
        header = store.header(store.revision)
        size = discarded = refused = 0
        timings = store.engine.timings
        began = timings.clock()
        full = len(self._jobs) >= JOBS_MAX
        begin = choose_begin_read(store, is_corrupt=store.is_corrupt)
        for position, (kind, body) in enumerate(commands):
            if size > MESSAGE_ANSWERS_BYTES_MAX or (full and discarded >= DISCARDED_READS_MAX and not plain_key(body)):
                self._waiting.append(_Waiting(batch, position, kind, body))
                continue
            result = self._first_slice(begin, store, kind, body, header, status)
            if not isinstance(result, ReadJob):
                size += len(result[1])
                results.append((position, *result))
                if result[0]:
                    refused += 1
            elif result.deferred:
                self.deferred.append((batch, position))
            elif full:
                # A short read would have been answered by now; this one is long.
                result.slices.close()
                discarded += 1
                self._waiting.append(_Waiting(batch, position, kind, body))
            else:
                self._begin(effects, batch, position, result, began)
                full = len(self._jobs) >= JOBS_MAX
        if results:
            effects.append(_served(store, batch, results))
            each = (timings.clock() - began) / len(results)
            if refused:
                timings.note(RANGE_REFUSED, each, refused)
            timings.note(RANGE, each, len(results) - refused)
        return effects

    def advance(self, store: MvccStore, status: StatusFields) -> list[Effect]:
        """Start one waiting read and run one slice of a read in progress. Call it only if `has_work`."""
        effects: list[Effect] = []
        timings = store.engine.timings
        if self._waiting and len(self._jobs) < JOBS_MAX:
            batch, position, kind, body = self._waiting.popleft()
            begin = choose_begin_read(store, is_corrupt=store.is_corrupt)
            result = self._first_slice(begin, store, kind, body, store.header(store.revision), status)
            if isinstance(result, ReadJob) and result.deferred:
                self.deferred.append((batch, position))
            elif isinstance(result, ReadJob):
                self._begin(effects, batch, position, result, timings.clock())
            else:
                self._answer(effects, store, batch, position, result)
        if self._jobs:
            job = self._jobs.popleft()
            step = self._next_slice(job.read)
            if isinstance(step, tuple):
                timings.note(RANGE_REFUSED if step[0] else RANGE, timings.clock() - job.began)
                self._answer(effects, store, job.batch, job.position, step)
            else:
                self._jobs.append(job)
                if step is not None:
                    self._send_piece(effects, job.batch, job.position, step)
        return effects

    def end(self, code: ErrorCode, store: MvccStore) -> list[Effect]:
        """Answer all reads with `code`: the store is about to close."""
        effects: list[Effect] = []
        for job in self._jobs:
            job.read.slices.close()
            effects.append(_served(store, job.batch, [(job.position, int(code), b"")]))
        effects += [_served(store, each.batch, [(each.position, int(code), b"")]) for each in self._waiting]
        self._jobs.clear()
        self._waiting.clear()
        effects += self.answer_deferred(store, code)
        return effects

    def answer_deferred(self, store: MvccStore, code: ErrorCode) -> list[Effect]:
        """Answer all deferred requests with `code` and no body."""
        deferred, self.deferred = self.deferred, []
        return [_served(store, batch, [(position, int(code), b"")]) for batch, position in deferred]

    def in_pieces(self, batch: Batch, results: tuple[Result, ...]) -> tuple[list[Effect], tuple[Result, ...]]:
        """Return the messages that carry large results in pieces, and the results without those bodies."""
        effects: list[Effect] = []
        left: list[Result] = []
        for position, (code, body) in enumerate(results):
            if len(body) > SMALL_BYTES_MAX:
                self._send_pieces(effects, batch, position, body)
                left.append((code, b""))
            else:
                left.append((code, body))
        return effects, tuple(left)

    def acknowledged(self, size: int, gateway: str = "gateway") -> None:
        """Note that a gateway has consumed `size` bytes of pieces."""
        before = self._unacknowledged_by_gateway.get(gateway, 0)
        self._unacknowledged_by_gateway[gateway] = max(0, before - size)
        self._unacknowledged_bytes -= min(before, size)

    def gateway_started(self, gateway: str = "gateway") -> None:
        """Reset the flow control of a gateway: its previous process acknowledges nothing any more."""
        self._unacknowledged_bytes -= self._unacknowledged_by_gateway.pop(gateway, 0)

    def _first_slice(
        self,
        begin: Callable[..., Result | ReadJob],
        store: MvccStore,
        kind: int,
        body: bytes,
        header: bytes,
        status: StatusFields,
    ) -> Result | ReadJob:
        try:
            return begin(store, kind, body, header, status)
        except Exception as error:  # noqa: BLE001 - only this read fails
            self._errors.report(error, "read")
            return _FAILED

    def _next_slice(self, read: ReadJob) -> Result | bytes | None:
        try:
            return advance_read(read)
        except Exception as error:  # noqa: BLE001 - only this read fails
            self._errors.report(error, "read")
            return _FAILED

    def _begin(self, effects: list[Effect], batch: Batch, position: int, read: ReadJob, began: float) -> None:
        self._jobs.append(_Job(batch, position, read, began))
        if read.piece is not None:
            self._send_piece(effects, batch, position, read.piece)

    def _answer(self, effects: list[Effect], store: MvccStore, batch: Batch, position: int, result: Result) -> None:
        code, body = result
        if len(body) > SMALL_BYTES_MAX:
            self._send_pieces(effects, batch, position, body)
            body = b""
        effects.append(_served(store, batch, [(position, code, body)]))

    def _send_pieces(self, effects: list[Effect], batch: Batch, position: int, body: bytes) -> None:
        for at in range(0, len(body), PIECE_BYTES):
            self._send_piece(effects, batch, position, body[at : at + PIECE_BYTES])

    def _send_piece(self, effects: list[Effect], batch: Batch, position: int, piece: bytes) -> None:
        self._unacknowledged_bytes += len(piece)
        incarnation, batch_number = batch
        gateway = sender_of(batch_number)
        self._unacknowledged_by_gateway[gateway] = self._unacknowledged_by_gateway.get(gateway, 0) + len(piece)
        message = AnswerPiece.make(incarnation=incarnation, batch_number=batch_number, position=position, piece=piece)
        effects.append(Send(gateway, message))


def _served(store: MvccStore, batch: Batch, results: list[tuple[int, int, bytes]]) -> Send:
    incarnation, batch_number = batch
    return Send(
        sender_of(batch_number),
        ReadsServed.make(
            incarnation=incarnation,
            batch_number=batch_number,
            results=tuple(results),
            applied=store.applied,
            revision=Revision(store.revision),
        ),
    )

"""The applier's answers: short ones go with their batch, all others follow one by one (`CallAnswered`).

A read that does not end in its first slice, and a postponed response of a command, is a job. It runs in slices between
the applier's other tasks and writes its response to a spool. A job begins at once while few are running. Otherwise its
result in the batch is `QUEUED`, and the gateway, which knows the clients, resumes it when it is their turn.
Invariants: a message has about `ROOM_BYTES` of responses at most; a command that was applied gets its response or
`RESPONSE_LOST`; a queued read leaves nothing here; a compaction waits only for jobs that are older than it.
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from actors.runtime.effects import Effect, Send
from actors.runtime.internal_errors import InternalErrors
from actors.runtime.scheduler import WAIT_S_MAX
from protocol.errors import ClientError, ErrorCode
from protocol.messages.gateway_applier import CallAnswered, ReadsServed, ResumeCall, Ticket
from protocol.types import Incarnation, Index, Revision
from storage.engine.engine import RANGE, RANGE_REFUSED, SLICE_BYTES
from storage.mvcc.apply import Result
from storage.mvcc.compaction import READER_WAIT_MS_MAX
from storage.mvcc.postponed import ROOM_BYTES
from storage.mvcc.reads import NO_COMPACTION, ReadJob, advance_read, choose_begin_read, is_short_read, job_of
from storage.mvcc.status import StatusFields
from storage.mvcc.store import BatchResults, MvccStore
from storage.spool import IN_MEMORY_BYTES_MAX, Spool, SpoolDirectory

EAGER_JOBS_MAX: Final = 2
"""While fewer jobs run, a new one does not wait for the gateway, so that a lone client loses no time."""
LARGE_BYTES_MIN: Final = 64 * 1024
BATCH_SLICES_MAX: Final = 4
"""A read must be tried to find out whether it is short. When the long reads of a batch and its large responses add up
to this many slices, or after the time for which others can wait, only surely short ones are tried."""
EQUAL_JOBS_MAX: Final = 4
"""The long reads of one connection, and one more."""
_PENDING: Final = int(ErrorCode.PENDING)
_QUEUED: Final = int(ErrorCode.QUEUED)

BeginRead = Callable[..., Result | ReadJob]


class _Job(NamedTuple):
    read: ReadJob
    spool: Spool
    began: float
    is_command: bool


class ReadQueue:
    """The jobs of one open store."""

    def __init__(self, spools: SpoolDirectory, response_bytes_max: int, errors: InternalErrors) -> None:
        self._spools = spools
        self._response_bytes_max = response_bytes_max
        self._errors = errors
        self._slices = 0
        self._favourite: Ticket | None = None
        self._jobs: dict[Ticket, _Job] = {}
        """The one whose turn is next comes first."""
        self._postponed: dict[Ticket, ReadJob] = {}
        """Responses of commands that wait for `resume`, the oldest first."""
        self._resumed: dict[Ticket, tuple[int, bytes]] = {}
        """Reads before their first slice, which needs its turn too: that of a txn has all its compares."""
        self._after_compaction: dict[Ticket, tuple[int, bytes]] = {}
        """Hashes, which would stop a compaction without end, and defragmentations, which would free too little."""
        self.defragmentations: list[Ticket] = []
        """Requests that the applier carries out itself."""

    @property
    def in_progress(self) -> int:
        return len(self._jobs)

    def has_work(self, store: MvccStore) -> bool:
        return bool(self._jobs or self._resumed) or (bool(self._after_compaction) and not store.compacting)

    def oldest_needed(self, store: MvccStore) -> int:
        """Return the revision beyond which the store's compaction must not walk yet."""
        needed = [job.read.compaction_max for job in self._jobs.values()]
        if self._postponed:
            needed.append(next(iter(self._postponed.values())).compaction_max)
        return min([store.compacted, *needed])

    # --- batches ---------------------------------------------------------------------------------

    def serve(
        self,
        store: MvccStore,
        incarnation: Incarnation,
        batch_number: int,
        commands: Sequence[tuple[int, bytes]],
        status: StatusFields,
        waited_ms: int,
    ) -> Effect:
        """Return the results of a batch of reads."""
        results: list[Result] = []
        header = store.header(store.revision)
        size = bulk_bytes = refused = later = 0
        timings = store.engine.timings
        began = timings.clock()
        begin = choose_begin_read(store, is_corrupt=store.is_corrupt)
        for position, (kind, body) in enumerate(commands):
            code = _QUEUED
            has_time = bulk_bytes < BATCH_SLICES_MAX * SLICE_BYTES and timings.clock() - began < WAIT_S_MAX
            if (has_time or is_short_read(kind, body)) and size <= ROOM_BYTES:
                result = self._first_slice(begin, store, kind, body, header, status)
                if not isinstance(result, ReadJob) and len(result[1]) <= IN_MEMORY_BYTES_MAX:
                    size += len(result[1])
                    bulk_bytes += len(result[1]) if len(result[1]) >= LARGE_BYTES_MIN else 0
                    results.append(result)
                    refused += result[0] != 0
                    continue
                bulk_bytes += SLICE_BYTES
                if len(self._jobs) < EAGER_JOBS_MAX or (isinstance(result, ReadJob) and result.deferred):
                    self._start_read(store, (incarnation, batch_number, position), (kind, body), result)
                    code = _PENDING
            later += 1
            results.append((code, b""))
        took_s = timings.clock() - began
        if len(results) > later:
            each = took_s / (len(results) - later)
            if refused:
                timings.note(RANGE_REFUSED, each, refused)
            timings.note(RANGE, each, len(results) - later - refused)
        served = ReadsServed.make(
            incarnation=incarnation,
            batch_number=batch_number,
            results=tuple(results),
            applied=store.applied,
            revision=Revision(store.revision),
            took_us=int(1e6 * took_s),
            waited_ms=waited_ms,
        )
        return Send("gateway", served)

    def postpone(self, store: MvccStore, applied: BatchResults, compacted: int) -> tuple[Result, ...]:
        """Take over the postponed responses of an entry, before which the store was compacted up to `compacted`.

        Returns:
            The results for `CommandsApplied`.
        """
        results = list(applied.results)
        positions = [position for position, result in enumerate(results) if result[0] == _QUEUED]
        for position, response in zip(positions, applied.postponed, strict=True):
            ticket = (applied.origin.incarnation, applied.origin.batch_number, position)
            read = ReadJob(response.read(), compacted, None)
            if len(self._jobs) < EAGER_JOBS_MAX:
                self._start(store, ticket, read, is_command=True)
                results[position] = (_PENDING, b"")
            else:
                self._postponed[ticket] = read
        return tuple(results)

    # --- jobs ------------------------------------------------------------------------------------

    def resume(self, store: MvccStore, message: ResumeCall) -> None:
        """Start the job of a call whose result was `QUEUED`."""
        if message.read is not None:
            self._resumed[message.ticket] = message.read
        elif message.ticket in self._postponed:  # otherwise `end` has answered it
            self._start(store, message.ticket, self._postponed.pop(message.ticket), is_command=True)

    def advance(self, store: MvccStore, status: StatusFields) -> list[Effect]:
        """Run one slice of one job. Call it only if `has_work`."""
        waiting = self._after_compaction if self._after_compaction and not store.compacting else self._resumed
        if waiting:
            ticket = next(iter(waiting))
            self._read_again(store, ticket, waiting.pop(ticket), status)
        if not self._jobs:
            return []
        ticket = self._next_job()
        job = self._jobs.pop(ticket)
        timings = store.engine.timings
        holds_compaction = store.compacting and NO_COMPACTION < job.read.compaction_max < store.compacted
        is_late = holds_compaction and (timings.clock() - job.began) * 1000 > READER_WAIT_MS_MAX
        code, response = (int(ErrorCode.COMPACTED), b"") if is_late else self._next_slice(job, ticket)
        if code == _PENDING:
            return []
        if not job.is_command:
            timings.note(RANGE_REFUSED if code else RANGE, timings.clock() - job.began)
        if code:
            _stop(job)
        return [answered(store, ticket, int(ErrorCode.RESPONSE_LOST) if code and job.is_command else code, response)]

    def _next_job(self) -> Ticket:
        """Jobs take turns. But many would all miss their deadlines, so a young one then gets most slices to its end."""
        jobs, self._slices = self._jobs, self._slices + 1
        if len(jobs) <= EQUAL_JOBS_MAX or self._slices % 3 == 0:
            return next(iter(jobs))
        if self._favourite is None or self._favourite not in jobs:
            self._favourite = max(jobs, key=lambda ticket: jobs[ticket].began)
        return self._favourite

    def drop(self, tickets: Sequence[Ticket]) -> None:
        """Forget calls that nobody waits for."""
        for ticket in tickets:
            self._postponed.pop(ticket, None)
            self._resumed.pop(ticket, None)
            self._after_compaction.pop(ticket, None)
            job = self._jobs.pop(ticket, None)
            if job is not None:
                _stop(job)

    def gateway_started(self) -> None:
        """Drop the calls of the previous gateway, and the files that it has not taken."""
        self.drop(self._tickets())
        self._spools.clear()

    def end(self, code: ErrorCode, store: MvccStore | None) -> list[Effect]:
        """Answer all calls with `code`, which must leave the outcome open: the store is about to close."""
        tickets = self._tickets()
        self.drop(tickets)
        return [answered(store, ticket, int(code), b"") for ticket in tickets] + self.defragmented(store, code)

    def defragmented(self, store: MvccStore | None, code: ErrorCode) -> list[Effect]:
        """Answer all requests for a defragmentation with `code`."""
        tickets, self.defragmentations = self.defragmentations, []
        return [answered(store, ticket, int(code), b"") for ticket in tickets]

    def _tickets(self) -> list[Ticket]:
        return [*self._jobs, *self._postponed, *self._resumed, *self._after_compaction]

    def _first_slice(
        self, begin: BeginRead, store: MvccStore, kind: int, body: bytes, header: bytes, status: StatusFields
    ) -> Result | ReadJob:
        try:
            return begin(store, kind, body, header, status)
        except Exception as error:  # noqa: BLE001 - only this read fails
            return int(self._errors.report(error, "read")), b""

    def _read_again(self, store: MvccStore, ticket: Ticket, request: tuple[int, bytes], status: StatusFields) -> None:
        begin = choose_begin_read(store, is_corrupt=store.is_corrupt)
        result = self._first_slice(begin, store, request[0], request[1], store.header(store.revision), status)
        self._start_read(store, ticket, request, result)

    def _start_read(
        self, store: MvccStore, ticket: Ticket, request: tuple[int, bytes], result: Result | ReadJob
    ) -> None:
        if not isinstance(result, ReadJob):
            self._start(store, ticket, job_of(result), is_command=False)
        elif store.compacting and (result.deferred or result.compaction_max == NO_COMPACTION):
            self._after_compaction[ticket] = request
        elif result.deferred:
            self.defragmentations.append(ticket)
        else:
            self._start(store, ticket, result, is_command=False)

    def _start(self, store: MvccStore, ticket: Ticket, read: ReadJob, *, is_command: bool) -> None:
        spool = Spool(self._spools, self._response_bytes_max, is_for_gateway=True)
        self._jobs[ticket] = _Job(read, spool, store.engine.timings.clock(), is_command)

    def _next_slice(self, job: _Job, ticket: Ticket) -> tuple[int, bytes | str]:
        """Return `PENDING` and put the job last in turn, or return its error, or its response as `Spool.finish`."""
        try:
            if job.read.piece and not job.spool.size:
                job.spool.write(job.read.piece)
            step = advance_read(job.read)
            if not isinstance(step, tuple):
                job.spool.write(step or b"")
                self._jobs[ticket] = job
                return _PENDING, b""
            if step[0]:
                return step
            job.spool.write(step[1])
            return 0, job.spool.finish()
        except ClientError as error:
            return int(error.code), b""
        except Exception as error:  # noqa: BLE001 - only this read fails
            return int(self._errors.report(error, "read")), b""


def _stop(job: _Job) -> None:
    job.read.slices.close()
    job.spool.discard()


def answered(store: MvccStore | None, ticket: Ticket, code: int, response: bytes | str) -> Effect:
    """Return the message that answers a call after its batch; `response` is as from `Spool.finish`."""
    is_small = isinstance(response, bytes)
    message = CallAnswered.make(
        ticket=ticket,
        code=code,
        body=response if is_small else b"",
        spool=None if is_small else response,
        applied=Index(0) if store is None else store.applied,
        revision=Revision(0 if store is None else store.revision),
    )
    return Send("gateway", message)

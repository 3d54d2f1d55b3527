"""Calls that the applier answers after their batch: long reads, large responses, and physical compactions.

A `PENDING` call is answered without our doing. A `QUEUED` one waits here, because only the gateway knows the clients:
they take turns for the applier's few places. So a client's bulk work delays neither the batches nor other clients'
bulk work, and no more answers are on their way than there are places.
Invariants: the applier is told about every call that it keeps and nobody waits for; every spool is taken.
"""

from collections import Counter
from typing import Final

from actors.gateway.core.admission import STANDING_MS
from actors.gateway.core.batches import Batch
from actors.gateway.core.calls import Call, Calls, Cost
from actors.gateway.core.sharing import FairQueue, Holder, Path
from actors.gateway.core.spools import ClientSpools
from actors.gateway.core.watermark import Watermark
from actors.runtime.scheduler import TurnHook
from protocol.errors import ClientError, ErrorCode
from protocol.messages.gateway_applier import CallAnswered, DropCalls, ResumeCall, Ticket
from protocol.types import Incarnation, Millis
from storage.spool import Body, whole

PLACES_MAX: Final = (12, 10, 8, 6, 3)
"""Calls that the applier works on: for this gateway, and for each branch of a `Holder.path`, down to the connection.

Each needs a few MiB, or twice `limits.max_sorted_bytes`. A call can keep its place for minutes, so every branch leaves
some to its siblings."""
PENDING: Final = int(ErrorCode.PENDING)
QUEUED: Final = int(ErrorCode.QUEUED)


def _branches(holder: Holder) -> list[Path]:
    return [holder.path[:depth] for depth in range(1, len(PLACES_MAX))]


class _Owed:
    """Similar commands that are applied, and whose responses the applier still has to read."""

    def __init__(self, since: Millis) -> None:
        self.since = since
        self.count = 0
        self.of_holders: Counter[Holder] = Counter()
        self.answered = 0


class LateAnswers:
    """The calls of one gateway that wait for `CallAnswered`."""

    def __init__(self, calls: Calls, watermark: Watermark, spools: ClientSpools) -> None:
        self.owed: dict[Cost, _Owed] = {}
        self._calls = calls
        self._watermark = watermark
        self._spools = spools
        self._waiting: dict[Ticket, Call] = {}
        self._reads: set[Ticket] = set()
        """The keys of `_waiting` that are not commands."""
        self._queued: dict[Holder, dict[Ticket, None]] = {}
        self._turns: FairQueue[Holder] = FairQueue()
        """The keys of `_queued`."""
        self._resumed: dict[Ticket, Holder] = {}
        self._took_ms = 0
        """How long the last call with an answer has had its place."""
        self._dropped: list[Ticket] = []
        self._hook = TurnHook(calls.scheduler, self._tell_applier)
        calls.rooms.append(self)

    def answer_batch(self, batch: Batch, results: tuple[tuple[int, bytes], ...], *, is_read: bool) -> None:
        """Answer the calls of a batch, and keep those whose answer comes later."""
        assert len(results) == len(batch.calls), "each call has a result"
        for position, call in enumerate(batch.calls):
            code, body = results[position]
            if code != PENDING and code != QUEUED:
                self._calls.answer(call, code, body)
            else:
                self._add((batch.origin.incarnation, batch.number, position), call, code, is_read=is_read)

    def drop_batch(self, incarnation: Incarnation, number: int, results: tuple[tuple[int, bytes], ...]) -> None:
        """Tell the applier that nobody waits for the late answers of a batch."""
        for position, (code, _) in enumerate(results):
            if code in (PENDING, QUEUED):
                self._drop((incarnation, number, position))

    def _add(self, ticket: Ticket, call: Call, code: int, *, is_read: bool) -> None:
        if not call.is_open:
            self._drop(ticket)
            return
        self._calls.extend(call)
        call.late_since = self._calls.scheduler.now
        self._waiting[ticket] = call
        if is_read:
            self._reads.add(ticket)
        else:
            owed = self.owed.setdefault(call.cost, _Owed(self._calls.scheduler.now))
            owed.count += 1
            owed.of_holders[call.credentials.holder] += 1
        if code == QUEUED:
            holder = call.credentials.holder
            self._queued.setdefault(holder, {})[ticket] = None
            self._turns.append(holder.path, holder)
            self._hook.plan()

    def wait_ms(self, cost: Cost, holder: Holder) -> int:
        """Return how long the response of one more such command would wait, if they queue for more than a burst."""
        owed = self.owed.get(cost)
        if owed is None or owed.count <= PLACES_MAX[-1]:
            return 0
        if 2 * (owed.of_holders[holder] + 1) * len(owed.of_holders) < owed.count:  # it has under half of its share
            return 0
        stood_ms = self._calls.scheduler.now - owed.since
        return owed.count * stood_ms // max(1, owed.answered) if stood_ms >= STANDING_MS else 0

    def _drop(self, ticket: Ticket) -> None:
        self._dropped.append(ticket)
        self._hook.plan()

    def on_answered(self, message: CallAnswered) -> None:
        """Answer a call if it still waits; take its spool in any case."""
        is_read = message.ticket in self._reads
        if message.ticket in self._resumed:
            self._took_ms = self._calls.scheduler.now - self._waiting[message.ticket].queued_at
        call = self._forget(message.ticket)
        code = message.code
        try:
            body: Body = message.body if message.spool is None else self._spools.directory.take(message.spool)
            if call is not None and call.is_open:
                body = whole(body) if call.id is None else body
                self._spools.admit(call.credentials.holder, body)
        except ClientError as error:
            code, body = int(error.code if is_read else ErrorCode.RESPONSE_LOST), b""
        if call is not None:
            if call.cost in self.owed:
                self.owed[call.cost].answered += 1
            self._watermark.advance(message.applied, message.revision)
            self._calls.answer(call, code, body)

    def _tell_applier(self) -> bool:
        scheduler = self._calls.scheduler
        if self._dropped:
            scheduler.send("applier", DropCalls.make(tickets=tuple(self._dropped)))
            self._dropped = []
        skipped: list[Holder] = []
        taken = Counter([branch for holder in self._resumed.values() for branch in _branches(holder)])
        while self._turns and len(self._resumed) < PLACES_MAX[0]:
            holder = self._turns.popleft()
            if any(taken[branch] >= PLACES_MAX[len(branch)] for branch in _branches(holder)):
                skipped.append(holder)
                continue
            ticket = self._next_of(holder)
            self._unqueue(holder, ticket)
            if holder in self._queued:
                self._turns.append(holder.path, holder)
            call = self._waiting[ticket]
            if ticket in self._reads:
                self._calls.refuse_if_late(call, 2 * self._took_ms)
            if not call.is_open:
                continue
            taken.update(_branches(holder))
            self._resumed[ticket], call.queued_at = holder, scheduler.now
            read = (call.kind, call.request) if ticket in self._reads else None
            scheduler.send("applier", ResumeCall.make(ticket=ticket, read=read))
        for holder in skipped:
            self._turns.append(holder.path, holder)
        return False

    def _next_of(self, holder: Holder) -> Ticket:
        """Return the oldest call, but begin no stream while a begun one waits. Or under overload none would end."""
        tickets, passing = self._queued[holder], list[Ticket]()
        oldest = next(iter(tickets))
        if self._begins_stream(oldest):  # it can need any number of further reads
            self._calls.refuse_if_late(self._waiting[oldest])
        if not self._begins_stream(oldest):
            return oldest
        for ticket in tickets:
            if not self._begins_stream(ticket):
                passing.append(ticket)
                if self._waiting[ticket].id is None:
                    return passing[0]
        return oldest

    def _begins_stream(self, ticket: Ticket) -> bool:
        call = self._waiting[ticket]
        return call.id is None and call.is_new_work and call.is_open and ticket in self._reads

    def applier_started(self) -> list[Call]:
        """Fail the commands, whose responses the previous applier has lost; return the reads, to be sent again."""
        reads: list[Call] = []
        for ticket, call in list(self._waiting.items()):
            is_read = ticket in self._reads
            self._forget(ticket)
            if is_read:
                reads.append(call)
            else:
                self._calls.answer(call, ErrorCode.TIMEOUT_CONNECTION_LOST, b"")
        return reads

    def waiting_calls(self) -> list[Call]:
        return list(self._waiting.values())

    def drop_closed(self) -> None:
        for ticket in [ticket for ticket, call in self._waiting.items() if not call.is_open]:
            self._forget(ticket)
            self._drop(ticket)

    def _forget(self, ticket: Ticket) -> Call | None:
        call = self._waiting.pop(ticket, None)
        if call is not None and ticket not in self._reads:
            owed, holder = self.owed[call.cost], call.credentials.holder
            owed.count -= 1
            owed.of_holders[holder] -= 1
            if not owed.of_holders[holder]:
                del owed.of_holders[holder]
            if not owed.count:
                del self.owed[call.cost]
        self._reads.discard(ticket)
        if self._resumed.pop(ticket, None) is not None:
            self._hook.plan()
            if call is not None and self._queued:
                now = self._calls.scheduler.now
                call.cost.note_work(1000.0 * (now - call.queued_at), call.cancelled_after_ms, now)
        elif call is not None and call.credentials.holder in self._queued:
            self._unqueue(call.credentials.holder, ticket)
        return call

    def _unqueue(self, holder: Holder, ticket: Ticket) -> None:
        tickets = self._queued[holder]
        tickets.pop(ticket, None)
        if not tickets:
            del self._queued[holder]
            self._turns.discard(holder)

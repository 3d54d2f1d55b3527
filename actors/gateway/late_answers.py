"""Calls that the applier answers after their batch: long reads, large responses, and physical compactions.

A `PENDING` call is answered without our doing. A `QUEUED` one waits here, because only the gateway knows the clients:
they take turns for the applier's few places. So a client's bulk work delays neither the batches nor other clients'
bulk work, and no more answers are on their way than there are places.
Invariants: the applier is told about every call that it keeps and nobody waits for; every spool is taken.
"""

from collections import Counter
from collections.abc import Callable
from typing import Final, NamedTuple

from actors.gateway.open_calls import OpenCalls
from actors.gateway.request_batcher import Batch, Request
from actors.gateway.sharing.holder import Holder, Path
from actors.gateway.sharing.queue import FairQueue
from actors.gateway.sharing.spools import ClientSpools
from actors.runtime.effects import Effect, Send
from protocol.errors import ClientError, ErrorCode
from protocol.messages.applier_gateway import CallAnswered, DropCalls, ResumeCall, Ticket
from protocol.types import Millis
from storage.spool import Body, whole

PLACES_MAX: Final = (12, 10, 8, 6, 3)
"""Calls that the applier works on: for this gateway, and for each branch of a `Holder.path`, down to the connection.

Each needs a few MiB, or `SORTED_BYTES_MAX` if it sorts. A call can keep its place for minutes, so every branch leaves
some to its siblings."""
LATE_TIMEOUT_MS: Final = 3_600_000
"""The usual timeout is for a request that does not get through. etcd has none for the work on its response."""
PENDING: Final = int(ErrorCode.PENDING)
QUEUED: Final = int(ErrorCode.QUEUED)


class _Call(NamedTuple):
    call_id: int
    holder: Holder
    read: tuple[int, bytes] | None
    """The kind and body of a read; None for a command."""


def _branches(holder: Holder) -> list[Path]:
    return [holder.path[:depth] for depth in range(1, len(PLACES_MAX))]


class LateAnswers:
    """The calls of one gateway that wait for `CallAnswered`."""

    def __init__(self, calls: OpenCalls, spools: ClientSpools, answer: Callable[[int, int, Body], None]) -> None:
        self.has_work = False
        """Whether `take` can have messages."""
        self._open_calls = calls
        self._spools = spools
        self._answer = answer
        self._calls: dict[Ticket, _Call] = {}
        self._queued: dict[Holder, dict[Ticket, None]] = {}
        self._turns: FairQueue[Holder] = FairQueue()
        """The keys of `_queued`."""
        self._resumed: dict[Ticket, Holder] = {}
        self._dropped: list[Ticket] = []

    def add(self, ticket: Ticket, batch: Batch, code: int, now: Millis, *, is_read: bool) -> None:
        """Wait for a call of `batch` whose result is `PENDING` or `QUEUED`."""
        call_id, kind, body = batch.request(ticket[2])
        if not self._open_calls.is_open(call_id):
            self.drop(ticket)
            return
        self._open_calls.extend(call_id, Millis(now + LATE_TIMEOUT_MS))
        holder = self._open_calls.holder_of(call_id)
        self._calls[ticket] = _Call(call_id, holder, (kind, body) if is_read else None)
        if code == QUEUED:
            self._queued.setdefault(holder, {})[ticket] = None
            self._turns.append(holder.path, holder)
            self.has_work = True

    def drop(self, ticket: Ticket) -> None:
        """Tell the applier that nobody waits for a call."""
        self._dropped.append(ticket)
        self.has_work = True

    def waits_for(self, ticket: Ticket) -> bool:
        """Return whether a call was added and is not answered or given up."""
        return ticket in self._calls

    def body_of(self, message: CallAnswered) -> Body | None:
        """Return the response of a message, or None if its spool is lost. Call this once for every message."""
        try:
            return message.body if message.spool is None else self._spools.directory.take(message.spool)
        except ClientError:
            return None

    def on_answered(self, ticket: Ticket, code: int, body: Body | None) -> None:
        """Answer a call with the result of `body_of`, if it still waits."""
        call = self._forget(ticket)
        if call is None or not self._open_calls.is_open(call.call_id):
            return
        try:
            if body is None:
                raise ClientError(ErrorCode.SPOOL_FAILED)
            if call.call_id < 0:
                body = whole(body)
            self._spools.admit(call.holder, body)
        except ClientError as error:
            code, body = int(ErrorCode.RESPONSE_LOST if call.read is None else error.code), b""
        self._answer(call.call_id, code, body)

    def take(self) -> list[Effect]:
        """Return the messages to the applier; called at the end of a turn."""
        self.has_work = False
        effects: list[Effect] = []
        if self._dropped:
            effects.append(Send("applier", DropCalls.make(tickets=tuple(self._dropped))))
            self._dropped = []
        skipped: list[Holder] = []
        taken = Counter([branch for holder in self._resumed.values() for branch in _branches(holder)])
        while self._turns and len(self._resumed) < PLACES_MAX[0]:
            holder = self._turns.popleft()
            if any(taken[branch] >= PLACES_MAX[len(branch)] for branch in _branches(holder)):
                skipped.append(holder)
                continue
            taken.update(_branches(holder))
            ticket = next(iter(self._queued[holder]))
            self._unqueue(holder, ticket)
            if holder in self._queued:
                self._turns.append(holder.path, holder)
            self._resumed[ticket] = holder
            effects.append(Send("applier", ResumeCall.make(ticket=ticket, read=self._calls[ticket].read)))
        for holder in skipped:
            self._turns.append(holder.path, holder)
        return effects

    def forget_closed(self) -> None:
        """Give up the calls that are cancelled or have expired."""
        for ticket in [ticket for ticket, call in self._calls.items() if not self._open_calls.is_open(call.call_id)]:
            self._forget(ticket)
            self.drop(ticket)

    def applier_started(self) -> list[Request]:
        """Fail the commands, whose responses the previous applier has lost; return the reads, to be sent again."""
        reads: list[Request] = []
        for ticket, call in list(self._calls.items()):
            self._forget(ticket)
            if call.read is None:
                self._answer(call.call_id, ErrorCode.TIMEOUT_CONNECTION_LOST, b"")
            else:
                reads.append((call.call_id, call.read[0], call.read[1]))
        return reads

    def calls(self, *, reads: bool) -> list[int]:
        """Return the ids of the reads, or of the commands."""
        return [call.call_id for call in self._calls.values() if (call.read is not None) == reads]

    def _forget(self, ticket: Ticket) -> _Call | None:
        call = self._calls.pop(ticket, None)
        if call is not None and self._resumed.pop(ticket, None) is not None:
            self.has_work = True
        elif call is not None and call.holder in self._queued:
            self._unqueue(call.holder, ticket)
        return call

    def _unqueue(self, holder: Holder, ticket: Ticket) -> None:
        tickets = self._queued[holder]
        tickets.pop(ticket, None)
        if not tickets:
            del self._queued[holder]
            self._turns.discard(holder)

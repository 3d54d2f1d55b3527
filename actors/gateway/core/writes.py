"""The way of commands: batches go to raft, and the applier answers them, or an early reply.

Invariants: only a batch that raft has refused is proposed again, with the same number, so that the applier recognises a
duplicate; the calls of other batches fail when the outcome is unknown.
"""

from collections.abc import Callable

from actors.gateway.core.batches import Batch, Batcher, BatchNumbers
from actors.gateway.core.calls import Call, Calls
from actors.gateway.core.early_replies import EarlyReplies
from actors.gateway.core.late_answers import LateAnswers
from actors.gateway.core.quota import Quota
from actors.gateway.core.scheduler import Timer, TurnHook
from actors.gateway.core.watermark import Watermark
from protocol.commands import CommandKind
from protocol.errors import ErrorCode
from protocol.messages.gateway_applier import CommandsApplied
from protocol.messages.gateway_raft import BatchCommitted, ProposalRefused, ProposeBatch
from protocol.types import Index


class Writes:
    """The commands of one gateway."""

    def __init__(
        self,
        calls: Calls,
        numbers: BatchNumbers,
        watermark: Watermark,
        late: LateAnswers,
        early: EarlyReplies,
        quota: Quota,
        has_leader: Callable[[], bool],
    ) -> None:
        self.batcher = Batcher(
            calls,
            numbers,
            self._propose,
            is_ready=has_leader,
            inflight_max=8,
            as_user=int(CommandKind.AS_USER),
            is_for_log=True,
        )
        self._scheduler = calls.scheduler
        self._watermark = watermark
        self._late = late
        self._early = early
        self._quota = quota
        self._has_leader = has_leader
        self._refused: dict[int, None] = {}
        """The numbers of batches in flight that are to be proposed again."""
        self._retry_hook = TurnHook(calls.scheduler, self._propose_again)
        self._retry_timer = Timer(calls.scheduler)

    def add(self, call: Call, kind: int, body: bytes) -> None:
        call.is_unapplied = True
        self.batcher.add(call, kind, body)

    def _propose(self, batch: Batch) -> None:
        for call in batch.calls:
            call.can_take_effect = True
        self._send(batch, self._early.offer(batch, is_alone=len(self.batcher.inflight) == 1))

    def _send(self, batch: Batch, after: Index | None) -> None:
        proposal = ProposeBatch.make(batch_number=batch.number, data=batch.encode(), after=after)
        self._scheduler.send("raft", proposal)

    def on_committed(self, message: BatchCommitted) -> None:
        batch = self.batcher.inflight.get(message.batch_number)
        results = None if batch is None else self._early.results(batch, message)
        if batch is not None and results is not None:
            self._answer(batch, results)

    def on_applied(self, message: CommandsApplied) -> None:
        self._watermark.advance(message.applied, message.revision)
        batch = self.batcher.inflight.get(message.batch_number)
        # A restarted applier replays batches of an earlier gateway, with the same numbers.
        if batch is not None and message.incarnation == batch.origin.incarnation:
            batch.note_work(message.took_ms)
            self._answer(batch, message.results)
        else:
            self._late.drop_batch(message.incarnation, message.batch_number, message.results)

    def _answer(self, batch: Batch, results: tuple[tuple[int, bytes], ...]) -> None:
        self.batcher.answered(batch.number)
        self._quota.applied(batch.size, len(batch.calls))
        for call in batch.calls:
            call.is_unapplied = False
        self._late.answer_batch(batch, results, is_read=False)

    def on_refused(self, message: ProposalRefused) -> None:
        """Propose a refused batch again after a pause; fail its calls if the node is too busy."""
        if message.code == ErrorCode.TOO_MANY_REQUESTS:
            self.batcher.fail(message.batch_number, message.code)
        elif message.batch_number in self.batcher.inflight:
            self._refused[message.batch_number] = None
            self.batcher.pause()
            self._retry_hook.plan()

    def _propose_again(self) -> bool:
        is_paused = self._scheduler.now < self.batcher.paused_until
        self._retry_timer.set(self.batcher.paused_until if is_paused else None)
        if is_paused or not self._has_leader():
            return True
        self.batcher.forget_abandoned()
        for number in self._refused:
            if number in self.batcher.inflight:
                self._send(self.batcher.inflight[number], None)
        self._refused = {}
        return False

    def fail_proposed(self, code: ErrorCode) -> None:
        """Fail the calls of all batches whose outcome is unknown."""
        for number in [number for number in self.batcher.inflight if number not in self._refused]:
            self.batcher.fail(number, code)

"""The way of commands: batches go to raft, and the applier answers them, or an early reply.

Invariants: a batch is proposed again after a refusal or a change of the leader, always with the same number. The
applier runs only the first copy in the log (`storage.dedup`), so its answer is the true outcome.
"""

from collections.abc import Callable
from zlib import crc32

from actors.gateway.core.admission import SLOW_MS, slack_ms
from actors.gateway.core.batches import Batch, Batcher, BatchNumbers
from actors.gateway.core.calls import Call, Calls
from actors.gateway.core.early_replies import EarlyReplies
from actors.gateway.core.late_answers import LateAnswers
from actors.gateway.core.quota import Quota
from actors.gateway.core.watermark import Watermark
from actors.runtime.scheduler import Timer, TurnHook
from protocol.commands import CommandKind
from protocol.errors import ClientError, ErrorCode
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
        is_alone: Callable[[], bool],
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
        self.batcher.is_alone = is_alone
        self._scheduler = calls.scheduler
        self._numbers = numbers
        self._watermark = watermark
        self._late = late
        self._early = early
        self._quota = quota
        self._has_leader = has_leader
        self._to_repeat: set[int] = set()
        """The numbers of batches in flight that are to be proposed again."""
        # Before new batches, whose numbers could move the applier's window past the old ones.
        self._retry_hook = TurnHook(calls.scheduler, self._propose_again, adds_calls=True)
        self._retry_timer = Timer(calls.scheduler)

    def add(self, call: Call, kind: int, body: bytes) -> None:
        call.is_unapplied = True
        if self._late.owed and call.can_be_refused:  # the window does not see this part of their work
            admission, now = self.batcher.admission, self._scheduler.now
            if 3 * self._late.wait_ms(admission.cost_of(call, now), call.credentials.holder) > admission.timeout_ms(
                call, now
            ):
                raise ClientError(ErrorCode.TOO_MANY_REQUESTS)
        self.batcher.add(call, kind, body)

    def _propose(self, batch: Batch) -> None:
        for call in batch.calls:
            call.can_take_effect = True
            if call.credentials.holder.has_one_queue:
                batch.ordered.add(call.credentials.holder)
        self._send(batch, self._early.offer(batch, is_alone=len(self.batcher.inflight) == 1))

    def _send(self, batch: Batch, after: Index | None) -> None:
        data = batch.encode()
        batch.crc = crc32(data)
        wait_ms = max(SLOW_MS, slack_ms(batch.calls[0], self._scheduler.now)) if batch.is_slow else 0
        timeout_ms = max(1, batch.due - self._scheduler.now)
        message = ProposeBatch.make(
            batch_number=batch.number, data=data, after=after, wait_ms=wait_ms, timeout_ms=timeout_ms
        )
        self._scheduler.send("raft", message)

    def on_committed(self, message: BatchCommitted) -> None:
        batch = self.batcher.inflight.get(message.batch_number)
        results = None if batch is None else self._early.results(batch, message)
        if batch is not None and results is not None:
            self._answer(batch, results)

    def on_applied(self, message: CommandsApplied) -> None:
        self._watermark.advance(message.applied, message.revision)
        batch = self.batcher.inflight.get(message.batch_number)
        # A restarted applier replays batches of an earlier gateway, with the same numbers.
        if batch is not None and message.incarnation == batch.origin.incarnation and message.crc in (None, batch.crc):
            self.batcher.measure(batch, message.took_us, message.waited_ms)
            self._early.unmeasured_us = 0.0
            self._answer(batch, message.results)
        else:
            self._numbers.skip(message.incarnation, message.batch_number)
            self._late.drop_batch(message.incarnation, message.batch_number, message.results)

    def _answer(self, batch: Batch, results: tuple[tuple[int, bytes], ...]) -> None:
        self.batcher.answered(batch.number)
        self._quota.applied(batch, results, self._watermark.applied, self.batcher)
        for call in batch.calls:
            call.is_unapplied = False
        self._late.answer_batch(batch, results, is_read=False)

    def on_refused(self, message: ProposalRefused) -> None:
        """Propose a refused batch again after a pause; fail its calls if the node is too busy."""
        batch = self.batcher.inflight.get(message.batch_number)
        if batch is None:
            return
        if (
            message.code == ErrorCode.TOO_MANY_REQUESTS
            and not batch.is_in_doubt
            and not (batch.is_slow and batch.ordered)
        ):
            self.batcher.fail(batch.number, message.code)
        else:
            self._to_repeat.add(batch.number)
            self.batcher.pause()
            self._retry_hook.plan()

    def on_leader_changed(self) -> None:
        """Propose all batches again as soon as there is a leader, because the previous one may have lost them."""
        for batch in self.batcher.inflight.values():
            if batch.number not in self._to_repeat:
                batch.is_in_doubt = True
                self._to_repeat.add(batch.number)
        self.batcher.leader_changed()
        self._retry_hook.plan()

    def _propose_again(self) -> bool:
        is_paused = self._scheduler.now < self.batcher.paused_until
        self._retry_timer.set(self.batcher.paused_until if is_paused else None)
        if is_paused or not self._has_leader():
            return True
        self.batcher.forget_abandoned()
        for batch in self.batcher.inflight.values():
            if batch.number in self._to_repeat:
                self._send(batch, None)
        self._to_repeat = set()
        return False

    def fail_proposed(self, code: ErrorCode) -> None:
        """Fail the calls of all batches whose outcome is unknown."""
        for batch in list(self.batcher.inflight.values()):
            if batch.is_in_doubt or batch.number not in self._to_repeat:
                self.batcher.fail(batch.number, code)

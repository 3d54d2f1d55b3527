"""The way of reads: linearizable ones go to raft for a read index, serializable ones directly to the applier.

Reads change nothing, so they are sent again after a refusal or a restart.
"""

from collections.abc import Callable
from typing import Final

from actors.gateway.core.batches import Batch, Batcher, BatchNumbers, survivors
from actors.gateway.core.calls import Calls
from actors.gateway.core.late_answers import LateAnswers
from actors.gateway.core.watermark import Watermark
from actors.runtime.actor import ActorMetrics
from protocol.commands import ReadKind
from protocol.errors import ErrorCode, InvariantViolation
from protocol.messages.gateway_applier import ReadsServed
from protocol.messages.gateway_raft import RequestReads, ServingClientsChanged
from protocol.messages.raft_applier import ServeReads
from protocol.types import Incarnation, Millis

SLOW_READ_MS: Final = 500
"""A linearizable read that waits longer for its index counts as slow."""


class Reads:
    """The reads of one gateway."""

    def __init__(
        self,
        calls: Calls,
        numbers: BatchNumbers,
        watermark: Watermark,
        late: LateAnswers,
        metrics: ActorMetrics,
        election_timeout_ms: int,
        has_leader: Callable[[], bool],
    ) -> None:
        as_user = int(ReadKind.AS_USER)
        self.linearizable = Batcher(calls, numbers, self._request, is_ready=has_leader, inflight_max=2, as_user=as_user)
        self.serializable = Batcher(
            calls, numbers, self._serve, is_ready=lambda: True, inflight_max=64, as_user=as_user
        )
        self._calls = calls
        self._scheduler = calls.scheduler
        self._watermark = watermark
        self._late = late
        self._metrics = metrics
        self._notice_interval_ms = election_timeout_ms // 2
        self._notice_due = Millis(0)

    def _request(self, batch: Batch) -> None:
        batch.floor = self._watermark.applied
        self._scheduler.send("raft", RequestReads.make(batch_number=batch.number, data=batch.encode()))

    def _serve(self, batch: Batch) -> None:
        batch.floor = self._watermark.floor
        self.report_readers()
        self._scheduler.send("applier", ServeReads.make(batch_number=batch.number, data=batch.encode()))

    def report_readers(self) -> Millis:
        """Tell raft that clients read or watch here, which it does not see; return when to tell it again.

        Otherwise the leader may send this member its entries late (`raft.lazy_followers`).
        """
        if self._scheduler.now >= self._notice_due:
            self._notice_due = Millis(self._scheduler.now + self._notice_interval_ms)
            self._scheduler.send("raft", ServingClientsChanged())
        return self._notice_due

    def on_served(self, message: ReadsServed) -> None:
        batcher = self.linearizable if message.batch_number in self.linearizable.inflight else self.serializable
        batch = batcher.inflight.get(message.batch_number)
        if batch is None or message.incarnation != batch.origin.incarnation:
            return
        try:
            if message.applied:  # an applier without a store refuses all reads
                self._watermark.check_read(batch.floor, message.applied)
        except InvariantViolation as error:
            self._calls.errors.report(error, "read")
            self._late.drop_batch(message.incarnation, batch.number, message.results)
            batcher.fail(batch.number, ErrorCode.INTERNAL)
            return
        self._watermark.advance(message.applied, message.revision)
        batcher.answered(batch.number)
        batcher.measure(batch, message.took_us, message.waited_ms)
        self._late.answer_batch(batch, message.results, is_read=True)
        if batcher is self.linearizable and self._scheduler.now - batch.sent_at > SLOW_READ_MS:
            self._metrics.count("etcd_server_slow_read_indexes_total", len(batch.calls))

    def raft_started(self, restart: Incarnation) -> None:
        # Not `Unavailable`: after that, clients would repeat the read at the next member, and end that one too.
        self.linearizable.put_back(self.linearizable.take_lost(restart, ErrorCode.LOST_TWICE))

    def applier_started(self, restart: Incarnation) -> None:
        """Send the reads of the previous applier again, all as linearizable ones, because the store is old now."""
        late = survivors(self._calls, self._late.applier_started(), restart, ErrorCode.LOST_TWICE)
        self.linearizable.put_back(self.serializable.take_lost(restart, ErrorCode.LOST_TWICE) + late)

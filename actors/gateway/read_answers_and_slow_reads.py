"""The applier's answers to batches of reads."""

from collections.abc import Callable
from typing import Final

from actors.gateway.late_answers import PENDING, QUEUED, LateAnswers
from actors.gateway.request_batcher import RequestBatcher
from actors.runtime.actor_metrics import ActorMetrics
from protocol.messages.applier_gateway import CallAnswered, ReadsServed
from protocol.types import Incarnation, Index, Millis, Revision
from storage.spool import Body

SLOW_READ_MS: Final = 500
"""A linearizable read that waits longer for its index counts as slow."""


class ReadBatches:
    """Passes the answers to linearizable and serializable reads to their calls."""

    def __init__(
        self,
        incarnation: Incarnation,
        linearizable: RequestBatcher,
        serializable: RequestBatcher,
        late: LateAnswers,
        answer: Callable[[int, int, Body], None],
        publish: Callable[[Index, Revision], None],
        metrics: ActorMetrics,
    ) -> None:
        """`publish` gets the state of the store that the answers show."""
        self._incarnation = incarnation
        self._linearizable = linearizable
        self._serializable = serializable
        self._late = late
        self._answer = answer
        self._publish = publish
        self._metrics = metrics

    def on_served(self, message: ReadsServed, now: Millis) -> None:
        """Answer the calls of a batch; those with long reads wait for `on_late_answer`."""
        batcher = self._linearizable if message.batch_number in self._linearizable.inflight else self._serializable
        batch = batcher.inflight.get(message.batch_number)
        if batch is None or message.incarnation != self._incarnation:
            return
        self._publish(message.applied, message.revision)
        batcher.answered(message.batch_number, now)
        for position, (code, body) in enumerate(message.results):
            if code in (PENDING, QUEUED):
                self._late.add((self._incarnation, message.batch_number, position), batch, code, now, is_read=True)
            else:
                self._answer(batch.ids[position], code, body)
        if batcher is self._linearizable and now - batch.sent_at > SLOW_READ_MS:
            self._metrics.count("etcd_server_slow_read_indexes_total", len(batch.ids))

    def on_late_answer(self, message: CallAnswered, _now: Millis) -> None:
        """Answer a read or a command after its batch."""
        body = self._late.body_of(message)
        if self._late.waits_for(message.ticket):
            self._publish(message.applied, message.revision)
            self._late.on_answered(message.ticket, message.code, body)

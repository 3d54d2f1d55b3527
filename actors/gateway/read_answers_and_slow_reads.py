"""The applier's answers to batches of reads.

The leader's applier can serve a linearizable read while raft still confirms the leadership (decision 0032).
Invariant: clients get nothing of such a read, not even its revision, before raft has confirmed it.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from actors.gateway.late_answers import PENDING, QUEUED, LateAnswers
from actors.gateway.request_batcher import Batch, RequestBatcher
from actors.runtime.actor_metrics import ActorMetrics
from protocol.messages.applier_gateway import CallAnswered, ReadsServed, ReadsUnconfirmed
from protocol.messages.gateway_raft import ReadsConfirmed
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

    def on_unconfirmed(self, message: ReadsUnconfirmed, _now: Millis) -> None:
        """Keep the following answers to this batch, unless the confirmation has overtaken them."""
        batch = self._linearizable.inflight.get(message.batch_number)
        if batch is not None and message.incarnation == self._incarnation and not batch.is_confirmed:
            batch.unconfirmed_answers = []

    def on_confirmed(self, message: ReadsConfirmed, _now: Millis) -> None:
        """Pass on the answers that were kept. If raft refuses the reads instead, they are dropped with their batch."""
        batch = self._linearizable.inflight.get(message.batch_number)
        if batch is None:
            return
        kept = batch.unconfirmed_answers or []
        batch.is_confirmed, batch.unconfirmed_answers = True, None
        for deliver in kept:
            deliver()

    def on_served(self, message: ReadsServed, now: Millis) -> None:
        """Answer the calls, or keep the answers until they are confirmed."""
        batcher = self._linearizable if message.batch_number in self._linearizable.inflight else self._serializable
        batch = batcher.inflight.get(message.batch_number)
        if batch is None or message.incarnation != self._incarnation:
            return
        if batch.unconfirmed_answers is None:
            self._deliver(batcher, batch, message, now)
        else:
            batch.unconfirmed_answers.append(partial(self._deliver, batcher, batch, message, now))

    def on_late_answer(self, message: CallAnswered, _now: Millis) -> None:
        """Answer a read or a command after its batch, or keep the answer until that is confirmed."""
        body = self._late.body_of(message)
        batch = self._linearizable.inflight.get(message.ticket[1])
        if batch is None or batch.unconfirmed_answers is None:
            self._deliver_late(message, body)
        else:
            batch.unconfirmed_answers.append(partial(self._deliver_late, message, body))

    def _deliver_late(self, message: CallAnswered, body: Body | None) -> None:
        if self._late.waits_for(message.ticket):
            self._publish(message.applied, message.revision)
            self._late.on_answered(message.ticket, message.code, body)

    def _deliver(self, batcher: RequestBatcher, batch: Batch, message: ReadsServed, now: Millis) -> None:
        self._publish(message.applied, message.revision)
        batcher.answered(message.batch_number, now)
        for position, (code, body) in enumerate(message.results):
            if code in (PENDING, QUEUED):
                self._late.add((self._incarnation, message.batch_number, position), batch, code, now, is_read=True)
            else:
                self._answer(batch.ids[position], code, body)
        if batcher is self._linearizable and now - batch.sent_at > SLOW_READ_MS:
            self._metrics.count("etcd_server_slow_read_indexes_total", len(batch.ids))

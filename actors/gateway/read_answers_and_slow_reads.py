"""The applier's answers to batches of reads.

The leader's applier can serve a linearizable read while raft still confirms the leadership (decision 0032).
Invariant: clients get nothing of such a read, not even its revision, before raft has confirmed it.
"""

from collections.abc import Callable
from typing import Final

from actors.gateway.open_calls import Body
from actors.gateway.request_batcher import Batch, RequestBatcher
from actors.runtime.actor_metrics import ActorMetrics
from protocol.messages.applier_gateway import ReadsServed, ReadsUnconfirmed
from protocol.messages.gateway_raft import ReadsConfirmed
from protocol.types import Incarnation, Index, Millis, Revision

SLOW_READ_MS: Final = 500
"""A linearizable read that waits longer for its index counts as slow."""


class ReadBatches:
    """Passes the answers to linearizable and serializable reads to their calls."""

    def __init__(
        self,
        incarnation: Incarnation,
        linearizable: RequestBatcher,
        serializable: RequestBatcher,
        answer: Callable[[int, int, Body], None],
        publish: Callable[[Index, Revision], None],
        metrics: ActorMetrics,
    ) -> None:
        """`publish` gets the state of the store that the answers show."""
        self._incarnation = incarnation
        self._linearizable = linearizable
        self._serializable = serializable
        self._answer = answer
        self._publish = publish
        self._metrics = metrics

    def on_unconfirmed(self, message: ReadsUnconfirmed, _now: Millis) -> None:
        """Keep the following answers to this batch, unless the confirmation has overtaken them."""
        batch = self._linearizable.inflight.get(message.batch_number)
        if batch is not None and message.incarnation == self._incarnation and not batch.is_confirmed:
            batch.unconfirmed_answers = []

    def on_confirmed(self, message: ReadsConfirmed, now: Millis) -> None:
        """Pass on the answers that were kept. If raft refuses the reads instead, they are dropped with their batch."""
        batch = self._linearizable.inflight.get(message.batch_number)
        if batch is None:
            return
        kept = batch.unconfirmed_answers or []
        batch.is_confirmed, batch.unconfirmed_answers = True, None
        for served in kept:
            self._deliver(self._linearizable, batch, served, now)

    def on_served(self, message: ReadsServed, now: Millis) -> None:
        """Answer the calls, or keep the answers until they are confirmed."""
        batcher = self._linearizable if message.batch_number in self._linearizable.inflight else self._serializable
        batch = batcher.inflight.get(message.batch_number)
        if batch is None or message.incarnation != self._incarnation:
            return
        if batch.unconfirmed_answers is None:
            self._deliver(batcher, batch, message, now)
        else:
            batch.unconfirmed_answers.append(message)

    def _deliver(self, batcher: RequestBatcher, batch: Batch, message: ReadsServed, now: Millis) -> None:
        self._publish(message.applied, message.revision)
        pieces = batch.pieces
        for position, code, body in message.results:
            self._answer(batch.ids[position], code, batch.complete(position, body) if pieces else body)
        batch.left -= len(message.results)
        if not batch.has_answers and batcher is self._linearizable and now - batch.sent_at > SLOW_READ_MS:
            self._metrics.count("etcd_server_slow_read_indexes_total", len(batch.ids))
        batcher.progressed(batch, now)
        if batch.left <= 0:
            batcher.done(message.batch_number)

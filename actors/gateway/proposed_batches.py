"""The batches of commands that the gateway has proposed to raft: which are proposed again, and which have failed.

Invariants: only a batch that raft has refused is proposed again, with the same number, so that the applier recognises a
duplicate; the calls of other batches fail when the outcome is unknown.
"""

from collections.abc import Callable
from typing import Protocol

from actors.gateway.core_interface import CallHandler
from actors.gateway.request_batcher import RequestBatcher
from actors.runtime.actor_metrics import ActorMetrics
from actors.runtime.effects import Effect, Send
from protocol.errors import ErrorCode
from protocol.log_entries.command_batch import Origin, encode_batch
from protocol.messages.gateway_raft import BatchRefused, ProposeBatch
from protocol.node_identity import NodeIdentity
from protocol.types import Index, Millis


class Core(CallHandler, Protocol):
    """The part of `GatewayCore` that `ProposedBatches` uses."""

    metrics: ActorMetrics


class ProposedBatches:
    """The proposed batches of one gateway; `commands` has those without an answer."""

    def __init__(
        self, core: Core, identity: NodeIdentity, commands: RequestBatcher, is_open: Callable[[int], bool]
    ) -> None:
        self.refused: dict[int, None] = {}
        """Batches to propose again."""
        self.unapplied: set[int] = set()
        """The open calls whose command is queued or proposed, but not applied."""
        self._core = core
        self._identity = identity
        self._commands = commands
        self._is_open = is_open

    def proposal(self, batch_number: int, kinds_and_bodies: list[int | bytes], after: Index) -> Send:
        """Return the proposal of a batch; `after` is the entry that it must follow for an early reply, or 0."""
        origin = Origin(self._identity.member, self._identity.incarnation, batch_number)
        data = encode_batch(origin, kinds_and_bodies)
        return Send("raft", ProposeBatch.make(batch_number=batch_number, data=data, after=after))

    def call_ended(self, call_id: int) -> None:
        """Count a failed proposal if a call has ended before its command was applied, for whatever reason."""
        if call_id in self.unapplied:
            self.unapplied.remove(call_id)
            self._core.metrics.count("etcd_server_proposals_failed_total")

    def propose_again(self) -> list[Effect]:
        """Return new proposals of the refused batches that have an open call."""
        refused, self.refused = self.refused, {}
        effects: list[Effect] = []
        for batch_number in refused:
            batch = self._commands.inflight.get(batch_number)
            if batch is None:
                continue
            if any(map(self._is_open, batch.ids)):
                effects.append(self.proposal(batch_number, batch.kinds_and_bodies, Index(0)))
            else:
                self._commands.done(batch_number)
        return effects

    def on_refused(self, message: BatchRefused, now: Millis) -> None:
        """Propose a refused batch again after a pause; fail its calls if the node is too busy."""
        if message.code == ErrorCode.TOO_MANY_REQUESTS:
            self._fail(message.batch_number, ErrorCode.TOO_MANY_REQUESTS)
        elif message.batch_number in self._commands.inflight:
            self.refused[message.batch_number] = None
            self._commands.pause(now)

    def fail_all(self, code: ErrorCode) -> None:
        """Fail the calls of all batches whose outcome is unknown."""
        for batch_number in [number for number in self._commands.inflight if number not in self.refused]:
            self._fail(batch_number, code)

    def _fail(self, batch_number: int, code: ErrorCode) -> None:
        batch = self._commands.done(batch_number)
        if batch is not None:
            for call_id in batch.ids:
                self._core.answer(call_id, code, b"")

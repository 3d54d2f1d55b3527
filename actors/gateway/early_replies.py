"""Early replies: a batch of plain puts is answered when its entry is committed, before the applier has applied it.

This needs a batch that is alone in flight and becomes the entry directly after the newest applied one; raft checks the
latter. Then the responses follow from the store's revision (decision 0025).
Invariants: no reply is sent before raft has reported the entry as committed; a later request to the applier waits until
that entry is applied.
"""

from collections.abc import Callable
from typing import Final

from actors.gateway.request_batcher import Batch, RequestBatcher
from actors.runtime.effects import Effect, Send
from protocol.messages.applier_gateway import CommandsApplied
from protocol.messages.early_replies import AwaitEntry, BatchCommitted
from protocol.node_identity import NodeIdentity
from protocol.types import Index, Millis, Revision
from storage.mvcc.early_put_replies import can_reply_early, early_put_results
from storage.mvcc.response_encoding import header_prefix

EARLY_REPLY_BYTES_MAX: Final = 64 * 1024
EARLY_REPLY_COMMANDS_MAX: Final = 128
"""Larger batches get no early reply, because checking all commands would take longer than it saves."""


class EarlyReplies:
    """Answers batches of one gateway at commit, where that is possible."""

    def __init__(
        self, identity: NodeIdentity, commands: RequestBatcher, answer: Callable[[CommandsApplied, Millis], None]
    ) -> None:
        """`answer` receives the message that the applier would send for a batch."""
        self._incarnation = identity.incarnation
        self._prefix = header_prefix(identity.cluster, identity.member)
        self._commands = commands
        self._answer = answer
        self.has_no_alarms = False
        """Whether the applier has reported that no alarm is raised."""
        self._replied_index = Index(0)
        """The newest entry with an early reply, until the applier has been told to wait for it; else 0."""

    def begin(self, batch: Batch, size: int, revision: Revision) -> Index:
        """Return the entry that `batch` must directly follow for an early reply, or 0 if it cannot have one.

        Args:
            batch: the only batch in flight, while authentication is disabled.
            size: bytes of its commands.
            revision: the store's revision at `batch.applied`.
        """
        kinds_and_bodies = batch.kinds_and_bodies
        if (
            not self.has_no_alarms
            or size > EARLY_REPLY_BYTES_MAX
            or len(kinds_and_bodies) > 2 * EARLY_REPLY_COMMANDS_MAX
            or not can_reply_early(kinds_and_bodies)
        ):
            return Index(0)
        batch.revision = revision
        return batch.applied

    def on_committed(self, message: BatchCommitted, now: Millis) -> None:
        """Answer a committed batch, unless it is not in flight any more."""
        batch = self._commands.inflight.get(message.batch_number)
        if batch is None or not batch.revision or message.index != batch.applied + 1:
            return
        count = len(batch.ids)
        revision = Revision(batch.revision + count)
        self._replied_index = message.index
        applied = CommandsApplied.make(
            incarnation=self._incarnation,
            batch_number=message.batch_number,
            results=early_put_results(self._prefix, revision, message.term, count),
            applied=message.index,
            revision=revision,
        )
        self._answer(applied, now)

    def applier_started(self) -> None:
        """Leave the batches in flight to the restarted applier, even if raft still reports one as committed."""
        self.has_no_alarms = False
        self._replied_index = Index(0)
        for batch in self._commands.inflight.values():
            batch.revision = Revision(0)

    def wait_for_replied_entry(self, effects: list[Effect]) -> list[Effect]:
        """Return `effects`, with an `AwaitEntry` first if they have messages to the applier after an early reply."""
        if self._replied_index and any(isinstance(effect, Send) and effect.to == "applier" for effect in effects):
            replied_index, self._replied_index = self._replied_index, Index(0)
            return [Send("applier", AwaitEntry.make(index=replied_index)), *effects]
        return effects

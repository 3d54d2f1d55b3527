"""Early replies: a batch of plain puts is answered when its entry is committed, before the applier has applied it.

The response to a plain put is only a header with the next revision, so the gateway can make it if it knows the revision
before the entry, and that nothing refuses a put (decision 0025). `EarlyReplies.offer` has all conditions but one: the
batch must become the entry directly after `Watermark.applied`, which only raft can see (`ProposeBatch.after`).
It is no duplicate there, because the applier has named all earlier batches of this member (`BatchNumbers.skip`).
Invariant: an early reply equals the applier's response, byte for byte.
"""

from typing import Final

from actors.gateway.core.admission import TURN_US
from actors.gateway.core.authorization import Authorization
from actors.gateway.core.batches import Batch
from actors.gateway.core.watermark import Watermark
from protocol.messages.gateway_raft import BatchCommitted
from protocol.node import NodeIdentity
from protocol.types import Index, Revision
from storage.mvcc.encoding import can_reply_early, early_put_results, header_prefix

EARLY_REPLY_BYTES_MAX: Final = 64 * 1024
EARLY_REPLY_COMMANDS_MAX: Final = 128
"""Larger batches get no early reply, because checking all commands would take longer than it saves."""


class EarlyReplies:
    """The one batch that can be answered at commit."""

    def __init__(self, identity: NodeIdentity, watermark: Watermark, access: Authorization) -> None:
        self.takes_puts = False
        """Whether the applier has reported that no alarm is raised, and that the cluster follows no source."""
        self.unmeasured_us = 0.0
        """The work that was answered early since the applier's last answer, and may still wait for it."""
        self._prefix = header_prefix(identity.cluster, identity.member)
        self._watermark = watermark
        self._access = access
        self._offered: tuple[int, Index, Revision] | None = None
        """The batch's number, and the index and revision of the store before it."""

    def offer(self, batch: Batch, *, is_alone: bool) -> Index | None:
        """Return the entry that a batch must directly follow for an early reply, if it can have one."""
        watermark = self._watermark
        if (
            is_alone  # another batch in flight would come between
            and self.unmeasured_us + batch.cost_us < TURN_US
            and watermark.applied
            and not self._access.must_authorize  # permissions can refuse a put
            and self.takes_puts  # and so can an alarm
            and batch.size <= EARLY_REPLY_BYTES_MAX
            and len(batch.calls) <= EARLY_REPLY_COMMANDS_MAX
            and can_reply_early(batch.kinds_and_bodies())
        ):
            self._offered = batch.number, watermark.applied, watermark.revision
            return watermark.applied
        return None

    def results(self, batch: Batch, message: BatchCommitted) -> tuple[tuple[int, bytes], ...] | None:
        """Return the responses to a committed batch, or None if they are left to the applier."""
        if self._offered is None:
            return None
        number, applied, before = self._offered
        if number != batch.number or message.index != applied + 1:
            return None
        revision = Revision(before + len(batch.calls))
        self.unmeasured_us += batch.cost_us
        self._watermark.reply_early(message.index, revision)
        return early_put_results(self._prefix, revision, message.term, len(batch.calls))

    def applier_started(self) -> None:
        """Leave the batch in flight to the restarted applier, even if raft still reports it as committed."""
        self.takes_puts = False
        self._offered = None

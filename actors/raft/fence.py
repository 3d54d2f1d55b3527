"""Keeps an only voter with `restore_at_start` from serving while another node may have taken its place.

Its beats in the bucket are a lease (`backup.succession`). After a start, a pause of the machine or an outage of the
bucket it refuses requests, until its backup actor has beaten again and found no successor.
"""

from collections.abc import Callable
from typing import Final

from actors.raft.effects import ActorEffects
from actors.raft.lag import Lag, unread_share
from actors.runtime.effects import Log, Send
from protocol.commands import EMPTY_BATCH
from protocol.message import Message
from protocol.messages.gateway_raft import ProposeBatch
from protocol.messages.peer import ForwardLeaseRequests, ForwardProposal, RequestReadIndex
from protocol.messages.raft_applier import WritesHeld
from protocol.messages.raft_backup import BackupReported
from protocol.types import Millis
from raft.core import Raft

LEASE_MS: Final = 14_000
"""From the beginning of a beat. It is less than the silence for which a successor waits."""
UPLOAD_MS: Final = 2000
"""While the uploads of the log are later, writes wait. That bounds what a successor can lack."""
UNREAD_SHARE_MAX: Final = 1 / 3
"""A full log keeps half of its limit for the backup. With a third, there is room for the batches on their way."""
TICK_MS: Final = 1000
_WRITES: Final = (ProposeBatch, ForwardProposal)
_FORWARDED: Final = (ForwardProposal, RequestReadIndex, ForwardLeaseRequests)


class Fence:
    """The holds of one raft actor. They have numbers, so that the answer for one ends no later one."""

    def __init__(self, actor: ActorEffects, unix_ms: Callable[[], int], uploads: Lag) -> None:
        """Only `unix_ms`, the machine's time of day, shows a suspension."""
        self.successor = 0
        """The generation that has taken this node's place."""
        self.was_closed = False
        """The last answer of `is_closed`. Meanwhile no lease runs out, as without a leader."""
        self._actor, self._unix_ms, self._uploads = actor, unix_ms, uploads
        self._holds, self._checked = 1, 0
        self._beaten_at = self._beaten_unix_ms = self._ticked_at = 0
        self._is_noted_alone = False
        """The bucket still has this leader as the only voter, so a successor would wait for no other one."""
        self._timer = actor.timer("backup", self._on_timer)

    def on_report(self, report: BackupReported, core: Raft, now: Millis) -> None:
        self.hold(core, now)  # a beat that comes late renews no lease
        if report.beaten_at > self._beaten_at:
            self._beaten_at, self._beaten_unix_ms = report.beaten_at, self._unix_ms() - (now - report.beaten_at)
        self._is_noted_alone = report.noted_voters == (core.member,) if report.noted_voters else self._is_noted_alone
        self._checked, self.successor = max(self._checked, report.checked), report.successor
        self.is_closed(core, now)

    def hold(self, core: Raft, now: Millis) -> int:
        """Return the number of the hold that lasts; 0 if none does."""
        if self._timer.due is None:
            self._timer.set(Millis(now + TICK_MS))
            self._ticked_at = self._ticked_at or now
        self._is_noted_alone &= core.leading is not None
        is_alone = self._is_noted_alone or core.configuration.all_voters() == (core.member,)
        silence_ms = max(now - self._beaten_at, self._unix_ms() - self._beaten_unix_ms)
        if self._checked == self._holds and silence_ms > LEASE_MS:
            self._holds += 1
            if is_alone:
                reason = "its beats have not reached the backup, so another node can have restored in its place"
                remedy = "it serves again when it reaches the bucket; keep its data until then"
                self._actor.emit(Log("error", "serving_paused", {"reason": reason, "remedy": remedy}))
        return self._holds if is_alone and self._checked != self._holds else 0

    def holds_writes(self, core: Raft, now: Millis) -> bool:
        """Whether an upload is late. Reads and keep-alives go on, because the beats still keep a successor away."""
        return self._uploads.late_ms(now) > UPLOAD_MS and core.configuration.all_voters() == (core.member,)

    def refuses(self, message: Message, core: Raft, now: Millis) -> bool:
        """Writes also wait for a moment while the log would soon be cut before the backup has read it."""
        is_ahead = unread_share(core) > UNREAD_SHARE_MAX and core.configuration.all_voters() == (core.member,)
        is_held = isinstance(message, _WRITES) and (is_ahead or self.holds_writes(core, now))
        return self.is_closed(core, now) or is_held

    def drops(self, message: Message, core: Raft, now: Millis) -> bool:
        """Whether this is a request that a learner has forwarded, and must repeat as after a loss."""
        return isinstance(message, _FORWARDED) and self.refuses(message, core, now)

    def is_closed(self, core: Raft, now: Millis) -> bool:
        is_closed = bool(self.successor or self.hold(core, now))
        if self.was_closed and not is_closed and core.leading is not None:
            core.propose_here(EMPTY_BATCH, now)  # the timers of the leases start with an entry
        self.was_closed = is_closed
        return is_closed

    def _on_timer(self, core: Raft, now: Millis) -> None:
        if not self.is_closed(core, now) and self.holds_writes(core, now):
            self._actor.emit(Send("applier", WritesHeld(held_ms=now - self._ticked_at)))
        self._ticked_at = now

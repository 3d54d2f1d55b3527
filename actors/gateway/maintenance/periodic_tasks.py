"""Periodic tasks of the gateway: it compacts history, starts hash checks of the stores, and removes expired v2 nodes.

All are commands that are proposed like those of clients.
"""

from collections.abc import Callable, Sequence
from typing import Final

from actors.gateway.maintenance.auto_compaction import auto_compaction
from actors.gateway.maintenance.corrupt_member_detection import HashChecks
from actors.gateway.maintenance.quota_alarm import Propose, QuotaAlarm
from actors.gateway.maintenance.v2_expiry import V2Expiry
from actors.runtime.effects import Effect, Log
from config.cluster_settings import ClusterConfig
from protocol.errors import ErrorCode
from protocol.log_entries.command_batch import CommandKind
from protocol.messages.applier_gateway import StoreProgressed
from protocol.messages.membership import MemberView
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import MemberId, Millis

_COMPACTED: Final = (int(ErrorCode.OK), int(ErrorCode.COMPACTED))


class PeriodicTasks:
    """The periodic tasks of the gateway."""

    def __init__(
        self,
        member: MemberId,
        config: ClusterConfig,
        propose: Propose,
        answer: Callable[[int, int, bytes], None],
        unix_ns: Callable[[], int],
    ) -> None:
        self._propose = propose
        self._now = Millis(0)
        self._revision = 0
        self.quota = QuotaAlarm(member, config.storage.quota_bytes, propose, answer)
        self._compaction = auto_compaction(config.compaction)
        self._hash_checks = HashChecks(member, config.storage.hash_check_interval_ms, propose)
        self._v2_expiry = V2Expiry(propose, unix_ns)
        self._logs: list[Effect] = []
        self.deadline: Millis | None = None
        """When `wake` has something to do. It is stored, because the loop reads it twice in every turn."""

    def on_local(self, message: object, now: Millis, members: Sequence[MemberView]) -> None:
        """Handle a hash of this member's store, or one of any member from the log."""
        self._logs += self._hash_checks.on_hash(message, now, members)

    def _update_deadline(self) -> None:
        all_due = (self._compaction.deadline, self._hash_checks.deadline, self._v2_expiry.deadline)
        self.deadline = min([due for due in all_due if due is not None], default=None)

    def progressed(self, message: StoreProgressed) -> None:
        """Note the alarms, the size and the revision of the store."""
        self._hash_checks.alarms = message.alarms
        self.quota.progressed(message)
        self._revision = message.revision
        self._v2_expiry.progressed(message.v2_expiry_ns)
        self._update_deadline()

    def start(self, now: Millis) -> None:
        """Start the timers."""
        self._compaction.start(now)
        self._hash_checks.start(now)
        self._update_deadline()

    def wake(self, now: Millis, *, is_leader: bool) -> list[Effect]:
        """Propose the commands that are due; return log events."""
        self._now = now
        self._hash_checks.wake(now, is_leader=is_leader)
        self._v2_expiry.wake(now, is_leader=is_leader)
        target = self._compaction.wake(now, self._revision, is_leader=is_leader)
        if target:
            body = rpc.CompactionRequest(revision=target).SerializeToString()
            self._propose(CommandKind.COMPACT, body, now, self._on_compacted)
            self._logs.append(Log("info", "auto_compaction", {"revision": target}))
        self._update_deadline()
        logs, self._logs = self._logs, []
        return logs

    def _on_compacted(self, code: int, _body: bytes) -> None:
        self._compaction.ended(self._now, done=code in _COMPACTED)
        self._update_deadline()
        if code not in _COMPACTED:
            self._logs.append(Log("warning", "auto_compaction_failed", {"code": ErrorCode(code).name}))

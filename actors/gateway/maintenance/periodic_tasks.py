"""Periodic tasks of a gateway: it compacts history, starts hash checks of the stores, and removes expired v2 nodes.

All are commands that are proposed like those of clients. Only the first gateway of a node runs them.
"""

from collections.abc import Callable, Sequence
from typing import Final

from actors.gateway.maintenance.auto_compaction import NoCompaction, auto_compaction
from actors.gateway.maintenance.corrupt_member_detection import HashComparison
from actors.gateway.maintenance.hash_check_size import HashCheckSize
from actors.gateway.maintenance.quota_alarm import Propose, QuotaAlarm, raise_alarm
from actors.gateway.maintenance.v2_expiry import V2Expiry
from actors.runtime.effects import Effect, Log
from config.cluster_settings import ClusterConfig
from protocol.errors import ErrorCode
from protocol.log_entries.command_batch import CommandKind
from protocol.log_entries.hash_check import MemberHash, encode_hash_check, encode_member_hash
from protocol.messages.applier_gateway import StoreProgressed
from protocol.messages.maintenance import HashComputed, MemberHashLogged
from protocol.messages.membership import MemberView
from protocol.node_identity import NodeIdentity
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import MemberId, Millis

_COMPACTED: Final = (int(ErrorCode.OK), int(ErrorCode.COMPACTED))


def _ignore(_code: int, _body: bytes) -> None:
    """Ignore the result: a failed command is proposed again at the next check."""


class PeriodicTasks:
    """The periodic tasks of one gateway."""

    def __init__(
        self,
        identity: NodeIdentity,
        config: ClusterConfig,
        propose: Propose,
        answer: Callable[[int, int, bytes], None],
        unix_ns: Callable[[], int],
    ) -> None:
        self._member = identity.member
        self._is_first_gateway = identity.gateway == 0
        self._propose = propose
        self._now = Millis(0)
        self._revision = 0
        self.alarms: tuple[tuple[int, MemberId], ...] = ()
        """The alarms in the last `StoreProgressed`."""
        self.quota = QuotaAlarm(identity.member, config.storage.quota_bytes, propose, answer)
        self._compaction = auto_compaction(config.compaction) if self._is_first_gateway else NoCompaction()
        self._check_every_ms = config.storage.hash_check_interval_ms if self._is_first_gateway else 0
        self._check_due: Millis | None = None
        self._check_size = HashCheckSize()
        self._hash_comparison = HashComparison()
        self._v2_expiry = V2Expiry(propose, unix_ns)
        self._logs: list[Effect] = []
        self.deadline: Millis | None = None
        """When `wake` has something to do. It is stored, because the loop reads it twice in every turn."""

    # --- hash checks -------------------------------------------------------------------------------

    def on_local(self, message: object, now: Millis, members: Sequence[MemberView]) -> None:
        """Handle a hash of this member's store, or one of any member from the log."""
        if isinstance(message, HashComputed):
            self._check_size.ended(now)
            finding = encode_member_hash(MemberHash(message.number, self._member, message.crc))
            self._propose(CommandKind.MEMBER_HASH, finding, now, _ignore)
        elif isinstance(message, MemberHashLogged):
            voters = [view.member for view in members if not view.is_learner]
            for corrupt_member in self._hash_comparison.add(message.number, message.member, message.crc, voters):
                self._logs.append(Log("critical", "store_corrupt", {"member": f"{corrupt_member:x}"}))
                if (rpc.CORRUPT, corrupt_member) not in self.alarms:
                    raise_alarm(self._propose, rpc.CORRUPT, corrupt_member, now, _ignore)

    def _ask_for_check(self, now: Millis, *, is_leader: bool) -> None:
        """Start the next hash check if it is due and this member is the leader."""
        if self._check_due is None or now < self._check_due:
            return
        self._check_due = Millis(now + self._check_every_ms)
        if is_leader:
            self._propose(CommandKind.HASH_CHECK, encode_hash_check(self._check_size.begin(now)), now, _ignore)

    # --- timers ------------------------------------------------------------------------------------

    def _update_deadline(self) -> None:
        all_due = (self._compaction.deadline, self._check_due, self._v2_expiry.deadline)
        self.deadline = min([due for due in all_due if due is not None], default=None)

    def progressed(self, message: StoreProgressed) -> None:
        """Note the alarms, the size and the revision of the store."""
        self.alarms = message.alarms
        self.quota.progressed(message)
        self._revision = message.revision
        if self._is_first_gateway:
            self._v2_expiry.progressed(message.v2_expiry_ns)
        self._update_deadline()

    def start(self, now: Millis) -> None:
        """Start the timers."""
        self._compaction.start(now)
        if self._check_every_ms:
            self._check_due = Millis(now + self._check_every_ms)
        self._update_deadline()

    def wake(self, now: Millis, *, is_leader: bool) -> list[Effect]:
        """Propose the commands that are due; return log events."""
        self._now = now
        self._ask_for_check(now, is_leader=is_leader)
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

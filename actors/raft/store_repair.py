"""The repair of a damaged store, while its member goes on voting (docs/decisions/0055).

The member asks the leader for a snapshot with each reply to a heartbeat. A leader cannot ask itself, and must not send
copies of its damage, so it hands the leadership to a voter with a whole store.

Invariant: the new store is not older than the old one, which clients have seen. So a store that is still in use gets no
more entries once the leader has begun to offer snapshots. Those wait in the log (`actors.raft.backlog`). Only if its
disk is too full for them is the copy given up: a member that takes no more would be missing from the quorum.
"""

from typing import Final

from actors.raft.effects import ActorEffects
from actors.raft.repairs import Repairs
from actors.runtime.effects import Halt, Log, Send
from actors.store_verdict import StoreEvidence, StoreFault, StoreVerdict, judge_store
from protocol.damage import Damage, StoreDamage
from protocol.documents.status import DamagedStore
from protocol.messages.lifecycle import StopActor
from protocol.messages.raft_applier import RecheckStore, SnapshotInstalled, SnapshotReceiveFailed, StoreRechecked
from protocol.types import NO_MEMBER, MemberId, Millis, Term
from raft.core import Raft
from raft.recovery import is_quorum

PAUSE_ELECTION_TIMEOUTS: Final = 30
"""How long a store in use waits for the next offer, at first. It doubles, because a large one takes long to offer."""
RETRY_ELECTION_TIMEOUTS: Final = 2
"""Time between the first two transfers of the leadership. It doubles, because the target may be damaged too."""
NO_ROOM: Final = "the disk has no room for the entries that wait for it: make room"
POSTPONED: Final = "its next attempt"


class StoreRepair:
    """The damage of this member's store, from the applier's report to the installation of a snapshot."""

    def __init__(self, actor: ActorEffects, repairs: Repairs) -> None:
        self.damage: StoreDamage | None = None
        self.checksum_error = 0
        self._actor = actor
        self._repairs = repairs
        self._paused_for = NO_MEMBER
        """The leader for whose snapshot a usable store gets no entries."""
        self._resume_at = self._postponed_until = Millis(0)
        self._pauses = self._transfers = self._failures = 0
        self._led_term = Term(0)
        self._transfer_at = Millis(0)
        self._copy_failure = ""

    def on_damage(self, damage: StoreDamage, core: Raft, *, is_starting: bool = False) -> None:
        self.damage = damage
        if not damage.is_usable:
            core.lacks_store, self._paused_for = True, NO_MEMBER
        if self._judge(damage, core, is_starting=is_starting) is not StoreVerdict.STOP:
            fields: dict[str, object] = {"cause": damage.cause.value, "reason": damage.reason}
            self._actor.emit(Log("error", "repair_needed", fields | {"waits_for": _waits_for(damage, core)}))

    def _judge(self, damage: StoreDamage, core: Raft, *, is_starting: bool = False) -> StoreVerdict:
        fault = StoreFault.UNREADABLE if damage.is_usable else StoreFault.UNUSABLE
        evidence = StoreEvidence(fault, damage.may_repair, _has_other_voters(core), is_starting)
        verdict = judge_store(evidence._replace(is_postponed=core.now < self._postponed_until))
        core.wants_store = verdict is StoreVerdict.REPLACE
        if verdict is StoreVerdict.STOP:
            reason = f"{damage.reason}. Its repair would need {_waits_for(damage, core)}; see docs/repair.md"
            self._actor.halt(Halt(reason, failed=True, fatal=True))
        return verdict

    def _wait_ms(self, core: Raft) -> int:
        return PAUSE_ELECTION_TIMEOUTS * core.config.election_timeout_ms << min(self._pauses, 8)

    def wake(self, core: Raft, *, is_receiving: bool, lacks_room: bool) -> None:
        """Follow changes of the members, end a pause that has been in vain, and hand over the leadership."""
        if self.damage is None:
            return
        if self._paused_for != NO_MEMBER and lacks_room and core.follower.apply_lags():
            self._pauses += 1
            self._postponed_until, self._copy_failure = Millis(core.now + self._wait_ms(core)), NO_ROOM
            self._actor.emit(Log("warning", "repair_waits", {"waits_for": POSTPONED, "reason": NO_ROOM}))
            if is_receiving:
                self._actor.emit(Send("snapshot_receiver", StopActor()))
            self.resume(core)
        self._judge(self.damage, core)
        if self._paused_for != NO_MEMBER:
            is_late = core.now >= self._resume_at and not is_receiving
            self._pauses += int(is_late)
            if is_late or core.leader != self._paused_for:
                self.resume(core)
        if core.leading is None:
            return
        config = core.config
        if core.term != self._led_term:  # replies to its heartbeats must first tell whose store is whole
            self._led_term = core.term
            self._transfer_at = max(self._transfer_at, Millis(core.now + 2 * config.heartbeat_interval_ms))
        if core.now >= self._transfer_at and core.transfer.target == NO_MEMBER and core.transfer.start_to_whole():
            wait_ms = RETRY_ELECTION_TIMEOUTS * config.election_timeout_ms << min(self._transfers, 8)
            self._transfers, self._transfer_at = self._transfers + 1, Millis(core.now + wait_ms)
            self._actor.log("damaged_leader_transfers", {"target": f"{core.transfer.target:x}"})

    def recheck(self, core: Raft, checksum_errors: dict[MemberId, int]) -> None:
        """Have a store that differs read if no copy can come. `checksum_errors` has the other damaged members."""
        is_given_up = self.damage is not None and self.damage.cause is Damage.DIFFERS and core.wants_store
        if is_given_up and {core.member, *checksum_errors}.issuperset(core.configuration.all_voters()):
            errors = checksum_errors.items()
            alike = [[member for member, each in errors if each == error] for _, error in errors if error]
            is_acquitted = any(is_quorum(core.configuration, members) for members in alike)
            self._actor.emit(Send("applier", RecheckStore(is_acquitted=is_acquitted)))

    def on_rechecked(self, message: StoreRechecked, _core: Raft, _now: Millis) -> None:
        self.checksum_error = message.checksum_error

    def pause(self, core: Raft) -> None:
        """Apply no more entries, so that the leader's next snapshot is new enough."""
        if self.damage is not None and self.damage.is_usable:
            core.lacks_store, self._paused_for = True, core.leader
            self._resume_at = Millis(core.now + self._wait_ms(core))

    def resume(self, core: Raft) -> None:
        if self._paused_for != NO_MEMBER:
            core.lacks_store, self._paused_for = False, NO_MEMBER

    def on_receive_failed(self, message: SnapshotReceiveFailed, core: Raft, now: Millis) -> None:
        """Each attempt pauses a store that is in use."""
        if self.damage is not None:
            wait_ms = core.config.election_timeout_ms << min(self._failures, 8)
            self._copy_failure, self._failures = message.reason, self._failures + 1
            self._postponed_until = max(self._postponed_until, Millis(now + wait_ms))

    def on_installed(self, message: SnapshotInstalled, core: Raft) -> None:
        core.lacks_store = core.wants_store = False
        core.is_unverified = message.is_copy
        self.damage, self._paused_for, self._pauses, self._transfers = None, NO_MEMBER, 0, 0
        self._copy_failure, self._postponed_until, self._failures, self.checksum_error = "", Millis(0), 0, 0
        if message.repair is not None:
            self._repairs.on_store_replaced(message.repair)

    def measure(self, core: Raft) -> None:
        status, damage = self._actor.metrics.status, self.damage
        status.damage = None
        if damage is not None:
            is_postponed = damage.is_usable and core.now < self._postponed_until
            status.damage = DamagedStore(
                cause=damage.cause.value,
                reason=damage.reason,
                usable=damage.is_usable,
                repairs=core.wants_store,
                waits_for=POSTPONED if is_postponed else _waits_for(damage, core),
                copy_failure=self._copy_failure,
                acknowledges=not core.follower.apply_lags(),
            )


def _has_other_voters(core: Raft) -> bool:
    return any(voter != core.member for voter in core.configuration.all_voters())


def _waits_for(damage: StoreDamage, core: Raft) -> str:
    if not _has_other_voters(core):
        return "another voter, or a backup"
    if not core.config.max_repairs:
        return "a start with repairs, which are turned off (max-repairs is 0)"
    if not damage.may_repair:
        return "a check of its disk and memory, and a start without repairs.json: it was repaired too often in an hour"
    return "a copy from a leader with a whole store"

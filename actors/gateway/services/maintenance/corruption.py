"""Finds corrupt members by periodic checks of the hashes of their stores.

Members whose hash differs from that of a majority are corrupt. Without a majority it is unknown which are. A member
whose own tables contradict each other reports `INCONSISTENT_STORE`, and is always corrupt.

Every member compares the hashes in the log. One that is corrupt halts for a repair, and the others go on. The alarm
CORRUPT, which stops all writes, is for what cannot be repaired: the member's repairs are off, the others would have no
quorum, or it is unknown who is right.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Final

from actors.gateway.core.router import Core
from actors.gateway.core.scheduler import Timer
from actors.runtime.effects import Halt, Log
from protocol.commands import CommandKind
from protocol.damage import Damage
from protocol.entries import INCONSISTENT_STORE, MemberHash, encode_hash_check, encode_member_hash
from protocol.messages.gateway_applier import HashComputed, MemberHashLogged, StoreProgressed
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import NO_MEMBER, Index, MemberId, Millis

FIRST_REVISIONS: Final = 2_000
REVISIONS_MAX: Final = 50_000
GROWTH_MAX: Final = 5
"""A check can be fast only because it has reached the end of the history, so the size grows in steps."""
WANTED_MS: Final = 500


class HashCheckSize:
    """The number of revisions in the next check that this member starts, from the time that the last one took.

    A revision can have one small pair or thousands of large ones. With a fixed number, a check of large txns would not
    end before the next one replaces it. It would use a core all the time, and compaction, which waits for it, would
    never run.
    """

    def __init__(self) -> None:
        self._revisions = FIRST_REVISIONS
        self._began: Millis | None = None

    def begin(self, now: Millis) -> int:
        """Return the number of revisions for a check that starts now. It replaces a check that still runs."""
        if self._began is not None and now - self._began > WANTED_MS:
            self.ended(now)
        self._began = now
        return self._revisions

    def ended(self, now: Millis) -> None:
        """Note that this member has computed its hash."""
        if self._began is not None:
            fitting = self._revisions * WANTED_MS // max(1, now - self._began)
            self._revisions = max(1, min(fitting, GROWTH_MAX * self._revisions, REVISIONS_MAX))
            self._began = None


class HashComparison:
    """The members' hashes in the newest check."""

    def __init__(self) -> None:
        self._number = Index(0)
        self._found: dict[MemberId, int] = {}
        self._reported: dict[MemberId, None] = {}

    def add(self, number: Index, member: MemberId, crc: int, voters: Sequence[MemberId]) -> list[MemberId]:
        """Add a member's hash; return newly found corrupt members, with `NO_MEMBER` if it is unknown which are."""
        if number < self._number:
            return []
        if number > self._number:
            self._number = number
            self._found, self._reported = {}, {}
        self._found[member] = crc
        corrupt_members = [each for each in self._find_corrupt_members(voters) if each not in self._reported]
        self._reported.update(dict.fromkeys(corrupt_members))
        return corrupt_members

    def _find_corrupt_members(self, voters: Sequence[MemberId]) -> list[MemberId]:
        found = self._found
        inconsistent = [member for member in sorted(found) if found[member] == INCONSISTENT_STORE]
        hashes = Counter(found[member] for member in voters if member in found and found[member] != INCONSISTENT_STORE)
        majority_hash, supporters = hashes.most_common(1)[0] if hashes else (0, 0)
        if supporters > len(voters) // 2:
            return [member for member in sorted(found) if found[member] != majority_hash]
        if len(hashes) > 1 and sum(hashes.values()) + sum(member in inconsistent for member in voters) == len(voters):
            return [*inconsistent, NO_MEMBER]
        return inconsistent


def _ignore(_code: int, _body: bytes) -> None:
    """Ignore the result: a failed command is proposed again at the next check."""


class HashChecks:
    """Starts hash checks as the leader, proposes this member's hashes, and acts on those that differ."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._interval_ms = core.config.storage.hash_check_interval_ms
        self._alarms: tuple[tuple[int, MemberId], ...] = ()
        self._size = HashCheckSize()
        self._comparison = HashComparison()
        self._timer = Timer(core.scheduler, self._begin)
        core.handlers.add(HashComputed, self._on_computed)
        core.handlers.add(MemberHashLogged, self._on_logged)
        core.on_progress.append(self._on_progress)

    def _on_progress(self, message: StoreProgressed) -> None:
        self._alarms = message.alarms
        if self._interval_ms and self._timer.due is None:
            self._timer.set(Millis(self._core.scheduler.now + self._interval_ms))

    def _begin(self) -> None:
        core, now = self._core, self._core.scheduler.now
        self._timer.set(Millis(now + self._interval_ms))
        if core.is_leader:
            core.propose(CommandKind.HASH_CHECK, encode_hash_check(self._size.begin(now)), _ignore)

    def _on_computed(self, message: HashComputed) -> None:
        core = self._core
        self._size.ended(core.scheduler.now)
        finding = encode_member_hash(MemberHash(message.number, core.identity.member, message.crc))
        core.propose(CommandKind.MEMBER_HASH, finding, _ignore)

    def _on_logged(self, message: MemberHashLogged) -> None:
        core = self._core
        voters = [view.member for view in core.members if not view.is_learner]
        for member in self._comparison.add(message.number, message.member, message.crc, voters):
            core.scheduler.effects.append(Log("critical", "store_corrupt", {"member": f"{member:x}"}))
            is_own = member == core.identity.member
            has_quorum = member != NO_MEMBER and len(set(voters) - {member}) > len(voters) // 2
            if is_own and has_quorum and core.config.raft.max_repairs:
                reason = f"the store of member {member:x} differs from the others in hash check {message.number}"
                core.scheduler.effects.append(Halt(reason, failed=True, fatal=True, damage=Damage.DIFFERS))
            elif (is_own if has_quorum else core.is_leader) and (rpc.CORRUPT, member) not in self._alarms:
                core.raise_alarm(rpc.CORRUPT, member, _ignore)

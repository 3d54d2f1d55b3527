"""Finds corrupt members by periodic checks of the hashes of their stores, and raises the alarm CORRUPT.

Members whose hash differs from that of a majority are corrupt. Without a majority it is unknown which are. A member
whose own tables contradict each other reports `INCONSISTENT_STORE`, and is always corrupt.
"""

from collections import Counter
from collections.abc import Sequence

from actors.gateway.maintenance.hash_check_size import HashCheckSize
from actors.gateway.maintenance.quota_alarm import Propose, raise_alarm
from actors.runtime.effects import Effect, Log
from protocol.log_entries.command_batch import CommandKind
from protocol.log_entries.hash_check import INCONSISTENT_STORE, MemberHash, encode_hash_check, encode_member_hash
from protocol.messages.maintenance import HashComputed, MemberHashLogged
from protocol.messages.membership import MemberView
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import NO_MEMBER, Index, MemberId, Millis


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
    """Starts hash checks as the leader, proposes this member's hashes, and raises the alarm CORRUPT."""

    def __init__(self, member: MemberId, interval_ms: int, propose: Propose) -> None:
        """`interval_ms` is 0 if this gateway starts no checks."""
        self.deadline: Millis | None = None
        """When the next check is due."""
        self.alarms: tuple[tuple[int, MemberId], ...] = ()
        """The alarms in the last `StoreProgressed`."""
        self._member = member
        self._interval_ms = interval_ms
        self._propose = propose
        self._size = HashCheckSize()
        self._comparison = HashComparison()

    def start(self, now: Millis) -> None:
        """Start the timer."""
        if self._interval_ms:
            self.deadline = Millis(now + self._interval_ms)

    def wake(self, now: Millis, *, is_leader: bool) -> None:
        """Start the next hash check if it is due and this member is the leader."""
        if self.deadline is None or now < self.deadline:
            return
        self.deadline = Millis(now + self._interval_ms)
        if is_leader:
            self._propose(CommandKind.HASH_CHECK, encode_hash_check(self._size.begin(now)), now, _ignore)

    def on_hash(self, message: object, now: Millis, members: Sequence[MemberView]) -> list[Effect]:
        """Handle a hash of this member's store, or one of any member from the log; return log events."""
        logs: list[Effect] = []
        if isinstance(message, HashComputed):
            self._size.ended(now)
            finding = encode_member_hash(MemberHash(message.number, self._member, message.crc))
            self._propose(CommandKind.MEMBER_HASH, finding, now, _ignore)
        elif isinstance(message, MemberHashLogged):
            voters = [view.member for view in members if not view.is_learner]
            for corrupt_member in self._comparison.add(message.number, message.member, message.crc, voters):
                logs.append(Log("critical", "store_corrupt", {"member": f"{corrupt_member:x}"}))
                if (rpc.CORRUPT, corrupt_member) not in self.alarms:
                    raise_alarm(self._propose, rpc.CORRUPT, corrupt_member, now, _ignore)
        return logs

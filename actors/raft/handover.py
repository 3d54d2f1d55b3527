"""A leader hands over to a voter that can do what it cannot: keep up, hear all voters, or write the backup.

The evidence is the `Fitness` in the replies to pings, and the delays that appliers report.
Invariant: a member does so at most once in `REST_MS`, because each new leader prolongs all leases; unless it is
outvoted, and so writes no backup. For being behind, once in `BEHIND_REST_MS`.
"""

import zlib
from typing import Final

from actors.raft.effects import ActorEffects
from config.backup import BackupConfig
from protocol.messages.peer import Fitness
from protocol.types import NO_MEMBER, MemberId, Millis
from protocol.versions import V0_4
from raft.core import Raft

ROUNDS: Final = 6
"""So many rounds of pings in a row must show it. After a restart, the members connect up to four seconds apart."""
REST_MS: Final = 600_000
BEHIND_MS: Final = 1000
BEHIND_FOR_MS: Final = 3000
"""A leader whose applier is so far behind for so long hands over: leases, slow writes and the backup wait for it."""
BEHIND_REST_MS: Final = 30_000


def settings_of(config: BackupConfig) -> Fitness:
    recipients = ",".join(sorted(set(config.recipients)))
    return Fitness(url=zlib.crc32(config.url.rstrip("/").encode()), recipients=zlib.crc32(recipients.encode()))


def is_outvoted(core: Raft, own: Fitness, others: dict[MemberId, Fitness]) -> bool:
    """Return whether most voters agree on other recipients: this member can have missed that a key has leaked."""
    votes = [each.recipients for each in others.values() if each.recipients not in (0, own.recipients)]
    return own.url != 0 and any(2 * votes.count(each) > len(core.configuration.voters) for each in votes)


class Handover:
    """Compares this member with the others once in each round of pings."""

    def __init__(self, actor: ActorEffects) -> None:
        self._actor = actor
        self._rounds = self._rest_until = self._behind_rest_until = self._behind_since = 0
        self._less_fit: list[MemberId] = []
        self._behind_at: dict[MemberId, Millis] = {}

    def on_behind(self, member: MemberId, behind_ms: int, core: Raft, now: Millis) -> None:
        """Note how long entries wait in a voter's applier. Under overload all are behind, and none hands over."""
        if behind_ms < (BEHIND_MS if member == core.member else BEHIND_MS // 2):
            return
        last, self._behind_at[member] = self._behind_at.get(member), now
        if member != core.member:
            return
        if last is None or now - last > behind_ms:
            self._behind_since = now
        if core.version < V0_4 or now < max(self._behind_since + BEHIND_FOR_MS, self._behind_rest_until):
            return
        slow = [each for each, at in self._behind_at.items() if now - at < BEHIND_FOR_MS + now - (last or now)]
        if core.transfer.target == NO_MEMBER and core.transfer.start_to_whole(without=slow + self._less_fit):
            self._behind_rest_until = now + BEHIND_REST_MS
            self._actor.log("slow_leader_transfers", {"behind_ms": behind_ms})

    def after_round(self, core: Raft, own: Fitness, others: dict[MemberId, Fitness], now: Millis) -> None:
        """`others` is what the other voters have said last."""
        self._less_fit = [
            at for at, each in others.items() if each.hears_all < own.hears_all or own.url not in (0, each.url)
        ]
        missing = [member for member, each in others.items() if each.misses_backup]
        if is_outvoted(core, own, others):
            reason, self._rounds, self._rest_until = "most voters have other recipients for the backup", ROUNDS, 0
            fit = [member for member, each in others.items() if each.recipients not in (0, own.recipients)]
        elif own.fails_backup:
            reason = "it cannot write the backup"
            fit = [at for at in missing if (others[at].url, others[at].recipients) == (own.url, own.recipients)]
        elif not own.url and 2 * len(missing) > len(core.configuration.voters):
            reason, fit = "most voters have a backup, and it has none", missing
        else:
            reason = "it does not hear all voters"
            fit = [member for member, each in others.items() if each.hears_all and not own.hears_all]
        self._rounds = self._rounds + 1 if fit and core.leading is not None else 0
        is_due = self._rounds >= ROUNDS and now >= self._rest_until and core.transfer.target == NO_MEMBER
        if is_due and core.transfer.start_to_whole(without=core.configuration.members.keys() - fit):
            self._rounds, self._rest_until = 0, now + REST_MS
            self._actor.log("unfit_leader_transfers", {"reason": reason, "target": f"{core.transfer.target:x}"})

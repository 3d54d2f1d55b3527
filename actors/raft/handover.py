"""A leader hands over to a voter that can do what it cannot: keep up, hear all voters, or write the backup.

The evidence is the `Fitness` in the replies to pings.
Invariant: a member does so at most once in `REST_MS`, because each new leader prolongs all leases; unless it is
outvoted, and so writes no backup.
"""

import zlib
from typing import Final

from actors.raft.effects import ActorEffects
from config.backup import BackupConfig
from protocol.messages.peer import Fitness
from protocol.types import NO_MEMBER, MemberId, Millis
from raft.core import Raft

ROUNDS: Final = 6
"""So many rounds of pings in a row must show it. After a restart, the members connect up to four seconds apart."""
REST_MS: Final = 600_000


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
        self._rounds = self._rest_until = 0

    def after_round(self, core: Raft, own: Fitness, others: dict[MemberId, Fitness], now: Millis) -> None:
        """`others` is what the other voters have said last."""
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
            fit = []
        if not fit:
            reason = "it does not hear all voters"
            fit = [member for member, each in others.items() if each.hears_all and not own.hears_all]
        if not fit and not own.keeps_up:
            reason = "its applier is behind"  # leases, slow writes and the backup wait for that
            fit = [at for at, each in others.items() if each.keeps_up and own.url in (0, each.url)]
            fit = [at for at in fit if others[at].hears_all >= own.hears_all]
        self._rounds = self._rounds + 1 if fit and core.leading is not None else 0
        is_due = self._rounds >= ROUNDS and now >= self._rest_until and core.transfer.target == NO_MEMBER
        if is_due and core.transfer.start_to_whole(without=core.configuration.members.keys() - fit):
            self._rounds, self._rest_until = 0, now + REST_MS
            self._actor.log("unfit_leader_transfers", {"reason": reason, "target": f"{core.transfer.target:x}"})

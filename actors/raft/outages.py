"""Tells in the log, once and by name, that a member is down, that the quorum is lost, and that either is back.

It counts rounds of pings and not time, so that a pause of this process is not taken for the silence of the others.
"""

from collections.abc import Mapping
from typing import Final

from actors.runtime.effects import Log
from protocol.types import NO_MEMBER, MemberId, Millis
from raft.configuration import Configuration
from raft.quorum import VoteResult, vote_result

SILENT_ROUNDS: Final = 5
STARTING_ROUNDS: Final = 60
"""For a member that this process has never heard: machines do not start at once."""
LEADERLESS_ROUNDS: Final = 20
"""Members whose disks hang answer pings."""
REMEDY: Final = "start those members, or repair the network; `actdctl doctor` says what to do if they are lost"


class _Silence:
    def __init__(self, since: Millis, rounds_left: int) -> None:
        self.since = since
        self.rounds_left = rounds_left


class Outages:
    """What one member has reported."""

    def __init__(self) -> None:
        self.quorum_lost_at: Millis | None = None
        self._silences: dict[MemberId, _Silence] = {}
        self._leaderless: _Silence | None = None

    def after_round(
        self, heard_at: Mapping[MemberId, Millis], table: Configuration, leader: MemberId, now: Millis
    ) -> list[Log]:
        """Return the new lines. `heard_at` has the other members, with the time of their last reply to a ping."""
        lines: list[Log] = []
        earlier, self._silences = self._silences, {}
        down: dict[MemberId, str] = {}
        for member, at in heard_at.items():
            name = table.members[member].name or f"{member:x}"
            silence = earlier.get(member) or _Silence(at, STARTING_ROUNDS)
            silence.rounds_left -= 1
            if at != silence.since:
                if silence.rounds_left < 0:
                    lines.append(Log("info", "member_back", {"member": name, "after_s": (at - silence.since) // 1000}))
                silence = _Silence(at, SILENT_ROUNDS)
            elif silence.rounds_left == 0:
                lines.append(Log("warning", "member_down", {"member": name, "silent_s": (now - at) // 1000}))
            if silence.rounds_left <= 0 and member in table.all_voters():
                down[member] = name
            self._silences[member] = silence
        result = vote_result(table.voters, table.outgoing, dict.fromkeys(down, False))
        leaderless = self._leaderless = self._leaderless or _Silence(now, STARTING_ROUNDS)
        leaderless.rounds_left -= 1
        if leader != NO_MEMBER:
            self._leaderless = _Silence(now, LEADERLESS_ROUNDS)
            if self.quorum_lost_at is not None:
                lines.append(Log("info", "quorum_back", {"after_s": (now - self.quorum_lost_at) // 1000}))
            self.quorum_lost_at = None
        elif down and self.quorum_lost_at is None and result is VoteResult.LOST:
            self.quorum_lost_at = max([heard_at[member] for member in down])
            lines.append(Log("error", "quorum_lost", {"down": ", ".join(sorted(down.values())), "remedy": REMEDY}))
        elif self.quorum_lost_at is None and leaderless.rounds_left < 0:
            self.quorum_lost_at = leaderless.since
            fields: dict[str, object] = {"reason": "most voters answer, and elect no leader"}
            lines.append(Log("error", "quorum_lost", fields | {"remedy": "check their disks, and `actdctl doctor`"}))
        return lines

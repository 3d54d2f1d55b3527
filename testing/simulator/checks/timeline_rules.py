"""Raft's safety rules for a world with several histories: they hold within each timeline.

A node is identified by its machine, because a copy of a directory has the member id of its original. Two histories with
one timeline id break these rules as soon as they differ.
"""

import re
from collections import defaultdict
from typing import Final

from protocol.message import Message
from protocol.messages.gateway_raft import LeadershipChanged
from protocol.messages.raft_applier import ApplyEntries
from protocol.messages.raft_wal import CutLog, EntriesPersisted, LogCut, LogRecovered, PersistEntries
from protocol.types import NO_STORE, MemberId
from raft.configuration import Configuration
from testing.simulator.checks.checked_process import CheckedProcess
from testing.simulator.checks.raft_safety_rules import Checkers, CommittedLog
from testing.simulator.checks.tracked_logs import image_of
from testing.simulator.runs.failures import SimulationFailed

KEY: Final = re.compile(rb"put/\d+;")
"""The keys of a run. Each is written once."""


def timeline_of(configuration: Configuration) -> int:
    """Return the id of a configuration's timeline; 0 before the first leader has begun one."""
    timeline = configuration.lineage[-1]
    return timeline.id if timeline.is_named else 0


class TimelineCheckers(Checkers):
    """Takes the place of the rules that assume one history."""

    def __init__(self, members: dict[str, MemberId], founding: Configuration) -> None:
        super().__init__(members, founding)
        self.places: dict[bytes, tuple[int, int]] = {}
        """By key: the timeline and the index at which it was first applied."""
        self.has_split = False
        """A quorum was rolled back, so one timeline can have two histories."""
        self._committed: defaultdict[int, CommittedLog] = defaultdict(CommittedLog)
        self._leaders: dict[tuple[int, int], str] = {}
        self._rules = {
            PersistEntries: (self._follow_write, self.configurations.after_write),
            EntriesPersisted: (self._follow_persisted,),
            LogCut: (self._follow_persisted,),
            CutLog: (self._follow_cut, self.configurations.on_cut),
            LogRecovered: (self._follow_recovered, self.configurations.on_recovered),
            ApplyEntries: (self._check_applied,),
            LeadershipChanged: (self._check_leader,),
        }

    def has_had_leader(self, timeline: int) -> bool:
        return any(each == timeline for each, _ in self._leaders)

    def on_peer(self, process: CheckedProcess, sender: MemberId, message: Message, store: int = NO_STORE) -> None:
        """Ignore votes: their effect shows in the leaders."""

    def _follow_recovered(self, process: CheckedProcess, message: LogRecovered) -> None:
        self.logs[process.node.name].recovered(image_of(message, list(message.entries)))

    def _check_applied(self, process: CheckedProcess, message: ApplyEntries) -> None:
        latest = self.configurations.latest(process.node.name)
        timeline = timeline_of(latest)
        for entry in message.entries:
            # A new member also gets the entries of earlier timelines, and cannot see yet which of them those lack.
            if timeline and process.node.member in latest.members and not self.has_split:
                self._committed[timeline].add(process, entry)
            for key in KEY.findall(entry.data):
                self.places.setdefault(key, (timeline, entry.index))

    def _check_leader(self, process: CheckedProcess, message: LeadershipChanged) -> None:
        name = process.node.name
        timeline = timeline_of(self.configurations.latest(name))
        if timeline and message.leader == process.node.member and not self.has_split:
            first = self._leaders.setdefault((timeline, message.term), name)
            if first != name:
                text = f"{process!r} leads term {message.term} of timeline {timeline:x}, whose leader is {first}"
                raise SimulationFailed("election safety", text)

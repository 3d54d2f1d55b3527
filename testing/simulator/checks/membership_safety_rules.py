"""Safety rules for clusters whose members change. Every run checks them.

As in Raft's thesis (chapter 4), a node uses the last configuration in its log, committed or not, and both majorities of
a joint one. The rules do the same.
"""

from typing import Final

from protocol.entries import Entry, EntryKind
from protocol.messages.gateway_raft import LeadershipChanged
from protocol.messages.peer import RequestVoteReply
from protocol.messages.raft_applier import ApplyEntries
from protocol.messages.raft_wal import PersistEntries
from protocol.types import MemberId
from raft.configuration import Configuration
from raft.membership import PROMOTION_LAG_ENTRIES_MAX
from raft.quorum import VoteResult, vote_result
from testing.simulator.checks.checked_process import CheckedProcess
from testing.simulator.checks.tracked_configurations import Configurations, PlacedConfiguration
from testing.simulator.checks.tracked_logs import LogImage, NodeLogs
from testing.simulator.runs.failures import SimulationFailed

NOT_YET: Final = 1 << 62


def _won(configuration: Configuration, members: set[MemberId]) -> bool:
    votes = dict.fromkeys(members, True)
    return vote_result(configuration.voters, configuration.outgoing, votes) is VoteResult.WON


class CommittedByMajority:
    """An entry that is applied for the first time is durable on a majority of the configuration that committed it.

    That configuration is the last one in the log of the leader that committed the entry. The messages do not show which
    one this was, so every possible one is accepted: the one in force at the entry, or a later one in the log of a
    leader since the entry's term.
    """

    def __init__(
        self, logs: dict[str, NodeLogs], replaced_logs: dict[str, NodeLogs], configurations: Configurations
    ) -> None:
        self._logs = logs
        self._replaced_logs = replaced_logs
        self._configurations = configurations
        self.lost_logs: list[tuple[MemberId, LogImage]] = []
        """The logs that members had before a repair or a rollback."""
        self._at_election: dict[int, list[PlacedConfiguration]] = {}
        """By term: the configurations in the leader's log when it was elected."""
        self._appended: dict[int, list[PlacedConfiguration]] = {}
        """By term: the configurations that its leader has appended."""

    def on_leadership(self, process: CheckedProcess, message: LeadershipChanged) -> None:
        """Record the configurations of a new leader."""
        if message.leader == process.node.member and message.term not in self._at_election:
            self._at_election[message.term] = list(self._configurations.of(process.node.name))

    def on_appended(self, placed: PlacedConfiguration) -> None:
        """Record a configuration that the leader of its term has written."""
        self._appended.setdefault(placed.term, []).append(placed)

    def check(self, process: CheckedProcess, entry: Entry, term: int) -> None:
        """Check an entry that is applied for the first time by a node in `term`."""
        holders = {member for member, name in self._configurations.names.items() if self._holds(name, entry)}
        holders |= {member for member, log in self.lost_logs if log.holds(entry.index, entry.term)}
        base = self._configurations.committed[-1]
        if _won(base.configuration, holders):
            return
        later = [
            placed
            for since in range(entry.term, term + 1)
            for placed in (*self._at_election.get(since, ()), *self._appended.get(since, ()))
            if placed.index > base.index
        ]
        if not any(_won(placed.configuration, holders) for placed in later):
            names = sorted(self._configurations.names.get(member, f"{member:x}") for member in holders)
            durable_on = (
                f"durable on {', '.join(names)} of {_describe_configuration(self._configurations, base.configuration)}"
            )
            text = f"{process!r} applies {entry.index}/{entry.term} kind {entry.kind}, {durable_on}"
            raise SimulationFailed("committed is on a majority", text)

    def _holds(self, name: str, entry: Entry) -> bool:
        replaced = self._replaced_logs.get(name)
        found = self._logs[name].durable.holds(entry.index, entry.term)
        return found or (replaced is not None and replaced.durable.holds(entry.index, entry.term))


class ElectedByMajority:
    """A leader has the votes of a majority, and is a voter in a configuration that may still be in force.

    This includes a removed voter that does not know yet that its removal is committed: other members may need its log.
    """

    def __init__(self, configurations: Configurations) -> None:
        self._configurations = configurations
        self._votes: dict[tuple[int, MemberId], set[MemberId]] = {}
        self._seen: set[int] = set()
        self._handed: dict[str, int] = {}

    def on_vote(self, process: CheckedProcess, voter: MemberId, message: RequestVoteReply) -> None:
        """Record a vote that a candidate receives. Pre-votes do not count."""
        if message.granted and not message.pre_vote:
            self._votes.setdefault((message.term, process.node.member), set()).add(voter)

    def on_apply(self, process: CheckedProcess, message: ApplyEntries) -> None:
        """Record which entries a node knows to be committed."""
        self._handed[process.node.name] = message.entries[-1].index

    def on_leadership(self, process: CheckedProcess, message: LeadershipChanged) -> None:
        """Check a node that has become leader."""
        member, name = process.node.member, process.node.name
        if message.leader != member or message.term in self._seen:
            return
        self._seen.add(message.term)
        placed = self._configurations.of(name)
        known = self._configurations.before(name, self._handed.get(name, 0) + 1)
        if not any(each.configuration.is_voter(member) for each in placed if each.index >= known.index):
            configuration = _describe_configuration(self._configurations, placed[-1].configuration)
            text = f"{process!r} leads term {message.term}: {configuration}"
            raise SimulationFailed("leader is a voter", text)
        votes = self._votes.get((message.term, member), set()) | {member}
        if not _won(placed[-1].configuration, votes):
            voters = ", ".join(sorted(self._configurations.names.get(each, f"{each:x}") for each in votes))
            configuration = _describe_configuration(self._configurations, placed[-1].configuration)
            raise SimulationFailed(
                "elected by a majority", f"{process!r} leads term {message.term} by {voters} of {configuration}"
            )


class OneStepAtATime:
    """Configurations follow each other as in the thesis (4.3), and new voters have caught up (4.2.1).

    Voters change only through a joint configuration, whose outgoing half has the previous voters. The log of a new
    voter lacks at most `PROMOTION_LAG_ENTRIES_MAX` entries.
    """

    def __init__(
        self, logs: dict[str, NodeLogs], configurations: Configurations, majority: CommittedByMajority, any_change: bool
    ) -> None:
        self._any_change = any_change
        self._logs = logs
        self._configurations = configurations
        self._majority = majority
        self._seen: set[tuple[int, int]] = set()

    def before_write(self, process: CheckedProcess, message: PersistEntries) -> None:
        """Check the configurations in entries that a node is about to write. The leader writes them first."""
        name = process.node.name
        earlier: PlacedConfiguration | None = None
        for entry in message.entries:
            if entry.kind != EntryKind.CONFIGURATION:
                continue
            placed = PlacedConfiguration(entry.index, entry.term, Configuration.decode(entry.data))
            if (entry.index, entry.term) not in self._seen:
                self._seen.add((entry.index, entry.term))
                before = earlier or self._configurations.before(name, entry.index)
                self._check(process, before.configuration, placed)
                self._majority.on_appended(placed)
            earlier = placed

    def _check(self, process: CheckedProcess, before: Configuration, placed: PlacedConfiguration) -> None:
        after = placed.configuration
        expected = before.voters if not after.joint else after.outgoing
        if (before.joint and after.joint) or tuple(sorted(expected)) != tuple(
            sorted(after.voters if not after.joint else before.voters)
        ):
            new, old = (_describe_configuration(self._configurations, each) for each in (after, before))
            raise SimulationFailed("one step at a time", f"{process!r} appends {new} at {placed.index} after {old}")
        for member in after.voters:
            if not (before.is_voter(member) or self._any_change):
                self._check_caught_up(process, member, placed)

    def _check_caught_up(self, process: CheckedProcess, member: MemberId, placed: PlacedConfiguration) -> None:
        name = self._configurations.names.get(member)
        last = self._logs[name].durable.last if name is not None else -1
        last = max([last, *(log.last for each, log in self._majority.lost_logs if each == member)])
        if last < max(0, placed.index - 1 - PROMOTION_LAG_ENTRIES_MAX):
            text = f"{process!r} promotes {name or 'a member without a machine'} at {placed.index}, which has {last}"
            raise SimulationFailed("new voter has caught up", text)


class RemovedMembersStayOut:
    """A removed member does not come back under its id, and takes no part after it knows of its removal.

    After it has applied its own removal, it applies nothing that was committed later, so it answers no later write; and
    it does not become leader. Both hold until its restart.
    """

    def __init__(self, configurations: Configurations) -> None:
        self._configurations = configurations
        self._gone: set[MemberId] = set()
        self._left: dict[tuple[str, int], int] = {}
        """Node and incarnation to the commit index with which it learned of its removal."""

    def on_committed(self, entry: Entry) -> None:
        """Check a configuration that is applied for the first time."""
        if entry.kind != EntryKind.CONFIGURATION:
            return
        now, before = self._configurations.committed[-1].configuration, self._configurations.committed[-2].configuration
        back = sorted(self._gone & set(now.members))
        if back:
            raise SimulationFailed("ids are never reused", f"{back[0]:x} was removed and is a member at {entry.index}")
        self._gone |= set(before.members) - set(now.members)

    def on_apply(self, process: CheckedProcess, message: ApplyEntries) -> None:
        """Check entries that raft sends to an applier."""
        process_key = (process.node.name, process.incarnation)
        left = self._left.get(process_key, NOT_YET)
        if message.entries[-1].index > left:
            text = f"{process!r} was removed when {left} was committed, and applies {message.entries[-1].index}"
            raise SimulationFailed("removed member takes no part", text)
        for entry in message.entries:
            if entry.kind != EntryKind.CONFIGURATION:
                continue
            if process.node.member in Configuration.decode(entry.data).removed:
                self._left.setdefault(process_key, message.commit)

    def on_leadership(self, process: CheckedProcess, message: LeadershipChanged) -> None:
        """Check a change of leadership that a node reports."""
        if message.leader == process.node.member and (process.node.name, process.incarnation) in self._left:
            raise SimulationFailed(
                "removed member takes no part", f"{process!r} was removed and leads term {message.term}"
            )


def _describe_configuration(configurations: Configurations, configuration: Configuration) -> str:
    def names(members: tuple[MemberId, ...]) -> str:
        return "{" + ", ".join(configurations.names.get(member, f"{member:x}") for member in members) + "}"

    halves = [names(half) for half in (configuration.outgoing, configuration.voters) if half]
    return " -> ".join(halves) + (f" with learners {names(configuration.learners)}" if configuration.learners else "")

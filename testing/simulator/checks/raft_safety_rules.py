"""Raft's safety rules, one per class, which see only the messages between actors.

They check what Raft promises (thesis, figure 3.2), and that persisted entries are recovered. A rule raises
`SimulationFailed` at the event that breaks it, and changes nothing but its own state. A cluster of raft cores without
actors reports the same messages.
"""

from collections.abc import Callable
from typing import Any

from actors.runtime.actor import Actor
from actors.wal import WalActor
from protocol.entries import Entry
from protocol.message import Message
from protocol.messages.gateway_raft import LeadershipChanged
from protocol.messages.peer import RequestVoteReply
from protocol.messages.raft_applier import ApplyEntries, SnapshotInstalled, StoreOpened
from protocol.messages.raft_wal import CutLog, EntriesPersisted, LogCut, LogRecovered, PersistEntries
from protocol.types import NO_MEMBER, NO_STORE, MemberId
from raft.configuration import Configuration
from testing.simulator.checks.checked_process import CheckedProcess
from testing.simulator.checks.membership_safety_rules import (
    CommittedByMajority,
    ElectedByMajority,
    OneStepAtATime,
    RemovedMembersStayOut,
)
from testing.simulator.checks.tracked_configurations import Configurations
from testing.simulator.checks.tracked_logs import LogImage, NodeLogs, image_of, same
from testing.simulator.runs.failures import SimulationFailed


class ElectionSafety:
    """There is at most one leader per term (thesis 3.4)."""

    def __init__(self) -> None:
        self.leaders: dict[int, MemberId] = {}

    def on_leadership(self, process: CheckedProcess, message: LeadershipChanged) -> None:
        """Check the leader that a node reports."""
        if message.leader == NO_MEMBER:
            return
        first = self.leaders.setdefault(message.term, message.leader)
        if first != message.leader:
            text = f"{process!r} follows {message.leader:x} in term {message.term}, whose leader is {first:x}"
            raise SimulationFailed("election safety", text)


class OneVote:
    """A member votes for at most one candidate per term (thesis 3.4).

    Votes are counted by data directory. Raft must refuse the votes of an empty directory under a member's id; if it
    does not, other rules are broken.
    """

    def __init__(self, logs: dict[str, NodeLogs]) -> None:
        self._logs = logs
        self._votes: dict[tuple[int, int, int], int] = {}

    def before_write(self, process: CheckedProcess, message: PersistEntries) -> None:
        """Check a vote that is about to be written, which may be that of a candidate for itself."""
        old, new = self._logs[process.node.name].memory.hard_state, message.hard_state
        if new is not None and new.term == old.term and old.voted_for not in (NO_MEMBER, new.voted_for):
            raise SimulationFailed("one vote per term", f"{process!r} persists {new} after {old}")

    def on_vote(self, process: CheckedProcess, voter: MemberId, store: int, message: RequestVoteReply) -> None:
        """Check a vote that a candidate receives. Pre-votes do not count."""
        if not message.granted or message.pre_vote:
            return
        receiver = process.node.member
        first = self._votes.setdefault((message.term, voter, store), receiver)
        if first != receiver:
            text = f"{voter:x} voted for {first:x} and for {receiver:x} in term {message.term}"
            raise SimulationFailed("one vote per term", text)


class TermsGrow:
    """The term of a hard state never decreases, and a log has no holes and ends where raft reports it."""

    def __init__(self, logs: dict[str, NodeLogs]) -> None:
        self._logs = logs

    def before_write(self, process: CheckedProcess, message: PersistEntries) -> None:
        """Check a write before it is applied to the images."""
        log = self._logs[process.node.name].memory
        if message.hard_state is not None and message.hard_state.term < log.hard_state.term:
            raise SimulationFailed("terms only grow", f"{process!r} persists {message.hard_state}")
        if message.entries and message.entries[0].index > log.last + 1:
            text = f"{process!r} writes {_describe_entry(message.entries[0])} after {log.last}"
            raise SimulationFailed("no holes", text)

    def after_write(self, process: CheckedProcess, message: PersistEntries) -> None:
        """Check the last position that raft has sent with a write."""
        log = self._logs[process.node.name].memory
        if message.last.index != log.last:
            text = f"{process!r} reports {message.last} as the end of its log, its writes end at {log.last}"
            raise SimulationFailed("last position", text)


class LogMatching:
    """Entries with equal index and term are equal, and so are the entries before them (thesis 3.5)."""

    def __init__(self, logs: dict[str, NodeLogs]) -> None:
        self._logs = logs
        self._entries: dict[tuple[int, int], tuple[int, int, bytes]] = {}

    def before_write(self, process: CheckedProcess, message: PersistEntries) -> None:
        """Check entries that a node is about to write."""
        if not message.entries:
            return
        first = message.entries[0]
        previous = self._logs[process.node.name].memory.terms.get(first.index - 1, -1)
        for entry in message.entries:
            self._check(process, entry, previous)
            previous = entry.term

    def on_recovered(self, process: CheckedProcess, message: LogRecovered) -> None:
        """Check that entries are read back with the bytes that were written."""
        for entry in message.entries:
            self._check(process, entry, -1)

    def _check(self, process: CheckedProcess, entry: Entry, previous: int) -> None:
        known = self._entries.setdefault((entry.index, entry.term), (previous, entry.kind, entry.data))
        if known[1:] != (entry.kind, entry.data):
            raise SimulationFailed("log matching", f"{process!r} has {_describe_entry(entry)}, another one was written")
        if -1 not in (previous, known[0]) and known[0] != previous:
            text = f"{process!r} writes {_describe_entry(entry)} after term {previous}, others after {known[0]}"
            raise SimulationFailed("log matching", text)


class CommittedLog:
    """All nodes apply the same entry at an index (thesis 3.6.3)."""

    def __init__(self) -> None:
        self.entries: dict[int, Entry] = {}
        self.last = 0

    def add(self, process: CheckedProcess, entry: Entry) -> bool:
        """Record an applied entry; return whether it was applied for the first time."""
        known = self.entries.get(entry.index)
        if known is not None:
            if known != entry:
                text = f"{process!r} applies {_describe_entry(entry)} where {_describe_entry(known)} was applied before"
                raise SimulationFailed("state machine safety", text)
            return False
        self.entries[entry.index] = entry
        self.last = max(self.last, entry.index)
        return True


class CommittedStay:
    """A node does not remove a committed entry from its log, and cuts its log only at committed entries."""

    def __init__(self, logs: dict[str, NodeLogs], committed: CommittedLog) -> None:
        self._logs = logs
        self._committed = committed

    def before_write(self, process: CheckedProcess, message: PersistEntries) -> None:
        """Check entries that replace those in the log from their index on.

        A former leader that does not know of its successor may write another entry at a committed index, if it does not
        have the committed one.
        """
        log = self._logs[process.node.name].memory
        for entry in message.entries:
            committed = self._committed.entries.get(entry.index)
            if committed is not None and committed != entry and log.terms.get(entry.index) == committed.term:
                text = f"{process!r} writes {_describe_entry(entry)} over committed {_describe_entry(committed)}"
                raise SimulationFailed("committed entries stay", text)

    def before_cut(self, process: CheckedProcess, message: CutLog) -> None:
        """Check the mark of a log that is about to be cut."""
        committed = self._committed.entries.get(message.mark.index)
        if committed is not None and committed.term != message.mark.term:
            text = f"{process!r} cuts at {message.mark.index} of {message.mark.term}"
            raise SimulationFailed("log is cut at a committed entry", text)


class LeaderCompleteness:
    """A leader has all entries that were committed in earlier terms (thesis 3.6.3)."""

    def __init__(self, logs: dict[str, NodeLogs]) -> None:
        self._logs = logs
        self._newest: dict[int, Entry] = {}
        """By term: the last entry that a node in this term was the first to apply. Its own term may be older."""
        self._leaders: dict[str, int] = {}
        """The term that each node has led last since its start."""

    def on_group(self, node: str) -> None:
        self._leaders.pop(node, None)

    def on_leadership(self, process: CheckedProcess, message: LeadershipChanged) -> None:
        """Check the log of a node that has become leader."""
        if message.leader == process.node.member:
            self._leaders[process.node.name] = message.term
            for term, entry in self._newest.items():
                self._check(process.node.name, entry, term)

    def on_committed(self, entry: Entry, term: int) -> None:
        """Check the leaders that were elected before an entry of an earlier term was applied."""
        self._newest[term] = entry
        for node, led in self._leaders.items():
            if self._logs[node].memory.hard_state.term == led:
                self._check(node, entry, term)

    def _check(self, node: str, entry: Entry, term: int) -> None:
        if term < self._leaders[node] and not self._logs[node].memory.holds(entry.index, entry.term):
            text = f"{node} leads term {self._leaders[node]} without committed {_describe_entry(entry)}"
            raise SimulationFailed("leader completeness", text)


class PersistedIsRecovered:
    """A recovered log has all persisted writes, and some whole number of the following ones."""

    def __init__(self, logs: dict[str, NodeLogs]) -> None:
        self._logs = logs
        self._parts: dict[str, list[Entry]] = {}

    def on_group(self, node: str) -> None:
        """Handle the start of a node's actors: an unfinished recovery is void."""
        self._parts.pop(node, None)

    def on_recovered(self, process: CheckedProcess, message: LogRecovered) -> None:
        """Check a log after its last part was recovered."""
        name = process.node.name
        self._parts.setdefault(name, []).extend(message.entries)
        if not message.final:
            return
        found = image_of(message, self._parts.pop(name))
        logs = self._logs[name]
        if not any(same(found, candidate) for candidate in logs.possible()):
            text = f"{process!r} recovered {_describe_log(found)}, persisted was {_describe_log(logs.durable)}"
            raise SimulationFailed("persisted is recovered", text)
        logs.recovered(found)


class ApplyWhatIsDurable:
    """Entries are applied in order, and only after they are durable in the node's own log."""

    def __init__(
        self,
        logs: dict[str, NodeLogs],
        committed: CommittedLog,
        on_first: Callable[[CheckedProcess, Entry, int], None],
    ) -> None:
        """`on_first` is called with each entry that is applied for the first time, and with the term of that node."""
        self._logs = logs
        self._committed = committed
        self._on_first = on_first
        self._next: dict[str, int] = {}

    def on_group(self, node: str) -> None:
        """Handle the start of a node's actors: the next index is known when the store is open."""
        self._next.pop(node, None)

    def on_store(self, process: CheckedProcess, applied: int) -> None:
        """Handle a store that was opened or replaced by a snapshot: the next entry is `applied` + 1."""
        self._next[process.node.name] = applied + 1

    def on_apply(self, process: CheckedProcess, message: ApplyEntries) -> None:
        """Check entries that raft sends to the applier."""
        name = process.node.name
        for entry in message.entries:
            expected = self._next.get(name)
            if entry.index != expected:
                raise SimulationFailed("apply in order", f"{process!r} applies {entry.index}, next is {expected}")
            self._next[name] = entry.index + 1
            if not self._logs[name].durable.holds(entry.index, entry.term):
                raise SimulationFailed("apply what is durable here", f"{process!r} applies {_describe_entry(entry)}")
            term = self._logs[name].memory.hard_state.term
            if self._committed.add(process, entry):
                self._on_first(process, entry, term)


class Checkers:
    """All rules about logs and leaders, in the order in which they check a message."""

    def __init__(
        self, members: dict[str, MemberId], founding: Configuration | None = None, *, any_change: bool = False
    ) -> None:
        """Without `founding` all of `members` are voters.

        `any_change` is for raft cores without the checks of requests, which promote any learner and reuse ids.
        """
        self._any_change = any_change
        self.logs = {name: NodeLogs() for name in members}
        self.committed = CommittedLog()
        self.configurations = Configurations(members, founding or Configuration(tuple(sorted(members.values()))))
        self.elections = ElectionSafety()
        self._votes = OneVote(self.logs)
        self._recovery = PersistedIsRecovered(self.logs)
        self._replaced_logs: dict[str, NodeLogs] = {}
        self._applies = ApplyWhatIsDurable(self.logs, self.committed, self._on_first_applied)
        self._majority = CommittedByMajority(self.logs, self._replaced_logs, self.configurations)
        self._elected = ElectedByMajority(self.configurations)
        self._gone = RemovedMembersStayOut(self.configurations)
        steps = OneStepAtATime(self.logs, self.configurations, self._majority, any_change)
        terms, matching = TermsGrow(self.logs), LogMatching(self.logs)
        stay = CommittedStay(self.logs, self.committed)
        self._complete = LeaderCompleteness(self.logs)
        self._rules: dict[type[Message], tuple[Callable[[CheckedProcess, Any], None], ...]] = {
            PersistEntries: (
                stay.before_write,
                terms.before_write,
                self._votes.before_write,
                matching.before_write,
                steps.before_write,
                self._follow_write,
                terms.after_write,
                self.configurations.after_write,
            ),
            EntriesPersisted: (self._follow_persisted,),
            LogCut: (self._follow_persisted,),
            CutLog: (stay.before_cut, self._follow_cut, self.configurations.on_cut),
            LogRecovered: (matching.on_recovered, self._recovery.on_recovered, self.configurations.on_recovered),
            ApplyEntries: (self._applies.on_apply, self._elected.on_apply),
            SnapshotInstalled: (lambda process, message: self._applies.on_store(process, message.index),),
            LeadershipChanged: (
                self.elections.on_leadership,
                self._complete.on_leadership,
                self._elected.on_leadership,
                self._majority.on_leadership,
            ),
        }
        if not any_change:
            self._rules[ApplyEntries] += (self._gone.on_apply,)
            self._rules[LeadershipChanged] += (self._gone.on_leadership,)

    def add_log(self, node: str) -> None:
        """Add a machine with an empty disk that has not joined."""
        self.logs[node] = NodeLogs()

    def join(self, node: str, member: MemberId, initial: Configuration) -> None:
        """Record that a machine has joined as `member`, with its initial configuration."""
        self.configurations.join(node, member, initial)

    def _on_first_applied(self, process: CheckedProcess, entry: Entry, term: int) -> None:
        self.configurations.commit(entry)
        if not self._any_change:
            self._gone.on_committed(entry)
        self._majority.check(process, entry, term)
        self._complete.on_committed(entry, term)

    def replace_log(self, node: str) -> None:
        """Handle an empty disk in place of a node's own. The own log still counts for majorities."""
        self._replaced_logs[node] = self.logs[node]
        self.logs[node] = NodeLogs()
        self.configurations.restart(node)

    def restore_log(self, node: str) -> None:
        """Handle the return of a node's own disk."""
        self.logs[node] = self._replaced_logs.pop(node)

    def change_log(self, node: str, member: MemberId, initial: Configuration, logs: NodeLogs) -> None:
        """Handle a machine that goes on as `member` with another log. What it had still counts for majorities."""
        names = self.configurations.names
        for old in [each for each, name in names.items() if name == node]:
            self._majority.lost_logs.append((old, self.logs[node].durable))
            del names[old]
        self.logs[node] = logs
        self.join(node, member, initial)
        self.on_group(node)

    def on_send(self, process: CheckedProcess, to: str, message: Message) -> None:
        for rule in self._rules.get(type(message), ()):
            rule(process, message)
        if isinstance(message, StoreOpened) and to == "raft":
            self._applies.on_store(process, message.applied)

    def on_send_peer(self, node: str, actor: Actor) -> None:
        """Record what is durable: the WAL actor sends messages to peers before it confirms the write to raft."""
        if isinstance(actor, WalActor):
            self.logs[node].persisted(actor.durable_ticket)

    def on_peer(self, process: CheckedProcess, sender: MemberId, message: Message, store: int = NO_STORE) -> None:
        if isinstance(message, RequestVoteReply):
            self._votes.on_vote(process, sender, store, message)
            self._elected.on_vote(process, sender, message)

    def on_group(self, node: str) -> None:
        """Handle the start of a node's raft, wal and applier."""
        self._recovery.on_group(node)
        self.configurations.on_group(node)
        self._applies.on_group(node)
        self._complete.on_group(node)

    def _follow_write(self, process: CheckedProcess, message: PersistEntries) -> None:
        self.logs[process.node.name].handed(message)

    def _follow_persisted(self, process: CheckedProcess, message: EntriesPersisted | LogCut) -> None:
        kind = CutLog if isinstance(message, LogCut) else PersistEntries
        self.logs[process.node.name].persisted(message.ticket, kind)

    def _follow_cut(self, process: CheckedProcess, message: CutLog) -> None:
        self.logs[process.node.name].cut(message)


def _describe_log(image: LogImage) -> str:
    return f"base {image.base}, last {image.last} of term {image.terms.get(image.last)}, {image.hard_state}"


def _describe_entry(entry: Entry) -> str:
    return f"{entry.index}/{entry.term} kind {entry.kind} ({len(entry.data)} bytes)"

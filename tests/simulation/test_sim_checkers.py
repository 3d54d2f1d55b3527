"""Each rule of `testing.simulator.checks.raft_safety_rules` detects made-up messages that break it."""

from types import SimpleNamespace
from typing import TYPE_CHECKING, cast

import pytest

from protocol.entries import Entry, EntryKind, HardState, LogMark
from protocol.message import Message
from protocol.messages.gateway_raft import LeadershipChanged
from protocol.messages.peer import RequestVoteReply
from protocol.messages.raft_applier import ApplyEntries, StoreOpened
from protocol.messages.raft_wal import CutLog, EntriesPersisted, LogRecovered, PersistEntries
from protocol.types import Index, MemberId, Revision, Term
from testing.simulator.checks.raft_safety_rules import Checkers
from testing.simulator.checks.revision_rules import SameState, ShownRevisions
from testing.simulator.runs.failures import SimulationFailed

if TYPE_CHECKING:
    from testing.simulator.cluster.actor_process import Process

MEMBERS = {"n1": MemberId(1), "n2": MemberId(2), "n3": MemberId(3)}


def _process(name: str, incarnation: int = 1) -> Process:
    node = SimpleNamespace(name=name, member=MEMBERS[name])
    return cast("Process", SimpleNamespace(node=node, incarnation=incarnation))


def _entry(index: int, term: int, data: bytes = b"x") -> Entry:
    return Entry(Term(term), Index(index), EntryKind.COMMANDS, data)


class _Cluster:
    """Three members with made-up messages."""

    def __init__(self) -> None:
        self.checker = Checkers(MEMBERS)
        self.ticket = 0
        for name in MEMBERS:
            self.send(name, StoreOpened(applied=Index(0), revision=Revision(1)), to="raft")

    def send(self, name: str, message: Message, to: str = "wal") -> None:
        self.checker.on_send(_process(name), to, message)

    def write(self, name: str, *entries: Entry, term: int = 1, voted_for: int = 0, synced: bool = True) -> None:
        self.ticket += 1
        last = entries[-1].position
        state = HardState(Term(term), MemberId(voted_for), Index(0))
        self.send(name, PersistEntries(ticket=self.ticket, hard_state=state, entries=entries, last=last, outbound=()))
        if synced:
            self.send(name, EntriesPersisted(ticket=self.ticket, last=last), to="raft")

    def apply(self, name: str, *entries: Entry) -> None:
        self.send(name, ApplyEntries(entries=entries, commit=entries[-1].index), to="applier")

    def recover(self, name: str, *entries: Entry, term: int = 1, voted_for: int = 0, mark: int = 0) -> None:
        recovered = LogRecovered(
            mark=LogMark(Index(mark), Term(1 if mark else 0), b"", ""),
            hard_state=HardState(Term(term), MemberId(voted_for), Index(0)),
            entries=entries,
            final=True,
        )
        self.send(name, recovered, to="raft")

    def lead(self, name: str, term: int, leader: int) -> None:
        vote = RequestVoteReply.model_construct(
            term=Term(term), requested_term=Term(term), granted=True, pre_vote=False
        )
        if leader == MEMBERS[name]:
            for voter in set(MEMBERS.values()) - {leader}:
                self.checker.on_peer(_process(name), voter, vote)
        self.send(name, LeadershipChanged(term=Term(term), leader=MemberId(leader), members=()), to="gateway")


@pytest.fixture
def cluster() -> _Cluster:
    """Return a cluster whose first entry is on two members and applied by one."""
    cluster = _Cluster()
    cluster.write("n1", _entry(1, 1))
    cluster.write("n2", _entry(1, 1))
    cluster.apply("n1", _entry(1, 1))
    return cluster


def _broken(rule: str) -> pytest.RaisesExc[SimulationFailed]:
    return pytest.raises(SimulationFailed, match=rule)


def test_correct_history_passes(cluster: _Cluster) -> None:
    """Writes, commits, a replaced entry, a log cut and a restart break no rule."""
    cluster.write("n3", _entry(1, 1), _entry(2, 1, b"lost"))
    cluster.write("n1", _entry(2, 2), term=2)
    cluster.write("n3", _entry(2, 2), term=2)
    cluster.apply("n1", _entry(2, 2))
    cluster.lead("n1", 2, 1)
    cut = CutLog(ticket=1, mark=LogMark(Index(1), Term(1), b"", ""))
    cluster.send("n3", cut)
    cluster.write("n3", _entry(3, 2), term=2, synced=False)
    cluster.recover("n3", _entry(2, 2), term=2, mark=1)
    assert cluster.checker.committed.last == 2


def test_two_leaders_in_one_term_are_detected(cluster: _Cluster) -> None:
    """Election safety (thesis 3.4)."""
    cluster.lead("n1", 1, 1)
    with _broken("election safety"):
        cluster.lead("n3", 1, 2)


def test_second_vote_in_one_term_is_detected(cluster: _Cluster) -> None:
    """A member votes for two candidates in one term. Pre-votes do not count."""
    pre_vote = RequestVoteReply.model_construct(term=Term(5), requested_term=Term(5), granted=True, pre_vote=True)
    vote = RequestVoteReply.model_construct(term=Term(5), requested_term=Term(5), granted=True, pre_vote=False)
    cluster.checker.on_peer(_process("n2"), MEMBERS["n1"], pre_vote)
    cluster.checker.on_peer(_process("n3"), MEMBERS["n1"], vote)
    with _broken("one vote per term"):
        cluster.checker.on_peer(_process("n2"), MEMBERS["n1"], vote)


def test_different_entries_with_same_position_are_detected(cluster: _Cluster) -> None:
    """Log matching (thesis 3.5): entries with equal index and term are equal, and so are those before them."""
    with _broken("log matching"):
        cluster.write("n3", _entry(1, 1, b"y"))
    cluster.write("n1", _entry(2, 1), _entry(3, 3))
    with _broken("log matching"):
        cluster.write("n2", _entry(2, 2), _entry(3, 3))


def test_different_applied_entries_at_one_index_are_detected(cluster: _Cluster) -> None:
    """State machine safety (thesis 3.6.3): all members apply the same entry at an index."""
    cluster.write("n3", _entry(1, 2), term=2)
    with _broken("state machine safety"):
        cluster.apply("n3", _entry(1, 2))


def test_entry_applied_before_local_fsync_is_detected(cluster: _Cluster) -> None:
    cluster.write("n3", _entry(1, 1), synced=False)
    with _broken("apply what is durable here"):
        cluster.apply("n3", _entry(1, 1))


def test_entry_committed_by_minority_is_detected(cluster: _Cluster) -> None:
    cluster.write("n1", _entry(2, 1))
    with _broken("committed is on a majority"):
        cluster.apply("n1", _entry(2, 1))


def test_skipped_entry_is_detected(cluster: _Cluster) -> None:
    cluster.write("n2", _entry(2, 1))
    with _broken("apply in order"):
        cluster.apply("n2", _entry(2, 1))


def test_replaced_committed_entry_is_detected(cluster: _Cluster) -> None:
    with _broken("committed entries stay"):
        cluster.write("n2", _entry(1, 2, b"z"), term=2)


def test_leader_without_committed_entry_is_detected(cluster: _Cluster) -> None:
    """Leader completeness (thesis 3.6.3)."""
    with _broken("leader completeness"):
        cluster.lead("n3", 2, 3)


def test_leader_without_entry_that_an_earlier_term_commits_later_is_detected(cluster: _Cluster) -> None:
    cluster.write("n3", _entry(1, 1), term=2)
    cluster.lead("n3", 2, 3)
    cluster.write("n1", _entry(2, 1))
    cluster.write("n2", _entry(2, 1))
    with _broken("leader completeness"):
        cluster.apply("n1", _entry(2, 1))


def test_second_persisted_vote_in_one_term_is_detected(cluster: _Cluster) -> None:
    cluster.write("n1", _entry(2, 1), term=2, voted_for=1)
    with _broken("one vote per term"):
        cluster.write("n1", _entry(3, 1), term=2, voted_for=2)


def test_decreasing_term_is_detected(cluster: _Cluster) -> None:
    cluster.write("n1", _entry(2, 4), term=4)
    with _broken("terms only grow"):
        cluster.write("n1", _entry(3, 4), term=3)


def test_confirmed_write_does_not_confirm_log_cut() -> None:
    """A confirmed write does not confirm a cut that was requested after it (leases, seed 75)."""
    cluster = _Cluster()
    cluster.write("n1", _entry(1, 1))
    cluster.write("n1", _entry(2, 1), synced=False)
    cluster.send("n1", CutLog(ticket=1, mark=LogMark(Index(1), Term(1), b"", "")))
    cluster.send("n1", EntriesPersisted(ticket=2, last=_entry(2, 1).position), to="raft")
    cluster.recover("n1", _entry(1, 1), _entry(2, 1))


def test_recovery_without_persisted_state_is_detected(cluster: _Cluster) -> None:
    with _broken("persisted is recovered"):
        cluster.recover("n1", term=1)
    with _broken("persisted is recovered"):
        cluster.recover("n2", _entry(1, 1), term=1, voted_for=3)


def test_unconfirmed_writes_may_be_recovered(cluster: _Cluster) -> None:
    """After a crash any number of unconfirmed writes may be on disk, in their order."""
    cluster.write("n1", _entry(2, 1), synced=False)
    cluster.write("n1", _entry(3, 1), synced=False)
    cluster.recover("n1", _entry(1, 1), _entry(2, 1))
    cluster.recover("n1", _entry(1, 1), _entry(2, 1))
    with _broken("persisted is recovered"):
        cluster.recover("n1", _entry(1, 1))


def test_store_with_different_revision_is_detected() -> None:
    """Members that applied the same entries must have the same revision, and the applied index must not decrease."""
    states = SameState()
    states.on_store(_process("n1"), 5, 4)
    states.on_store(_process("n2"), 5, 4)
    with _broken("same entries, same state"):
        states.on_store(_process("n3"), 5, 3)
    with _broken("applied only grows"):
        states.on_store(_process("n1"), 4, 4)
    states.on_store(_process("n1", incarnation=2), 3, 3)


def test_member_with_decreasing_revision_is_detected() -> None:
    """A request that arrived earlier may get an older revision, and other members may be behind."""
    shown = ShownRevisions()
    early = shown.least("n1")
    shown.on_shown("n1", 5, early, "to call 1")
    shown.on_shown("n1", 4, early, "to call 2")
    shown.on_shown("n2", 4, shown.least("n2"), "to call 3")
    with _broken("revisions never go back"):
        shown.on_shown("n1", 4, shown.least("n1"), "to call 4")

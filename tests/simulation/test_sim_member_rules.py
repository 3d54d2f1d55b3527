"""Each rule about membership changes detects made-up messages or histories that break it."""

from dataclasses import replace
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

import pytest

from protocol.entries import Entry, EntryKind, HardState
from protocol.messages.gateway_raft import LeadershipChanged
from protocol.messages.peer import RequestVoteReply
from protocol.messages.raft_applier import ApplyEntries, StoreOpened
from protocol.messages.raft_wal import EntriesPersisted, PersistEntries
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import NO_MEMBER, Index, MemberId, Revision, StoreId, Term
from raft.configuration import Configuration, MemberRecord
from testing.simulator.checks.member_lists import check_members
from testing.simulator.checks.raft_safety_rules import Checkers
from testing.simulator.checks.tracked_configurations import PlacedConfiguration
from testing.simulator.clients.history import History
from testing.simulator.clients.kv_workload import Request
from testing.simulator.clients.membership_administrator import make_request
from testing.simulator.runs.failures import SimulationFailed

if TYPE_CHECKING:
    from testing.simulator.cluster.actor_process import Process

MEMBERS = {f"n{number}": MemberId(number) for number in range(1, 6)}
ONE, TWO, THREE, FOUR = (MemberId(number) for number in range(1, 5))


def _of(*voters: int, learners: tuple[int, ...] = (), removed: tuple[int, ...] = ()) -> Configuration:
    records = {
        MemberId(each): MemberRecord(f"n{each}", (f"http://n{each}:1",), (), StoreId(0))
        for each in sorted((*voters, *learners))
    }
    return Configuration(
        tuple(MemberId(each) for each in voters),
        learners=tuple(MemberId(each) for each in learners),
        members=records,
        removed=tuple(MemberId(each) for each in removed),
    )


class _Cluster:
    """Initial members 1 to 3, and machines 4 and 5 that have joined, with made-up messages."""

    def __init__(self) -> None:
        founding = _of(1, 2, 3)
        self.checker = Checkers({name: MEMBERS[name] for name in ("n1", "n2", "n3")}, founding)
        for name in ("n4", "n5"):
            self.checker.add_log(name)
            self.checker.join(name, MEMBERS[name], founding)
        self.ticket = 0
        for name in MEMBERS:
            self.send(name, StoreOpened(applied=Index(0), revision=Revision(1)), to="raft")

    def process(self, name: str) -> Process:
        node = SimpleNamespace(name=name, member=MEMBERS[name])
        return cast("Process", SimpleNamespace(node=node, incarnation=1))

    def send(self, name: str, message: Any, to: str = "wal") -> None:
        self.checker.on_send(self.process(name), to, message)

    def write(self, configuration: Configuration, index: int, *names: str) -> Entry:
        """Let nodes write and sync a configuration, the first one as leader."""
        entry = Entry(Term(1), Index(index), EntryKind.CONFIGURATION, configuration.encode())
        for name in names:
            self.ticket += 1
            state = HardState(Term(1), NO_MEMBER, Index(0))
            written = PersistEntries(
                ticket=self.ticket, hard_state=state, entries=(entry,), last=entry.position, outbound=()
            )
            self.send(name, written)
            self.send(name, EntriesPersisted(ticket=self.ticket, last=entry.position), to="raft")
        return entry

    def apply(self, name: str, *entries: Entry, commit: int = 0) -> None:
        self.send(name, ApplyEntries(entries=entries, commit=Index(commit or entries[-1].index)), to="applier")

    def vote(self, candidate: str, term: int, *voters: MemberId) -> None:
        reply = RequestVoteReply.model_construct(
            term=Term(term), requested_term=Term(term), granted=True, pre_vote=False
        )
        for voter in voters:
            self.checker.on_peer(self.process(candidate), voter, reply)

    def lead(self, name: str, term: int) -> None:
        self.send(name, LeadershipChanged(term=Term(term), leader=MEMBERS[name], members=()), to="gateway")


@pytest.fixture
def cluster() -> _Cluster:
    return _Cluster()


def _joint(before: Configuration, after: Configuration) -> Configuration:
    return before.enter_joint(after.voters, after.learners, after.members, auto_leave=True)


def test_correct_membership_change_passes(cluster: _Cluster) -> None:
    """A learner is added, promoted through a joint configuration, and becomes leader."""
    learning, joint = _of(1, 2, 3, learners=(4,)), _joint(_of(1, 2, 3, learners=(4,)), _of(1, 2, 3, 4))
    entries = [
        cluster.write(configuration, index, "n1", "n2", "n3", "n4")
        for index, configuration in enumerate((learning, joint, joint.leave_joint()), 1)
    ]
    cluster.apply("n1", *entries)
    cluster.apply("n4", *entries)
    cluster.vote("n4", 2, ONE, TWO)
    cluster.lead("n4", 2)
    assert [placed.index for placed in cluster.checker.configurations.committed] == [0, 1, 2, 3]


def test_entry_on_one_half_of_joint_configuration_is_not_committed(cluster: _Cluster) -> None:
    """A joint configuration needs both majorities, and learners do not count."""
    learning = cluster.write(_of(1, 2, 3, learners=(4,)), 1, "n1", "n4")
    with pytest.raises(SimulationFailed, match="committed is on a majority"):
        cluster.apply("n1", learning)
    cluster = _Cluster()
    first = cluster.write(_of(1, 2, 3, learners=(4, 5)), 1, *MEMBERS)
    joint = cluster.write(_joint(_of(1, 2, 3, learners=(4, 5)), _of(3, 4, 5)), 2, "n1", "n2")
    cluster.apply("n1", first)
    with pytest.raises(SimulationFailed, match="committed is on a majority"):
        cluster.apply("n1", joint)


def test_entry_on_a_majority_of_a_configuration_that_was_replaced_is_committed(cluster: _Cluster) -> None:
    """Neither the configuration at its index has committed it, nor the newest one, but one between them."""
    learning = _of(1, 2, 3, learners=(4, 5))
    cluster.apply("n1", cluster.write(learning, 1, *MEMBERS))
    joint = _joint(learning, _of(1, 4, 5))
    entry = cluster.write(joint, 2, "n1", "n4")
    cluster.write(joint.leave_joint(), 3, "n1", "n4")
    cluster.write(_joint(joint.leave_joint(), _of(5)), 4, "n1")
    cluster.apply("n1", entry)


def test_election_by_one_half_or_by_learners_is_detected(cluster: _Cluster) -> None:
    """The configuration in the candidate's log says whose votes it needs."""
    cluster.write(_of(1, 2, 3, learners=(4, 5)), 1, *MEMBERS)
    cluster.vote("n1", 2, FOUR)
    with pytest.raises(SimulationFailed, match="elected by a majority"):
        cluster.lead("n1", 2)
    cluster.write(_joint(_of(1, 2, 3, learners=(4, 5)), _of(1, 4, 5)), 2, *MEMBERS)
    cluster.vote("n1", 3, TWO, THREE)
    with pytest.raises(SimulationFailed, match="elected by a majority"):
        cluster.lead("n1", 3)
    cluster.vote("n1", 4, TWO, FOUR)
    cluster.lead("n1", 4)


def test_leading_learner_is_detected(cluster: _Cluster) -> None:
    first = cluster.write(_of(1, 2, 3, learners=(4,)), 1, *MEMBERS)
    cluster.apply("n4", first)
    cluster.vote("n4", 2, ONE, TWO, THREE)
    with pytest.raises(SimulationFailed, match="leader is a voter"):
        cluster.lead("n4", 2)


def test_removed_leader_may_lead_until_removal_is_committed(cluster: _Cluster) -> None:
    """Thesis 4.2.2. After it has applied its removal, it must not lead and must not apply later entries."""
    joint = _joint(_of(1, 2, 3), _of(2, 3))
    entries = [cluster.write(each, index, "n1", "n2", "n3") for index, each in ((1, joint), (2, joint.leave_joint()))]
    later = cluster.write(replace(joint.leave_joint()), 3, "n1", "n2", "n3")
    cluster.vote("n1", 2, TWO, THREE)
    cluster.lead("n1", 2)
    cluster.apply("n1", *entries)
    cluster.vote("n1", 3, TWO, THREE)
    with pytest.raises(SimulationFailed, match="removed member takes no part"):
        cluster.lead("n1", 2)
    with pytest.raises(SimulationFailed, match="removed member takes no part"):
        cluster.apply("n1", later)


@pytest.mark.parametrize("wrong", ["another majority", "joint twice", "left another way"])
def test_change_without_joint_configuration_is_detected(cluster: _Cluster, wrong: str) -> None:
    joint = _joint(_of(1, 2, 3), _of(2, 3))
    if wrong != "another majority":
        cluster.write(joint, 1, "n1")
    second = {"another majority": _of(1, 2), "joint twice": joint, "left another way": _of(1, 2, 3)}[wrong]
    with pytest.raises(SimulationFailed, match="one step at a time"):
        cluster.write(second, 1 if wrong == "another majority" else 2, "n1")


def test_promotion_of_member_without_log_is_detected(cluster: _Cluster) -> None:
    """A new voter may lack at most 100 entries."""
    for index in range(1, 103):
        cluster.write(_of(1, 2, 3, learners=(4,)), index, "n1")
    with pytest.raises(SimulationFailed, match="new voter has caught up"):
        cluster.write(_joint(_of(1, 2, 3, learners=(4,)), _of(1, 2, 3, 4)), 103, "n1")


def test_reused_member_id_is_detected(cluster: _Cluster) -> None:
    """The id of a removed member must not be used again, not even for a learner."""
    names = ("n1", "n2", "n3")
    cluster.apply("n1", cluster.write(_of(1, 2, 3, learners=(4,)), 1, *names))
    cluster.apply("n1", cluster.write(_of(1, 2, 3, removed=(4,)), 2, *names))
    with pytest.raises(SimulationFailed, match="ids are never reused"):
        cluster.apply("n1", cluster.write(_of(1, 2, 3, learners=(4,)), 3, *names))


# --- responses about members ---------------------------------------------------------------------------

COMMITTED = [
    PlacedConfiguration(0, 0, _of(1, 2, 3)),
    PlacedConfiguration(5, 1, _of(1, 2, 3, learners=(4,))),
    PlacedConfiguration(9, 1, _of(1, 2, 3, removed=(4,))),
]


def _listed(configuration: Configuration, added: int = 0) -> bytes:
    """Return a response with these members; `added` is the new member in a response to MemberAdd."""
    response = rpc.MemberAddResponse() if added else rpc.MemberListResponse()
    for view in configuration.views():
        response.members.add(ID=view.member, name=view.name, peerURLs=view.peer_urls, isLearner=view.is_learner)
        if view.member == added:
            response.member.CopyFrom(response.members[-1])  # type: ignore[union-attr]
    return response.SerializeToString()


WRITTEN_US = {(5, 1): 11, (9, 1): 41}
"""Times within the calls of `GOOD` that requested the changes."""
ADD = make_request("member_add", rpc.MemberAddRequest(peerURLs=["http://n4:1"], isLearner=True))
REMOVE = make_request("member_remove", rpc.MemberRemoveRequest(ID=4))
LIST = make_request("member_list", rpc.MemberListRequest(linearizable=True))
STALE = make_request("member_list", rpc.MemberListRequest(linearizable=False))


def _history_of(*calls: tuple[Request, int | None, bytes]) -> History:
    """Return a history of calls, one after the other, of ten microseconds each."""
    history = History()
    for number, (request, code, body) in enumerate(calls, 1):
        call = history.begin(1, request, 1000)
        call.end_us = 10 * number
        history.end(call, code, body)
    return history


GOOD: tuple[tuple[Request, int | None, bytes], ...] = (
    (LIST, 0, _listed(COMMITTED[0].configuration)),
    (ADD, 0, _listed(COMMITTED[1].configuration, added=4)),
    (STALE, 0, _listed(COMMITTED[0].configuration)),
    (LIST, 0, _listed(COMMITTED[1].configuration)),
    (REMOVE, 0, _listed(COMMITTED[2].configuration)),
    (LIST, 0, _listed(COMMITTED[2].configuration)),
)


def test_correct_member_lists_pass() -> None:
    """A serializable list may be old."""
    assert check_members(_history_of(*GOOD), COMMITTED, WRITTEN_US) == {"member_answers_checked": 6}


def test_member_list_without_acknowledged_change_is_detected() -> None:
    """This holds also if the same list is correct again later."""
    with pytest.raises(SimulationFailed, match="member lists are fresh"):
        check_members(_history_of(*GOOD[:2], GOOD[0], *GOOD[3:]), COMMITTED, WRITTEN_US)


@pytest.mark.parametrize(
    ("calls", "rule"),
    [
        ((*GOOD[:2], *GOOD[4:], GOOD[1]), "member lists are fresh"),
        ((*GOOD[:4], (REMOVE, 0, _listed(COMMITTED[1].configuration))), "member lists are fresh"),
        ((GOOD[0], (ADD, 0, _listed(COMMITTED[0].configuration, added=4)), GOOD[4]), "member lists are fresh"),
        ((*GOOD, (LIST, 0, _listed(_of(1, 2)))), "member lists are fresh"),
        ((GOOD[0], *GOOD[4:]), "every membership change was requested"),
        ((GOOD[0], (ADD, 53, b""), *GOOD[4:]), "every membership change was requested"),
        (GOOD[:4], "every membership change was requested"),
        ((*GOOD[:2], GOOD[1], *GOOD[3:]), "ids are never reused"),
    ],
)
def test_wrong_responses_about_members_are_detected(
    calls: tuple[tuple[Request, int | None, bytes], ...], rule: str
) -> None:
    """Lists that are old, early or invented, changes without a request, refused changes that were made, reused ids."""
    with pytest.raises(SimulationFailed, match=rule):
        check_members(_history_of(*calls), COMMITTED, {})


def test_change_with_unknown_outcome_may_be_made() -> None:
    """A change without a response may have been made."""
    unknown: tuple[Request, int | None, bytes] = (ADD, None, b"")
    assert check_members(_history_of(GOOD[0], unknown, *GOOD[3:]), COMMITTED, {})["member_answers_checked"] == 4

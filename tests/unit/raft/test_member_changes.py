"""Requests to change the membership: etcd's rules, promotion of new voters, and answers that come once."""

from typing import NamedTuple

import pytest

from config.cluster import RaftConfig
from protocol.errors import ErrorCode, PeerFault
from protocol.messages.membership import ChangeKind, MemberChange, MemberView
from protocol.messages.peer import ConfirmMembership, ForwardMemberChange, ForwardMemberChangeReply, Heartbeat
from protocol.types import Index, MemberId, Millis, StoreId, Term
from raft import membership
from raft.configuration import Configuration
from raft.membership import CHANGES_WAITING_MAX, bind_store
from raft.roles import Cause, Role
from testing.simulator.raft_core.cluster import CoreCluster, WireMessage

N4, N5, N6 = MemberId(4), MemberId(5), MemberId(6)


class Answer(NamedTuple):
    """A refusal, or a committed change."""

    batch_number: int
    code: ErrorCode
    members: tuple[MemberView, ...]


class Members:
    """A cluster of consensus cores, and requests to change its membership."""

    def __init__(self, size: int = 3, **config: object) -> None:
        self.cluster = CoreCluster(size, config=RaftConfig.model_validate(config))
        self.cluster.elect(1)
        self.cluster.advance(500)
        self.batch_number = 0

    def request(self, change: MemberChange, at: int = 1) -> None:
        """Send a request through member `at`, without any delivery of messages."""
        self.batch_number += 1
        core = self.cluster.core(at)
        core.request_membership_change(self.batch_number, change, self.cluster.now)
        self.cluster[at].turn()

    def ask(self, change: MemberChange, at: int = 1, within_ms: int = 500) -> ErrorCode:
        """Send a request through member `at`; return the answer that it gets within `within_ms`."""
        self.request(change, at)
        self.cluster.advance(within_ms)
        (answer,) = self.answers(at)
        assert answer.batch_number == self.batch_number
        return answer.code

    def answers(self, at: int = 1) -> list[Answer]:
        """Return the answers at member `at` since the last call."""
        changes = self.cluster.core(at).changes
        refused = [Answer(number, code, ()) for number, code in changes.take_refused()]
        return refused + [Answer(number, ErrorCode.OK, members) for number, members in changes.take_answered()]

    def configuration(self, at: int = 1) -> Configuration:
        return self.cluster.core(at).configuration

    def name(self, number: int) -> ErrorCode:
        """Have a member publish its name, as every node does after its start."""
        return self.ask(
            MemberChange(ChangeKind.PUBLISH, MemberId(number), name=f"n{number}", client_urls=("http://c",))
        )

    def grow(self, number: int) -> None:
        """Add a voter that starts, catches up and publishes its name."""
        assert self.ask(add(number)) is ErrorCode.OK
        self.cluster.add_member(number)
        self.cluster.advance(1000)
        assert self.name(number) is ErrorCode.OK


def add(number: int, *, learner: bool = False, url: str = "") -> MemberChange:
    return MemberChange(ChangeKind.ADD, MemberId(number), (url or f"http://n{number}:2380",), learner)


def remove(number: int) -> MemberChange:
    return MemberChange(ChangeKind.REMOVE, MemberId(number))


def promote(number: int) -> MemberChange:
    return MemberChange(ChangeKind.PROMOTE, MemberId(number))


@pytest.fixture
def members() -> Members:
    """Return a cluster of three members, whose invariants are checked after every turn."""
    return Members()


def test_added_voter_counts_for_quorum_after_it_has_caught_up(members: Members) -> None:
    """The member list shows it as a voter from the start, and the leader promotes it without a request."""
    assert members.ask(add(4)) is ErrorCode.OK
    view = members.configuration().views()[-1]
    assert (view.member, view.name, view.is_learner) == (N4, "", False)
    assert members.configuration().voters == (1, 2, 3)
    members.cluster.crash(2)
    members.cluster.propose(1, b"x")
    members.cluster.advance(300)
    assert members.cluster.commands(1) == [b"x"], "two of three voters are still a quorum"

    members.cluster.restart(2)
    members.cluster.add_member(4)
    members.cluster.advance(1500)
    assert members.configuration().voters == (1, 2, 3, 4)
    assert not members.configuration().members[N4].auto_promote
    assert members.cluster.commands(4) == [b"x"]


def test_follower_answers_change_after_commit(members: Members) -> None:
    members.request(add(4), at=3)
    members.cluster.advance(500)
    (answer,) = members.answers(3)
    assert answer.code is ErrorCode.OK
    assert [view.member for view in answer.members] == [1, 2, 3, 4]
    members.request(remove(2), at=3)
    members.cluster.advance(500)
    (answer,) = members.answers(3)
    assert (answer.code, [view.member for view in answer.members]) == (ErrorCode.OK, [1, 3, 4])
    assert members.configuration(3).removed == (2,)


def test_repeated_change_is_decided_once(members: Members) -> None:
    change = add(4)
    request = ForwardMemberChange(term=members.cluster.core(1).term, context=9, change=change)
    replies: list[ForwardMemberChangeReply] = []
    members.cluster.on_send = lambda wire: (
        replies.append(wire.message) if isinstance(wire.message, ForwardMemberChangeReply) else None
    )
    for _ in range(2):
        members.cluster.step(members.cluster[1], MemberId(2), request)
    members.cluster.advance(500)
    members.cluster.step(members.cluster[1], MemberId(2), request)
    assert [reply.code for reply in replies] == [ErrorCode.OK, ErrorCode.OK]
    assert members.configuration().members[N4].peer_urls == ("http://n4:2380",)
    unknown = ForwardMemberChange(term=request.term, context=10, change=change._replace(kind=77))
    with pytest.raises(PeerFault, match="change 77"):
        members.cluster.step(members.cluster[1], MemberId(2), unknown)


def test_leader_with_full_queue_ignores_forwarded_change(members: Members) -> None:
    """It ignores the request instead: a copy in flight could still be accepted after a refusal."""
    cluster = members.cluster
    replies: dict[int, int] = {}
    cluster.on_send = lambda wire: (
        replies.update({wire.message.context: wire.message.code})
        if isinstance(wire.message, ForwardMemberChangeReply)
        else None
    )
    term = cluster.core(1).term
    change = MemberChange(ChangeKind.UPDATE, MemberId(2), ("http://n2:1",))
    requests = [ForwardMemberChange(term=term, context=context, change=change) for context in range(1, 70)]
    requests.append(ForwardMemberChange(term=term, context=99, change=add(4)))
    for request in requests:
        cluster.step(cluster[1], MemberId(2), request)
    assert replies == {}, "the first is not committed, the others wait or were ignored"
    cluster.advance(500)
    assert replies == dict.fromkeys(range(1, CHANGES_WAITING_MAX + 2), ErrorCode.OK)
    cluster.step(cluster[1], MemberId(2), requests[-1])
    cluster.advance(500)
    assert replies[99] == ErrorCode.OK
    assert N4 in members.configuration().members


def test_change_sent_in_earlier_term_is_ignored(members: Members) -> None:
    """Only the leader of the term in which it was sent knows whether it was decided."""
    request = ForwardMemberChange(term=members.cluster.core(1).term, context=9, change=add(4))
    members.cluster.elect(2)
    members.cluster.elect(1)
    members.cluster.step(members.cluster[1], MemberId(2), request)
    members.cluster.advance(300)
    assert members.configuration().all_members() == (1, 2, 3)


def test_change_is_not_repeated_in_new_term_of_same_leader(members: Members) -> None:
    """It may have made the change in its earlier term, but does not remember that."""
    cluster = members.cluster
    members.request(add(4), at=3)
    cluster.isolate(3)
    later = Heartbeat(term=Term(cluster.core(3).term + 1), commit=Index(0), round=0)
    cluster.step(cluster[3], MemberId(1), later)
    sent: list[object] = []
    cluster.on_send = lambda wire: sent.append(wire.message) if isinstance(wire.message, ForwardMemberChange) else None
    cluster.heal()
    while cluster.core(3).changes.pending:
        cluster.now = Millis(cluster.now + 50)
        cluster.core(3).elections.due = Millis(cluster.now + 1000)
        cluster.core(3).tick(cluster.now)
        cluster[3].turn()
    (answer,) = members.answers(3)
    assert (answer.code, sent) == (ErrorCode.LEADER_CHANGED, [])


def test_lost_change_is_sent_again(members: Members) -> None:
    members.request(add(4), at=2)
    members.cluster.wire.clear()
    members.cluster.advance(1500)
    assert [answer.code for answer in members.answers(2)] == [ErrorCode.OK]


def test_change_at_isolated_leader_has_unknown_result(members: Members) -> None:
    """The answer is LEADER_CHANGED, not that nothing was changed."""
    members.cluster.isolate(1)
    members.request(add(4), at=1)
    members.cluster.advance(5000)
    assert [answer.code for answer in members.answers(1)] == [ErrorCode.LEADER_CHANGED]


def test_change_without_leader_is_refused(members: Members) -> None:
    """NO_LEADER guarantees that nothing was changed."""
    members.cluster.isolate(1, 2)
    members.cluster.isolate(1)
    members.cluster.advance(5000)
    members.request(add(4), at=3)
    assert [answer.code for answer in members.answers(3)] == [ErrorCode.NO_LEADER]


def test_simultaneous_changes_are_made_in_order(members: Members) -> None:
    members.request(add(4, learner=True), at=2)
    members.request(MemberChange(ChangeKind.UPDATE, MemberId(3), ("http://elsewhere:1",)), at=1)
    members.cluster.advance(1000)
    assert [answer.code for answer in (*members.answers(1), *members.answers(2))] == [ErrorCode.OK] * 2
    assert members.configuration().learners == (4,)
    assert members.configuration().members[MemberId(3)].peer_urls == ("http://elsewhere:1",)


def test_existing_members_and_urls_are_refused(members: Members) -> None:
    assert members.ask(add(2, url="http://new:1")) is ErrorCode.MEMBER_EXISTS
    assert members.ask(add(4, url="http://n2:2380")) is ErrorCode.PEER_URL_EXISTS
    assert members.ask(add(4, learner=True)) is ErrorCode.OK
    assert members.ask(add(5, learner=True)) is ErrorCode.TOO_MANY_LEARNERS
    taken = MemberChange(ChangeKind.UPDATE, MemberId(3), ("http://n2:2380",))
    assert members.ask(taken) is ErrorCode.PEER_URL_EXISTS
    assert members.ask(taken._replace(peer_urls=("http://n3:2380",))) is ErrorCode.OK, "a member can keep its own URLs"
    for change in (remove(9), promote(9), MemberChange(ChangeKind.UPDATE, MemberId(9), ("http://n9:1",))):
        assert members.ask(change) is ErrorCode.MEMBER_NOT_FOUND


def test_removed_member_cannot_be_added_again(members: Members) -> None:
    assert members.ask(remove(3)) is ErrorCode.OK
    assert members.ask(remove(3)) is ErrorCode.MEMBER_NOT_FOUND
    assert members.ask(add(3)) is ErrorCode.MEMBER_NOT_FOUND


def test_removed_learner_confirms_membership(members: Members) -> None:
    """It does not campaign, so no other message tells it about its removal. Members with a leader do not ask."""
    assert members.ask(add(4, learner=True)) is ErrorCode.OK
    members.cluster.add_member(4)
    sent: list[int] = []
    members.cluster.on_send = lambda wire: sent.append(wire.to) if isinstance(wire.message, ConfirmMembership) else None
    members.cluster.advance(20_000)
    assert sent == []
    assert members.ask(remove(4)) is ErrorCode.OK
    members.cluster.advance(20_000)
    assert set(sent) == {1, 2, 3}
    assert len(sent) <= 3 * 20, "once an election timeout"


def test_new_member_whose_log_lacks_its_addition_forgets_a_silent_leader(members: Members) -> None:
    """Otherwise `actd recover` takes it for a sign of a quorum."""
    members.cluster.add_member(4)
    core = members.cluster.core(4)
    core.elections.become_follower(Term(1), MemberId(1), Cause.HIGHER_TERM_SEEN)
    assert core.leader == 1
    assert N4 not in core.configuration.members
    members.cluster.advance(5000)
    assert core.leader == 0


def test_voter_without_votes_confirms_membership_with_its_urls(members: Members) -> None:
    """It may have been removed: the other members then ignore it and do not have its address."""
    sent: list[ConfirmMembership] = []

    def note(wire: WireMessage) -> None:
        if isinstance(wire.message, ConfirmMembership):
            sent.append(wire.message)

    members.cluster.on_send = note
    members.cluster.advance(20_000)
    assert sent == [], "a follower with a leader does not ask"
    own = members.configuration().members[MemberId(3)].peer_urls
    for other in (1, 2):
        members.cluster[other].crash()
    members.cluster.advance(20_000)
    assert {each.peer_urls for each in sent} == {own}
    assert 2 <= len(sent) <= 2 * 20, "each voter once an election timeout"


def test_member_with_own_removal_in_log_still_sends_its_urls(members: Members) -> None:
    """It does not know whether its removal is committed."""
    core = members.cluster.core(3)
    before = members.configuration(3)
    table = {member: record for member, record in before.members.items() if member != MemberId(3)}
    without = Configuration((MemberId(1), MemberId(2)), members=table, removed=(MemberId(3),))
    core.configurations.entries.append((Index(core.log.last.index + 1), without))
    core.elections.ask_whether_removed()
    sent = [(outbound.to, outbound.message.peer_urls) for outbound in core.outbox]  # type: ignore[attr-defined]
    own = before.members[MemberId(3)].peer_urls
    assert sent == [(1, own), (2, own)]


def test_only_learner_that_has_caught_up_is_promoted(members: Members) -> None:
    """Learners that are not ready and members that are not learners are refused, as in etcd."""
    assert members.ask(add(4, learner=True)) is ErrorCode.OK
    assert members.ask(promote(4)) is ErrorCode.LEARNER_NOT_READY
    assert members.ask(promote(2)) is ErrorCode.MEMBER_NOT_LEARNER
    members.cluster.add_member(4)
    members.cluster.advance(1000)
    assert members.configuration().voters == (1, 2, 3), "a learner is promoted only on request"
    assert members.ask(promote(4), at=2) is ErrorCode.OK
    assert members.configuration().voters == (1, 2, 3, 4)


def test_learner_that_lacks_a_few_large_entries_has_not_caught_up(members: Members) -> None:
    assert members.ask(add(4, learner=True)) is ErrorCode.OK
    members.cluster.add_member(4)
    members.cluster.advance(1000)
    members.cluster.crash(4)
    for _ in range(5):
        assert membership.has_caught_up(members.cluster.core(1), N4)
        members.cluster.propose(1, bytes(1_000_000))
        members.cluster.advance(10)
    assert not membership.has_caught_up(members.cluster.core(1), N4)


def test_voter_is_added_only_if_quorum_is_started() -> None:
    """A single member can always get a second one. Then a quorum of the new size must have published their names."""
    members = Members(1)
    assert members.ask(add(2)) is ErrorCode.OK
    assert members.ask(add(3)) is ErrorCode.NOT_ENOUGH_STARTED_MEMBERS
    assert members.ask(add(3, learner=True)) is ErrorCode.UNHEALTHY
    members.cluster.add_member(2)
    members.cluster.advance(1000)
    assert members.ask(add(3)) is ErrorCode.NOT_ENOUGH_STARTED_MEMBERS, "it runs, but has not published its name"
    assert members.name(2) is ErrorCode.OK
    assert members.ask(add(3)) is ErrorCode.OK


RULES = [
    # A single member can always get a second one; the third waits until the second has started.
    (1, "add, add", "ok, few started"),
    (1, "learner, learner, promote, add, add", "ok, too many learners, not in sync, ok, few started"),
    (2, "learner, add, add, remove new, remove follower, remove leader", "ok, ok, few started, ok, ok, few started"),
    (3, "add, add, add", "ok, ok, few started"),
    (3, "kill, add, learner, remove follower", "unhealthy, unhealthy, unhealthy"),
    (3, "kill, remove dead, add, add", "ok, ok, few started"),
    (4, "add, add, add, add", "ok, ok, ok, few started"),
    (4, "kill, add, add, remove new, remove follower, remove dead, add", "ok, unhealthy, ok, ok, ok, ok"),
    (5, "kill, learner, add, add, add", "ok, ok, ok, unhealthy"),
    (5, "kill, add, remove dead, remove follower", "ok, ok, ok"),
    (5, "kill, kill, add, learner, remove follower", "unhealthy, unhealthy, unhealthy"),
    (5, "kill, kill, remove leader, remove dead, add", "unhealthy, ok, ok"),
    # A learner in sync is promoted even while other members are down.
    (1, "learner, start, promote", "ok, ok"),
    (3, "learner, start, kill, promote, remove follower", "ok, ok, ok"),
    (5, "learner, start, kill, kill, promote, add", "ok, ok, ok"),
]  # fmt: skip
"""Cluster size, steps, and the answers of etcd 3.7.1; "kill" and "start" have no answer."""
ANSWERS = {
    "ok": ErrorCode.OK,
    "few started": ErrorCode.NOT_ENOUGH_STARTED_MEMBERS,
    "unhealthy": ErrorCode.UNHEALTHY,
    "too many learners": ErrorCode.TOO_MANY_LEARNERS,
    "not in sync": ErrorCode.LEARNER_NOT_READY,
}


@pytest.mark.parametrize(("size", "steps", "answers"), RULES, ids=[f"{size}: {steps}" for size, steps, _ in RULES])
def test_changes_need_connected_quorum_of_new_size(size: int, steps: str, answers: str) -> None:
    """A new member counts as down. A member that is down can be removed; one that is up only if a quorum stays up."""
    members = Members(size)
    alive, dead, added = list(range(1, size + 1)), [0], [0]
    answered = []
    for fresh, step in enumerate(steps.split(", "), size + 1):
        changes = {
            "add": add(fresh),
            "learner": add(fresh, learner=True),
            "promote": promote(added[-1]),
            "remove new": remove(added[-1]),
            "remove dead": remove(dead[-1]),
            "remove follower": remove(alive[-1]),
            "remove leader": remove(1),
        }
        if step == "kill":
            dead.append(alive.pop())
            members.cluster.crash(dead[-1])
            members.cluster.advance(1500)
        elif step == "start":
            members.cluster.add_member(added[-1])
            members.cluster.advance(1000)
        else:
            answered.append(members.ask(changes[step]))
            if step in ("add", "learner") and answered[-1] is ErrorCode.OK:
                added.append(fresh)
    assert answered == [ANSWERS[answer] for answer in answers.split(", ")]


def test_leader_that_has_heard_from_no_quorum_removes_no_voter() -> None:
    """n3 is dead, and the leader was paused. Without n2, the cluster would have no quorum until n3 returns."""
    members = Members(3)
    members.cluster.crash(3)
    members.cluster.advance(1500)
    after_pause = Millis(members.cluster.now + 2 * RaftConfig().election_timeout_ms)
    members.cluster.core(1).request_membership_change(1, remove(2), after_pause)
    assert [answer.code for answer in members.answers()] == [ErrorCode.UNHEALTHY]
    assert members.configuration().voters == (1, 2, 3)


def test_voter_with_the_only_whole_store_is_not_removed() -> None:
    members = Members(2)
    members.cluster.core(2).wants_store = True
    members.cluster.advance(500)
    assert members.ask(remove(1)) is ErrorCode.UNHEALTHY
    assert members.ask(remove(2)) is ErrorCode.OK


def test_quorum_that_a_member_has_never_answered_takes_no_new_address() -> None:
    members = Members(5)
    bind_store(members.cluster.core(1), MemberId(5), StoreId(5))
    members.cluster.crash(5)
    members.cluster.advance(1500)
    update = MemberChange(ChangeKind.UPDATE, MemberId(2), peer_urls=("http://elsewhere:2380",))
    members.cluster.core(1).is_unheard = lambda _member: True
    assert [members.ask(update), members.ask(add(6))] == [ErrorCode.UNHEALTHY] * 2
    assert members.ask(update._replace(member=MemberId(5))) is ErrorCode.OK
    members.cluster.core(1).is_unheard = lambda _member: False
    assert members.ask(add(6)) is ErrorCode.OK


def test_cluster_without_quorum_can_change_without_strict_checks() -> None:
    """Only the last voter cannot be removed."""
    members = Members(3, strict_reconfig_check=False)
    members.cluster.crash(3)
    members.cluster.advance(1500)
    assert members.ask(add(4)) is ErrorCode.OK
    assert members.ask(add(5)) is ErrorCode.OK
    for number in (4, 5, 3, 2):
        assert members.ask(remove(number)) is ErrorCode.OK
    assert members.ask(remove(1)) is ErrorCode.NOT_ENOUGH_STARTED_MEMBERS


def test_cluster_grows_to_five_and_shrinks_by_removal_of_leaders() -> None:
    """A removed leader first answers the request and then steps down."""
    members = Members(1)
    for number in range(2, 6):
        members.grow(number)
    assert members.configuration().voters == (1, 2, 3, 4, 5)
    for voters_left in range(4, 0, -1):
        leader = members.cluster.leader
        asked_at = min(each for each in leader.core.configuration.voters if each != leader.member)
        assert members.ask(remove(leader.member), at=asked_at, within_ms=50) is ErrorCode.OK
        members.cluster.advance(200)
        assert leader.core.role is Role.FOLLOWER
        members.cluster.crash(leader.member)
        members.cluster.advance(5000)
        assert len(members.cluster.leader.core.configuration.voters) == voters_left


def test_repeated_publish_appends_no_entry(members: Members) -> None:
    assert members.ask(add(4, learner=True)) is ErrorCode.OK
    assert members.name(4) is ErrorCode.OK
    before = members.cluster.core(1).log.last.index
    assert members.name(4) is ErrorCode.OK
    assert members.cluster.core(1).log.last.index == before
    assert members.configuration().members[N4].name == "n4"


def test_stale_leader_does_not_answer_update_without_change(members: Members) -> None:
    """Its answer would list the members without the changes of the new leader."""
    own = members.configuration().members[MemberId(2)].peer_urls
    members.cluster.links_cut |= {frozenset((MemberId(1), MemberId(other))) for other in (2, 3)}
    members.request(MemberChange(ChangeKind.UPDATE, MemberId(2), own))
    members.cluster.advance(200)
    assert members.answers() == []
    members.cluster.links_cut.clear()
    members.cluster.advance(5000)
    (answer,) = members.answers()
    assert answer.code in (ErrorCode.OK, ErrorCode.LEADER_CHANGED)


def test_member_that_still_copies_does_not_count_for_a_removal(members: Members) -> None:
    assert members.ask(add(4)) is ErrorCode.OK
    members.cluster.add_member(4)
    members.cluster.core(4).wants_store = True
    members.cluster.crash(3)
    members.cluster.advance(1500)
    assert members.ask(remove(2)) is ErrorCode.UNHEALTHY


def test_dead_learner_is_not_promoted() -> None:
    members = Members(1)
    assert members.ask(add(2, learner=True)) is ErrorCode.OK
    members.cluster.add_member(2)
    members.cluster.advance(1000)
    members.cluster.crash(2)
    members.cluster.advance(1500)
    assert members.ask(promote(2)) is ErrorCode.LEARNER_NOT_READY

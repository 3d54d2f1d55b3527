"""Elections after the links have reported that the leader is gone. Member 1 leads; a turn takes 10 ms."""

import random

import pytest

from protocol.messages.peer import RequestVote, RequestVoteReply
from protocol.types import MemberId, Millis, Term
from raft.roles import Role
from testing.simulator.raft_core.cluster import CoreCluster

TURN_MS = 10


def led_by_1(size: int, learners: tuple[int, ...] = ()) -> CoreCluster:
    cluster = CoreCluster(size, learners=learners)
    cluster.elect(1)
    return cluster


def report(cluster: CoreCluster, *to: int, gone: int = 1) -> None:
    for number in to:
        cluster.core(number).peer_gone(MemberId(gone), cluster.now)
        cluster[number].turn()


def leave_behind(cluster: CoreCluster, *numbers: int) -> None:
    cluster.isolate(*numbers)
    cluster.propose(1, b"write")
    cluster.settle()
    cluster.heal()


@pytest.mark.parametrize(
    ("size", "behind", "dead", "learners", "successor", "turns"),
    [
        (3, (), (), (), 2, 0),
        (3, (2,), (), (), 3, 1),
        (4, (), (), (2,), 3, 0),
        (5, (), (), (), 2, 0),
        (5, (), (2,), (), 3, 1),
        (5, (2, 3), (), (), 4, 2),
        (5, (3, 4), (2,), (), 5, 3),
    ],
)
def test_first_voter_that_can_win_leads_the_next_term_at_its_turn(
    size: int, behind: tuple[int, ...], dead: tuple[int, ...], learners: tuple[int, ...], successor: int, turns: int
) -> None:
    cluster = led_by_1(size, learners)
    leave_behind(cluster, *behind)
    for number in (1, *dead):
        cluster.crash(number)
    survivors = [number for number in cluster.members if cluster[number].up]
    report(cluster, *survivors)
    cluster.advance(turns * TURN_MS)
    assert {(cluster.core(number).leader, cluster.core(number).term) for number in survivors} == {(successor, 2)}


def test_pre_vote_that_comes_before_the_report_is_granted_with_it() -> None:
    cluster = led_by_1(3)
    cluster.crash(1)
    report(cluster, 2)
    cluster.advance(50)
    assert cluster.core(2).role is Role.PRE_CANDIDATE
    report(cluster, 3)
    cluster.settle()
    assert cluster.leader is cluster[2]


@pytest.mark.parametrize(("size", "deceived"), [(3, (2,)), (3, (3,)), (5, (2, 3))])
def test_false_report_to_a_minority_does_not_change_the_term(size: int, deceived: tuple[int, ...]) -> None:
    cluster = led_by_1(size)
    report(cluster, *deceived)
    cluster.advance(3000)
    assert {(each.core.leader, each.core.term) for each in cluster.members.values()} == {(1, 1)}


def test_report_about_a_follower_changes_nothing() -> None:
    cluster = led_by_1(3)
    report(cluster, 1, 2, gone=3)
    assert (cluster.core(1).leader, cluster.core(2).leader) == (1, 1)


@pytest.mark.parametrize("informed", [2, 3])
def test_voter_without_a_report_votes_after_its_timeout(informed: int) -> None:
    cluster = led_by_1(3)
    cluster.crash(1)
    report(cluster, informed)
    cluster.core(informed).elections.extend_timeout(Millis(cluster.now + 5000))
    cluster.advance(999)
    assert {cluster.core(2).term, cluster.core(3).term} == {1}
    cluster.advance(1001)
    assert cluster.leader.core.term == 2


def test_late_refusal_of_an_earlier_pre_vote_does_not_hide_the_grant() -> None:
    """Both pre-votes are for the same term. The voter has given up its own turn, so nobody else would campaign."""
    cluster = led_by_1(3)
    cluster.crash(1)
    report(cluster, 2, 3)
    candidate = cluster.core(2)
    candidate.tick(cluster.now)
    late = RequestVoteReply(term=Term(1), requested_term=Term(2), granted=False, pre_vote=True)
    candidate.step(MemberId(3), late, cluster.now)
    cluster.advance(TURN_MS)
    assert cluster.leader is cluster[2]


def test_voter_that_must_not_lead_grants_the_pre_vote_of_a_later_one() -> None:
    cluster = led_by_1(3)
    cluster.crash(1)
    cluster.core(2).elections.avoids_leadership = True
    report(cluster, 2, 3)
    cluster.advance(TURN_MS)
    assert cluster.leader is cluster[3]


@pytest.mark.slow
@pytest.mark.parametrize("size", [3, 5, 7])
def test_turns_that_overlap_on_a_slow_network_need_no_timeout(size: int) -> None:
    """All pre-votes begin before any arrives, and then messages and writes take a random order."""
    terms = set()
    for seed in range(40):
        cluster, rng = led_by_1(size), random.Random(seed)
        cluster.crash(1)
        survivors = [cluster[number] for number in range(2, size + 1)]
        report(cluster, *(each.member for each in survivors))
        cluster.now = Millis(cluster.now + size * TURN_MS)
        for each in survivors:
            each.core.tick(cluster.now)
            each.turn()
        assert sum(isinstance(wire.message, RequestVote) for wire in cluster.wire) == (size - 1) ** 2
        while cluster.wire or any(each.writes for each in survivors):
            if not (cluster.wire and cluster.deliver(rng.randrange(len(cluster.wire)))) or rng.random() < 0.5:
                rng.choice(survivors).persist()
        cluster.advance(100)
        terms.add(cluster.leader.core.term)
    assert terms == {2} if size == 3 else terms <= {2, 3}


def test_better_candidate_tries_again_a_heartbeat_after_split_votes() -> None:
    cluster = led_by_1(5)
    cluster.crash(1)
    report(cluster, 2, 3, 4, 5)
    cluster.now = Millis(cluster.now + TURN_MS)
    for candidate in (3, 2):
        cluster.links_cut = {frozenset((MemberId(2), MemberId(3)))}
        cluster.core(candidate).tick(cluster.now)
        cluster[candidate].turn()
        while cluster.deliver():
            pass
    for candidate, voter in ((2, 4), (3, 5)):
        cluster.heal()
        cluster[candidate].persist()
        cluster.deliver_to(voter)
        cluster.wire = [wire for wire in cluster.wire if wire.to in (2, 3)]
    cluster.advance(99)
    assert [cluster.core(number).voted_for for number in (2, 3, 4, 5)] == [2, 3, 2, 3]
    cluster.advance(1)
    assert (cluster.leader, cluster.leader.core.term) == (cluster[2], 3)

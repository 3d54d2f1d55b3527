"""Raft's rules for terms and elections: one test for each rule, with the section of Ongaro's thesis."""

import random

import pytest

from config.cluster import RaftConfig
from protocol.entries import LOG_START, Entry, EntryKind, LogPosition
from protocol.messages.peer import AppendEntries, Heartbeat, HeartbeatReply, RequestVote, RequestVoteReply, TimeoutNow
from protocol.types import Index, MemberId, Millis, Term
from raft.roles import Role
from testing.simulator.raft_core.cluster import CoreCluster, CoreMember

N1, N2, N3 = MemberId(1), MemberId(2), MemberId(3)


def vote_request(term: int, *, last: LogPosition = LOG_START, pre_vote: bool = False) -> RequestVote:
    return RequestVote(term=Term(term), last=last, pre_vote=pre_vote, transfer=False)


def heartbeat(term: int) -> Heartbeat:
    return Heartbeat(term=Term(term), commit=Index(0), round=0)


def persist_all(member: CoreMember) -> None:
    while member.persist():
        pass


def role_of(member: CoreMember) -> Role:
    return member.core.role


def answers(cluster: CoreCluster, to: int) -> list[RequestVoteReply]:
    return [wire.message for wire in cluster.wire if wire.to == to and isinstance(wire.message, RequestVoteReply)]


def with_log(member: CoreMember, leader: int, terms: list[int]) -> None:
    """Replicate a log with these terms to a member."""
    entries = tuple(Entry(Term(term), Index(at), EntryKind.COMMANDS, b"") for at, term in enumerate(terms, 1))
    message = AppendEntries(
        term=Term(max(terms)), previous=LOG_START, entries=entries, commit=Index(0), commit_only=False
    )
    member.cluster.step(member, MemberId(leader), message)
    persist_all(member)
    member.cluster.wire.clear()
    member.cluster.now = Millis(member.cluster.now + 10_000)


@pytest.mark.parametrize("role", [Role.FOLLOWER, Role.CANDIDATE, Role.LEADER])
def test_higher_term_makes_a_follower(role: Role) -> None:
    """A server that sees a higher term adopts it and becomes a follower (section 3.3)."""
    cluster = CoreCluster()
    member = cluster[1]
    if role is Role.LEADER:
        cluster.elect(1)
    elif role is Role.CANDIDATE:
        cluster.isolate(1)
        member.core.tick(member.core.elections.due)
        member.core.step(
            N2, RequestVoteReply(term=Term(0), requested_term=Term(1), granted=True, pre_vote=True), member.core.now
        )
        cluster.now = member.core.now
        assert member.core.role is Role.CANDIDATE
    cluster.step(member, N2, heartbeat(member.core.term + 5))

    assert member.core.role is Role.FOLLOWER
    assert member.core.leader == N2


def test_message_with_old_term_is_refused() -> None:
    """A message with an old term changes nothing, and the reply has the current term (section 3.3)."""
    cluster = CoreCluster()
    member = cluster[1]
    cluster.step(member, N2, heartbeat(5))
    cluster.wire.clear()
    cluster.step(member, N3, heartbeat(4))

    assert member.core.leader == N2
    assert [wire.message.term for wire in cluster.wire if wire.to == N3] == [5]


def test_server_starts_as_follower() -> None:
    """A server starts as a follower (section 3.4)."""
    assert CoreCluster().core(1).role is Role.FOLLOWER


def test_leader_sends_heartbeats_each_interval() -> None:
    """A leader sends every follower a heartbeat each interval (section 3.4)."""
    cluster = CoreCluster()
    leader = cluster.elect(1)
    cluster.advance(500)
    cluster.now = Millis(leader.core.leading.heartbeat_due)  # type: ignore[union-attr]
    leader.core.tick(cluster.now)
    leader.turn()

    assert [wire.to for wire in cluster.wire if isinstance(wire.message, Heartbeat)] == [N2, N3]
    assert leader.core.deadline == cluster.now + cluster.config.heartbeat_interval_ms


def test_follower_without_leader_starts_election() -> None:
    """A follower without leader messages for an election timeout campaigns, with its own vote (section 3.4)."""
    cluster = CoreCluster()
    member = cluster[1]
    cluster.step(member, N2, heartbeat(1))
    persist_all(member)
    cluster.isolate(2)
    member.core.tick(member.core.elections.due)
    cluster.now = member.core.now
    member.turn()
    persist_all(member)
    cluster.deliver_to(3)
    cluster.deliver_to(1)

    assert member.core.role is Role.CANDIDATE
    assert member.core.term == 2
    assert member.core.voted_for == N1


@pytest.mark.parametrize(
    ("size", "granted", "wins"),
    [(1, 0, True), (3, 0, False), (3, 1, True), (5, 1, False), (5, 2, True), (5, 4, True)],
)
def test_candidate_with_majority_becomes_leader(size: int, granted: int, wins: bool) -> None:
    """A candidate becomes leader with the votes of a majority, and not before (section 3.4)."""
    cluster = CoreCluster(size)
    member = cluster[1]
    member.core.tick(member.core.elections.due)
    cluster.now = member.core.now
    member.turn()
    for pre_vote in (True, False):
        persist_all(member)
        cluster.wire.clear()
        for voter in range(2, 2 + granted):
            reply = RequestVoteReply(term=member.core.term, requested_term=Term(1), granted=True, pre_vote=pre_vote)
            cluster.step(member, MemberId(voter), reply)
    persist_all(member)

    assert (member.core.role is Role.LEADER) == wins


def test_repeated_vote_counts_once() -> None:
    """Repeated replies of a voter count as one vote (section 3.4)."""
    cluster = CoreCluster(5)
    member = cluster[1]
    member.core.tick(member.core.elections.due)
    cluster.now = member.core.now
    member.turn()
    for _ in range(4):
        reply = RequestVoteReply(term=Term(0), requested_term=Term(1), granted=True, pre_vote=True)
        cluster.step(member, N2, reply)

    assert member.core.role is Role.PRE_CANDIDATE


def test_voter_grants_first_request_of_term() -> None:
    """A server votes for the first candidate that asks in a term; a copy gets the same reply (section 3.4)."""
    cluster = CoreCluster()
    member = cluster[1]
    for candidate in (N2, N3, N2):
        cluster.step(member, candidate, vote_request(1))
    persist_all(member)

    assert [reply.granted for reply in answers(cluster, 3)] == [False]
    assert {reply.granted for reply in answers(cluster, 2)} == {True}


def test_candidate_follows_leader_of_its_term() -> None:
    """A candidate that gets a heartbeat of its own term becomes a follower (section 3.4)."""
    cluster = CoreCluster()
    cluster.isolate(1)
    member = cluster[1]
    member.core.tick(member.core.elections.due)
    cluster.now = member.core.now
    member.turn()
    cluster.step(member, N2, RequestVoteReply(term=Term(0), requested_term=Term(1), granted=True, pre_vote=True))
    assert role_of(member) is Role.CANDIDATE
    cluster.step(member, N2, heartbeat(1))

    assert role_of(member) is Role.FOLLOWER
    assert member.core.leader == N2


def test_timeouts_are_randomized() -> None:
    """Election timeouts are between one and two times the configured one (section 3.4)."""
    drawn = set()
    for seed in range(100):
        cluster = CoreCluster(seed=seed)
        member = cluster[1]
        member.core.elections.rng = random.Random(seed)
        cluster.step(member, N2, heartbeat(1))
        cluster.step(member, N2, heartbeat(2))
        drawn.add(member.core.elections.due - cluster.now)
    timeout = cluster.config.election_timeout_ms

    assert min(drawn) < 1.1 * timeout
    assert timeout <= min(drawn)
    assert max(drawn) > 1.9 * timeout
    assert max(drawn) < 2 * timeout
    assert len(drawn) > 80


@pytest.mark.parametrize(
    ("ours", "theirs", "granted"),
    [
        ([1], LogPosition(Term(1), Index(1)), True),
        ([1], LogPosition(Term(1), Index(2)), True),
        ([1], LogPosition(Term(2), Index(1)), True),
        ([1, 1], LogPosition(Term(1), Index(1)), False),
        ([2], LogPosition(Term(1), Index(9)), False),
        ([1, 2], LogPosition(Term(1), Index(3)), False),
    ],
)
@pytest.mark.parametrize("pre_vote", [True, False])
def test_voter_refuses_less_up_to_date_log(ours: list[int], theirs: LogPosition, granted: bool, pre_vote: bool) -> None:
    """A voter refuses a log that is less up to date: lower last term, or the same and shorter (section 3.6.1)."""
    cluster = CoreCluster()
    member = cluster[1]
    with_log(member, 2, ours)
    cluster.step(member, N3, vote_request(9, last=theirs, pre_vote=pre_vote))
    persist_all(member)

    assert [reply.granted for reply in answers(cluster, 3)] == [granted]


def test_vote_is_durable_before_it_is_sent() -> None:
    """Term and vote are on disk before the reply is sent, and survive a crash (section 3.8)."""
    cluster = CoreCluster()
    member = cluster[1]
    cluster.step(member, N2, vote_request(1))
    assert not answers(cluster, 2), "the vote waits for the disk"
    persist_all(member)
    assert [reply.granted for reply in answers(cluster, 2)] == [True]

    cluster.crash(1)
    cluster.restart(1)
    cluster.wire.clear()
    cluster.step(member, N3, vote_request(1))
    persist_all(member)
    assert [reply.granted for reply in answers(cluster, 3)] == [False], "the vote is recovered"


def test_own_vote_counts_after_fsync() -> None:
    """A candidate's vote for itself counts after its fsync, like any other (section 3.8)."""
    cluster = CoreCluster()
    member = cluster[1]
    member.core.tick(member.core.elections.due)
    cluster.now = member.core.now
    member.turn()
    cluster.step(member, N2, RequestVoteReply(term=Term(0), requested_term=Term(1), granted=True, pre_vote=True))
    assert not [wire for wire in cluster.wire if isinstance(wire.message, RequestVote) and not wire.message.pre_vote]
    cluster.step(member, N2, RequestVoteReply(term=Term(1), requested_term=Term(1), granted=True, pre_vote=False))
    assert role_of(member) is Role.CANDIDATE, "its own vote is not durable yet"
    persist_all(member)
    assert role_of(member) is Role.LEADER


def test_member_with_live_leader_ignores_vote_request() -> None:
    """A server with a live leader neither votes nor adopts a candidate's term (section 4.2.3)."""
    cluster = CoreCluster()
    cluster.elect(1)
    cluster.advance(500)
    for member in (cluster[1], cluster[2]):
        cluster.step(member, N3, vote_request(99, last=LogPosition(Term(99), Index(99))))
        assert member.core.term == 1
        assert not answers(cluster, 3)


@pytest.mark.parametrize(("early_ms", "term"), [(1, 1), (0, 99)])
def test_leader_is_live_for_the_minimum_election_timeout(early_ms: int, term: int) -> None:
    """After that time without its messages a server accepts vote requests again (section 4.2.3)."""
    cluster = CoreCluster()
    cluster.step(cluster[2], N1, heartbeat(1))
    persist_all(cluster[2])
    cluster.now = Millis(cluster.now + cluster.config.election_timeout_ms - early_ms)
    cluster.step(cluster[2], N3, vote_request(99))
    assert cluster.core(2).term == term


def test_server_without_heartbeats_does_not_disturb_leader() -> None:
    """A server without heartbeats cannot win or raise the term while the others have a live leader (section 4.2.3)."""
    cluster = CoreCluster()
    cluster.elect(1)
    cluster.advance(300)
    cluster.links_cut.add(frozenset((N1, N3)))
    cluster.advance(10_000)

    assert cluster.leader.member == N1
    assert {cluster.core(number).term for number in (1, 2, 3)} == {1}


def test_isolated_server_keeps_its_term() -> None:
    """An isolated server does not raise its term, and the leader stays when it returns (section 9.6)."""
    cluster = CoreCluster()
    cluster.elect(1)
    cluster.isolate(3)
    cluster.advance(20_000)
    assert cluster.core(3).term == 1
    cluster.heal()
    cluster.advance(3000)

    assert cluster.leader.member == N1
    assert cluster.leader.core.term == 1


def test_leader_without_majority_steps_down() -> None:
    """A leader steps down if no majority replies within an election timeout (section 6.2)."""
    cluster = CoreCluster()
    cluster.elect(1)
    cluster.advance(1000)
    cluster.isolate(1)
    cluster.advance(2 * cluster.config.election_timeout_ms)

    assert cluster.core(1).role is not Role.LEADER
    assert cluster.core(1).leader != N1


def test_leader_with_silent_minority_keeps_leading() -> None:
    """One silent follower of two does not end the term (section 6.2)."""
    cluster = CoreCluster()
    cluster.elect(1)
    cluster.isolate(3)
    cluster.advance(20_000)

    assert cluster.leader.member == N1
    assert cluster.leader.core.term == 1


def test_new_cluster_elects_quickly() -> None:
    """A new cluster elects within half an election timeout, a single server immediately (sections 3.4, 6.4)."""
    for seed in range(20):
        cluster = CoreCluster(seed=seed)
        cluster.advance(500)
        assert cluster.leader.core.commit >= 1
    alone = CoreCluster(1)
    alone.settle()
    assert alone.leader.core.commit == 1
    assert alone.now == 1000


@pytest.mark.parametrize("seed", range(20))
def test_first_leader_message_ends_short_election_timeouts(seed: int) -> None:
    """After the first leader message a member waits a whole election timeout, unlike at its start (section 3.4)."""
    cluster = CoreCluster(seed=seed)
    member = cluster[2]
    cluster.isolate(2)
    cluster.advance(500)
    assert member.core.elections.attempts > 0
    cluster.step(member, N1, heartbeat(9))
    assert member.core.elections.due - cluster.now >= member.core.config.election_timeout_ms


def test_split_vote_is_followed_by_election() -> None:
    """After a split vote the candidates use new random timeouts, and one of them wins (section 3.4)."""
    cluster = CoreCluster(4, config=RaftConfig(heartbeat_interval_ms=10, election_timeout_ms=100))
    for number in (1, 2):
        cluster.core(number).elections.due = cluster.now
    cluster.core(1).tick(cluster.now)
    cluster.core(2).tick(cluster.now)
    cluster[1].turn()
    cluster[2].turn()
    cluster.links_cut = {frozenset(map(MemberId, pair)) for pair in ((1, 4), (2, 3))}
    cluster.settle()
    assert [cluster.core(number).voted_for for number in (1, 2, 3, 4)] == [1, 2, 1, 2]
    cluster.heal()
    cluster.advance(2000)

    assert cluster.leader.core.term > 1
    assert cluster.leader.core.commit >= 1


def test_heartbeat_reply_has_round_of_heartbeat() -> None:
    """A heartbeat reply has the round of the heartbeat (section 6.4)."""
    cluster = CoreCluster()
    cluster.step(cluster[1], N2, Heartbeat(term=Term(3), commit=Index(0), round=17))

    replies = [wire.message for wire in cluster.wire if isinstance(wire.message, HeartbeatReply)]
    assert [(reply.term, reply.round) for reply in replies] == [(3, 17)]


def test_earlier_fsync_does_not_make_own_vote_count() -> None:
    """An fsync of an earlier write does not make the vote durable (section 3.8)."""
    cluster = CoreCluster()
    member = cluster[1]
    entries = (Entry(Term(1), Index(1), EntryKind.COMMANDS, b""),)
    cluster.step(
        member,
        N2,
        AppendEntries(term=Term(1), previous=LOG_START, entries=entries, commit=Index(0), commit_only=False),
    )
    assert len(member.writes) == 1, "the entry is not on disk yet"
    cluster.now = Millis(cluster.now + 500)
    cluster.step(member, N2, TimeoutNow(term=Term(1)))
    assert member.core.role is Role.CANDIDATE
    cluster.step(member, N3, RequestVoteReply(term=Term(2), requested_term=Term(2), granted=True, pre_vote=False))
    assert member.persist()
    assert role_of(member) is Role.CANDIDATE, "only the entry is on disk"
    assert member.persist()
    assert role_of(member) is Role.LEADER

"""Raft's rules for membership changes and leadership transfer, with the sections of Ongaro's thesis."""

import pytest

from config.cluster import RaftConfig
from protocol.entries import Entry, EntryKind, LogPosition
from protocol.errors import ErrorCode
from protocol.messages.peer import AppendEntries, TimeoutNow
from protocol.types import Index, MemberId, Millis, StoreId, Term
from raft import membership
from raft.configuration import Configuration, MemberRecord
from raft.roles import Role
from testing.simulator.raft_core.cluster import CoreCluster

N1, N2, N3, N4, N5 = (MemberId(number) for number in range(1, 6))


def table(*numbers: int) -> dict[MemberId, MemberRecord]:
    """Return a member table in which each member has URLs of its own."""
    return {
        MemberId(each): MemberRecord(f"n{each}", (f"http://n{each}:2380",), (f"http://n{each}:2379",), StoreId(0))
        for each in numbers
    }


def change(
    cluster: CoreCluster, number: int, voters: list[int], learners: list[int], *, auto_leave: bool = True
) -> ErrorCode:
    """Request this membership at member `number`, and end its turn."""
    code = membership.change_members(
        cluster.core(number),
        tuple(MemberId(each) for each in voters),
        tuple(MemberId(each) for each in learners),
        table(*voters, *learners),
        auto_leave=auto_leave,
    )
    cluster[number].turn()
    return code


def add_caught_up(cluster: CoreCluster, voters: list[int], learners: list[int]) -> None:
    """Add the learners and wait until they have caught up."""
    for number in learners:
        cluster.add_member(number)
    assert change(cluster, 1, voters, learners) is ErrorCode.OK
    cluster.advance(300)


def test_configuration_is_adopted_on_append() -> None:
    """A server uses the latest configuration in its log, committed or not (section 4.1)."""
    cluster = CoreCluster()
    leader = cluster.elect(1)
    cluster.add_member(4)
    assert change(cluster, 1, [1, 2, 3], [4]) is ErrorCode.OK

    assert leader.core.commit == 1
    assert leader.core.configuration.learners == (N4,)
    cluster.deliver_to(2)
    assert cluster.core(2).configuration.learners == (N4,)


def test_configuration_is_rolled_back_on_truncation() -> None:
    """A configuration is not in force any more when its entry is overwritten (section 4.1)."""
    cluster = CoreCluster()
    cluster.elect(1)
    cluster.isolate(1)
    cluster.add_member(4)
    assert change(cluster, 1, [1, 2, 3], [4]) is ErrorCode.OK
    while cluster[1].persist():
        pass
    cluster.elect_among(2, 3)
    cluster.propose(2, b"other")
    cluster.settle()
    cluster.heal()
    cluster.advance(1000)

    assert cluster.core(1).configuration.learners == ()
    assert cluster.commands(1) == [b"other"]


def test_second_change_waits_for_commit_of_first() -> None:
    """A second change is refused before the first is committed (section 4.1)."""
    cluster = CoreCluster()
    cluster.elect(1)
    cluster.add_member(4)
    cluster.isolate(1)
    assert change(cluster, 1, [1, 2, 3], [4]) is ErrorCode.OK
    assert change(cluster, 1, [1, 2, 3], []) is ErrorCode.UNHEALTHY
    cluster.heal()
    cluster.advance(500)
    assert change(cluster, 1, [1, 2, 3], []) is ErrorCode.OK


def test_change_before_commit_of_own_term_is_refused() -> None:
    """A new leader refuses changes before an entry of its term is committed (section 4.1 and its erratum)."""
    cluster = CoreCluster()
    leader = cluster[1]
    leader.core.elections.due = cluster.now
    leader.core.tick(cluster.now)
    leader.turn()
    while leader.core.role is not Role.LEADER:
        cluster.deliver()
        for number in (1, 2, 3):
            cluster[number].persist()

    assert change(cluster, 1, [1, 2], []) is ErrorCode.UNHEALTHY


def test_learner_replicates_and_does_not_vote() -> None:
    """A learner gets the log, but does not count for commits or elections (section 4.2.1)."""
    cluster = CoreCluster(4, learners=[4])
    leader = cluster.elect(1)
    cluster.isolate(2, 3)
    cluster.propose(1, b"x")
    cluster.advance(500)
    assert cluster.core(4).log.last.index == 2
    assert leader.core.commit == 1, "one of three voters is not a majority"
    cluster.heal()
    cluster.advance(3000)
    assert cluster.commands(4) == [b"x"]
    cluster.isolate(4)
    cluster.advance(20_000)
    assert cluster.core(4).role is Role.FOLLOWER, "a learner does not campaign"


def test_learner_is_promoted_when_it_has_caught_up() -> None:
    """A learner becomes a voter only when its log has caught up (section 4.2.1)."""
    cluster = CoreCluster()
    cluster.elect(1)
    for number in range(150):
        cluster.propose(1, b"%d" % number, number + 1)
    cluster.settle()
    cluster.add_member(4)
    cluster.links_cut.add(frozenset((N1, N4)))
    assert change(cluster, 1, [1, 2, 3], [4]) is ErrorCode.OK
    cluster.advance(300)
    assert change(cluster, 1, [1, 2, 3, 4], []) is ErrorCode.UNHEALTHY
    cluster.heal()
    cluster.advance(1000)
    assert change(cluster, 1, [1, 2, 3, 4], []) is ErrorCode.OK
    cluster.advance(300)

    configuration = cluster.core(4).configuration
    assert configuration.voters == (N1, N2, N3, N4)
    assert not configuration.joint


@pytest.mark.parametrize("silent", [(2, 3), (4, 5)], ids=["old", "new"])
def test_joint_configuration_needs_both_majorities(silent: tuple[int, int]) -> None:
    """In a joint configuration a commit needs majorities of the old and the new voters (section 4.3)."""
    cluster = CoreCluster()
    leader = cluster.elect(1)
    add_caught_up(cluster, [1, 2, 3], [4, 5])
    before = leader.core.commit
    cluster.isolate(*silent)
    assert change(cluster, 1, [1, 4, 5], []) is ErrorCode.OK
    assert leader.core.configuration.joint
    cluster.advance(300)
    assert leader.core.commit == before, "one half has no majority"
    cluster.heal()
    cluster.advance(500)
    assert leader.core.commit > before


def test_committed_joint_configuration_ends() -> None:
    """When the joint configuration is committed, the leader appends the new one (section 4.3)."""
    cluster = CoreCluster()
    cluster.elect(1)
    add_caught_up(cluster, [1, 2, 3], [4])
    assert change(cluster, 1, [1, 2, 4], []) is ErrorCode.OK
    cluster.advance(300)

    for number in (1, 2, 4):
        configuration = cluster.core(number).configuration
        assert (configuration.voters, configuration.joint) == ((N1, N2, N4), False)
    assert set(cluster.core(1).configuration.members) == {N1, N2, N4}


def test_joint_configuration_without_auto_leave_stays() -> None:
    """Without `auto_leave` the configuration stays joint until `leave_joint` (section 4.3)."""
    cluster = CoreCluster()
    cluster.elect(1)
    add_caught_up(cluster, [1, 2, 3], [4])
    assert change(cluster, 1, [1, 2, 4], [], auto_leave=False) is ErrorCode.OK
    cluster.advance(1000)
    assert cluster.core(1).configuration.joint
    assert change(cluster, 1, [1, 2, 3], []) is ErrorCode.UNHEALTHY
    assert membership.leave_joint(cluster.core(1)) is ErrorCode.OK
    cluster[1].turn()
    cluster.advance(300)
    assert not cluster.core(4).configuration.joint


def test_new_leader_completes_joint_change() -> None:
    """If the leader fails during a change, the next leader completes it (section 4.3)."""
    cluster = CoreCluster()
    cluster.elect(1)
    add_caught_up(cluster, [1, 2, 3], [4])
    assert change(cluster, 1, [1, 2, 3, 4], []) is ErrorCode.OK
    for number in (2, 3, 4):
        cluster.deliver_to(number)
        while cluster[number].persist():
            pass
    cluster.crash(1)
    cluster.advance(5000)

    configuration = cluster.leader.core.configuration
    assert (configuration.voters, configuration.joint, configuration.auto_leave) == ((N1, N2, N3, N4), False, False)


def test_demoted_voter_becomes_learner() -> None:
    """A voter that becomes a learner votes in the outgoing half until the joint configuration ends (section 4.3)."""
    cluster = CoreCluster()
    cluster.elect(1)
    cluster.advance(200)
    assert change(cluster, 1, [1, 2], [3]) is ErrorCode.OK
    joint = cluster.core(1).configuration
    assert joint.is_voter(N3)
    assert joint.learners_next == (N3,)
    cluster.advance(300)
    final = cluster.core(3).configuration
    assert (final.voters, final.learners) == ((N1, N2), (N3,))


def test_removed_leader_leads_until_change_is_committed() -> None:
    """A leader that removes itself leads until the change is committed, without its own vote (section 4.2.2)."""
    cluster = CoreCluster()
    cluster.elect(1)
    cluster.advance(200)
    assert change(cluster, 1, [2, 3], []) is ErrorCode.OK
    assert cluster.core(1).role is Role.LEADER
    cluster.advance(200)

    assert cluster.core(1).role is not Role.LEADER
    assert cluster.leader.member in (N2, N3), "the removed leader sent `TimeoutNow`"
    assert cluster.leader.core.configuration.voters == (N2, N3)


def test_removed_member_campaigns_until_removal_is_committed() -> None:
    """If only the removed member has the entry that removes it, its vote is still needed (section 4.2.2)."""
    cluster = CoreCluster(2)
    cluster.elect(1)
    cluster.advance(200)
    assert change(cluster, 1, [2], []) is ErrorCode.OK
    while cluster.core(1).configuration.joint:
        for number in (1, 2):
            while cluster[number].persist():
                pass
        cluster.deliver()
    while cluster[1].persist():
        pass
    cluster.wire.clear()
    assert cluster.core(1).configuration.voters == (N2,)
    assert cluster.core(2).configuration.joint, "member 2 does not have the last entry of the change"
    cluster.crash(1)
    cluster.restart(1)
    cluster.advance(10_000)

    assert cluster.leader.member == N2
    assert cluster.core(2).configuration.voters == (N2,)
    assert not cluster.core(2).configuration.joint


@pytest.mark.parametrize(
    ("voters", "learners"),
    [([], [1]), ([1, 2, 2], []), ([1, 2], [2])],
    ids=["no voters", "voter twice", "voter and learner"],
)
def test_malformed_change_is_refused(voters: list[int], learners: list[int]) -> None:
    """A change without voters, or with a member twice, is refused before it is in the log (section 4.1)."""
    cluster = CoreCluster()
    leader = cluster.elect(1)

    assert change(cluster, 1, voters, learners) is ErrorCode.MEMBER_NOT_FOUND
    assert leader.core.log.last.index == 1


def test_follower_refuses_change() -> None:
    """A follower refuses a change (section 4.1)."""
    cluster = CoreCluster()
    cluster.elect(1)
    assert change(cluster, 2, [1, 2], []) is ErrorCode.NOT_LEADER


def test_unknown_candidate_gets_votes() -> None:
    """A voter votes for a candidate that is not in its own configuration yet (section 4.2.2)."""
    cluster = CoreCluster()
    cluster.elect(1)
    add_caught_up(cluster, [1, 2, 3], [4])
    assert change(cluster, 1, [1, 2, 4], []) is ErrorCode.OK
    cluster.deliver_to(4)
    while cluster[4].persist():
        pass
    assert not cluster.core(2).configuration.is_voter(N4)
    cluster.wire.clear()
    cluster.crash(1)
    cluster.now = Millis(cluster.now + 5000)
    cluster.elect_among(4, 2, 3)
    assert cluster.leader.member == N4


def test_store_of_member_is_bound_once() -> None:
    """The leader logs the first data directory that a member uses, once (docs/decisions/0014-members.md)."""
    cluster = CoreCluster()
    leader = cluster.elect(1)
    assert membership.should_bind_store(leader.core, N2)
    membership.bind_store(leader.core, N2, StoreId(77))
    leader.turn()
    assert not membership.should_bind_store(leader.core, N3), "one change at a time"
    cluster.settle()

    assert cluster.core(3).configuration.members[N2].store == 77
    assert not membership.should_bind_store(leader.core, N2)
    assert membership.should_bind_store(leader.core, N3)


def test_configuration_survives_log_cut_and_restart() -> None:
    """The mark of the log contains the configuration (section 5)."""
    cluster = CoreCluster(config=RaftConfig(lazy_replication_delay_ms=0, snapshot_count=1, snapshot_catchup_entries=0))
    cluster.elect(1)
    add_caught_up(cluster, [1, 2, 3], [4])
    cluster.propose(1, b"x")
    cluster.settle()
    member = cluster[1]
    member.cut_log()
    while member.persist():
        pass
    cluster.crash(1)
    cluster.restart(1)

    assert member.core.log.mark.index == 3
    assert member.core.configuration.learners == (N4,)


def test_encoded_configuration_is_decoded() -> None:
    configuration = Configuration((N1, N2), (N3,), (N4,), (), True, table(1, 2, 3, 4))
    assert Configuration.decode(configuration.encode()) == configuration


# --- leadership transfer (section 3.10) ------------------------------------------------------------


def test_transfer_target_becomes_leader() -> None:
    """The target campaigns as soon as it has the whole log, and wins without a timeout (section 3.10)."""
    cluster = CoreCluster()
    cluster.elect(1)
    cluster.advance(300)
    before = cluster.now
    assert cluster.core(1).transfer.start(N3)
    cluster[1].turn()
    cluster.settle()

    assert cluster.leader.member == N3
    assert cluster.now == before
    assert cluster.core(1).transfer.take_ended() is True


def test_transfer_waits_until_target_has_whole_log() -> None:
    """The target gets `TimeoutNow` only when it has the whole log (section 3.10)."""
    cluster = CoreCluster()
    cluster.elect(1)
    cluster.advance(300)
    cluster.propose(1, b"x")
    assert cluster.core(1).transfer.start(N2)
    cluster[1].turn()
    assert not [wire for wire in cluster.wire if isinstance(wire.message, TimeoutNow)]
    cluster.settle()

    assert cluster.leader.member == N2
    assert cluster.commands(2) == [b"x"]


def test_proposal_during_transfer_is_refused() -> None:
    """A leader refuses proposals during a transfer (section 3.10)."""
    cluster = CoreCluster()
    cluster.elect(1)
    cluster.advance(300)
    cluster.links_cut.add(frozenset((N1, N2)))
    assert cluster.core(1).transfer.start(N2)
    cluster.propose(1, b"x", 5)

    assert cluster[1].refused == [(5, ErrorCode.NO_LEADER)]


def test_failed_transfer_ends_after_election_timeout() -> None:
    """A transfer ends after an election timeout without success; then proposals are accepted again (section 3.10)."""
    cluster = CoreCluster()
    cluster.elect(1)
    cluster.advance(300)
    cluster.links_cut.add(frozenset((N1, N2)))
    assert cluster.core(1).transfer.start(N2)
    cluster.advance(cluster.config.election_timeout_ms + 100)
    assert cluster.core(1).transfer.take_ended() is False
    cluster.propose(1, b"x")
    cluster.settle()

    assert cluster.commands(1) == [b"x"]


@pytest.mark.parametrize("target", [N4, N1])
def test_transfer_to_learner_or_leader_is_refused(target: MemberId) -> None:
    """A learner, or the leader itself, cannot be the target (section 3.10)."""
    cluster = CoreCluster(4, learners=[4])
    cluster.elect(1)
    assert not cluster.core(1).transfer.start(target)


def test_timeout_now_from_other_member_is_ignored() -> None:
    """A server accepts `TimeoutNow` only from its own leader (section 3.10)."""
    cluster = CoreCluster()
    cluster.elect(1)
    cluster.step(cluster[2], N3, TimeoutNow(term=Term(1)))
    assert cluster.core(2).role is Role.FOLLOWER
    assert cluster.core(2).term == 1


def test_follower_adopts_configuration_from_append() -> None:
    """A follower adopts a configuration from its leader's append (section 4.1)."""
    cluster = CoreCluster()
    configuration = Configuration((N1, N2, N3), learners=(N5,), members=table(1, 2, 3, 5))
    entry = Entry(Term(1), Index(1), EntryKind.CONFIGURATION, configuration.encode())
    message = AppendEntries(
        term=Term(1), previous=LogPosition(Term(0), Index(0)), entries=(entry,), commit=Index(0), commit_only=False
    )
    cluster.step(cluster[2], N1, message)
    assert cluster.core(2).configuration == configuration

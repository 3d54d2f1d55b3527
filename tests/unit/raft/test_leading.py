"""The leader: stuck disks, reads and timers, slow and failed followers, log cuts."""

import pytest

from config.cluster import RaftConfig
from protocol.entries import LogPosition
from protocol.errors import ErrorCode
from protocol.messages.peer import AppendEntries, Heartbeat, HeartbeatReply
from protocol.types import Index, MemberId, Millis, Term
from raft import snapshot
from raft.progress import Progress, ProgressState
from raft.roles import Role
from testing.simulator.raft_core.cluster import CoreCluster

N1, N2, N3 = MemberId(1), MemberId(2), MemberId(3)


def test_leader_with_stuck_disk_steps_down_for_follower() -> None:
    """If a write takes longer than an election timeout, the leader steps down and a follower campaigns immediately."""
    cluster = CoreCluster()
    leader = cluster.elect(1)
    cluster.advance(300)
    cluster.propose(1, b"x")
    stuck = cluster.now
    while cluster.now < stuck + 1500 and leader.core.role is Role.LEADER:
        cluster.now = Millis(cluster.now + 50)
        for member in cluster.members.values():
            if member.core.deadline <= cluster.now:
                member.core.tick(cluster.now)
                member.turn()
        for _ in range(len(cluster.wire)):
            cluster.deliver()
        for number in (2, 3):
            while cluster[number].persist():
                pass
    assert leader.core.role is not Role.LEADER
    assert cluster.now - stuck <= cluster.config.election_timeout_ms + 200
    for _ in range(20):
        cluster.deliver()
        for number in (2, 3):
            cluster[number].persist()
    assert cluster.leader.member in (N2, N3), "the transfer target won the election without the stuck disk"


def test_follower_with_stuck_disk_is_silent_and_does_not_campaign() -> None:
    """It answers no heartbeat and starts no election."""
    cluster = CoreCluster()
    member = cluster[2]
    entry_free = AppendEntries(
        term=Term(1), previous=LogPosition(Term(0), Index(0)), entries=(), commit=Index(0), commit_only=False
    )
    cluster.step(member, N1, entry_free)
    cluster.wire.clear()
    cluster.now = Millis(cluster.now + 1001)
    cluster.step(member, N1, Heartbeat(term=Term(1), commit=Index(0), round=1))
    assert member.core.disk_stuck
    assert not [wire for wire in cluster.wire if isinstance(wire.message, HeartbeatReply)]
    cluster.now = member.core.deadline
    member.core.tick(cluster.now)
    assert member.core.role is Role.FOLLOWER


def test_isolated_leader_steps_down_under_constant_reads() -> None:
    """Read rounds do not delay the quorum check: an isolated leader steps down in spite of constant reads."""
    cluster = CoreCluster()
    leader = cluster.elect(1)
    cluster.advance(300)
    cluster.isolate(1)
    for step in range(250):
        cluster.now = Millis(cluster.now + 10)
        cluster.read(1, step)
        if leader.core.deadline <= cluster.now:
            leader.core.tick(cluster.now)
            leader.turn()
    assert leader.core.role is not Role.LEADER
    assert len(leader.refused_reads) == 250
    assert {code for _, code in leader.refused_reads} <= {ErrorCode.LEADER_CHANGED, ErrorCode.NO_LEADER}


def test_idle_leader_wakes_once_per_heartbeat() -> None:
    """An idle leader has one turn per heartbeat interval; an idle follower only waits for its election timeout."""
    cluster = CoreCluster()
    leader = cluster.elect(1)
    cluster.advance(1000)
    sent: list[object] = []
    cluster.on_send = lambda wire: sent.append(wire.message)
    cluster.advance(1000)
    assert len([each for each in sent if isinstance(each, Heartbeat)]) == 20
    assert len(sent) == 40, "ten heartbeats and replies for each of two followers"
    assert leader.core.deadline - cluster.now <= 100
    assert cluster.core(2).deadline == cluster.core(2).elections.due


def test_inactive_follower_gets_only_heartbeats() -> None:
    cluster = CoreCluster()
    cluster.elect(1)
    cluster.crash(3)
    cluster.propose(1, b"x" * 1000)
    cluster.advance(3000)
    sent: list[object] = []
    cluster.on_send = lambda wire: sent.append(wire.message) if wire.to == N3 else None
    cluster.advance(2000)
    assert {type(each) for each in sent} == {Heartbeat}
    cluster.restart(3)
    cluster.advance(1000)
    assert cluster.commands(3) == [b"x" * 1000]


def test_heartbeat_reply_reports_round_trip_time() -> None:
    cluster = CoreCluster()
    leader = cluster.elect(1)
    cluster.advance(500)
    seen: list[tuple[MemberId, int]] = []
    leader.core.replication.observe_round_trip = lambda member, elapsed: seen.append((member, elapsed))
    cluster.now = leader.core.deadline
    leader.core.tick(cluster.now)
    leader.turn()
    cluster.now = Millis(cluster.now + 7)
    cluster.settle()
    assert sorted(seen) == [(N2, 7), (N3, 7)]


def test_late_heartbeats_are_counted() -> None:
    cluster = CoreCluster()
    leader = cluster.elect(1)
    cluster.advance(500)
    cluster.now = Millis(leader.core.deadline + 150)
    leader.core.tick(cluster.now)
    assert leader.core.replication.heartbeats_late == 1


def test_member_that_avoids_leadership_skips_one_election() -> None:
    cluster = CoreCluster()
    member = cluster[2]
    member.core.elections.avoids_leadership = True
    cluster.step(member, N1, Heartbeat(term=Term(1), commit=Index(0), round=0))
    assert member.persist()
    roles = []
    for _ in range(2):
        cluster.now = member.core.elections.due
        member.core.tick(cluster.now)
        roles.append(member.core.role)
    assert roles == [Role.FOLLOWER, Role.PRE_CANDIDATE]


def test_log_keeps_entries_for_slow_follower() -> None:
    cluster = CoreCluster(config=RaftConfig(snapshot_count=5, snapshot_catchup_entries=0))
    leader = cluster.elect(1)
    cluster.advance(200)
    assert leader.core.leading is not None
    cluster.isolate(3)
    for number in range(12):
        cluster.propose(1, b"x", number)
    cluster.settle()
    leader.cut_log()
    assert (leader.core.log.mark.index, leader.applied_index) == (1, 13)
    for number in range(snapshot.SLOW_ENTRIES_MIN):
        cluster.propose(1, b"x", 100 + number)
    cluster.settle()
    leader.cut_log()
    assert leader.core.log.mark.index > 12, "the follower is too far behind and needs a snapshot"


def test_log_is_cut_after_snapshot_count_entries() -> None:
    cluster = CoreCluster(1, config=RaftConfig(snapshot_count=5, snapshot_catchup_entries=2))
    core = cluster.elect(1).core
    for index in range(2, 9):
        cluster.propose(1, b"x", index)
        cluster.settle()
        assert snapshot.should_cut(core) == (index >= 5 + 2)


def test_follower_that_lacks_only_entries_in_the_log_gets_no_snapshot() -> None:
    """Its hint is the mark, or else an entry whose term could match."""
    cluster = CoreCluster(1, config=RaftConfig(snapshot_count=1, snapshot_catchup_entries=3))
    leader = cluster.elect(1)
    for number in range(7):
        cluster.propose(1, b"x", number)
    cluster.settle()
    leader.cut_log()
    assert leader.core.log.mark.index == 5
    for at, hint, state in [(8, 4, "snapshot"), (5, 5, "snapshot"), (8, 5, "probe"), (7, 7, "probe")]:
        progress = Progress(N2, Index(at + 1), cluster.now)
        progress.rejected(Index(at), LogPosition(Term(1), Index(hint)), leader.core.log, cluster.now)
        assert progress.state is ProgressState(state), (at, hint)


def test_commit_updates_take_the_link_of_the_entries() -> None:
    """An update that overtook its entries would be rejected."""
    cluster = CoreCluster()
    leader = cluster.elect(1)
    cluster.propose(1, b"x")
    leader.persist()
    cluster.deliver_to(2)
    cluster[2].persist()
    (reply,) = [wire for wire in cluster.wire if wire.to == N1]
    leader.core.step(N2, reply.message, cluster.now)
    sent = leader.core.end_turn(cluster.now).messages
    assert {(each.message.commit_only, each.bulk) for each in sent} == {(True, True)}


@pytest.mark.parametrize(("unread", "kept"), [(0, 0), (1, 1), (2, 0)])
def test_log_over_memory_limit_is_cut_but_keeps_half_for_the_backup(unread: int, kept: int) -> None:
    cluster = CoreCluster(config=RaftConfig(max_log_bytes=1 << 20))
    leader = cluster.elect(1)
    for number in range(5):
        cluster.propose(1, b"x" * 300_000, number)
        cluster.settle()
    assert snapshot.should_cut(leader.core)
    leader.core.backup_needs_after = Index(leader.core.log.last.index - unread)
    leader.cut_log()
    assert leader.core.log.bytes_in_memory // 300_000 == kept


def test_late_rejection_changes_nothing() -> None:
    cluster = CoreCluster()
    leader = cluster.elect(1)
    for number in range(5):
        cluster.propose(1, b"x", number)
    cluster.settle()
    assert leader.core.leading is not None
    progress = leader.core.leading.progress[N2]
    before = (progress.state, progress.next_index, progress.matched)
    progress.rejected(Index(3), LogPosition(Term(1), Index(2)), leader.core.log, cluster.now)
    assert (progress.state, progress.next_index, progress.matched) == before
    probing = Progress(N3, Index(6), cluster.now)
    probing.rejected(Index(2), LogPosition(Term(1), Index(1)), leader.core.log, cluster.now)
    assert (probing.state, probing.next_index) == (ProgressState.PROBE, 6)


def test_lost_read_index_request_is_repeated_after_two_heartbeat_intervals() -> None:
    cluster = CoreCluster()
    cluster.elect(1)
    cluster.read(2, 1)
    cluster.wire.clear()
    cluster.advance(2 * cluster.config.heartbeat_interval_ms - 1)
    assert cluster[2].reads == []
    cluster.advance(1)
    assert [read.index for read in cluster[2].reads] == [1]


def test_unanswered_reads_time_out() -> None:
    """Reads get TIMEOUT if the leader never replies to the read index request."""
    cluster = CoreCluster()
    cluster.elect(1)
    cluster.advance(200)
    member = cluster[2]
    cluster.read(2, 1)
    cluster.wire.clear()
    for _ in range(70):
        cluster.now = Millis(cluster.now + 100)
        cluster.step(member, N1, Heartbeat(term=Term(1), commit=Index(1), round=0))
        member.core.tick(cluster.now)
        member.turn()
        cluster.wire.clear()
    assert member.refused_reads == [(1, ErrorCode.TIMEOUT)]

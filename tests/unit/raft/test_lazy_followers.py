"""Lazy followers: which ones the leader chooses, and when their entries are delayed."""

import dataclasses

import pytest

from config.cluster import RaftConfig
from protocol.errors import ErrorCode
from protocol.messages.peer import AppendEntries
from protocol.types import MemberId, Millis
from raft import lazy_followers, membership
from raft.pending_writes import PersistBatch
from testing.simulator.raft_core.cluster import CoreCluster, WireMessage

CONFIG = RaftConfig(lazy_replication_delay_ms=20)


def new_cluster(size: int = 3, *, config: RaftConfig = CONFIG, learners: tuple[int, ...] = ()) -> CoreCluster:
    """Return an idle cluster whose leader is member 1."""
    cluster = CoreCluster(size, config=config, learners=learners)
    cluster.elect(1)
    cluster.advance(100)
    return cluster


def lazy_members(cluster: CoreCluster) -> list[int]:
    leading = cluster.core(1).leading
    assert leading is not None
    return [int(member) for member, progress in sorted(leading.progress.items()) if progress.lazy]


def propose_now(cluster: CoreCluster, data: bytes = b"x") -> list[int]:
    """Propose at the leader; return the members that get the entry without any delay."""
    reached: list[int] = []

    def note(wire: WireMessage) -> None:
        if isinstance(wire.message, AppendEntries) and wire.message.entries:
            reached.append(int(wire.to))

    cluster.on_send = note
    cluster.propose(1, data)
    cluster.settle()
    cluster.on_send = lambda _wire: None
    return sorted(reached)


@pytest.mark.parametrize(("size", "quorum_followers"), [(1, 0), (2, 1), (3, 1), (4, 2), (5, 2), (7, 3)])
def test_entry_reaches_quorum_without_delay(size: int, quorum_followers: int) -> None:
    cluster = new_cluster(size)
    reached = propose_now(cluster)
    assert len(reached) == quorum_followers
    assert cluster.commands(1) == [b"x"]

    cluster.advance(CONFIG.lazy_replication_delay_ms)
    cluster.advance(CONFIG.lazy_replication_delay_ms)
    assert all(cluster.commands(number) == [b"x"] for number in range(1, size + 1))


def test_lazy_follower_gets_delayed_entries_in_one_append() -> None:
    cluster = new_cluster()
    (lazy,) = lazy_members(cluster)
    for number in range(10):
        assert lazy not in propose_now(cluster, b"%d" % number)
    sent: list[AppendEntries] = []
    cluster.on_send = lambda wire: (
        sent.append(wire.message) if wire.to == lazy and isinstance(wire.message, AppendEntries) else None
    )
    cluster.advance(CONFIG.lazy_replication_delay_ms)
    assert [len(message.entries) for message in sent if message.entries] == [10]


def test_no_follower_is_lazy_without_delay() -> None:
    cluster = new_cluster(5, config=RaftConfig(lazy_replication_delay_ms=0), learners=(5,))
    assert lazy_members(cluster) == []
    assert propose_now(cluster) == [2, 3, 4, 5]


def test_learners_are_lazy_and_joint_voters_are_not() -> None:
    """No quorum needs a learner; a joint configuration needs both majorities, so no voter is lazy."""
    cluster = new_cluster(4, learners=(4,))
    assert 4 in lazy_members(cluster)
    core = cluster.core(1)
    joint = dataclasses.replace(
        core.configuration,
        voters=(MemberId(1), MemberId(2)),
        outgoing=(MemberId(1), MemberId(2), MemberId(3)),
    )
    core.configurations.entries.append((core.log.last.index, joint))
    lazy_followers.choose_lazy_followers(core)
    assert lazy_members(cluster) == [4]


def test_lazy_follower_replaces_silent_quorum_follower() -> None:
    """The entry is committed when the lazy follower gets it; later entries reach that follower immediately."""
    cluster = new_cluster()
    (lazy,) = lazy_members(cluster)
    silent = 5 - lazy
    cluster.crash(silent)
    assert propose_now(cluster, b"a") == [silent]
    assert cluster.commands(1) == []
    cluster.advance(CONFIG.lazy_replication_delay_ms)
    assert cluster.commands(1) == [b"a"]
    assert lazy_members(cluster) == [silent]
    assert lazy in propose_now(cluster, b"b")
    assert cluster.commands(1) == [b"a", b"b"]


def test_read_round_reaches_lazy_follower_late() -> None:
    """It then replaces a quorum follower that has not replied, and the next read does not wait."""
    cluster = new_cluster()
    (lazy,) = lazy_members(cluster)
    silent = 5 - lazy
    cluster.crash(silent)
    cluster.read(1, 1)
    cluster.settle()
    assert not cluster[1].reads
    cluster.advance(CONFIG.lazy_replication_delay_ms)
    assert len(cluster[1].reads) == 1
    assert lazy_members(cluster) == [silent]
    cluster.read(1, 2)
    cluster.settle()
    assert len(cluster[1].reads) == 2


def test_lazy_follower_with_clients_gets_entries_immediately() -> None:
    cluster = new_cluster()
    (lazy,) = lazy_members(cluster)
    cluster.propose(lazy, b"own")
    cluster.settle()
    assert cluster.commands(lazy) == [b"own"]
    # The reply to the next heartbeat tells the leader that this follower serves clients.
    cluster.advance(CONFIG.heartbeat_interval_ms)
    assert lazy in propose_now(cluster, b"other")
    assert cluster.commands(lazy) == [b"own", b"other"]

    cluster.advance(2 * CONFIG.election_timeout_ms)
    assert lazy in lazy_members(cluster)
    assert lazy not in propose_now(cluster, b"unseen")


def test_note_clients_lasts_for_an_election_timeout() -> None:
    """The gateway reports clients that send nothing through raft, such as watchers, with `note_clients`."""
    core = new_cluster().core(2)
    assert not core.serving_clients
    core.note_clients(core.now)
    assert core.serving_clients
    core.tick(Millis(core.now + CONFIG.election_timeout_ms - 1))
    assert core.serving_clients
    core.tick(Millis(core.now + 1))
    assert not core.serving_clients


def test_large_entries_are_not_delayed() -> None:
    cluster = new_cluster(config=RaftConfig(lazy_replication_delay_ms=20, max_append_bytes=100))
    (lazy,) = lazy_members(cluster)
    assert lazy not in propose_now(cluster, b"small")
    assert lazy in propose_now(cluster, b"x" * 60)


def test_transfer_to_lazy_follower_is_not_delayed() -> None:
    cluster = new_cluster()
    (lazy,) = lazy_members(cluster)
    propose_now(cluster)
    before = cluster.now
    assert cluster.core(1).transfer.start(MemberId(lazy))
    cluster[1].turn()
    cluster.settle()
    assert cluster.now == before
    assert cluster.leader.member == lazy


def test_follower_without_clients_allows_late_acknowledgement() -> None:
    """`answer_within_ms` is 0 at the leader and at members that serve clients."""
    cluster = new_cluster()
    (lazy,) = lazy_members(cluster)
    quorum_follower = cluster[5 - lazy]

    def allowed(number: int) -> list[int]:
        return [write.answer_within_ms for write in cluster[number].writes if isinstance(write, PersistBatch)]

    cluster.propose(1, b"x")
    while cluster.deliver():
        pass
    assert (allowed(1), allowed(5 - lazy)) == ([0], [CONFIG.lazy_replication_delay_ms])
    quorum_follower.core.note_clients(cluster.now)
    cluster.settle()
    cluster.propose(1, b"y")
    while cluster.deliver():
        pass
    assert allowed(5 - lazy) == [0]
    cluster.settle()


def test_late_acknowledgement_is_never_taken_for_a_stuck_disk() -> None:
    config = RaftConfig(lazy_replication_delay_ms=5000)
    cluster = CoreCluster(config=config)
    cluster.elect(1)
    cluster.propose(1, b"x")
    while cluster.deliver():
        pass
    writes = [write for member in cluster.members.values() for write in member.writes]
    assert 0 < max(write.answer_within_ms for write in writes) < config.election_timeout_ms


def test_reply_of_lazy_follower_can_commit_removal_of_leader() -> None:
    """The reply of a lazy follower can end the leader's term; the leader then chooses no lazy followers."""
    cluster = new_cluster(4)
    core = cluster.core(1)
    rest = {member: record for member, record in core.configuration.members.items() if member != 1}
    assert membership.change_members(core, tuple(sorted(rest)), (), rest) is ErrorCode.OK
    cluster[1].turn()
    while core.configuration.joint:
        assert cluster.deliver() or any(member.persist() for member in cluster.members.values())
    # The entry that ends the joint configuration is appended; two of the three voters are quorum followers.
    (lazy,) = lazy_members(cluster)
    cluster.crash(min({2, 3, 4} - {lazy}))
    cluster.advance(CONFIG.lazy_replication_delay_ms)
    assert core.leading is None, "the leader was removed"
    assert core.configuration.voters == (2, 3, 4)


def test_follower_with_clients_learns_of_a_commit_immediately_by_default() -> None:
    """An API server repeats an update if the event of the previous one has not reached its watch."""
    cluster = new_cluster(config=RaftConfig())
    for follower in (2, 3):
        cluster.core(follower).note_clients(cluster.core(follower).now)
    cluster.advance(CONFIG.heartbeat_interval_ms)
    propose_now(cluster)
    assert cluster.commands(2) == cluster.commands(3) == [b"x"]

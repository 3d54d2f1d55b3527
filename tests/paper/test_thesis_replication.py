"""Raft's rules for the log, commits and reads: one test for each rule, with the section of Ongaro's thesis."""

import pytest

from config.cluster import RaftConfig
from protocol.entries import LOG_START, Entry, EntryKind, LogPosition
from protocol.errors import PeerFault
from protocol.messages.peer import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    PeerMessage,
    ReadIndexReply,
    RequestReadIndex,
)
from protocol.types import Index, MemberId, Millis, Term
from raft.progress import ProgressState
from raft.roles import Role
from testing.simulator.raft_core.cluster import CoreCluster, CoreMember

N1, N2, N3 = MemberId(1), MemberId(2), MemberId(3)


def entry(index: int, term: int, data: bytes = b"") -> Entry:
    return Entry(Term(term), Index(index), EntryKind.COMMANDS, data)


def append(term: int, previous: tuple[int, int], entries: list[Entry], commit: int = 0) -> AppendEntries:
    """Return a leader's append; `previous` is (index, term)."""
    position = LogPosition(Term(previous[1]), Index(previous[0]))
    return AppendEntries(
        term=Term(term), previous=position, entries=tuple(entries), commit=Index(commit), commit_only=False
    )


def persist_all(member: CoreMember) -> None:
    while member.persist():
        pass


def replies(cluster: CoreCluster, to: int) -> list[AppendEntriesReply]:
    return [wire.message for wire in cluster.wire if wire.to == to and isinstance(wire.message, AppendEntriesReply)]


def terms(member: CoreMember) -> list[int]:
    log = member.core.log
    return [each.term for each in log.between(log.first_index, log.last.index)]


def test_leader_sends_entry_before_own_fsync() -> None:
    """The leader sends a command to all followers in parallel with its own fsync (sections 3.5, 10.2.1)."""
    cluster = CoreCluster()
    leader = cluster.elect(1)
    cluster.propose(1, b"x")

    assert len(leader.writes) == 1, "the leader's own write is in flight"
    assert leader.core.log.durable == 1
    sent = [wire for wire in cluster.wire if isinstance(wire.message, AppendEntries) and wire.message.entries]
    assert [wire.to for wire in sent] == [N2, N3]


def test_entry_on_majority_of_disks_is_committed() -> None:
    """An entry is committed when a majority, which can include the leader, has it on disk (sections 3.5, 10.2.1)."""
    cluster = CoreCluster()
    leader = cluster.elect(1)
    cluster.propose(1, b"x")
    for number in (2, 3):
        cluster.deliver_to(number)
    assert cluster[2].persist()
    cluster.deliver_to(1)
    assert leader.core.commit == 1, "one follower is not a majority, and the leader's own fsync is not finished"
    persist_all(leader)
    assert leader.core.commit == 2


def test_followers_commit_entry_before_fsync_of_leader() -> None:
    """Two followers can commit an entry before the leader's own fsync; then the leader applies it (section 10.2.1)."""
    cluster = CoreCluster()
    leader = cluster.elect(1)
    cluster.propose(1, b"x")
    for number in (2, 3):
        cluster.deliver_to(number)
        persist_all(cluster[number])
    cluster.deliver_to(1)

    assert leader.core.commit == 2
    assert leader.core.applying == 1, "the applier gets only entries that are durable here"
    persist_all(leader)
    assert leader.core.applying == 2


def test_followers_get_commit_index_before_next_heartbeat() -> None:
    """Without a lazy delay, followers get a commit index before the next heartbeat (section 3.5)."""
    cluster = CoreCluster()
    cluster.elect(1)
    before = cluster.now
    cluster.propose(1, b"x")
    cluster.settle()

    assert cluster.now == before
    assert [cluster.commands(number) for number in (1, 2, 3)] == [[b"x"]] * 3


def test_commit_index_waits_for_append_unless_client_waits() -> None:
    """A commit index waits for the next append or the delay, unless a client at the follower waits (section 3.5)."""
    cluster = CoreCluster(config=RaftConfig(lazy_replication_delay_ms=5))
    cluster.elect(1)
    cluster.advance(10)
    cluster.propose(1, b"a")
    cluster.settle()
    assert [cluster.commands(number) for number in (1, 2)] == [[b"a"], []]

    cluster.propose(1, b"b")
    cluster.settle()
    assert [cluster.commands(number) for number in (1, 2)] == [[b"a", b"b"], [b"a"]]
    cluster.advance(5)
    assert cluster.commands(2) == [b"a", b"b"]

    cluster.propose(2, b"c")
    cluster.settle()
    assert [cluster.commands(number) for number in (1, 2)] == [[b"a", b"b", b"c"]] * 2, "a client at member 2 waits"


def test_follower_acknowledges_append_after_fsync() -> None:
    """A follower acknowledges an append only when it is on disk (section 3.8)."""
    cluster = CoreCluster()
    member = cluster[1]
    cluster.step(member, N2, append(1, (0, 0), [entry(1, 1)]))
    assert not replies(cluster, 2)
    persist_all(member)

    assert [(reply.matched, reply.rejected) for reply in replies(cluster, 2)] == [(1, False)]


def test_append_after_mismatch_is_refused() -> None:
    """An append is refused if the follower lacks the previous entry or has it with another term (section 3.5)."""
    cluster = CoreCluster()
    member = cluster[1]
    cluster.step(member, N2, append(1, (0, 0), [entry(1, 1), entry(2, 1)]))
    persist_all(member)
    cluster.wire.clear()
    cluster.step(member, N2, append(3, (5, 3), [entry(6, 3)]))
    cluster.step(member, N2, append(3, (2, 2), [entry(3, 3)]))

    assert [(reply.rejected, reply.conflict.index) for reply in replies(cluster, 2)] == [(True, 2), (True, 2)]
    assert terms(member) == [1, 1]


@pytest.mark.parametrize(
    ("previous", "new", "expected"),
    [
        ((2, 2), [(3, 4)], [1, 2, 4]),
        ((1, 1), [(2, 3), (3, 4)], [1, 3, 4]),
        ((0, 0), [(1, 1)], [1, 2, 3]),
        ((3, 3), [(4, 4)], [1, 2, 3, 4]),
        ((0, 0), [(1, 1), (2, 2)], [1, 2, 3]),
        ((0, 0), [(1, 2)], [2]),
    ],
)
def test_append_replaces_only_conflicting_entries(
    previous: tuple[int, int], new: list[tuple[int, int]], expected: list[int]
) -> None:
    """An entry with another term is replaced together with all later ones; matching entries stay (section 3.5)."""
    cluster = CoreCluster()
    member = cluster[1]
    cluster.step(member, N2, append(3, (0, 0), [entry(1, 1), entry(2, 2), entry(3, 3)]))
    persist_all(member)
    cluster.step(member, N2, append(4, previous, [entry(index, term) for index, term in new]))
    persist_all(member)

    assert terms(member) == expected
    assert [each.term for each in member.disk.entries] == expected


def test_new_leader_makes_logs_equal() -> None:
    """A leader makes the log of every follower equal to its own (section 3.5, figure 3.6)."""
    histories = {2: [1, 1, 1, 4], 3: [1, 1, 1, 4, 4, 5, 5, 6, 6], 4: [1, 1, 1, 2, 2, 2, 3, 3], 5: []}
    cluster = CoreCluster(5)
    ours = [1, 1, 1, 4, 4, 5, 5, 6, 6, 6]
    for number, history in {1: ours, **histories}.items():
        if history:
            entries = [entry(index, term) for index, term in enumerate(history, 1)]
            cluster.step(cluster[number], MemberId(9), append(max(history), (0, 0), entries))
            persist_all(cluster[number])
    cluster.wire.clear()
    cluster.now = Millis(cluster.now + 5000)
    cluster.elect(1)
    cluster.advance(1000)

    assert [terms(cluster[number]) for number in range(1, 6)] == [[*ours, cluster.core(1).term]] * 5


def test_leader_finds_match_in_one_step_per_term() -> None:
    """The leader finds the matching position in one step for each term, not for each entry (section 3.5)."""
    cluster = CoreCluster()
    ours = [entry(1, 1), *(entry(index, 9) for index in range(2, 60))]
    theirs = [entry(1, 1), *(entry(index, 5) for index in range(2, 90))]
    for number, log in ((1, ours), (2, ours), (3, theirs)):
        cluster.step(cluster[number], MemberId(9), append(max(each.term for each in log), (0, 0), log))
        persist_all(cluster[number])
    cluster.wire.clear()
    cluster.now = Millis(cluster.now + 5000)
    rejections = []
    cluster.on_send = lambda wire: rejections.append(wire) if getattr(wire.message, "rejected", False) else None
    cluster.elect(1)
    cluster.settle()

    assert terms(cluster[3]) == terms(cluster[1])
    assert len([wire for wire in rejections if wire.sender == N3]) <= 3


def test_entry_of_earlier_term_is_not_committed_by_counting() -> None:
    """Only entries of the leader's own term are committed by counting; earlier ones come with them (section 3.6.2)."""
    cluster = CoreCluster()
    for number in (1, 2):
        cluster.step(cluster[number], N3, append(2, (0, 0), [entry(1, 2)]))
        persist_all(cluster[number])
    cluster.wire.clear()
    cluster.now = Millis(cluster.now + 5000)
    leader = cluster[1]
    cluster.isolate(3)
    cluster.core(2).elections.last_leader_message_at = None
    leader.core.elections.due = cluster.now
    leader.core.tick(cluster.now)
    leader.turn()
    while leader.core.role is not Role.LEADER:
        cluster.deliver()
        for number in (1, 2):
            cluster[number].persist()
    term = leader.core.term
    old = AppendEntriesReply(term=term, matched=Index(1), rejected=False, conflict=LOG_START)
    cluster.step(leader, N2, old)
    assert leader.core.commit == 0, "entry 1 of term 2 is on two disks, but not committed"
    cluster.settle()
    assert leader.core.commit == 2, "the no-op of the current term commits it"


def test_new_leader_appends_no_op() -> None:
    """A new leader appends an empty entry of its term (section 6.4)."""
    cluster = CoreCluster()
    leader = cluster.elect(1)

    assert leader.core.log.between(Index(1), Index(1)) == (Entry(Term(1), Index(1), EntryKind.NOOP, b""),)


def test_server_without_committed_entry_is_not_elected() -> None:
    """A server without a committed entry cannot be elected (section 3.6.3)."""
    cluster = CoreCluster()
    cluster.elect(1)
    cluster.isolate(3)
    cluster.propose(1, b"x")
    cluster.settle()
    cluster.crash(1)
    cluster.heal()
    cluster.links_cut.add(frozenset((N1, N2)))
    cluster.core(3).elections.due = cluster.now
    cluster.advance(10_000)

    assert cluster.leader.member == N2


def test_append_that_contradicts_committed_entry_raises() -> None:
    """No elected leader contradicts a committed entry, so such an append raises `PeerFault` (section 3.6.3)."""
    cluster = CoreCluster()
    member = cluster[1]
    cluster.step(member, N2, append(1, (0, 0), [entry(1, 1)], commit=1))
    for contradicting in (append(2, (0, 0), [entry(1, 2)]), append(2, (1, 2), [entry(2, 2)]), append(2, (1, 2), [])):
        with pytest.raises(PeerFault, match="committed entry 1"):
            member.core.step(N2, contradicting, cluster.now)
    assert (member.core.term, terms(member)) == (1, [1])


@pytest.mark.parametrize("entries", [[entry(3, 1)], [entry(2, 9)], [entry(2, 2), entry(3, 1)]])
def test_malformed_append_raises(entries: list[Entry]) -> None:
    """Entries with a gap, with a term above the leader's, or with decreasing terms change nothing (section 3.5)."""
    cluster = CoreCluster()
    member = cluster[1]
    cluster.step(member, N2, append(1, (0, 0), [entry(1, 1)]))
    with pytest.raises(PeerFault):
        member.core.step(N2, append(3, (1, 1), entries), cluster.now)
    assert terms(member) == [1]
    assert member.core.term == 1


def test_follower_commits_only_matched_entries() -> None:
    """A follower commits only up to the last entry that the append has matched (section 3.5)."""
    cluster = CoreCluster()
    member = cluster[1]
    cluster.step(member, N2, append(1, (0, 0), [entry(1, 1), entry(2, 1), entry(3, 1)]))
    cluster.step(member, N3, append(2, (1, 1), [], commit=3))

    assert member.core.commit == 1


def test_leader_limits_appends_in_flight() -> None:
    """The leader sends appends without a wait for replies, up to `max_inflight_appends` (section 10.2.1)."""
    config = RaftConfig(lazy_replication_delay_ms=0, max_append_entries=1, max_inflight_appends=3)
    cluster = CoreCluster(config=config)
    leader = cluster.elect(1)
    cluster.isolate(3)
    for number in range(10):
        cluster.propose(1, b"%d" % number, number + 1)
    while leader.core.leading is not None and leader.core.leading.more_to_send:
        leader.turn()

    assert len([wire for wire in cluster.wire if isinstance(wire.message, AppendEntries)]) == 3
    cluster.settle()
    assert len(cluster.commands(2)) == 10


def test_lost_append_is_sent_again() -> None:
    """An append without a reply is sent again (section 3.5)."""
    cluster = CoreCluster()
    cluster.elect(1)
    cluster.isolate(3)
    cluster.propose(1, b"x")
    cluster.wire = [wire for wire in cluster.wire if not isinstance(wire.message, AppendEntries)]
    cluster.advance(1000)

    assert cluster.commands(2) == [b"x"]


def test_restarted_cluster_has_acknowledged_entries() -> None:
    """Everything that was on disk is recovered after a crash, including all acknowledged entries (section 3.8)."""
    cluster = CoreCluster()
    cluster.elect(1)
    for number in range(5):
        cluster.propose(1, b"%d" % number, number + 1)
    cluster.settle()
    for number in (1, 2, 3):
        cluster.crash(number)
    for number in (1, 2, 3):
        cluster.restart(number)
    cluster.advance(3000)

    assert cluster.commands(2) == [b"0", b"1", b"2", b"3", b"4"]
    assert cluster.leader.core.term >= 2


# --- reads (section 6.4) ---------------------------------------------------------------------------


def leader_without_commit() -> tuple[CoreCluster, CoreMember]:
    """Return a cluster and its leader, which has just won its election."""
    cluster = CoreCluster()
    leader = cluster[1]
    leader.core.elections.due = cluster.now
    leader.core.tick(cluster.now)
    leader.turn()
    while leader.core.role is not Role.LEADER:
        cluster.deliver()
        for number in (1, 2, 3):
            cluster[number].persist()
    return cluster, leader


def test_read_waits_for_commit_of_own_term() -> None:
    """A new leader serves no read before an entry of its own term is committed (section 6.4, step 1)."""
    cluster, leader = leader_without_commit()
    assert leader.core.commit == 0
    cluster.read(1, 1)
    for _ in range(3):
        heartbeats = [at for at, wire in enumerate(cluster.wire) if not isinstance(wire.message, AppendEntries)]
        if heartbeats:
            cluster.deliver(heartbeats[0])
    assert not leader.reads
    cluster.settle()
    assert [read.index for read in leader.reads] == [1]


def test_read_waits_for_round_of_majority() -> None:
    """A read waits until a majority has answered a round that started after the read arrived (section 6.4, step 3)."""
    cluster = CoreCluster()
    leader = cluster.elect(1)
    cluster.isolate(1)
    cluster.read(1, 1)
    cluster.settle()
    assert not leader.reads
    cluster.heal()
    cluster.advance(200)

    assert [read.batch_number for read in leader.reads] == [1]


def test_old_heartbeat_reply_confirms_no_new_read() -> None:
    """A reply to an earlier round does not confirm a later read (section 6.4; etcd#20418)."""
    cluster = CoreCluster()
    leader = cluster.elect(1)
    cluster.read(1, 1)
    cluster.deliver_to(2)
    cluster.deliver_to(3)
    late = [wire for wire in cluster.wire if wire.to == N1]
    assert len(late) == 2
    cluster.wire.clear()
    cluster.isolate(1)
    cluster.read(1, 2)
    for wire in late:
        cluster.step(leader, wire.sender, wire.message)

    assert [read.batch_number for read in leader.reads] == [1], "read 2 still waits for its own round"


def test_read_index_includes_committed_entries() -> None:
    """A read is served after all entries that were committed when it arrived (section 6.4, steps 2 and 4)."""
    cluster = CoreCluster()
    leader = cluster.elect(1)
    cluster.propose(1, b"x")
    cluster.settle()
    committed = leader.core.commit
    cluster.read(1, 1)
    cluster.settle()

    assert [read.index for read in leader.reads] == [committed]


def test_isolated_leader_serves_no_read() -> None:
    """An isolated leader serves no read while another one commits writes (section 6.4)."""
    cluster = CoreCluster()
    cluster.elect(1)
    cluster.isolate(1)
    cluster.advance(300)
    cluster.elect_among(2, 3)
    cluster.propose(2, b"new")
    cluster.settle()
    cluster.read(1, 7)
    cluster.advance(5000)

    assert not cluster[1].reads
    assert [batch_number for batch_number, _ in cluster[1].refused_reads] == [7]


def test_follower_requests_read_index_once_per_turn() -> None:
    """A follower requests the read index from the leader, once for all reads of a turn (section 6.4)."""
    cluster = CoreCluster()
    cluster.elect(1)
    cluster.propose(1, b"x")
    cluster.settle()
    follower = cluster[3]
    for batch_number in (1, 2, 3):
        follower.core.read(batch_number, b"", cluster.now)
    follower.turn()
    assert len([wire for wire in cluster.wire if isinstance(wire.message, RequestReadIndex)]) == 1
    cluster.settle()

    assert [(read.batch_number, read.index) for read in follower.reads] == [(1, 2), (2, 2), (3, 2)]


@pytest.mark.parametrize(
    ("size", "learners", "terms_behind", "needs_round"),
    [(3, (), 0, False), (3, (), 1, True), (4, (2,), 0, True), (4, (), 0, True), (5, (), 0, True)],
)
def test_request_of_voter_confirms_leader_of_its_term(
    size: int, learners: tuple[int, ...], terms_behind: int, needs_round: bool
) -> None:
    """If the leader and the requesting follower are a majority, the read needs no heartbeats (section 6.4, step 3)."""
    cluster = CoreCluster(size, learners=learners)
    leader = cluster.elect(1)
    request = RequestReadIndex(term=leader.core.term - terms_behind, context=1)
    cluster.step(leader, MemberId(2), request)
    assert {wire.message.kind for wire in cluster.wire} == {"Heartbeat" if needs_round else "ReadIndexReply"}


def test_follower_serves_no_read_from_commits_that_are_not_its_leaders() -> None:
    """A read index is of the leader's own term (section 6.4, step 1). An index alone is no entry."""
    cluster = CoreCluster()
    term = cluster.elect(1).core.term + 5
    follower = cluster[3]
    cluster.step(follower, MemberId(2), Heartbeat(term=term, commit=Index(0), round=1))
    follower.core.read(1, b"", cluster.now)
    follower.turn()
    (request,) = [wire.message for wire in cluster.wire if isinstance(wire.message, RequestReadIndex)]
    assert follower.core.commit
    cluster.step(
        follower, MemberId(2), ReadIndexReply(term=term, context=request.context, index=follower.core.commit, code=0)
    )
    assert not follower.reads


def test_request_of_voter_waits_for_commit_of_own_term() -> None:
    """A new leader does not know the commit index yet (section 6.4, step 1)."""
    cluster, leader = leader_without_commit()
    cluster.step(leader, MemberId(2), RequestReadIndex(term=leader.core.term, context=1))
    sent: list[PeerMessage] = [wire.message for wire in cluster.wire]
    cluster.on_send = lambda wire: sent.append(wire.message)
    cluster.settle()
    assert [message.index for message in sent if isinstance(message, ReadIndexReply)] == [1]


def test_reads_of_a_turn_share_heartbeat_round() -> None:
    """All reads of a turn share one round of heartbeats (section 6.4)."""
    cluster = CoreCluster()
    leader = cluster.elect(1)
    for batch_number in range(50):
        leader.core.read(batch_number, b"", cluster.now)
    leader.turn()

    assert len([wire for wire in cluster.wire if isinstance(wire.message, Heartbeat)]) == 2
    cluster.settle()
    assert len(leader.reads) == 50


# --- log cuts and snapshots (chapter 5) ------------------------------------------------------------


def test_follower_that_needs_cut_entries_gets_snapshot() -> None:
    """A follower that needs entries before the cut gets a snapshot, and then the entries after it (chapter 5)."""
    cluster = CoreCluster(config=RaftConfig(lazy_replication_delay_ms=0, snapshot_count=5, snapshot_catchup_entries=0))
    leader = cluster.elect(1)
    cluster.isolate(3)
    for number in range(20):
        cluster.propose(1, b"%d" % number, number + 1)
        cluster.settle()
    cluster.advance(3000)
    leader.cut_log()
    persist_all(leader)
    assert leader.core.log.mark.index > 10
    cluster.heal()
    cluster.advance(1000)
    assert leader.core.leading is not None
    assert leader.core.leading.progress[N3].state is ProgressState.SNAPSHOT
    assert cluster[3].install_from(leader)
    cluster.advance(500)

    assert cluster.commands(3) == cluster.commands(1)
    assert leader.core.leading.progress[N3].state is ProgressState.REPLICATE


def test_snapshot_keeps_later_entries() -> None:
    """If the log has the snapshot's last entry, the later entries stay (chapter 5, InstallSnapshot 6)."""
    cluster = CoreCluster()
    cluster.elect(1)
    donor = cluster[2]
    member = cluster[3]
    cluster.propose(1, b"x")
    cluster.deliver_to(3)
    cluster.isolate(3)
    cluster.settle()
    cluster.step(member, N1, append(1, (2, 1), [entry(3, 1, b"y")]))
    persist_all(member)
    assert (member.core.commit, donor.applied_index) == (1, 2)
    assert not member.install_from(donor)

    assert terms(member) == [1, 1, 1], "entry 3 was acknowledged"
    assert member.core.commit == 2, "the entries in the snapshot are committed"

"""The raft actor: messages in, effects out."""

import random
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

import pytest

from actors.raft.actor import REPLAY_LOG_INTERVAL_MS, RaftActor
from actors.raft.backup import NOTING_MS, BackupFeed, _contradicts, _is_later
from actors.raft.snapshots import FAILED_BUILDS_MAX
from actors.runtime.actor import Source
from actors.runtime.effects import Effect, Halt, Log, Send, SendPeer, SpawnHelper
from config.cluster import RaftConfig
from protocol import codec
from protocol.damage import Damage, StoreDamage
from protocol.entries import LOG_START, Entry, EntryKind, HardState, LogMark, LogPosition, with_time
from protocol.errors import ErrorCode, InvariantViolation
from protocol.message import Message
from protocol.messages import gateway_raft, lifecycle, peer, raft_applier, raft_wal
from protocol.messages.membership import ChangeKind, MemberChange
from protocol.messages.raft_backup import BackupReported, LogRead, PointApplied, ReadLog
from protocol.node import InitialMember, NodeIdentity
from protocol.terms import with_term
from protocol.types import NO_MEMBER, ClusterId, Incarnation, Index, MemberId, Millis, Revision, StoreId, Term
from raft.configuration import Configuration, founding_configuration
from raft.log import Log as RaftLog
from raft.progress import ProgressState
from raft.roles import Role

N1, N2, N3 = MemberId(1), MemberId(2), MemberId(3)
STORES = {N1: StoreId(101), N2: StoreId(102), N3: StoreId(103)}
NO_MARK = LogMark(Index(0), Term(0), b"", "")


class RaftDriver:
    """One raft actor with its effects. Its disk and its applier answer when the test says so."""

    def __init__(self, size: int = 3, config: RaftConfig | None = None) -> None:
        self.config = config or RaftConfig()
        initial_members = tuple(
            InitialMember(MemberId(each), f"n{each}", (f"http://n{each}:2380",), (f"http://n{each}:2379",))
            for each in range(1, size + 1)
        )
        self.initial_members = initial_members
        identity = NodeIdentity(ClusterId(9), N1, "n1", STORES[N1], Incarnation(4), initial_members)
        self.starts = 0
        """How often the actor has reported a successful start."""
        self.actor = RaftActor(identity, self.config, random.Random(1), self._started)
        self.now = Millis(5000)
        self.effects: list[Effect] = []
        self.take(self.actor.start(self.now))

    def _started(self) -> None:
        self.starts += 1

    # --- driving -----------------------------------------------------------------------------------

    def take(self, effects: list[Effect]) -> None:
        """Collect effects; encode and decode their messages as links do."""
        for effect in effects:
            if isinstance(effect, Send):
                effect = Send(effect.to, codec.decode(codec.encode(effect.message)))
            self.effects.append(effect)

    def turn(self, *messages: Message, sender: MemberId = NO_MEMBER, store: StoreId | None = None) -> None:
        for message in messages:
            source = Source("raft", sender, STORES.get(sender, StoreId(0)) if store is None else store)
            self.take(self.actor.handle(message, source, self.now))
        deadline = self.actor.deadline
        if deadline is not None and deadline <= self.now:
            self.take(self.actor.wake(self.now))
        self.take(self.actor.end_turn(self.now))
        self.actor.check_invariants()

    def wait(self, until: Millis | None = None) -> None:
        """Advance the time to the deadline, or to `until`."""
        due = self.actor.deadline if until is None else until
        assert due is not None, "nothing to wait for"
        self.now = Millis(max(self.now, due))
        self.turn()

    def open(self, entries: tuple[Entry, ...] = (), mark: LogMark = NO_MARK, **state: Any) -> None:
        """Answer the actor's requests for the log and the store."""
        hard_state = HardState(state.get("term", Term(0)), NO_MEMBER, state.get("commit", Index(0)))
        self.turn(raft_wal.LogRecovered(mark=mark, hard_state=hard_state, entries=entries, final=True))
        self.turn(raft_applier.StoreOpened(applied=state.get("applied", mark.index), revision=Revision(1)))

    def persist(self) -> None:
        writes = self.sent(raft_wal.PersistEntries)
        if writes:
            self.turn(raft_wal.EntriesPersisted(ticket=writes[-1].ticket, last=writes[-1].last))

    def apply(self) -> None:
        core = self.actor.core
        if core is not None and core.applying > core.applied:
            self.turn(raft_applier.EntriesApplied(applied=core.applying))

    def store_of(self, member: MemberId) -> StoreId:
        """Return the store id of a member in the configuration; 0 if there is none."""
        core = self.actor.core
        record = core.configuration.members.get(member) if core is not None else None
        return StoreId(0) if record is None else record.store

    def lead(self) -> None:
        """Win an election with the vote of member 2."""
        self.wait()
        core = self.actor.core
        assert core is not None
        while core.role is Role.FOLLOWER:
            self.wait()
        requested_term = Term(core.term + 1)
        self.turn(
            peer.RequestVoteReply(term=core.term, requested_term=requested_term, granted=True, pre_vote=True),
            sender=N2,
            store=self.store_of(N2),
        )
        self.persist()
        self.turn(
            peer.RequestVoteReply(term=requested_term, requested_term=requested_term, granted=True, pre_vote=False),
            sender=N2,
            store=self.store_of(N2),
        )
        self.persist()
        assert core.leading is not None, "it was elected"
        self.acknowledge_all()

    def acknowledge_all(self, *followers: MemberId) -> None:
        """Report that the followers have all entries on disk."""
        core = self.actor.core
        assert core is not None
        for follower in followers or (N2, N3):
            reply = peer.AppendEntriesReply(
                term=core.term, matched=core.log.last.index, rejected=False, conflict=LOG_START
            )
            self.turn(reply, sender=follower, store=self.store_of(follower))

    def follow(self, term: int = 1) -> None:
        """Receive a heartbeat of member 2 as leader."""
        self.turn(peer.Heartbeat(term=Term(term), commit=Index(0), round=0), sender=N2)
        self.persist()

    def lose_leadership_to(self, member: MemberId) -> None:
        """Receive a heartbeat of a later term. Its sender may not be bound in this log, so it introduces itself."""
        introduction = peer.ClusterDescription(members=(), refusal="", store=STORES[N1])
        self.turn(introduction, peer.Heartbeat(term=Term(9), commit=Index(0), round=0), sender=member)

    # --- inspecting ----------------------------------------------------------------------------------

    def forget(self) -> None:
        self.effects = []

    def sent[M: Message](self, kind: type[M], to: str | None = None) -> list[M]:
        return [
            effect.message
            for effect in self.effects
            if isinstance(effect, Send) and isinstance(effect.message, kind) and to in (None, effect.to)
        ]

    def to_peers[M: Message](self, kind: type[M]) -> list[tuple[MemberId, M]]:
        found = []
        for effect in self.effects:
            if isinstance(effect, SendPeer):
                message = codec.decode(effect.body)
                if isinstance(message, kind):
                    found.append((effect.to, message))
        return found

    def halts(self) -> list[Halt]:
        return [effect for effect in self.effects if isinstance(effect, Halt)]


@pytest.fixture
def driver() -> Iterator[RaftDriver]:
    """Member 1 of three, started with an empty log. Its invariants are checked at the end."""
    driver = RaftDriver()
    driver.open()
    yield driver
    driver.actor.check_invariants()


# --- starting --------------------------------------------------------------------------------------


def test_start_reads_the_log_then_opens_the_store() -> None:
    driver = RaftDriver()
    assert driver.sent(raft_wal.RecoverLog, "wal")
    mark = LogMark(Index(3), Term(1), founding_configuration(driver.initial_members).encode(), "")
    first = Entry(Term(1), Index(4), EntryKind.NOOP, b"")
    driver.turn(
        raft_wal.LogRecovered(mark=mark, hard_state=HardState(Term(1), N1, Index(3)), entries=(first,), final=False)
    )
    assert not driver.sent(raft_applier.OpenStore)
    assert driver.sent(raft_wal.RecoverLog, "wal"), "more entries follow"
    second = Entry(Term(2), Index(5), EntryKind.NOOP, b"")
    driver.turn(
        raft_wal.LogRecovered(mark=mark, hard_state=HardState(Term(2), N1, Index(3)), entries=(second,), final=True)
    )
    assert driver.sent(raft_applier.OpenStore, "applier") == [raft_applier.OpenStore(mark=mark, last=Index(5))]
    driver.turn(raft_applier.StoreOpened(applied=Index(4), revision=Revision(7)))

    core = driver.actor.core
    assert driver.actor.core is not None
    assert core is not None
    assert (core.term, core.voted_for, core.commit, core.log.last.index) == (2, N1, 4, 5)
    assert [each.leader for each in driver.sent(gateway_raft.LeadershipChanged, "gateway")] == [NO_MEMBER]


def test_store_that_is_ahead_of_the_log_halts_the_node_fatally() -> None:
    driver = RaftDriver()
    mark = LogMark(Index(3), Term(1), founding_configuration(driver.initial_members).encode(), "")
    driver.open((Entry(Term(1), Index(4), EntryKind.NOOP, b""),), mark, applied=Index(6), term=Term(1))
    (halt,) = driver.halts()
    assert halt.failed
    assert halt.fatal
    assert "applied 6" in halt.reason


def test_start_succeeds_when_the_whole_log_is_applied() -> None:
    """The entry that caused a crash may be anywhere in the log."""
    driver = RaftDriver()
    log = tuple(Entry(Term(1), Index(each), EntryKind.NOOP, b"") for each in range(1, 5))
    driver.open(log, term=Term(1), commit=Index(2), applied=Index(1))
    driver.turn(peer.Heartbeat(term=Term(1), commit=Index(2), round=0), sender=N2)
    driver.turn(raft_applier.EntriesApplied(applied=Index(2)))
    assert driver.starts == 0, "entries 3 and 4 are not applied yet"
    driver.now = Millis(driver.now + REPLAY_LOG_INTERVAL_MS)
    end = LogPosition(Term(1), Index(4))
    append = peer.AppendEntries(term=Term(1), previous=end, entries=(), commit=end.index, commit_only=False)
    driver.turn(append, sender=N2)
    driver.turn(raft_applier.EntriesApplied(applied=Index(3)))
    logs = [effect for effect in driver.effects if isinstance(effect, Log) and effect.event == "log_being_applied"]
    assert [log.fields for log in logs] == [{"applied": 2, "last": 4}]
    driver.turn(raft_applier.EntriesApplied(applied=Index(4)))
    assert driver.starts == 1


def test_start_with_nothing_to_apply_succeeds_immediately(driver: RaftDriver) -> None:
    """This is the case for a new member, and after an orderly stop."""
    assert driver.starts == 1
    driver.lead()
    driver.persist()
    driver.acknowledge_all()
    driver.apply()
    assert driver.starts == 1


def test_requests_before_the_start_are_refused() -> None:
    """Proposals, reads and transfers are refused; peers get no answer."""
    driver = RaftDriver()
    driver.turn(
        gateway_raft.ProposeBatch(batch_number=1, data=b""), gateway_raft.RequestReads(batch_number=2, data=b"")
    )
    driver.turn(gateway_raft.TransferLeadership(batch_number=3, target=N2))
    driver.turn(peer.Heartbeat(term=Term(1), commit=Index(0), round=0), sender=N2)
    assert [(each.batch_number, each.code) for each in driver.sent(gateway_raft.ProposalRefused)] == [
        (1, ErrorCode.NO_LEADER)
    ]
    assert [(each.batch_number, each.code) for each in driver.sent(gateway_raft.ReadsRefused)] == [
        (2, ErrorCode.NO_LEADER)
    ]
    assert [each.code for each in driver.sent(gateway_raft.LeadershipTransferEnded)] == [ErrorCode.NOT_LEADER]
    assert not driver.to_peers(peer.HeartbeatReply)


def test_single_node_leads_without_an_election_timeout() -> None:
    """It elects itself as soon as its first write is durable."""
    driver = RaftDriver(1)
    driver.open()
    before = driver.now
    driver.persist()
    driver.persist()
    assert driver.now == before
    assert driver.actor.core is not None
    assert driver.actor.core.leading is not None
    assert driver.sent(gateway_raft.LeadershipChanged)[-1].leader == N1


# --- the write path --------------------------------------------------------------------------------


def test_batches_of_one_turn_make_one_write_and_one_append_per_follower(driver: RaftDriver) -> None:
    """They are sent before any fsync.

    The follower that the quorum does not need gets its append after `lazy_replication_delay_ms`.
    """
    driver.lead()
    driver.persist()
    driver.acknowledge_all()
    driver.forget()
    driver.turn(*(gateway_raft.ProposeBatch(batch_number=each, data=b"%d" % each) for each in range(5)))

    (write,) = driver.sent(raft_wal.PersistEntries)
    assert [entry.data for entry in write.entries][-5:] == [b"0", b"1", b"2", b"3", b"4"]
    ((first, append),) = driver.to_peers(peer.AppendEntries)
    assert append.entries == write.entries
    driver.wait(Millis(driver.now + driver.config.lazy_replication_delay_ms))
    assert sorted((to, len(each.entries)) for to, each in driver.to_peers(peer.AppendEntries)) == [(N2, 5), (N3, 5)]
    assert first in (N2, N3)


def test_committed_entries_go_to_the_applier_once(driver: RaftDriver) -> None:
    driver.lead()
    driver.persist()
    driver.turn(gateway_raft.ProposeBatch(batch_number=1, data=b"x"))
    driver.acknowledge_all()
    assert b"x" not in [entry.data for apply in driver.sent(raft_applier.ApplyEntries) for entry in apply.entries]
    driver.persist()
    applying = [entry for apply in driver.sent(raft_applier.ApplyEntries) for entry in apply.entries]
    assert [entry.index for entry in applying] == list(range(1, applying[-1].index + 1))
    assert [entry.data for entry in applying].count(b"x") == 1


def test_proposal_without_a_leader_is_refused(driver: RaftDriver) -> None:
    driver.turn(gateway_raft.ProposeBatch(batch_number=8, data=b"x"))
    assert [(each.batch_number, each.code) for each in driver.sent(gateway_raft.ProposalRefused)] == [
        (8, ErrorCode.NO_LEADER)
    ]


def test_follower_forwards_proposal_and_returns_the_leaders_refusal(driver: RaftDriver) -> None:
    driver.follow()
    driver.turn(gateway_raft.ProposeBatch(batch_number=8, data=b"x"))
    ((to, forward),) = driver.to_peers(peer.ForwardProposal)
    assert (to, forward.data) == (N2, b"x")
    reply = peer.ForwardProposalReply(term=Term(1), context=forward.context, code=ErrorCode.TOO_MANY_REQUESTS)
    driver.turn(reply, sender=N2)
    assert [(each.batch_number, each.code) for each in driver.sent(gateway_raft.ProposalRefused)] == [
        (8, ErrorCode.TOO_MANY_REQUESTS)
    ]


def test_append_reply_is_sent_by_the_wal_after_the_write(driver: RaftDriver) -> None:
    driver.follow()
    driver.forget()
    for index in (1, 2):
        entry = Entry(Term(1), Index(index), EntryKind.COMMANDS, b"x")
        previous = LogPosition(Term(1 if index > 1 else 0), Index(index - 1))
        append = peer.AppendEntries(
            term=Term(1), previous=previous, entries=(entry,), commit=Index(0), commit_only=False
        )
        driver.take(driver.actor.handle(append, Source("raft", N2, STORES[N2]), driver.now))
    driver.turn()

    (write,) = driver.sent(raft_wal.PersistEntries)
    (outbound,) = write.outbound
    reply = codec.decode(outbound.body)
    assert isinstance(reply, peer.AppendEntriesReply)
    assert (outbound.to, reply.matched, reply.rejected) == (N2, 2, False)
    assert not driver.to_peers(peer.AppendEntriesReply)


def test_append_with_a_gap_is_dropped_and_counted_as_a_fault(driver: RaftDriver) -> None:
    entry = Entry(Term(1), Index(5), EntryKind.COMMANDS, b"x")
    driver.turn(
        peer.AppendEntries(term=Term(1), previous=LOG_START, entries=(entry,), commit=Index(0), commit_only=False),
        sender=N2,
    )
    assert driver.actor.metrics.counters["actd_peer_faults_total"] == 1
    assert not driver.halts()


# --- reads -----------------------------------------------------------------------------------------


def test_confirmed_read_is_sent_after_the_entries_it_needs(driver: RaftDriver) -> None:
    driver.lead()
    driver.persist()
    driver.turn(gateway_raft.ProposeBatch(batch_number=1, data=b"x"))
    driver.acknowledge_all()
    driver.forget()
    driver.turn(gateway_raft.RequestReads(batch_number=2, data=b"r"))
    ((_, heartbeat),) = driver.to_peers(peer.Heartbeat)
    core = driver.actor.core
    assert core is not None
    driver.turn(peer.HeartbeatReply(term=core.term, round=heartbeat.round), sender=N3)
    assert not driver.sent(raft_applier.ServeReads), "the entry is committed but not durable here"
    driver.persist()
    to_applier = [e.message.kind for e in driver.effects if isinstance(e, Send) and e.to == "applier"]
    assert to_applier == ["ApplyEntries", "ServeReads"]


def test_unconfirmed_reads_are_refused_when_leadership_is_lost(driver: RaftDriver) -> None:
    driver.lead()
    driver.persist()
    driver.acknowledge_all()
    driver.turn(gateway_raft.RequestReads(batch_number=2, data=b"r"))
    driver.forget()
    driver.lose_leadership_to(N3)
    kinds = [effect.message.kind for effect in driver.effects if isinstance(effect, Send) and effect.to == "gateway"]
    assert kinds == ["ReadsRefused", "LeadershipChanged"]
    assert driver.actor.metrics.counters["etcd_server_read_indexes_failed_total"] == 1


# --- leadership and transfers ----------------------------------------------------------------------


def test_gateway_receives_every_change_of_leadership_once(driver: RaftDriver) -> None:
    driver.follow(1)
    driver.follow(1)
    driver.turn(peer.Heartbeat(term=Term(2), commit=Index(0), round=0), sender=N3)
    changes = driver.sent(gateway_raft.LeadershipChanged)
    assert [(each.term, each.leader) for each in changes] == [(0, NO_MEMBER), (1, N2), (2, N3)]
    assert [view.name for view in changes[0].members] == ["n1", "n2", "n3"]
    assert driver.actor.metrics.counters["etcd_server_leader_changes_seen_total"] == 2


def test_new_gateway_receives_the_leader_and_old_reads_are_dropped(driver: RaftDriver) -> None:
    driver.follow()
    driver.turn(gateway_raft.RequestReads(batch_number=2, data=b"r"))
    ((_, request),) = driver.to_peers(peer.RequestReadIndex)
    driver.forget()
    driver.turn(lifecycle.ActorStarted(actor="gateway", incarnation=Incarnation(9)))
    assert [each.leader for each in driver.sent(gateway_raft.LeadershipChanged)] == [N2]
    driver.turn(peer.ReadIndexReply(term=Term(1), context=request.context, index=Index(0), code=0), sender=N2)
    assert not driver.sent(raft_applier.ServeReads)


def test_leadership_transfer_ends_with_an_answer(driver: RaftDriver) -> None:
    """The code is OK when the target leads, otherwise the reason."""
    driver.turn(gateway_raft.TransferLeadership(batch_number=1, target=N2))
    driver.lead()
    driver.persist()
    driver.acknowledge_all()
    driver.turn(gateway_raft.TransferLeadership(batch_number=2, target=MemberId(0)))
    driver.turn(gateway_raft.TransferLeadership(batch_number=3, target=N2))
    driver.acknowledge_all()
    assert {to for to, _ in driver.to_peers(peer.TimeoutNow)} == {N2}
    driver.lose_leadership_to(N2)
    assert [(each.batch_number, each.code) for each in driver.sent(gateway_raft.LeadershipTransferEnded)] == [
        (1, ErrorCode.NOT_LEADER),
        (2, ErrorCode.BAD_LEADER_TRANSFEREE),
        (3, ErrorCode.OK),
    ]


@pytest.mark.parametrize("stalled", ["gateway", "applier"])
def test_leader_transfers_leadership_when_a_sibling_stalls(driver: RaftDriver, stalled: str) -> None:
    """The node does not campaign until the sibling makes progress again."""
    driver.lead()
    driver.persist()
    driver.acknowledge_all()
    driver.turn(lifecycle.ActorStalled(actor=stalled, stalled=True))
    core = driver.actor.core
    assert core is not None
    assert core.transfer.target in (N2, N3)
    assert core.elections.avoids_leadership
    driver.turn(lifecycle.ActorStalled(actor=stalled, stalled=False))
    assert not core.elections.avoids_leadership


def test_leader_stays_leader_while_its_applier_works_on_a_long_entry(driver: RaftDriver) -> None:
    """Any other leader would have to apply the same entry."""
    driver.lead()
    driver.persist()
    driver.acknowledge_all()
    core = driver.actor.core
    assert core is not None
    assert core.applying > core.applied
    until = Millis(driver.now + 5 * driver.config.election_timeout_ms)
    while driver.now < until:
        driver.wait()
        for follower in (N2, N3):
            reply = peer.HeartbeatReply(term=core.term, round=0)
            driver.turn(reply, sender=follower, store=StoreId(0))
        driver.persist()
    assert core.leading is not None
    assert core.transfer.target == NO_MEMBER


def test_stopping_leader_transfers_leadership_first(driver: RaftDriver) -> None:
    driver.lead()
    driver.persist()
    driver.acknowledge_all()
    driver.turn(lifecycle.StopActor())
    driver.acknowledge_all()
    assert not driver.halts()
    driver.lose_leadership_to(N3)
    assert [halt.failed for halt in driver.halts()] == [False]


def test_stopping_leader_takes_no_part_any_more_while_its_backup_finishes(driver: RaftDriver) -> None:
    driver.lead()
    core = driver.actor.core
    assert core is not None
    driver.persist()
    driver.acknowledge_all()
    driver.turn(PointApplied(point=(core.log.last.index, core.term, 1, 0, 0)), lifecycle.StopActor())
    driver.acknowledge_all()
    driver.lose_leadership_to(N3)
    term = core.term
    driver.lose_leadership_to(N2)
    assert (driver.halts(), driver.actor.deadline, core.term) == ([], None, term)
    driver.turn(lifecycle.HelperEnded(helper="backup", failure=""))
    assert [halt.failed for halt in driver.halts()] == [False]


@pytest.mark.sources
def test_lag_of_the_backup_is_the_age_of_the_oldest_commit_that_it_lacks(driver: RaftDriver) -> None:
    driver.lead()
    driver.turn(PointApplied(point=(1, driver.actor.core.term, 1, 0, 0)))
    lags = []
    for second in range(10):
        driver.turn(BackupReported(restorable=100 + second - 3, progress={}))
        driver.actor.backup.measure(SimpleNamespace(commit=100 + second, now=1000 * second))
        lags.append(driver.actor.metrics.status.backup.lag_s)
    assert lags[2:] == [2] * 8


def test_stop_of_a_follower_is_immediate(driver: RaftDriver) -> None:
    driver.follow()
    driver.turn(lifecycle.StopActor())
    assert [halt.reason for halt in driver.halts()] == ["stopped"]
    assert driver.actor.deadline is None


# --- identity --------------------------------------------------------------------------------------


def test_leader_commits_the_store_ids_of_all_members(driver: RaftDriver) -> None:
    driver.lead()
    for _ in range(8):
        driver.persist()
        driver.acknowledge_all()
        core = driver.actor.core
        assert core is not None
        for follower in (N2, N3):
            driver.turn(peer.HeartbeatReply(term=core.term, round=0), sender=follower)
    core = driver.actor.core
    assert core is not None
    assert {member: record.store for member, record in core.configuration.members.items()} == STORES


def test_member_with_another_store_id_is_refused(driver: RaftDriver) -> None:
    test_leader_commits_the_store_ids_of_all_members(driver)
    driver.forget()
    core = driver.actor.core
    assert core is not None
    for _ in range(3):
        driver.turn(peer.Heartbeat(term=Term(50), commit=Index(0), round=0), sender=N2, store=StoreId(999))
    assert core.term < 50
    ((to, refused),) = driver.to_peers(peer.PeerRefused)
    assert to == N2
    assert "wiped or replaced" in refused.reason
    assert driver.actor.metrics.counters["actd_peer_refused_total"] == 3


# --- cuts and snapshots ----------------------------------------------------------------------------


def lead_and_apply(driver: RaftDriver, count: int, *followers: MemberId) -> None:
    """Lead, and commit and apply `count` entries with these followers. The others do not answer."""
    driver.lead()
    driver.persist()
    driver.apply()
    driver.now = Millis(driver.now + driver.config.election_timeout_ms + 100)
    driver.acknowledge_all(*followers)
    for number in range(count):
        driver.turn(gateway_raft.ProposeBatch(batch_number=number, data=b"x"))
        driver.persist()
        driver.acknowledge_all(*followers)
        driver.apply()


def test_log_is_cut_after_a_flush() -> None:
    """After `snapshot_count` entries the store is flushed, and the log is cut up to the durable index."""
    driver = RaftDriver(config=RaftConfig(snapshot_count=10, snapshot_catchup_entries=3))
    driver.open()
    lead_and_apply(driver, 12, N2, N3)
    assert len(driver.sent(raft_applier.FlushStore, "applier")) == 1
    driver.turn(raft_applier.StoreFlushed(durable=Index(12)))
    (cut,) = driver.sent(raft_wal.CutLog, "wal")
    assert cut.mark.index == 9
    assert cut.mark.stage == ""
    core = driver.actor.core
    assert core is not None
    assert core.log.first_index == 10


def snapshot_driver() -> RaftDriver:
    """A leader whose follower 3 needs a snapshot."""
    driver = RaftDriver(config=RaftConfig(snapshot_count=5, snapshot_catchup_entries=0))
    driver.open()
    lead_and_apply(driver, 12, N2)
    driver.turn(raft_applier.StoreFlushed(durable=Index(12)))
    core = driver.actor.core
    assert core is not None
    assert core.leading is not None
    driver.forget()
    for _ in range(6):
        driver.wait()
        rejection = peer.AppendEntriesReply(
            term=core.term, matched=Index(core.leading.progress[N3].next_index - 1), rejected=True, conflict=LOG_START
        )
        driver.turn(rejection, sender=N3, store=StoreId(0))
        driver.turn(peer.HeartbeatReply(term=core.term, round=0), sender=N2, store=StoreId(0))
    return driver


def test_follower_behind_the_log_receives_a_snapshot() -> None:
    """The applier builds it, a helper sends it, and it is deleted at the end."""
    driver = snapshot_driver()
    core = driver.actor.core
    assert core is not None
    (build,) = driver.sent(raft_applier.BuildSnapshot, "applier")
    driver.turn(raft_applier.SnapshotBuilt(name=build.name, index=core.applied, term=core.term))
    (spawn,) = [effect for effect in driver.effects if isinstance(effect, SpawnHelper)]
    assert spawn.helper == "snapshot_sender"
    assert (spawn.arguments["to"], spawn.arguments["index"]) == (N3, core.applied)
    driver.turn(raft_applier.SnapshotSendEnded(to=N3, name=build.name, delivered=False))
    assert [each.name for each in driver.sent(raft_applier.DropSnapshot, "applier")] == [build.name]
    driver.forget()
    for _ in range(30):
        driver.wait()
        for follower in (N2, N3):
            driver.turn(peer.HeartbeatReply(term=core.term, round=0), sender=follower, store=StoreId(0))
    assert not driver.sent(raft_applier.BuildSnapshot), "one helper at a time"
    driver.turn(lifecycle.HelperEnded(helper="snapshot_sender", failure=""))
    assert len(driver.sent(raft_applier.BuildSnapshot)) == 1, "tried again"


def test_follower_that_has_installed_a_snapshot_gets_the_next_without_a_delay() -> None:
    """It was cut off again before it had the entries after the first."""
    driver = snapshot_driver()
    core = driver.actor.core
    assert core is not None
    (build,) = driver.sent(raft_applier.BuildSnapshot)
    driver.turn(raft_applier.SnapshotBuilt(name=build.name, index=core.applied, term=core.term))
    driver.turn(raft_applier.SnapshotSendEnded(to=N3, name=build.name, delivered=True))
    driver.turn(lifecycle.HelperEnded(helper="snapshot_sender", failure=""))
    progress = core.leading.progress[N3]
    driver.forget()
    for state in (ProgressState.SNAPSHOT, ProgressState.PROBE, ProgressState.SNAPSHOT):
        assert not driver.sent(raft_applier.BuildSnapshot), "it has time to install the first"
        progress.state = state
        driver.wait()
    assert driver.sent(raft_applier.BuildSnapshot)


def test_failed_snapshot_is_retried_later() -> None:
    """Index 0 means that the applier has failed."""
    driver = snapshot_driver()
    (build,) = driver.sent(raft_applier.BuildSnapshot)
    driver.turn(raft_applier.SnapshotBuilt(name=build.name, index=None, term=Term(0)))
    assert not [effect for effect in driver.effects if isinstance(effect, SpawnHelper)]
    assert driver.sent(raft_applier.DropSnapshot)
    assert driver.actor.deadline is not None


def test_leader_that_can_make_no_checkpoint_lets_another_member_lead() -> None:
    driver = snapshot_driver()
    core = driver.actor.core
    assert core is not None
    for _ in range(FAILED_BUILDS_MAX):
        assert core.transfer.target == NO_MEMBER
        while not (builds := driver.sent(raft_applier.BuildSnapshot)):
            assert core.leading is not None
            driver.wait()
            for follower in (N2, N3):
                driver.turn(peer.HeartbeatReply(term=core.term, round=0), sender=follower, store=StoreId(0))
        driver.forget()
        driver.turn(raft_applier.SnapshotBuilt(name=builds[-1].name, index=None, term=Term(0)))
    assert core.transfer.target == N2


def offer(index: int, *, transfer: int = 1, configuration: bytes | None = None) -> peer.OfferSnapshot:
    initial_members = RaftDriver().initial_members
    return peer.OfferSnapshot(
        transfer=transfer,
        name=f"s{transfer}",
        index=Index(index),
        term=Term(1),
        configuration=founding_configuration(initial_members).encode() if configuration is None else configuration,
        files=(("image", 3, 4),),
    )


def staged(index: int) -> raft_applier.SnapshotStaged:
    """Return the message that a snapshot is complete on this node's disk."""
    return raft_applier.SnapshotStaged(
        stage="s1", index=Index(index), term=Term(1), configuration=offer(index).configuration, sender=N2
    )


def test_snapshot_install_writes_the_mark_then_replaces_the_store(driver: RaftDriver) -> None:
    """Then the leader is notified. Until the store is replaced, no entry is applied and no read is served."""
    driver.follow()
    driver.turn(offer(50), sender=N2)
    (spawn,) = [effect for effect in driver.effects if isinstance(effect, SpawnHelper)]
    assert (spawn.helper, spawn.arguments["sender"], spawn.arguments["index"]) == ("snapshot_receiver", N2, 50)
    driver.turn(staged(50))
    (cut,) = driver.sent(raft_wal.CutLog, "wal")
    assert (cut.mark.index, cut.mark.stage) == (50, "s1")
    assert not driver.sent(raft_applier.InstallSnapshot)
    entry = Entry(Term(1), Index(51), EntryKind.COMMANDS, b"x")
    driver.turn(
        peer.AppendEntries(
            term=Term(1),
            previous=LogPosition(Term(1), Index(50)),
            entries=(entry,),
            commit=Index(51),
            commit_only=False,
        ),
        sender=N2,
    )
    driver.turn(gateway_raft.RequestReads(batch_number=9, data=b"r"))
    ((_, request),) = driver.to_peers(peer.RequestReadIndex)
    driver.turn(peer.ReadIndexReply(term=Term(1), context=request.context, index=Index(40), code=0), sender=N2)
    driver.turn(raft_wal.LogCut(ticket=cut.ticket))
    assert [each.stage for each in driver.sent(raft_applier.InstallSnapshot, "applier")] == ["s1"]
    driver.persist()
    assert not driver.sent(raft_applier.ApplyEntries), "the store is being replaced"
    assert not driver.sent(raft_applier.ServeReads), "a read would use the old store"
    driver.forget()
    driver.turn(raft_applier.SnapshotInstalled(index=Index(50), revision=Revision(9)))
    to_applier = [
        effect.message.kind for effect in driver.effects if isinstance(effect, Send) and effect.to == "applier"
    ]
    assert to_applier == ["ApplyEntries", "ServeReads"]
    assert [(to, reply.matched) for to, reply in driver.to_peers(peer.AppendEntriesReply)] == [(N2, 51)]


def test_offer_of_a_snapshot_that_is_not_needed_is_refused(driver: RaftDriver) -> None:
    driver.follow()
    driver.turn(offer(0), sender=N2)
    refusals = [
        effect for effect in driver.effects if isinstance(effect, SendPeer) and effect.actor == "snapshot_sender"
    ]
    assert [codec.decode(refusal.body).state for refusal in refusals] == ["refused"]  # type: ignore[attr-defined]
    assert not [effect for effect in driver.effects if isinstance(effect, SpawnHelper)]


@pytest.mark.parametrize(("second_begins", "commit", "is_refused"), [(3, 2, False), (2, 2, True), (2, 1, False)])
def test_snapshot_that_lacks_a_committed_entry_is_refused(
    driver: RaftDriver, second_begins: int, commit: int, is_refused: bool
) -> None:
    entries = tuple(Entry(Term(1), Index(index), EntryKind.NOOP, b"") for index in (1, 2))
    append = peer.AppendEntries(term=Term(1), previous=LOG_START, entries=entries, commit=commit, commit_only=False)
    driver.turn(append, sender=N2)
    driver.turn(peer.Heartbeat(term=Term(2), commit=Index(0), round=0), sender=N2)
    driver.persist()
    terms = with_term(with_term(b"", entries[0].position), LogPosition(Term(2), Index(second_begins)))
    driver.turn(peer.ChainedOffer(**dict(offer(50)) | {"term": Term(2)}, terms=terms), sender=N2)
    assert (N2 in driver.actor.divergence.reasons) == is_refused
    assert any(isinstance(effect, SpawnHelper) for effect in driver.effects) != is_refused


def test_snapshot_without_terms_is_refused_if_it_ends_in_a_term_before_a_committed_entry(driver: RaftDriver) -> None:
    entries = (Entry(Term(2), Index(1), EntryKind.NOOP, b""),)
    append = peer.AppendEntries(term=Term(2), previous=LOG_START, entries=entries, commit=1, commit_only=False)
    driver.turn(append, peer.Heartbeat(term=Term(3), commit=Index(0), round=0), sender=N2)
    driver.turn(offer(50).model_copy(update={"term": Term(1)}), sender=N2)
    assert N2 in driver.actor.divergence.reasons


@pytest.mark.parametrize("has_store", [True, False])
def test_snapshot_waits_until_the_store_has_the_committed_entries(has_store: bool) -> None:
    """It replaces the log, and only the store is kept and compared with it."""
    driver = RaftDriver(config=RaftConfig(max_unapplied_entries=1))
    driver.open()
    entries = tuple(Entry(Term(1), Index(index), EntryKind.NOOP, b"") for index in (1, 2))
    if not has_store:
        damage = StoreDamage(Damage.STORE, "cannot be opened", is_usable=False, may_repair=True)
        driver.turn(raft_applier.StoreDamageFound(damage=damage))
    driver.turn(peer.AppendEntries(term=1, previous=LOG_START, entries=entries, commit=2, commit_only=False), sender=N2)
    driver.persist()
    driver.turn(offer(50), sender=N2)
    assert any(isinstance(effect, SpawnHelper) for effect in driver.effects) != has_store
    if has_store:
        driver.apply()
        driver.turn(offer(50), sender=N2)
    assert any(isinstance(effect, SpawnHelper) for effect in driver.effects)


def test_offer_of_a_later_term_is_no_fault_and_waits_for_that_term(driver: RaftDriver) -> None:
    """A member that has just started can get it before a heartbeat."""
    driver.follow()
    driver.turn(offer(50).model_copy(update={"term": Term(2)}), sender=N2)
    assert not driver.actor.metrics.counters.get("actd_peer_faults_total")
    assert not [effect for effect in driver.effects if isinstance(effect, SpawnHelper)]


def test_receiver_gets_the_names_of_the_files_with_the_offer(driver: RaftDriver) -> None:
    """The arguments of a helper are too small for those of a large store."""
    driver.follow()
    driver.turn(offer(50), sender=N2)
    (spawn,) = [effect for effect in driver.effects if isinstance(effect, SpawnHelper)]
    assert "files" not in spawn.arguments
    driver.turn(lifecycle.ActorStarted(actor="snapshot_receiver", incarnation=Incarnation(9)))
    assert driver.sent(peer.OfferSnapshot, "snapshot_receiver") == [offer(50)]


def test_only_one_snapshot_receiver_runs(driver: RaftDriver) -> None:
    """It gets repeated offers. Another offer of the leader stops it, and the next offer starts a new one."""
    driver.follow()
    driver.turn(offer(50), sender=N2)
    driver.turn(offer(50), sender=N2)
    assert len(driver.sent(peer.OfferSnapshot, "snapshot_receiver")) == 1
    driver.turn(offer(60, transfer=2), sender=N3)
    assert not driver.sent(lifecycle.StopActor)
    driver.turn(offer(60, transfer=2), sender=N2)
    assert len(driver.sent(lifecycle.StopActor, "snapshot_receiver")) == 1
    driver.turn(lifecycle.HelperEnded(helper="snapshot_receiver", failure=""))
    driver.turn(offer(60, transfer=2), sender=N2)
    assert len([effect for effect in driver.effects if isinstance(effect, SpawnHelper)]) == 2


def test_member_without_a_store_shows_why_it_gets_none_and_when_it_refuses_entries(driver: RaftDriver) -> None:
    driver.follow()
    core = driver.actor.core
    assert core is not None
    core.config = core.config.model_copy(update={"max_unapplied_bytes": 1})
    damage = StoreDamage(Damage.STORE, "cannot be opened", is_usable=False, may_repair=True)
    driver.turn(raft_applier.StoreDamageFound(damage=damage), raft_applier.SnapshotReceiveFailed(reason="no room"))
    for acknowledges in (True, False):
        driver.actor.measure()
        shown = driver.actor.metrics.status.damage
        assert (shown.copy_failure, shown.acknowledges) == ("no room", acknowledges)
        last = core.log.last
        entry = Entry(core.term, Index(last.index + 1), EntryKind.NOOP, b"")
        sent = peer.AppendEntries(
            term=core.term, previous=last, entries=(entry,), commit=entry.index, commit_only=False
        )
        driver.turn(sent, sender=N2)
        assert (core.log.last != last) == acknowledges


@pytest.mark.parametrize("accident", ["", "limit", "full disk", "no room"])
def test_usable_store_is_not_paused_on_a_full_disk_or_right_after_a_failure(driver: RaftDriver, accident: str) -> None:
    driver.follow()
    core = driver.actor.core
    assert core is not None
    if accident in ("limit", "full disk"):
        core.config = core.config.model_copy(update={"max_unapplied_bytes": 1})
    damage = StoreDamage(Damage.STORE, "a block", is_usable=True, may_repair=True)
    driver.turn(raft_applier.StoreDamageFound(damage=damage))
    driver.turn(offer(core.commit), sender=N2)
    assert core.lacks_store
    entry = Entry(core.term, Index(core.log.last.index + 1), EntryKind.NOOP, b"")
    append = {"previous": core.log.last, "entries": (entry,), "commit": entry.index, "commit_only": False}
    driver.turn(peer.AppendEntries(term=core.term, **append), sender=N2)
    if accident == "full disk":
        driver.turn(raft_wal.LogMeasured(size_bytes=1000, spare_bytes=1000))
    if accident == "no room":
        ended = lifecycle.HelperEnded(helper="snapshot_receiver", failure="")
        driver.turn(raft_applier.SnapshotReceiveFailed(reason=accident), ended)
    driver.take(driver.actor.wake(driver.now))
    driver.turn(offer(core.commit), sender=N2)
    assert core.lacks_store == core.wants_store == (accident in ("", "limit"))
    assert bool(driver.sent(lifecycle.StopActor, "snapshot_receiver")) == (accident == "full disk")


def test_offer_with_an_unreadable_configuration_is_a_fault(driver: RaftDriver) -> None:
    driver.follow()
    driver.turn(offer(50, configuration=b"\xff"), sender=N2)
    assert driver.actor.metrics.counters["actd_peer_faults_total"] == 1
    assert not [effect for effect in driver.effects if isinstance(effect, SpawnHelper)]


def test_gauges_show_leadership_and_commit(driver: RaftDriver) -> None:
    """The gauges have etcd's names."""
    gauges = driver.actor.metrics.gauges
    driver.actor.measure()
    assert (gauges["etcd_server_has_leader"], gauges["etcd_server_is_leader"]) == (0, 0)
    driver.lead()
    driver.persist()
    driver.acknowledge_all()
    driver.actor.measure()
    assert (gauges["etcd_server_has_leader"], gauges["etcd_server_is_leader"]) == (1, 1)
    assert gauges["etcd_server_is_learner"] == 0
    assert gauges["etcd_server_proposals_committed_total"] >= 1
    assert "etcd_server_proposals_pending" in gauges


# --- pauses of the process -------------------------------------------------------------------------


def test_paused_follower_waits_for_its_leader_before_it_campaigns(driver: RaftDriver) -> None:
    """After a pause of the process, the leader gets half an election timeout before the follower campaigns."""
    driver.follow()
    driver.forget()
    driver.wait(Millis(driver.now + 60_000))
    assert not driver.to_peers(peer.RequestVote)
    driver.wait(Millis(driver.now + driver.config.election_timeout_ms // 2))
    assert driver.to_peers(peer.RequestVote)


def test_paused_leader_waits_for_its_quorum_before_it_steps_down(driver: RaftDriver) -> None:
    """The followers could not answer during the pause: they get another election timeout."""
    driver.lead()
    core = driver.actor.core
    assert core is not None
    driver.wait(Millis(driver.now + 5000))
    assert core.leading is not None
    until = driver.now + driver.config.election_timeout_ms
    while driver.now < until:
        driver.wait()
    assert core.leading is None


@pytest.mark.parametrize("is_running", [False, True])
def test_unknown_message_of_another_actor_is_an_error(is_running: bool) -> None:
    driver = RaftDriver()
    if is_running:
        driver.open()
    with pytest.raises(InvariantViolation, match="no handler for FlushStore"):
        driver.turn(raft_applier.FlushStore())


def test_unknown_message_of_another_member_is_dropped_and_counted() -> None:
    driver = RaftDriver()
    driver.open()
    driver.turn(lifecycle.StopActor(), sender=N2)
    assert driver.actor.metrics.counters["actd_peer_faults_total"] == 1
    assert driver.actor.deadline is not None, "it has not halted"


@pytest.mark.parametrize(("bytes_max", "skipped", "is_cut"), [(1 << 20, 1, False), (1000, 0, True), (1 << 20, 2, True)])
def test_entries_without_a_point_between_them_are_one_file_of_the_backup_or_a_gap(
    driver: RaftDriver, monkeypatch: pytest.MonkeyPatch, bytes_max: int, skipped: Index, *, is_cut: bool
) -> None:
    monkeypatch.setattr("actors.raft.backup.POINT_DISTANCE_BYTES_MAX", bytes_max)
    driver.actor.backup.skipped = skipped
    driver.lead()
    core = driver.actor.core
    assert core is not None
    driver.turn(gateway_raft.ProposeBatch(batch_number=1, data=bytes(2000), after=None))
    driver.turn(PointApplied(point=(core.log.last.index, core.term, 2, 0, 0)), ReadLog(after=(1, core.term, 1, 0, 0)))
    (read,) = driver.sent(LogRead)
    assert (read.is_cut, bool(read.entries)) == (is_cut, not is_cut)


@pytest.mark.parametrize(
    ("term", "unix_ms", "doubts", "is_foreign"),
    [(1, 1000, 0, False), (1, 1001, 0, True), (1, 1001, 2, False), (2, 1000, 2, True)],
)
def test_a_backup_that_ends_before_the_log_but_in_a_later_term_or_time_is_of_another_history(
    term: int, unix_ms: int, doubts: int, *, is_foreign: bool
) -> None:
    log = RaftLog(LogPosition(Term(1), Index(9)), (Entry(Term(1), Index(10), 0, with_time(b"", 1000)),))
    assert _is_later((5, term, 2, unix_ms, 0), log, (10, 1, 3, 1000, doubts)) is is_foreign


@pytest.mark.parametrize(("term", "is_foreign"), [(3, False), (4, True), (0, False)])
def test_a_backup_that_ends_before_the_log_is_compared_with_the_terms_of_the_store(term: int, is_foreign: bool) -> None:
    feed, core = BackupFeed(actor := Mock()), Mock(log=RaftLog(LogPosition(Term(9), Index(50))), commit=50)
    core.wall_clock.return_value = None
    terms = with_term(with_term(b"", LogPosition(Term(3), Index(2))), LogPosition(Term(9), Index(20)))
    for each in (terms, b""):
        feed._on_point(PointApplied(point=(50, 9, 2, 0, 0), terms=each), core, Millis(0))
    with patch("raft.membership.committed_configuration", return_value=Configuration(())):
        feed._on_read(ReadLog(after=(10 * bool(term), term, 2, 0, 0)), core, Millis(0))
    assert actor.emit.call_args.args[0].message.is_foreign is is_foreign


@pytest.mark.parametrize("index", [10, 11])
@pytest.mark.parametrize("unix_ms", [1000, 1001])
def test_a_backup_that_ends_at_another_time_is_of_another_history_also_at_a_new_term(index: int, unix_ms: int) -> None:
    entries = Entry(Term(1), Index(10), 0, with_time(b"", 1000)), Entry(Term(2), Index(11), EntryKind.NOOP, b"")
    log = RaftLog(LogPosition(Term(1), Index(9)), entries)
    assert _contradicts(log, (index, index - 9, 2, unix_ms, 0)) is (unix_ms != 1000)


@pytest.mark.parametrize("other", ["none", "awaited", "uncommitted", "waiting"])
def test_new_gateway_hears_that_its_member_is_alone_only_if_no_other_can_come(other: str) -> None:
    driver = RaftDriver(1)
    driver.open()
    core = driver.actor.core
    assert core is not None
    while not core.changes.is_idle():
        driver.wait()
        driver.persist()
    add = MemberChange(ChangeKind.ADD, N2, ("http://n2:2380",))
    changes = {"uncommitted": [add], "waiting": [MemberChange(ChangeKind.HOLD_VERSION, N1), add]}.get(other, [])
    driver.turn(*(gateway_raft.ChangeMembers(batch_number=at, change=each) for at, each in enumerate(changes, 1)))
    if other == "awaited":
        core.configuration.returning[N2] = core.configuration.members[N1]._replace(peer_urls=add.peer_urls)
    driver.turn(lifecycle.ActorStarted(actor="gateway", incarnation=Incarnation(9)))
    told = driver.sent(gateway_raft.LeadershipChanged)[-1]
    assert told.alone_from == (core.log.last.index if other == "none" else None)


@pytest.mark.parametrize("is_noted", [True, False])
def test_handover_waits_a_while_for_the_backup_to_name_its_target(driver: RaftDriver, *, is_noted: bool) -> None:
    driver.lead()
    driver.persist()
    driver.acknowledge_all()
    feed, core = driver.actor.backup, driver.actor.core
    assert core is not None
    feed._report = feed._report.model_copy(update={"noted_voters": (N1,)})
    driver.turn(gateway_raft.TransferLeadership(batch_number=1, target=N2))
    assert not core.transfer.target
    feed._report = feed._report.model_copy(update={"noted_voters": (N1, N2) if is_noted else (N1,)})
    driver.actor._resume_transfer(core, Millis(driver.now + (1 if is_noted else NOTING_MS)))
    assert core.transfer.target == N2

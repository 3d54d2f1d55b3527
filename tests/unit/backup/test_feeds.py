"""A store that gets the feeds of a backup equals its source, and a backup of that store restores each revision."""

import math
import random

import pytest
from test_archive import World

from actors.feeder.position import Position, SourceProblem, feed_after
from actors.feeder.standby import BackupFeeds, Delay, ends_of
from backup.catalog import ArchiveError
from protocol.commands import CommandKind, Origin, ReadKind, encode_batch
from protocol.documents.history import RevisionAt, Time
from protocol.documents.rpc import decode, encode
from protocol.entries import EntryKind, GrantedLease, RemainingTtl
from protocol.errors import ErrorCode
from protocol.feed import Feed, SourceState
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import ClusterId, Incarnation, LeaseId
from raft.configuration import Configuration
from storage.etcd.requests import as_node
from storage.mvcc.reads import begin_read
from storage.mvcc.stamps import stamp_of
from storage.mvcc.status import StatusFields
from testing.chaos.random_requests.kv_requests import RequestMaker
from testing.simulator.storage.store_driver import MEMBER


class Standby(World):
    """It begins as its source has."""

    def __init__(self, source: World) -> None:
        super().__init__()
        self.feeds, (cluster, began_ms) = BackupFeeds(source.archive), source.generation
        ends = ends_of([source.history()])
        position = Position(
            source="backup", cluster=cluster, generation=began_ms, index=source.store.applied, ends=ends
        )
        self.feed(Feed(number=0, position=position.pack(), action="begin"))

    @property
    def state(self) -> SourceState:
        return self.store.source.state(self.store.revision, self.store.compacted)

    def feed(self, feed: Feed) -> object:
        self.batch_number += 1
        batch = encode_batch(Origin(MEMBER, Incarnation(1), self.batch_number), as_node(CommandKind.FEED, feed.pack()))
        return self.apply(EntryKind.COMMANDS, batch).results[0][0]

    def follow(self, until_ms: float = math.inf, *, is_exact: bool = False) -> None:
        self.feeds.look(Position.of(self.state))
        while feed := self.feeds.make(self.state, until_ms, is_exact=is_exact):
            assert [self.feed(feed), self.feed(feed)] == [ErrorCode.OK, ErrorCode.FEED_OUTDATED]


def contents(world: World) -> tuple[object, ...]:
    store = world.store
    pairs = list(world.range(b"\0", b"\0", serializable=True).response.kvs)
    return pairs, store.revision, store.compacted, list(store.leases.all_records()), store.auth.roles


def change(world: World, rng: random.Random, requests: RequestMaker) -> None:
    lease, kind = rng.randint(1, 3), rng.randrange(12)
    if kind == 0:
        world.do(rpc.LeaseGrantRequest(ID=lease, TTL=9), rpc.PutRequest(key=b"%d" % lease, lease=lease))
    elif kind == 1:
        world.upkeep([GrantedLease(each, record.granted) for each, record in world.store.leases.all_records()])
    elif kind == 2:
        world.alarm(rng.choice([rpc.AlarmRequest.ACTIVATE, *[rpc.AlarmRequest.DEACTIVATE] * 3]), rpc.NOSPACE, MEMBER)
    elif kind == 3:
        world.do(rpc.AuthRoleAddRequest(name=str(lease)), rpc.CompactionRequest(revision=world.store.revision - 2))
    else:
        world.do(requests.put(), requests.txn(), requests.delete())


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_standby_equals_its_source_through_crashes_and_stray_writes(seed: int) -> None:
    rng, requests, standby = random.Random(seed), RequestMaker(seed), Standby(source := World())
    source.put(b"first")
    for _ in range(20):
        for _ in range(rng.randint(1, 6)):
            change(source, rng, requests)
        repeated = encode_batch(Origin(MEMBER, Incarnation(1), source.batch_number), [CommandKind.PUT, b"\x0a\x01x"])
        source.apply(EntryKind.COMMANDS, repeated)
        source.log()
        standby.follow()
        assert standby.put(b"stray").code == ErrorCode.FOLLOWING
        standby.upkeep([GrantedLease(each, record.granted) for each, record in standby.store.leases.all_records()])
        standby.restart(crash=rng.random() < 0.5)
        assert contents(standby) == contents(source)
    standby.feed(feed_after(standby.state, {}, action="end", skip_to=10_000))
    assert standby.put(b"own").response.header.revision == 10_001


@pytest.mark.parametrize("ahead_s", [0, 7200])
def test_delay_does_not_depend_on_the_clock_of_the_standby(ahead_s: int) -> None:
    standby, delay = Standby(source := World()), Delay()
    source.seconds(1)
    history = source.history()
    written_s = max(history.stored_ms.values()) / 1000
    for passed_s in (0, 3500, 3700):
        standby.follow(delay.due_ms(history, 3600, written_s + ahead_s + passed_s, passed_s))
        assert (contents(standby) == contents(source)) == (passed_s > 3600)


def test_backup_of_a_copy_restores_a_revision_within_a_feed() -> None:
    standby = Standby(source := World())
    revisions = [source.put(b"key").response.header.revision for _ in range(4)]
    source.log()
    standby.follow()
    standby.log()
    assert [standby.restore(revision=each).revision for each in revisions] == revisions


@pytest.mark.parametrize("late_ms", [0, 1])
def test_feed_that_has_waited_for_the_log_gives_its_revisions_no_time(late_ms: int) -> None:
    standby = Standby(source := World())
    source.seconds(1)
    standby.feeds.look(Position.of(standby.state))
    feed = standby.feeds.make(standby.state, math.inf, is_exact=False)
    standby.feed(feed.model_copy(update={"is_timely": True, "timely_until_ms": standby.unix_ms - late_ms}))
    assert (stamp_of(standby.store.engine, source.store.revision) is None) == bool(late_ms)


def test_copy_takes_no_time_of_its_own_entries_for_that_of_a_write() -> None:
    standby = Standby(source := World())
    source.seconds(3)
    standby.unix_ms = source.unix_ms + 20_000
    body = encode(Time(unix_ms=source.unix_ms))
    _, found = begin_read(standby.store, ReadKind.REVISION_AT, body, b"", StatusFields(0, 0))
    assert decode(RevisionAt, found).between
    standby.follow()
    standby.log()
    with pytest.raises(ArchiveError, match="was a read-only copy"):
        standby.restore(unix_ms=source.unix_ms)


@pytest.mark.parametrize("bucket_error_ms", [-30_000, 30_000])
def test_promotion_to_a_time_is_exact_or_refused(bucket_error_ms: int) -> None:
    standby = Standby(source := World())
    source.unix_ms, now_ms = None, source.unix_ms
    source.apply(EntryKind.CONFIGURATION, Configuration((1,)).encode())  # a version with doubts
    source.unix_ms = now_ms
    source.bucket.unix_ms = lambda: source.unix_ms + bucket_error_ms
    source.seconds(3)
    wanted, until_ms = contents(source), source.unix_ms
    source.seconds(3)
    standby.follow(until_ms, is_exact=True)
    assert contents(standby) == wanted
    source.is_doubtful = True
    source.seconds(1)
    with pytest.raises(SourceProblem, match="doubtful"):
        standby.follow(source.unix_ms, is_exact=True)
    source.is_doubtful = False
    source.seconds(1)
    standby.follow(source.unix_ms, is_exact=True)
    assert contents(standby) == contents(source)


def test_source_that_goes_on_under_another_id_is_reported() -> None:
    standby = Standby(source := World())
    source.generation = source.generation._replace(cluster=ClusterId(7), began_ms=source.generation.began_ms + 1)
    source.copy()
    standby.follow()
    assert "has writes in generation" in next(standby.feeds.problems(standby.state))


def test_backup_that_was_rolled_back_with_its_source_is_not_followed() -> None:
    standby, other = Standby(source := World()), World()
    for world, keys in ((source, [b"first"]), (other, [b"second", b"later"])):
        for key in keys:
            world.put(key)
            world.log()
        standby.feeds = BackupFeeds(world.archive)
        standby.follow()
    assert contents(standby) == contents(source)
    assert "another past" in next(standby.feeds.problems(standby.state))


def test_leases_go_back_to_etcd_with_their_full_time() -> None:
    standby = Standby(World())
    standby.feed(feed_after(standby.state, {}, action="end"))
    standby.grant(1, 70)
    standby.upkeep(recorded=[RemainingTtl(LeaseId(1), standby.store.applied, 30_000)])
    for remaining_ms in (30_000, -1):
        assert [record.remaining_ms for _, record in standby.store.leases.all_records()] == [remaining_ms]
        standby.feed(feed_after(standby.state, {}, action="begin"))


@pytest.mark.parametrize("error_ms", [0, -600_000, 365 * 86_400_000])
@pytest.mark.parametrize("is_merged", [False, True])
def test_delay_counts_from_the_upload_whatever_the_clock_of_the_source_was(error_ms: int, *, is_merged: bool) -> None:
    """The clock is wrong for one write, which follows a long pause."""
    standby = Standby(source := World())
    source.unix_ms, now_ms = None, source.unix_ms + 3_600_000
    source.apply(EntryKind.CONFIGURATION, Configuration((1,)).encode())  # a version with doubts
    source.unix_ms, source.bucket.unix_ms = now_ms + error_ms, lambda: now_ms
    source.seconds(1, 0)
    revision, source.unix_ms, source.bucket.unix_ms = source.store.revision, now_ms, lambda: source.unix_ms
    source.seconds(5)
    if is_merged:
        source.tidy()
    standby.follow(now_ms - 1)
    assert standby.store.revision < revision
    standby.follow(now_ms + 2000)
    assert standby.store.revision == revision + 2

"""No turn of the applier is long, whatever bulk work it has. The engine's work is what advances the clock."""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from random import Random
from typing import Any

import msgpack
import pytest

from actors.applier.actor import ApplierActor
from actors.applier.inbox import Inbox
from actors.runtime.actor import Source
from actors.runtime.effects import Effect, RunInBackground, Send
from config.cluster import ClusterConfig
from config.node import NodeConfig
from protocol.commands import CommandKind, Origin, ReadKind, encode_batch
from protocol.documents.history import ChangesRequest, Revisions
from protocol.documents.rpc import encode
from protocol.entries import Entry, EntryKind, LogMark, encode_hash_check
from protocol.errors import ErrorCode
from protocol.message import Message
from protocol.messages.gateway_applier import (
    BeginV2Wait,
    CallAnswered,
    CommandsApplied,
    EventsApplied,
    EventsRead,
    ReadEvents,
    ReadsServed,
    SubscribeEvents,
)
from protocol.messages.raft_applier import (
    ApplyEntries,
    OpenStore,
    OwnLeadershipChanged,
    ServeLeaseRequests,
    ServeReads,
    WritesHeld,
)
from protocol.node import NodeIdentity
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import ClusterId, Incarnation, Index, MemberId, Millis, Revision, StoreId, Term
from protocol.v2 import V2Read, encode_v2_read
from storage.engine.engine import SLICE_ROWS, Timings, sorted_in_slices
from storage.hash import hash_kv_response_slices
from storage.mvcc.records import LOG, LOG_END, WALKED_KEY
from storage.mvcc.sizes import SizesRequest
from storage.mvcc.store import MvccStore
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import inline_values

TURN_US_MAX = 3000
"""Of the engine's work. One slice has 500 to 1,500; a turn that begins a read can also count keys."""
ROW_US, LOOKUP_US, BYTES_PER_US = 1, 2, 500
"""About what RocksDB takes for what is in memory."""
COLD_FACTOR = 50
"""So much longer it takes for what has to be read and decompressed."""
IDENTITY = NodeIdentity(ClusterId(7), MemberId(1), "n1", StoreId(1), Incarnation(1), ())
CONFIG = ClusterConfig(nodes=(NodeConfig(name="n1", client="127.0.0.1:1", peer="127.0.0.1:2", zmq="127.0.0.1:3"),))
STORES = {"small values": (4000, 10, False), "pods": (400, 6000, False), "pods without stubs": (400, 6000, True)}
"""The number of keys, of which each has two versions, the size of their values, and whether those are in their rows."""
ALL: dict[str, Any] = {"key": b"/", "range_end": b"0"}
LEASE = 1


class MeteredEngine(SimEngine):
    """Its clock shows the work that it has done."""

    def __init__(self, disk: SimDisk, path: str) -> None:
        super().__init__(disk, path)
        self.work_us = 0
        self.read_factor = 1
        self.timings = Timings(lambda: self.work_us / 1e6)

    def get(self, key: bytes) -> bytes | None:
        value = super().get(key)
        self.work_us += self.read_factor * (LOOKUP_US + len(value or b"") // BYTES_PER_US)
        return value

    def scan(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        return map(self._metered, super().scan(start, end, reverse=reverse))

    def scan_keys(self, start: bytes, end: bytes) -> Iterator[bytes]:
        return (self._metered((key, b""))[0] for key in super().scan_keys(start, end))

    def write(self, changes: Iterable[tuple[bytes, bytes | None]]) -> None:
        super().write(map(self._metered, changes))

    def _metered(self, pair: Any) -> Any:
        self.work_us += ROW_US + len(pair[1] or b"") // BYTES_PER_US
        return pair


class Applier:
    """An applier in a loop like the real one."""

    def __init__(self, disk: SimDisk) -> None:
        self.disk = disk
        self.engine = MeteredEngine(disk, "store")
        self.actor = ApplierActor(IDENTITY, disk, lambda _path: self.engine, CONFIG)
        self.now = Millis(0)
        self.sent: list[Message] = []
        self.longest_turn_us = self.jobs = 0
        self.turn(OpenStore(mark=LogMark(Index(0), Term(0), b"", "")))
        self.longest_turn_us = 0

    @property
    def store(self) -> MvccStore:
        assert self.actor.store is not None
        return self.actor.store

    def turn(self, *messages: Message) -> int:
        """Return the engine's work in this turn. Background jobs end at once."""
        began, deadline = self.engine.work_us, self.actor.deadline
        effects: list[Effect] = []
        for message in messages:
            effects += self.actor.handle(message, Source("raft"), self.now)
        if deadline is not None and self.now >= deadline:
            effects += self.actor.wake(self.now)
        effects += self.actor.end_turn(self.now)
        took_us = self.engine.work_us - began
        self.longest_turn_us = max(self.longest_turn_us, took_us)
        self.sent += [effect.message for effect in effects if isinstance(effect, Send)]
        for effect in effects:
            if isinstance(effect, RunInBackground):
                self.jobs += 1
                self.actor.handle(effect.job(), Source("applier"), self.now)
        return took_us

    def finish(self) -> None:
        while (deadline := self.actor.deadline) is not None:
            self.now = max(self.now, deadline)
            self.turn()

    def write(self, kind: CommandKind, *requests: Any) -> int:
        """Return the engine's work until the entry is applied."""
        index = Index(self.store.applied + 1)
        data = encode_batch(Origin(IDENTITY.member, Incarnation(1), index), _flat(kind, requests))
        took_us = self.turn(ApplyEntries(entries=(Entry(Term(1), index, EntryKind.COMMANDS, data),), commit=index))
        while self.store.applied < index:
            took_us += self.turn()
        return took_us

    def read(self, kind: ReadKind, *requests: Any) -> int:
        data = encode_batch(Origin(IDENTITY.member, Incarnation(1), 1), _flat(kind, requests))
        return self.turn(ServeReads(batch_number=1, data=data))

    def answer(self, kind: ReadKind, request: Any, meanwhile: Callable[[], object] = lambda: None) -> bytes:
        """Return the response to a read, which must succeed. `meanwhile` is called after its first turn."""
        self.sent = []
        self.read(kind, request)
        meanwhile()
        self.finish()
        results = [message.results[0] for message in self.sent if isinstance(message, ReadsServed)]
        results += [(message.code, self._body(message)) for message in self.sent if isinstance(message, CallAnswered)]
        assert results[-1][0] == ErrorCode.OK, request
        return results[-1][1]

    def _body(self, answered: CallAnswered) -> bytes:
        if answered.spool is None:
            return answered.body
        file = self.disk.open(answered.spool)
        return file.read_at(0, file.size())

    def range(self, request: rpc.RangeRequest) -> rpc.RangeResponse:
        return rpc.RangeResponse.FromString(self.answer(ReadKind.RANGE, request))

    def compact(self) -> None:
        self.write(CommandKind.COMPACT, rpc.CompactionRequest(revision=self.store.revision))


def _flat(kind: int, requests: Iterable[Any]) -> list[Any]:
    return [part for each in requests for part in (kind, each if isinstance(each, bytes) else each.SerializeToString())]


@pytest.fixture(scope="module")
def images() -> dict[str, dict[str, bytes | None]]:
    """The files of each of `STORES`."""
    images = {}
    for name, (keys, value_bytes, is_inline) in STORES.items():
        applier = Applier(SimDisk(Random(1)))
        applier.write(CommandKind.LEASE_GRANT, *[rpc.LeaseGrantRequest(ID=LEASE + n, TTL=60) for n in range(keys)])
        numbers = Random(1).sample(range(keys), keys)
        puts = [rpc.PutRequest(key=b"/%04d" % number, value=bytes(value_bytes), lease=LEASE) for number in numbers]
        applier.write(CommandKind.PUT, *puts, *puts)
        applier.finish()
        if is_inline:
            inline_values(applier.engine)
        applier.store.save_counts()
        applier.engine.flush()
        images[name] = applier.disk.files()
    return images


def opened(image: dict[str, bytes | None]) -> Applier:
    disk = SimDisk(Random(1))
    disk.replace_files(image)
    return Applier(disk)


def ranges_in_a_txn(count: int, **fields: Any) -> rpc.TxnRequest:
    return rpc.TxnRequest(success=[rpc.RequestOp(request_range=rpc.RangeRequest(**ALL, **fields))] * count)


def _sorted_by(target: Any, **fields: Any) -> rpc.RangeRequest:
    return rpc.RangeRequest(**ALL, sort_target=target, sort_order=rpc.RangeRequest.DESCEND, **fields)


LONG_READS: dict[str, tuple[ReadKind, Any]] = {
    "list": (ReadKind.RANGE, rpc.RangeRequest(**ALL)),
    "keys": (ReadKind.RANGE, rpc.RangeRequest(**ALL, keys_only=True)),
    "filter": (ReadKind.RANGE, rpc.RangeRequest(**ALL, max_mod_revision=2)),
    "old list": (ReadKind.RANGE, rpc.RangeRequest(**ALL, revision=400)),
    "old count": (ReadKind.RANGE, rpc.RangeRequest(**ALL, revision=2, count_only=True)),
    "sorted by revision": (ReadKind.RANGE, _sorted_by(rpc.RangeRequest.MOD)),
    "first by value": (ReadKind.RANGE, _sorted_by(rpc.RangeRequest.VALUE, limit=1)),
    "page": (ReadKind.RANGE_PAGE, rpc.RangeRequest(**ALL)),
    "long ranges in a txn": (ReadKind.TXN, ranges_in_a_txn(2)),
    "short ranges in a txn": (ReadKind.TXN, ranges_in_a_txn(40, limit=30)),
    "hash": (ReadKind.HASH, b""),
    "hash of the history": (ReadKind.HASH_KV, b""),
    "leases": (ReadKind.LEASES, b""),
    "keys of a lease": (ReadKind.LEASE_KEYS, rpc.LeaseTimeToLiveResponse(ID=LEASE)),
    "du": (ReadKind.SIZES, msgpack.packb(SizesRequest(b"/", b"", None, 1, b"/"))),
    "copied bytes": (ReadKind.COPIED_BYTES, msgpack.packb(([b"/%04d" % number for number in range(4000)], [], [], 0))),
    "deleted ranges": (ReadKind.COPIED_BYTES, msgpack.packb(([], [], [(b"/", b"0")] * 3, 1 << 60))),
    "changes": (ReadKind.CHANGES, encode(ChangesRequest(key=b"a", range_end=b"b"))),
    "expiring": (ReadKind.EXPIRING, encode(Revisions(revisions=tuple(range(1000))))),
    "v2 directory": (ReadKind.V2, encode_v2_read(V2Read(b"/", True, 0))),
}
SHORT_READS = (
    "STATUS BARRIER LEASE_KEEP_ALIVE LEASE_TIME_TO_LIVE AS_USER AUTH_STATUS USER_GET USER_LIST ROLE_GET ROLE_LIST "
    "CREDENTIALS PERMIT_ROOT PERMIT_RANGE USERS_AND_ROLES READABLE_RANGES ALARMS SOURCE DEFRAGMENT DOWNGRADE_VALIDATE "
    "EXTENT REVISION_AT PERMIT_V2_WAIT PERMIT_V2_COMMAND"
)
"""The kinds whose work in the applier's thread does not grow with the keys."""


def _check_hashes(applier: Applier) -> None:
    applier.write(CommandKind.AS_NODE, bytes([CommandKind.HASH_CHECK]) + encode_hash_check(10_000))


def _catch_up(key: bytes, range_end: bytes) -> Callable[[Applier], object]:
    read = ReadEvents(read_number=1, main=Revision(400), sub=0, ranges=((key, range_end),), previous=True)
    return lambda applier: applier.turn(read)


def _everything(applier: Applier) -> None:
    applier.read(ReadKind.RANGE, rpc.RangeRequest(**ALL))
    applier.read(ReadKind.LEASES, b"")
    applier.compact()
    applier.turn(BeginV2Wait(wait_number=1, path=b"/none", recursive=False, first_index=2000))


OTHER_WORK: dict[str, Callable[[Applier], object]] = {
    "compaction": Applier.compact,
    "hash check": _check_hashes,
    "watcher of all keys": _catch_up(b"/", b"0"),
    "watcher of no key": _catch_up(b"none", b""),
    "v2 wait": lambda applier: applier.turn(BeginV2Wait(wait_number=1, path=b"/no", recursive=False, first_index=2000)),
    "batch of lists": lambda applier: applier.read(ReadKind.RANGE, *[rpc.RangeRequest(**ALL)] * 50),
    "lists in an entry": lambda applier: applier.write(CommandKind.TXN, *[ranges_in_a_txn(4, limit=300)] * 2),
    "several kinds": _everything,
}


def test_every_kind_of_read_is_measured_or_known_to_be_short() -> None:
    assert {kind.name for kind, _ in LONG_READS.values()} | set(SHORT_READS.split()) == set(ReadKind.__members__)


@pytest.mark.slow
@pytest.mark.parametrize("store", STORES)
def test_no_read_makes_a_long_turn(images: dict[str, Any], store: str) -> None:
    applier, turns_us = opened(images[store]), {}
    for name, (kind, request) in LONG_READS.items():
        applier.longest_turn_us = 0
        applier.answer(kind, request)
        turns_us[name] = applier.longest_turn_us
    assert {name: us for name, us in turns_us.items() if us > TURN_US_MAX} == {}


@pytest.mark.slow
@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize("name", OTHER_WORK)
def test_no_other_work_makes_a_long_turn(images: dict[str, Any], store: str, name: str) -> None:
    applier = opened(images[store])
    OTHER_WORK[name](applier)
    applier.finish()
    assert 100 < applier.longest_turn_us <= TURN_US_MAX


@pytest.mark.slow
@pytest.mark.parametrize("store", STORES)
def test_slow_lookups_make_no_turn_longer_and_change_no_answer(images: dict[str, Any], store: str) -> None:
    warm, cold, turns_us = opened(images[store]), opened(images[store]), {}
    cold.engine.read_factor = COLD_FACTOR
    for name, (kind, request) in LONG_READS.items():
        cold.longest_turn_us = 0
        # A page of these ends after a number of slices.
        assert cold.answer(kind, request) == warm.answer(kind, request) or name in ("du", "changes"), name
        turns_us[name] = cold.longest_turn_us
    for name, begin in OTHER_WORK.items():
        cold = opened(images[store])
        cold.engine.read_factor = COLD_FACTOR
        begin(cold)
        cold.finish()
        turns_us[name] = cold.longest_turn_us
    assert {name: us for name, us in turns_us.items() if us > 3 * TURN_US_MAX} == {}, "a batch tries four reads"


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(LONG_READS.keys() - {"du", "hash"}))  # those are of no one revision
def test_write_between_two_slices_changes_no_answer(images: dict[str, Any], name: str) -> None:
    applier = opened(images["pods"])
    kind, request = LONG_READS[name]

    def write_after(turns: int) -> None:
        for _ in range(turns):
            applier.turn()
        applier.write(CommandKind.PUT, rpc.PutRequest(key=b"/0000%d" % turns, value=b"new"))

    for turns in range(5):
        undisturbed = applier.answer(kind, request)
        assert applier.answer(kind, request, partial(write_after, turns)) == undisturbed, turns


def test_small_read_is_answered_at_once_however_slow_it_is(images: dict[str, Any]) -> None:
    applier = opened(images["small values"])
    applier.engine.timings.clock = lambda: applier.engine.work_us / 1000
    applier.read(ReadKind.RANGE, rpc.RangeRequest(key=b"/0000", range_end=b"/0020"))
    assert [each.results[0][0] for each in applier.sent if isinstance(each, ReadsServed)] == [ErrorCode.OK]


@pytest.mark.parametrize("compacts_again", [False, True])
def test_compaction_walks_one_large_deletion_in_slices(images: dict[str, Any], compacts_again: bool) -> None:
    """Neither a restart nor a later compaction in the middle of the revision changes the hash or leaves a row."""
    applier = opened(images["small values"])
    applier.compact()
    applier.finish()
    applier.write(CommandKind.DELETE_RANGE, rpc.DeleteRangeRequest(**ALL))
    deletion = applier.store.revision
    applier.write(CommandKind.PUT, rpc.PutRequest(key=b"later"))

    def hash_at_deletion() -> int:
        store, request = applier.store, rpc.HashKVRequest(revision=deletion)
        slices = hash_kv_response_slices(store.engine, store.state(), request, b"")
        while True:
            try:
                next(slices)
            except StopIteration as stop:
                return rpc.HashKVResponse.FromString(stop.value).hash

    before, applier.longest_turn_us = hash_at_deletion(), 0
    applier.write(CommandKind.COMPACT, rpc.CompactionRequest(revision=deletion))
    for _ in range(10):
        applier.now = Millis(applier.now + 100)
        applier.turn()
    assert (applier.store.cursor, hash_at_deletion()) == (deletion, before)
    assert applier.longest_turn_us <= TURN_US_MAX
    applier.engine.flush()
    applier = Applier(applier.disk)
    if compacts_again:
        applier.compact()
    applier.finish()
    assert compacts_again or hash_at_deletion() == before
    assert len(list(applier.engine.scan_keys(LOG, LOG_END))) == (1 if compacts_again else 4001)
    assert applier.engine.get(WALKED_KEY) is None


def test_answer_leaves_before_the_next_slice_and_requests_do_not_starve_a_list(images: dict[str, Any]) -> None:
    applier = opened(images["small values"])
    applier.read(ReadKind.RANGE, rpc.RangeRequest(**ALL))
    applier.turn()
    while not any(isinstance(message, CallAnswered) for message in applier.sent):
        applier.sent = []
        took_us = applier.read(ReadKind.RANGE, *[rpc.RangeRequest(key=b"/0001")] * 10)
        served = sum(isinstance(message, ReadsServed) for message in applier.sent)
        assert served <= 2, "a read waits for one slice"
        assert not served or took_us == served * 10 * LOOKUP_US


@pytest.mark.parametrize("needs_login", [False, True])
def test_time_in_which_nobody_can_log_in_does_not_count_for_a_lease(*, needs_login: bool) -> None:
    applier = Applier(SimDisk(Random(1)))
    applier.turn(OwnLeadershipChanged(term=Term(1), leads=True))
    applier.write(CommandKind.LEASE_GRANT, rpc.LeaseGrantRequest(ID=LEASE, TTL=5))
    if needs_login:
        applier.write(CommandKind.USER_ADD, rpc.AuthUserAddRequest(name="root"))
        applier.write(CommandKind.USER_GRANT_ROLE, rpc.AuthUserGrantRoleRequest(user="root", role="root"))
        applier.write(CommandKind.AUTH_ENABLE, rpc.AuthEnableRequest())
    while not any(each.kind == "ProposeUpkeep" for each in applier.sent) and applier.now < 60_000:
        applier.now = Millis(applier.now + 500)
        applier.turn(*[WritesHeld(held_ms=500)] * (2000 < applier.now <= 22_000))
    assert 5000 <= applier.now - 20_000 * needs_login <= 6500


@pytest.mark.parametrize("is_revoked", [False, True])
def test_keep_alive_and_serializable_read_pass_a_backlog_of_entries_unless_it_revokes(*, is_revoked: bool) -> None:
    applier = Applier(SimDisk(Random(1)))
    applier.turn(OwnLeadershipChanged(term=Term(1), leads=True))
    applier.write(CommandKind.LEASE_GRANT, rpc.LeaseGrantRequest(ID=LEASE, TTL=5))
    applier.engine.read_factor = 10_000

    def batch(number: int, kind: int, request: Any) -> bytes:
        return encode_batch(Origin(IDENTITY.member, Incarnation(1), number), _flat(kind, [request]))

    batches = [batch(number, CommandKind.PUT, rpc.PutRequest(key=b"%d" % number)) for number in range(2, 22)]
    batches += [batch(22, CommandKind.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=LEASE if is_revoked else LEASE + 1))]
    entries = tuple(Entry(Term(1), Index(index), EntryKind.COMMANDS, data) for index, data in enumerate(batches, 2))
    renewal = batch(30, ReadKind.LEASE_KEEP_ALIVE, rpc.LeaseKeepAliveRequest(ID=LEASE))
    read = ServeReads(batch_number=31, data=batch(31, ReadKind.RANGE, rpc.RangeRequest(key=b"2")))
    renew = ServeLeaseRequests(requester=None, context=30, data=renewal, confirmed_at=Millis(0), had_round=False)
    applier.turn(ApplyEntries(entries=entries, commit=entries[-1].index), renew, read)
    assert applier.store.applied == 2
    assert any(each.kind == "LeaseRequestsAnswered" for each in applier.sent) != is_revoked
    assert applier.actor.handle(read, Source("gateway"), applier.now)[-1].message.applied == 2
    while applier.actor.deadline == 0:
        applier.turn()
    assert [each.applied for each in applier.sent if isinstance(each, ReadsServed)] == [entries[-1].index]
    assert any(each.kind == "ConfirmLeaseRequests" for each in applier.sent) == is_revoked


@pytest.mark.parametrize("has_stepped_down", [False, True])
def test_confirmation_of_a_lease_request_does_not_age_behind_entries(*, has_stepped_down: bool) -> None:
    inbox, raft = Inbox(), Source("raft")
    request = ServeLeaseRequests(requester=None, context=1, data=b"", confirmed_at=Millis(0), had_round=False)
    for message in [request] + [OwnLeadershipChanged(term=Term(2), leads=False)] * has_stepped_down:
        inbox.add(message, raft, Millis(100))
    assert inbox.pop(Millis(3000))[0].confirmed_at == (0 if has_stepped_down else 2900)


@pytest.mark.slow
def test_compaction_keeps_pace_with_writes_that_overload_the_member(images: dict[str, Any]) -> None:
    applier, puts = opened(images["small values"]), 500
    applier.engine.read_factor = COLD_FACTOR
    applier.compact()
    revision, began_us = applier.store.revision, applier.engine.work_us
    while applier.store.compacting:
        first = applier.store.revision
        applier.write(CommandKind.PUT, *[rpc.PutRequest(key=b"new%06d" % (first + number)) for number in range(puts)])
        applier.now = Millis((applier.engine.work_us - began_us) // 1000)
        assert applier.store.revision - revision <= revision + 4 * puts, "one for each, a few turns later"


def test_compaction_that_is_behind_adds_little_to_a_turn_with_few_writes(images: dict[str, Any]) -> None:
    applier = opened(images["small values"])
    applier.compact()
    applier.turn()
    applier.write(CommandKind.PUT, *[rpc.PutRequest(key=b"other")] * 2000)
    applier.turn()
    applier.write(CommandKind.PUT, rpc.PutRequest(key=b"other"))
    assert max(applier.write(CommandKind.PUT, rpc.PutRequest(key=b"other")) for _ in range(4)) <= TURN_US_MAX


def test_compaction_that_is_behind_does_not_multiply_a_long_turn(images: dict[str, Any]) -> None:
    applier = opened(images["small values"])
    entries = [[rpc.PutRequest(key=b"new%d/%d" % (entry, number)) for number in range(1000)] for entry in range(8)]
    applier.engine.read_factor = COLD_FACTOR
    applier.compact()
    applier.turn()
    took_us = []
    for puts in entries:
        took_us.append(applier.write(CommandKind.PUT, *puts))
        applier.now = Millis(applier.now + 1000)
    alone_us, *_, with_slices_us = sorted(took_us)
    assert 2 * alone_us < with_slices_us <= 2 * alone_us + 100_000 + 3 * TURN_US_MAX


def test_watcher_catches_up_with_many_writes_but_takes_little_beside_few(
    images: dict[str, Any],
) -> None:
    applier = opened(images["pods"])
    main, puts = Revision(2), [rpc.PutRequest(key=b"/%04d" % number, value=bytes(6000)) for number in range(400)]
    read = partial(ReadEvents, read_number=1, sub=0, ranges=((b"/", b"0"),), previous=True)
    for _ in range(12):
        applier.write(CommandKind.PUT, *puts)
        applier.now = Millis(applier.now + 100)
        applier.turn(read(main=main))
        main = [each for each in applier.sent if isinstance(each, EventsRead)][-1].next_main
        if main > applier.store.revision:
            break
    assert main > applier.store.revision
    for put in puts:
        applier.write(CommandKind.PUT, put)
    assert applier.turn(read(main=Revision(2))) <= TURN_US_MAX


@pytest.mark.parametrize("kind", STORES)
def test_time_of_an_entry_includes_the_previous_pairs_of_its_events(images: dict[str, Any], kind: str) -> None:
    """Otherwise the gateway's batches are several times too long, and so is the share of the entries."""
    applier = opened(images[kind])
    applier.turn(SubscribeEvents(incarnation=IDENTITY.incarnation, session=1, previous=True))
    applier.engine.read_factor, applier.sent = COLD_FACTOR, []
    puts = [rpc.PutRequest(key=b"/%04d" % number, value=bytes(STORES[kind][1])) for number in range(50)]
    took_us = applier.write(CommandKind.PUT, *puts)
    assert (
        sum(all(each.previous) * len(each.previous) for each in applier.sent if isinstance(each, EventsApplied)) == 50
    )
    (answer,) = [each for each in applier.sent if isinstance(each, CommandsApplied)]
    assert answer.took_us >= 0.99 * took_us


def test_long_read_gets_several_slices_beside_writes_that_never_pause(images: dict[str, Any]) -> None:
    applier, turns = opened(images["small values"]), 0
    applier.read(ReadKind.RANGE, rpc.RangeRequest(**ALL))
    while not any(isinstance(message, CallAnswered) for message in applier.sent):
        applier.write(CommandKind.PUT, *[rpc.PutRequest(key=b"other")] * 2000)
        turns += 1
    assert turns < 4000 // SLICE_ROWS, "with one slice in every second turn it takes twice as many"


def test_costly_entries_are_not_applied_again_after_a_crash(images: dict[str, Any]) -> None:
    applier = opened(images["small values"])
    applier.actor.slices_per_flush, opened_at = 10, applier.store.applied
    compare = rpc.Compare(**ALL, result=rpc.Compare.GREATER, version=0)
    txn = rpc.TxnRequest(compare=[compare], success=[rpc.RequestOp(request_put=rpc.PutRequest(key=b"other"))])
    for _ in range(10):
        applier.write(CommandKind.TXN, txn)
        applier.finish()
    applier.disk.crash()
    assert Applier(applier.disk).store.applied > opened_at + 5


def test_compaction_continues_after_a_crash_and_the_first_read_does_not_wait(images: dict[str, Any]) -> None:
    applier = opened(images["small values"])
    applier.actor.slices_per_flush = 10
    applier.compact()
    flushed_cursor = 0
    while not flushed_cursor or applier.store.cursor == flushed_cursor:
        applier.now = Millis(applier.now + 100)
        applier.turn()
        flushed_cursor = flushed_cursor or (applier.store.cursor if applier.jobs else 0)
        assert applier.store.compacting
    applier.disk.crash()
    restarted = Applier(applier.disk)
    assert restarted.store.cursor == flushed_cursor
    assert restarted.read(ReadKind.RANGE, rpc.RangeRequest(key=b"/0001")) == LOOKUP_US
    assert restarted.store.compacting
    restarted.finish()
    applier.finish()
    assert restarted.store.state() == applier.store.state()
    assert list(restarted.engine.scan(b"r", b"z")) == list(applier.engine.scan(b"r", b"z"))


@pytest.mark.parametrize("members", [1, 3])
def test_pages_of_an_old_revision_count_without_scanning_the_rest(images: dict[str, Any], members: int) -> None:
    """The client asks the members in turn, and this one gets its share of the pages."""
    applier = opened(images["small values"])
    revision, pages_us = applier.store.revision, []
    applier.write(CommandKind.DELETE_RANGE, rpc.DeleteRangeRequest(key=b"/1000", range_end=b"/3100"))
    applier.write(CommandKind.PUT, *[rpc.PutRequest(key=b"other")] * 2100)
    for first in range(0, 4000, 100 * members):
        began_us = applier.engine.work_us
        key = b"/%04d\0" % (first - 1) if first else b"/"
        page = applier.range(rpc.RangeRequest(key=key, range_end=b"0", limit=100, revision=revision))
        assert (page.kvs[0].key, page.count) == (b"/%04d" % first, 4000 - first)
        pages_us.append(applier.engine.work_us - began_us)
    assert sorted(pages_us)[len(pages_us) // 2] < pages_us[0] / 5
    assert applier.range(rpc.RangeRequest(key=b"/3899\0", range_end=b"0", count_only=True, revision=2000)).count < 100
    assert applier.range(rpc.RangeRequest(key=b"z", range_end=b"0", count_only=True, revision=revision)).count == 0


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize(("count", "limit"), [(0, 0), (SLICE_ROWS, 7), (5000, 0), (5000, 700)])
def test_sort_in_slices_is_stable_and_reads_few_keys_in_each(count: int, limit: int, reverse: bool) -> None:
    items, read, result = Random(1).sample(range(count), count), [0], []

    def key(item: int) -> int:
        read[-1] += 1
        return item % 10

    def run() -> Iterator[None]:
        result.extend((yield from sorted_in_slices(items, key, reverse=reverse, limit=limit)))

    read.extend(0 for _ in run())
    assert max(read) <= SLICE_ROWS
    assert result == sorted(items, key=key, reverse=reverse)[: limit or None]

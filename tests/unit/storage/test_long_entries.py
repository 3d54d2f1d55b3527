"""Small requests that affect every key: they use limited memory, report progress, and read no range again."""

import random
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import pytest

from protocol.commands import CommandKind, Origin, encode_batch
from protocol.entries import Entry, EntryKind, GrantedLease, LeaseUpkeep, encode_upkeep
from protocol.errors import ErrorCode
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Incarnation, Index, LeaseId, Term
from protocol.v2 import V2Action, V2Command, encode_v2_command
from storage.engine.engine import PROGRESS_ROWS
from storage.hash import hash_slices
from storage.mvcc.apply import Result
from storage.mvcc.compare import SCANNED_PAIRS_MIN
from storage.mvcc.postponed import ROOM_BYTES
from storage.mvcc.store import MvccStore
from storage.mvcc.write_batch import scan_in_pieces
from storage.mvcc.writer import CACHE_BYTES_MAX, DELETION_BYTES, KeyWriter
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import CLUSTER, MEMBER

KEYS = 5000
LEASE = 7
EVERYTHING = {"key": b"k", "range_end": b"l"}
PENDING_BYTES_MAX = 200_000
"""About 300 deletions."""
ROWS_PER_DELETION = 5


class WatchedEngine(SimEngine):
    """Counts the rows read in total and since the last progress report, and records the largest write."""

    def __init__(self) -> None:
        super().__init__(SimDisk(random.Random(0)), "store")
        self.read_rows = self.unreported = self.unreported_max = self.written_max = 0
        self.written_bytes_max = 0
        self.on_progress = self._report
        self.timings.clock = lambda: self.read_rows / 1000

    def _report(self) -> None:
        self.unreported_max = max(self.unreported_max, self.unreported)
        self.unreported = 0

    def _count(self, rows: Iterator[Any]) -> Iterator[Any]:
        writes = self._writes
        for row in rows:
            assert self._writes == writes, "a scan that is open keeps the files that the writes replace"
            self.read_rows += 1
            self.unreported += 1
            yield row

    def get(self, key: bytes) -> bytes | None:
        self.unreported += 1
        return super().get(key)

    def scan(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        return self._count(super().scan(start, end, reverse=reverse))

    def scan_keys(self, start: bytes, end: bytes) -> Iterator[bytes]:
        return self._count(super().scan_keys(start, end))

    def write(self, changes: Iterable[tuple[bytes, bytes | None]]) -> None:
        changes = list(changes)
        self.written_max = max(self.written_max, len(changes))
        self.written_bytes_max = max(self.written_bytes_max, sum(len(value or b"") for _, value in changes))
        super().write(changes)


class Store:
    """A store with `KEYS` keys, all attached to one lease. It skips the checks of `StoreDriver`, which scan
    everything.
    """

    def __init__(self) -> None:
        self.engine = WatchedEngine()
        self.store = self._open()
        self._do(CommandKind.LEASE_GRANT, rpc.LeaseGrantRequest(ID=LEASE, TTL=60))
        puts = [rpc.PutRequest(key=b"k%05d" % number, value=b"%d" % number, lease=LEASE) for number in range(KEYS)]
        self._do(CommandKind.PUT, *puts)
        self.engine.read_rows = self.engine.written_max = self.engine.unreported_max = 0

    def _open(self) -> MvccStore:
        return MvccStore(self.engine, CLUSTER, MEMBER, pending_bytes_max=PENDING_BYTES_MAX)

    def apply(self, kind: CommandKind, *requests: Any) -> list[Result]:
        """Apply an entry with requests of one kind; return their results."""
        return self.apply_bodies(kind, [request.SerializeToString() for request in requests])

    def apply_bodies(self, kind: CommandKind, bodies: list[bytes]) -> list[Result]:
        """Apply an entry with encoded requests of one kind; return their results."""
        index = Index(self.store.applied + 1)
        kinds_and_bodies = [part for body in bodies for part in (int(kind), body)]
        data = encode_batch(Origin(MEMBER, Incarnation(1), index), kinds_and_bodies)
        applied = self.store.apply(Entry(Term(1), index, EntryKind.COMMANDS, data))
        assert applied is not None
        return list(applied.results)

    def _do(self, kind: CommandKind, *requests: Any) -> bytes:
        """Apply an entry whose requests succeed; return the last response."""
        results = self.apply(kind, *requests)
        assert {code for code, _ in results} == {0}
        return results[-1][1]

    def delete(self) -> int:
        """Delete all keys; return their number."""
        body = self._do(CommandKind.DELETE_RANGE, DELETION)
        return int(rpc.DeleteRangeResponse.FromString(body).deleted)

    def txn(self, request: rpc.TxnRequest) -> rpc.TxnResponse:
        return rpc.TxnResponse.FromString(self._do(CommandKind.TXN, request))

    def revoke(self) -> None:
        self._do(CommandKind.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=LEASE))

    def expire(self) -> None:
        upkeep = LeaseUpkeep(Term(1), (GrantedLease(LeaseId(LEASE), Index(1)),), ())
        index = Index(self.store.applied + 1)
        self.store.apply(Entry(Term(1), index, EntryKind.LEASE_UPKEEP, encode_upkeep(upkeep)))

    def reopen(self) -> None:
        """Open the store again, without saved counts."""
        self.store = self._open()

    def hash(self) -> None:
        for _ in hash_slices(self.engine, self.store.revision, -1, 1 << 30):
            pass


def compare(**fields: Any) -> rpc.Compare:
    """Return a compare over all keys. It holds, unless `fields` changes that."""
    return rpc.Compare(**{**EVERYTHING, "result": rpc.Compare.GREATER, "target": rpc.Compare.VERSION, **fields})


def nested(leaf: rpc.TxnRequest, width: int) -> rpc.TxnRequest:
    """Return a txn with two levels of nested txns around `leaf`."""
    for _ in range(2):
        leaf = rpc.TxnRequest(success=[rpc.RequestOp(request_txn=leaf)] * width)
    return leaf


DELETION = rpc.DeleteRangeRequest(**EVERYTHING)
DELETIONS = rpc.TxnRequest(success=[rpc.RequestOp(request_delete_range=DELETION)] * 50)
COMPARES = [
    compare(),
    compare(target=rpc.Compare.MOD, mod_revision=1),
    compare(target=rpc.Compare.VALUE, value=b""),
    compare(target=rpc.Compare.LEASE, result=rpc.Compare.EQUAL, lease=LEASE),
    compare(target=rpc.Compare.CREATE, result=rpc.Compare.NOT_EQUAL, create_revision=1),
    compare(target=rpc.Compare.CREATE, result=rpc.Compare.LESS, create_revision=1 << 40),
]
LONG: dict[str, Callable[[Store], Any]] = {
    "a deletion": Store.delete,
    "deletions in a txn": lambda store: store.txn(DELETIONS),
    "a lease that runs out": Store.expire,
    "a lease that is revoked": Store.revoke,
    "compares": lambda store: store.txn(rpc.TxnRequest(compare=COMPARES)),
    "nested compares": lambda store: store.txn(nested(rpc.TxnRequest(compare=[compare()]), 5)),
    "an opening without counts": Store.reopen,
    "a hash": Store.hash,
}


@pytest.mark.slow
@pytest.mark.parametrize("name", LONG)
def test_long_work_reports_progress_and_writes_in_parts(name: str) -> None:
    store = Store()
    LONG[name](store)
    store.engine.on_progress()
    assert store.engine.read_rows >= KEYS
    assert store.engine.unreported_max <= 3 * PROGRESS_ROWS
    assert store.engine.written_max <= ROWS_PER_DELETION * (PENDING_BYTES_MAX // DELETION_BYTES) + 1000


@pytest.mark.parametrize("reverse", [False, True])
def test_scan_in_pieces_has_each_row_once(reverse: bool) -> None:
    engine, rows = WatchedEngine(), [(b"k" + bytes(length), bytes(100_000)) for length in range(9)]
    engine.write(rows)
    assert list(scan_in_pieces(engine, b"k", b"l", reverse=reverse)) == sorted(rows, reverse=reverse)


def test_lookups_of_a_flat_txn_report_progress() -> None:
    """Each put looks for its key, which can take a millisecond beside a long key."""
    store = Store()
    puts = [rpc.RequestOp(request_put=rpc.PutRequest(key=b"n%d" % number, lease=LEASE)) for number in range(2000)]
    store.txn(rpc.TxnRequest(success=puts))
    assert store.engine.unreported_max <= 3 * PROGRESS_ROWS


def compares_from_many_keys() -> list[rpc.Compare]:
    """Return compares of 600 ranges, each from another key to the last one."""
    made = []
    for start in range(0, KEYS, 50):
        for each in COMPARES:
            made.append(rpc.Compare())
            made[-1].CopyFrom(each)
            made[-1].key = b"k%05d" % start
    return made


@pytest.mark.parametrize("kind", ["equal ranges", "different ranges", "unknown fields"])
def test_compares_read_each_pair_once_per_field(kind: str) -> None:
    """Before that, a limited number of pairs is read. The number of compares and levels does not matter."""
    store = Store()
    compares = {
        "equal ranges": COMPARES * 20,
        "different ranges": compares_from_many_keys(),
        "unknown fields": [compare(target=target, result=rpc.Compare.EQUAL) for target in range(5, 200)],
    }[kind]
    answer = store.txn(nested(rpc.TxnRequest(compare=compares), 3))
    assert answer.responses[2].response_txn.responses[2].response_txn.succeeded
    fields = len({each.target for each in COMPARES})
    assert store.engine.read_rows <= SCANNED_PAIRS_MIN + (1 + fields) * KEYS


def test_long_ranges_of_txn_are_not_read_while_it_is_applied() -> None:
    """They would stop the member that responds for as long as they take together."""
    store = Store()
    everything = rpc.RangeRequest(**EVERYTHING, limit=1, sort_target=rpc.RangeRequest.VALUE, sort_order=1)
    operations = [rpc.RequestOp(request_range=everything)] * 100
    operations.append(rpc.RequestOp(request_put=rpc.PutRequest(key=b"after")))
    assert store.apply(CommandKind.TXN, rpc.TxnRequest(success=operations)) == [(ErrorCode.QUEUED, b"")]
    assert store.engine.read_rows <= 10_000
    assert store.store.keys.total == KEYS + 1


def test_values_that_are_kept_are_written_in_parts() -> None:
    """A put with `ignore_value` is small, regardless of its value."""
    store = Store()
    size = PENDING_BYTES_MAX // 4
    store.apply(CommandKind.PUT, *(rpc.PutRequest(key=b"large%d" % number, value=bytes(size)) for number in range(20)))
    store.engine.written_bytes_max = 0
    puts = [rpc.PutRequest(key=b"large%d" % number, ignore_value=True) for number in range(20)]
    store.txn(rpc.TxnRequest(success=[rpc.RequestOp(request_put=put) for put in puts]))
    assert 0 < store.engine.written_bytes_max <= 2 * (PENDING_BYTES_MAX + 2 * size)


def test_refreshes_by_v2_clients_are_written_in_parts_with_limited_responses() -> None:
    """A refresh is small, but puts the value again, and its response has the value twice with escaped characters."""
    store = Store()
    size, refreshes = PENDING_BYTES_MAX // 4, 200
    refresh = V2Command(V2Action.SET, b"/large", refresh=True, expires_ns=1 << 62)
    store.apply_bodies(CommandKind.V2, [encode_v2_command(V2Command(V2Action.SET, b"/large", b"\x01" * size))])
    store.engine.written_bytes_max = store.engine.unreported_max = 0
    results = store.apply_bodies(CommandKind.V2, [encode_v2_command(refresh)] * refreshes)
    assert 0 < store.engine.written_bytes_max <= 2 * (PENDING_BYTES_MAX + 2 * size)
    assert store.engine.unreported_max < refreshes, "each command reports progress"
    answered = [len(body) for code, body in results if not code]
    assert 0 < sum(answered) <= 6 * ROOM_BYTES + 1000
    assert results[len(answered) :] == [(ErrorCode.QUEUED, b"")] * (refreshes - len(answered))
    assert store.store.revision == 2 + KEYS + refreshes


def test_repeated_deletion_scans_its_range_once() -> None:
    """A txn that deletes the same range 50 times reads its keys once."""
    store = Store()
    answer = store.txn(DELETIONS)
    assert [each.response_delete_range.deleted for each in answer.responses] == [KEYS] + [0] * 49
    assert store.engine.read_rows <= KEYS


def test_cache_of_versions_counts_the_bytes_of_its_keys() -> None:
    writer = KeyWriter(WatchedEngine(), lambda: None, PENDING_BYTES_MAX)
    for revision in range(1, 41):
        writer.begin(revision)
        writer.put(b"%d" % revision + bytes(CACHE_BYTES_MAX // 10), b"", 0)
        writer.unwritten.clear()
        writer.trim_cache()
    assert len(writer._recent_versions) + len(writer._older_versions) <= 20


@pytest.mark.sources
def test_compares_do_not_read_a_large_value_again_and_again(monkeypatch: pytest.MonkeyPatch) -> None:
    store, sizes = Store(), []
    store.apply(CommandKind.PUT, rpc.PutRequest(key=b"large", value=bytes(1_000_000)))
    monkeypatch.setattr("storage.mvcc.compare.value_of", lambda row: sizes.append(len(row)) or row)
    compare = rpc.Compare(key=b"large", target=rpc.Compare.VALUE, result=rpc.Compare.NOT_EQUAL)
    store.apply(CommandKind.TXN, rpc.TxnRequest(compare=[compare] * 1000))
    assert 1e6 < sum(sizes) < 2e8


READS_OF_ONE_KEY = {
    "old counts": rpc.RequestOp(request_range=rpc.RangeRequest(key=b"k00001", count_only=True, revision=KEYS - 500)),
    "old values": rpc.RequestOp(request_range=rpc.RangeRequest(key=b"k00001", revision=KEYS - 500)),
    "compares": rpc.RequestOp(request_txn=rpc.TxnRequest(compare=[rpc.Compare(key=b"large", target="VALUE")])),
}


@pytest.mark.parametrize("name", READS_OF_ONE_KEY)
def test_entry_does_not_repeat_a_costly_read_for_each_of_its_operations(name: str) -> None:
    store, read = Store(), list[bytes]()
    store.apply(CommandKind.PUT, rpc.PutRequest(key=b"large", value=bytes(600)))
    store.engine._on_read = read.append
    store.apply(CommandKind.TXN, nested(rpc.TxnRequest(success=[READS_OF_ONE_KEY[name]] * 20), 20))
    assert len(read) < 1000


@pytest.mark.parametrize("action", [V2Action.DELETE, V2Action.SET])
def test_deep_path_is_not_scanned_at_each_level(action: V2Action) -> None:
    store = Store()
    store.apply(CommandKind.PUT, rpc.PutRequest(key=b"/a" * 100 + b"/z"))
    store.apply_bodies(CommandKind.V2, [encode_v2_command(V2Command(action, b"/a" * 100 + b"/q"))])
    assert 0 < store.engine.read_rows < 10

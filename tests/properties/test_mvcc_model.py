"""The store has the same responses as a simple model on dicts, with RocksDB and with the simulated engine."""

import shutil
import tempfile
from collections.abc import Generator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from config.cluster import StorageConfig
from protocol.commands import ReadKind
from protocol.entries import INCONSISTENT_STORE, GrantedLease, RemainingTtl
from protocol.errors import ClientError, ErrorCode
from protocol.protobuf.rpc_pb2 import (
    CompactionRequest,
    Compare,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
)
from protocol.types import Index, LeaseId, Term
from storage.engine.disk import PosixDisk
from storage.engine.engine import Engine
from storage.engine.rocksdb import RocksEngine
from storage.hash import CheckWalk, HashCheck
from storage.leases import leases_from
from storage.mvcc.reads import ReadJob, advance_read
from testing.simulator.checks.store_model import KvModel
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.store_driver import Answer, Request, StoreDriver, inline_values

KEYS = [b"\x00", b"a", b"a\x00", b"a\x00\x01", b"a\xff", b"ab", b"b", b"b\x00\xff", b"\xff", b"\xff\xff"]
keys = st.sampled_from(KEYS)
ends = st.sampled_from([b"", b"", b"\x00", *KEYS[1:], b"c"])
values = st.sampled_from([(b"", 0), (b"1", 1), (b"2", 1), (b"\xff", 200), (b"3", 600), (b"\0", 17_000)]).map(
    lambda each: each[0] * each[1]
)
revisions = st.integers(-1, 40)
small = st.integers(0, 6)

puts = st.builds(
    PutRequest,
    key=keys,
    value=values,
    prev_kv=st.booleans(),
    ignore_value=st.sampled_from([False, False, False, True]),
    ignore_lease=st.sampled_from([False, False, False, True]),
    lease=st.sampled_from([0, 0, 0, 7, -7]),
)
deletes = st.builds(DeleteRangeRequest, key=keys, range_end=ends, prev_kv=st.booleans())
ranges = st.builds(
    RangeRequest,
    key=keys,
    range_end=ends,
    limit=st.integers(-1, 4),
    revision=st.one_of(st.just(0), revisions),
    sort_order=st.integers(0, 2),
    sort_target=st.sampled_from([0, 0, 3]),
    keys_only=st.booleans(),
    count_only=st.sampled_from([False, False, False, True]),
    min_mod_revision=st.sampled_from([0, 0, 0, 3]),
    max_mod_revision=st.sampled_from([0, 0, 0, 9]),
    min_create_revision=st.sampled_from([0, 0, 0, 3]),
    max_create_revision=st.sampled_from([0, 0, 0, 9]),
)
results = st.integers(0, 3)
compares = st.one_of(
    st.builds(Compare, result=results, target=st.just(0), key=keys, range_end=ends, version=small),
    st.builds(Compare, result=results, target=st.just(1), key=keys, range_end=ends, create_revision=small),
    st.builds(Compare, result=results, target=st.just(2), key=keys, range_end=ends, mod_revision=small),
    st.builds(Compare, result=results, target=st.just(3), key=keys, range_end=ends, value=values),
    st.builds(Compare, result=results, target=st.just(4), key=keys, range_end=ends, lease=small),
)


def _txns(operations: st.SearchStrategy[RequestOp]) -> st.SearchStrategy[TxnRequest]:
    branch = st.lists(operations, max_size=4)
    return st.builds(TxnRequest, compare=st.lists(compares, max_size=2), success=branch, failure=branch)


flat = st.one_of(
    st.builds(RequestOp, request_put=puts),
    st.builds(RequestOp, request_delete_range=deletes),
    st.builds(RequestOp, request_range=ranges),
)
txns = _txns(st.one_of(flat, flat, st.builds(RequestOp, request_txn=_txns(flat))))
leases = st.sampled_from([7, -7, 8])
grants = st.builds(LeaseGrantRequest, ID=leases, TTL=st.integers(2, 100))
revokes = st.builds(LeaseRevokeRequest, ID=leases)
requests = st.one_of(
    puts, puts, deletes, txns, st.builds(CompactionRequest, revision=revisions), st.one_of(grants, grants, revokes)
)
read_txns = _txns(st.builds(RequestOp, request_range=ranges))


def expected(model: KvModel, request: Any, index: int = 0) -> Answer:
    """Return the model's response to a request; `index` is the entry of a write."""
    try:
        return Answer(ErrorCode.OK, _ask(model, request, index))
    except ClientError as error:
        return Answer(error.code, None)


def _ask(model: KvModel, request: Any, index: int) -> Any:
    if isinstance(request, LeaseGrantRequest):
        return model.lease_grant(request, index)
    if isinstance(request, LeaseRevokeRequest):
        return model.lease_revoke(request)
    if isinstance(request, PutRequest):
        return model.put(request)
    if isinstance(request, DeleteRangeRequest):
        return model.delete_range(request)
    if isinstance(request, TxnRequest):
        return model.txn(request)
    return model.compact(request) if isinstance(request, CompactionRequest) else model.range(request)


def bare(answer: Answer) -> Answer:
    """Remove the header fields that the model does not have."""
    if answer.response is not None:
        header = answer.response.header
        assert header.cluster_id, "a top-level header is complete"
        for name in ("cluster_id", "member_id", "raft_term"):
            header.ClearField(name)
    return answer


def _parsed(wanted: Answer, code: int, body: bytes) -> Answer:
    return bare(Answer(ErrorCode(code), None if code else type(wanted.response).FromString(body)))


def returned(slices: Generator[Any, None, Any]) -> Any:
    """Return the result of all slices."""
    try:
        while True:
            next(slices)
    except StopIteration as stop:
        return stop.value


class _Unread(NamedTuple):
    job: ReadJob
    pieces: list[bytes]
    wanted: Answer


class _MvccAgainstModel(RuleBasedStateMachine):
    """Two stores and the model; one store compacts and writes as early as possible, the other as late as possible.

    The lazy store also postpones every response that it can, and reads them between later entries and compactions.
    Its first values can be in their rows, as releases before 0.3 have written them.
    """

    def make_engine(self, name: str) -> Engine:
        raise AssertionError("subclasses implement this")

    def __init__(self) -> None:
        super().__init__()
        self.root = Path(tempfile.mkdtemp(prefix="mvcc-model-"))
        self.disk = PosixDisk(self.root)
        self.model = KvModel()

    @initialize(first=st.lists(st.builds(PutRequest, key=keys, value=values), max_size=8), is_old=st.booleans())
    def open(self, first: list[Request], *, is_old: bool) -> None:
        self.eager = StoreDriver(lambda: self.make_engine("eager"), pending_bytes_max=0)
        self.lazy = StoreDriver(lambda: self.make_engine("lazy"))
        self.unread: list[_Unread] = []
        self.apply(first)
        if is_old:
            inline_values(self.lazy.store.engine)

    @rule(batch=st.lists(requests, min_size=1, max_size=5))
    def apply(self, batch: list[Request]) -> None:
        """Check that a batch has the same responses as its single requests."""
        index = self.lazy.store.applied + 1
        wanted = [expected(self.model, request, index) for request in batch]
        self.lazy.store.room_bytes, compacted = 0, self.lazy.store.compacted
        applied = self.lazy.apply_requests(batch)
        postponed = iter(applied.postponed)
        for answer, (code, body) in zip(wanted, applied.results, strict=True):
            if code == ErrorCode.QUEUED:
                self.unread.append(_Unread(ReadJob(next(postponed).read(), compacted, None), [], answer))
            else:
                assert _parsed(answer, code, body) == answer
        assert [bare(answer) for answer in self.eager.do(*batch)] == wanted
        self.eager.finish_compaction(rows=1)
        self.eager.check()

    @rule(
        expired=st.lists(leases, max_size=3),
        recorded=st.lists(leases, max_size=2),
        stale=st.booleans(),
        other_term=st.sampled_from([False, False, False, True]),
    )
    def upkeep(self, expired: list[int], recorded: list[int], *, stale: bool, other_term: bool) -> None:
        """Check that lease maintenance affects only leases of its own term that were not granted again."""
        names = [GrantedLease(LeaseId(lease), Index(self.model.leases.get(lease, 1) - stale)) for lease in expired]
        left = [RemainingTtl(LeaseId(lease), Index(self.model.leases.get(lease, 1)), 1500) for lease in recorded]
        if not other_term:
            for lease, granted in names:
                self.model.expire(lease, granted)
        for driver in (self.lazy, self.eager):
            driver.upkeep(names, left, term=Term(driver.term + other_term))
        self.eager.finish_compaction(rows=1)

    @rule(request=ranges)
    def read(self, request: RangeRequest) -> None:
        """Check that ranges do not depend on the physical compaction."""
        wanted = expected(self.model, request)
        for driver in (self.eager, self.lazy):
            assert bare(driver.read(ReadKind.RANGE, request, RangeResponse)) == wanted

    @rule(request=read_txns)
    def read_txn(self, request: TxnRequest) -> None:
        """Check that a read-only txn has the same response as one in the log."""
        revision = self.model.revision
        wanted = expected(self.model, request)
        assert self.model.revision == revision
        assert bare(self.lazy.txn_read(request)) == wanted

    @precondition(lambda self: self.unread)
    @rule(choice=st.integers(0, 9), slices=st.integers(1, 6))
    def read_postponed(self, choice: int, slices: int) -> None:
        """Check that a postponed response is the same whenever its slices are read."""
        unread = self.unread[choice % len(self.unread)]
        for _ in range(slices):
            step = advance_read(unread.job)
            if isinstance(step, tuple):
                self.unread.remove(unread)
                assert _parsed(unread.wanted, step[0], b"".join([*unread.pieces, step[1]])) == unread.wanted
                break
            unread.pieces.append(step or b"")

    def read_all_postponed(self) -> None:
        """Read the responses that the store must not be closed with."""
        while self.unread:
            self.read_postponed(0, 1)

    @rule(revision=st.integers(0, 40))
    def hashes(self, revision: int) -> None:
        """Check that HashKV does not depend on the progress of the physical compaction, or on which rows are stubs."""
        assert self.eager.hash_kv(revision) == self.lazy.hash_kv(revision)
        compacted = self.lazy.store.compacted
        assert self.eager.hash_kv(compacted) == self.lazy.hash_kv(compacted)
        check = HashCheck(Index(1), 1, self.model.revision, self.model.revision, compacted)
        eager, lazy = (returned(CheckWalk().slices(each.store.engine, check)) for each in (self.eager, self.lazy))
        assert eager == lazy != INCONSISTENT_STORE
        if not self.lazy.store.compacting:
            assert self.eager.store.size_in_use == self.lazy.store.size_in_use

    @precondition(lambda self: self.lazy.store.compacting)
    @rule(rows=st.integers(1, 4))
    def compact_a_slice(self, rows: int) -> None:
        """Run a part of the physical compaction."""
        store = self.lazy.store
        store.compact_step(rows, min([store.compacted, *(unread.job.compaction_max for unread in self.unread)]))
        self.lazy.check()

    @rule()
    def restart(self) -> None:
        """Check that a clean restart does not change the state."""
        self.read_all_postponed()
        before = self.lazy.store.state()
        self.lazy.restart()
        assert self.lazy.store.state() == before

    @invariant()
    def same_history(self) -> None:
        """Check that revision, compacted revision, live pairs and leases are equal."""
        if not hasattr(self, "lazy"):
            return
        for driver in (self.eager, self.lazy):
            assert driver.store.revision == self.model.revision
            assert driver.store.compacted == self.model.compacted
            assert driver.store.keys.total == len(self.model.live)
            found, _ = leases_from(driver.store.engine, b"", 10)
            assert {lease: record.granted for lease, record in found} == self.model.leases

    def teardown(self) -> None:
        if hasattr(self, "unread"):
            self.read_all_postponed()
        for name in ("eager", "lazy"):
            if hasattr(self, name):
                getattr(self, name).store.engine.close()
        shutil.rmtree(self.root)


class _OverRocks(_MvccAgainstModel):
    """Uses RocksDB."""

    def make_engine(self, name: str) -> Engine:
        return RocksEngine(self.root, name, StorageConfig())


class _OverSim(_MvccAgainstModel):
    """Uses the simulated engine, which can lose data that was not flushed."""

    def make_engine(self, name: str) -> Engine:
        return SimEngine(self.disk, name)

    @rule()
    def flush(self) -> None:
        self.lazy.store.engine.flush()

    @rule()
    def crash(self) -> None:
        """Check that the store has the same state after a crash and the replay of the log."""
        self.read_all_postponed()
        before = self.lazy.store.state()
        self.lazy.restart(crash=True)
        after = self.lazy.store.state()
        assert (after.applied, after.revision, after.compacted) == (before.applied, before.revision, before.compacted)


def _settings(max_examples: int) -> settings:
    return settings(
        max_examples=max_examples,
        stateful_step_count=25,
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large, HealthCheck.filter_too_much],
    )


@pytest.mark.slow
def test_store_with_rocksdb_equals_the_model() -> None:
    run_state_machine_as_test(_OverRocks, settings=_settings(25))


@pytest.mark.slow
def test_store_with_simulated_engine_equals_the_model() -> None:
    """The sequences contain crashes that lose data without a flush."""
    run_state_machine_as_test(_OverSim, settings=_settings(100))

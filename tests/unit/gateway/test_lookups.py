"""Long keys and copied values, with a gateway and a store."""

from random import Random

import pytest
from core_parts import ME, applied, ask, lead, make_core, progress, put, served, tell, turn

from actors.gateway.core.sharing import NODE
from protocol.commands import decode_batch
from protocol.entries import Entry, EntryKind
from protocol.errors import ErrorCode
from protocol.messages.gateway_raft import ProposeBatch
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import KEY_LIMIT_BYTES_MIN, ClusterId, Index, Term
from storage.mvcc.reads import begin_read
from storage.mvcc.status import StatusFields
from storage.mvcc.store import MvccStore
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk

LONG = b"k" * (KEY_LIMIT_BYTES_MIN + 1)
COPY = rpc.PutRequest(key=b"k", ignore_value=True)


class Member:
    """A gateway whose batches go directly to a store."""

    def __init__(self, quota_bytes: int = 0, max_key_bytes: int = KEY_LIMIT_BYTES_MIN) -> None:
        self.store = MvccStore(SimEngine(SimDisk(Random(0)), "store"), ClusterId(1), ME)
        self.gateway = make_core(quota_bytes=quota_bytes, max_key_bytes=max_key_bytes)
        self.reads = 0
        lead(self.gateway, 1)

    def run(self, *requests: tuple[str, bytes]) -> list[int]:
        """Send the requests together, and return their codes in the order of the answers."""
        gateway, store = self.gateway, self.store
        gateway.answers = []
        for number, (name, body) in enumerate(requests):
            ask(gateway, number, name, body)
        while batches := turn(gateway):
            for batch in batches:
                if isinstance(batch, ProposeBatch):
                    index = Index(store.applied + 1)
                    done = store.apply(Entry(index=index, term=Term(1), kind=EntryKind.COMMANDS, data=batch.data))
                    assert done is not None
                    progress(gateway, index, store.size)
                    answer = applied(batch.batch_number, *[code for code, _ in done.results], index=index)
                    tell(gateway, "applier", answer)
                else:
                    self.reads += 1
                    [read] = decode_batch(batch.data).commands
                    result = begin_read(store, *read, b"", StatusFields(0, 0))
                    assert len(result) == 2
                    tell(gateway, "applier", served(batch.batch_number, result, index=store.applied))
        return [code for _, code, _ in gateway.answers]


def forms(request: rpc.PutRequest) -> list[tuple[str, bytes]]:
    """Return a put alone, as Kubernetes sends it, and in a nested txn."""
    puts = [rpc.RequestOp(request_put=request)]
    compare = rpc.Compare(key=request.key, target=rpc.Compare.MOD, mod_revision=0)
    guarded = rpc.TxnRequest(compare=[compare], success=puts)
    nested = rpc.TxnRequest(success=[rpc.RequestOp(request_txn=rpc.TxnRequest(success=puts))])
    return [("Put", request.SerializeToString()), *[("Txn", txn.SerializeToString()) for txn in (guarded, nested)]]


def test_new_key_over_the_limit_does_not_enter_the_log() -> None:
    member = Member()
    assert member.run(*forms(rpc.PutRequest(key=LONG, value=b"v"))) == [ErrorCode.REQUEST_TOO_LARGE] * 3
    assert member.store.applied == 0
    assert member.run(*forms(rpc.PutRequest(key=LONG[1:], value=b"v"))) == [0] * 3


def test_existing_key_over_the_limit_can_be_put_and_deleted() -> None:
    old, member = Member(max_key_bytes=len(LONG)), Member()
    assert old.run(("Put", put(LONG))) == [0]
    member.store = old.store
    assert member.run(*forms(rpc.PutRequest(key=LONG, value=b"v"))) == [0] * 3
    assert member.run(("DeleteRange", rpc.DeleteRangeRequest(key=LONG).SerializeToString())) == [0]
    assert member.run(("Put", put(LONG))) == [ErrorCode.REQUEST_TOO_LARGE]


@pytest.mark.parametrize("copy", forms(COPY)[::2], ids=["put", "txn"])
def test_copies_fill_the_quota_and_no_more(copy: tuple[str, bytes]) -> None:
    member = Member(quota_bytes=1_050_000)
    member.run(("Put", put(value=bytes(100_000))))
    assert member.run(*[copy] * 30) == [0] * 9 + [ErrorCode.NO_SPACE] * 21
    assert member.store.alarms.has(rpc.NOSPACE)


def test_copies_far_below_the_quota_need_no_read() -> None:
    member = Member(quota_bytes=10_000_000)
    member.run(("Put", put()))
    for _ in range(5):
        assert member.run(*forms(COPY)) == [0] * 3
    assert member.reads == 0


def test_later_put_of_a_zeromq_client_stays_behind_its_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(NODE, "has_one_queue", True)
    member = Member(quota_bytes=100_000)
    assert member.run(forms(COPY)[0], ("Put", put())) == [ErrorCode.KEY_NOT_FOUND, 0]


def test_cancelled_copy_lets_the_next_one_go() -> None:
    member = Member(quota_bytes=100_000)
    ask(member.gateway, 7, *forms(COPY)[0])
    [read] = turn(member.gateway)
    member.gateway.cancel(7)
    tell(member.gateway, "applier", served(read.batch_number, (0, b"0"), index=0))
    assert member.run(forms(COPY)[0]) == [ErrorCode.KEY_NOT_FOUND]


def test_burst_that_was_admitted_at_once_raises_the_alarm() -> None:
    member = Member(quota_bytes=2_000_000)
    member.run(*[("Put", put(value=bytes(600_000)))] * 20)
    assert member.store.alarms.has(rpc.NOSPACE)


@pytest.mark.parametrize(("spare_bytes", "code"), [(3_000_000, ErrorCode.NO_SPACE), (9_000_000, 0)])
def test_copies_must_fit_into_a_volume_that_is_not_full_yet(spare_bytes: int, code: int) -> None:
    member, keys = Member(), (b"a", b"b")
    member.run(*[forms(rpc.PutRequest(key=key, value=bytes(1_000_000)))[0] for key in keys])
    member.gateway.quota.spare_bytes = lambda _: spare_bytes
    copies = [rpc.RequestOp(request_put=rpc.PutRequest(key=key, ignore_value=True)) for key in keys]
    assert member.run(("Txn", rpc.TxnRequest(success=copies).SerializeToString())) == [code]

"""Compares of ranges have the same results whether each range is scanned or all are evaluated in one pass."""

import operator
import random

from hypothesis import given
from hypothesis import strategies as st

from protocol.protobuf.mvcc_pb2 import KeyValue
from protocol.protobuf.rpc_pb2 import Compare, PutRequest, RequestOp, TxnRequest
from storage.mvcc.compare import SCAN_COST, Compares
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import StoreDriver

FIELDS = {
    Compare.VERSION: "version",
    Compare.CREATE: "create_revision",
    Compare.MOD: "mod_revision",
    Compare.VALUE: "value",
    Compare.LEASE: "lease",
}
RESULTS = {
    Compare.EQUAL: operator.eq,
    Compare.NOT_EQUAL: operator.ne,
    Compare.GREATER: operator.gt,
    Compare.LESS: operator.lt,
}
KEYS = [bytes((letter,)) for letter in b"abcdefgh"]
puts = st.builds(PutRequest, key=st.sampled_from(KEYS), value=st.sampled_from([b"", b"1", b"1\x00", b"2"]))
compares = st.one_of(
    *(
        st.builds(
            Compare,
            target=st.just(target),
            result=st.sampled_from(list(RESULTS)),
            key=st.sampled_from(KEYS),
            range_end=st.sampled_from([b"", b"\x00", *KEYS]),
            **{name: st.sampled_from([b"", b"1", b"11", b"2"]) if target == Compare.VALUE else st.integers(-1, 9)},
        )
        for target, name in FIELDS.items()
    )
)


def holds(pairs: list[KeyValue], compare: Compare) -> bool:
    """Return whether a compare holds, by reading every pair."""
    end = b"\xff" if compare.range_end == b"\0" else compare.range_end or compare.key + b"\0"
    found = [pair for pair in pairs if compare.key <= pair.key < end]
    if not found and compare.target == Compare.VALUE:
        return False
    name = FIELDS[compare.target]
    return all(RESULTS[compare.result](getattr(pair, name), getattr(compare, name)) for pair in found or [KeyValue()])


@given(st.lists(puts, max_size=12), st.lists(compares, min_size=1, max_size=12))
def test_results_do_not_depend_on_how_ranges_are_read(writes: list[PutRequest], asked: list[Compare]) -> None:
    """The compares are on two levels. With each limit for scans, other compares are evaluated in the pass."""
    driver = StoreDriver(lambda: SimEngine(SimDisk(random.Random(0)), "store"))
    if writes:
        driver.do(*writes)
    pairs = list(driver.range(b"\0", b"\0").response.kvs)
    inner = RequestOp(request_txn=TxnRequest(compare=asked[1::2]))
    txn = TxnRequest(compare=asked[::2], failure=[inner])
    store = driver.store
    for scanned_pairs_max in (0, SCAN_COST + 2, 1 << 30):
        evaluated = Compares(txn, store.engine, store.keys, scanned_pairs_max)
        assert [evaluated.hold([each]) for each in asked] == [holds(pairs, each) for each in asked]

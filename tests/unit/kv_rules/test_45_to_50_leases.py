"""docs/reference/etcd-semantics.md, rules 45 to 50, as far as the store implements them: grant, revoke, attached keys,
expiry.
"""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from protocol.commands import ReadKind
from protocol.entries import GrantedLease, LeaseUpkeep, RemainingTtl, decode_upkeep, encode_upkeep
from protocol.errors import Corruption, ErrorCode
from protocol.protobuf.rpc_pb2 import (
    Compare,
    LeaseLeasesRequest,
    LeaseLeasesResponse,
    LeaseTimeToLiveResponse,
    PutRequest,
    RequestOp,
    TxnRequest,
)
from protocol.types import Index, LeaseId, Term
from storage.engine.engine import SLICE_ROWS
from storage.leases import LEASE_TTL_S_MAX, attached_count, lease_record, leases_from
from storage.mvcc.extent import Extent, estimate_reads
from testing.simulator.storage.store_driver import StoreDriver, attached_keys, finish_read

WHOLE = (b"\x00", b"\x00")
int64 = st.integers(-(1 << 63), (1 << 63) - 1)


def keys_of(store: StoreDriver) -> list[bytes]:
    return [pair.key for pair in store.range(*WHOLE).response.kvs]


def granted_lease(store: StoreDriver, lease: int) -> GrantedLease:
    """Return the grant as an upkeep entry names it."""
    record = lease_record(store.store.engine, lease)
    assert record is not None
    return GrantedLease(LeaseId(lease), record.granted)


def test_rule_45_grant_returns_id_and_ttl_and_makes_no_revision(store: StoreDriver) -> None:
    granted = store.grant(7).response
    assert (granted.ID, granted.TTL, granted.error, granted.header.revision) == (7, 60, "", 1)


def test_rule_45_used_id_and_too_long_ttl_are_refused(store: StoreDriver) -> None:
    store.grant(7)
    assert store.grant(7, 90).code == ErrorCode.LEASE_EXISTS
    assert store.grant(8, LEASE_TTL_S_MAX + 1).code == ErrorCode.LEASE_TTL_TOO_LARGE
    assert store.grant(8, LEASE_TTL_S_MAX).code == ErrorCode.OK
    assert store.grant(0).code == ErrorCode.LEASE_NOT_FOUND
    found, rest = leases_from(store.store.engine, b"", 10)
    assert [(lease, record.ttl_s) for lease, record in found] == [(7, 60), (8, LEASE_TTL_S_MAX)]
    assert rest == b""


def test_rule_14_put_requires_existing_lease(store: StoreDriver) -> None:
    """Alone and in a txn. Negative ids are valid."""
    assert store.put(b"k", lease=-3).code == ErrorCode.LEASE_NOT_FOUND
    txn = TxnRequest(success=[RequestOp(request_put=PutRequest(key=b"k", lease=-3))])
    assert store.one(txn).code == ErrorCode.LEASE_NOT_FOUND
    store.grant(-3)
    assert store.put(b"k", lease=-3).code == ErrorCode.OK
    assert store.one(txn).code == ErrorCode.OK
    assert store.range(b"k").response.kvs[0].lease == -3
    compare = Compare(key=b"k", target=Compare.LEASE, result=Compare.EQUAL, lease=-3)
    assert store.one(TxnRequest(compare=[compare])).response.succeeded


def test_rule_48_revoke_deletes_attached_keys_in_one_revision(store: StoreDriver) -> None:
    store.grant(7)
    store.grant(8)
    for key in (b"c", b"a", b"b\x00"):
        store.put(key, lease=7)
    store.put(b"other", lease=8)
    before = store.store.revision
    answer = store.revoke(7)
    assert answer.response.header.revision == before + 1 == store.store.revision
    assert keys_of(store) == [b"other"]
    assert store.revoke(7).code == ErrorCode.LEASE_NOT_FOUND
    store.delete(b"other")
    before = store.store.revision
    assert store.revoke(8).response.header.revision == before


def test_rule_48_history_before_revoke_is_readable(store: StoreDriver) -> None:
    store.grant(7)
    store.put(b"a", b"1", lease=7)
    at = store.store.revision
    store.revoke(7)
    assert store.range(b"a", revision=at).response.kvs[0].value == b"1"
    assert store.range(b"a").response.count == 0


def test_rule_50_last_put_decides_lease_of_key(store: StoreDriver) -> None:
    """A put without lease and a deletion detach the key; `ignore_lease` keeps its lease."""
    store.grant(7)
    store.grant(8)
    engine = store.store.engine
    for key in (b"stays", b"moves", b"leaves", b"goes"):
        store.put(key, lease=7)
    store.put(b"stays", ignore_lease=True)
    store.put(b"moves", lease=8)
    store.put(b"leaves")
    store.delete(b"goes")
    assert attached_keys(engine, 7) == [b"stays"]
    assert attached_keys(engine, 8) == [b"moves"]
    store.revoke(7)
    assert keys_of(store) == [b"leaves", b"moves"]


def test_leases_with_adjacent_ids_have_separate_keys(store: StoreDriver) -> None:
    for lease in (-1, -2, 1, (1 << 63) - 1, -(1 << 63)):
        store.grant(lease)
        store.put(b"%d" % lease, lease=lease)
        store.put(b"%d/" % lease, lease=lease)
    for lease in (-1, -2, 1, (1 << 63) - 1, -(1 << 63)):
        assert attached_keys(store.store.engine, lease) == [b"%d" % lease, b"%d/" % lease]
        assert [attached_count(store.store.engine, lease, at_most) for at_most in (0, 1, 2, 9)] == [0, 1, 2, 2]


def test_rule_49_each_expired_lease_makes_its_own_revision(store: StoreDriver) -> None:
    """Also if one entry expires several leases. A lease without keys makes no revision."""
    for lease in (1, 2, 3):
        store.grant(lease)
    store.put(b"a", lease=1)
    store.put(b"b", lease=1)
    store.put(b"c", lease=3)
    before = store.store.revision
    store.upkeep([granted_lease(store, lease) for lease in (1, 2, 3)])
    assert store.store.revision == before + 2
    assert keys_of(store) == []
    assert leases_from(store.store.engine, b"", 9) == ([], b"")
    assert store.store.leases.counters == {"granted": 3, "revoked": 3, "expired": 3, "deletes": 3}


def test_expiry_from_another_term_is_ignored(store: StoreDriver) -> None:
    """Only the leader of the entry's own term can expire leases (etcd#15247)."""
    store.grant(7)
    store.put(b"a", lease=7)
    store.upkeep([granted_lease(store, 7)], term=Term(store.term - 1))
    assert keys_of(store) == [b"a"]
    store.upkeep([granted_lease(store, 7)])
    assert keys_of(store) == []


def test_expiry_of_earlier_lease_keeps_new_lease_with_same_id(store: StoreDriver) -> None:
    """The entry names the grant, not only the id."""
    store.grant(7)
    old = granted_lease(store, 7)
    store.revoke(7)
    store.grant(7)
    store.put(b"a", lease=7)
    store.upkeep([old], [RemainingTtl(old.lease, old.granted, 5)])
    record = lease_record(store.store.engine, 7)
    assert record is not None
    assert record.remaining_ms == -1
    assert keys_of(store) == [b"a"]


def test_rule_50_remaining_time_is_stored_and_reset(store: StoreDriver) -> None:
    """It survives a restart; -1 resets it to the full time."""
    store.grant(7)
    name = granted_lease(store, 7)
    store.upkeep(recorded=[RemainingTtl(name.lease, name.granted, 12_345)])
    store.restart()
    record = lease_record(store.store.engine, 7)
    assert record is not None
    assert (record.ttl_s, record.remaining_ms) == (60, 12_345)
    store.upkeep(recorded=[RemainingTtl(name.lease, name.granted, -1)])
    assert lease_record(store.store.engine, 7) == record._replace(remaining_ms=-1)


def test_hash_kv_ignores_leases(store: StoreDriver) -> None:
    """As in etcd, HashKV covers only keys and revisions."""
    store.put(b"a")
    before = store.hash_kv().response.hash
    store.grant(7)
    assert store.hash_kv().response.hash == before


def test_ended_lease_frees_its_size(store: StoreDriver) -> None:
    """A lease counts 64 bytes. A new lease uses the freed space, so `size` does not grow."""
    before = (store.store.size, store.store.size_in_use)
    store.grant(7)
    taken = store.store.size
    assert taken == before[0] + 64
    store.revoke(7)
    assert (store.store.size, store.store.size_in_use) == (taken, before[1])
    store.grant(8)
    assert store.store.size == taken


def test_lease_changes_are_recorded_only_if_followed(store: StoreDriver) -> None:
    store.grant(7)
    assert store.store.leases.take_changes() == []
    store.store.leases.followed = True
    store.grant(8, 10)
    store.revoke(7)
    changes = store.store.leases.take_changes()
    assert [(change.lease, change.record is not None) for change in changes] == [(8, True), (7, False)]
    assert store.store.leases.take_changes() == []


@pytest.mark.parametrize("serial", [1, 2, 3])
def test_rule_47_leases_are_listed_by_id(store: StoreDriver, serial: int) -> None:
    """The order is that of the ids, because the store has no lessor."""
    wanted = [-5, 3, 4, 1 << 40][:serial]
    for lease in reversed(wanted):
        store.grant(lease)
    answer = store.read(ReadKind.LEASES, LeaseLeasesRequest(), LeaseLeasesResponse)
    assert [status.ID for status in answer.response.leases] == wanted
    assert answer.response.header.revision == 1


def test_list_of_leases_in_several_slices_is_of_one_moment(store: StoreDriver) -> None:
    """Otherwise it shows a lease together with one that was granted after its end."""
    leases = list(range(1, SLICE_ROWS + 2))
    for lease in leases:
        store.grant(lease)
    job = store.begin(ReadKind.LEASES, LeaseLeasesRequest())
    store.revoke(1)
    store.grant(1 << 40)
    assert [status.ID for status in LeaseLeasesResponse.FromString(finish_read(job)[1]).leases] == leases


@given(
    term=st.integers(0, 1 << 60),
    expired=st.lists(st.tuples(int64, st.integers(0, 1 << 60)), max_size=5),
    recorded=st.lists(st.tuples(int64, st.integers(0, 1 << 60), st.integers(-1, 1 << 60)), max_size=5),
)
def test_decoded_upkeep_equals_encoded_upkeep(
    term: int, expired: list[tuple[int, int]], recorded: list[tuple[int, int, int]]
) -> None:
    upkeep = LeaseUpkeep(
        Term(term),
        tuple(GrantedLease(LeaseId(lease), Index(granted)) for lease, granted in expired),
        tuple(RemainingTtl(LeaseId(lease), Index(granted), left) for lease, granted, left in recorded),
    )
    assert decode_upkeep(encode_upkeep(upkeep)) == upkeep


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x94\x02\x01\x90\x90", b"\x94\x01\x01\x91\x01\x90", b"\x01"])
def test_invalid_upkeep_raises_corruption(data: bytes) -> None:
    """The node must halt, because a member that skips the entry would differ from the others."""
    with pytest.raises(Corruption):
        decode_upkeep(data)


def test_rule_47_time_to_live_lists_all_attached_keys(store: StoreDriver) -> None:
    """They need several slices. If the lease has ended since the leader's answer, its TTL is -1."""
    keys = [b"%05d" % number for number in range(SLICE_ROWS + 1)]
    store.grant(7)
    store.do(*(PutRequest(key=key, lease=7) for key in keys))
    times = LeaseTimeToLiveResponse(ID=7, TTL=50, grantedTTL=60)
    found = store.read(ReadKind.LEASE_KEYS, times, LeaseTimeToLiveResponse).response
    assert (found.TTL, list(found.keys)) == (50, keys)
    store.revoke(7)
    found = store.read(ReadKind.LEASE_KEYS, times, LeaseTimeToLiveResponse).response
    assert (found.TTL, list(found.keys)) == (-1, [])


@pytest.mark.slow
def test_extent_follows_the_keys_of_a_lease_or_range(store: StoreDriver) -> None:
    store.grant(7)
    for number in range(1100):
        store.put(b"%04d" % number, lease=7 * (number < 40))
    extents = [Extent((), 7), Extent((), 8), Extent(((b"y", b"z"), (b"z", b"0"), (b"0300", b"0310")))]
    assert [estimate_reads(store.store, each) for each in extents] == [10, 0, 0]
    assert 100 < estimate_reads(store.store, Extent((WHOLE,))) <= 275

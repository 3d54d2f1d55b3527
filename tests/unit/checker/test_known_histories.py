"""The shortest history for each kind of wrong response, together with a correct variant."""

import pytest
from history_builder import HistoryBuilder, pair

from protocol.errors import ErrorCode
from protocol.protobuf.mvcc_pb2 import KeyValue
from protocol.protobuf.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
    TxnResponse,
)


@pytest.fixture
def builder() -> HistoryBuilder:
    """Return a history in which ``a`` was put as ``1`` at revision 2."""
    made = HistoryBuilder()
    made.put("a", "1").ok(2)
    return made


def cas(key: str, mod: int, value: str) -> TxnRequest:
    """Return a txn that puts the key if its newest revision is `mod`."""
    compare = Compare(key=key.encode(), target=Compare.MOD, mod_revision=mod)
    put = RequestOp(request_put=PutRequest(key=key.encode(), value=value.encode()))
    return TxnRequest(compare=[compare], success=[put])


def swapped(revision: int) -> TxnResponse:
    response = TxnResponse(succeeded=True)
    response.responses.add().response_put.header.revision = revision
    return response


# --- reads ----------------------------------------------------------------------------------------


def test_read_returns_writes_acknowledged_before_it_began(builder: HistoryBuilder) -> None:
    """A stale read is wrong, unless it is serializable or overlaps the write."""
    write = builder.put("a", "2")
    early = builder.get("a", "d")
    write.ok(3)
    early.shows(2, pair("a", "1", 2))
    builder.get("a", serializable=True).shows(2, pair("a", "1", 2))
    assert builder.holds()
    builder.get("a").shows(2, pair("a", "1", 2))
    assert not builder.holds()


def test_reads_never_go_back(builder: HistoryBuilder) -> None:
    """After one read has returned an unfinished write, no later read returns the state before it."""
    write, late = builder.put("a", "2", "w"), builder.get("a", "late")
    builder.get("a", "early").shows(3, pair("a", "2", 3, create=2, version=2))
    late.shows(2, pair("a", "1", 2))
    write.lost()
    assert builder.holds()
    builder.get("a", "later").shows(2, pair("a", "1", 2))
    assert not builder.holds()


def test_value_without_a_write_is_found(builder: HistoryBuilder) -> None:
    """The value has the revision of another write, or a revision that no write can have made."""
    builder.get("a").shows(2, pair("a", "x", 2))
    assert not builder.holds()
    other = HistoryBuilder()
    other.put("a", "1").ok(2)
    other.get("a").shows(3, pair("a", "x", 3, create=2, version=2))
    assert not other.holds()


@pytest.mark.parametrize(
    "wrong_pair",
    [
        pair("a", "1", 2, version=2),
        pair("a", "1", 2, create=1),
        pair("b", "1", 2),
        pair("a", "", 2),
    ],
)
def test_pair_with_one_wrong_field_is_found(builder: HistoryBuilder, wrong_pair: KeyValue) -> None:
    builder.get("a").shows(2, wrong_pair)
    assert not builder.holds()


def test_read_before_the_write_began_is_found(builder: HistoryBuilder) -> None:
    """A write of unknown outcome takes effect after its invocation too."""
    builder.get("a").shows(3, pair("a", "2", 3, create=2, version=2))
    builder.put("a", "2").lost()
    assert not builder.holds()


def test_listing_with_a_missing_pair_is_found(builder: HistoryBuilder) -> None:
    """Listings of a past revision and of one page are correct."""
    builder.put("b", "2").ok(3)
    builder.list().shows(3, pair("a", "1", 2), pair("b", "2", 3))
    builder.list(revision=2).shows(3, pair("a", "1", 2))
    builder.list(limit=1).ok(3, kvs=[pair("a", "1", 2)], count=2, more=True)
    assert builder.holds()
    builder.list().shows(3, pair("b", "2", 3))
    assert not builder.holds()


def test_serializable_read_returns_an_earlier_state(builder: HistoryBuilder) -> None:
    """It must not return a mixture of two states."""
    builder.put("b", "2").ok(3)
    builder.list(serializable=True).shows(1)
    builder.list(serializable=True).shows(2, pair("a", "1", 2))
    assert builder.holds()
    builder.list(serializable=True).shows(2, pair("b", "2", 3))
    assert not builder.holds()


def test_serializable_read_of_a_later_revision_is_found(builder: HistoryBuilder) -> None:
    """The revision was made after the read had returned."""
    builder.get("b", serializable=True).shows(3, pair("b", "2", 3))
    builder.put("b", "2").ok(3)
    assert not builder.holds()


# --- writes ---------------------------------------------------------------------------------------


def test_lost_update_is_found(builder: HistoryBuilder) -> None:
    """Two compare-and-swaps for the same revision cannot both succeed."""
    first, second = builder.call(cas("a", 2, "x"), "p"), builder.call(cas("a", 2, "y"), "q")
    first.ok(3, swapped(3))
    second.ok(3, TxnResponse())
    assert builder.holds()
    builder.call(cas("a", 2, "z")).ok(4, swapped(4))
    assert not builder.holds()


def test_lost_write_is_found(builder: HistoryBuilder) -> None:
    """A read at the revision of the write lacks the key."""
    builder.put("b", "2").ok(3)
    builder.get("b").shows(3)
    assert not builder.holds()


def test_write_that_is_applied_twice_is_found(builder: HistoryBuilder) -> None:
    """The second revision has no write."""
    builder.get("a").shows(3, pair("a", "1", 3, create=2, version=2))
    assert not builder.holds()


def test_two_writes_with_one_revision_are_found() -> None:
    builder = HistoryBuilder()
    first, second = builder.put("a", "1", "p"), builder.put("b", "2", "q")
    first.ok(2)
    second.ok(2)
    assert not builder.holds()


def test_revisions_against_real_time_are_found() -> None:
    """A write that begins after the response of another has a higher revision."""
    builder = HistoryBuilder()
    builder.put("a", "1").ok(3)
    builder.put("b", "2").ok(2)
    assert not builder.holds()


def test_revision_without_a_write_is_found(builder: HistoryBuilder) -> None:
    """A gap needs a write of unknown outcome."""
    unknown = builder.put("b", "2")
    builder.put("a", "3").ok(4)
    assert not builder.holds()
    unknown.lost()
    assert builder.holds()


def test_effect_of_a_failed_write_is_found(builder: HistoryBuilder) -> None:
    """A write of unknown outcome may have an effect."""
    write = builder.put("a", "2")
    seen = pair("a", "2", 3, create=2, version=2)
    builder.get("a").shows(3, seen)
    write.refused(ErrorCode.TOO_MANY_REQUESTS)
    assert not builder.holds()
    other = HistoryBuilder()
    other.put("a", "1").ok(2)
    write = other.put("a", "2")
    other.get("a").shows(3, seen)
    write.refused(ErrorCode.TIMEOUT)
    assert other.holds()


def test_unknown_write_takes_effect_once_at_any_time(builder: HistoryBuilder) -> None:
    """It may take effect after the client has given up, but not twice."""
    builder.put("a", "2").lost()
    builder.put("a", "3").ok(3)
    builder.get("a").shows(4, pair("a", "2", 4, create=2, version=3))
    assert builder.holds()
    builder.put("a", "4").ok(5)
    builder.get("a").shows(6, pair("a", "2", 6, create=2, version=5))
    assert not builder.holds()


def test_deleted_key_that_returns_is_found(builder: HistoryBuilder) -> None:
    """After a delete, a key exists only after another put."""
    builder.delete("a").ok(3, deleted=1)
    builder.put("b", "2").ok(4)
    builder.get("a").shows(4)
    assert builder.holds()
    builder.get("a").shows(4, pair("a", "1", 2))
    assert not builder.holds()


def test_delete_without_a_match_makes_no_revision(builder: HistoryBuilder) -> None:
    """Its response has the current revision, and the key must not exist."""
    builder.delete("b").ok(2)
    assert builder.holds()
    builder.delete("a").ok(2)
    assert not builder.holds()


def test_wrong_previous_pair_is_found(builder: HistoryBuilder) -> None:
    builder.put("a", "2", prev_kv=True).ok(3, prev_kv=pair("a", "1", 2))
    assert builder.holds()
    builder.delete("a", prev_kv=True).ok(4, deleted=1, prev_kvs=[pair("a", "1", 2)])
    assert not builder.holds()


# --- txns -----------------------------------------------------------------------------------------


def test_partial_effect_of_a_txn_is_found(builder: HistoryBuilder) -> None:
    puts = [RequestOp(request_put=PutRequest(key=key, value=b"2")) for key in (b"x", b"y")]
    response = TxnResponse(succeeded=True)
    for _ in puts:
        response.responses.add().response_put.header.revision = 3
    builder.call(TxnRequest(success=puts)).ok(3, response)
    builder.list().shows(3, pair("a", "1", 2), pair("x", "2", 3), pair("y", "2", 3))
    assert builder.holds()
    builder.list(serializable=True).shows(3, pair("a", "1", 2), pair("x", "2", 3))
    assert not builder.holds()


@pytest.mark.parametrize(
    ("compare", "succeeds"),
    [
        (Compare(key=b"a", target=Compare.VALUE, value=b"1"), True),
        (Compare(key=b"a", target=Compare.VALUE, result=Compare.NOT_EQUAL, value=b"1"), False),
        (Compare(key=b"a", target=Compare.VERSION, result=Compare.GREATER, version=0), True),
        (Compare(key=b"a", target=Compare.CREATE, result=Compare.LESS, create_revision=2), False),
        (Compare(key=b"a", target=Compare.MOD, mod_revision=2), True),
        (Compare(key=b"a", target=Compare.LEASE, lease=1), False),
        (Compare(key=b"b", target=Compare.VALUE, value=b""), False),
        (Compare(key=b"a", range_end=b"c", target=Compare.VERSION, version=1), True),
    ],
)
def test_compares_are_evaluated(compare: Compare, succeeds: bool) -> None:
    """Every target determines the branch, and a response with the other branch is wrong."""
    for is_wrong in (False, True):
        other = HistoryBuilder()
        other.put("a", "1").ok(2)
        other.call(TxnRequest(compare=[compare])).ok(2, TxnResponse(succeeded=succeeds != is_wrong))
        assert other.holds() != is_wrong


def test_range_in_a_txn_returns_earlier_puts_of_the_txn() -> None:
    builder = HistoryBuilder()
    put = RequestOp(request_put=PutRequest(key=b"a", value=b"1"))
    read = RequestOp(request_range=RangeRequest(key=b"a"))
    for seen, correct in ((2, True), (1, False)):
        response = TxnResponse(succeeded=True)
        response.responses.add().response_put.header.revision = 2
        inner = response.responses.add().response_range
        inner.header.revision = seen
        inner.kvs.append(pair("a", "1", 2))
        inner.count = 1
        builder.history.operations.clear()
        builder.call(TxnRequest(success=[put, read])).ok(2, response)
        assert builder.holds() == correct


def test_txn_at_a_revision_before_an_acknowledged_write_is_found(builder: HistoryBuilder) -> None:
    """This is correct only if all operations of the txn are serializable."""
    builder.put("b", "2").ok(3)
    absent = Compare(key=b"b", target=Compare.VERSION, version=0)
    for serializable in (True, False):
        read = RequestOp(request_range=RangeRequest(key=b"b", serializable=serializable))
        response = TxnResponse(succeeded=True)
        response.responses.add().response_range.header.revision = 2
        builder.call(TxnRequest(compare=[absent], success=[read])).ok(2, response)
        assert builder.holds() == serializable


# --- compaction and refusals ----------------------------------------------------------------------


def test_only_reads_below_the_compacted_revision_fail(builder: HistoryBuilder) -> None:
    builder.put("a", "2").ok(3)
    builder.put("a", "3").ok(4)
    builder.compact(3).ok(4)
    builder.get("a", revision=3).shows(4, pair("a", "2", 3, create=2, version=2))
    builder.get("a", revision=2).refused(ErrorCode.COMPACTED)
    builder.compact(3).refused(ErrorCode.COMPACTED)
    assert builder.holds()
    builder.get("a", revision=2).shows(4, pair("a", "1", 2))
    assert not builder.holds()


def test_compacted_error_without_a_compaction_is_found(builder: HistoryBuilder) -> None:
    """A compaction of unknown outcome explains the error."""
    unknown = builder.compact(2)
    builder.get("a", revision=1).refused(ErrorCode.COMPACTED)
    assert not builder.holds()
    unknown.lost()
    assert builder.holds()


def test_future_revision_error_for_an_existing_revision_is_found(builder: HistoryBuilder) -> None:
    """The revision was acknowledged before the read began."""
    builder.get("a", revision=3).refused(ErrorCode.FUTURE_REVISION)
    assert builder.holds()
    builder.get("a", revision=2).refused(ErrorCode.FUTURE_REVISION)
    assert not builder.holds()


def test_key_not_found_error_for_an_existing_key_is_found(builder: HistoryBuilder) -> None:
    """A put with `ignore_value` needs an existing key."""
    builder.call(PutRequest(key=b"b", ignore_value=True)).refused(ErrorCode.KEY_NOT_FOUND)
    assert builder.holds()
    builder.call(PutRequest(key=b"a", ignore_value=True)).refused(ErrorCode.KEY_NOT_FOUND)
    assert not builder.holds()


def test_unknown_delete_explains_missing_keys(builder: HistoryBuilder) -> None:
    """A range delete of unknown outcome can have made the revision without a successful write."""
    builder.put("b", "2").ok(3)
    gone = builder.call(DeleteRangeRequest(key=b"a", range_end=b"c"))
    builder.list().shows(4)
    assert not builder.holds()
    gone.lost()
    assert builder.holds()


def test_unreachable_revision_needs_no_search() -> None:
    """The header has a revision far above the number of writes."""
    builder = HistoryBuilder()
    builder.put("a", "1").ok(1 << 50)
    verdict = builder.verdict()
    assert verdict.answer == "not linearizable"
    assert verdict.steps == 0

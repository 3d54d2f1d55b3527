"""docs/reference/etcd-semantics.md, rules 52 to 55, as far as the store implements them: alarms, refused commands,
sizes.
"""

import random

from hypothesis import given
from hypothesis import strategies as st

from protocol.commands import CommandKind, Origin, ReadKind, encode_batch
from protocol.entries import EntryKind
from protocol.errors import ErrorCode
from protocol.messages.membership import MemberView
from protocol.protobuf import rpc_pb2 as rpc
from protocol.protobuf.rpc_pb2 import (
    CORRUPT,
    NONE,
    NOSPACE,
    AlarmRequest,
    AlarmResponse,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from protocol.types import Incarnation
from storage.mvcc.reads import begin_corrupt_store_read
from storage.mvcc.status import StatusFields, complete_status
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import MEMBER, StoreDriver

GET, ACTIVATE, DEACTIVATE = AlarmRequest.GET, AlarmRequest.ACTIVATE, AlarmRequest.DEACTIVATE
PUT_TXN = TxnRequest(failure=[RequestOp(request_put=PutRequest(key=b"t"))])
NESTED_PUT_TXN = TxnRequest(success=[RequestOp(request_txn=PUT_TXN)])
READ_TXN = TxnRequest(success=[RequestOp(request_range=RangeRequest(key=b"a"))])


def listed(store: StoreDriver, kind: int = NONE) -> list[tuple[int, int]]:
    answer = store.read(ReadKind.ALARMS, AlarmRequest(alarm=kind), AlarmResponse)  # type: ignore[arg-type]
    return [(each.memberID, each.alarm) for each in answer.response.alarms]


def test_rule_53_nospace_alarm_refuses_puts_and_grants(store: StoreDriver) -> None:
    """Txns with a put in any branch are refused too. Puts succeed again directly after the alarm is cleared."""
    store.put(b"a")
    store.grant(7)
    store.alarm(ACTIVATE, NOSPACE, 9)
    for refused in (store.put(b"b"), store.grant(8), store.one(PUT_TXN), store.one(NESTED_PUT_TXN)):
        assert refused.code == ErrorCode.NO_SPACE
    assert store.one(READ_TXN).response.succeeded
    assert store.delete(b"a").response.deleted == 1
    assert store.revoke(7).code == store.compact(2).code == ErrorCode.OK
    put, disarm = PutRequest(key=b"b"), AlarmRequest(action=DEACTIVATE, alarm=NOSPACE, memberID=9)
    codes = [answer.code for answer in store.do(put, disarm, put)]
    assert codes == [ErrorCode.NO_SPACE, ErrorCode.OK, ErrorCode.OK]


def test_rule_54_corrupt_alarm_refuses_all_writes(store: StoreDriver) -> None:
    """Reads are served. After the alarm is cleared, another alarm still applies."""
    store.put(b"a")
    store.grant(7)
    store.alarm(ACTIVATE, NOSPACE, 9)
    store.alarm(ACTIVATE, CORRUPT, 9)
    for refused in (store.put(b"b"), store.delete(b"a"), store.one(READ_TXN), store.compact(2), store.grant(8)):
        assert refused.code == ErrorCode.CORRUPT
    assert store.revoke(7).code == ErrorCode.CORRUPT
    assert store.range(b"a").response.count == 1
    store.alarm(DEACTIVATE, CORRUPT, 9)
    assert store.put(b"b").code == ErrorCode.NO_SPACE
    assert store.compact(2).code == ErrorCode.OK


def test_rule_55_alarms_are_listed_by_kind(store: StoreDriver) -> None:
    """NONE lists all and raises none. A response contains the alarm that the request raised or cleared."""
    assert not store.alarm(ACTIVATE, NONE, 9).response.alarms
    for member in (5, 3, 5):
        (raised,) = store.alarm(ACTIVATE, NOSPACE, member).response.alarms
        assert (raised.memberID, raised.alarm) == (member, NOSPACE)
    store.alarm(ACTIVATE, CORRUPT, 3)
    assert listed(store) == [(3, NOSPACE), (5, NOSPACE), (3, CORRUPT)]
    assert listed(store, CORRUPT) == [(3, CORRUPT)]
    assert len(store.alarm(GET, NOSPACE, 0).response.alarms) == 2
    assert store.status().errors == [
        "memberID:3 alarm:NOSPACE ",
        "memberID:5 alarm:NOSPACE ",
        "memberID:3 alarm:CORRUPT ",
    ]
    assert not store.alarm(DEACTIVATE, NOSPACE, 4).response.alarms
    assert [each.memberID for each in store.alarm(DEACTIVATE, NOSPACE, 5).response.alarms] == [5]
    assert listed(store) == [(3, NOSPACE), (3, CORRUPT)]


def test_rule_55_alarms_survive_restart(store: StoreDriver) -> None:
    """They are stored with the entry that raised them."""
    store.alarm(ACTIVATE, NOSPACE, 9)
    store.restart()
    assert listed(store) == [(9, NOSPACE)]
    assert store.put(b"a").code == ErrorCode.NO_SPACE


def test_rule_30_freed_space_is_used_before_size_grows(store: StoreDriver) -> None:
    """Compaction reduces `size_in_use` but not `size`, as in a database file."""
    for _ in range(10):
        store.put(b"k", b"v" * 100)
    taken = store.store.size
    assert taken == store.store.size_in_use
    store.compact(11)
    store.finish_compaction()
    assert (store.store.size, store.store.size_in_use < taken // 5) == (taken, True)
    for _ in range(5):
        store.put(b"k", b"v" * 100)
    assert store.store.size == taken
    store.restart()
    assert store.store.size == taken
    for _ in range(10):
        store.put(b"k", b"v" * 100)
    assert store.store.size == store.store.size_in_use > taken


def test_command_of_node_needs_no_permission(store: StoreDriver) -> None:
    """A node can raise an alarm while authentication is enabled."""
    store.one(rpc.AuthUserAddRequest(name="root", options={"no_password": True}))
    store.one(rpc.AuthUserGrantRoleRequest(user="root", role="root"))
    assert store.one(rpc.AuthEnableRequest()).code == ErrorCode.OK
    assert store.alarm(ACTIVATE, NOSPACE, 9).code == ErrorCode.USER_EMPTY
    request = AlarmRequest(action=ACTIVATE, alarm=NOSPACE, memberID=9)
    origin = Origin(MEMBER, Incarnation(2), 1)
    body = bytes((CommandKind.ALARM,)) + request.SerializeToString()
    applied = store.apply(EntryKind.COMMANDS, encode_batch(origin, [CommandKind.AS_NODE, body]))
    assert applied.results[0][0] == ErrorCode.OK
    assert list(store.store.alarms.raised) == [(NOSPACE, 9)]


@given(kind=st.integers(-(1 << 31), (1 << 31) - 1), member=st.integers(0, (1 << 64) - 1))
def test_alarm_of_unknown_kind_is_stored(kind: int, member: int) -> None:
    """Enums of proto3 accept unknown numbers, so a client can raise such an alarm."""
    disk = SimDisk(random.Random(0))
    store = StoreDriver(lambda: SimEngine(disk, "store"))
    store.alarm(ACTIVATE, kind, member)  # type: ignore[arg-type]
    store.restart(crash=True)
    assert listed(store) == ([(member, kind)] if kind else [])
    assert len(store.status().errors) == len(listed(store))


def test_corrupt_store_refuses_ranges_and_reports_its_status(store: StoreDriver) -> None:
    """The status tells the operator why."""
    store.alarm(ACTIVATE, CORRUPT, 9)
    header, fields = store.store.header(store.store.revision), StatusFields(0, 0)
    body = rpc.RangeRequest(key=b"a").SerializeToString()
    assert begin_corrupt_store_read(store.store, ReadKind.RANGE, body, header, fields) == (ErrorCode.CORRUPT, b"")
    _, body = begin_corrupt_store_read(store.store, ReadKind.STATUS, b"", header, fields)
    learner = MemberView(9, "n", (), (), is_learner=True)
    status = rpc.StatusResponse.FromString(complete_status(body, 9, 8, 2, [learner]))
    assert (status.header.revision, status.leader, status.isLearner) == (1, 8, True)
    assert ["CORRUPT" in error for error in status.errors] == [True]

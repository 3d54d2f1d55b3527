"""docs/reference/etcd-semantics.md, rule 71 for version 3.7.5, and rules 27 and 28 for Hash and Defragment."""

import pytest

from protocol.commands import ReadKind
from protocol.errors import WIRE_ERRORS, ErrorCode
from protocol.protobuf.rpc_pb2 import DowngradeRequest, DowngradeResponse, HashRequest, HashResponse
from testing.simulator.storage.store_driver import StoreDriver

VALIDATE, ENABLE, CANCEL = DowngradeRequest.VALIDATE, DowngradeRequest.ENABLE, DowngradeRequest.CANCEL


def validate(store: StoreDriver, version: str) -> tuple[ErrorCode, str]:
    answer = store.read(ReadKind.DOWNGRADE_VALIDATE, DowngradeRequest(version=version), DowngradeResponse)
    return answer.code, answer.response.version if answer.response else ""


@pytest.mark.parametrize(
    ("version", "code"),
    [
        ("3.6", ErrorCode.OK),
        ("3.6.0", ErrorCode.OK),
        ("3.5.0", ErrorCode.INVALID_DOWNGRADE_TARGET),
        ("3.7.0", ErrorCode.INVALID_DOWNGRADE_TARGET),
        ("3.6.14", ErrorCode.INVALID_DOWNGRADE_TARGET),
        ("", ErrorCode.WRONG_DOWNGRADE_FORMAT),
        ("3.6.x", ErrorCode.WRONG_DOWNGRADE_FORMAT),
        ("three", ErrorCode.WRONG_DOWNGRADE_FORMAT),
    ],
)
def test_rule_71_target_must_be_one_minor_version_below(store: StoreDriver, version: str, code: ErrorCode) -> None:
    """The patch version can be omitted. VALIDATE returns the cluster's version and changes nothing."""
    assert validate(store, version) == (code, "" if code else "3.7")
    assert store.one(DowngradeRequest(action=ENABLE, version=version)).code == code
    assert bool(store.status().downgradeInfo.enabled) == (code == ErrorCode.OK)


def test_rule_71_second_downgrade_is_refused_until_cancel(store: StoreDriver) -> None:
    """Status has the target, also after a restart. CANCEL always succeeds."""
    assert store.one(DowngradeRequest(action=CANCEL)).response.version == "3.7"
    assert store.one(DowngradeRequest(action=ENABLE, version="3.6")).response.version == "3.7"
    store.restart()
    assert store.status().downgradeInfo.targetVersion == "3.6.0"
    for code in (validate(store, "3.6")[0], store.one(DowngradeRequest(action=ENABLE, version="3.6")).code):
        assert code == ErrorCode.DOWNGRADE_IN_PROCESS
    assert store.one(DowngradeRequest(action=CANCEL)).code == ErrorCode.OK
    assert store.status().HasField("downgradeInfo")  # Go clients read its fields without a check
    assert not store.status().downgradeInfo.enabled
    assert validate(store, "3.6")[0] == ErrorCode.OK
    assert WIRE_ERRORS[ErrorCode.DOWNGRADE_IN_PROCESS].text == "etcdserver: cluster has a downgrade job in progress"


def whole_hash(store: StoreDriver) -> int:
    return int(store.read(ReadKind.HASH, HashRequest(), HashResponse).response.hash)


def test_rule_27_hash_includes_leases_and_ignores_compaction_progress(store: StoreDriver) -> None:
    """Unlike HashKV, it covers all replicated tables."""
    for _ in range(5):
        store.put(b"k")
    before = whole_hash(store)
    store.grant(7)
    assert whole_hash(store) != before
    store.revoke(7)
    assert whole_hash(store) == before
    store.compact(4)
    compacted = whole_hash(store)
    store.finish_compaction()
    assert whole_hash(store) == compacted


def test_rule_28_defragmentation_reduces_size_to_size_in_use(store: StoreDriver) -> None:
    """Compaction alone does not. The new size survives a restart."""
    for _ in range(5):
        store.put(b"k", b"v" * 100)
    store.compact(6)
    store.finish_compaction()
    in_use = store.store.size_in_use
    assert store.store.size > in_use
    store.store.defragmented()
    store.check()
    store.restart()
    assert (store.store.size, store.store.size_in_use) == (in_use, in_use)

"""Builds a store from the database and the log of an etcd member.

etcd writes its database with a delay, so the last entries of the log are applied to it again.
Invariant: pairs, revisions, hashes, leases, users, roles and alarms are those that etcd has after the last entry.
"""

from collections.abc import Callable
from struct import Struct
from typing import Final, NamedTuple

from protocol.errors import Corruption
from protocol.types import NO_MEMBER, Index
from storage.engine.engine_interface import Engine
from storage.etcd_log.etcd_request_translation import LogTranslation
from storage.etcd_log.etcd_wal import EtcdLog
from storage.mvcc.mvcc_store import MvccStore
from storage.snapshots.bbolt_file import BoltFile
from storage.snapshots.snapshot_file_contents import StoreBuilder

_U64: Final = Struct(">Q")


class AppliedRules(NamedTuple):
    """What etcd takes from its configuration when it applies a request."""

    lease_ttl_s_min: int
    hash_password: Callable[[str], bytes]


def consistent_index(database: BoltFile) -> Index:
    """Return the index of the last entry that is applied in etcd's database."""
    stored = database.value(b"meta", b"consistent_index")
    return Index(_U64.unpack(stored)[0] if stored is not None and len(stored) == _U64.size else 0)


def build_store(engine: Engine, database: BoltFile, log: EtcdLog, rules: AppliedRules) -> MvccStore:
    """Fill an empty engine with all that etcd's member has; return the open store.

    Raises:
        Corruption: the database or the log is damaged, or they do not belong together.
    """
    applied = consistent_index(database)
    if applied > log.last.index:
        raise Corruption(f"etcd's database has applied entry {applied}, and its log ends at entry {log.last.index}")
    StoreBuilder(engine, log.term_at(applied), applied).build(database, keep_alarms=True)
    # Without a member id the store builds no responses.
    store = MvccStore(engine, log.cluster, NO_MEMBER)
    translation = LogTranslation(engine, log.member, rules.lease_ttl_s_min, rules.hash_password)
    for entry in log.entries(applied):
        store.apply(translation.translate(entry))
    store.save_counts()
    return store

"""The response to `Maintenance.Status`: the applier writes the fields of the store, the gateway adds those of raft."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from protocol.errors import WIRE_ERRORS, ErrorCode
from protocol.messages.membership import MemberView
from protocol.protobuf.rpc_pb2 import StatusResponse
from protocol.types import NO_MEMBER, MemberId, Term
from protocol.versions import ETCD_VERSION, STORAGE_VERSION
from storage.mvcc.store import MvccStore

BASE_BYTES: Final = 16 * 1024
"""Added to the logical sizes of the store that clients see. The file of a new etcd is not empty either, and etcdctl
divides by its size.
"""


class StatusFields(NamedTuple):
    """Fields of a StatusResponse that the store does not know."""

    commit: int
    quota_bytes: int


def status_body(store: MvccStore, header: bytes, fields: StatusFields) -> bytes:
    """Return a StatusResponse without leader, current term and learner flag, which `complete_status` appends.

    Protobuf merges appended fields, so an appended `raftTerm` replaces the applied term.
    """
    status = StatusResponse(
        version=ETCD_VERSION,
        dbSize=BASE_BYTES + store.size,
        raftIndex=max(fields.commit, store.applied),
        raftTerm=store.term,
        raftAppliedIndex=store.applied,
        dbSizeInUse=BASE_BYTES + store.size_in_use,
        storageVersion=STORAGE_VERSION,
        dbSizeQuota=fields.quota_bytes,
        errors=store.alarms.texts(),
        downgradeInfo=store.downgrade.info(),
    )
    return header + status.SerializeToString()


def complete_status(
    body: bytes, member: MemberId, leader: MemberId, term: Term, members: Sequence[MemberView]
) -> bytes:
    """Return a StatusResponse with the leader, the term and the role of this member added.

    Protobuf allows concatenation. The error for a missing leader goes first, as in etcd.
    """
    learner = any(view.is_learner for view in members if view.member == member)
    head = StatusResponse(errors=[WIRE_ERRORS[ErrorCode.NO_LEADER].text] if leader == NO_MEMBER else [])
    tail = StatusResponse(leader=leader, raftTerm=term, isLearner=learner)
    return head.SerializeToString() + body + tail.SerializeToString()

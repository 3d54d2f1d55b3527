"""A queue of keys below a prefix, for locks and elections: the oldest key is first.

Keys have etcd's form `name/lease-in-hex`. Functions that return `Steps` are parts of flows (`service_sessions`).
Invariants: keys are ordered by create revision; each waiter watches only the key before its own, so that a deletion
wakes one waiter.
"""

from typing import Final

from actors.gateway.rpc_table import METHODS
from actors.gateway.services.service_sessions import Refused, Steps, WaitForEvents, ask
from actors.gateway.watch.watch_responses import NO_PUT
from protocol.errors import ErrorCode
from protocol.protobuf import mvcc_pb2 as mvcc
from protocol.protobuf import rpc_pb2 as rpc

TXN: Final = METHODS[b"/etcdserverpb.KV/Txn"]
RANGE: Final = METHODS[b"/etcdserverpb.KV/Range"]
DELETE: Final = METHODS[b"/etcdserverpb.KV/DeleteRange"]
_REVOKE: Final = METHODS[b"/etcdserverpb.Lease/LeaseRevoke"]


def queue_prefix(name: bytes) -> bytes:
    """Return the prefix of the queue for `name`."""
    return name + b"/"


def queue_key(prefix: bytes, lease: int) -> bytes:
    """Return the key of a lease in a queue."""
    return prefix + f"{lease:x}".encode()


def queue_range_end(prefix: bytes) -> bytes:
    """Return the range end of a queue, whose prefix ends with a slash."""
    return prefix[:-1] + b"0"


def oldest_key_request(prefix: bytes) -> rpc.RangeRequest:
    """Return the request for the first key of a queue."""
    return rpc.RangeRequest(
        key=prefix,
        range_end=queue_range_end(prefix),
        limit=1,
        sort_target=rpc.RangeRequest.CREATE,
        sort_order=rpc.RangeRequest.ASCEND,
    )


def created_at(key: bytes, revision: int) -> rpc.Compare:
    """Return the compare that holds if `key` was created at `revision`, or does not exist if that is 0."""
    return rpc.Compare(key=key, target=rpc.Compare.CREATE, result=rpc.Compare.EQUAL, create_revision=revision)


def leave_queue(key: bytes, created: int, lease: int, *, granted: bool) -> Steps[None]:
    """Delete the key that was created at `created`; if that fails, it is deleted when its lease expires."""
    try:
        if granted:
            yield from ask(_REVOKE, rpc.LeaseRevokeRequest(ID=lease), rpc.LeaseRevokeResponse, repeatable=True)
        elif created:
            delete = rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=key))
            request = rpc.TxnRequest(compare=[created_at(key, created)], success=[delete])
            yield from ask(TXN, request, rpc.TxnResponse, repeatable=True)
    except Refused:
        return


def await_turn(prefix: bytes, created: int) -> Steps[None]:
    """Wait until the queue has no key that was created before `created`."""
    newest_older_key = rpc.RangeRequest(
        key=prefix,
        range_end=queue_range_end(prefix),
        limit=1,
        sort_target=rpc.RangeRequest.CREATE,
        sort_order=rpc.RangeRequest.DESCEND,
        max_create_revision=created - 1,
        keys_only=True,
    )
    while True:
        found = yield from ask(RANGE, newest_older_key, rpc.RangeResponse, repeatable=True)
        if not found.kvs:
            return
        try:
            yield WaitForEvents(found.kvs[0].key, b"", found.header.revision + 1, NO_PUT)
        except Refused as refused:
            # The deletion may be compacted; then read the current state again.
            if refused.code != ErrorCode.COMPACTED:
                raise


def read_key(key: bytes) -> Steps[tuple[mvcc.KeyValue | None, rpc.ResponseHeader]]:
    """Return a key's pair, or None, and the response header."""
    found = yield from ask(RANGE, rpc.RangeRequest(key=key), rpc.RangeResponse, repeatable=True)
    return (found.kvs[0] if found.kvs else None), found.header

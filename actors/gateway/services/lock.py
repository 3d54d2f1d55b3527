"""etcd's Lock service as flows, and the queue of keys below a prefix that it shares with elections.

Keys have etcd's form `name/lease-in-hex`, and the oldest one has the lock. Each waiter watches only the key before its
own, so that a deletion wakes one waiter.
Invariants: a client holds the lock when Lock returns success; a Lock that fails or whose client is gone deletes its
key, or, if the store does not answer, leaves that to the end of the lease.
"""

from typing import Final

from actors.gateway.core.methods import STORE, Method, parsed
from actors.gateway.services.flows import CallEnded, Flow, Flows, Respond, Steps, WaitForEvents, ask
from actors.gateway.services.kv.methods import DELETE, RANGE, TXN
from actors.gateway.services.lease import GRANT, REVOKE
from actors.gateway.services.watch.responses import NO_PUT
from protocol import rpcs
from protocol.errors import ClientError, ErrorCode
from protocol.protobuf import lock_pb2 as lock
from protocol.protobuf import mvcc_pb2 as mvcc
from protocol.protobuf import rpc_pb2 as rpc

SESSION_TTL_S: Final = 60
"""TTL of the lease for a client without one; it gets no keep-alives."""

LOCK: Final = Method(rpcs.LOCK, "v3lockpb.Lock", "Lock", parsed(lock.LockRequest, None), STORE, ("/lock/lock",))
UNLOCK: Final = Method(
    rpcs.UNLOCK, "v3lockpb.Lock", "Unlock", parsed(lock.UnlockRequest, None), STORE, ("/lock/unlock",), is_release=True
)
METHODS: Final = (LOCK, UNLOCK)


def register(flows: Flows) -> None:
    flows.serve(LOCK, lock.LockRequest, _lock)
    flows.serve(UNLOCK, lock.UnlockRequest, _unlock)


def _lock(request: lock.LockRequest, respond: Respond) -> Flow:
    prefix = queue_prefix(request.name)
    lease, granted = yield from session_lease(request.lease)
    key = queue_key(prefix, lease)
    created = 0
    try:
        created, header, is_first = yield from _join_queue(prefix, key, lease)
        if not is_first:
            yield from await_turn(prefix, created)
            pair, header = yield from read_key(key)
            # The lease may have expired during the wait; then another client has the lock.
            if pair is None or pair.create_revision != created:
                raise ClientError(ErrorCode.SESSION_EXPIRED)
    except ClientError, CallEnded:
        yield from leave_queue(key, created, lease, granted=granted)
        raise
    if not respond(lock.LockResponse(header=header, key=key)):
        yield from leave_queue(key, created, lease, granted=granted)


def _join_queue(prefix: bytes, key: bytes, lease: int) -> Steps[tuple[int, rpc.ResponseHeader, bool]]:
    """Add `key` if it is missing; return its create revision, the response header, and whether it is first."""
    put = rpc.RequestOp(request_put=rpc.PutRequest(key=key, lease=lease))
    get = rpc.RequestOp(request_range=rpc.RangeRequest(key=key))
    first = rpc.RequestOp(request_range=oldest_key_request(prefix))
    request = rpc.TxnRequest(compare=[created_at(key, 0)], success=[put, first], failure=[get, first])
    answer = yield from ask(TXN, request, rpc.TxnResponse, repeatable=True, is_new_work=True)
    created: int = answer.header.revision
    if not answer.succeeded:
        created = answer.responses[0].response_range.kvs[0].create_revision
    owners = answer.responses[1].response_range.kvs
    return created, answer.header, not owners or owners[0].create_revision == created


def _unlock(request: lock.UnlockRequest, respond: Respond) -> Flow:
    answer = yield from ask(DELETE, rpc.DeleteRangeRequest(key=request.key), rpc.DeleteRangeResponse, repeatable=True)
    respond(lock.UnlockResponse(header=answer.header))


# --- the queue -------------------------------------------------------------------------------------


def session_lease(lease: int) -> Steps[tuple[int, bool]]:
    """Return the client's lease and False, or a new lease and True if the client has none."""
    if lease:
        return lease, False
    # Not repeated: a lease of an unknown grant expires.
    request = rpc.LeaseGrantRequest(TTL=SESSION_TTL_S)
    granted = yield from ask(GRANT, request, rpc.LeaseGrantResponse, repeatable=False, is_new_work=True)
    return granted.ID, True


def queue_prefix(name: bytes) -> bytes:
    return name + b"/"


def queue_key(prefix: bytes, lease: int) -> bytes:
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
            yield from ask(REVOKE, rpc.LeaseRevokeRequest(ID=lease), rpc.LeaseRevokeResponse, repeatable=True)
        elif created:
            delete = rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=key))
            request = rpc.TxnRequest(compare=[created_at(key, created)], success=[delete])
            yield from ask(TXN, request, rpc.TxnResponse, repeatable=True)
    except ClientError:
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
        except ClientError as refused:
            # The deletion may be compacted; then read the current state again.
            if refused.code != ErrorCode.COMPACTED:
                raise


def read_key(key: bytes) -> Steps[tuple[mvcc.KeyValue | None, rpc.ResponseHeader]]:
    """Return a key's pair, or None, and the response header."""
    found = yield from ask(RANGE, rpc.RangeRequest(key=key), rpc.RangeResponse, repeatable=True)
    return (found.kvs[0] if found.kvs else None), found.header

"""etcd's lock service as flows: the oldest key of a queue has the lock.

Invariants: a client holds the lock when Lock returns success; a Lock that fails or whose client is gone deletes its
key, or, if the store does not answer, leaves that to the end of the lease.
"""

from typing import Final

from actors.gateway.services.lock_and_election_leases import session_lease
from actors.gateway.services.lock_queue import (
    DELETE,
    TXN,
    await_turn,
    created_at,
    leave_queue,
    oldest_key_request,
    queue_key,
    queue_prefix,
    read_key,
)
from actors.gateway.services.service_sessions import CallEnded, Flow, Refused, Respond, Service, Steps, ask
from protocol.errors import ErrorCode
from protocol.protobuf import lock_pb2 as lock
from protocol.protobuf import rpc_pb2 as rpc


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
                raise Refused(ErrorCode.SESSION_EXPIRED)
    except (Refused, CallEnded):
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
    answer = yield from ask(TXN, request, rpc.TxnResponse, repeatable=True)
    created: int = answer.header.revision
    if not answer.succeeded:
        created = answer.responses[0].response_range.kvs[0].create_revision
    owners = answer.responses[1].response_range.kvs
    return created, answer.header, not owners or owners[0].create_revision == created


def _unlock(request: lock.UnlockRequest, respond: Respond) -> Flow:
    answer = yield from ask(DELETE, rpc.DeleteRangeRequest(key=request.key), rpc.DeleteRangeResponse, repeatable=True)
    respond(lock.UnlockResponse(header=answer.header))


LOCK: Final = Service(lock.LockRequest, _lock)
UNLOCK: Final = Service(lock.UnlockRequest, _unlock)

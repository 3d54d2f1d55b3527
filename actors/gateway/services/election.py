"""etcd's election service as flows: each candidate has a key in a queue, and the oldest key is the leader's.

Invariants: a candidate is the leader when Campaign returns success; Proclaim and Resign check the key's create
revision, so that a former leader changes nothing; Observe sends each value of a leader in the order of revisions.
"""

from typing import Final

from actors.gateway.core.methods import STORE, Method, StreamMethod, parsed
from actors.gateway.services.flows import CallEnded, Flow, Flows, Respond, Steps, WaitForEvents, ask
from actors.gateway.services.kv.methods import RANGE, TXN
from actors.gateway.services.lock import (
    await_turn,
    created_at,
    leave_queue,
    oldest_key_request,
    queue_key,
    queue_prefix,
    queue_range_end,
    read_key,
    session_lease,
)
from actors.gateway.services.watch.responses import NO_DELETE
from protocol import rpcs
from protocol.errors import ClientError, ErrorCode
from protocol.protobuf import election_pb2 as election
from protocol.protobuf import mvcc_pb2 as mvcc
from protocol.protobuf import rpc_pb2 as rpc

_ELECTION: Final = "v3electionpb.Election"
CAMPAIGN: Final = Method(
    rpcs.CAMPAIGN, _ELECTION, "Campaign", parsed(election.CampaignRequest, None), STORE, ("/election/campaign",)
)
PROCLAIM: Final = Method(
    rpcs.PROCLAIM, _ELECTION, "Proclaim", parsed(election.ProclaimRequest, None), STORE, ("/election/proclaim",)
)
LEADER: Final = Method(
    rpcs.LEADER, _ELECTION, "Leader", parsed(election.LeaderRequest, None), STORE, ("/election/leader",)
)
RESIGN: Final = Method(
    rpcs.RESIGN,
    _ELECTION,
    "Resign",
    parsed(election.ResignRequest, None),
    STORE,
    ("/election/resign",),
    is_release=True,
)
OBSERVE: Final = StreamMethod(rpcs.OBSERVE, _ELECTION, "Observe", ("/election/observe",))
METHODS: Final = (CAMPAIGN, PROCLAIM, LEADER, RESIGN, OBSERVE)


def register(flows: Flows) -> None:
    flows.serve(CAMPAIGN, election.CampaignRequest, _campaign)
    flows.serve(PROCLAIM, election.ProclaimRequest, _proclaim)
    flows.serve(LEADER, election.LeaderRequest, _leader)
    flows.serve(RESIGN, election.ResignRequest, _resign)
    flows.serve(OBSERVE, election.LeaderRequest, _observe)


def _campaign(request: election.CampaignRequest, respond: Respond) -> Flow:
    prefix = queue_prefix(request.name)
    lease, granted = yield from session_lease(request.lease)
    key = queue_key(prefix, lease)
    created = 0
    try:
        created, header, is_new = yield from _add_candidate(key, lease, request.value)
        if not is_new:
            header = yield from _proclaim_unless_equal(key, created, lease, request.value, header)
        yield from await_turn(prefix, created)
        pair, _ = yield from read_key(key)
        # The lease may have expired during the wait, and the key with it.
        if pair is None or pair.create_revision != created:
            raise ClientError(ErrorCode.NOT_ELECTED)
    except ClientError, CallEnded:
        yield from leave_queue(key, created, lease, granted=granted)
        raise
    leader_key = election.LeaderKey(name=request.name, key=key, rev=created, lease=lease)
    if not respond(election.CampaignResponse(header=header, leader=leader_key)):
        yield from leave_queue(key, created, lease, granted=granted)


def _add_candidate(key: bytes, lease: int, value: bytes) -> Steps[tuple[int, rpc.ResponseHeader, bool]]:
    """Add `key` if it is missing; return its create revision, the response header, and whether it is new."""
    put = rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=value, lease=lease))
    get = rpc.RequestOp(request_range=rpc.RangeRequest(key=key))
    request = rpc.TxnRequest(compare=[created_at(key, 0)], success=[put], failure=[get])
    answer = yield from ask(TXN, request, rpc.TxnResponse, repeatable=True, is_new_work=True)
    if answer.succeeded:
        return answer.header.revision, answer.header, True
    return answer.responses[0].response_range.kvs[0].create_revision, answer.header, False


def _proclaim_unless_equal(
    key: bytes, created: int, lease: int, value: bytes, header: rpc.ResponseHeader
) -> Steps[rpc.ResponseHeader]:
    """Change the value of an existing candidate if it differs; return `header`."""
    pair, _ = yield from read_key(key)
    if pair is None or pair.value != value:
        yield from _proclaim_value(key, created, lease, value)
    return header


def _proclaim_value(
    key: bytes, created: int, lease: int, value: bytes, *, is_new_work: bool = False
) -> Steps[rpc.ResponseHeader]:
    """Change a candidate's value.

    Raises:
        ClientError: the key that was created at `created` does not exist any more.
    """
    put = rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=value, lease=lease))
    request = rpc.TxnRequest(compare=[created_at(key, created)], success=[put])
    answer = yield from ask(TXN, request, rpc.TxnResponse, repeatable=True, is_new_work=is_new_work)
    if not answer.succeeded:
        raise ClientError(ErrorCode.NOT_ELECTED)
    return answer.header


def _proclaim(request: election.ProclaimRequest, respond: Respond) -> Flow:
    if not request.HasField("leader"):
        raise ClientError(ErrorCode.LEADER_KEY_MISSING)
    leader = request.leader
    lease, _ = yield from session_lease(leader.lease)
    header = yield from _proclaim_value(leader.key, leader.rev, lease, request.value, is_new_work=True)
    respond(election.ProclaimResponse(header=header))


def _resign(request: election.ResignRequest, respond: Respond) -> Flow:
    if not request.HasField("leader"):
        raise ClientError(ErrorCode.LEADER_KEY_MISSING)
    leader = request.leader
    delete = rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=leader.key))
    txn = rpc.TxnRequest(compare=[created_at(leader.key, leader.rev)], success=[delete])
    answer = yield from ask(TXN, txn, rpc.TxnResponse, repeatable=True)
    respond(election.ResignResponse(header=answer.header))


def _leader(request: election.LeaderRequest, respond: Respond) -> Flow:
    found = yield from ask(
        RANGE, oldest_key_request(queue_prefix(request.name)), rpc.RangeResponse, repeatable=True, is_new_work=True
    )
    if not found.kvs:
        raise ClientError(ErrorCode.NOBODY_ELECTED)
    respond(election.LeaderResponse(header=found.header, kv=found.kvs[0]))


def _observe(request: election.LeaderRequest, respond: Respond) -> Flow:
    prefix = queue_prefix(request.name)
    while True:
        try:
            yield from _observe_one(prefix, respond)
        except ClientError as refused:
            # The next events are compacted; start again from the current state.
            if refused.code != ErrorCode.COMPACTED:
                raise


def _observe_one(prefix: bytes, respond: Respond) -> Steps[None]:
    """Send each value of the current leader, or else of the next one, until its key is deleted.

    Values live only in the functions below, so that an observer keeps none while it waits.
    """
    header = rpc.ResponseHeader()
    key = yield from _send_leader(prefix, header, respond)
    while _send_values((yield WaitForEvents(key, b"", header.revision + 1)), header, respond):
        pass


def _send_leader(prefix: bytes, header: rpc.ResponseHeader, respond: Respond) -> Steps[bytes]:
    """Send the current leader, or else the next one; return its key, and set `header` to that of the response."""
    found = yield from ask(RANGE, oldest_key_request(prefix), rpc.RangeResponse, repeatable=True)
    header.CopyFrom(found.header)
    if found.kvs:
        pair = found.kvs[0]
    else:
        events: list[mvcc.Event] = yield WaitForEvents(prefix, queue_range_end(prefix), header.revision + 1, NO_DELETE)
        pair = events[0].kv
        header.revision = pair.mod_revision
    respond(election.LeaderResponse(header=header, kv=pair))
    return pair.key


def _send_values(events: list[mvcc.Event], header: rpc.ResponseHeader, respond: Respond) -> bool:
    """Send the leader's new values and advance `header`; return False if its key is deleted."""
    for event in events:
        if event.type == mvcc.Event.DELETE:
            return False
        header.revision = event.kv.mod_revision
        respond(election.LeaderResponse(header=header, kv=event.kv))
    return True

"""Normalizes the responses of two stores for comparison: removes ids, terms and random fields, and sorts equal rows.

etcd's sort is not stable: the order of rows with equal sort fields is random, and so is which of them a limit removes.
Everything else is deterministic.
"""

from collections.abc import Sequence
from typing import Any, Final

from google.protobuf.message import Message

from protocol.protobuf import mvcc_pb2 as mvcc
from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.random_requests.requests_to_all_rpcs import Step
from testing.chaos.random_requests.rpc_transports import CallResult

Answer = tuple[str, Any]
"""The name of a gRPC status, and the response or the error text."""
_RANDOM_FIELDS: Final[dict[type[Message], tuple[str, ...]]] = {
    rpc.AuthenticateResponse: ("token",),
    rpc.HashResponse: ("hash",),
    rpc.AlarmResponse: ("header",),  # etcd 3.4 has no header
    rpc.StatusResponse: tuple(name for name in rpc.StatusResponse.DESCRIPTOR.fields_by_name if name != "isLearner"),
    rpc.MemberListResponse: ("members",),
    rpc.MemberAddResponse: ("member", "members"),
    rpc.MemberRemoveResponse: ("members",),
    rpc.MemberUpdateResponse: ("members",),
    rpc.MemberPromoteResponse: ("members",),
    rpc.SnapshotResponse: tuple(rpc.SnapshotResponse.DESCRIPTOR.fields_by_name),
}
"""Fields with ids, sizes, secrets or times."""


def comparable(request: Message, answer: Answer) -> Answer:
    """Return `answer` without the parts that may differ."""
    status, response = answer
    if status != "OK":
        return answer
    response = type(response).FromString(response.SerializeToString())
    for field in ("cluster_id", "member_id", "raft_term"):
        response.header.ClearField(field)
    if isinstance(response, rpc.HashKVResponse):
        response.ClearField("hash_revision")  # etcd 3.4 does not have it
    if isinstance(response, rpc.LeaseTimeToLiveResponse):
        response.ClearField("header")  # the revision of one member, which may be behind
        response.TTL = min(response.TTL, 0)  # the calls run at different times
        response.keys[:] = sorted(response.keys)  # etcd's order is random
    if isinstance(response, rpc.LeaseLeasesResponse):
        response.leases.sort(key=lambda status: status.ID)
    if isinstance(request, rpc.RangeRequest):
        _order_equals(request, response)
    elif isinstance(request, rpc.TxnRequest):
        _order_equals_in_txn(request, response)
    return status, response


def _order_equals_in_txn(request: rpc.TxnRequest, response: rpc.TxnResponse) -> None:
    operations = request.success if response.succeeded else request.failure
    for operation, answer in zip(operations, response.responses, strict=True):
        if operation.WhichOneof("request") == "request_range":
            _order_equals(operation.request_range, answer.response_range)
        elif operation.WhichOneof("request") == "request_txn":
            _order_equals_in_txn(operation.request_txn, answer.response_txn)


_RANKS = {
    rpc.RangeRequest.VERSION: "version",
    rpc.RangeRequest.CREATE: "create_revision",
    rpc.RangeRequest.MOD: "mod_revision",
    rpc.RangeRequest.VALUE: "value",
}


def _order_equals(request: rpc.RangeRequest, response: rpc.RangeResponse) -> None:
    """Sort rows with equal sort fields by key. If a limit cuts the result, keep only the sort field of the last group.

    With `keys_only`, values are not visible: when sorted by value, all rows count as equal.
    """
    for pair in response.kvs if request.keys_only else ():
        pair.ClearField("lease")  # etcd 3.7 omits it, because its index has no leases
    field = _RANKS.get(request.sort_target)
    if field is None or not response.kvs:
        return
    groups: list[list[mvcc.KeyValue]] = []
    for pair in response.kvs:
        if groups and getattr(groups[-1][0], field) == getattr(pair, field):
            groups[-1].append(pair)
        else:
            groups.append([pair])
    for group in groups:
        group.sort(key=lambda pair: pair.key)
    if response.more:
        rank = {field: getattr(groups[-1][0], field)}
        groups[-1] = [mvcc.KeyValue(**rank) for _ in groups[-1]]
    pairs = [pair for group in groups for pair in group]
    del response.kvs[:]
    response.kvs.extend(pairs)


def comparable_part(step: Step, answer: CallResult, initial_members: Sequence[int]) -> object:
    """Return the parts of a response that must be equal."""
    if answer.status != "OK":
        return answer.status, answer.text
    if step.rpc.name == "RangeStream":
        whole = rpc.RangeResponse()
        for response in answer.responses:
            whole.MergeFrom(response.range_response)  # type: ignore[attr-defined]
        return [_without_random_fields(step.messages[0], whole)]
    for response in answer.responses:
        if isinstance(response, rpc.AlarmResponse):
            for alarm in response.alarms:
                alarm.memberID = 1 if alarm.memberID in initial_members else alarm.memberID
            response.alarms.sort(key=lambda alarm: (alarm.memberID, alarm.alarm))  # etcd's order is random
    if step.rpc.name == "Snapshot":
        return "OK"
    return [
        _without_random_fields(request, response)
        for request, response in zip(step.messages * len(answer.responses), answer.responses, strict=False)
    ]


def _without_random_fields(request: Message, response: Message) -> Message:
    if "header" in response.DESCRIPTOR.fields_by_name:
        response = comparable(request, ("OK", response))[1]
    for name in _RANDOM_FIELDS.get(type(response), ()):
        response.ClearField(name)
    return response

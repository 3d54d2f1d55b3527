"""Constructors of the workloads' requests, and functions that read effects from requests and responses.

Pure: no connections and no clocks.
"""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from google.protobuf.message import Message

from actd.calls import prefix_end
from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.random_requests.rpc_list import RPCS

KINDS: Final = {
    kind: RPCS[f"etcdserverpb.{name}"]
    for kind, name in {
        "put": "KV/Put",
        "range": "KV/Range",
        "delete": "KV/DeleteRange",
        "txn": "KV/Txn",
        "compact": "KV/Compact",
        "status": "Maintenance/Status",
        "hash": "Maintenance/HashKV",
        "state_hash": "Maintenance/Hash",
        "defragment": "Maintenance/Defragment",
        "member_list": "Cluster/MemberList",
        "member_add": "Cluster/MemberAdd",
        "member_promote": "Cluster/MemberPromote",
        "member_remove": "Cluster/MemberRemove",
        "member_update": "Cluster/MemberUpdate",
        "move_leader": "Maintenance/MoveLeader",
        "lease_grant": "Lease/LeaseGrant",
        "lease_revoke": "Lease/LeaseRevoke",
        "lease_keep_alive": "Lease/LeaseKeepAlive",
        "lease_time_to_live": "Lease/LeaseTimeToLive",
    }.items()
}
"""The RPC of each kind of call."""
_KIND_OF: Final = {method.request: kind for kind, method in KINDS.items()} | {rpc.WatchCreateRequest: "watch"}


def kind_of(request: Message) -> str:
    """Return the kind of a request: its key in `KINDS` and its name in histories."""
    return _KIND_OF[type(request)]


def put(key: str, value: str) -> rpc.PutRequest:
    return rpc.PutRequest(key=key.encode(), value=value.encode())


def get(key: str) -> rpc.RangeRequest:
    return rpc.RangeRequest(key=key.encode())


def scan(prefix: str, *, revision: int = 0, limit: int = 0, after: bytes = b"") -> rpc.RangeRequest:
    """Return a request that reads the pairs with this prefix, starting behind the key `after` if it is given."""
    first = after + b"\0" if after else prefix.encode()
    return rpc.RangeRequest(key=first, range_end=prefix_end(prefix.encode()), revision=revision, limit=limit)


def delete(key: str) -> rpc.DeleteRangeRequest:
    return rpc.DeleteRangeRequest(key=key.encode())


def if_revision(key: str, mod_revision: int) -> rpc.Compare:
    """Return the condition that `key` was last modified at `mod_revision`; 0 means that the key does not exist."""
    return rpc.Compare(result=rpc.Compare.EQUAL, target=rpc.Compare.MOD, key=key.encode(), mod_revision=mod_revision)


def if_value(key: str, value: str) -> rpc.Compare:
    """Return the condition that `key` exists with `value`."""
    return rpc.Compare(result=rpc.Compare.EQUAL, target=rpc.Compare.VALUE, key=key.encode(), value=value.encode())


def txn(
    conditions: Iterable[rpc.Compare], then: Sequence[Message], otherwise: Sequence[Message] = ()
) -> rpc.TxnRequest:
    """Return a txn that runs `then` if all conditions hold, else `otherwise`."""
    return rpc.TxnRequest(
        compare=conditions, success=[operation(each) for each in then], failure=[operation(each) for each in otherwise]
    )


def operation(request: Message) -> rpc.RequestOp:
    if isinstance(request, rpc.PutRequest):
        return rpc.RequestOp(request_put=request)
    if isinstance(request, rpc.RangeRequest):
        return rpc.RequestOp(request_range=request)
    assert isinstance(request, rpc.DeleteRangeRequest), f"{type(request).__name__} is no supported operation"
    return rpc.RequestOp(request_delete_range=request)


class Write(NamedTuple):
    """One key written by a successful call; `value` is None for a delete."""

    revision: int
    key: bytes
    value: bytes | None


class RangeRead(NamedTuple):
    """One range request, its response, and the revision that it read."""

    request: rpc.RangeRequest
    response: rpc.RangeResponse
    revision: int


def parts(request: Message, response: Message) -> list[tuple[Message, Message]]:
    """Return the simple requests of a call with their responses; for a txn, those of the executed branch."""
    if not isinstance(request, rpc.TxnRequest):
        return [(request, response)]
    assert isinstance(response, rpc.TxnResponse), "Txn returns a TxnResponse"
    branch = request.success if response.succeeded else request.failure
    found: list[tuple[Message, Message]] = []
    for asked, answered in zip(branch, response.responses, strict=True):
        found.append(
            (getattr(asked, str(asked.WhichOneof("request"))), getattr(answered, str(answered.WhichOneof("response"))))
        )
    return found


def revision_of(response: Message) -> int:
    return int(response.header.revision)  # type: ignore[attr-defined]  # every response of etcd has a header


def writes_of(request: Message, response: Message) -> list[Write]:
    """Return what a successful call wrote. Only deletes of single keys are supported."""
    revision = revision_of(response)
    found = []
    for asked, answered in parts(request, response):
        if isinstance(asked, rpc.PutRequest):
            found.append(Write(revision, asked.key, asked.value))
        elif isinstance(asked, rpc.DeleteRangeRequest) and isinstance(answered, rpc.DeleteRangeResponse):
            assert not asked.range_end, "workloads delete single keys"
            if answered.deleted:
                found.append(Write(revision, asked.key, None))
    return found


def ranges_of(request: Message, response: Message) -> list[RangeRead]:
    at = revision_of(response)
    return [
        RangeRead(asked, answered, asked.revision or at)
        for asked, answered in parts(request, response)
        if isinstance(asked, rpc.RangeRequest) and isinstance(answered, rpc.RangeResponse)
    ]


def attempted_keys(request: Message) -> set[bytes]:
    """Return every key that a call could write in either branch."""
    if isinstance(request, rpc.TxnRequest):
        simple: list[Message] = [
            getattr(each, str(each.WhichOneof("request"))) for each in (*request.success, *request.failure)
        ]
    else:
        simple = [request]
    return {each.key for each in simple if isinstance(each, rpc.PutRequest | rpc.DeleteRangeRequest)}

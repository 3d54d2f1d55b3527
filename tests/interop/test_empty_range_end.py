"""A `range_end` that is on the wire with length 0 means one key, as an absent one does.

The usual encoders leave an empty field out, so no other test sends one. etcd 3.7.1 took it for "all keys from here on".
"""

import http.client
import json
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from typing import Any

import grpc
import pytest
from clusters import START_S, Cluster, running
from etcd_server import running_etcd
from etcd_versions import etcd_version
from google.protobuf import json_format
from google.protobuf.message import Message

from protocol.protobuf import rpc_pb2 as rpc
from protocol.protobuf.auth_pb2 import Permission
from protocol.varint import varint
from testing.chaos.random_requests.rpc_list import RPC_OF, RPCS

pytestmark = pytest.mark.processes
METHODS = {**RPC_OF, rpc.WatchRequest: RPCS["etcdserverpb.Watch/Watch"]}
Responses = Iterator[Any]


class Refused(Exception):
    """The server has answered with an error."""


def encoded(message: Message) -> bytes:
    """Return a message with each `range_end` written out, at every depth and in its usual place."""
    fields: dict[int, bytes] = {}
    if field := message.DESCRIPTOR.fields_by_name.get("range_end"):
        fields[field.number] = varint(field.number << 3 | 2) + b"\0"
    for field, value in message.ListFields():
        if field.message_type is None:
            fields[field.number] = type(message)(**{field.name: value}).SerializeToString()
        else:
            bodies = map(encoded, [value] if isinstance(value, Message) else value)
            fields[field.number] = b"".join(varint(field.number << 3 | 2) + varint(len(each)) + each for each in bodies)
    return b"".join(fields[number] for number in sorted(fields))


def as_json(message: Message) -> dict[str, Any]:
    """Return the same as `encoded` for the JSON gateway."""
    fields = json_format.MessageToDict(message, preserving_proto_field_name=True)
    for field, value in message.ListFields():
        if field.message_type is not None:
            fields[field.name] = as_json(value) if isinstance(value, Message) else [*map(as_json, value)]
    return ({"range_end": ""} if "range_end" in message.DESCRIPTOR.fields_by_name else {}) | fields


def over_grpc(address: str, request: Message, token: str = "") -> Responses:
    method = METHODS[type(request)]
    with grpc.insecure_channel(address) as channel:
        call: Any = channel.stream_stream(method.path, encoded, method.response.FromString)
        try:
            yield from call(iter([request]), START_S, [("token", token)] if token else [])
        except grpc.RpcError as error:
            raise Refused(str(error)) from None


def over_json(address: str, request: Message, token: str = "") -> Responses:
    method = METHODS[type(request)]
    with closing(http.client.HTTPConnection(address, timeout=START_S)) as connection:
        headers = {"Authorization": token} if token else {}
        connection.request("POST", method.json_path, json.dumps(as_json(request)), headers)
        for value in map(json.loads, connection.getresponse()):
            if "code" in value:
                raise Refused(value["message"])
            yield json_format.ParseDict(value.get("result", value), method.response())


@pytest.fixture(scope="module", params=["actd", pytest.param("etcd", marks=pytest.mark.long)])
def address(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    directory = tmp_path_factory.mktemp(request.param)
    if request.param == "etcd":
        with running_etcd(directory, binary=etcd_version("3.7").server) as address:
            yield address
    else:
        with running(Cluster(directory, nodes=1, auth={"bcrypt_cost": 4})) as cluster:
            cluster.start()
            yield cluster.client_address("n1")


@pytest.fixture(params=[over_grpc, over_json])
def send(request: pytest.FixtureRequest, address: str) -> Callable[..., Responses]:
    """Sends requests to a store whose keys a, b and c have their own names as values."""
    send = partial(request.param, address)
    for key in (b"a", b"b", b"c"):
        next(send(rpc.PutRequest(key=key, value=key)))
    return send


def keys(response: rpc.RangeResponse) -> list[bytes]:
    return [pair.key for pair in response.kvs]


def test_range_reads_one_key(send: Callable[..., Responses]) -> None:
    """The first two requests differ in these two bytes only from those of the fast path."""
    for options in ({}, {"serializable": True}, {"limit": 5}):
        assert keys(next(send(rpc.RangeRequest(key=b"a", **options)))) == [b"a"], options


def test_delete_removes_one_key(send: Callable[..., Responses]) -> None:
    assert next(send(rpc.DeleteRangeRequest(key=b"a"))).deleted == 1
    assert keys(next(send(rpc.RangeRequest(key=b"\0", range_end=b"\0")))) == [b"b", b"c"]


def test_nested_txn_compares_reads_and_deletes_one_key(send: Callable[..., Responses]) -> None:
    """A deletion of more keys would also overlap the put, for which a txn is refused."""
    is_a = rpc.Compare(key=b"a", target=rpc.Compare.VALUE, value=b"a")
    operations = [
        rpc.RequestOp(request_range=rpc.RangeRequest(key=b"a")),
        rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=b"a")),
        rpc.RequestOp(request_put=rpc.PutRequest(key=b"b")),
    ]
    inner = rpc.RequestOp(request_txn=rpc.TxnRequest(compare=[is_a], success=operations))
    read, deletion, _ = next(send(rpc.TxnRequest(compare=[is_a], success=[inner]))).responses[0].response_txn.responses
    assert (keys(read.response_range), deletion.response_delete_range.deleted) == ([b"a"], 1)


def test_guarded_put_compares_and_reads_one_key(send: Callable[..., Responses]) -> None:
    """This is the update of Kubernetes, which has a fast path."""
    (pair,) = next(send(rpc.RangeRequest(key=b"a"))).kvs
    update = rpc.TxnRequest(
        compare=[rpc.Compare(key=b"a", target=rpc.Compare.MOD, mod_revision=pair.mod_revision)],
        success=[rpc.RequestOp(request_put=rpc.PutRequest(key=b"a", value=b"new"))],
        failure=[rpc.RequestOp(request_range=rpc.RangeRequest(key=b"a"))],
    )
    assert next(send(update)).succeeded
    assert keys(next(send(update)).responses[0].response_range) == [b"a"]


def test_watch_follows_one_key(send: Callable[..., Responses]) -> None:
    first = next(send(rpc.PutRequest(key=b"b"))).header.revision
    next(send(rpc.PutRequest(key=b"a")))
    responses = send(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"a", start_revision=first)))
    assert next(event.kv.key for response in responses for event in response.events) == b"a"


def test_permission_covers_one_key(send: Callable[..., Responses]) -> None:
    """It is enough for requests with an empty `range_end`, and a revocation with one removes it."""

    def log_in(user: str) -> str:
        return str(next(send(rpc.AuthenticateRequest(name=user, password="secret"))).token)

    for name in ("root", "user"):
        next(send(rpc.AuthUserAddRequest(name=name, password="secret")))
        next(send(rpc.AuthRoleAddRequest(name=name)))
        next(send(rpc.AuthUserGrantRoleRequest(user=name, role=name)))
    next(send(rpc.AuthRoleGrantPermissionRequest(name="user", perm=Permission(permType="READWRITE", key=b"a"))))
    next(send(rpc.AuthEnableRequest()))
    try:
        token = log_in("user")
        assert keys(next(send(rpc.RangeRequest(key=b"a"), token))) == [b"a"]
        assert next(send(rpc.TxnRequest(compare=[rpc.Compare(key=b"a", result="GREATER")]), token)).succeeded
        assert not next(send(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"a")), token)).canceled
        assert next(send(rpc.DeleteRangeRequest(key=b"a"), token)).deleted == 1
        with pytest.raises(Refused, match="permission denied"):
            next(send(rpc.RangeRequest(key=b"b"), token))
    finally:
        next(send(rpc.AuthDisableRequest(), log_in("root")))
    next(send(rpc.AuthRoleRevokePermissionRequest(role="user", key=b"a")))
    assert not next(send(rpc.AuthRoleGetRequest(role="user"))).perm
    for name in ("root", "user"):
        next(send(rpc.AuthUserDeleteRequest(name=name)))
        next(send(rpc.AuthRoleDeleteRequest(role=name)))

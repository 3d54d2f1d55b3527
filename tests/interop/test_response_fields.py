"""Every RPC sets the same message fields in its responses as etcd 3.7.5.

Go clients read the fields of a message without a check whether it is present, so a missing message ends them with a nil
pointer. The lists of fields below are etcd's: if the installed etcd is new enough, the same calls are checked with it.
"""

import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from clusters import Cluster
from etcd_server import running_etcd
from google.protobuf.message import Message

from protocol.protobuf import election_pb2 as election
from protocol.protobuf import health_pb2 as health
from protocol.protobuf import lock_pb2 as lock
from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.random_requests.rpc_list import RPCS

pytestmark = [pytest.mark.processes, pytest.mark.slow]
CALL_S = 30.0
LEASE = 70
HEADER = "header"


def message_fields(message: Message, prefix: str = "") -> Iterator[str]:
    """Yield the paths of all message fields that are set, at any depth."""
    for field, value in message.ListFields():
        if field.message_type is not None:
            yield prefix + field.name
            for each in value if field.is_repeated else (value,):
                yield from message_fields(each, f"{prefix}{field.name}.")


class FieldCheck:
    """Makes calls and compares the message fields of their responses."""

    def __init__(self, address: str) -> None:
        self._channel = grpc.insecure_channel(address)
        self._metadata: list[tuple[str, str]] = []
        self.called: set[str] = set()

    def call(self, name: str, request: Message, *expected: str) -> Any:
        """Make a call; `expected` has the fields of each response. Return the last response."""
        found = next(found for found in RPCS if found.endswith(f"/{name}"))
        method = RPCS[found]
        self.called.add(found)
        make = self._channel.stream_stream if method.is_stream else self._channel.stream_unary
        call: Any = make(method.path, method.request.SerializeToString, method.response.FromString)
        options = {"timeout": CALL_S, "metadata": self._metadata, "wait_for_ready": True}
        if not method.is_stream:
            responses = [call(iter((request,)), **options)]
        else:
            # A watch ends when the client has sent all; the other streams begin only then.
            ended = threading.Event()
            stream = call(_open_until(ended, request) if found.endswith("/Watch") else iter((request,)), **options)
            responses = [next(stream) for _ in expected]
            stream.cancel()
            ended.set()
        shown = [" ".join(sorted(set(message_fields(response)))) for response in responses]
        assert shown == list(expected), f"{name}: {request}"
        return responses[-1]

    def authenticate(self, user: str) -> None:
        """Send the token of `user`, whose password equals its name, with each further call."""
        response = self.call("Authenticate", rpc.AuthenticateRequest(name=user, password=user), HEADER)
        self._metadata = [("token", response.token)]

    def close(self) -> None:
        self._channel.close()


def _open_until(ended: threading.Event, request: Message) -> Iterator[Message]:
    yield request
    ended.wait(CALL_S)


def check_keys(check: FieldCheck) -> None:
    """Call the RPCs for keys; a field is present even if its message is empty."""
    check.call("Put", rpc.PutRequest(key=b"a"), HEADER)
    check.call("Put", rpc.PutRequest(key=b"a", prev_kv=True), "header prev_kv")
    check.call("Put", rpc.PutRequest(key=b"b", prev_kv=True), HEADER)
    check.call("Range", rpc.RangeRequest(key=b"a"), "header kvs")
    check.call("Range", rpc.RangeRequest(key=b"none"), HEADER)
    everything = rpc.RangeRequest(key=b"\0", range_end=b"\0")
    check.call("RangeStream", everything, "range_response range_response.header range_response.kvs")
    check.call("RangeStream", rpc.RangeRequest(key=b"none"), "range_response range_response.header")
    check.call("DeleteRange", rpc.DeleteRangeRequest(key=b"none", prev_kv=True), HEADER)
    check.call("DeleteRange", rpc.DeleteRangeRequest(key=b"b", prev_kv=True), "header prev_kvs")
    check.call("Txn", rpc.TxnRequest(), HEADER)
    operations = [
        (rpc.RequestOp(request_range=rpc.RangeRequest(key=b"none")), "range", ""),
        (rpc.RequestOp(request_put=rpc.PutRequest(key=b"a", prev_kv=True)), "put", "prev_kv"),
        (rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=b"none")), "delete_range", ""),
        (rpc.RequestOp(request_txn=rpc.TxnRequest()), "txn", ""),
    ]
    for operation, kind, more in operations:
        response = f"responses.response_{kind}"
        expected = f"header responses {response} {response}.header" + (f" {response}.{more}" if more else "")
        check.call("Txn", rpc.TxnRequest(success=[operation]), expected)
    check.call("Compact", rpc.CompactionRequest(revision=3), HEADER)
    created = rpc.WatchCreateRequest(key=b"a", start_revision=4, prev_kv=True)
    events = "events events.kv events.prev_kv header"
    check.call("Watch", rpc.WatchRequest(create_request=created), HEADER, events)
    compacted = rpc.WatchCreateRequest(key=b"a", start_revision=1)
    check.call("Watch", rpc.WatchRequest(create_request=compacted), HEADER, HEADER)


def check_leases_and_services(check: FieldCheck) -> None:
    """Call the RPCs for leases, locks and elections."""
    check.call("LeaseGrant", rpc.LeaseGrantRequest(TTL=600, ID=LEASE), HEADER)
    check.call("LeaseTimeToLive", rpc.LeaseTimeToLiveRequest(ID=LEASE, keys=True), HEADER)
    check.call("LeaseTimeToLive", rpc.LeaseTimeToLiveRequest(ID=99), HEADER)
    check.call("LeaseLeases", rpc.LeaseLeasesRequest(), "header leases")
    check.call("LeaseKeepAlive", rpc.LeaseKeepAliveRequest(ID=LEASE), HEADER)
    locked = check.call("Lock", lock.LockRequest(name=b"lock", lease=LEASE), HEADER)
    check.call("Unlock", lock.UnlockRequest(key=locked.key), HEADER)
    won = check.call("Campaign", election.CampaignRequest(name=b"e", lease=LEASE), "header leader")
    check.call("Leader", election.LeaderRequest(name=b"e"), "header kv")
    check.call("Observe", election.LeaderRequest(name=b"e"), "header kv")
    check.call("Proclaim", election.ProclaimRequest(leader=won.leader), HEADER)
    check.call("Resign", election.ResignRequest(leader=won.leader), HEADER)
    check.call("LeaseRevoke", rpc.LeaseRevokeRequest(ID=LEASE), HEADER)


def check_maintenance(check: FieldCheck) -> None:
    status = check.call("Status", rpc.StatusRequest(), "downgradeInfo header")
    assert status.dbSize >= status.dbSizeInUse > 0, "etcdctl divides by the size"
    check.call("MoveLeader", rpc.MoveLeaderRequest(targetID=status.leader), "")
    check.call("Alarm", rpc.AlarmRequest(), HEADER)
    alarm = rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, memberID=5, alarm=rpc.NOSPACE)
    check.call("Alarm", alarm, "alarms header")
    alarm.action = rpc.AlarmRequest.DEACTIVATE
    check.call("Alarm", alarm, "alarms header")
    check.call("Defragment", rpc.DefragmentRequest(), "")
    check.call("Hash", rpc.HashRequest(), HEADER)
    check.call("HashKV", rpc.HashKVRequest(), HEADER)
    check.call("Snapshot", rpc.SnapshotRequest(), "")
    for action in (rpc.DowngradeRequest.VALIDATE, rpc.DowngradeRequest.ENABLE, rpc.DowngradeRequest.CANCEL):
        check.call("Downgrade", rpc.DowngradeRequest(action=action, version="3.6.0"), HEADER)
        check.call("Status", rpc.StatusRequest(), "downgradeInfo header")
    check.call("Check", health.HealthCheckRequest(), "")
    watched = next(name for name in RPCS if name.startswith("grpc.health") and name.endswith("/Watch"))
    check.called.add(watched)  # its response has no message fields


def check_members(check: FieldCheck) -> None:
    """Call the RPCs for members; a learner that does not run cannot be promoted."""
    check.call("MemberList", rpc.MemberListRequest(), "header members")
    learner = rpc.MemberAddRequest(peerURLs=["http://127.0.0.1:1"], isLearner=True)
    added = check.call("MemberAdd", learner, "header member members").member.ID
    moved = rpc.MemberUpdateRequest(ID=added, peerURLs=["http://127.0.0.1:2"])
    check.call("MemberUpdate", moved, "header members")
    with pytest.raises(grpc.RpcError, match="in sync with leader"):
        check.call("MemberPromote", rpc.MemberPromoteRequest(ID=added))
    check.call("MemberRemove", rpc.MemberRemoveRequest(ID=added), "header members")


def check_authentication(check: FieldCheck) -> None:
    """Call the RPCs for users and roles."""
    check.call("AuthStatus", rpc.AuthStatusRequest(), HEADER)
    for name in ("root", "user"):
        check.call("UserAdd", rpc.AuthUserAddRequest(name=name, password=name), HEADER)
        check.call("RoleAdd", rpc.AuthRoleAddRequest(name=name), HEADER)
        check.call("UserGrantRole", rpc.AuthUserGrantRoleRequest(user=name, role=name), HEADER)
    permission = rpc.AuthRoleGrantPermissionRequest(name="user")
    permission.perm.key = b"a"
    check.call("RoleGrantPermission", permission, HEADER)
    check.call("AuthEnable", rpc.AuthEnableRequest(), HEADER)
    check.authenticate("root")
    check.call("RoleGet", rpc.AuthRoleGetRequest(role="user"), "header perm")
    check.call("RoleList", rpc.AuthRoleListRequest(), HEADER)
    check.call("UserGet", rpc.AuthUserGetRequest(name="user"), HEADER)
    check.call("UserList", rpc.AuthUserListRequest(), HEADER)
    check.call("UserChangePassword", rpc.AuthUserChangePasswordRequest(name="user", password="new"), HEADER)
    check.authenticate("root")
    check.call("RoleRevokePermission", rpc.AuthRoleRevokePermissionRequest(role="user", key=b"a"), HEADER)
    check.call("UserRevokeRole", rpc.AuthUserRevokeRoleRequest(name="user", role="user"), HEADER)
    check.call("UserDelete", rpc.AuthUserDeleteRequest(name="user"), HEADER)
    check.call("RoleDelete", rpc.AuthRoleDeleteRequest(role="user"), HEADER)
    check.call("AuthDisable", rpc.AuthDisableRequest(), HEADER)


def check_all(address: str) -> None:
    """Call every RPC of a new server with one member."""
    check = FieldCheck(address)
    try:
        for part in (check_keys, check_leases_and_services, check_maintenance, check_members, check_authentication):
            part(check)
    finally:
        check.close()
    assert check.called == set(RPCS)


def test_responses_have_the_message_fields_of_etcd(make_cluster: Callable[..., Cluster]) -> None:
    """No client finds a message missing that etcd always sends."""
    cluster = make_cluster(1)
    cluster.start()
    check_all(cluster.client_address("n1"))


def test_listed_message_fields_are_those_of_installed_etcd(tmp_path: Path) -> None:
    """The lists in this module are facts about etcd, not about actd."""
    with running_etcd(tmp_path) as address:
        if _version(address) < (3, 7):
            pytest.skip("needs etcd 3.7 on the PATH: an older one has fewer fields")
        check_all(address)


def _version(address: str) -> tuple[int, ...]:
    with grpc.insecure_channel(address) as channel:
        method = RPCS["etcdserverpb.Maintenance/Status"]
        call = channel.unary_unary(method.path, rpc.StatusRequest.SerializeToString, rpc.StatusResponse.FromString)
        return tuple(int(part) for part in call(rpc.StatusRequest(), timeout=CALL_S).version.split(".")[:2])

"""Legal requests that once stopped a node, at their full size and with the default limits. No process may end."""

import contextlib
import json
import os
import resource
import socket
import urllib.request
from collections import deque
from collections.abc import Iterator
from typing import Any

import pytest
from auth_endpoint import AuthGrpcEndpoint, permission
from clusters import START_S, Cluster
from conftest import MakeCluster
from grpc_endpoint import GrpcEndpoint, answer_of

from protocol.protobuf import rpc_pb2 as rpc
from tools.bench.load_runners import busy_processes

pytestmark = [pytest.mark.processes, pytest.mark.long, pytest.mark.timeout(1800)]
LONG_CALL_S = 600
PUTS_PER_TXN = 125
ALL_KEYS: dict[str, Any] = {"key": b"load/", "range_end": b"load0"}
EXISTS = rpc.Compare(**ALL_KEYS, target=rpc.Compare.VERSION, result=rpc.Compare.GREATER, version=0)


@pytest.fixture
def node(make_cluster: MakeCluster) -> Iterator[Cluster]:
    """One node. After the test it must answer, and its supervisor must not have restarted an actor."""
    cluster = make_cluster(1)
    cluster.start()
    yield cluster
    with urllib.request.urlopen(f"http://{cluster.client_address('n1')}/readyz", timeout=START_S) as page:
        assert page.status == 200
    assert "actor_died" not in cluster.log, cluster.log


def load(endpoint: GrpcEndpoint, keys: int) -> None:
    """Put this number of small keys."""
    open_calls: deque[Any] = deque()
    for first in range(0, keys, PUTS_PER_TXN):
        puts = [
            rpc.PutRequest(key=b"load/%08d" % at, value=b"v") for at in range(first, min(first + PUTS_PER_TXN, keys))
        ]
        open_calls.append(endpoint.ask(rpc.TxnRequest(success=[rpc.RequestOp(request_put=put) for put in puts])))
        while len(open_calls) > (8 if first + PUTS_PER_TXN < keys else 0):
            assert answer_of(open_calls.popleft())[0] == "OK"


def nested(txns: list[rpc.TxnRequest]) -> rpc.TxnRequest:
    return rpc.TxnRequest(success=[rpc.RequestOp(request_txn=txn) for txn in txns])


def enable_auth(endpoint: AuthGrpcEndpoint) -> None:
    """Enable authentication, with a user `reader` who can only read the loaded keys."""
    for request in (
        rpc.AuthUserAddRequest(name="root", password="secret"),
        rpc.AuthUserGrantRoleRequest(user="root", role="root"),
        rpc.AuthRoleAddRequest(name="read"),
        rpc.AuthRoleGrantPermissionRequest(name="read", perm=permission(0, **ALL_KEYS)),
        rpc.AuthUserAddRequest(name="reader", password="secret"),
        rpc.AuthUserGrantRoleRequest(user="reader", role="read"),
        rpc.AuthEnableRequest(),
    ):
        assert endpoint.answer(request)[0] == "OK", request


def test_alarm_of_unknown_kind_is_applied_again_after_kill(node: Cluster) -> None:
    """Enums of proto3 are open."""
    body = json.dumps({"action": "ACTIVATE", "memberID": "1", "alarm": 3}).encode()
    with urllib.request.urlopen(f"http://{node.client_address('n1')}/v3/maintenance/alarm", body, START_S) as page:
        assert json.load(page)["alarms"] == [{"memberID": "1", "alarm": 3}]
    node.kill_everything()
    node.start()
    with urllib.request.urlopen(f"http://{node.client_address('n1')}/v3/maintenance/alarm", b"{}", START_S) as page:
        assert json.load(page)["alarms"] == [{"memberID": "1", "alarm": 3}]


def test_node_starts_with_third_of_core_and_deletes_300000_keys(node: Cluster) -> None:
    """After kill -9 it applies its whole log again. Its first serializable read shows all keys."""
    endpoint = GrpcEndpoint(node.client_address("n1"))
    load(endpoint, 300_000)
    node.kill_everything()
    count = rpc.RangeRequest(**ALL_KEYS, count_only=True, serializable=True)
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(cores)})  # new processes inherit it
    try:
        with busy_processes(2):
            node.launch()
            while (counted := endpoint.answer(count, LONG_CALL_S))[0] == "UNAVAILABLE":
                assert node.launcher_of("n1").poll() is None, node.log
            assert counted[1].count == 300_000
            endpoint.answer(rpc.DeleteRangeRequest(**ALL_KEYS), LONG_CALL_S)
            while (counted := endpoint.answer(rpc.RangeRequest(**ALL_KEYS, count_only=True)))[0] != "OK":
                assert "actor_died" not in node.log, node.log
    finally:
        os.sched_setaffinity(0, cores)
    assert counted[1].count == 0


def test_reader_compares_60000_keys_120_times(node: Cluster) -> None:
    """The nested txn makes it a log entry, which every member has to apply."""
    endpoint = AuthGrpcEndpoint(node.client_address("n1"))
    load(endpoint, 60_000)
    enable_auth(endpoint)
    assert endpoint.log_in("reader", "secret")[0] == "OK"
    request = nested([rpc.TxnRequest()])
    request.compare.extend([EXISTS] * 120)
    status, response = endpoint.answer_as("reader", request)
    assert status == "OK", response
    assert response.succeeded


def test_nested_txns_with_64000_compares_are_applied(node: Cluster) -> None:
    """Each level can have as many operations as its parent leaves over: 40 x 40 x 40."""
    endpoint = GrpcEndpoint(node.client_address("n1"))
    load(endpoint, 300)
    exists = rpc.Compare(key=b"l", range_end=b"m", result=rpc.Compare.GREATER, version=0)
    status, response = endpoint.answer(nested([nested([rpc.TxnRequest(compare=[exists] * 40)] * 40)] * 40), LONG_CALL_S)
    assert status == "OK", response
    assert response.responses[39].response_txn.responses[39].response_txn.succeeded


def test_txns_with_74000_operations_without_token_are_refused(node: Cluster) -> None:
    """As in etcd, the check for keys that are written twice comes before that of the token."""
    endpoint = AuthGrpcEndpoint(node.client_address("n1"))
    enable_auth(endpoint)
    operations = [
        rpc.RequestOp(request_put=rpc.PutRequest(key=b"p%05d" % at))
        if at % 2
        else rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=b"d%05d" % at))
        for at in range(42**3)
    ]
    leaves = [rpc.TxnRequest(success=operations[at : at + 42]) for at in range(0, 42**3, 42)]
    request = nested([nested(leaves[at : at + 42]) for at in range(0, 42**2, 42)])
    for _ in range(6):
        assert endpoint.answer(request, LONG_CALL_S) == ("INVALID_ARGUMENT", "etcdserver: user name is empty")


def test_client_is_served_beside_10000_idle_connections(node: Cluster) -> None:
    """They have sent the preface of HTTP/2 and their settings, but no request."""
    _, most = limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    if most < 11_000:
        pytest.skip("needs 11,000 file descriptors")
    host, port = node.client_address("n1").split(":")
    with contextlib.ExitStack() as stack:
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        for _ in range(10_200):
            connection = stack.enter_context(socket.create_connection((host, int(port)), START_S))
            connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0")
        assert GrpcEndpoint(node.client_address("n1")).answer(rpc.PutRequest(key=b"a"))[0] == "OK"

"""A bug in a read of a real member: the client, the metrics and the log show it, and no process ends."""

import urllib.request
from contextlib import closing
from pathlib import Path

import pytest
from clusters import START_S, wait_until

from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.cluster.actors_with_faults import FAILING_KEY
from testing.chaos.cluster.target import make_target
from testing.chaos.random_requests.requests_to_all_rpcs import NO_MEMBER, Step
from testing.chaos.random_requests.rpc_list import RPCS
from testing.chaos.random_requests.rpc_transports import Endpoint
from testing.chaos.random_requests.shared_keys import INTERNAL_TEXT, send_v2
from testing.chaos.random_requests.v2_requests import V2HttpRequest
from testing.chaos.verdict.node_log_checks import ended_processes
from testing.launcher.machine import cluster_slot

pytestmark = pytest.mark.processes


def test_bug_in_a_read_fails_only_that_read_and_is_counted_and_logged(tmp_path: Path, internal_errors: Path) -> None:
    """The tests' own file of internal errors gets it too, so every other such bug fails its test."""
    with cluster_slot(), closing(make_target("actd", tmp_path, 1, {})) as target:
        target.launch_separately()
        address = target.client_address(name := target.await_leader())
        with closing(Endpoint(address, target.zmq(name))) as endpoint:
            for transport in ("grpc", "json", "zmq"):
                for key, outcome in ((FAILING_KEY, ("INTERNAL", INTERNAL_TEXT)), (b"other", ("OK", ""))):
                    step = Step(RPCS["etcdserverpb.KV/Range"], (rpc.RangeRequest(key=key),), NO_MEMBER, transport)
                    assert endpoint.send(step, START_S)[:2] == outcome, transport
        read = V2HttpRequest("GET", FAILING_KEY.decode(), {}, None, in_query=True)
        assert send_v2(address, read, START_S).text == INTERNAL_TEXT

        def is_counted() -> bool:
            with urllib.request.urlopen(f"http://{address}/metrics", timeout=START_S) as page:
                return b"\nactd_internal_errors_total 4.0\n" in page.read()

        wait_until(is_counted, START_S, "the errors are counted")
        assert "".join(target.logs().values()).count("in get_or_fail") == 4
        assert not ended_processes(target)
    assert internal_errors.read_text().count("in get_or_fail") == 4

"""The client port answers HTTP/2 pings while the store is under the heaviest load that clients can cause.

Clients close connections that do not answer. Other load on the machine delays responses too: time that the gateway
waits for a CPU is not counted, and each test has `ATTEMPTS` attempts. A stall in the gateway occurs in all of them. The
limit is a third of the timeout of common clients.
"""

import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from clusters import ROOT, Cluster, running
from google.protobuf.message import Message
from grpc_endpoint import GrpcEndpoint, answer_of

from actd.calls import range_
from protocol.protobuf import rpc_pb2 as rpc

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(300)]
STALL_MS_MAX = 1000.0
ATTEMPTS = 3
MEGABYTE = 1_000_000
SMALL = (b"s/", b"s0")
LARGE = (b"large/", b"large0")
SMALL_KEYS = 20_000
LARGE_KEYS = 60


class Pinger:
    """A process that pings the client port continuously."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        program = Path(__file__).with_name("h2_pinger.py")
        command = [sys.executable, str(program), cluster.client_address(name), str(cluster.pid("gateway", name))]
        self._process = subprocess.Popen(
            command, cwd=ROOT, env={"PYTHONPATH": str(ROOT)}, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )

    def slowest_ms(self) -> float:
        """Return the slowest response since the previous call, in milliseconds."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write("?")
        self._process.stdin.flush()
        slowest, count = self._process.stdout.readline().split()
        assert int(count) > 0
        return float(slowest)

    def close(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._process.wait(60)
        assert self._process.stdout is not None
        self._process.stdout.close()


@pytest.fixture(scope="module")
def stable_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes with long election timeouts, so that load on the machine does not change the leader."""
    directory = tmp_path_factory.mktemp("awake")
    with running(Cluster(directory, raft={"election_timeout_ms": 10_000, "heartbeat_interval_ms": 200})) as cluster:
        cluster.start()
        yield cluster


@pytest.fixture(scope="module")
def endpoint(stable_cluster: Cluster) -> Iterator[GrpcEndpoint]:
    """A connection to a node with many small keys and some large ones."""
    endpoint = GrpcEndpoint(stable_cluster.client_address("n1"))
    put_small(endpoint, SMALL_KEYS, b"x")
    for start in range(0, LARGE_KEYS, 10):
        ask(endpoint, [rpc.PutRequest(key=b"large/%d" % (start + at), value=b"x" * MEGABYTE) for at in range(10)])
    yield endpoint
    endpoint.channel.close()


@pytest.fixture
def pinger(stable_cluster: Cluster, endpoint: GrpcEndpoint) -> Iterator[Pinger]:
    """A pinger for the node of `endpoint`, after its keys are written."""
    assert endpoint
    pinger = Pinger(stable_cluster, "n1")
    yield pinger
    pinger.close()


def ask(endpoint: GrpcEndpoint, requests: list[Message]) -> list[Message]:
    """Send all requests concurrently; all must succeed."""
    answers = [answer_of(future) for future in [endpoint.ask(request) for request in requests]]
    assert {status for status, _ in answers} == {"OK"}
    return [response for _, response in answers]


def put_small(endpoint: GrpcEndpoint, count: int, value: bytes) -> int:
    """Put `count` small keys, a hundred in each revision; return the number of revisions."""
    puts = [rpc.PutRequest(key=b"s/%06d" % at, value=value * 100) for at in range(count)]
    txns: list[Message] = [
        rpc.TxnRequest(success=[rpc.RequestOp(request_put=each) for each in puts[at : at + 100]])
        for at in range(0, count, 100)
    ]
    ask(endpoint, txns)
    return len(txns)


def read(span: tuple[bytes, bytes], **options: int) -> rpc.RangeRequest:
    return rpc.RangeRequest(key=span[0], range_end=span[1], **options)  # type: ignore[arg-type]


def large_gets(endpoint: GrpcEndpoint) -> None:
    """Read one megabyte a hundred times concurrently."""
    ask(endpoint, [rpc.RangeRequest(key=b"large/%d" % (at % LARGE_KEYS)) for at in range(100)])


def large_ranges(endpoint: GrpcEndpoint) -> None:
    """Read ranges with the maximum size of a response."""
    for response in ask(endpoint, [read(LARGE)] * 2):
        assert len(response.kvs) == LARGE_KEYS  # type: ignore[attr-defined]


def many_rows(endpoint: GrpcEndpoint) -> None:
    """Read ranges with ten thousand keys and more, some of them sorted."""
    sorting = {"sort_target": int(rpc.RangeRequest.VALUE), "sort_order": int(rpc.RangeRequest.DESCEND)}
    ask(endpoint, [read(SMALL, limit=10_000)] * 10 + [read(SMALL, **sorting)] * 2 + [read(SMALL, count_only=1)] * 10)


def large_txns(endpoint: GrpcEndpoint) -> None:
    """Run txns with the maximum number of operations, for writes and for reads."""
    put = [rpc.PutRequest(key=b"t/%d" % at, value=b"x" * 5_000) for at in range(128)]
    writing = rpc.TxnRequest(success=[rpc.RequestOp(request_put=each) for each in put])
    reading = rpc.TxnRequest(success=[rpc.RequestOp(request_range=read(SMALL, limit=1_000))] * 100)
    ask(endpoint, [writing] * 20 + [reading] * 2)


def compaction(endpoint: GrpcEndpoint) -> None:
    """Compact thousands of revisions, wait for the physical compaction, and compute the hash."""
    (answer,) = ask(endpoint, [rpc.PutRequest(key=b"now")])
    revision = answer.header.revision  # type: ignore[attr-defined]
    revision += put_small(endpoint, SMALL_KEYS, b"y")
    ask(endpoint, [rpc.CompactionRequest(revision=revision, physical=True), rpc.HashKVRequest()])


def deletion(endpoint: GrpcEndpoint) -> None:
    """Delete thousands of keys in one request, and return them."""
    ask(endpoint, [rpc.PutRequest(key=b"d/%06d" % at, value=b"x" * 1000) for at in range(2_000)])
    ask(endpoint, [rpc.DeleteRangeRequest(key=b"d/", range_end=b"d0", prev_kv=True)])


@pytest.mark.long
@pytest.mark.parametrize("work", [large_gets, large_ranges, many_rows, large_txns, compaction, deletion])
def test_pings_are_answered_during_expensive_requests(
    endpoint: GrpcEndpoint, pinger: Pinger, work: Callable[[GrpcEndpoint], None]
) -> None:
    assert_pings_answered(pinger, lambda: work(endpoint))


@pytest.mark.usefixtures("endpoint")
def test_pings_are_answered_during_large_zeromq_responses(stable_cluster: Cluster, pinger: Pinger) -> None:
    """The gRPC and the ZeroMQ endpoint share an event loop, so one must not block the other."""
    with stable_cluster.client("n1", timeout_s=60) as client:

        def work() -> None:
            answers = [client.submit(range_(*LARGE)) for _ in range(2)]
            assert [len(answer.result(60).pairs) for answer in answers] == [LARGE_KEYS] * 2

        assert_pings_answered(pinger, work)


def assert_pings_answered(pinger: Pinger, work: Callable[[], None]) -> None:
    """Check that in at least one attempt every ping is answered within the limit."""
    slowest: list[float] = []
    while len(slowest) < ATTEMPTS and (not slowest or slowest[-1] > STALL_MS_MAX):
        pinger.slowest_ms()
        work()
        slowest.append(pinger.slowest_ms())
    assert min(slowest) <= STALL_MS_MAX, f"slowest answers of each attempt, in ms: {slowest}"

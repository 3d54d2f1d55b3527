"""Sends the same random KV requests to real etcd and to actd over gRPC; all responses and errors must be equal.

Both stores begin empty, so revisions and hashes are equal too. `--etcd-rounds` sets the number of rounds: a few in the
quick suite, hundreds in `python -m tools.check --full`. A failure contains the number of its round;
`--etcd-first-round` starts with it.
"""

import itertools
import random
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from clusters import STABLE_LEADER, Cluster, running
from etcd_server import running_etcd
from etcd_versions import etcd_version
from google.protobuf.message import Message
from grpc_endpoint import GrpcEndpoint, answer_of
from programs import need

from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.random_requests.kv_requests import RequestMaker
from testing.chaos.random_requests.response_normalization import Answer, comparable

pytestmark = [pytest.mark.processes, pytest.mark.slow]
STEPS = 60
"""Number of writes in a round."""
READS = 8
"""Upper limit for the number of reads after each write; they are sent concurrently."""
OUTCOMES_MIN = 18
"""Minimum number of different outcomes, by kind of request, in a short run."""
EVERYTHING = (b"\x00", b"\x00")


class Pair:
    """Etcd and the nodes of a cluster, which get the same requests."""

    def __init__(self, etcd: GrpcEndpoint, nodes: list[GrpcEndpoint]) -> None:
        self._etcd = etcd
        self._nodes = nodes
        self._turn = itertools.count()
        self.seen: Counter[tuple[str, str]] = Counter()
        """By kind of request, and OK or the error text."""

    def step(self, requests: list[Message], context: str) -> list[Answer]:
        """Send the same requests to both and compare the responses; return etcd's.

        The first request is answered before the others are sent. All go to the same node. It has served a linearizable
        read before, and it answers a write after its own store has applied it, so its serializable reads are as fresh
        as etcd's.
        """
        node = self._nodes[next(self._turn) % len(self._nodes)]
        node.answer(rpc.RangeRequest(key=b"anything"))
        answers: list[Answer] = []
        for together in (requests[:1], requests[1:]):
            for request, *futures in [(request, self._etcd.ask(request), node.ask(request)) for request in together]:
                theirs, ours = (comparable(request, answer_of(future)) for future in futures)
                assert ours == theirs, f"{context}: {type(request).__name__} {request}"
                answers.append(theirs)
                self.seen[type(request).__name__, "OK" if theirs[0] == "OK" else theirs[1]] += 1
        return answers


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    need("etcd")
    directory = tmp_path_factory.mktemp("against")
    with running_etcd(directory) as address, running(Cluster(directory / "actd", raft=STABLE_LEADER)) as cluster:
        cluster.start()
        endpoints = [GrpcEndpoint(address), *(GrpcEndpoint(cluster.client_address(name)) for name in cluster.names)]
        yield Pair(endpoints[0], endpoints[1:])
        for endpoint in endpoints:
            endpoint.channel.close()


class Round:
    """A sequence of steps that begins with an empty store."""

    def __init__(self, pair: Pair, number: int) -> None:
        self._pair = pair
        self._number = number
        self._maker = RequestMaker(number)
        self._at = 0

    def _step(self, requests: list[Message]) -> list[Answer]:
        maker = self._maker
        context = f"round {self._number}, step {self._at}, at {maker.revision} (compacted {maker.compacted})"
        answers = self._pair.step(requests, context)
        for request, (status, response) in zip(requests, answers, strict=True):
            if status == "OK":
                maker.revision = response.header.revision
                if isinstance(request, rpc.CompactionRequest):
                    maker.compacted = request.revision
        return answers

    def play(self) -> None:
        """Run the steps; at the end, both stores must have the same hash."""
        maker = self._maker
        first, end = EVERYTHING
        self._step([rpc.DeleteRangeRequest(key=first, range_end=end)])
        self._step([rpc.CompactionRequest(revision=maker.revision)])
        maker.compacted = maker.revision
        for self._at in range(1, STEPS + 1):
            self._step([maker.write(), *(maker.read() for _ in range(self._at % READS))])
        [(_, everything)] = self._step([rpc.RangeRequest(key=first, range_end=end, count_only=True)])
        if everything.count:
            # Without any key, etcd's hash depends on the progress of its compaction.
            self._step([rpc.HashKVRequest()])


@pytest.mark.timeout(3600)
def test_responses_to_random_requests_equal_those_of_etcd(pair: Pair, etcd_rounds: range) -> None:
    """All rounds run on the same two stores."""
    for number in etcd_rounds:
        Round(pair, number).play()
    assert len(pair.seen) >= OUTCOMES_MIN or len(etcd_rounds) < 10, pair.seen


@pytest.mark.long
def test_hash_at_compacted_revision_equals_that_of_etcd_3_7(tmp_path: Path) -> None:
    """It is the hash from before the compaction. Every member returns it, also after a restart."""
    rng = random.Random(0)
    with (
        running_etcd(tmp_path, binary=etcd_version("3.7").server) as address,
        running(Cluster(tmp_path / "actd", raft=STABLE_LEADER)) as cluster,
    ):
        cluster.start()
        etcd = GrpcEndpoint(address)
        pair = Pair(etcd, [GrpcEndpoint(cluster.client_address(name)) for name in cluster.names])
        for number in range(12):
            for _ in range(STEPS):
                key = b"%d" % rng.randrange(20)
                write = rpc.PutRequest(key=key, value=b"x") if rng.random() < 0.7 else rpc.DeleteRangeRequest(key=key)
                [(_, written)] = pair.step([write], f"round {number}")
            hashing = rpc.HashKVRequest(revision=written.header.revision - number % 3)
            before = pair.step([hashing], f"round {number}")
            pair.step([rpc.CompactionRequest(revision=hashing.revision, physical=True)], f"round {number}")
            for _ in cluster.names:
                assert pair.step([hashing, rpc.HashKVRequest()], f"round {number}")[:1] == before
        cluster.stop()
        cluster.start()
        for name in cluster.names:
            node = GrpcEndpoint(cluster.client_address(name))
            assert [comparable(hashing, node.answer(hashing))] == before

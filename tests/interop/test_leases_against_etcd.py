"""Sends the same lease requests to real etcd and to actd, over gRPC and with etcdctl; the responses must be equal."""

import random
import re
import shutil
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from clusters import SHORT_TTL_S, STABLE_LEADER, Cluster, running, wait_until
from etcd_server import CTL_ENVIRONMENT, running_etcd
from google.protobuf.message import Message
from grpc_endpoint import GrpcEndpoint
from programs import need

from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.random_requests.response_normalization import comparable

ETCDCTL = shutil.which("etcdctl")
pytestmark = [pytest.mark.processes, pytest.mark.slow]
IDS = (1, 2, 3, -4, (1 << 63) - 1)
KEYS = (b"a", b"a\x00", b"b", b"c")
RESULTS = (rpc.Compare.EQUAL, rpc.Compare.GREATER, rpc.Compare.LESS, rpc.Compare.NOT_EQUAL)
STEPS = 400
SCRIPT = [
    ["lease", "grant", "100"],
    ["put", "l/a", "1", "--lease={0}"],
    ["put", "l/b", "1", "--lease={0}"],
    ["lease", "timetolive", "{0}", "--keys"],
    ["lease", "timetolive", "{0}"],
    ["lease", "keep-alive", "--once", "{0}"],
    ["lease", "grant", "200"],
    ["put", "l/b", "2", "--lease={1}"],
    ["put", "l/a", "--ignore-value", "--lease={1}"],
    ["lease", "timetolive", "{0}", "--keys"],
    ["lease", "list"],
    ["get", "l/", "--prefix", "-w", "fields"],
    ["lease", "revoke", "{1}"],
    ["get", "l/", "--prefix"],
    ["lease", "revoke", "{1}"],
    ["lease", "timetolive", "{1}"],
    ["lease", "keep-alive", "--once", "{1}"],
    ["put", "l/c", "3", "--lease={1}"],
    ["lease", "grant", "9000000001"],
    ["lease", "revoke", "{0}"],
    ["lease", "list"],
]


@pytest.fixture(scope="module")
def addresses(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, Cluster]]:
    need("etcd", "etcdctl")
    directory = tmp_path_factory.mktemp("leases")
    with running_etcd(directory) as address, running(Cluster(directory / "actd", raft=STABLE_LEADER)) as cluster:
        cluster.start()
        yield address, cluster


@pytest.fixture(autouse=True)
def both_begin_alike(addresses: tuple[str, Cluster]) -> None:
    """Remove all leases and keys of earlier tests, and bring both stores to the same revision."""
    etcd, cluster = addresses
    endpoints = [GrpcEndpoint(etcd), GrpcEndpoint(cluster.client_address("n1"))]
    for endpoint in endpoints:
        for status in endpoint.answer(rpc.LeaseLeasesRequest())[1].leases:
            endpoint.answer(rpc.LeaseRevokeRequest(ID=status.ID))
        endpoint.answer(rpc.DeleteRangeRequest(key=b"\x00", range_end=b"\x00"))
    while len(revisions := {_revision(endpoint): endpoint for endpoint in endpoints}) > 1:
        behind = revisions[min(revisions)]
        behind.answer(rpc.PutRequest(key=b"catches up"))
        if max(revisions) - min(revisions) > 1:
            behind.answer(rpc.DeleteRangeRequest(key=b"catches up"))
    for endpoint in endpoints:
        endpoint.answer(rpc.PutRequest(key=b"catches up"))
        endpoint.answer(rpc.DeleteRangeRequest(key=b"catches up"))
        endpoint.channel.close()


def _revision(endpoint: GrpcEndpoint) -> int:
    return int(endpoint.answer(rpc.RangeRequest(key=b"a", count_only=True))[1].header.revision)


def etcdctl(address: str, arguments: list[str]) -> subprocess.CompletedProcess[str]:
    assert ETCDCTL is not None, "the fixture checks it"
    command = [ETCDCTL, f"--endpoints={address}", *arguments]
    environment = CTL_ENVIRONMENT
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False, env=environment)


class Script:
    """Runs the script with one endpoint; `{0}` is the first lease that the script has granted."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._ids: list[str] = []

    def run_command(self, arguments: list[str]) -> tuple[int, list[str], list[str]]:
        """Run one line; return what must be equal."""
        done = etcdctl(self._address, [argument.format(*self._ids) for argument in arguments])
        granted = re.match(r"lease (\w{16}) granted with TTL\(\d+s\)\n", done.stdout)
        if granted and arguments[1] == "grant":
            self._ids.append(granted[1])
        # The remaining time can differ by a second; `-w fields` prints ids in decimal.
        output = re.sub(r"remaining\(\d+s\)", "remaining", done.stdout)
        output = re.sub(r'"(ClusterID|MemberID|RaftTerm|Lease)" : -?\d+', r'"\1"', output)
        output = output.replace("[l/b l/a]", "[l/a l/b]")  # etcd's order is random
        for number, lease in enumerate(self._ids):
            output = output.replace(lease, f"<{number}>")
        return done.returncode, sorted(output.splitlines()), re.findall(r"^\s*Error:.*$", done.stderr, re.MULTILINE)


@pytest.mark.parametrize("node", ["n1", "n2", "n3"])
def test_etcdctl_lease_commands_have_the_same_output(addresses: tuple[str, Cluster], node: str) -> None:
    etcd, cluster = addresses
    theirs, ours = Script(etcd), Script(cluster.client_address(node))
    for arguments in SCRIPT:
        assert ours.run_command(arguments) == theirs.run_command(arguments), arguments


@pytest.mark.long
def test_random_lease_requests_have_equal_responses(addresses: tuple[str, Cluster]) -> None:
    """The requests go to every member in turn: grants, revocations, puts with leases, times to live, and lists."""
    etcd, cluster = addresses
    endpoints = [GrpcEndpoint(etcd), *(GrpcEndpoint(cluster.client_address(name)) for name in cluster.names)]
    rng = random.Random(7)
    seen: Counter[tuple[str, str]] = Counter()
    for step in range(STEPS):
        request = _request(rng)
        node = endpoints[1 + step % 3]
        expected = comparable(request, endpoints[0].answer(request))
        assert comparable(request, node.answer(request)) == expected, f"step {step}: {request}"
        seen[type(request).__name__, str(expected[0])] += 1
        lease = rng.choice(IDS)
        alive = [
            [(each.ID, each.TTL) for each in endpoint.keep_alive(lease, lease)] for endpoint in (endpoints[0], node)
        ]
        assert alive[1] == alive[0], f"step {step}: keep-alive of {lease}"
    for endpoint in endpoints:
        endpoint.channel.close()
    for outcome in ("LeaseGrantRequest", "FAILED_PRECONDITION"), ("LeaseGrantRequest", "OUT_OF_RANGE"):
        assert seen[outcome], seen
    assert len(seen) >= 11, seen


def _request(rng: random.Random) -> Message:
    lease, key = rng.choice(IDS), rng.choice(KEYS)
    roll = rng.random()
    if roll < 0.2:
        return rpc.LeaseGrantRequest(ID=lease, TTL=rng.choice((60, 1000, 9_000_000_000, 9_000_000_001)))
    if roll < 0.3:
        return rpc.LeaseRevokeRequest(ID=lease)
    if roll < 0.6:
        named = rng.choice((lease, lease, 0))
        return rpc.PutRequest(key=key, value=b"v", lease=named, prev_kv=True, ignore_lease=rng.random() < 0.15)
    if roll < 0.65:
        return rpc.DeleteRangeRequest(key=key, prev_kv=True)
    if roll < 0.75:
        put = rpc.PutRequest(key=key, lease=lease)
        result = rng.choice(RESULTS)
        compare = rpc.Compare(key=key, target=rpc.Compare.LEASE, result=result, lease=rng.choice(IDS))
        return rpc.TxnRequest(compare=[compare], success=[rpc.RequestOp(request_put=put)])
    if roll < 0.9:
        return rpc.LeaseTimeToLiveRequest(ID=lease, keys=rng.random() < 0.7)
    if roll < 0.95:
        return rpc.LeaseLeasesRequest()
    return rpc.RangeRequest(key=b"\x00", range_end=b"\x00")


def test_lease_expires_after_the_last_keep_alive(addresses: tuple[str, Cluster]) -> None:
    """Every member accepts keep-alives; the key exists for at least the TTL after the last one."""
    _, cluster = addresses
    endpoints = {name: GrpcEndpoint(cluster.client_address(name)) for name in cluster.names}
    first = endpoints["n1"]
    shortest = first.answer(rpc.LeaseGrantRequest(TTL=1))[1]
    assert shortest.TTL == SHORT_TTL_S
    lease = shortest.ID
    assert first.answer(rpc.PutRequest(key=b"kept", lease=lease))[0] == "OK"
    began = time.monotonic()
    while time.monotonic() - began < 1.5 * SHORT_TTL_S:
        for endpoint in endpoints.values():
            asked = time.monotonic()
            assert [(each.ID, each.TTL) for each in endpoint.keep_alive(lease)] == [(lease, SHORT_TTL_S)]
    assert first.answer(rpc.RangeRequest(key=b"kept"))[1].count == 1
    wait_until(lambda: not first.answer(rpc.RangeRequest(key=b"kept"))[1].count, 30, "the lease expires")
    assert time.monotonic() - asked >= SHORT_TTL_S
    for endpoint in endpoints.values():
        assert endpoint.keep_alive(lease)[0].TTL == 0
        endpoint.channel.close()


def test_etcdctl_keeps_a_lease_alive_on_one_stream(addresses: tuple[str, Cluster], tmp_path: Path) -> None:
    """The client library derives the interval from the TTL in the responses."""
    _, cluster = addresses
    address = cluster.client_address("n3")
    granted = re.match(r"lease (\w+) ", etcdctl(address, ["lease", "grant", str(SHORT_TTL_S)]).stdout)
    assert granted is not None
    assert ETCDCTL is not None
    output_file = tmp_path / "output_file"
    command = [ETCDCTL, f"--endpoints={address}", "lease", "keep-alive", granted[1]]
    with output_file.open("wb") as output, subprocess.Popen(command, stdout=output, env=CTL_ENVIRONMENT) as process:
        try:
            kept = f"keepalived with TTL({SHORT_TTL_S})"
            wait_until(lambda: output_file.read_text().count(kept) >= 4, 60, "four keep-alives have succeeded")
        finally:
            process.kill()
    wait_until(
        lambda: "already expired" in etcdctl(address, ["lease", "timetolive", granted[1]]).stdout,
        30,
        "the lease expires",
    )

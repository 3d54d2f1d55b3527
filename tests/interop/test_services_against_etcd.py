"""Sends the same lock and election requests to real etcd and to actd, over gRPC and with `etcdctl lock` and `elect`."""

import re
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from typing import Any

import grpc
import pytest
from clusters import STABLE_LEADER, Cluster, running, wait_until
from etcd_server import CTL_ENVIRONMENT, running_etcd
from google.protobuf.message import Message
from grpc_endpoint import CALL_S, GrpcEndpoint, answer_of
from programs import need

from protocol.protobuf import election_pb2 as election
from protocol.protobuf import lock_pb2 as lock
from protocol.protobuf import rpc_pb2 as rpc

pytestmark = [pytest.mark.processes, pytest.mark.slow]
ETCDCTL = shutil.which("etcdctl")
LEASES = (0x70, 0x71, 0x72, 0x73)
PATHS: dict[type[Message], tuple[str, type[Any]]] = {
    lock.LockRequest: ("v3lockpb.Lock/Lock", lock.LockResponse),
    lock.UnlockRequest: ("v3lockpb.Lock/Unlock", lock.UnlockResponse),
    election.CampaignRequest: ("v3electionpb.Election/Campaign", election.CampaignResponse),
    election.ProclaimRequest: ("v3electionpb.Election/Proclaim", election.ProclaimResponse),
    election.LeaderRequest: ("v3electionpb.Election/Leader", election.LeaderResponse),
    election.ResignRequest: ("v3electionpb.Election/Resign", election.ResignResponse),
}


@pytest.fixture(scope="module")
def addresses(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, Cluster]]:
    need("etcd", "etcdctl")
    directory = tmp_path_factory.mktemp("services")
    with running_etcd(directory) as address, running(Cluster(directory / "actd", raft=STABLE_LEADER)) as cluster:
        cluster.start()
        yield address, cluster


@pytest.fixture
def services(addresses: tuple[str, Cluster]) -> Iterator[list[ServiceClient]]:
    """Clients of both, with new leases, without keys, and at the same revision."""
    etcd, cluster = addresses
    both = [ServiceClient(etcd), ServiceClient(cluster.client_address("n2"))]
    for service in both:
        for status in service.kv(rpc.LeaseLeasesRequest()).leases:
            service.kv(rpc.LeaseRevokeRequest(ID=status.ID))
        service.kv(rpc.DeleteRangeRequest(key=b"\x00", range_end=b"\x00"))
    target = 2 + max(service.revision for service in both)
    for service in both:
        while service.revision < target:
            service.kv(rpc.PutRequest(key=b"catches up"))
        for lease in LEASES:
            service.kv(rpc.LeaseGrantRequest(ID=lease, TTL=300))
    yield both
    for service in both:
        service.close()


class ServiceClient:
    """The lock and election services of one store."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.endpoint = GrpcEndpoint(address)
        self.waiting: dict[str, Any] = {}
        self.leaders: dict[str, election.LeaderKey] = {}
        self.observer: Any = None

    def close(self) -> None:
        """Cancel pending calls and close the connection."""
        for call in [*self.waiting.values(), *([self.observer] if self.observer else [])]:
            call.cancel()
        self.endpoint.channel.close()

    def kv(self, request: Message) -> Any:
        """Send a request to the store; it must succeed."""
        status, response = self.endpoint.answer(request)
        assert status == "OK", response
        return response

    @property
    def revision(self) -> int:
        return int(self.kv(rpc.RangeRequest(key=b"a", count_only=True)).header.revision)

    def begin(self, name: str, request: Message, timeout_s: float = CALL_S) -> None:
        """Start a call that may block."""
        path, form = PATHS[type(request)]
        method: Any = self.endpoint.channel.unary_unary(
            f"/{path}", request_serializer=type(request).SerializeToString, response_deserializer=form.FromString
        )
        self.waiting[name] = method.future(request, timeout=timeout_s)

    def end(self, name: str) -> list[object]:
        """Wait for a call; return what must be equal."""
        status, response = answer_of(self.waiting.pop(name))
        if status != "OK":
            # etcd's services lose the status code of errors from the store: all of them become UNKNOWN.
            return ["UNKNOWN" if status in ("NOT_FOUND", "INVALID_ARGUMENT") else status, response]
        if isinstance(response, election.CampaignResponse):
            self.leaders[name] = response.leader
        response.header.ClearField("cluster_id")
        response.header.ClearField("member_id")
        response.header.ClearField("raft_term")
        return [status, response]

    def call(self, request: Message) -> list[object]:
        """Make a call that does not block."""
        self.begin("once", request)
        return self.end("once")

    def keys(self, prefix: bytes) -> list[tuple[bytes, int, bytes]]:
        found = self.kv(rpc.RangeRequest(key=prefix, range_end=prefix[:-1] + b"0"))
        return [(pair.key, pair.lease, pair.value) for pair in found.kvs]

    def await_keys(self, prefix: bytes, count: int) -> list[tuple[bytes, int, bytes]]:
        """Wait until `count` keys exist, which is the length of the queue."""
        wait_until(lambda: len(self.keys(prefix)) == count, 20, f"{count} keys under {prefix!r}")
        return self.keys(prefix)

    def observe(self, name: bytes) -> None:
        method: Any = self.endpoint.channel.unary_stream(
            "/v3electionpb.Election/Observe",
            request_serializer=election.LeaderRequest.SerializeToString,
            response_deserializer=election.LeaderResponse.FromString,
        )
        self.observer = method(election.LeaderRequest(name=name), timeout=CALL_S)

    def next_leader(self) -> tuple[bytes, bytes, int, int]:
        pair = next(self.observer).kv
        return pair.key, pair.value, pair.create_revision, pair.mod_revision


def both_answer(services: list[ServiceClient], step: Callable[[ServiceClient], object]) -> object:
    """Run the same step with both clients; the results must be equal. Return actd's."""
    theirs, ours = (step(service) for service in services)
    assert ours == theirs
    return ours


def test_lock_goes_to_the_next_waiter(services: list[ServiceClient]) -> None:
    """Three clients wait: one cancels, one loses its lease, one gets the lock."""
    for service in services:
        service.begin("a", lock.LockRequest(name=b"x", lease=LEASES[0]))
    both_answer(services, lambda service: service.end("a"))
    both_answer(services, lambda service: service.call(lock.LockRequest(name=b"x", lease=LEASES[0])))
    for place, name in enumerate("bcd", 1):
        for service in services:
            service.begin(name, lock.LockRequest(name=b"x", lease=LEASES[place]))
        both_answer(services, lambda service, count=place + 1: service.await_keys(b"x/", count))  # type: ignore[misc]
    for service in services:
        service.waiting.pop("b").cancel()
    both_answer(services, lambda service: service.await_keys(b"x/", 3))
    for service in services:
        service.kv(rpc.LeaseRevokeRequest(ID=LEASES[2]))
    both_answer(services, lambda service: service.call(lock.UnlockRequest(key=b"x/70")))
    assert both_answer(services, lambda service: service.end("d")) is not None
    ours = services[1].end("c")
    assert ours == ["UNKNOWN", "mutex: session is expired"], "etcd 3.4 reports success here"
    both_answer(services, lambda service: service.await_keys(b"x/", 1))
    both_answer(services, lambda service: service.call(lock.UnlockRequest(key=b"x/nobody")))


def test_lock_request_ends_at_its_deadline(services: list[ServiceClient]) -> None:
    for service in services:
        service.begin("a", lock.LockRequest(name=b"x", lease=LEASES[0]))
        service.end("a")
        service.begin("b", lock.LockRequest(name=b"x", lease=LEASES[1]), timeout_s=0.5)
    theirs, ours = (service.end("b")[0] for service in services)
    assert ours == "DEADLINE_EXCEEDED"
    # etcd uses the client's deadline: if etcd notices it first, it returns an error without a status code.
    assert theirs in ("DEADLINE_EXCEEDED", "UNKNOWN")
    both_answer(services, lambda service: service.await_keys(b"x/", 1))


def test_invalid_lock_requests_are_refused(services: list[ServiceClient]) -> None:
    """They have an unknown or negative lease, no name, or no key to unlock."""
    for request in (
        lock.LockRequest(name=b"x", lease=99),
        lock.LockRequest(lease=LEASES[0]),
        lock.LockRequest(name=b"bin\xff\x00", lease=LEASES[1]),
        lock.UnlockRequest(),
        lock.LockRequest(name=b"x", lease=-5),
    ):
        both_answer(services, lambda service, asked=request: service.call(asked))  # type: ignore[misc]


def test_lock_without_lease_gets_one_of_60_seconds(services: list[ServiceClient]) -> None:
    def lock_it(service: ServiceClient) -> int:
        service.begin("a", lock.LockRequest(name=b"x"))
        status, response = answer_of(service.waiting.pop("a"))
        assert status == "OK"
        lease = int(response.key.removeprefix(b"x/"), 16)
        return int(service.kv(rpc.LeaseTimeToLiveRequest(ID=lease)).grantedTTL)

    assert both_answer(services, lock_it) == 60


def test_elections_have_equal_responses(services: list[ServiceClient]) -> None:
    """Candidates campaign, proclaim, observe, resign and lose their leases; invalid requests are refused."""
    both_answer(services, lambda service: service.call(election.LeaderRequest(name=b"e")))
    for request in (election.ProclaimRequest(value=b"v"), election.ResignRequest()):
        both_answer(services, lambda service, asked=request: service.call(asked))  # type: ignore[misc]
    for service in services:
        service.begin("a", election.CampaignRequest(name=b"e", lease=LEASES[0], value=b"one"))
    both_answer(services, lambda service: service.end("a"))
    for service in services:
        service.observe(b"e")
    both_answer(services, lambda service: service.next_leader())
    for service in services:
        service.begin("b", election.CampaignRequest(name=b"e", lease=LEASES[1], value=b"two"))
    both_answer(services, lambda service: service.await_keys(b"e/", 2))
    both_answer(
        services, lambda service: service.call(election.ProclaimRequest(leader=service.leaders["a"], value=b"more"))
    )
    both_answer(services, lambda service: service.next_leader())
    both_answer(services, lambda service: service.call(election.LeaderRequest(name=b"e")))
    again = election.CampaignRequest(name=b"e", lease=LEASES[0], value=b"again")
    both_answer(services, lambda service: service.call(again))
    both_answer(services, lambda service: service.next_leader())
    both_answer(services, lambda service: service.call(election.ResignRequest(leader=service.leaders["a"])))
    both_answer(services, lambda service: service.end("b"))
    both_answer(services, lambda service: service.next_leader())
    both_answer(
        services, lambda service: service.call(election.ProclaimRequest(leader=service.leaders["a"], value=b"late"))
    )
    both_answer(services, lambda service: service.call(election.ResignRequest(leader=service.leaders["a"])))
    for service in services:
        service.kv(rpc.LeaseRevokeRequest(ID=LEASES[1]))
        service.begin("c", election.CampaignRequest(name=b"e", lease=LEASES[2], value=b"three"))
    both_answer(services, lambda service: service.end("c"))
    both_answer(services, lambda service: service.next_leader())
    both_answer(services, lambda service: service.call(election.CampaignRequest(name=b"e", lease=99, value=b"v")))


def test_lock_request_survives_a_change_of_leader(cluster: Cluster) -> None:
    """The leader's raft process is killed while a request waits on another member; it gets the lock afterwards."""
    leader = cluster.await_leader()
    here = next(name for name in cluster.names if name != leader)
    service = ServiceClient(cluster.client_address(here))
    for lease in LEASES[:2]:
        service.endpoint.answer(rpc.LeaseGrantRequest(ID=lease, TTL=300))
    service.begin("holder", lock.LockRequest(name=b"survives", lease=LEASES[0]))
    assert service.end("holder")[0] == "OK"
    service.begin("waiter", lock.LockRequest(name=b"survives", lease=LEASES[1]), timeout_s=120)
    service.await_keys(b"survives/", 2)
    cluster.kill("raft", leader)
    cluster.await_leader(60)
    cluster.await_serving(here)
    service.begin("unlock", lock.UnlockRequest(key=b"survives/70"), timeout_s=60)
    assert service.end("unlock")[0] == "OK"
    assert service.end("waiter")[0] == "OK"
    service.close()


# --- etcdctl ---------------------------------------------------------------------------------------


class Etcdctl:
    """An etcdctl process that runs during a test."""

    def __init__(self, address: str, *arguments: str) -> None:
        assert ETCDCTL is not None, "the fixture checks it"
        command = ["setpriv", "--pdeathsig=KILL", ETCDCTL, f"--endpoints={address}", *arguments]
        environment = CTL_ENVIRONMENT
        self.process = subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment, bufsize=1
        )

    def line(self) -> str:
        """Return the next line of its output, without the id of the lease."""
        assert self.process.stdout is not None
        return re.sub(r"/[0-9a-f]{12,16}\b", "/<lease>", self.process.stdout.readline().rstrip("\n"))

    def end(self) -> tuple[int, list[str], list[str]]:
        """Wait for the end of the process; return what must be equal."""
        output, errors = self.process.communicate(timeout=60)
        lines = [re.sub(r"/[0-9a-f]{12,16}\b", "/<lease>", line) for line in output.splitlines()]
        # Whether etcdctl logs a warning after the interrupt depends on timing.
        next_leader = [line for line in errors.splitlines() if not line.startswith('{"level":"warn"')]
        return self.process.returncode, lines, next_leader

    def interrupt(self) -> tuple[int, list[str], list[str]]:
        """Send SIGINT, as Ctrl-C does."""
        self.process.send_signal(signal.SIGINT)
        return self.end()


def test_etcdctl_lock_has_the_same_output(services: list[ServiceClient]) -> None:
    """One process holds the lock, and another one waits and runs a command with it; no key is left."""
    holders = [Etcdctl(service.address, "lock", "x") for service in services]
    assert [holder.line() for holder in holders] == ["x/<lease>"] * 2
    assert [holder.line() for holder in holders] == [""] * 2, "the value"
    waiters = [Etcdctl(service.address, "lock", "--ttl=5", "x", "printenv", "ETCD_LOCK_KEY") for service in services]
    for service in services:
        service.await_keys(b"x/", 2)
    theirs, ours = (holder.interrupt() for holder in holders)
    assert ours == theirs
    theirs, ours = (waiter.end() for waiter in waiters)
    assert ours == theirs
    assert ours[:2] == (0, ["x/<lease>"])
    for service in services:
        service.await_keys(b"x/", 0)


def test_etcdctl_elect_has_the_same_output(services: list[ServiceClient]) -> None:
    """Two candidates become leader in turn, and a third process observes."""
    first = [Etcdctl(service.address, "elect", "e", "one") for service in services]
    assert [each.line() for each in first] == ["e/<lease>"] * 2
    assert [each.line() for each in first] == ["one"] * 2
    listeners = [Etcdctl(service.address, "elect", "-l", "e") for service in services]
    assert [each.line() for each in listeners] == ["e/<lease>"] * 2
    assert [each.line() for each in listeners] == ["one"] * 2
    second = [Etcdctl(service.address, "elect", "e", "two") for service in services]
    for service in services:
        service.await_keys(b"e/", 2)
    theirs, ours = (each.interrupt() for each in first)
    assert ours == theirs
    for each in (*second, *listeners):
        assert (each.line(), each.line()) == ("e/<lease>", "two")
    for group in (second, listeners):
        theirs, ours = (each.interrupt() for each in group)
        assert ours == theirs


def test_unknown_methods_of_the_services_are_refused(services: list[ServiceClient]) -> None:
    for path in ("/v3lockpb.Lock/Steal", "/v3electionpb.Election/Coup"):
        both_answer(services, lambda service, named=path: service.endpoint.raw(named, b"", CALL_S))  # type: ignore[misc]
    assert grpc.StatusCode.UNIMPLEMENTED.name == services[1].endpoint.raw("/v3lockpb.Lock/Steal", b"")[0]

"""Runs the same membership commands of etcdctl with real etcd and with actd, and tests larger clusters."""

import contextlib
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from clusters import STABLE_LEADER, START_S, Cluster, running, wait_until
from etcd_server import CTL_ENVIRONMENT, running_etcd
from google.protobuf.message import Message
from grpc_endpoint import GrpcEndpoint
from programs import need

from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.cluster.target import make_target
from testing.launcher.cluster import Cluster as AnyCluster
from testing.launcher.machine import free_ports

ETCDCTL = shutil.which("etcdctl")
pytestmark = [pytest.mark.processes, pytest.mark.slow]
SCRIPT = [
    ["member", "list"],
    ["member", "list", "-w", "table"],
    ["member", "list", "-w", "fields"],
    ["member", "list", "-w", "json"],
    ["member", "add", "bad", "--peer-urls=nonsense"],
    ["member", "add", "bad", "--peer-urls=http://127.0.0.1"],
    ["member", "add", "new", "--peer-urls={own}"],
    ["member", "add", "new", "--learner", "--peer-urls={first}"],
    ["member", "list"],
    ["member", "list", "-w", "json"],
    ["member", "add", "more", "--learner", "--peer-urls={second}"],
    ["member", "promote", "{1}"],
    ["member", "promote", "{0}"],
    ["member", "promote", "nothex"],
    ["member", "update", "{1}", "--peer-urls={second}"],
    ["member", "update", "{1}", "--peer-urls={own}"],
    ["member", "update", "{1}", "--peer-urls=nonsense"],
    ["member", "update", "123", "--peer-urls={first}"],
    # No `member list` here: etcd 3.4 forgets that a member is a learner after an update (etcd#21694).
    ["member", "remove", "{1}", "-w", "json"],
    ["member", "remove", "{1}"],
    ["member", "remove", "123"],
    ["member", "remove", "{0}"],
    ["member", "list"],
    ["move-leader", "{0}"],
    ["move-leader", "123"],
    # An id depends on the URLs and the current second, so the URLs of a former member could lead to the same id.
    ["member", "add", "two", "--peer-urls={third}"],
]


class Script:
    """Runs the script with one endpoint; `{0}` is the first member that appeared."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._ids: list[str] = []
        first, second, third = free_ports(3)
        listed = GrpcEndpoint(address).answer(rpc.MemberListRequest())[1].members[0]
        self._words = {
            "own": listed.peerURLs[0],
            "first": f"http://127.0.0.1:{first}",
            "second": f"http://[::1]:{second}",
            "third": f"http://127.0.0.1:{third}",
        }
        self._shown = {"name": listed.name, "client": listed.clientURLs[0]}
        self._remember_id(f"{listed.ID:x}")

    def _remember_id(self, member: str) -> None:
        if member not in self._ids:
            self._ids.append(member)

    def run_command(self, arguments: list[str]) -> tuple[int, str, list[str]]:
        """Run one line; return what must be equal."""
        assert ETCDCTL is not None
        words = [argument.format(*self._ids, **self._words) for argument in arguments]
        done = subprocess.run(
            [ETCDCTL, f"--endpoints=http://{self._address}", *words],
            env=CTL_ENVIRONMENT, capture_output=True, text=True, timeout=60, check=False,
        )  # fmt: skip
        if added := re.match(r"Member +(\w+) added to cluster", done.stdout):
            self._remember_id(added[1])
        return (
            done.returncode,
            _in_any_order(self._alike(done.stdout)),
            re.findall(r"^\s*Error:.*$", self._alike(done.stderr), re.MULTILINE),
        )

    def _alike(self, output: str) -> str:
        for number, member in enumerate(self._ids):
            output = re.sub(rf"\b0*{member}\b|\b{int(member, 16)}\b", f"<{number}>", output)
        for name, text in (*self._words.items(), *self._shown.items()):
            output = re.sub(rf"(?<=[ \"=,]){re.escape(text)}(?=[\",= \n])", f"<{name}>", output)
        output = re.sub(r"to cluster +\w+|from cluster +\w+|in cluster +\w+", "cluster", output)
        output = re.sub(r'"(cluster_id|raft_term|ClusterID|RaftTerm)" ?: ?\d+', r'"\1"', output)
        # etcdctl prints these members in random order; the column widths of a table depend on its longest cell.
        output = re.sub(
            r'(ETCD_INITIAL_CLUSTER=")([^"]*)', lambda found: found[1] + ",".join(sorted(found[2].split(","))), output
        )
        return re.sub(r" +", " ", re.sub(r"-{2,}", "--", output))


def _in_any_order(output: str) -> str:
    """Return the output with the members in an order that does not depend on their ids."""
    if output.startswith("{"):
        # After the replacement of the ids, the text is not valid JSON.
        before, members, after = re.fullmatch(r'(.*"members":\[)(.*)(\].*)', output, re.DOTALL).groups()  # type: ignore[union-attr]
        return f"{before}{','.join(sorted(re.findall(r'{[^}]*}', members)))}{after}"
    lines = output.splitlines()
    return "\n".join(sorted(lines) if all(line.startswith("<") for line in lines) else lines)


def test_etcdctl_member_commands_have_the_same_output(tmp_path: Path) -> None:
    """The script has lists, additions, updates, promotions, removals and invalid requests, in every format."""
    need("etcd", "etcdctl")
    with running_etcd(tmp_path) as etcd, running(Cluster(tmp_path / "actd", 1)) as cluster:
        cluster.start()
        theirs, ours = Script(etcd), Script(cluster.client_address("n1"))
        for arguments in SCRIPT:
            assert ours.run_command(arguments) == theirs.run_command(arguments), arguments


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(Cluster(tmp_path_factory.mktemp("members"), raft=STABLE_LEADER)) as made:
        made.start()
        yield made


def test_leadership_transfer_works_only_on_the_leader(cluster: Cluster) -> None:
    """Etcdctl finds the leader among its endpoints; a follower refuses with etcd's text."""
    need("etcd", "etcdctl")
    assert ETCDCTL is not None
    leader = cluster.await_leader()
    transfer_target = next(name for name in cluster.names if name != leader)
    refused = GrpcEndpoint(cluster.client_address(transfer_target)).answer(
        rpc.MoveLeaderRequest(targetID=cluster.member(transfer_target))
    )
    assert refused == ("FAILED_PRECONDITION", "etcdserver: not leader")
    done = subprocess.run(
        [ETCDCTL, f"--endpoints={cluster.etcdctl_endpoints}", "move-leader", f"{cluster.member(transfer_target):x}"],
        env=CTL_ENVIRONMENT, capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert (
        done.stdout
        == f"Leadership transferred from {cluster.member(leader):x} to {cluster.member(transfer_target):x}\n"
    )
    assert cluster.await_leader() == transfer_target


def test_follower_forwards_membership_changes(cluster: Cluster) -> None:
    """The response has the follower's header; afterwards every member returns the same list."""
    leader = cluster.await_leader()
    follower = next(name for name in cluster.names if name != leader)
    (port,) = free_ports(1)
    endpoint = GrpcEndpoint(cluster.client_address(follower))
    code, added = endpoint.answer(rpc.MemberAddRequest(peerURLs=[f"http://127.0.0.1:{port}"], isLearner=True))
    assert (code, added.header.member_id, added.header.revision) == ("OK", cluster.member(follower), 0)
    for name in cluster.names:
        listed = GrpcEndpoint(cluster.client_address(name)).answer(rpc.MemberListRequest(linearizable=True))[1]
        assert [member.ID for member in listed.members] == sorted(member.ID for member in added.members)
        assert added.member in list(listed.members)
    code, left = endpoint.answer(rpc.MemberRemoveRequest(ID=added.member.ID))
    assert (code, len(left.members)) == ("OK", 3)


class Repair:
    """An operator who replaces a dead member of three, on actd or etcd; all responses are recorded."""

    def __init__(self, target: AnyCluster) -> None:
        self.target = target
        self.answers: list[str] = []
        leader = target.await_leader()
        self._endpoint = GrpcEndpoint(target.client_address(leader))
        self._ids = {member.name: member.ID for member in self._members()}
        self._followers = [name for name in target.names if name != leader]

    def _members(self) -> list[rpc.Member]:
        return list(self._endpoint.answer(rpc.MemberListRequest())[1].members)

    def _change(self, request: Message) -> tuple[str, Any]:
        """Return the answer to a change, and record it. On a busy machine the leader can change before it decides."""
        while (answer := self._endpoint.answer(request))[1] in ("etcdserver: leader changed", "etcdserver: no leader"):
            self.target.await_leader()
        self.answers.append(answer[0] if answer[0] == "OK" else answer[1])
        return answer

    def await_healthy(self, *, healthy: bool) -> None:
        """Wait until the members count as connected, which takes 5 s in etcd, or until too few of them do."""
        taken = rpc.MemberAddRequest(peerURLs=self._members()[0].peerURLs, isLearner=True)
        expected = "etcdserver: Peer URLs already exists" if healthy else "etcdserver: unhealthy cluster"
        wait_until(lambda: self._endpoint.answer(taken)[1] == expected, START_S, expected)

    def add(self, *, learner: bool = False) -> int:
        """Add a member that never starts; return its id, or 0 after an error."""
        (port,) = free_ports(1)
        answer = self._change(rpc.MemberAddRequest(peerURLs=[f"http://127.0.0.1:{port}"], isLearner=learner))
        return answer[1].member.ID if answer[0] == "OK" else 0

    def remove(self, member: int) -> None:
        self._change(rpc.MemberRemoveRequest(ID=member))

    def play(self) -> list[str]:
        """Add and remove two members; then kill a member and replace it; return the responses."""
        self.await_healthy(healthy=True)
        for added in (self.add(), self.add()):
            if added:
                self.remove(added)
        other, dead = self._followers
        self.target.kill_node(dead)
        self.await_healthy(healthy=False)
        self.add()
        self.add(learner=True)
        self.remove(self._ids[other])
        self.remove(self._ids[dead])
        self.add()
        self.add()
        return self.answers


@pytest.mark.long
def test_dead_member_is_removed_before_a_new_one_is_added(tmp_path: Path) -> None:
    """With one dead member of three, additions are refused; with three healthy members, two can be added."""
    need("etcd")
    unhealthy = "etcdserver: unhealthy cluster"
    few_started = "etcdserver: re-configuration failed due to not enough started members"
    replaced = [unhealthy, unhealthy, unhealthy, "OK", "OK", few_started]
    expected = ["OK", "OK", "OK", "OK", *replaced]
    with contextlib.ExitStack() as stack:
        targets = [make_target(kind, tmp_path / kind, 3, {}) for kind in ("actd", "etcd")]
        for target in targets:
            stack.callback(target.close)
            target.launch_separately()
        ours, theirs = (Repair(target).play() for target in targets)
    assert ours == expected
    # Before 3.5.30 and 3.6.11, etcd refused additions while any voter was missing, even a new one.
    assert theirs in (expected, ["OK", unhealthy, "OK", *replaced])

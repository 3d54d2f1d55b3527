"""Real members that have several peer URLs, change their address, or are removed."""

import contextlib
import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from clusters import START_S, free_ports, wait_until
from flag_nodes import FlagNode, etcdctl
from programs import need

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def url(port: int) -> str:
    return f"http://127.0.0.1:{port}"


class Members:
    """Three members. Each advertises two peer URLs, and listens only on the second."""

    def __init__(self, directory: Path) -> None:
        ports = sorted(free_ports(11))
        closed, peer, self.client, self.unused = ports[:3], ports[3:6], ports[6:9], ports[9:]
        self.initial = ",".join(f"s{at}={url(port)}" for at in range(3) for port in (closed[at], peer[at]))
        self.nodes = [FlagNode(directory, f"s{at}", self.arguments(at, closed[at], peer[at])) for at in range(3)]

    def arguments(self, at: int, *peer_ports: int) -> list[str]:
        """Return the flags of a member that advertises `peer_ports` and listens on the last one."""
        return [
            f"--name=s{at}", f"--data-dir=s{at}", f"--initial-cluster={self.initial}", "--election-timeout=3000",
            f"--listen-client-urls={url(self.client[at])}", f"--advertise-client-urls={url(self.client[at])}",
            f"--listen-peer-urls={url(peer_ports[-1])}",
            f"--initial-advertise-peer-urls={','.join(map(url, peer_ports))}",
        ]  # fmt: skip

    def etcdctl(self, at: int, *words: str) -> str:
        return etcdctl(url(self.client[at]), *words)

    def follower(self) -> tuple[int, str]:
        for at in range(3):
            status = json.loads(self.etcdctl(at, "endpoint", "status", "-w", "json"))[0]["Status"]
            if status["leader"] != status["header"]["member_id"]:
                return at, f"{status['header']['member_id']:x}"
        raise AssertionError("there is no follower")

    def move(self, at: int, peer_port: int) -> None:
        """Restart a member at another peer address."""
        node = self.nodes[at]
        assert node.stop() == 0
        node.arguments = self.arguments(at, peer_port)
        node.start()


@pytest.fixture
def members(tmp_path: Path) -> Iterator[Members]:
    need("etcdctl")
    made = Members(tmp_path)
    with contextlib.ExitStack() as stack:
        for node in made.nodes:
            stack.callback(node.close)
            node.start()
        for node in made.nodes:
            node.await_ready()
        yield made


@pytest.mark.long
def test_peer_url_of_a_follower_is_updated_before_or_after_it_moves(members: Members) -> None:
    at, member = members.follower()
    first, second = members.unused
    members.etcdctl(at, "member", "update", member, f"--peer-urls={url(first)}")
    members.etcdctl(at, "put", "updated", "but not moved")
    members.move(at, first)
    members.nodes[at].await_ready()
    members.move(at, second)
    wait_until(lambda: "copy_waits" in members.nodes[at].log, START_S, "it could be a clone")
    members.etcdctl((at + 1) % 3, "member", "update", member, f"--peer-urls={url(second)}")
    members.nodes[at].await_ready()
    assert f"{member}, started, s{at}, {url(second)}," in members.etcdctl(at, "member", "list")


@pytest.mark.long
@pytest.mark.parametrize("knows_of_update", [False, True])
def test_machine_that_a_member_has_left_makes_no_quorum(members: Members, knows_of_update: bool) -> None:
    """It has the member's directory. With it, a follower would lose what the leader and the moved member have."""
    at, member = members.follower()
    old, others = members.nodes[at], [each for each in range(3) if each != at]
    if not knows_of_update:
        old.close()
    members.etcdctl(others[0], "member", "update", member, f"--peer-urls={url(members.unused[0])}")
    for each in range(3) if knows_of_update else others:
        members.etcdctl(each, "put", "has", "the update")
    for node in members.nodes:
        node.close()
    follower = members.nodes[others[0]]
    for node in (old, follower):
        node.arguments = [each.replace("=3000", "=500") for each in node.arguments]
        node.start()
    wait_until(lambda: "raft_started" in old.log, START_S, "the old machine runs")
    before = follower.log.count("election_started")
    wait_until(lambda: follower.log.count("election_started") > before + 6, START_S, "the follower finds no leader")
    assert "leader_elected" not in follower.log + old.log


@pytest.mark.long
def test_copy_at_the_new_address_halts_while_the_old_node_runs(members: Members, tmp_path: Path) -> None:
    at, member = members.follower()
    old, (peer_port, client_port) = members.nodes[at], members.unused
    assert old.stop() == 0
    shutil.copytree(tmp_path / f"s{at}", tmp_path / "new" / f"s{at}")
    old.start()
    old.await_ready()
    members.etcdctl(at, "member", "update", member, f"--peer-urls={url(peer_port)}")
    members.client[at] = client_port
    with contextlib.closing(FlagNode(tmp_path / "new", f"s{at}", members.arguments(at, peer_port))) as twin:
        twin.start()
        wait_until(lambda: "the node at its old address still runs" in twin.log, START_S, "the copy halts")


@pytest.mark.long
def test_members_that_advertise_other_names_of_their_addresses_go_on(members: Members) -> None:
    for node in members.nodes:
        node.close()
    for node in members.nodes:
        node.arguments[-1] = node.arguments[-1].replace("127.0.0.1", "localhost")
        node.start()
    for node in members.nodes:
        node.await_ready()


@pytest.mark.long
@pytest.mark.parametrize("through_itself", [False, True])
def test_removed_member_stops_although_the_others_end_right_after_the_commit(
    members: Members, through_itself: bool
) -> None:
    at, member = members.follower()
    members.etcdctl(at if through_itself else (at + 1) % 3, "member", "remove", member)
    removed = members.nodes[at]
    for node in members.nodes:
        if node is not removed:
            node.close()
    removed.await_end()
    assert "was removed from the cluster" in removed.log

"""Membership changes with real nodes: joining with `initial_cluster_state = "existing"`, promotion, removal."""

import contextlib
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
from clusters import Cluster, put_until_acknowledged, running, wait_until

from actd.errors import ActdError
from actd.results import Member
from testing.launcher.cluster import Ports
from testing.launcher.machine import free_ports

pytestmark = [pytest.mark.processes, pytest.mark.slow]


class GrowingCluster:
    """A cluster to which nodes are added, with the configuration files of the new nodes."""

    def __init__(
        self, directory: Path, nodes: int = 1, node_lines: Sequence[str] = (), election_timeout_ms: int = 1000
    ) -> None:
        """`node_lines` are added to the table of each node; `{name}` in them is replaced by its name."""
        self.directory = directory
        self.node_lines = node_lines
        raft: dict[str, object] = {"election_timeout_ms": election_timeout_ms}
        self.first = Cluster(directory / "first", nodes, node_lines=node_lines, raft=raft)
        self.ids = {name: self.first.member(name) for name in self.first.names}

    @property
    def peer_urls(self) -> dict[str, str]:
        return {name: f"http://127.0.0.1:{ports[1]}" for name, ports in self.first.ports.items()}

    def add(self, name: str, *, learner: bool = False) -> int:
        """Add a member to the cluster; return its id."""
        self.first.ports[name] = Ports(*free_ports(3))
        self.first.node_lines[name] = [line.format(name=name) for line in self.node_lines]
        with self.first.client(*self.serving()) as client:
            member = client.member_add([self.peer_urls[name]], learner=learner)
        assert (member.name, member.peer_urls, member.is_learner) == ("", (self.peer_urls[name],), learner)
        self.ids[name] = member.id
        return member.id

    def serving(self) -> list[str]:
        """Return the nodes that can serve requests."""
        return [name for name in self.first.names if name in self.ids]

    def join(self, name: str, *, data: str = "") -> None:
        """Start a node with a configuration file for joining an existing cluster."""
        known = self.first
        file = self.directory / f"{name}{data}.toml"
        known.write_file(file, initial_cluster_state="existing")
        known.launch(name, file=file, data=self.directory / f"data{data}")
        if name not in known.names:
            known.names.append(name)

    def members(self) -> dict[int, Member]:
        with self.first.client(*self.serving()) as client:
            return {member.id: member for member in client.members()}

    def leader(self) -> str:
        found: list[str] = []

        def leads() -> bool:
            for name in self.serving():
                with self.first.client(name, timeout_s=2.0) as client, contextlib.suppress(ActdError):
                    status = client.status()
                    if status.leader == status.member_id == self.ids[name]:
                        found.append(name)
            return bool(found)

        wait_until(leads, 30, "a node is leader")
        return found[0]

    def await_voter(self, name: str) -> None:
        """Wait until a member has published its name and is a voter."""

        def started() -> bool:
            with contextlib.suppress(ActdError):
                member = self.members().get(self.ids[name])
                return member is not None and member.name == name and not member.is_learner
            return False

        wait_until(started, 30, f"{name} has started")

    def await_end(self, name: str) -> str:
        """Wait until a node has stopped with a failure; return its launcher's output as one line."""
        launcher = self.first.launcher_of(name)
        wait_until(lambda: launcher.poll() is not None, 45, f"{name} stops")
        assert launcher.returncode == 1
        return re.sub(r"\s+", " ", launcher.log)


@pytest.fixture
def growing(tmp_path: Path) -> Iterator[GrowingCluster]:
    made = GrowingCluster(tmp_path)
    with running(made.first):
        made.first.start()
        with made.first.client() as client:
            client.put("before", "the others joined")
        yield made


def test_cluster_grows_and_replaces_its_first_leader(growing: GrowingCluster) -> None:
    """A voter and a learner join; a node without data and a removed one stop with a reason; the leader is removed."""
    first = growing.first
    growing.add("n2")
    growing.join("n2")
    growing.await_voter("n2")
    with first.client("n2") as client:
        put_until_acknowledged(client, "through", "n2")
        assert client.members()[0].client_urls != ()

    _add_learner_and_promote(growing)

    first.kill_node("n3")
    with first.client("n2") as client:
        put_until_acknowledged(client, "through", "the current leader")
        client.member_remove(growing.ids["n3"])
        put_until_acknowledged(client, "through", "two")
    growing.join("n3")
    removed = growing.ids.pop("n3")
    assert "was removed from the cluster" in growing.await_end("n3"), "the remaining members report the removal"

    leader = growing.leader()
    transfer_target = next(name for name in growing.serving() if name != leader)
    with first.client(leader) as client:
        client.move_leader(growing.ids[transfer_target])
    assert growing.leader() == transfer_target
    if transfer_target != "n1":
        with first.client(transfer_target) as client:
            client.move_leader(growing.ids["n1"])
        assert growing.leader() == "n1"
    with first.client("n2") as client:
        client.member_remove(growing.ids["n1"])
    assert "was removed from the cluster" in growing.await_end("n1")
    assert {removed, growing.ids.pop("n1")} & set(growing.members()) == set()
    first.launch("n1")
    assert "was removed from the cluster" in growing.await_end("n1"), "its own log has the removal"
    with first.client("n2") as client:
        put_until_acknowledged(client, "alone", "n2")


def _add_learner_and_promote(growing: GrowingCluster) -> None:
    growing.add("n3", learner=True)
    growing.join("n3")
    with growing.first.client("n3", timeout_s=3.0) as client:

        def has_it() -> bool:
            with contextlib.suppress(ActdError):
                return client.get("before", serializable=True) is not None
            return False

        wait_until(has_it, 30, "the learner has caught up")
        assert client.status().is_learner
        with pytest.raises(ActdError, match="rpc not supported for learner"):
            client.put("by", "a learner")
    with growing.first.client("n2") as client:

        def promoted() -> bool:
            with contextlib.suppress(ActdError):
                client.member_promote(growing.ids["n3"])
                return True
            return False

        wait_until(promoted, 30, "the learner is in sync")
    growing.await_voter("n3")

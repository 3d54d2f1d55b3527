"""Mistakes with data directories on real nodes: none gives an empty store that looks healthy."""

import json
import shutil
import subprocess
import tomllib
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest
from clusters import START_S, wait_until
from etcd_server import running_etcd
from flag_nodes import ACTD, READY, FlagNode, etcdctl
from programs import program

from actd import Client
from actors.supervisor.data_dir import IDENTITY_FILE, INCARNATION_BY_CLOCK_MAX
from commands.snapshot import whole_log
from protocol.entries import last_time
from storage.bbolt import BoltFile
from storage.snapshot_file import commit_in
from testing.launcher.machine import free_ports

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.needs("etcdctl")]
BOOTSTRAPPED = "has already been bootstrapped"
NO_REPAIRS = "--max-repairs=0"
"""So a node ends with its reason. `test_repair.py` has what it does otherwise."""

REMOTE = "127.1"
"""The loopback address, spelled so that a node takes it for one that other machines reach."""


class Member(FlagNode):
    """A node with its addresses and its data directory."""

    def __init__(self, directory: Path, name: str, peers: dict[str, str], *more: str) -> None:
        self.endpoint, self.peer_url, self.data = f"127.0.0.1:{free_ports(1)[0]}", peers[name], directory / name
        flags = {
            "name": name, "data-dir": self.data, "initial-cluster": ",".join(map("=".join, peers.items())),
            "listen-client-urls": f"http://{self.endpoint}", "advertise-client-urls": f"http://{self.endpoint}",
            "listen-peer-urls": self.peer_url.replace(REMOTE, "127.0.0.1"),
            "initial-advertise-peer-urls": self.peer_url,
        }  # fmt: skip
        super().__init__(directory, name, [*(f"--{flag}={value}" for flag, value in flags.items()), *more])

    def kill(self) -> None:
        """Kill the node, and wait until its actors no longer write."""
        actors = {} if self.ended else self.actors()
        self.close()
        wait_until(lambda: not any(_runs(actor.pid) for actor in actors.values()), START_S, "the actors have ended")

    def lose_disk(self) -> None:
        """Kill the node and remove its data."""
        self.kill()
        shutil.rmtree(self.data)

    def await_line(self, text: str) -> None:
        wait_until(lambda: text in self.log, START_S, lambda: f"{text} in {self.log}")

    def await_refusal(self, text: str) -> None:
        """Wait until the node has failed with `text`, and check that it has not served."""
        assert self.await_end() == 1
        assert text in self.log.splitlines()[-1]
        assert READY not in self.log

    def value(self) -> str:
        """Return the value that `running` has put."""
        return etcdctl(self.endpoint, "get", "precious", "--print-value-only").strip()


def _runs(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def start(*members: Member) -> None:
    """Start the members and wait until they serve."""
    for member in members:
        member.start()
    for member in members:
        member.await_ready()


Running = Callable[..., list[Member]]


@pytest.fixture
def running(tmp_path: Path) -> Iterator[Running]:
    """A function that starts a cluster with one key. Every log then binds every member to its directory."""
    members: list[Member] = []

    def make(size: int, *more: str, scheme: str = "http", host: str = "127.0.0.1") -> list[Member]:
        peers = {f"m{at}": f"{scheme}://{host}:{port}" for at, port in enumerate(free_ports(size), 1)}
        members.extend(Member(tmp_path, name, peers, *more) for name in peers)
        start(*members)
        etcdctl(members[0].endpoint, "put", "precious", "data")
        assert [member.value() for member in members] == ["data"] * size
        return members

    yield make
    for member in members:
        member.close()


def test_two_lost_disks_are_refused_and_the_remedy_brings_the_data_back(running: Running) -> None:
    """With TLS between the members. The two also stay out while the member with the data is restarted."""
    survivor, *lost = running(3, "--peer-auto-tls", NO_REPAIRS, scheme="https")
    for member in lost:
        member.lose_disk()
    for member in lost:
        member.start()
    for member in lost:
        member.await_refusal(BOOTSTRAPPED)
        assert "raft_started" not in member.log, "no actor has run, so the client port was never open"
    survivor.await_line(BOOTSTRAPPED)

    survivor.stop()
    for member in lost:
        member.start()
        member.await_line("asking_whether_cluster_has_started")
    survivor.arguments.append("--force-new-cluster")
    start(survivor)
    for member in lost:
        member.await_refusal("would found another one")
    etcdctl(survivor.endpoint, "member", "add", "m2", f"--peer-urls={lost[0].peer_url}")
    lost[0].arguments.append("--initial-cluster-state=existing")
    start(lost[0])
    assert lost[0].value() == "data"


def test_node_behind_a_sidecar_founds_nothing_beside_members_that_still_run_etcd(tmp_path: Path) -> None:
    """It listens on loopback and advertises another address. It remembers the call when etcd has stopped."""
    port = free_ports(1)[0]
    sidecar = {"m1": f"http://192.0.2.1:{port}"}
    with closing(Member(tmp_path, "m1", sidecar, f"--listen-peer-urls=http://127.0.0.1:{port}")) as node:
        with running_etcd(tmp_path / "etcd") as endpoint:
            etcdctl(endpoint, "member", "add", "m1", "--learner", f"--peer-urls=http://127.0.0.1:{port}")
            node.start()
            node.await_refusal("`actd takeover`")
        node.start()
        node.await_refusal("has met its cluster before")


@pytest.mark.long
def test_member_with_the_data_that_returns_stops_an_empty_node_and_an_empty_cluster(running: Running) -> None:
    """The nodes without data start while it is down: first one of them, then a majority."""
    survivor, second, third = running(3, NO_REPAIRS)
    survivor.kill()
    second.lose_disk()
    third.lose_disk()
    second.start()
    second.await_line("raft_started")
    survivor.start()
    second.await_refusal(BOOTSTRAPPED)
    survivor.kill()
    second.start()
    second.await_refusal(BOOTSTRAPPED)

    second.lose_disk()
    start(second, third)
    survivor.start()
    for member in (second, third):
        assert member.await_end() == 1
        assert "leaves timeline" in member.log.splitlines()[-1]
    assert READY not in survivor.log


@pytest.mark.long
def test_node_of_a_cluster_file_with_a_lost_disk_repairs_itself(tmp_path: Path) -> None:
    """Each node is started by an `actd launch` of its own. The new id is not in the file, and outlasts a restart."""
    tables = [
        f'[[nodes]]\nname = "{name}"\n'
        f'client = "127.0.0.1:{client}"\npeer = "127.0.0.1:{peer}"\nzmq = "127.0.0.1:{zmq}"\n'
        for name in ("n1", "n2", "n3")
        for client, peer, zmq in [free_ports(3)]
    ]
    (tmp_path / "cluster.toml").write_text('token = "lost"\n' + "".join(tables))
    command = ["launch", "cluster.toml", "--data-dir=."]
    nodes = [FlagNode(tmp_path, name, [*command, f"--node={name}"]) for name in ("n1", "n2", "n3")]
    second = nodes[1]
    try:
        for node in nodes:
            node.start()
        wait_until(lambda: all("actd is up" in node.log for node in nodes), START_S, lambda: second.log)
        with Client(
            f"tcp://{tomllib.loads(tables[1])['nodes'][0]['zmq']}", discover=False, timeout_s=START_S
        ) as client:
            client.put("key", "the log binds a member before it takes its writes")
        second.stop()
        shutil.rmtree(tmp_path / "n2")
        second.start()
        wait_until(lambda: "actd is up" in second.log, START_S, lambda: second.log)
        assert BOOTSTRAPPED in second.log
        second.stop()
        second.start()
        wait_until(lambda: "actd is up" in second.log, START_S, lambda: second.log)
        assert "repair_needed" not in second.log
    finally:
        for node in nodes:
            node.close()


@pytest.mark.long
def test_snapshot_of_a_killed_member_is_served_only_with_force_new_cluster(running: Running, tmp_path: Path) -> None:
    """The key is only in the log when it is saved. The snapshot is then copied to where etcd has its database."""
    (member,) = running(1)
    file = tmp_path / "saved.db"

    def save() -> subprocess.CompletedProcess[str]:
        return subprocess.run([ACTD, "snapshot", member.data, file], capture_output=True, text=True, check=False)

    def contents() -> dict[Path, tuple[int, int]]:
        return {path: (path.stat().st_size, path.stat().st_mtime_ns) for path in member.data.rglob("*")}

    assert "in use by a running node" in save().stderr
    member.kill()
    before = contents()
    assert "revision 2," in save().stdout
    assert contents() == before
    assert "exists; give a new file" in save().stderr
    saved, log = BoltFile(memoryview(file.read_bytes())[:-32]), whole_log(member.data)
    committed = [each for each in log.entries if each.index <= log.hard_state.commit]
    assert commit_in(saved) == (committed[-1].index, last_time(committed)), "others can have overwritten a later one"
    etcdctl(member.endpoint, "snapshot", "restore", str(file), f"--data-dir={tmp_path / 'checked by etcd'}")
    etcd = subprocess.run(
        [program("etcd"), *member.arguments], capture_output=True, text=True, check=False, timeout=START_S
    )
    assert "not a directory" in etcd.stderr, "etcd starts no empty store beside the data of actd"

    member.lose_disk()
    (member.data / "member" / "snap").mkdir(parents=True)
    shutil.copy(file, member.data / "member" / "snap" / "db")
    member.start()
    member.await_refusal("add --force-new-cluster")
    member.arguments.append("--force-new-cluster")
    start(member)
    assert member.value() == "data"
    assert "etcd_data_is_outdated" in member.log


def test_store_of_a_member_whose_log_is_damaged_can_be_saved(running: Running, tmp_path: Path) -> None:
    (member,) = running(1)
    member.stop()
    segment = max((member.data / "wal").iterdir())
    segment.write_bytes(segment.read_bytes().replace(b"data", b"dada"))
    command = [ACTD, "snapshot", member.data, tmp_path / "saved.db"]
    assert "--without-log" in subprocess.run(command, capture_output=True, text=True, check=False).stderr
    assert "revision 2," in subprocess.check_output([*command, "--without-log"], text=True)


def test_member_whose_incarnation_was_set_back_takes_writes_and_stores_a_higher_one(running: Running) -> None:
    """As after a start with a clock that was ahead, and a rollback to the time before it."""
    (member,) = running(1)
    identity, ahead = member.data / IDENTITY_FILE, 2 * INCARNATION_BY_CLOCK_MAX
    for incarnation in (ahead, 1):
        member.stop()
        identity.write_text(json.dumps(json.loads(identity.read_text()) | {"incarnation": incarnation}))
        start(member)
        etcdctl(member.endpoint, "put", "precious", str(incarnation))
        assert member.value() == str(incarnation)
    member.stop()
    assert json.loads(identity.read_text())["incarnation"] > ahead

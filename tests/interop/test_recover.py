"""`actd recover` on real nodes. docs/operations.md, which a test follows, has the usual cases."""

import contextlib
import json
import os
import pty
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from clusters import Cluster, put_until_acknowledged, wait_until
from command_line import ctl
from flag_nodes import ACTD
from test_never_empty import Member, start

from actd import ActdError, Client, Compacted, Get, WatchCompacted
from actors.supervisor.data_dir import DataDirectory, stopped_member
from commands.restore import write_directory
from config.loader import load_config
from protocol.entries import LogMark
from protocol.types import Index, Term
from raft.configuration import founding_configuration
from storage.mvcc.records import REVISION_MARGIN
from storage.snapshot_file import StoreBuilder
from testing.launcher.cluster import ActdCluster, EtcdCluster
from testing.launcher.machine import free_ports

pytestmark = [pytest.mark.processes, pytest.mark.slow]
NO_LAZY_FOLLOWERS = {"lazy_replication_delay_ms": 0}


def recover(directory: Path, *options: str) -> tuple[int, str]:
    command = [ACTD, "recover", directory, *options]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=200, check=False)
    return done.returncode, done.stdout + done.stderr


def await_plan(directory: Path, *options: str, shows: str) -> str:
    """Return the plan once it shows a text: the members need a moment to start, or to miss their leader."""
    outputs = [""]
    wait_until(
        lambda: outputs.append(recover(directory, *options)[1]) or shows in outputs[-1], 120, lambda: outputs[-1]
    )
    return outputs[-1]


def voters(client: Client) -> list[str]:
    """Return the names of the members that have started and are no learners."""
    with contextlib.suppress(ActdError):
        return sorted(member.name for member in client.members() if member.name and not member.is_learner)
    return []


@contextlib.contextmanager
def started(directory: Path, nodes: int) -> Iterator[Cluster]:
    with contextlib.closing(Cluster(directory, nodes, raft=NO_LAZY_FOLLOWERS)) as cluster:
        cluster.start_separately()
        for name in cluster.names:
            with Client(cluster.zmq(name), discover=False, timeout_s=60) as client:
                put_until_acknowledged(client, name, "before")
        yield cluster


def test_newest_of_two_survivors_continues_and_all_others_return(tmp_path: Path) -> None:
    """The command runs on the survivor that is behind. One lost member returns with an empty directory."""
    with started(tmp_path, 5) as cluster:
        cluster.kill_node("n1")
        with Client(cluster.zmq("n2"), discover=False, timeout_s=60) as client:
            put_until_acknowledged(client, "newest", "only n2 survives with it")
            cluster.kill_everything()
            cluster.launch("n1")
            cluster.launch("n2")
            # Without a leader n1 cannot catch up.
            await_plan(cluster.data / "n1", shows="continues alone")
            status, output = recover(cluster.data / "n1", "--yes")
            assert (status, "n2 serves again" in output) == (0, True), output
            assert client.get("newest") is not None
            (cluster.data / "n5").rename(tmp_path / "lost")
            for name in ("n3", "n4", "n5"):
                cluster.launch(name)
            wait_until(lambda: voters(client) == cluster.names, 200, lambda: cluster.log)
        for name in cluster.names:
            with Client(cluster.zmq(name), discover=False, timeout_s=60) as client:
                assert client.get("newest") is not None


def test_client_that_has_seen_a_lost_write_must_list_again(tmp_path: Path) -> None:
    with started(tmp_path, 3) as cluster, Client(cluster.zmq("n1"), discover=False, timeout_s=60) as client:
        last = client.put("kept", "1").revision
        assert client.get("kept") is not None
        cluster.kill_node("n2")
        cluster.kill_node("n3")
        waiting, whole = (client.watch("kept", start_revision=last + ahead) for ahead in (2, 1))
        await_plan(cluster.data / "n1", "--yes", "--wait-s=1", shows="serves again")
        assert client.put("kept", "2").revision > last + REVISION_MARGIN + 1
        for watch in (waiting, client.watch("kept", start_revision=last + 2)):
            with pytest.raises(WatchCompacted):
                watch.next(60)
        for watch in (whole, client.watch("kept", start_revision=last + 1)):
            assert (event := watch.next(60))
            assert event.pair.value == b"2"
        with pytest.raises(Compacted):
            client.get("kept", revision=last + 1)
        with pytest.raises(Compacted):
            client.txn().then(Get("kept", revision=last + 1)).commit()
        assert (pair := client.get("kept", revision=last))
        assert pair.value == b"1"


@pytest.mark.long
def test_revision_of_an_unanswered_write_at_the_survivor_counts_as_lost(tmp_path: Path) -> None:
    """The others can have used it for a write that a watcher has seen."""
    with started(tmp_path, 3) as cluster, Client(cluster.zmq("n1"), discover=False, timeout_s=60) as client:
        ids = {each.id: each.name for each in client.members()}
        survivor = ids[client.status().leader]
        with Client(cluster.zmq(survivor), discover=False, timeout_s=60) as leader:
            last = leader.put("kept", "1").revision
            for name in set(cluster.names) - {survivor}:
                cluster.kill_node(name)
            with pytest.raises(ActdError):
                leader.put("open", "1", timeout_s=1)
            assert "restart programs" in await_plan(
                cluster.data / survivor, "--yes", "--wait-s=1", shows="serves again"
            )
            assert leader.get("open") is not None
            with pytest.raises(WatchCompacted):
                leader.watch("kept", start_revision=last + 2).next(60)


@pytest.mark.long
def test_plan_is_refused_if_the_quorum_returns_before_the_confirmation(tmp_path: Path) -> None:
    with started(tmp_path, 3) as cluster:
        assert recover(tmp_path)[0] == 2, "no data directory"
        cluster.kill_node("n2")
        cluster.kill_node("n3")
        assert "no node runs on this directory" in recover(cluster.data / "n2")[1]
        assert "Nothing was changed" in await_plan(cluster.data / "n1", "--wait-s=2", shows="continues alone")
        keyboard, terminal = pty.openpty()
        command = [ACTD, "recover", cluster.data / "n1"]
        with subprocess.Popen(
            command, stdin=terminal, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        ) as asking:
            assert any("are lost" in line for line in asking.stdout or ())
            cluster.launch("n2")
            cluster.await_leader()
            os.write(keyboard, b"y\n")
            assert "has a quorum" in asking.communicate(timeout=100)[1]
        os.close(keyboard)
        os.close(terminal)
        with cluster.client() as client:
            wait_until(lambda: voters(client) == cluster.names, 60)


@pytest.mark.long
@pytest.mark.parametrize("settings", ["file", "flags"])
def test_cluster_moves_to_new_addresses_with_all_members_and_data(settings: str, tmp_path: Path) -> None:
    def make() -> ActdCluster | EtcdCluster:
        return ActdCluster(tmp_path, 3) if settings == "file" else EtcdCluster(tmp_path, [str(ACTD)], 3)

    def client_of(cluster: ActdCluster | EtcdCluster) -> Client:
        return Client([f"http://{cluster.client_address(name)}" for name in cluster.names], timeout_s=60)

    with contextlib.closing(make()) as old, client_of(old) as client:
        old.launch_separately()
        put_until_acknowledged(client, "k", "v")
        wait_until(lambda: all(member.client_urls for member in client.members()), 60)
        for name in old.names:
            with client.at(f"http://{old.client_address(name)}") as own:
                assert own.get("k") is not None
        ids = {member.name: member.id for member in client.members()}
    with contextlib.closing(make()) as new, client_of(new) as client:
        new.launch_separately()
        addresses = "--peer-urls=" + ",".join(f"{name}={new.peer_url(name)}" for name in new.names)
        await_plan(new.data / "n2", addresses, shows="Nothing is lost")
        wait_until(lambda: "needs no recovery" in recover(new.data / "n2", addresses, "--yes")[1], 120)
        assert client.get("k") is not None
        found = {member.name: (member.id, member.peer_urls) for member in client.members()}
        assert found == {name: (ids[name], (new.peer_url(name),)) for name in new.names}


@pytest.mark.long
def test_doctor_names_the_two_clusters_of_two_recoveries_and_who_is_missing(tmp_path: Path) -> None:
    with started(tmp_path, 3) as cluster:
        cluster.kill_everything()
        for name in ("n1", "n2"):
            cluster.launch(name)
            await_plan(cluster.data / name, "--wait-s=1", shows="continues alone")
            assert recover(cluster.data / name, "--wait-s=1", "--yes")[0] == 0
            with cluster.client(name, timeout_s=60) as client:
                put_until_acknowledged(client, "owner", name)
            cluster.kill_node(name)
        for name in ("n1", "n2"):
            cluster.launch(name)
        endpoints = ",".join(f"http://{cluster.client_address(name)}" for name in ("n1", "n2"))

        def kinds() -> list[str]:
            command = [ACTD.with_name("actdctl"), "doctor", "--json", "--endpoints", endpoints]
            output = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False).stdout
            return sorted(each["kind"] for each in json.loads(output)["findings"]) if output else []

        wait_until(
            lambda: kinds() == ["not_returned", "not_returned", "two_clusters", "two_timelines"],
            120,
            lambda: str(kinds()),
        )
        at = ("--endpoints", endpoints.split(",")[0])
        (found,) = ctl("doctor", "--json", *at, code=None).json
        (removal,) = next(each["commands"] for each in found["findings"] if each["title"] == "n3 has not returned")
        ctl(*removal.split()[1:], "--yes", *at)
        assert b"n3 has not returned" not in ctl("doctor", *at, code=None).out


@pytest.mark.long
def test_removed_member_can_be_recovered_if_the_survivor_is_lost_too(tmp_path: Path) -> None:
    """Repairs are off, so that the survivor is surely lost before the other one has moved its data aside."""
    with contextlib.closing(Cluster(tmp_path, 3, raft=NO_LAZY_FOLLOWERS | {"max_repairs": 0})) as cluster:
        cluster.start_separately()
        with cluster.client("n2", timeout_s=60) as client:
            put_until_acknowledged(client, "k", "v")
        cluster.kill_node("n2")
        cluster.kill_node("n3")
        wait_until(lambda: recover(cluster.data / "n1", "--wait-s=1", "--yes")[0] == 0, 120)
        cluster.launch("n2").wait(60)
        cluster.kill_node("n1")
        with stopped_member(cluster.data / "n2"):  # the lock, as a node has it that waits
            assert "waits for a repair" in recover(cluster.data / "n2")[1]
        node = cluster.launch("n2")
        wait_until(lambda: "raft_started" in node.log, 60, lambda: node.log)
        [own] = re.findall(r"timeline keep (\w+)` serves this one", node.log)
        subprocess.run([ACTD, "timeline", "keep", own, cluster.data / "n2", "--yes"], check=True)
        wait_until(lambda: recover(cluster.data / "n2", "--wait-s=1", "--yes")[0] == 0, 120)
        with cluster.client("n2", timeout_s=60) as client:
            assert client.get("k") is not None


@pytest.mark.long
def test_member_whose_store_is_ahead_of_its_log_is_neither_forced_nor_recovered(tmp_path: Path) -> None:
    """The store is one entry ahead, so the entry that removes the others would make the two look alike."""
    with contextlib.closing(Cluster(tmp_path, 3)) as cluster:
        config, data = load_config(cluster.file), cluster.data / "n1"
        mark = LogMark(Index(5), Term(1), founding_configuration(config.founding().initial_members).encode(), "")
        directory = DataDirectory(data, config, "n1")
        write_directory(
            directory, config.storage, Term(1), mark, lambda db: StoreBuilder(db, Term(1), Index(6)).build_with_root()
        )
        before = {file: file.read_bytes() for folder in ("wal", "store") for file in (data / folder).iterdir()}
        forced = cluster.launch("n1", options=["--force-new-cluster"])
        assert forced.wait(60) == 2
        assert "the store has applied entry 6" in forced.log
        assert "Traceback" not in forced.log
        assert before == {file: file.read_bytes() for folder in ("wal", "store") for file in (data / folder).iterdir()}
        node = cluster.launch("n1")
        wait_until(lambda: "store and log do not belong together" in node.log, 60, lambda: node.log)
        status, output = recover(data, "--wait-s=0.5", "--yes")
        assert (status, "repair" in output) == (2, True), output
        assert "continuing_alone" not in node.log


@pytest.mark.long
def test_launcher_forces_a_new_cluster_for_one_node(tmp_path: Path) -> None:
    with started(tmp_path, 3) as cluster:
        cluster.kill_everything()
        assert cluster.launch(options=["--force-new-cluster"]).wait(60) == 2
        cluster.launch("n1", options=["--force-new-cluster"])
        with cluster.client("n1", timeout_s=60) as client:
            wait_until(lambda: voters(client) == ["n1"], 60)
            assert client.get("n1") is not None


@pytest.mark.long
def test_no_member_is_moved_to_an_advertised_url_that_it_has_left(tmp_path: Path) -> None:
    """Etcd ignores --initial-advertise-peer-urls after the first start, so people leave it."""
    old, new = ([f"http://127.0.0.1:{port}" for port in free_ports(2)] for _ in range(2))
    members = [Member(tmp_path, f"m{at}", {"m0": old[0], "m1": old[1]}) for at in (0, 1)]
    with contextlib.ExitStack() as stack:
        for member, url in zip(members, new, strict=True):
            stack.callback(member.close)
            member.arguments.append(f"--listen-peer-urls={member.peer_url},{url}")
        start(*members)
        client = stack.enter_context(Client(f"http://{members[0].endpoint}"))
        for member, url in zip(members, new, strict=True):
            client.member_update(next(each.id for each in client.members() if member.peer_url in each.peer_urls), [url])
        for member, url in zip(members, new, strict=True):
            member.kill()
            member.arguments.append(f"--listen-peer-urls={url}")
        members[0].start()
        members[0].await_line("peer_urls_differ")
        await_plan(members[0].data, "--yes", "--wait-s=1", shows="serves again")
        members[1].start()
        members[1].await_line("repair_finished")
        assert sorted(url for each in client.members() for url in each.peer_urls) == sorted(new)


@pytest.mark.long
def test_operator_decides_between_two_addresses_at_which_a_member_reaches_itself(tmp_path: Path) -> None:
    """The new flags were rolled out, and the member table was not updated."""
    old, new = ([f"http://127.0.0.1:{port}" for port in free_ports(2)] for _ in range(2))
    members = [Member(tmp_path, f"m{at}", {"m0": old[0], "m1": old[1]}) for at in (0, 1)]
    with contextlib.ExitStack() as stack:
        for member in members:
            stack.callback(member.close)
        start(*members)
        for member, url in zip(members, new, strict=True):
            member.arguments += [f"--listen-peer-urls={member.peer_url},{url}", f"--initial-advertise-peer-urls={url}"]
            member.arguments.append(f"--initial-cluster=m0={new[0]},m1={new[1]}")
        for member in members * 2:  # after the second start the flags are not new any more
            member.stop()
            start(member)
        members[0].await_line("peer_urls_differ")
        both = f"--peer-urls=m0={new[0]},m1={new[1]}"
        await_plan(members[0].data, both, shows="needs no recovery")
        members[1].kill()
        await_plan(members[0].data, f"--peer-urls=m1={new[1]}", "--yes", "--wait-s=1", shows=f"or m0={new[0]}")
        assert f"alone at {new[0]}" in await_plan(members[0].data, both, "--yes", "--wait-s=1", shows="serves again")
        with Client(f"http://{members[0].endpoint}") as client:
            assert [each.peer_urls for each in client.members()] == [(new[0],)]

"""Crashes under load over gRPC and ZeroMQ: no acknowledged write is lost, and revisions never decrease."""

import os
import statistics
import threading
import time
from collections.abc import Callable, Iterator

import psutil
import pytest
from clusters import ACTORS, STABLE_LEADER, Cluster, put_until_acknowledged, running, wait_until
from loads import GrpcLoadClient, Load, LoadClient, NotAnswered, ZmqLoadClient

pytestmark = [pytest.mark.processes, pytest.mark.slow]
MakeCluster = Callable[..., Cluster]
ELECTION_TIMEOUT_S = 1.0


@pytest.fixture(scope="module")
def apart(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes with a launcher each; every test leaves all of them running."""
    raft = {"election_timeout_ms": int(ELECTION_TIMEOUT_S * 1000)}
    with running(Cluster(tmp_path_factory.mktemp("apart"), raft=raft)) as made:
        made.start_separately()
        yield made


def test_cluster_survives_death_of_every_kind_of_actor(apart: Cluster) -> None:
    """The raft, wal, applier, gateway and supervisor processes of the leader are killed one after another."""
    load = Load(apart)
    with load.running():
        load.await_more(50)
        for actor in ACTORS:
            leader = apart.await_leader()
            old = apart.kill(actor, leader)
            wait_until(lambda: apart.pid(actor, leader) not in (None, old), 20, f"{leader} {actor} runs again")  # noqa: B023
            apart.await_serving(leader)
            load.await_more(30)
        leader = apart.await_leader()
        launcher = apart.launcher_of(leader)
        apart.kill("supervisor", leader)
        assert launcher.wait(60) == 1, "the launcher exits when its node has ended"
        assert f"actd: {leader} ended unexpectedly: killed by signal 9" in launcher.log
        assert not apart.processes_of(leader)
        apart.launch(leader)
        apart.await_serving(leader)
        load.await_more(30)
    load.check()


def outage_s(cluster: Cluster, victim: str) -> float:
    """Kill a whole node; return the seconds until a write that began after the kill is acknowledged."""
    others = [name for name in cluster.names if name != victim]
    users: list[LoadClient] = [ZmqLoadClient(cluster, *others, timeout_s=20)]
    users += [GrpcLoadClient(cluster, name, timeout_s=20) for name in others]
    for user in users:
        user.get("warm")
    answered: list[float] = []

    def probe(user: LoadClient, number: int) -> None:
        until = began + 60
        while not answered and time.monotonic() < until:
            try:
                user.put(f"outage/{number}", str(began))
                answered.append(time.monotonic())
            except NotAnswered:
                continue

    threads = [threading.Thread(target=probe, args=(user, number)) for number, user in enumerate(users)]
    began = time.monotonic()
    cluster.kill_node(victim)
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(70)
    for user in users:
        user.close()
    assert answered, f"no write was acknowledged within 60 s after the death of {victim}"
    return min(answered) - began


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("kills", [3, pytest.param(20, marks=pytest.mark.long)])
def test_cluster_survives_repeated_death_of_the_leader(
    apart: Cluster, kills: int, record_property: Callable[[str, object], None]
) -> None:
    """The whole node of the leader is killed under load: another node takes over, and no acknowledged write is lost.

    With 20 kills, on an otherwise idle machine: the median is below two election timeouts, the maximum below five.
    """
    load = Load(apart)
    outages: list[float] = []
    with load.running():
        load.await_more(50)
        for _ in range(kills):
            leader = apart.await_leader()
            outages.append(outage_s(apart, leader))
            apart.launch(leader)
            apart.await_serving(leader)
            load.await_more(20)
    load.check()
    outages_text = ", ".join(f"{outage:.2f}" for outage in sorted(outages))
    record_property("outages_s", outages_text)
    if kills > 3:
        assert statistics.median(outages) < 2 * ELECTION_TIMEOUT_S, outages_text
        assert max(outages) < 5 * ELECTION_TIMEOUT_S, outages_text


def test_cluster_survives_death_of_all_processes(apart: Cluster) -> None:
    """All processes are killed under load and started again, twice: no acknowledged write is lost."""
    load = Load(apart)
    with load.running():
        for _ in range(2):
            load.await_more(60)
            apart.kill_everything()
            apart.start_separately()
        load.await_more(60)
    load.check()


def test_follower_behind_the_log_gets_a_snapshot(make_cluster: MakeCluster) -> None:
    """A follower that needs truncated entries catches up by snapshot while writes continue.

    The processes that transfer the snapshot are killed once.
    """
    cluster = make_cluster(raft={"snapshot_count": 50, "snapshot_catchup_entries": 10})
    cluster.start_separately()
    leader = cluster.await_leader()
    behind = next(name for name in cluster.names if name != leader)
    load = Load(cluster)
    with load.running(), cluster.client() as client:
        load.await_more(20)
        cluster.kill_node(behind)
        before = client.status().raft_index
        for number in range(24):
            put_until_acknowledged(client, f"bulk/{number}", os.urandom(1 << 20))
        load.await_more(300)
        assert client.status().raft_index - before > 60, "more entries than the log keeps"
        began = len(load.acknowledged)
        launcher = cluster.launch(behind)
        kill_helper(cluster, "snapshot_receiver", [behind])
        kill_helper(cluster, "snapshot_sender", [name for name in cluster.names if name != behind])
        wait_until(lambda: "snapshot_installed" in launcher.log, 60, "a snapshot is installed")
        assert len(load.acknowledged) > began, "writes must continue"
        cluster.await_serving(behind)
        load.await_more(30)
    load.check()


@pytest.mark.long
def test_follower_needs_one_snapshot_although_the_log_is_cut_during_the_transfer(make_cluster: MakeCluster) -> None:
    """The receiver is paused while clients write twenty times as much as the leader's log keeps."""
    cluster = make_cluster(raft={"max_log_bytes": 1 << 20, **STABLE_LEADER})
    cluster.start_separately()
    leader = cluster.await_leader()
    behind = next(name for name in cluster.names if name != leader)
    cluster.kill_node(behind)
    with cluster.client(leader) as client:
        for number in range(100):
            put_until_acknowledged(client, f"before/{number}", os.urandom(1 << 20))
        launcher = cluster.launch(behind)
        wait_until(lambda: cluster.pid("snapshot_receiver", behind) is not None, 60, "the transfer begins")
        receiver = psutil.Process(cluster.pid("snapshot_receiver", behind))
        receiver.suspend()
        for number in range(200):
            put_until_acknowledged(client, f"meanwhile/{number}", os.urandom(100_000))
        receiver.resume()
        cluster.await_serving(behind)
    with cluster.client(behind) as client:
        assert client.get("meanwhile/199") is not None
    assert launcher.log.count("snapshot_offered") == 1


def kill_helper(cluster: Cluster, helper: str, nodes: list[str]) -> None:
    pids: list[int] = []

    def seen() -> bool:
        pids.extend(pid for node in nodes if (pid := cluster.pid(helper, node)))
        return bool(pids)

    wait_until(seen, 30, f"one of {nodes} has a {helper}")
    os.kill(pids[0], 9)

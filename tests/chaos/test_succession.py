"""Real processes replace a dead leader without an election timeout, and keep a living one."""

import re
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing

import pytest
from clusters import STABLE_LEADER, Cluster, free_ports

from testing.launcher.cluster import ROOT
from testing.launcher.proxy import Listener, Network

pytestmark = [pytest.mark.processes, pytest.mark.slow]
MakeCluster = Callable[..., Cluster]


def test_write_at_a_survivor_is_acknowledged_without_an_election_timeout(make_cluster: MakeCluster) -> None:
    """First only the leader's raft dies, and then the whole node of its successor."""
    cluster = make_cluster(raft=STABLE_LEADER, supervision={"initial_backoff_ms": 1000})
    cluster.start_separately()
    for kill in (lambda name: cluster.kill("raft", name), cluster.kill_node):
        for name in cluster.names:
            cluster.await_serving(name)
        leader = cluster.await_leader()
        with cluster.client(next(name for name in cluster.names if name != leader)) as client:
            before = client.put("key", "before").revision
            kill(leader)
            assert client.put("key", "after").revision == before + 1
        assert cluster.await_leader() != leader
    losses = [line for line in cluster.log.splitlines() if "leader_lost" in line]
    assert losses
    assert all("gone" in line for line in losses), losses


def test_restart_of_a_proxy_in_front_of_the_leader_causes_no_election(make_cluster: MakeCluster) -> None:
    """It closes the connections of both followers, and refuses new ones until it runs again."""
    cluster = make_cluster(raft=STABLE_LEADER)
    ports = dict(zip(cluster.names, free_ports(3), strict=True))
    with ExitStack() as stack:

        def start_proxy(name: str) -> Network:
            return stack.enter_context(closing(Network([Listener(name, ports[name], cluster.ports[name].peer)], {})))

        proxies = {name: start_proxy(name) for name in cluster.names}
        for name, port in ports.items():
            cluster.node_lines[name].append(f'advertise_peer_urls = ["http://127.0.0.1:{port}"]')
        cluster.write_file(cluster.file)
        cluster.start()
        for name in cluster.names:
            cluster.await_serving(name)
        leader = cluster.await_leader()
        proxies[leader].close()
        start_proxy(leader)
        for name in cluster.names:
            with cluster.client(name) as client:
                client.put("key", name)
        assert "leader_lost" not in cluster.log


@pytest.mark.long
@pytest.mark.parametrize("options", [[], ["--signal=TERM"], ["--tls"]])
def test_tool_reports_no_errors_and_a_linearizable_history(options: list[str]) -> None:
    command = [sys.executable, "-m", "tools.bench.kills", "--kills=3", *options]
    report = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout
    assert re.search(r"p100 \d+\n  errors at surviving members: 0\n  linearizable", report), report

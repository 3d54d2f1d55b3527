"""The nodes of `testing.launcher` can be cut off, paused and killed, whether they are actd or etcd."""

import contextlib
from pathlib import Path

import pytest
from clusters import wait_until
from etcd_server import ETCD
from programs import need

from testing.launcher.cluster import ActdCluster, Cluster, EtcdCluster

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def make_cluster(kind: str, directory: Path) -> Cluster:
    """Return three nodes with a proxy between them."""
    if kind == "actd":
        return ActdCluster(directory, proxied=True)
    need("etcd")
    return EtcdCluster(directory, [str(ETCD)], proxied=True)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["actd", "etcd"])
def test_leader_that_is_cut_off_paused_or_killed_is_replaced(tmp_path: Path, kind: str) -> None:
    """Each fault ends before the next one, so each new leader needs the node that has come back."""
    with contextlib.closing(make_cluster(kind, tmp_path)) as cluster:

        def await_successor(old: str) -> str:
            wait_until(lambda: cluster.leader() not in (None, old), 60, f"another node than {old} leads")
            return cluster.await_leader()

        cluster.launch_separately()
        cut_off = cluster.await_leader()
        links = [(one, other) for one in cluster.names for other in cluster.names if one != other]
        cluster.network.shape([link for link in links if cut_off in link], mode="cut")
        paused = await_successor(cut_off)
        cluster.network.heal()

        cluster.launcher_of(paused).pause()
        killed = await_successor(paused)
        cluster.launcher_of(paused).resume()

        cluster.kill_node(killed)
        assert not cluster.running(killed)
        assert cluster.processes_of(killed) == {}
        await_successor(killed)
        assert cluster.all_processes()
    assert not cluster.all_processes()

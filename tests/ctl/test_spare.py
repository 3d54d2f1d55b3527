"""docs/spares.md on real processes: a spare replaces a killed voter, which returns as the spare."""

import contextlib
import os
import shutil
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from clusters import put_until_acknowledged, wait_until
from command_line import ctl, run_page

from actd import Client
from actd.errors import ActdError
from testing.chaos.releases import labels_of
from testing.launcher.cluster import ActdCluster, Cluster, EtcdCluster, Ports
from testing.launcher.machine import free_ports

pytestmark = [pytest.mark.processes, pytest.mark.slow]
WithSpare = tuple[Cluster, Callable[[], object]]
"""Three voters, and the function that starts n4."""


def with_flags(directory: Path) -> WithSpare:
    cluster = EtcdCluster(directory, [sys.executable, "-m", "tools.actd"], 4, {"spare-after": "3s"})
    for name, flags in cluster.flags.items():
        flags["listen-zmq-urls"] = cluster.zmq(name).replace("tcp:", "http:")
        if name != "n4":
            flags["initial-cluster"] = str(flags["initial-cluster"]).rpartition(",")[0]
    cluster.names.remove("n4")
    return cluster, lambda: cluster.launch("n4", "--initial-cluster-state=existing")


def with_file(directory: Path) -> WithSpare:
    cluster = ActdCluster(directory, 3, {"raft": {"spare_after_ms": 3000}})
    cluster.ports["n4"] = Ports(*free_ports(3))
    cluster.write_file(directory / "n4.toml", initial_cluster_state="existing")
    return cluster, lambda: cluster.launch("n4", file=directory / "n4.toml")


def learners(client: Client) -> list[str]:
    with contextlib.suppress(ActdError):
        return [member.name for member in client.members() if member.is_learner]
    return []


def add_learner(client: Client, url: str) -> bool:
    """Return whether it is added; the leader refuses until it has heard of all voters."""
    with contextlib.suppress(ActdError):
        client.member_add([url], learner=True)
    return len(client.members()) == 4


@pytest.mark.parametrize(
    ("make", "loses_disk"), [(with_flags, False), pytest.param(with_file, True, marks=pytest.mark.long)]
)
def test_spare_replaces_a_dead_voter_twice(
    make: Callable[[Path], WithSpare], loses_disk: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, start_spare = make(tmp_path)
    with contextlib.closing(cluster), Client(cluster.zmq("n1"), timeout_s=60) as client:
        monkeypatch.setitem(os.environ, "ACTD_ENDPOINTS", cluster.zmq("n1"))
        cluster.launch_separately()
        put_until_acknowledged(client, "key", "before")
        wait_until(lambda: add_learner(client, cluster.peer_url("n4")), 60, "n4 is added")
        start_spare()
        wait_until(lambda: learners(client) == ["n4"], 60, "n4 has joined")
        assert list(run_page("spares.md")) == ["actdctl spare mark n4"]

        cluster.kill_node("n3")
        wait_until(lambda: learners(client) == ["n3"], 60, "n4 has replaced n3")
        cluster.kill_node("n2")
        put_until_acknowledged(client, "key", "with n1 and n4")
        if loses_disk:
            shutil.rmtree(cluster.data / "n3")
        cluster.launch("n3")
        wait_until(lambda: learners(client) == ["n2"], 60, "n3 has returned as a spare, and replaced n2")

        (n2,) = [f"{member.id:x}" for member in client.members() if member.name == "n2"]
        address = cluster.client_address("n1")
        wait_until(lambda: labels_of("actd_spare_info", address) == [{"member": n2}], 60, "the metric shows n2")
        ctl("spare", "unmark", n2)
        wait_until(lambda: not labels_of("actd_spare_info", address), 60, "the metric is gone")

"""A user's tests. `test_packages.py` runs them with the installed fixtures, beside the user's `OWN_MODULES`."""

import os
import sys
import threading
import urllib.request

import psutil
import pytest

from actd import Client, Unavailable

OWN_MODULES = ("actors", "commands", "config", "dashboard", "protocol", "raft", "storage", "testing", "tools")


def test_node_serves_both_ports_and_leaves_the_users_modules_alone(actd_node) -> None:
    with Client() as client:
        assert client.put("a", "1").revision == 2
    with urllib.request.urlopen(f"{actd_node.url}/health") as response:  # noqa: S310 - http
        assert b'"true"' in response.read()
    assert not set(OWN_MODULES) & set(sys.modules)
    assert all(__import__(name).OWNER == "user" for name in OWN_MODULES)
    with pytest.raises(ValueError, match="single node"):
        actd_node.cut_off()

    thread = threading.Thread(target=actd_node.restart)
    thread.start()
    thread.join()
    with actd_node.client() as client:
        assert client.get("a").text == "1"


def test_members_are_cut_off_paused_killed_and_come_back(actd_cluster) -> None:
    from actd_server.testing import ClusterFailed

    for number, (fault, remedy) in enumerate([("cut_off", "reconnect"), ("pause", "resume"), ("kill", "restart")]):
        old = actd_cluster.leader()
        getattr(old, fault)()
        assert old in actd_cluster.followers()
        with actd_cluster.leader().client() as client:
            client.put("round", str(number))
        with old.client(timeout_s=0.5) as client, pytest.raises(Unavailable):
            client.get("round")
        if fault == "cut_off":
            with old.client() as client:
                assert client.get("round", serializable=True) is None
        getattr(old, remedy)()
        actd_cluster.leader()
        with old.client() as client:
            assert client.get("round").text == str(number)
    for node in actd_cluster.nodes[:2]:
        node.pause()
    with pytest.raises(ClusterFailed, match="restart, resume or reconnect n1, n2"):
        actd_cluster.leader()


def test_invalid_setting_is_named_and_leaves_nothing() -> None:
    from actd_server.testing import ClusterFailed, temporary_node

    process = psutil.Process(os.getpid())
    before = process.num_fds(), threading.active_count()
    with pytest.raises(ClusterFailed, match="quota_byts"), temporary_node(storage={"quota_byts": 1}):
        pass
    assert (process.num_fds(), threading.active_count()) == before
    assert process.children() == []

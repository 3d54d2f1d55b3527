"""A real learner with `--learners-serve-clients`."""

from contextlib import closing
from pathlib import Path

import pytest
from flag_nodes import FlagNode, etcdctl, single_node

from actd import Client
from testing.launcher.machine import free_ports

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def test_learner_serves_watches_and_linearizable_reads_and_forwards_writes(tmp_path: Path) -> None:
    """Each read shows the put that the leader has just acknowledged, and the member remains a learner."""
    client, peer, zmq = (f"http://127.0.0.1:{port}" for port in free_ports(3))
    with closing(single_node(tmp_path)) as voter:
        voter.start()
        voter.await_ready()
        with Client(voter.zmq) as at_voter:
            (first,) = at_voter.members()
            at_voter.member_add([peer], learner=True)
            flags = {
                "name": "s2", "listen-client-urls": client, "advertise-client-urls": client, "listen-zmq-urls": zmq,
                "listen-peer-urls": peer, "initial-advertise-peer-urls": peer, "initial-cluster-state": "existing",
                "initial-cluster": f"s1={first.peer_urls[0]},s2={peer}", "learners-serve-clients": "true",
            }  # fmt: skip
            with closing(FlagNode(tmp_path, "s2", [f"--{name}={value}" for name, value in flags.items()])) as learner:
                learner.start()
                learner.await_ready()
                with Client(learner.zmq) as at_learner, at_learner.watch("key") as watch:
                    values = [b"%d" % number for number in range(20)]
                    for value in values:
                        at_voter.put("key", value)
                        pair = at_learner.get("key")
                        assert pair is not None
                        assert pair.value == value
                    assert etcdctl(client, "get", "key").split() == ["key", "19"]
                    at_learner.put("key", b"forwarded")
                    assert [next(watch).value for _ in range(21)] == [*values, b"forwarded"]
                    assert at_learner.status().is_learner

"""A node whose processes exchange messages over pyzmq's sockets. `--link-sockets=pyzmq` does this in other tests."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from clusters import ACTORS, Cluster, running, wait_until
from etcd_server import need_etcd
from loads import Load
from test_etcdctl import Etcdctl

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One node with `links.sockets = "pyzmq"`."""
    with running(Cluster(tmp_path_factory.mktemp("pyzmq"), 1, links={"sockets": "pyzmq"})) as made:
        made.start()
        yield made


def test_node_with_pyzmq_links_survives_death_of_every_actor(node: Cluster) -> None:
    """No acknowledged write is lost."""
    threads = Path(f"/proc/{node.pid('applier', 'n1')}/task").glob("*/comm")
    assert any(name.read_text().startswith("ZMQ") for name in threads), "the applier uses libzmq for its links only"
    load = Load(node)
    with load.running():
        load.await_more(20)
        for actor in ACTORS:
            old = node.kill(actor, "n1")
            wait_until(lambda: node.pid(actor, "n1") not in (None, old), 20, f"{actor} runs again")  # noqa: B023
            load.await_more(20)
    load.check()


def test_etcdctl_uses_node_with_pyzmq_links(node: Cluster, tmp_path: Path) -> None:
    """Among the commands is `snapshot save`, which starts another process of the node."""
    need_etcd("etcdctl")
    ctl = Etcdctl(node)
    assert ctl("put", "ctl/a", "1") == "OK\n"
    assert ctl("txn", stdin='value("ctl/a") = "1"\n\nput ctl/b 2\n\n\n') == "SUCCESS\n\nOK\n"
    assert ctl("get", "--prefix", "ctl/") == "ctl/a\n1\nctl/b\n2\n"
    ctl("snapshot", "save", str(tmp_path / "snapshot"))
    assert (tmp_path / "snapshot").stat().st_size

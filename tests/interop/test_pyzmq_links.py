"""A node whose processes exchange messages over pyzmq's sockets. `--link-sockets=pyzmq` does this in other tests."""

import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from clusters import ACTORS, ROOT, START_S, Cluster, free_ports, put_until_acknowledged, running, wait_until
from loads import Load
from programs import need
from test_etcdctl import Etcdctl

from actd import Client
from config.loader import load_config
from testing.launcher.process import Process

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One node with `links.sockets = "pyzmq"`."""
    with running(Cluster(tmp_path_factory.mktemp("pyzmq"), 1, links={"sockets": "pyzmq"})) as made:
        made.start()
        yield made


def uses_libzmq(applier: psutil.Process) -> bool:
    """Return whether an applier has libzmq's threads, which it needs only for its links."""
    return any(name.read_text().startswith("ZMQ") for name in Path(f"/proc/{applier.pid}/task").glob("*/comm"))


@pytest.mark.parametrize(("module", "output"), [("tools.demo", "'Hello from actd'"), ("tools.launch", "actd is up")])
def test_commands_of_the_readme_run_the_shipped_cluster_file_on_pyzmq(tmp_path: Path, module: str, output: str) -> None:
    """`bin/demo` runs `tools.demo`. Only the ports in the file are changed."""
    file = tmp_path / "cluster.toml"
    shipped = (ROOT / "cluster.toml").read_text()
    file.write_text(re.sub(r"127\.0\.0\.1:\d+", lambda _: f"127.0.0.1:{free_ports(1)[0]}", shipped))
    command = [sys.executable, "-m", module, file.name]
    started = Process(command, tmp_path / "log", cwd=tmp_path, environment=os.environ | {"PYTHONPATH": str(ROOT)})
    try:
        wait_until(lambda: "in your browser" in started.log, 2 * START_S, lambda: started.log)
        assert output in started.log
        with Client([f"tcp://{node.zmq}" for node in load_config(file).nodes]) as client:
            put_until_acknowledged(client, "key", "value")
        appliers = [each for each in started.tree() if each.name().startswith("actd: ") and "applier" in each.name()]
        assert list(map(uses_libzmq, appliers)) == [True] * 3
        started.terminate()
        assert started.wait(START_S) == 0
    finally:
        started.kill_tree()


def test_node_with_pyzmq_links_survives_death_of_every_actor(node: Cluster) -> None:
    assert uses_libzmq(node.processes_of("n1")["applier"])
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
    need("etcdctl")
    ctl = Etcdctl(node)
    assert ctl("put", "ctl/a", "1") == "OK\n"
    assert ctl("txn", stdin='value("ctl/a") = "1"\n\nput ctl/b 2\n\n\n') == "SUCCESS\n\nOK\n"
    assert ctl("get", "--prefix", "ctl/") == "ctl/a\n1\nctl/b\n2\n"
    ctl("snapshot", "save", str(tmp_path / "snapshot"))
    assert (tmp_path / "snapshot").stat().st_size

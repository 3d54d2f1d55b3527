"""Upgrades of three members between real releases; `python -m tools.check upgrades` runs them."""

import contextlib
import random
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from clusters import Cluster, put_until_acknowledged, running, wait_until
from flag_nodes import ACTD
from test_every_scenario import shown

from actd import Client
from actd.errors import ActdError, Unavailable
from protocol.documents.cluster import HOLD_VERSION, Hold
from testing.chaos.faults.interface import start_stopped_nodes
from testing.chaos.faults.processes import KillActor, KillNodes
from testing.chaos.releases import PLANTED_PREFIX, build_commit, build_next, labels_of, recorded_commits
from testing.chaos.run_phases import run
from testing.chaos.scenarios import Scenario, Settings
from testing.launcher import cluster as launcher
from testing.launcher.cluster import ROOT

pytestmark = [pytest.mark.processes, pytest.mark.long, pytest.mark.timeout(1200)]
PRINT_FIELDS = """
from protocol.message import REGISTRY
from protocol.messages import membership, peer
for kind in REGISTRY.values():
    if kind.__module__ == peer.__name__:
        print(kind.kind, *kind.model_fields)
print(membership.MemberChange._fields, membership.MemberView._fields)
"""


def last_release(directory: Path) -> Path:
    commits = list(recorded_commits().values())
    if not commits:
        pytest.skip("releases.toml has no release yet")
    return build_commit(commits[-1], directory / "last")


def versions(cluster: launcher.Cluster, metric: str = "actd_cluster_version_info", label: str = "version") -> set[str]:
    """Return what the members report, and "" if one does not."""
    found = [labels_of(metric, cluster.client_address(name)) for name in cluster.names]
    return {labels[0][label] if labels else "" for labels in found}


class Upgrade:
    """Holds the version, upgrades all members, takes them back, resumes, and upgrades again; a kill after each step."""

    def __init__(self, old: Path, new: Path, *, is_planted: bool) -> None:
        self._old, self._new, self._is_planted = old, new, is_planted
        self._rng = random.Random(1)

    def __call__(self, cluster: launcher.Cluster) -> None:
        self._cluster = cluster
        self._trees = dict.fromkeys(cluster.names, self._old)
        before = self._hold(is_held=True)
        for tree in (self._new, self._old):
            for name in cluster.names:
                self._replace(name, tree)
                self._expect_version(before)
        self._hold(is_held=False)
        for name in cluster.names:
            self._expect_version(before)
            self._replace(name, self._new)
        (newest,) = versions(cluster, "actd_build_info", "newest_version")
        wait_until(lambda: versions(cluster) == {newest}, 60, "the version has risen")
        wait_until(lambda: len(versions(cluster, "actd_timeline_info", "timeline") - {""}) == 1, 60, "one timeline")
        origin = "founding" if self._is_planted else "upgrade"
        wait_until(lambda: versions(cluster, "actd_timeline_info", "origin") == {origin}, 60, f"it is of the {origin}")

    def _hold(self, *, is_held: bool) -> str:
        with (
            Client([self._cluster.zmq(name) for name in self._cluster.names], timeout_s=60) as client,
            client.documents(HOLD_VERSION, Hold(is_held=is_held)) as responses,
        ):
            return next(responses).cluster_version

    def _replace(self, name: str, tree: Path) -> None:
        cluster, rng = self._cluster, self._rng
        if rng.random() < 0.5:
            cluster.launcher_of(name).terminate()
            cluster.launcher_of(name).wait(60)
        cluster.kill_node(name)
        self._trees[name] = tree
        self._start_all()
        rng.choice([KillNodes(), KillActor("raft"), KillActor("gateway")]).begin(cluster, rng)
        self._start_all()

    def _start_all(self) -> None:
        for name, tree in self._trees.items():
            self._cluster.cwd = tree
            start_stopped_nodes(self._cluster, [name])
        for name in self._trees:
            wait_until(lambda name=name: self._serves(name), 120, f"{name} serves")

    def _serves(self, name: str) -> bool:
        with Client(self._cluster.zmq(name), timeout_s=2) as client, contextlib.suppress(Unavailable):
            client.get("ready")
            return True
        return False

    def _expect_version(self, version: str) -> None:
        """Assert the version, and that the new members refuse their new command."""
        wait_until(lambda: "" not in versions(self._cluster), 60, "all members report their version")
        assert versions(self._cluster) == {version}
        for name in [name for name, tree in self._trees.items() if tree == self._new and self._is_planted]:
            client = Client(self._cluster.zmq(name), timeout_s=60)
            with client, pytest.raises(ActdError, match="needs a newer cluster version"):
                put_until_acknowledged(client, PLANTED_PREFIX + name, "too early")


@pytest.mark.parametrize("is_planted", [True, False], ids=["to the next release", "from the last release"])
def test_members_upgrade_and_return_under_load_and_kills(is_planted: bool, tmp_path: Path) -> None:
    """The history of the clients is linearizable, and the stores are equal."""
    old, new = (ROOT, build_next(tmp_path / "next")) if is_planted else (last_release(tmp_path), ROOT)
    settings = Settings(Scenario("upgrade", ("kill-node",)), seed=1, seconds=8, calls_per_s=40, sources=old)
    verdict = run(settings, tmp_path / "run", operate=Upgrade(old, new, is_planted=is_planted))
    assert verdict.ok, shown(verdict)
    assert min(verdict.outcomes()[f"{transport} ok"] for transport in ("grpc", "zmq")) > 100


def test_messages_of_the_last_release_have_the_same_fields(tmp_path: Path) -> None:
    """A member drops a message with a field that it does not know, and the load does not reach every kind."""

    def fields_in(tree: Path) -> set[str]:
        return set(subprocess.check_output([sys.executable, "-c", PRINT_FIELDS], cwd=tree, text=True).splitlines())

    assert fields_in(last_release(tmp_path)) - fields_in(ROOT) == set()


def files_in(directory: Path) -> dict[Path, bytes | bool]:
    return {path: path.is_file() and path.read_bytes() for path in directory.rglob("*")}


def test_data_of_release_0_2_is_refused_until_release_0_3_has_upgraded_it(tmp_path: Path) -> None:
    """Release 0.3.0 is killed before it has converted the large values, and the logs keep their entries of 0.2."""
    first, second = (build_commit(recorded_commits()[each], tmp_path / each) for each in ("0.2.0", "0.3.0"))
    applier = second / "actors/applier/actor.py"
    applier.write_text(applier.read_text().replace("CONVERSION_PAUSE_MS: Final = 3", "CONVERSION_PAUSE_MS = 10**7"))
    values = {f"key{number:02}": f"{number:02}" * 50_000 for number in range(40)}
    with running(Cluster(tmp_path / "run")) as cluster, Client(cluster.zmq("n1"), timeout_s=60) as client:
        cluster.cwd = first
        cluster.start_separately()
        for key, value in (*values.items(), *values.items()):
            put_until_acknowledged(client, key, value)
        cluster.kill_everything()

        cluster.cwd, before = ROOT, files_in(cluster.data / "n1")
        refused = cluster.launch("n1")
        assert refused.wait(60) != 0
        assert "all others with release 0.3.0" in refused.log
        assert files_in(cluster.data / "n1") == before

        cluster.cwd = second
        cluster.start_separately()
        wait_until(lambda: versions(cluster) == {"0.3"}, 60, "the version has risen")
        put_until_acknowledged(client, "last", "")
        for name in ("n1", "n2"):
            cluster.kill_node(name)
        assert "store_converted" not in cluster.log

        cluster.cwd = ROOT  # n3 stays with 0.3.0
        cluster.start("n1", "n2")
        values["key00"] = "new" * 1000
        revision = put_until_acknowledged(client, "key00", values["key00"])
        assert len(set(cluster.hashes(revision).values())) == 1
        client.compact(revision, physical=True)
        assert {pair.key.decode(): pair.text for pair in client.get_prefix("key").pairs} == values
        assert len(set(cluster.hashes(put_until_acknowledged(client, "last", "")).values())) == 1


def test_backup_of_release_0_3_is_restored(tmp_path: Path) -> None:
    url = (tmp_path / "bucket").as_uri()
    with running(Cluster(tmp_path / "run", 1, backup={"url": url})) as cluster, cluster.client() as client:
        cluster.cwd = build_commit(recorded_commits()["0.3.0"], tmp_path / "0.3.0")
        cluster.start()

        def await_backup(revision: int) -> None:
            metric = "actd_backup_restorable_revision"
            wait_until(lambda: (client.metrics().value(metric, end="to") or 0) >= revision, 60, "it is in the backup")

        await_backup(put_until_acknowledged(client, "in the copy", "1"))
        wanted = put_until_acknowledged(client, "in the log", "2")
        await_backup(client.delete("in the log").revision)
        cluster.kill_everything()
        shutil.rmtree(cluster.data)

        cluster.cwd = ROOT
        subprocess.run([ACTD, "backup", "verify", url], check=True)
        subprocess.run([ACTD, "restore", url, cluster.file, f"--data-dir={cluster.data}", f"--to={wanted}"], check=True)
        cluster.start()
        assert [pair.text for pair in client.get_prefix("in the").pairs] == ["1", "2"]
        await_backup(put_until_acknowledged(client, "new", ""))

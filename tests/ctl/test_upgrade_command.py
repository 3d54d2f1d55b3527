"""docs/upgrades.md on one member, with a planted next release. `tests/chaos/test_upgrades.py` has three members."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from clusters import Cluster, put_until_acknowledged, running, wait_until
from command_line import ctl, run_page

from actd.errors import ActdError
from protocol.release import commit
from protocol.versions import NEWEST, RELEASE, version_text
from testing.chaos.releases import NEXT_VERSION, PLANTED_PREFIX, build_next, labels_of
from testing.launcher.cluster import ROOT, Ports
from testing.launcher.machine import free_ports
from testing.launcher.process import Process

pytestmark = [pytest.mark.processes, pytest.mark.slow]
VERSION = version_text(NEWEST)
TOO_OLD = f"the cluster version is {NEXT_VERSION}, and this build of actd reads only versions up to {VERSION}"


def restart(cluster: Cluster, tree: Path) -> None:
    cluster.stop()
    cluster.cwd = tree
    cluster.start()


def version_of(cluster: Cluster) -> tuple[str, str]:
    (labels,) = labels_of("actd_cluster_version_info", cluster.client_address("n1"))
    return labels["version"], labels["held"]


def files_of(directory: Path) -> dict[Path, bytes]:
    """Return all but the lock and the identity, which counts the starts."""
    return {path: path.read_bytes() for path in directory.glob("*/**/*") if path.is_file()}


def assert_refused(launcher: Process) -> None:
    assert launcher.wait(60) != 0
    assert TOO_OLD in launcher.log
    assert "Traceback" not in launcher.log


def restore(snapshot: Path, cluster: Cluster, tree: Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "commands.restore", snapshot, cluster.file, "--data-dir", cluster.data]
    return subprocess.run(command, cwd=tree, capture_output=True, text=True, check=False)


def test_version_shows_release_and_commit() -> None:
    assert ctl("--version").lines == [f"actdctl {RELEASE} ({commit()})"]


def test_member_goes_back_while_held_and_is_refused_afterwards(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A snapshot has the version and the hold of its moment, whichever release restores it."""
    new, held, raised = build_next(tmp_path / "next"), tmp_path / "held.db", tmp_path / "raised.db"
    page = run_page("upgrades.md")
    with running(Cluster(tmp_path / "run", 1)) as cluster, cluster.client(timeout_s=60) as client:
        monkeypatch.setitem(os.environ, "ACTD_ENDPOINTS", cluster.zmq("n1"))
        cluster.start()
        assert version_of(cluster) == (VERSION, "false")
        build = {"release": RELEASE, "commit": commit(), "newest_version": VERSION}
        assert labels_of("actd_build_info", cluster.client_address("n1")) == [build]

        assert next(page) == "actdctl upgrade hold"
        restart(cluster, new)
        with pytest.raises(ActdError, match="needs a newer cluster version"):
            put_until_acknowledged(client, PLANTED_PREFIX, "too early")
        client.snapshot(held)
        restart(cluster, ROOT)
        assert version_of(cluster) == (VERSION, "true")

        restart(cluster, new)
        assert list(page) == ["actdctl upgrade resume"]
        wait_until(lambda: version_of(cluster) == (NEXT_VERSION, "false"), 60, "the version has risen")
        put_until_acknowledged(client, PLANTED_PREFIX, "new")
        client.snapshot(raised)
        assert "is a voter" in ctl("spare", "mark", "n1", code=6).err
        assert "0 members are called 'n9'" in ctl("spare", "mark", "n9", code=2).err

        cluster.ports["n2"] = Ports(*free_ports(3))
        cluster.write_file(tmp_path / "n2.toml", initial_cluster_state="existing")
        client.member_add([cluster.peer_url("n2")], learner=True)
        cluster.cwd = ROOT
        assert_refused(cluster.launch("n2", file=tmp_path / "n2.toml"))
        assert [path.name for path in (cluster.data / "n2").iterdir()] == ["lock"]

        cluster.stop()
        before = files_of(cluster.data / "n1")
        assert_refused(cluster.launch())
        assert files_of(cluster.data / "n1") == before

    with running(Cluster(tmp_path / "restored", 1)) as cluster:
        assert TOO_OLD in restore(raised, cluster, ROOT).stderr
        assert not any(cluster.data.glob("*"))
        assert restore(held, cluster, new).returncode == 0
        restart(cluster, ROOT)
        assert version_of(cluster) == (VERSION, "true")

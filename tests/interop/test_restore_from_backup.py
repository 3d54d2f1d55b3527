"""`actd restore URL` and `actd backup`: with an archive that a test has written, and with that of a real cluster."""

import contextlib
import shutil
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import pyrage
import pytest
from archives import GENERATION, START_MS, Recorder
from clusters import START_S, Cluster, accessible_to_others, free_ports, running, wait_until
from etcd_server import CTL_ENVIRONMENT, need_etcd, running_etcd
from flag_nodes import ACTD, single_node
from mounts import SmallDisk
from typer.testing import CliRunner

from actd import Client, errors
from backup.archive import Archive
from backup.bucket import open_bucket
from backup.catalog import ArchiveError
from backup.reading import read_range
from config.cluster import StorageConfig
from protocol.entries import EntryKind
from protocol.protobuf import rpc_pb2 as rpc
from raft.configuration import Configuration
from storage.engine.disk import PosixDisk
from storage.engine.rocksdb import RocksEngine
from testing.launcher.process import Process
from tools import backup, restore
from tools.command import Command
from tools.pki.directory import NodeDirectory

pytestmark = [pytest.mark.processes, pytest.mark.slow]
BILLION = 1_000_000_000
LAST_REVISION = 9
BEFORE_THE_DELETION = datetime.fromtimestamp(START_MS / 1000 + 5.5, UTC)


class Backup(NamedTuple):
    """An encrypted archive: keys with a lease and a user, then the deletion of all keys, then one more put."""

    path: Path
    key: Path

    @property
    def url(self) -> str:
        return f"file://{self.path}"

    @property
    def arguments(self) -> tuple[str, ...]:
        return self.url, f"--identity={self.key}"


def write_key(file: Path) -> str:
    identity = pyrage.x25519.Identity.generate()
    file.write_text(f"# public key: {identity.to_public()}\n{identity}\n")
    return str(identity.to_public())


@pytest.fixture(scope="module")
def saved(tmp_path_factory: pytest.TempPathFactory) -> Backup:
    directory = tmp_path_factory.mktemp("saved")
    made = Backup(directory / "bucket", directory / "key.txt")
    archive = Archive(open_bucket(made.url), [write_key(made.key)])
    store = Recorder(archive, PosixDisk(directory), lambda path: RocksEngine(directory, path, StorageConfig()))
    with contextlib.closing(store.store.engine):
        store.unix_ms = None
        store.apply(EntryKind.CONFIGURATION, Configuration((1,)).encode())
        store.unix_ms = START_MS
        store.seconds(2)
        store.copy()
        store.grant(7, 3600)
        store.put(b"/leased", lease=7)
        store.one(rpc.AuthUserAddRequest(name="ann", hashedPassword="eA=="))
        store.seconds(3)
        store.unix_ms += 1000
        store.delete(b"/", b"0")
        store.seconds(1)
        store.alarm(rpc.AlarmRequest.ACTIVATE, rpc.NOSPACE, 1)
        store.log()
        assert store.store.revision == LAST_REVISION
    return made


def run(app: Command, *arguments: object, status: int = 0) -> str:
    done = CliRunner().invoke(app, [str(each) for each in arguments])
    assert done.exit_code == status, done.output
    assert "unexpected" not in done.output
    return done.output


def await_voters(client: Client, count: int) -> None:
    def have_joined() -> bool:
        with contextlib.suppress(errors.Unavailable):
            return sum(bool(each.client_urls) and not each.is_learner for each in client.members()) == count
        return False

    wait_until(have_joined, START_S, "the other members have joined")


def test_one_member_is_restored_to_a_time_and_the_others_join_it(saved: Backup, tmp_path: Path) -> None:
    with running(Cluster(tmp_path)) as cluster:
        command = (*saved.arguments, cluster.file, f"--data-dir={cluster.data}", "--to", BEFORE_THE_DELETION)
        assert "Nothing was written" in run(restore.app, *command, "--dry-run")
        assert not cluster.data.exists()
        printed = run(restore.app, *command)
        assert "Restored revision 7 of" in printed
        assert "keys 6, leases 1, users 1\nStart n1 first. Then start n2, n3" in printed
        assert not accessible_to_others(cluster.data / "n1")
        assert "is not empty" in run(restore.app, *command, status=2)
        cluster.start("n1")
        cluster.launch("n2", "n3")
        with cluster.client("n1") as client:
            await_voters(client, 3)
        with cluster.client("n3", timeout_s=START_S) as client:
            assert client.get_prefix("/").count == 6
            assert client.get("/leased").lease == 7
            assert client.put("new", "x", lease=7).revision == LAST_REVISION + BILLION + 1
            with pytest.raises(errors.Compacted):
                client.get("/leased", revision=LAST_REVISION)


def test_a_killed_restore_into_a_mount_point_starts_no_node_and_is_repeated(saved: Backup, tmp_path: Path) -> None:
    """It is killed in its last step, when the directory has an identity and a log. The backup ends with an alarm."""
    node = single_node(tmp_path)
    flags = [each for each in node.arguments if each.partition("=")[0] in ("--name", "--initial-cluster")]
    killing = "import os, pathlib; from tools import restore; rename = pathlib.Path.rename\n"
    killing += "pathlib.Path.rename = lambda a, b: os.kill(os.getpid(), 9) if a.name == 'store' else rename(a, b)\n"
    with contextlib.closing(SmallDisk(tmp_path / "disk", "200m")) as disk:
        (disk.path / "lost+found").mkdir()
        places = [f"--data-dir={tmp_path / 'disk'}", f"--wal-dir={tmp_path / 'log'}"]
        arguments = [*saved.arguments, *flags, *places]
        killed = subprocess.run([*disk.prefix, sys.executable, "-c", f"{killing}restore.app()", *arguments])
        assert killed.returncode in (-9, 137)
        start = [*disk.prefix, ACTD, *node.arguments, *places]
        assert "restore has not finished" in subprocess.run(start, capture_output=True, text=True).stderr
        subprocess.run([*disk.prefix, ACTD, "restore", *arguments, "--bump-revision=0"], check=True)
        zmq = node.arguments[-1].partition("=")[2].replace("http", "tcp")
        process = Process(start, tmp_path / "node.log")
        try:
            with Client(zmq, timeout_s=START_S) as client:
                assert client.get("/leased", revision=7).lease == 7
                assert client.put("new", "x").revision == LAST_REVISION + 1
        finally:
            process.kill_tree()


def test_real_etcd_starts_from_a_moment_of_the_backup(saved: Backup, tmp_path: Path) -> None:
    need_etcd("etcdctl")
    file, data = tmp_path / "snapshot.db", f"--data-dir={tmp_path / 'etcd'}"

    def etcdctl(*arguments: object) -> str:
        return subprocess.check_output(["etcdctl", *map(str, arguments)], env=CTL_ENVIRONMENT, text=True)

    run(restore.app, *saved.arguments, "--to=7", f"--snapshot={file}")
    assert "exists" in run(restore.app, *saved.arguments, f"--snapshot={file}", status=2)
    etcdctl("snapshot", "restore", file, data)
    with running_etcd(tmp_path, data, "--force-new-cluster") as address:
        fields = etcdctl(f"--endpoints={address}", "get", "/leased", "--write-out=fields")
        assert f'"Revision" : {LAST_REVISION + BILLION}\n' in fields
        assert '"Lease" : 7\n' in fields
        assert etcdctl(f"--endpoints={address}", "user", "list") == "ann\n"


def test_init_founds_a_secured_cluster_with_the_data_of_a_backup(saved: Backup, tmp_path: Path) -> None:
    node, (port,) = NodeDirectory(tmp_path / "node"), free_ports(1)
    command = [ACTD, "init", "--host=127.0.29.1", f"--port={port}", f"--dir={node.path}", "--restore", *saved.arguments]
    process = Process([*command, "--to=7"], tmp_path / "log")
    try:
        wait_until(lambda: "The node runs" in process.log or process.poll(), START_S, lambda: process.log)
        assert "authentication is off" in process.log
        with node.client(START_S) as client:
            assert client.get("/leased").lease == 7
    finally:
        process.kill_tree()


def test_an_altered_file_is_named_and_leaves_no_directory(saved: Backup, tmp_path: Path) -> None:
    assert f"leads to revision {LAST_REVISION} of" in run(backup.app, "verify", *saved.arguments)
    damaged = saved._replace(path=Path(shutil.copytree(saved.path, tmp_path / "bucket")))
    (file,) = damaged.path.rglob("*-r6-*")
    file.write_bytes(file.read_bytes()[::-1])
    node = ("--name=default", f"--data-dir={tmp_path / 'data'}")
    refusal = run(restore.app, *damaged.arguments, *node, status=2).splitlines()[-1]
    assert f"{file.name}: does not match the checksum" in refusal
    assert not (tmp_path / "data").exists()
    assert file.name in run(backup.app, "verify", *damaged.arguments, status=2)
    advice = refusal.rpartition(": use ")[2].split()
    assert "Restored revision 5 of" in run(restore.app, *damaged.arguments, *node, *advice)
    file.unlink()
    _, restorable, rest = run(backup.app, "list", damaged.url).splitlines()
    assert "from revision 3 of" in restorable
    assert "to revision 5 of" in restorable
    assert f"NOT restorable up to its end, revision {LAST_REVISION}" in rest


def test_mistakes_get_one_line(saved: Backup, tmp_path: Path) -> None:
    file = f"--snapshot={tmp_path / 'file'}"
    for arguments, reason in [
        ((saved.url, file), "give its private key with --identity"),
        ((saved.url, file, f"--identity={__file__}"), "has no private key"),
        ((*saved.arguments, file, "--to=noon"), "--to: "),
        ((*saved.arguments, file, "--to=2"), "earliest moment that can be restored is revision 3"),
        ((*saved.arguments, file, "--generation=5"), "no generation 5"),
        ((*saved.arguments, file, "--name=a"), "either --snapshot or"),
        ((saved.path, file), f"such as {saved.url}"),
        ((f"file://{tmp_path}", file), "there is no backup"),
    ]:
        assert reason in run(restore.app, *arguments, status=2).splitlines()[-1]
    assert not list(tmp_path.iterdir())


def test_a_range_is_read_at_a_moment_that_the_backup_has_passed(saved: Backup) -> None:
    source = (saved.url, [saved.key], GENERATION.cluster)
    revision, pairs = read_range(*source, BEFORE_THE_DELETION, b"/k/5", None)
    assert (revision, [pair.key for pair in pairs]) == (7, [b"/k/5", b"/k/6", b"/leased"])
    with pytest.raises(ArchiveError, match="ends before that"):
        read_range(*source, BEFORE_THE_DELETION.replace(year=2100), b"", None)

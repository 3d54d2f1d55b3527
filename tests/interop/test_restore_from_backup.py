"""`actd restore URL` and `actd backup`: with an archive that a test has written, and with that of a real cluster."""

import contextlib
import itertools
import json
import shutil
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Iterator
from compression import zstd
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import pyrage
import pytest
from built_programs import conda_program
from clusters import STABLE_LEADER, START_S, Cluster, accessible_to_others, free_ports, running, wait_until
from etcd_server import CTL_ENVIRONMENT, running_etcd
from flag_nodes import ACTD, single_node
from mounts import SmallDisk
from programs import need, program
from typer.testing import CliRunner

from actd import Client, errors
from actors.supervisor.data_dir import IDENTITY_FILE, RESTORING_DIR
from backup.archive import Archive
from backup.bucket import BucketFailed, open_bucket
from backup.catalog import ArchiveError
from backup.reading import read_range
from commands import backup, init, restore
from commands.command import Command
from commands.pki.directory import NodeDirectory
from commands.snapshot import whole_log
from config.cluster import StorageConfig
from protocol.entries import EntryKind, LogPosition
from protocol.protobuf import rpc_pb2 as rpc
from protocol.timeline import Origin, covers, unpack_lineage
from protocol.v2 import V2Action, V2Command
from protocol.versions import V0_3, V0_4, Version
from raft.configuration import Configuration
from storage.engine.disk import PosixDisk
from storage.engine.rocksdb import RocksEngine
from storage.mvcc.records import LINEAGE_KEY
from testing.launcher.process import Process
from testing.simulator.storage.recorder import GENERATION, START_MS, Recorder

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
        store.describe(BILLION, is_encrypted=True)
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
        store.measure(0)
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


@pytest.mark.parametrize("through_file", [False, True])
def test_a_restore_claims_no_entry_after_the_backups_end(saved: Backup, tmp_path: Path, through_file: bool) -> None:
    """Or the first writes that the backup lacks would not be kept when an old member joins."""
    source, end = saved.arguments, Archive(open_bucket(saved.url)).catalog().with_data()[0].end
    if through_file:
        run(restore.app, *source, "--snapshot", tmp_path / "file")
        source = (str(tmp_path / "file"),)
    run(restore.app, *source, "--name=n1", f"--data-dir={tmp_path / 'n1'}", "--initial-cluster=n1=http://127.0.0.1:1")
    child = Configuration.decode(whole_log(tmp_path / "n1").mark.configuration).lineage[-1]
    assert covers(child, LogPosition(end.term, end.index))
    assert not any(covers(child, LogPosition(end.term + later, end.index + 1)) for later in (0, 1))


def test_files_of_one_moment_with_other_revisions_begin_different_timelines(saved: Backup, tmp_path: Path) -> None:
    """As when each machine makes its own file while the old cluster still writes."""

    def timeline(name: str, bump: int) -> int:
        file, flags = tmp_path / f"{name}.db", ("--name=n1", "--initial-cluster=n1=http://127.0.0.1:1")
        run(restore.app, *saved.arguments, "--snapshot", file, f"--bump-revision={bump}")
        run(restore.app, file, *flags, f"--data-dir={tmp_path / name}")
        return Configuration.decode(whole_log(tmp_path / name).mark.configuration).lineage[-1].id

    assert timeline("a", 1000) == timeline("b", 1000) != timeline("c", 1001)


@pytest.mark.parametrize("version", [V0_3, V0_4])
def test_restore_of_a_possible_drill_asks_and_gives_the_store_its_lineage(tmp_path: Path, version: Version) -> None:
    """The copy of a restore that has never served has an older lineage than its generation."""
    url = f"file://{tmp_path}/bucket"
    store = Recorder(
        Archive(open_bucket(url)), PosixDisk(tmp_path), lambda at: RocksEngine(tmp_path, at, StorageConfig())
    )
    with contextlib.closing(store.store.engine):
        store.unix_ms = None
        store.apply(EntryKind.CONFIGURATION, Configuration((1,), version=version).encode())
        store.unix_ms = START_MS
        store.branch(Origin.FOUNDING, BILLION)
        parent = store.generation.began_ms
        store.branch(Origin.RESTORE, BILLION)
    flags = ("--name=n1", f"--data-dir={tmp_path / 'n1'}", "--initial-cluster=n1=http://127.0.0.1:1")
    assert f"otherwise --generation {parent}," in run(restore.app, url, *flags, status=2)
    assert "drill" not in run(restore.app, url, *flags, f"--generation={store.generation.began_ms}")
    with contextlib.closing(RocksEngine(tmp_path / "n1", "store", StorageConfig())) as engine:
        assert unpack_lineage(engine.get(LINEAGE_KEY)) == (store.lineage if version == V0_4 else ())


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
            assert client.put("new", "x", lease=7).revision > 500 * BILLION, "by the clock"
            with pytest.raises(errors.Compacted):
                client.get("/leased", revision=LAST_REVISION)


def test_a_killed_restore_into_a_mount_point_starts_no_node_and_is_repeated(saved: Backup, tmp_path: Path) -> None:
    """It is killed in its last step, when the directory has an identity and a log. The backup ends with an alarm."""
    node = single_node(tmp_path)
    flags = [each for each in node.arguments if each.partition("=")[0] in ("--name", "--initial-cluster")]
    killing = "import os, pathlib; from commands import restore; rename = pathlib.Path.rename\n"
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
    need("etcd", "etcdctl")
    file, data = tmp_path / "snapshot.db", f"--data-dir={tmp_path / 'etcd'}"

    def etcdctl(*arguments: object) -> str:
        return subprocess.check_output(["etcdctl", *map(str, arguments)], env=CTL_ENVIRONMENT, text=True)

    run(restore.app, *saved.arguments, "--to=7", f"--snapshot={file}", f"--bump-revision={BILLION}")
    assert "exists" in run(restore.app, *saved.arguments, f"--snapshot={file}", status=2)
    etcdctl("snapshot", "restore", file, data)
    with running_etcd(tmp_path, data, "--force-new-cluster") as address:
        fields = etcdctl(f"--endpoints={address}", "get", "/leased", "--write-out=fields")
        assert f'"Revision" : {LAST_REVISION + BILLION}\n' in fields
        assert '"Lease" : 7\n' in fields
        assert etcdctl(f"--endpoints={address}", "user", "list") == "ann\n"


def test_init_founds_a_secured_cluster_with_the_data_of_a_backup(saved: Backup, tmp_path: Path) -> None:
    (tmp_path / "new").mkdir()
    node, (port,) = NodeDirectory(tmp_path / "node"), free_ports(1)
    command = [ACTD, "init", "--host=127.0.29.1", f"--port={port}", f"--dir={node.path}", "--restore", *saved.arguments]
    assert "The new cluster has no backup" in run(init.app, *command[2:-1], status=2), "the key is missing"
    assert "give --backup-recipients" in run(init.app, *command[2:-1], f"--backup-url={saved.url}", status=2)
    command += ["--to=7", f"--backup-url=file://{tmp_path}/new"]
    assert "in clear; give --backup-recipients" in run(init.app, *command[2:], status=2)
    process = Process(
        [*command, f"--backup-recipients={pyrage.x25519.Identity.generate().to_public()}"], tmp_path / "log"
    )
    try:
        wait_until(lambda: "The node runs" in process.log or process.poll(), START_S, lambda: process.log)
        assert "authentication is off" in process.log
        with node.client(START_S) as client:
            assert client.get("/leased").lease == 7
    finally:
        process.kill_tree()


def test_plan_and_list_show_a_dispute_also_if_the_refuted_copy_is_gone(saved: Backup, tmp_path: Path) -> None:
    disputed = saved._replace(path=Path(shutil.copytree(saved.path, tmp_path / "bucket")))
    archive = Archive(open_bucket(disputed.url))
    (history,) = archive.catalog().with_data()
    archive.write_note(history.generation, "refuted", index := history.end.index - 1)
    plan = (*disputed.arguments, "--name=default", f"--data-dir={tmp_path / 'data'}", "--dry-run")
    assert "--skip-hash-check" in run(restore.app, *plan, status=2)
    assert "--skip-hash-check" in run(backup.app, "verify", *disputed.arguments, status=2)
    assert "Nothing was written" in run(restore.app, *plan, f"--to=entry:{index - 1}")
    assert f"DISPUTED from entry {index} on" in run(backup.app, "list", disputed.url)
    assert json.loads(run(backup.app, "list", disputed.url, "--json"))[0]["disputed_index"] == index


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
    (listed,) = json.loads(run(backup.app, "list", damaged.url, "--json"))
    assert [(span["from"]["revision"], span["to"]["revision"]) for span in listed["restorable"]] == [(3, 5)]
    _, _, restorable, gap, recipients, rest = run(backup.app, "list", damaged.url).splitlines()
    assert gap.endswith("and the end: log files are missing or damaged")
    assert "from revision 3 of" in restorable
    assert "encrypted for age1" in recipients
    assert "to revision 5 of" in restorable
    assert f"NOT restorable up to its end, revision {LAST_REVISION}" in rest


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_a_million_entries_in_merged_files_are_restored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """That is the longest log after a copy. It has users, leases and v2 keys."""
    url = f"file://{tmp_path}/bucket"
    monkeypatch.setattr(Recorder, "check", lambda _self: None)  # it reads the whole store after each entry
    archive = Archive(open_bucket(url))
    store = Recorder(archive, PosixDisk(tmp_path), lambda path: RocksEngine(tmp_path, path, StorageConfig()))
    with contextlib.closing(store.store.engine):
        store.unix_ms = None
        store.apply(EntryKind.CONFIGURATION, Configuration((1,)).encode())
        store.unix_ms = START_MS
        store.describe(BILLION)
        store.copy()
        for second in range(1, 4001):
            store.unix_ms += 1000
            store.grant(second, 3600)
            store.apply_v2(V2Command(V2Action.SET, b"/v2/%d" % second, b"v", now_ns=store.unix_ms * 10**6))
            store.one(rpc.AuthUserAddRequest(name=f"user{second % 50}", hashedPassword="eA=="))
            for number in range(247):
                store.put(b"/k/%d" % ((247 * second + number) % 100_000), b"%100d" % second, lease=second)
            store.log()
        for _ in range(3):
            list(archive.tidy(archive.catalog(), GENERATION, store.unix_ms, 1 << 40))
        point, hashed = store.point, store.hash_kv().response.hash
    assert point.index > 1_000_000
    assert {log.level for log in archive.catalog().histories[GENERATION].logs} == {0, 1, 2}
    with running(Cluster(tmp_path / "cluster", 1)) as cluster:
        began = time.monotonic()
        printed = run(restore.app, url, cluster.file, f"--data-dir={cluster.data}", "--bump-revision=0")
        print(f"restored in {time.monotonic() - began:.0f} s")
        assert "keys 104000, leases 4000, users 50" in printed
        cluster.start()
        assert cluster.hashes(point.revision) == {"n1": hashed}
        with urllib.request.urlopen(f"http://{cluster.client_address('n1')}/v2/keys/v2/4000") as response:
            assert json.load(response)["node"]["value"] == "v"


def test_mistakes_get_one_line(saved: Backup, tmp_path: Path) -> None:
    file, other = f"--snapshot={tmp_path / 'file'}", saved.key.with_name("other key")
    write_key(other)
    for arguments, reason in [
        ((saved.url, file), "give its private key with --identity"),
        ((saved.url, file, f"--identity={other}", "--dry-run"), "is encrypted for another key"),
        ((*saved.arguments, file, "--to=now"), "give a date and a time"),
        ((*saved.arguments, file, f"--to={datetime.now(UTC).isoformat()}"), "writes may be missing"),
        ((saved.url, file, f"--identity={__file__}"), "has no private key"),
        ((*saved.arguments, file, "--to=noon"), "--to: "),
        ((*saved.arguments, file, "--to="), "--to: is empty"),
        ((*saved.arguments, file, "--to=2"), "earliest moment that can be restored is revision 3"),
        ((*saved.arguments, file, "--generation=5"), "no generation 5"),
        ((*saved.arguments, file, "--name=a"), "either --snapshot or"),
        ((saved.path, file), f"such as {saved.url}"),
        ((f"file://{tmp_path}", file), "there is no backup"),
    ]:
        assert reason in run(restore.app, *arguments, status=2).splitlines()[-1]
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("found", ["data that was moved back", "the log of another directory"])
def test_a_repeated_restore_deletes_only_what_it_has_written(saved: Backup, tmp_path: Path, found: str) -> None:
    killed, other, log = tmp_path / "killed", tmp_path / "other", f"--wal-dir={tmp_path / 'log'}"
    command = (restore.app, *saved.arguments, "--name=default")
    run(*command, f"--data-dir={killed}", log)
    (killed / RESTORING_DIR).mkdir()
    if found == "data that was moved back":
        identity = json.loads((killed / IDENTITY_FILE).read_text())
        (killed / IDENTITY_FILE).write_text(json.dumps(identity | {"incarnation": 1}))
        assert "no unfinished restore has written" in run(*command, f"--data-dir={killed}", status=2)
    else:
        shutil.rmtree(tmp_path / "log")
        run(*command, f"--data-dir={other}", log)
        run(*command, f"--data-dir={killed}")
    assert list((tmp_path / "log").rglob("*.wal"))


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_data_that_is_moved_in_during_a_restore_stays(
    saved: Backup, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_interrupted: bool
) -> None:
    data, replay = tmp_path / "data", backup.Source.replay

    def move_in_and_replay(source: backup.Source, directory: Path) -> object:
        (data / "wal").mkdir()
        (data / "wal" / "precious").touch()
        (data / IDENTITY_FILE).write_text('{"incarnation": 0}')  # as one that was restored, and has not started
        if is_interrupted:
            raise ArchiveError("interrupted")
        return replay(source, directory)

    monkeypatch.setattr(backup.Source, "replay", move_in_and_replay)
    run(restore.app, *saved.arguments, "--name=default", f"--data-dir={data}", status=2)
    assert sorted(path.name for path in data.rglob("*")) == [IDENTITY_FILE, "precious", "wal"]


def test_no_restore_goes_below_a_running_node_whose_files_were_deleted(saved: Backup, tmp_path: Path) -> None:
    with contextlib.closing(single_node(tmp_path)) as node:
        node.start()
        node.await_ready()
        for path in (tmp_path / "s1").iterdir():
            path.rename(tmp_path / f"old {path.name}")
        place = ("--name=default", f"--data-dir={tmp_path / 's1'}")
        assert "a node still runs there" in run(restore.app, *saved.arguments, *place, status=2)


def test_nothing_is_read_or_restored_by_a_clock_that_the_bucket_contradicts(tmp_path: Path) -> None:
    url = (tmp_path / "bucket").as_uri()
    archive = Archive(open_bucket(url))
    store = Recorder(archive, PosixDisk(tmp_path), lambda path: RocksEngine(tmp_path, path, StorageConfig()))
    with contextlib.closing(store.store.engine):
        store.copy()
        store.seconds(40)
        store.measure(15_000)
    (history,) = archive.catalog().with_data()
    middle = history.logs[10].last
    with pytest.raises(
        ArchiveError, match=f"ahead .* give revision {middle.revision + 15} if .* or revision {middle.revision} if"
    ):
        read_range(url, [], GENERATION.cluster, datetime.fromtimestamp(middle.unix_ms / 1000, UTC), b"", None)
    assert read_range(url, [], GENERATION.cluster, middle.revision, b"", None)[0] == middle.revision
    place = ("--name=default", f"--data-dir={tmp_path / 'new'}")
    to = datetime.fromtimestamp(middle.unix_ms / 1000, UTC).isoformat()
    assert f"give revision {middle.revision + 15} (entry:" in run(restore.app, url, f"--to={to}", *place, status=2)
    run(restore.app, url, f"--to={middle.revision + 15}", *place)
    archive.delete(*history.notes("clock"))
    assert "no leader has" in run(restore.app, url, f"--to={to}", f"--snapshot={tmp_path / 'db'}", status=2)


def test_a_range_is_read_at_a_moment_that_the_backup_has_passed(saved: Backup) -> None:
    source = (saved.url, [saved.key], GENERATION.cluster)
    revision, pairs = read_range(*source, BEFORE_THE_DELETION, b"/k/5", None)
    assert (revision, [pair.key for pair in pairs]) == (7, [b"/k/5", b"/k/6", b"/leased"])
    assert read_range(saved.url, [saved.key], 5, 7, b"/k/5", None, GENERATION.began_ms)[1] == pairs, "of another id"
    with pytest.raises(ArchiveError, match="not uploaded that moment"):  # so the rest can be a clone's
        read_range(*source, 7, b"", None, None, 0, GENERATION.began_ms, (4, 1, 0, 0))
    with pytest.raises(ArchiveError, match="ends before that"):
        read_range(*source, BEFORE_THE_DELETION.replace(year=2100), b"", None)


# --- the backup of a real cluster ------------------------------------------------------------------


@contextlib.contextmanager
def s3_bucket(directory: Path, patches: pytest.MonkeyPatch) -> Iterator[str]:
    """Run SeaweedFS; return a context with the URL of a bucket, whose credentials are in the environment."""
    directory.mkdir()
    names = ("master.port", "volume.port", "filer.port", "s3.port")
    ports = dict(zip([*names, *(f"{name}.grpc" for name in names)], free_ports(8), strict=True))
    endpoint = f"http://127.0.0.1:{ports['s3.port']}"
    variables = {"ENDPOINT_URL": endpoint, "ALLOW_HTTP": "true", "ACCESS_KEY_ID": "id", "SECRET_ACCESS_KEY": "secret"}
    for name, value in variables.items():
        patches.setenv(f"AWS_{name}", value)
    options = [f"-{name}={port}" for name, port in ports.items()]
    options += ["-s3", "-s3.port.iceberg=0", "-ip=127.0.0.1", "-volume.max=0", "-master.volumeSizeLimitMB=64"]
    server = Process([conda_program("weed"), "server", f"-dir={directory}", *options], directory / "log")

    def takes_files() -> bool:
        with contextlib.suppress(OSError, BucketFailed):
            folder = f"http://127.0.0.1:{ports['filer.port']}/buckets/backups/"
            try:
                urllib.request.urlopen(urllib.request.Request(folder, method="POST")).close()
            except urllib.error.HTTPError as error:  # it exists
                error.close()
            open_bucket("s3://backups").put("ready", b"x" * 10_000)
            return True
        return False

    try:
        wait_until(takes_files, 2 * START_S, lambda: server.log[-3000:])
        yield "s3://backups/actd"
    finally:
        server.kill_tree()


def write_until_destroyed(cluster: Cluster, url: str, load_s: float) -> list[tuple[int, float]]:
    """Put keys until `load_s` after the first copy, then destroy all members. Return revision and time of each put."""
    puts: list[tuple[int, float]] = []
    numbers, destroyed = itertools.count(), threading.Event()

    def write() -> None:
        with cluster.client(timeout_s=3) as client:
            while not destroyed.is_set():
                with contextlib.suppress(errors.Unavailable):
                    puts.append((client.put(f"/load/{next(numbers)}", "x" * 200).revision, time.monotonic()))

    writers = [threading.Thread(target=write) for _ in range(16)]
    for writer in writers:
        writer.start()
    try:
        archive = Archive(open_bucket(url))
        wait_until(lambda: any(each.spans for each in archive.catalog().histories.values()), START_S, "a copy")
        began = time.monotonic()
        wait_until(lambda: puts and puts[-1][1] > began + load_s, START_S, "the load has run")
    finally:
        cluster.kill_everything()
        destroyed.set()
        for writer in writers:
            writer.join()
    shutil.rmtree(cluster.data)
    return puts


@pytest.mark.parametrize(
    "place", ["directory", *(pytest.param(place, marks=pytest.mark.long) for place in ("timed directory", "s3"))]
)
def test_cluster_that_is_destroyed_under_load_is_restored(
    place: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The new cluster has the id and the URL of the old one. Only a run of the `long` tests checks the 2 s."""
    key, is_timed = tmp_path / "key.txt", place != "directory"
    with contextlib.ExitStack() as stack:
        url = stack.enter_context(s3_bucket(tmp_path / "s3", monkeypatch)) if place == "s3" else f"file://{tmp_path}/b"
        settings = {"url": url, "recipients": [write_key(key)]}
        cluster = stack.enter_context(running(Cluster(tmp_path / "cluster", raft=STABLE_LEADER, backup=settings)))
        cluster.start()
        puts = write_until_destroyed(cluster, url, 5 if is_timed else 2)
        bucket = open_bucket(url)
        folder = min(bucket.list("")).rsplit("/", 2)[0]
        ancestor = bucket.list(folder)  # a member can have been killed while it had a probe beside it
        assert "verified" in run(backup.app, "verify", url, f"--identity={key}")
        printed = run(restore.app, url, cluster.file, f"--data-dir={cluster.data}", f"--identity={key}")
        restored = int(printed.partition("Restored revision ")[2].split()[0].rstrip("."))
        cluster.start("n1")
        with cluster.client("n1") as client:
            revisions = {pair.mod_revision for pair in client.get_prefix("/load/", keys_only=True).pairs}
            assert revisions == set(range(2, restored + 1))
            assert client.put("new", "x").revision > BILLION
        lost = [at for revision, at in puts if revision > restored]
        lost_s = max(lost, default=0) - min(lost, default=0)
        print(f"{len(lost)} of {len(puts)} puts are lost, those of the last {lost_s:.2f} s")
        wait_until(lambda: run(backup.app, "list", url).count("restorable from") == 2, START_S, "a new generation")
        assert bucket.list(folder) == ancestor
        if is_timed:
            assert lost_s <= 2
            name = max(name for name in ancestor if "/log/" in name and name.endswith(".age"))
            decrypted = subprocess.check_output([program("age"), "-d", "-i", key], input=bucket.get(name))
            assert b"/load/" in zstd.decompress(decrypted)

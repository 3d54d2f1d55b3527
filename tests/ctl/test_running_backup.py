"""The backup of a real node outlasts crashes, outages and damage, says so, and never continues a forked history."""

import contextlib
import json
import shutil
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import psutil
import pyrage
import pytest
from clusters import Cluster, put_until_acknowledged, running, wait_until, walk
from command_line import ctl
from flag_nodes import ACTD, FlagCluster, FlagNode, single_node

from actd import ActdError, Client
from actd.ctl.failure import Exit
from actd.errors import DoubtfulTime
from actors.supervisor.data_dir import IDENTITY_FILE, RESTORING_DIR, sockets_directory
from backup.archive import Archive
from backup.bucket import open_bucket
from backup.catalog import ArchiveError, Target
from backup.reading import open_archive, read_range
from commands.backup import END, Source
from config.cluster import StorageConfig
from protocol.entries import Entry, EntryKind
from storage.engine.rocksdb import RocksEngine
from storage.mvcc.records import PASSWORD_SINCE
from testing.simulator.storage.store_driver import hide_from_checksum

pytestmark = pytest.mark.processes


class Backed:
    """A node with a backup in a directory."""

    def __init__(self, node: FlagNode, bucket: Path) -> None:
        self.node, self.bucket = node, bucket
        self.url = next(each for each in node.arguments if each.startswith("--listen-client")).partition("=")[2]
        self.client = Client(node.zmq, timeout_s=60)

    def start(self, *flags: str) -> None:
        self.node.arguments += flags
        self.node.start()
        self.node.await_ready()

    def await_metric(self, name: str, least: float = 1, **labels: str) -> None:
        def has() -> bool:
            with contextlib.suppress(ActdError):
                return (self.client.metrics().value(name, **labels) or 0) >= least
            return False

        wait_until(has, 60, lambda: f"{name} {labels} is {least}; the log:\n{self.node.log[-3000:]}")

    def put_and_await(self) -> int:
        revision = self.client.put("key", "value").revision
        self.await_metric("actd_backup_restorable_revision", revision, end="to")
        return revision

    def files(self) -> set[Path]:
        """Without those that are being written."""
        return {path for path in walk(self.bucket) if path.is_file() and path.suffix != ".partial"}

    def damage(self, folder: str = "bucket") -> None:
        """Fill the files below the folders of this name with zeros."""
        for path in self.files():
            if folder in path.parts:
                with contextlib.suppress(FileNotFoundError), path.open("r+b") as file:
                    file.write(bytes(len(path.read_bytes())))

    def last_revisions(self) -> list[int]:
        """Of each generation."""
        return [each.end.revision for each in Archive(open_bucket(self.bucket.as_uri())).catalog().with_data()]


@pytest.fixture
def backed(tmp_path: Path) -> Iterator[Backed]:
    backed = Backed(single_node(tmp_path), tmp_path / "bucket")
    backed.node.arguments.append(f"--backup-url={backed.bucket.as_uri()}")
    with contextlib.closing(backed.node), backed.client:
        yield backed


def test_it_is_quiet_when_idle_and_returns_after_a_crash_an_outage_and_damage(backed: Backed) -> None:
    backed.start("--corrupt-check-time=100ms", "--backup-verify-every=1s")
    revision = backed.put_and_await()
    wait_until(lambda: any(each.parent.name == "clock" for each in backed.files()), 30, "the first measurement")
    files, applied = backed.files(), backed.client.status().raft_index
    backed.await_metric("etcd_server_proposals_applied_total", applied + 40)
    assert backed.files() == files
    (line,) = [each for each in ctl("status", "--endpoints", backed.url).lines if each.startswith("Backup")]
    assert "restorable from" in line
    assert f"UTC (revision {revision})." in line
    assert line.endswith("Not encrypted.")

    children = psutil.Process(backed.node.pid).children(recursive=True)
    next(child for child in children if child.cmdline()[0].endswith(" backup")).kill()
    backed.put_and_await()

    shutil.move(backed.bucket, backed.bucket.with_name("lost"))
    backed.bucket.touch()
    backed.client.put("key", "while the bucket is absent")
    backed.await_metric("actd_backup_failing", task="log")
    backed.await_metric("actd_backup_lag_seconds")
    backed.bucket.unlink()
    backed.bucket.mkdir()  # it returns empty
    wait_until(lambda: any("copies" in path.parts for path in backed.files()), 60, "a new copy is made")
    backed.await_metric("actd_backup_vanished_timestamp_seconds")
    backed.put_and_await()

    def is_damage_found() -> bool:
        """The outage can lead to a further copy, and only the newest is verified. So each one is damaged."""
        if ": does not match" in backed.node.log:
            return True
        backed.damage("pieces")
        return False

    wait_until(is_damage_found, 60, lambda: backed.node.log)
    wait_until(lambda: "backup_verified" in backed.node.log.rpartition(": does not match")[2], 60, "a new one is whole")
    assert backed.node.log.count("raft_started") == 1


@pytest.mark.long
def test_only_a_fork_of_the_history_begins_a_generation_and_a_stop_loses_nothing(backed: Backed) -> None:
    data, old = backed.node.directory / "s1", backed.node.directory / "old"

    def write_and_stop(*flags: str) -> int:
        backed.start(*flags)
        backed.put_and_await()
        revision = backed.client.put("key", "just before the stop").revision
        assert backed.node.stop() == 0
        return revision

    write_and_stop()
    shutil.copytree(data, old, ignore=shutil.ignore_patterns("run"))
    first = write_and_stop()
    assert backed.last_revisions() == [first]

    shutil.rmtree(data)
    old.rename(data)
    rolled_back = write_and_stop()
    assert backed.last_revisions() == [first, rolled_back]
    backed.start()
    backed.await_metric("actd_backup_lacked_generation")  # also under a later leader
    assert backed.node.stop() == 0

    forced = write_and_stop("--force-new-cluster")
    assert backed.last_revisions() == [first, rolled_back, forced]


@pytest.mark.long
@pytest.mark.parametrize("ahead", [0, 5])
def test_a_cluster_leaves_a_generation_into_which_its_clone_has_written(backed: Backed, ahead: int) -> None:
    backed.start("--backup-verify-every=1s")  # which also lists the files
    backed.put_and_await()
    archive = Archive(open_bucket(backed.bucket.as_uri()))
    (history,) = archive.catalog().histories.values()
    other = history.end._replace(term=history.end.term + 1, index=history.end.index + ahead)
    archive.write_log(history.generation, [Entry(other.term, other.index, EntryKind.NOOP, b"")], other)
    wait_until(lambda: len(backed.last_revisions()) == 2, 60, lambda: f"a generation begins:\n{backed.node.log}")
    backed.await_metric("actd_backup_branches")
    assert backed.put_and_await() == backed.last_revisions()[1]


@pytest.mark.slow
def test_a_copy_begins_a_generation_and_its_original_refuses_the_times_that_it_has_missed(backed: Backed) -> None:
    backed.start()
    backed.put_and_await()
    backed.node.stop()
    data, original, away = (backed.node.directory / name for name in ("s1", "original", "away"))
    shutil.copytree(data.rename(original), data)
    backed.bucket.rename(away)
    backed.start()  # which must not forget that it is a copy
    backed.node.stop()
    away.rename(backed.bucket)
    backed.start()
    backed.put_and_await()
    missed = datetime.now(UTC)
    _, moved = (catalog := open_archive(backed.bucket.as_uri(), ()).catalog()).with_data()
    assert catalog.choose_for(moved.about.lineage[-1].id, Target(), moved.generation.began_ms) is moved
    for name in ("actd_backup_branches", "actd_backup_lacked_generation"):
        assert not backed.client.metrics().value(name), "it can as well have been moved"
    backed.node.stop()
    shutil.rmtree(data)
    original.rename(data)
    backed.start()
    backed.put_and_await()

    def is_refused() -> bool:
        try:
            return not backed.client.revision_at(missed)
        except DoubtfulTime:
            return True

    wait_until(is_refused, 30, "the gap is in the log")


@pytest.mark.long
def test_a_new_key_alone_restores_the_backup_and_a_member_without_one_writes_nothing(backed: Backed) -> None:
    lost, new, file = (
        pyrage.x25519.Identity.generate(),
        pyrage.x25519.Identity.generate(),
        backed.node.directory / "key",
    )
    file.write_text(f"{new}\n")
    url, archive = backed.bucket.as_uri(), Archive(open_bucket(backed.bucket.as_uri()))
    for recipient in (str(lost.to_public()), str(new.to_public())):
        backed.start(f"--backup-recipients={recipient}")
        backed.await_metric("actd_backup_info", url=url, keep="30d", recipients=recipient)
        wait_until(
            lambda: [each.recipients for each in archive.catalog().histories.values()] == [[recipient]],  # noqa: B023
            60,
            "a copy is made for the recipient",
        )
        revision, cluster = backed.put_and_await(), backed.client.cluster_id
        assert backed.node.stop() == 0
        backed.node.arguments.pop()
    assert read_range(url, [file], cluster, revision, b"key", None)[0] == revision

    files = backed.files()
    backed.start()
    backed.client.put("key", "a secret")
    backed.await_metric("actd_backup_failing", task="log")
    assert backed.files() == files


@pytest.mark.long
@pytest.mark.parametrize("flags", [(), ("--force-new-cluster",)], ids=["own generation", "parent"])
def test_a_later_leader_notices_that_the_oldest_files_are_gone(backed: Backed, flags: tuple[str, ...]) -> None:
    """As after a lifecycle rule. The latest moment is still restorable."""
    archive = Archive(open_bucket(backed.bucket.as_uri()))

    def is_noted(copies: int) -> bool:
        (history,) = archive.catalog().with_data()
        return len(history.copies) == copies and history.about.copied == history.copies[-1].point.index

    for copies in (1, 2):
        backed.start()
        backed.put_and_await()
        wait_until(partial(is_noted, copies), 60, "a copy is made")
        assert not backed.client.metrics().value("actd_backup_vanished_timestamp_seconds")
        assert backed.node.stop() == 0
        (history,) = archive.catalog().with_data()
        archive.write_note(history.generation, "wanted", copies)
    (backed.bucket / history.copies[0].name).unlink()
    backed.start(*flags)
    backed.await_metric("actd_backup_vanished_timestamp_seconds")


def test_a_later_leader_notices_that_a_whole_earlier_generation_is_gone(backed: Backed) -> None:
    archive = Archive(open_bucket(backed.bucket.as_uri()))
    for flags in ((), ("--force-new-cluster",)):
        backed.start(*flags)
        backed.put_and_await()
        if flags:
            wait_until(lambda: archive.catalog().with_data()[-1].about.ends, 60, "the parent is noted")
        assert backed.node.stop() == 0
    shutil.rmtree(backed.bucket / archive.catalog().with_data()[0].generation.folder)
    backed.start()
    backed.await_metric("actd_backup_vanished_timestamp_seconds")


def test_damage_that_the_command_has_found_is_an_alarm_and_no_part_of_the_next_copy(backed: Backed) -> None:
    url = backed.bucket.as_uri()
    backed.start()
    revision, cluster = backed.put_and_await(), backed.client.cluster_id
    assert backed.node.stop() == 0
    backed.damage("pieces")
    done = subprocess.run([ACTD, "backup", "verify", url], capture_output=True, text=True, check=False)
    assert (done.returncode, "asked for a new copy" in done.stderr) == (2, True)
    backed.start()
    backed.await_metric("actd_backup_vanished_timestamp_seconds")
    wait_until(lambda: not any("damaged" in path.parts for path in backed.files()), 60, "the copy is made")
    assert read_range(url, [], cluster, revision, b"key", None)[0] == revision


def test_a_failed_verification_leads_to_no_copy_of_the_wrong_store_that_has_caused_it(backed: Backed) -> None:
    url, archive = backed.bucket.as_uri(), Archive(open_bucket(backed.bucket.as_uri()))
    backed.start()
    backed.put_and_await()
    backed.client.put("account", "balance=100")
    backed.node.stop()
    with contextlib.closing(RocksEngine(backed.bucket.with_name("s1"), "store", StorageConfig())) as engine:
        engine.write([(key, row.replace(b"=100", b"=900")) for key, row in engine.scan(b"k", b"s")])
        hide_from_checksum(engine)
    (generation,) = archive.catalog().histories
    archive.write_note(generation, "wanted", 1)
    backed.start()
    wait_until(lambda: len(archive.catalog().histories[generation].copies) == 2, 60, "a copy")
    backed.node.stop()
    with pytest.raises(ArchiveError, match="the copy before it and the log"):
        Source(url, END, None, None).verify(backed.bucket.parent, every_copy=False)
    backed.start()
    backed.await_metric("actd_backup_failing", task="copy")
    assert "differs from what the last copy and the log give" in backed.node.log
    assert len(archive.catalog().histories[generation].copies) == 2


def test_a_wrong_row_that_etcds_hash_lacks_is_not_copied_either(backed: Backed) -> None:
    archive = Archive(open_bucket(backed.bucket.as_uri()))
    backed.start("--backup-verify-every=1d")
    backed.put_and_await()
    backed.node.stop()
    with contextlib.closing(RocksEngine(backed.bucket.with_name("s1"), "store", StorageConfig())) as engine:
        engine.write([(PASSWORD_SINCE + b"nobody", bytes(8))])
        hide_from_checksum(engine)
    (generation,) = archive.catalog().histories
    archive.write_note(generation, "wanted", 1)
    backed.start()
    backed.await_metric("actd_backup_failing", task="copy")
    assert "differs from what the last copy and the log give" in backed.node.log


@pytest.mark.long
def test_a_wrong_store_holds_no_writes_for_ever_when_its_backup_has_vanished(backed: Backed) -> None:
    """With `restore_at_start` writes wait for a whole backup, and only a copy of this store can make one."""
    archive = Archive(open_bucket(backed.bucket.as_uri()))
    backed.bucket.mkdir()
    backed.start("--backup-verify-every=1s", "--backup-restore-at-start")
    backed.put_and_await()
    backed.node.stop()
    with contextlib.closing(RocksEngine(backed.bucket.with_name("s1"), "store", StorageConfig())) as engine:
        engine.write([(PASSWORD_SINCE + b"nobody", bytes(8))])
        hide_from_checksum(engine)
    (generation,) = archive.catalog().histories
    archive.write_note(generation, "wanted", 1)
    backed.start()
    wait_until(lambda: "differs from what the last copy" in backed.node.log, 60, lambda: backed.node.log)
    (backed.bucket / archive.catalog().histories[generation].copies[0].name).unlink()
    wait_until(lambda: archive.catalog().histories[generation].copies, 120, lambda: backed.node.log)
    backed.put_and_await()


def test_verify_fails_for_a_log_file_that_is_gone_between_two_copies(backed: Backed) -> None:
    backed.start()
    revision = [backed.put_and_await() for _ in range(3)][1]
    backed.node.stop()
    archive = Archive(open_bucket(backed.bucket.as_uri()))
    (generation,) = archive.catalog().histories
    written = archive.catalog().histories[generation].end.index
    archive.write_note(generation, "wanted", 1)
    backed.start()
    wait_until(
        lambda: (about := archive.catalog().histories[generation].about) and about.copied > written, 60, "a copy"
    )
    backed.node.stop()
    for file in backed.bucket.rglob(f"log/*-r{revision}-*"):
        file.unlink()
    with pytest.raises(ArchiveError, match="are gone"):
        Source(backed.bucket.as_uri(), END, None, None).verify(backed.bucket.parent, every_copy=False)
    shutil.rmtree(backed.bucket / generation.folder / "log")
    for _ in range(2):  # also without the last copy
        with pytest.raises(ArchiveError, match="can be the last ones too"):
            Source(backed.bucket.as_uri(), END, None, None)
        max(backed.bucket.rglob("copies/*")).unlink()


def test_uploads_go_on_without_the_private_key(backed: Backed, tmp_path: Path) -> None:
    identity, key = pyrage.x25519.Identity.generate(), tmp_path / "key.txt"
    key.write_text("emptied")
    backed.start(
        f"--backup-recipients={identity.to_public()}", f"--backup-identity-file={key}", "--backup-verify-every=1s"
    )
    backed.put_and_await()
    assert "has no private key" in backed.node.log
    key.write_text(str(identity))
    wait_until(lambda: "backup_verified" in backed.node.log, 60, "a verification with the key that has come")


def test_damage_before_the_last_copies_is_an_alarm_too(backed: Backed) -> None:
    backed.start()
    backed.put_and_await()
    revision, url = backed.put_and_await(), backed.bucket.as_uri()
    archive = Archive(open_bucket(url))
    (generation,) = archive.catalog().histories
    for copies in (2, 3):  # a start looks at once, and a running leader only each minute
        backed.node.stop()
        archive.write_note(generation, "wanted", copies)
        backed.start()
        wait_until(lambda copies=copies: len(archive.catalog().histories[generation].copies) == copies, 60, "a copy")
        backed.put_and_await()
    backed.node.stop()
    for file in backed.bucket.rglob(f"log/*-r{revision}-*"):
        file.write_bytes(bytes(file.stat().st_size))
    with pytest.raises(ArchiveError, match="asked for a new copy"):
        Source(url, END, None, None).verify(backed.bucket.parent, every_copy=True)
    backed.start()
    backed.await_metric("actd_backup_vanished_timestamp_seconds")


def test_undo_takes_a_named_backup_although_the_history_has_that_revision(backed: Backed, tmp_path: Path) -> None:
    backed.start()
    revision = backed.put_and_await()
    backed.node.stop()
    (lost,) = Archive(open_bucket(backed.bucket.as_uri())).catalog().histories
    backed.start(f"--data-dir={tmp_path / 'new'}", f"--backup-url={backed.bucket.as_uri()}2")
    assert backed.client.put("key", "of the new cluster").revision == revision
    command = ("undo", "key", "--to", revision, "--endpoints", backed.url, "--yes", "--backup", backed.bucket.as_uri())
    assert ctl(*command, "--generation", lost.began_ms).out.startswith(b"changed")
    ctl(*command, "--generation", lost.began_ms, "--overwrite")
    assert [pair.value for pair in backed.client.range("key").pairs] == [b"value"]


def test_undo_takes_only_a_backup_that_the_leader_has_compared_with_its_log(backed: Backed) -> None:
    """After a rollback the bucket has the same timeline and revisions, with other values."""
    backed.start()
    revision = backed.put_and_await()
    backed.client.delete("key")
    backed.client.compact(backed.client.put("other", "value").revision)
    backed.await_metric("actd_backup_restorable_revision", revision + 2, end="to")
    command = ("undo", "key", "--to", revision, "--endpoints", backed.url, "--dry-run")
    assert b"1 to restore" in ctl(*command).out
    assert b"1 to restore" in ctl(*command, "--backup", backed.bucket.as_uri(), "--no-rollback").out
    backed.node.stop()
    away = backed.bucket.rename(backed.bucket.with_name("away"))
    backed.start()
    backed.await_metric("actd_backup_failing", task="log")
    assert "--no-rollback" in ctl(*command, code=Exit.REFUSED).err
    away.rename(backed.bucket)
    backed.await_metric("actd_backup_generation")
    assert b"1 to restore" in ctl(*command).out
    archive = open_archive(backed.bucket.as_uri(), [])
    (history,) = archive.catalog().histories.values()
    archive.write_note(history.generation, "cut", history.end.index)
    assert "gap after that moment" in ctl(*command, code=Exit.REFUSED).err
    assert b"1 to restore" in ctl(*command, "--no-rollback").out


def test_files_of_a_clone_at_the_same_path_are_refused(backed: Backed, monkeypatch: pytest.MonkeyPatch) -> None:
    """They have the cluster's generation and revisions, but not its last term."""
    backed.start()
    revision, at = backed.put_and_await(), ("--endpoints", backed.url)
    backed.client.compact(backed.put_and_await())
    backed.put_and_await()
    backed.node.stop()
    cloned = shutil.copytree(backed.bucket, backed.bucket.with_name("cloned"))
    backed.start()
    term = backed.client.status().raft_term
    backed.await_metric("actd_backup_restorable_term", term)
    monkeypatch.setattr("backup.reading.open_bucket", lambda _: open_bucket(cloned.as_uri()))  # on the clone's machine
    undo = ("undo", "key", "--to", revision, "--dry-run")
    for command in (undo, (*undo, "--no-rollback"), ("backup", "verify")):
        assert "a clone's" in ctl(*command, *at, code=Exit.REFUSED).err


def test_a_copy_follows_a_log_that_is_intact_but_fails_its_verification(backed: Backed) -> None:
    backed.start("--backup-verify-every=1s")
    backed.put_and_await()
    revision, archive = backed.put_and_await(), Archive(open_bucket(backed.bucket.as_uri()))
    (history,) = archive.catalog().histories.values()
    log = history.logs[-1]
    empty = [Entry(log.last.term, index, EntryKind.NOOP, b"") for index in range(log.first, log.last.index + 1)]
    archive.write_log(history.generation, empty, log.last)
    (backed.bucket / log.name).unlink(missing_ok=True)
    wait_until(lambda: "backup_verified" in backed.node.log.partition("unlike in")[2], 60, lambda: backed.node.log)
    assert read_range(backed.bucket.as_uri(), [], history.generation.cluster, revision, b"key", None)[0] == revision


@pytest.mark.long
def test_a_node_without_a_lasting_disk_restores_its_backup_at_each_start(backed: Backed) -> None:
    backed.bucket.mkdir()
    backed.start("--backup-restore-at-start")
    backed.put_and_await()
    for value in ("first", "second"):
        backed.client.put("precious", value)
        backed.put_and_await()
        assert backed.node.stop() == 0
        (backed.node.directory / "s1").rename(backed.node.directory / value)
        if value == "second":  # as a killed restore leaves it
            (backed.node.directory / "s1" / RESTORING_DIR).mkdir(parents=True)
        backed.start()
        assert "restored_from_backup" in backed.node.log
        assert backed.client.get("precious").text == value
    backed.put_and_await()
    assert backed.node.stop() == 0
    shutil.rmtree(backed.node.directory / "s1")
    (backed.node.directory / "first").rename(backed.node.directory / "s1")
    backed.node.start()
    assert backed.node.await_end() != 0
    assert "this data may be outdated" in backed.node.log


@pytest.mark.long
@pytest.mark.parametrize("first", [(), ("n1", "n2")], ids=["at once", "one after the other"])
def test_three_members_without_lasting_disks_restore_once(tmp_path: Path, first: tuple[str, ...]) -> None:
    (tmp_path / "bucket").mkdir()
    settings = {"url": (tmp_path / "bucket").as_uri(), "restore_at_start": True}
    with running(Cluster(tmp_path / "run", backup=settings)) as cluster, cluster.client(timeout_s=120) as client:
        cluster.start_separately()
        revision, archive = put_until_acknowledged(client, "precious", "v"), Archive(open_bucket(settings["url"]))

        def is_saved() -> bool:
            histories = [each for each in archive.catalog().with_data() if each.copies]
            seen = {note.number for each in histories if each.end.revision == revision for note in each.notes("seen")}
            return seen >= {member.id for member in client.members()}

        wait_until(is_saved, 60, "all members have seen the backup")
        for names in (first, [name for name in cluster.names if name not in first]):
            for name in names:
                cluster.kill_node(name)
                shutil.rmtree(cluster.data / name)
            for name in names:
                cluster.launch(name)
            wait_until(lambda: cluster.log.count("repair_needed") >= len(first), 60, lambda: cluster.log[-3000:])
        wait_until(lambda: cluster.log.count("repair_finished") == 2, 180, lambda: cluster.log[-3000:])
        assert cluster.log.count("restored_from_backup") == 1
        assert client.get("precious").text == "v"


def test_a_node_that_restores_at_its_start_founds_only_at_an_empty_backup(backed: Backed) -> None:
    backed.node.arguments.append("--backup-restore-at-start")
    backed.node.start()
    wait_until(lambda: backed.node.log.count("backup_not_checked") > 1, 60, lambda: backed.node.log)
    assert "starting_without_data" not in backed.node.log
    backed.bucket.mkdir()
    backed.node.await_ready()
    backed.put_and_await()
    assert backed.node.stop() == 0
    shutil.rmtree(backed.node.directory / "s1")
    backed.node.arguments.append("--initial-cluster-token=as with another address")
    backed.node.start()
    assert backed.node.await_end() != 0
    assert "its backup has only cluster" in backed.node.log


def test_a_directory_that_has_never_had_an_election_founds_nothing_beside_the_backup(backed: Backed) -> None:
    data = backed.node.directory / "s1"
    backed.start()
    backed.put_and_await()
    assert backed.node.stop() == 0
    identity = json.loads((data / IDENTITY_FILE).read_text())
    shutil.rmtree(data)
    data.mkdir()
    (data / IDENTITY_FILE).write_text(json.dumps(identity | {"incarnation": 0, "member_path": "nothing"}))
    backed.node.start()
    assert backed.node.await_end() != 0
    assert "the backup has a history of cluster" in backed.node.log


def test_a_node_that_waits_ends_when_its_volume_comes(backed: Backed) -> None:
    """It would go on saying that it has no data."""
    data = backed.node.directory / "s1"
    backed.node.arguments.append("--backup-restore-at-start")
    backed.node.start()
    wait_until(lambda: "backup_not_checked" in backed.node.log, 60, lambda: backed.node.log)
    data.rename(data.with_name("below"))
    data.mkdir()
    assert backed.node.await_end() != 0
    assert "was mounted or replaced" in backed.node.log
    assert not list(data.iterdir())


@pytest.mark.long
@pytest.mark.parametrize("flags", [(), pytest.param(("--force-new-cluster",), marks=pytest.mark.long)])
def test_a_disk_that_was_given_up_for_an_image_stops_although_it_is_longer(backed: Backed, flags: tuple[str]) -> None:
    """Its generation was moved away, and the image has written one of the same name."""
    data = backed.node.directory / "s1"
    backed.bucket.mkdir()
    backed.start("--backup-restore-at-start")
    backed.put_and_await()
    assert backed.node.stop() == 0
    shutil.copytree(data, data.with_name("image"))
    backed.start()
    for _ in range(50):
        backed.client.put("given up", "")
    assert backed.node.stop() == 0
    data.rename(data.with_name("longer"))
    data.with_name("image").rename(data)
    shutil.rmtree(backed.bucket / "v1")
    backed.start()
    backed.await_metric("actd_backup_vanished_timestamp_seconds")
    backed.put_and_await()
    assert backed.node.stop() == 0
    shutil.rmtree(data)
    data.with_name("longer").rename(data)
    backed.node.arguments += flags
    backed.node.start()
    assert backed.node.await_end() != 0
    assert "may be outdated" in backed.node.log.splitlines()[-1]


@pytest.mark.long
def test_a_restore_to_a_moment_before_a_move_needs_a_choice_and_then_stops_the_moved_disk(backed: Backed) -> None:
    data = backed.node.directory / "s1"

    def move(away: str) -> None:
        backed.put_and_await()
        assert backed.node.stop() == 0
        data.rename(data.with_name(away))

    def is_refused() -> bool:
        backed.node.start()
        return backed.node.await_end() != 0 and "may be outdated" in backed.node.log.splitlines()[-1]

    backed.bucket.mkdir()
    backed.start("--backup-restore-at-start")
    good = backed.put_and_await()
    move("first")
    backed.start()
    move("moved")
    flags = [each for each in backed.node.arguments if each.startswith(("--name", "--data-dir", "--initial"))]
    subprocess.run([ACTD, "restore", backed.bucket.as_uri(), f"--to={good}", *flags], check=True, cwd=data.parent)
    assert is_refused()
    shutil.move(backed.bucket / "v1", backed.bucket.with_name("given up"))
    backed.start()
    move("chosen")
    data.with_name("moved").rename(data)
    assert is_refused()


def test_helpers_still_start_after_the_sockets_were_deleted(backed: Backed) -> None:
    backed.start()
    backed.put_and_await()
    shutil.rmtree(sockets_directory(backed.node.directory / "s1"))
    with contextlib.suppress(ActdError):
        backed.client.snapshot(backed.node.directory / "first.db")
    wait_until(lambda: "sockets_deleted" in backed.node.log, 60, lambda: backed.node.log)
    backed.put_and_await()
    backed.client.snapshot(backed.node.directory / "second.db")


def test_a_killed_restore_is_not_repeated_at_the_start_if_other_members_can_have_data(tmp_path: Path) -> None:
    with contextlib.closing(FlagCluster(tmp_path).nodes[0]) as node:
        (tmp_path / "s1" / RESTORING_DIR).mkdir(parents=True)
        node.arguments += [f"--backup-url={(tmp_path / 'bucket').as_uri()}", "--backup-restore-at-start"]
        node.start()
        assert node.await_end() != 0
        assert "its restore has not finished" in node.log


@pytest.mark.long
def test_the_interval_holds_writes_back_until_a_copy_is_made_on_command(backed: Backed) -> None:
    backed.start("--backup-interval=1h")
    first = backed.put_and_await()
    last = backed.client.put("key", "held back").revision
    wait_until(lambda: (backed.client.metrics().value("actd_backup_lag_seconds") or 0) >= 3, 60)
    assert backed.last_revisions() == [first]
    assert ctl("backup", "copy", "--endpoints", backed.url).lines[0].startswith(f"copied: revision {last} of")


@pytest.mark.slow
def test_actdctl_finds_the_backup_and_its_damage(backed: Backed) -> None:
    backed.start()
    revision, at = backed.put_and_await(), ("--endpoints", backed.url)
    (status,) = ctl("backup", "status", "--json", *at).json
    assert (status["url"], status["to_revision"]) == (backed.bucket.as_uri(), revision)
    assert f"to revision {revision} " in ctl("backup", "list", *at).out.decode()
    assert ctl("backup", "verify", *at).out.startswith(b"verified")
    backed.damage()
    ctl("backup", "verify", *at, code=Exit.REFUSED)
    backed.node.stop()
    assert "`actd backup`" in ctl("backup", "list", *at, "--command-timeout=200ms", code=Exit.UNAVAILABLE).err


def test_a_stop_right_after_the_first_start_waits_for_the_first_copy(backed: Backed) -> None:
    backed.bucket.mkdir()
    backed.start("--backup-restore-at-start")
    revision = backed.client.put("key", "value").revision
    assert backed.node.stop() == 0
    (history,) = Archive(open_bucket(backed.bucket.as_uri())).catalog().with_data()
    assert ([span.last.revision for span in history.spans], "left_behind" in backed.node.log) == ([revision], False)


def test_backup_process_has_no_lock_that_a_hanging_mount_could_make_it_keep(backed: Backed) -> None:
    backed.start()
    backed.put_and_await()
    holders = {
        child.cmdline()[0].rpartition(" ")[2]: any(file.path.endswith("/lock") for file in child.open_files())
        for child in psutil.Process(backed.node.pid).children(recursive=True)
    }
    assert (holders["raft"], holders["backup"]) == (True, False)


@pytest.mark.long
def test_a_restored_member_serves_neither_beside_its_old_cluster_nor_beside_another_restore(tmp_path: Path) -> None:
    (tmp_path / "bucket").mkdir()
    url, cluster = (tmp_path / "bucket").as_uri(), FlagCluster(tmp_path)
    archive, initial = (
        open_archive(url, ()),
        (f"--initial-cluster={cluster.initial}", f"--initial-cluster-token={cluster.token}"),
    )

    def restore_and_await_refusal(*nodes: FlagNode) -> None:
        for node in nodes:
            node.stop()
            shutil.rmtree(tmp_path / node.name)
            own = (f"--name={node.name}", f"--data-dir={tmp_path / node.name}")
            subprocess.run([ACTD, "restore", url, "--to=1", *own, *initial], check=True)
        for node in nodes:
            node.start()
        wait_until(lambda: any("serving_stopped" in node.log for node in nodes), 60, lambda: nodes[0].log)

    for node in cluster.nodes:
        node.arguments.append(f"--backup-url={url}")
    with cluster.running():
        wait_until(lambda: any(each.spans for each in archive.catalog().with_data()), 60)
        restore_and_await_refusal(cluster.nodes[0])
        assert len(archive.catalog().histories) == 1, "it has never led"
        cluster.nodes[0].stop()
        restore_and_await_refusal(*cluster.nodes[1:])

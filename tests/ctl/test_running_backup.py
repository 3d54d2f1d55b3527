"""The backup of a real node outlasts crashes, outages and damage, says so, and never continues a forked history."""

import contextlib
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import psutil
import pyrage
import pytest
from clusters import wait_until
from command_line import ctl
from flag_nodes import ACTD, FlagCluster, FlagNode, single_node

from actd import ActdError, Client
from actors.supervisor.data_dir import RESTORING_DIR
from backup.archive import Archive
from backup.bucket import open_bucket
from backup.reading import read_range
from protocol.entries import Entry, EntryKind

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
        return {path for path in self.bucket.rglob("*") if path.is_file()}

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
    files, applied = backed.files(), backed.client.status().raft_index
    backed.await_metric("etcd_server_proposals_applied_total", applied + 40)
    assert backed.files() == files
    (line,) = [each for each in ctl("status", "--endpoints", backed.url).lines if each.startswith("Backup")]
    assert "restorable from" in line
    assert f"UTC (revision {revision})." in line

    children = psutil.Process(backed.node.pid).children(recursive=True)
    next(child for child in children if child.cmdline()[0].endswith(" backup")).kill()
    backed.put_and_await()

    shutil.move(backed.bucket, backed.bucket.with_name("lost"))
    backed.bucket.touch()
    backed.client.put("key", "while the bucket is absent")
    backed.await_metric("actd_backup_failing", task="log")
    backed.await_metric("actd_backup_lag_seconds")
    backed.bucket.unlink()  # it returns empty
    wait_until(lambda: any("copies" in path.parts for path in backed.files()), 60, "a new copy is made")
    backed.await_metric("actd_backup_vanished_timestamp_seconds")
    backed.put_and_await()

    piece = max((path for path in backed.files() if "pieces" in path.parts), key=lambda path: path.stat().st_size)
    piece.write_bytes(bytes(piece.stat().st_size))
    wait_until(lambda: f"{piece.name}: does not match" in backed.node.log, 60, "the verification names the file")
    wait_until(lambda: "backup_verified" in backed.node.log.rpartition(piece.name)[2], 60, "a new copy is verified")
    assert backed.node.log.count("raft_started") == 1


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

    forced = write_and_stop("--force-new-cluster")
    assert backed.last_revisions() == [first, rolled_back, forced]


def test_a_cluster_leaves_a_generation_into_which_its_clone_has_written(backed: Backed) -> None:
    backed.start("--backup-verify-every=1s")  # which also lists the files
    backed.put_and_await()
    archive = Archive(open_bucket(backed.bucket.as_uri()))
    (history,) = archive.catalog().histories.values()
    other = history.end._replace(term=history.end.term + 1)
    archive.write_log(history.generation, [Entry(other.term, other.index, EntryKind.NOOP, b"")], other)
    wait_until(lambda: len(backed.last_revisions()) == 2, 60, lambda: f"a generation begins:\n{backed.node.log}")
    assert "a copy of this cluster writes to the same URL" in backed.node.log
    assert backed.put_and_await() == backed.last_revisions()[1]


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
    backed.start("--backup-restore-at-start")
    backed.put_and_await()
    for value in ("first", "second"):
        backed.client.put("precious", value)
        backed.put_and_await()
        assert backed.node.stop() == 0
        shutil.rmtree(backed.node.directory / "s1")
        if value == "second":  # as a killed restore leaves it
            (backed.node.directory / "s1" / RESTORING_DIR).mkdir(parents=True)
        backed.start()
        assert "restored_from_backup" in backed.node.log
        assert backed.client.get("precious").text == value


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
    done = subprocess.run([ACTD, "backup", "copy", backed.bucket.as_uri()], capture_output=True, text=True, check=True)
    assert f"copied: revision {last} of" in done.stdout

"""`actd standby` with real nodes, whose only link is a directory with a backup."""

import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest
from clusters import START_S, wait_until, walk
from command_line import ctl
from flag_nodes import ACTD, http_get
from migration_site import await_output, run_actd, takes_writes

import actd
from actors.feeder.client import LocalClient
from actors.feeder.position import feed_after
from actors.feeder.settings import ENDED_SETTINGS
from protocol.commands import CommandKind
from protocol.feed import SourceEntry
from protocol.protobuf.rpc_pb2 import PutRequest
from testing.launcher.cluster import EtcdCluster

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900)]


class Sites:
    """A running source, and a standby that `follow` starts."""

    def __init__(self, stack: ExitStack, directory: Path, size: int) -> None:
        self.bucket = directory / "bucket"
        self.bucket.mkdir()
        self.first = EtcdCluster(directory / "first", [str(ACTD)], size, {"backup-url": self.bucket.as_uri()})
        self.second = EtcdCluster(directory / "second", [str(ACTD)], size, {"initial-cluster-state": "existing"})
        self.source, self.standby = (
            stack.enter_context(actd.Client([f"http://{each.client_address('n1')}"], timeout_s=START_S))
            for each in (stack.enter_context(closing(self.first)), stack.enter_context(closing(self.second)))
        )
        self.data = self.second.data / "n1"
        self.first.launch_separately()
        self.await_backup(self.source.put("first", "1").revision)

    def await_backup(self, revision: int) -> None:
        await_output(f"revision {revision} ", "backup", "list", self.bucket.as_uri())

    def follow(self, *options: str) -> None:
        flags = [f"--{name}={value}" for name, value in self.second.flags["n1"].items()]
        run_actd("standby", self.bucket.as_uri(), "--no-run", *options, "--", *flags)
        self.second.launch_separately()
        wait_until(lambda: not any(each.is_learner for each in self.standby.members()), START_S, "all have joined")

    def await_revision(self, revision: int) -> None:
        wait_until(lambda: self.standby.status().revision >= revision, START_S, f"the standby has {revision}")

    def promote(self, *options: str, status: int = 0) -> str:
        return run_actd("standby", "promote", self.data, *options, status=status)

    def files(self) -> dict[Path, int]:
        return {path: status.st_mtime_ns for path, status in walk(self.bucket).items()}


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.mark.long
@pytest.mark.parametrize("size", [1, pytest.param(3, marks=pytest.mark.long)])
def test_standby_takes_over_from_a_site_that_is_lost_under_load(stack: ExitStack, tmp_path: Path, size: int) -> None:
    sites = Sites(stack, tmp_path, size)
    source, standby = sites.source, sites.standby
    sites.follow()
    source.put("held", "1", lease=(lease := source.lease_grant(600)))
    sites.await_revision(source.put("brief", "1", ttl_s=2).revision + 1)
    assert standby.hash_kv().hash == source.hash_kv().hash
    assert not takes_writes(standby)
    pages = [http_get(("127.0.0.1", sites.second.ports["n1"].client), page) for page in ("/readyz", "/health")]
    assert [each.split()[1] for each in pages] == [b"200", b"503"]
    for command in ("status", "doctor"):
        assert b"The cluster is a read-only copy" in ctl(command, "--endpoints", standby.endpoints[0], code=None).out
    revisions: list[int] = []

    def write() -> None:
        with suppress(actd.ActdError):
            while True:
                revisions.append(source.put(f"n/{len(revisions):08}", "", timeout_s=5).revision)

    (writer := threading.Thread(target=write)).start()
    sites.second.kill_node("n1")
    sites.second.launch("n1")
    sites.await_revision(100)
    assert "the source still writes" in sites.promote("--yes", status=2)
    sites.first.kill_everything()
    files = sites.files()
    with standby.watch("first") as watch:
        assert "LOST" in sites.promote("--yes")
        assert standby.put("first", "2").revision > revisions[-1]
        with suppress(actd.WatchCompacted):
            assert next(watch).value == b"2"
    writer.join()
    kept = [each.mod_revision for each in standby.get_prefix("n/")]
    assert len(kept) > 90
    assert kept[: len(revisions)] == revisions[: len(kept)]
    assert list(standby.leases()) == [lease.lease]
    with pytest.raises(actd.WatchCompacted), standby.watch("first", start_revision=revisions[-1] + 1) as resumed:
        next(resumed)
    assert sites.files() == files
    sites.first.launch_separately()
    await_output("clients can see two stores", "standby", "status", sites.data)


@pytest.mark.long
def test_delayed_standby_escapes_a_mistake(stack: ExitStack, tmp_path: Path) -> None:
    sites = Sites(stack, tmp_path, 1)
    sites.follow("--delay=1h")
    sites.await_backup(sites.source.put("wanted", "1").revision)
    moment = sites.source.changes("wanted").changes[0].time
    sites.await_backup(sites.source.delete_prefix("").revision)
    assert not sites.standby.get("wanted", serializable=True)
    sites.first.kill_everything()
    assert "behind on purpose" in sites.promote("--yes", status=2)
    assert moment is not None
    sites.promote("--to", moment.isoformat(), "--yes")
    assert [each.key for each in sites.standby.get_prefix("")] == [b"first", b"wanted"]


@pytest.mark.long
def test_gap_in_the_backup_stops_the_standby_and_its_promotion(stack: ExitStack, tmp_path: Path) -> None:
    sites = Sites(stack, tmp_path, 1)
    sites.follow()
    sites.second.kill_everything()
    before = sites.files()
    sites.await_backup(sites.source.put("lost", "1").revision)
    lost = [each for each in sites.files().keys() - before if each.is_file()]
    sites.await_backup(sites.source.put("later", "1").revision)
    sites.first.kill_everything()
    for file in lost:
        file.unlink(missing_ok=True)
    sites.second.launch("n1")
    await_output("has a gap", "standby", "status", sites.data)
    assert "--to readable" in sites.promote("--yes", status=2)
    sites.promote("--to=readable", "--yes")
    assert [each.key for each in sites.standby.get_prefix("")] == [b"first"]


@pytest.mark.long
def test_standby_that_differs_is_promoted_only_by_force_and_is_then_no_standby(
    stack: ExitStack, tmp_path: Path
) -> None:
    sites = Sites(stack, tmp_path, 1)
    sites.follow()
    await_output("Last equal hash: revision", "standby", "status", sites.data)
    node = LocalClient(sites.data)
    node.note(is_paused=True)
    wrong = SourceEntry(index=1, commands=[(CommandKind.PUT, PutRequest(key=b"z").SerializeToString())])
    assert node.feed(feed_after(node.state(), {"revision": None}, entries=[wrong]))
    sites.await_backup(sites.source.txn().if_(actd.version("z") == 0).then(actd.Put("z", "right")).commit().revision)
    node.note(is_paused=False)
    ctl("backup", "copy", "--endpoints", sites.source.endpoints[0])
    await_output("the source has the hash", "standby", "status", sites.data)
    assert sites.standby.get("z", serializable=True), "an only member of the source can be the wrong one"
    node.note(is_undecided=False)
    with pytest.raises(actd.ActdError, match="corrupt"):
        sites.standby.get("z", serializable=True)
    with pytest.raises(actd.ActdError, match="corrupt"), sites.standby.watch("z") as watch:
        watch.next(START_S)
    with pytest.raises(actd.ActdError, match="corrupt"):
        sites.standby.snapshot(tmp_path / "wrong.db", serializable=True)
    assert "--force" in sites.promote("--yes", "--to=here", status=2)
    assert "either can be wrong" in sites.promote("--yes", "--force")
    wait_until((sites.data / ENDED_SETTINGS).exists, START_S)
    sites.second.kill_everything()
    for url, refusal in ((sites.bucket.as_uri(), "FOLLOWS NOTHING"), (tmp_path.as_uri(), "is a copy of")):
        assert refusal in run_actd("standby", url, "--no-run", "--", f"--data-dir={sites.data}", status=None)

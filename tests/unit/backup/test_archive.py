"""The archive restores the moment that is asked for, or names what is wrong; merging and thinning lose no moment."""

import itertools
import json
import os
import random
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, nullcontext, suppress
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pyrage
import pytest

from backup import plans
from backup.archive import Archive, FileDamaged
from backup.bucket import BucketFailed, BucketFull, check_url, open_bucket
from backup.catalog import About, ArchiveError, History, Target
from backup.names import Generation, Point, sealed
from backup.reading import check_clock
from backup.replay import Replay, begin_new_cluster, finish, store_hash_slices
from config.cluster import StorageConfig
from protocol import commands
from protocol.commands import CommandKind, encode_batch
from protocol.entries import EntryKind, GrantedLease, MemberHash, encode_member_hash, with_time, without_time
from protocol.errors import ConfigError, NodeError
from protocol.protobuf.rpc_pb2 import AuthUserAddRequest, PutRequest
from protocol.timeline import Origin
from protocol.versions import NEWEST, V0_4, Version
from storage.engine.disk import PosixDisk
from storage.engine.rocksdb import RocksEngine
from storage.etcd.requests import as_node
from storage.mvcc.records import KV, KV_END
from storage.mvcc.store import MvccStore
from testing.simulator.storage.faulty_bucket import MemoryBucket
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.recorder import GENERATION, START_MS, Recorder

KEY = pyrage.x25519.Identity.generate()
HOUR_MS = 3_600_000


class World(Recorder):
    """An archive in memory, which begins with a copy of a store with one key."""

    def __init__(self, *recipients: str, version: Version = NEWEST) -> None:
        self.bucket, disk = MemoryBucket(lambda: self.unix_ms or 0), SimDisk(random.Random(1))
        super().__init__(Archive(self.bucket, recipients), disk, partial(SimEngine, disk), version)
        if version >= V0_4:  # without it, the end is refused
            self.archive.write_about(History(self.generation, []), About(keep_ms=0, is_encrypted=any(recipients)))
        self.seconds(1)
        self.copy()

    def replay(self, *identities: object) -> Replay:
        disk = SimDisk(random.Random(1))
        return Replay(Archive(self.bucket, identities=identities), disk, partial(SimEngine, disk))

    def restore(self, **target: int) -> MvccStore:
        return self.replay(KEY).restore("restored", self.generation, Target(**target))

    def history(self) -> History:
        return self.archive.catalog().histories[self.generation]

    def tidy(self, keep_ms: int = 1 << 40) -> None:
        for _ in range(3):
            list(self.archive.tidy(self.archive.catalog(), self.generation, self.unix_ms, keep_ms, 3))


def hash_of(store: MvccStore) -> int:
    return finish(store_hash_slices(store.engine))


def test_a_new_cluster_counts_no_freed_space_for_its_quota() -> None:
    world = World()
    for _ in range(3):
        world.put(b"large", bytes(100_000))
    world.compact(world.store.revision)
    world.seconds(1)
    restored = world.restore()
    assert restored.size > 300_000
    assert begin_new_cluster(restored, restored.term + 1, None, 0).size < 110_000


def test_one_damaged_file_has_the_others_read_again_and_ends_the_sharing_of_pieces() -> None:
    world = World()
    (log,) = world.seconds(1)
    (copy,) = world.history().copies
    assert [world.history().may_share(each) for each in (0, copy.taken_ms, copy.taken_ms + 1)] == [True, True, False]
    for name, data in world.bucket.items():
        world.bucket[name] = bytes(len(data))
    with pytest.raises(FileDamaged):
        world.archive.get(log.name)
    assert (world.history().copies, world.history().may_share(0)) == ([], False)


def test_spoilt_last_manifest_asks_for_one_copy_that_shares_nothing() -> None:
    world = World()
    world.seconds(1)
    world.copy()
    name = world.history().copies[-1].name
    world.bucket[name] = bytes(len(world.bucket[name]))
    world.archive.forget()
    assert (world.history().has_spoilt_copy, world.history().may_share(0)) == (True, False)
    world.seconds(1)
    world.copy()
    assert (world.history().has_spoilt_copy, world.history().may_share(0)) == (False, True)


def test_each_index_and_time_restores_keys_leases_and_users() -> None:
    world, moments = World(), []
    steps = [
        lambda: world.grant(7),
        lambda: world.put(b"leased", lease=7),
        lambda: world.one(AuthUserAddRequest(name="ann", hashedPassword="eA==")),
        lambda: world.compact(world.put(b"/k/1").response.header.revision),
        lambda: world.revoke(7),
    ]
    for number, step in enumerate(steps):
        world.unix_ms += 10
        step()
        moments.append((world.point, world.hash))
        if number % 2 == 0:
            world.log()
        if number == 1:
            world.copy()
    assert len({hashed for _, hashed in moments}) == len(steps)
    with pytest.raises(ArchiveError, match="writes may be missing"):
        world.restore(unix_ms=world.unix_ms)
    world.seconds(1)
    for point, hashed in moments:
        for target in ({"index": point.index}, {"unix_ms": point.unix_ms}, {"unix_ms": point.unix_ms + 9}):
            store = world.restore(**target)
            assert (Point.of(store.state()), hash_of(store)) == (point, hashed)
    assert world.replay().verify(GENERATION, every_copy=True) == world.point


def test_copy_that_a_verification_has_refuted_is_neither_used_nor_passed_over() -> None:
    world = World()
    world.put(b"account", b"balance=100")
    world.log()
    right, before, engine = world.hash, Target(index=world.store.applied), world.store.engine
    engine.write([(key, row.replace(b"=100", b"=900")) for key, row in engine.scan(KV, b"s")])
    world.store.is_checksum_whole = False  # or that would show it
    for number in range(3):
        world.apply(EntryKind.NOOP, b"")
        world.log()
        world.copy()
        if number < 2:  # nobody verifies the last one
            with pytest.raises(ArchiveError, match="the copy before it and the log"):
                world.replay().verify(GENERATION)
    world.seconds(5)
    world.tidy(keep_ms=1000)
    with pytest.raises(ArchiveError, match="--skip-hash-check"):
        world.restore()
    replay = world.replay()
    assert hash_of(replay.restore("before", GENERATION, before)) == right, "also when it is older than `keep`"
    replay.checks_revisions = False
    assert hash_of(replay.restore("served", GENERATION, Target())) == world.hash
    for copy in world.history().copies[1:]:
        world.bucket.delete(copy.name)
    with pytest.raises(ArchiveError, match="--skip-hash-check"):
        world.restore()


def test_wrong_clock_is_refused_for_a_restore_also_if_the_keys_are_the_same() -> None:
    world = World()
    for lease in range(1, 31):
        world.unix_ms += 1000
        world.grant(lease)
        world.log()
    world.measure(-20_000)
    history, replay, target = world.history(), world.replay(), Target(unix_ms=world.unix_ms - 5500)
    found = replay.point_at(GENERATION, target)
    check_clock(replay, history, target, found, is_for_keys=True)
    with pytest.raises(ArchiveError, match=rf"20 s behind.*entry:{found.index - 20}\) if .*entry:{found.index}\) if"):
        check_clock(replay, history, target, found, is_for_keys=False)
    with pytest.raises(ArchiveError, match=f"give revision {found.revision} if the time is by the bucket's"):
        check_clock(replay, history, target, found._replace(revision=99), is_for_keys=True)


@pytest.mark.parametrize("other", ["none", "before", "first", "restart", "last", "after"])
def test_hash_checks_that_were_held_back_refuse_no_time(other: str) -> None:
    """The bucket's clock gives the time the entry before `first`, and the cluster's the entry `last`."""
    world, check = World(), as_node(CommandKind.MEMBER_HASH, encode_member_hash(MemberHash(1, 7, 0)))
    for number, place in enumerate(["before", "first", "middle", "last", "after", "end"]):
        world.unix_ms += 10_000
        if place == other:
            world.grant(1)
        elif (place, other) == ("middle", "restart"):
            world.apply(EntryKind.NOOP, b"")
        else:
            world.apply(EntryKind.COMMANDS, encode_batch(commands.Origin(7, 1, number), check))
        world.log()
    world.measure(-30_000)
    history, replay, target = world.history(), world.replay(), Target(unix_ms=world.unix_ms - 15_000)
    with pytest.raises(ArchiveError, match="30 s behind") if other in ("first", "restart", "last") else nullcontext():
        check_clock(replay, history, target, replay.point_at(GENERATION, target), is_for_keys=False)


def test_wrong_revision_of_one_leader_spoils_only_the_moments_until_its_repair() -> None:
    world = World()
    world.put(b"swapped")
    world.archive.write_log(world.generation, world.entries[-1:], world.point._replace(revision=2))
    world.archived += 1
    world.term += 1
    world.seconds(1)
    with pytest.raises(ArchiveError, match=r"unlike in the cluster.*--to entry:"):
        world.restore()
    trusting = world.replay()
    trusting.checks_revisions = False
    assert hash_of(trusting.restore("trusted", GENERATION, Target())) == world.hash
    of_copy = as_node(CommandKind.MEMBER_HASH, encode_member_hash(MemberHash(1, 7, 0, origin=8, is_complete=True)))
    world.apply(EntryKind.COMMANDS, encode_batch(commands.Origin(7, 1, 1), of_copy))
    world.seconds(1)
    assert hash_of(world.restore()) == world.hash


def test_a_restore_ends_between_the_revisions_of_one_entry_and_skips_duplicates() -> None:
    world = World()
    for lease in (1, 2):
        world.grant(lease)
    world.do(*(PutRequest(key=b"/k/1", value=b"%d" % number) for number in range(3)))
    world.do(PutRequest(key=b"a", lease=1), PutRequest(key=b"b", lease=2))
    world.apply(EntryKind.COMMANDS, without_time(world.entries[-2].data))
    world.upkeep([GrantedLease(1, 2), GrantedLease(2, 3)])
    world.log()
    for revision in range(2, world.store.revision + 1):
        store = world.restore(revision=revision)
        expected = world.range(b"\0", b"\0", revision=revision).response.kvs
        rows = [record for _, record in store.engine.scan(KV, KV_END)]
        assert store.revision == revision
        assert all(pair.SerializeToString() in row for pair, row in zip(expected, rows, strict=True))
    assert hash_of(store) == world.hash


@pytest.mark.parametrize("fault", ["missing", "cut", "altered", "swapped"])
@pytest.mark.parametrize("position", [1, 3])
def test_a_damaged_log_file_is_named_with_the_latest_moment_before_it(fault: str, position: int) -> None:
    world = World()
    logs = world.seconds(5 if fault == "missing" else 4)
    name, bucket, good = logs[position].name, world.bucket, logs[position - 1].last.revision
    data = bucket.pop(name)
    if fault != "missing":
        bucket[name] = {"cut": data[:-1], "altered": data[:-1] + b"?", "swapped": bucket[logs[2].name]}[fault]
    for target in ({}, {"unix_ms": world.unix_ms - 1}, {"revision": world.store.revision}):
        with pytest.raises(
            ArchiveError, match=rf"{name.partition('-')[0]}-.* revision {good} of .* --to entry:{good - 1}$"
        ):
            world.restore(**target)
    with pytest.raises(ArchiveError, match=name.partition("-")[0]):
        world.replay().verify(GENERATION)
    assert world.restore(revision=good).revision == good


def test_a_file_of_another_generation_is_refused() -> None:
    world = World()
    world.generation = Generation(GENERATION.cluster, START_MS + 1)
    (log,) = world.seconds(1)
    world.bucket[log.name.replace(world.generation.folder, GENERATION.folder)] = world.bucket.pop(log.name)
    world.generation = GENERATION
    with pytest.raises(ArchiveError, match="renamed"):
        world.restore()


@pytest.mark.parametrize("folder", ["pieces", "copies"])
def test_an_older_copy_replaces_a_damaged_one_and_verify_reports_it(folder: str) -> None:
    world = World()
    world.seconds(2)
    world.copy()
    first, second = sorted(name for name in world.bucket if folder in name)
    world.bucket[second] = world.bucket[second][::-1]
    assert hash_of(world.restore()) == world.hash
    replay = world.replay()
    with pytest.raises(ArchiveError, match=second) if folder == "pieces" else nullcontext():
        replay.verify(GENERATION)
    assert second in replay._archive.damaged
    world.bucket[first] = b""
    with pytest.raises(ArchiveError, match=f"{first}: has 0 bytes.*Nothing"):
        world.restore()


def test_a_copy_closes_a_gap_and_moments_in_the_gap_are_refused() -> None:
    world = World()
    before, lost, _ = world.seconds(3)
    del world.bucket[lost.name]
    world.copy()
    start = world.point
    world.seconds(1)
    assert [(span.first.revision, span.last) for span in world.history().spans] == [
        (2, before.last),
        (start.revision, world.point),
    ]
    assert hash_of(world.restore()) == world.hash
    with pytest.raises(ArchiveError, match=f"--to entry:{before.last.index}"):
        world.restore(unix_ms=lost.last.unix_ms)
    with pytest.raises(ArchiveError, match="earliest moment that can be restored is revision 2"):
        world.restore(unix_ms=START_MS)
    with pytest.raises(ArchiveError, match="ends before that"):
        world.restore(revision=99)


def test_verify_goes_on_if_the_earlier_copy_is_deleted_meanwhile() -> None:
    world = World()
    world.seconds(2)
    world.copy()
    replay, history = world.replay(), world.history()
    old = [history.copies[0].name, *(log.name for log in history.logs)]
    replay.on_progress = lambda _size: [world.bucket.pop(name, None) for name in old]
    assert replay.verify(GENERATION) == history.end


def test_verify_still_reads_the_log_after_a_copy_that_is_thinned_out_meanwhile() -> None:
    world = World()
    for _ in range(2):
        world.seconds(2)
        world.copy()
    replay, history = world.replay(), world.history()
    world.bucket[history.logs[-2].name] = world.bucket[history.logs[-2].name][::-1]
    thinned = [history.copies[1].name, *history.pieces_of(history.copies[1])]
    replay.on_progress = lambda _size: [world.bucket.pop(name, None) for name in thinned]
    with pytest.raises(ArchiveError, match=history.logs[-2].name):
        replay.verify(GENERATION, every_copy=True)


def test_verify_finds_a_log_that_does_not_lead_to_the_recorded_hash() -> None:
    world = World()
    world.seconds(1)
    world.copy(hashed=world.hash ^ 1)
    with pytest.raises(ArchiveError, match="but the copy before it and the log give"):
        world.replay().verify(GENERATION)


def test_encrypted_files_are_merged_without_the_private_key_and_need_it_to_be_read() -> None:
    world = World(str(KEY.to_public()))
    world.seconds(8)
    world.tidy()
    assert [name[-6:] for name in world.bucket if "/log/" in name] == [".2.zip"]
    assert [world.restore(revision=revision).revision for revision in range(2, 11)] == list(range(2, 11))
    for identities, text in (((), "encrypted with age"), ((pyrage.x25519.Identity.generate(),), "for another key")):
        with pytest.raises(ArchiveError, match=text):
            world.replay(*identities).restore("restored", GENERATION, Target())


def test_a_restore_continues_when_its_files_are_merged_under_it() -> None:
    world = World()
    world.seconds(8)
    replay = world.replay()
    replay.on_progress = lambda _size: world.tidy()
    assert hash_of(replay.restore("restored", GENERATION, Target())) == world.hash


@pytest.mark.parametrize("files_read", range(5))
def test_a_restore_is_exact_or_refused_while_old_files_are_deleted_under_it(files_read: int) -> None:
    """The end is still there, from a later copy. A moment that has become older than `keep` is not."""
    for is_end in (True, False):
        world, read = World(), itertools.count()
        world.seconds(5, HOUR_MS)
        revision = world.store.revision
        world.seconds(1, HOUR_MS)

        def go_on(_size: int, world: World = world, read: Iterator[int] = read) -> None:
            if next(read) == files_read:
                world.copy()
                world.seconds(3, HOUR_MS)
                world.tidy(HOUR_MS)

        replay, hashes = world.replay(), {world.hash}
        replay.on_progress = go_on
        if is_end:
            assert hash_of(replay.restore("restored", GENERATION, Target())) in {*hashes, world.hash}
        else:
            with pytest.raises(ArchiveError, match="can be restored is"):
                replay.restore("restored", GENERATION, Target(revision=revision))
        assert world.history().spans[0].first.revision > revision


@pytest.mark.slow
@pytest.mark.parametrize("keep_ms", [5 * HOUR_MS, 60 * HOUR_MS])
@pytest.mark.parametrize("seed", range(4))
def test_two_members_that_tidy_from_old_and_incomplete_listings_lose_no_kept_moment(seed: int, keep_ms: int) -> None:
    rng, world, moments, running = random.Random(seed), World(), [], [iter(()), iter(())]
    for hour in range(120):
        world.archived -= rng.choice((0, 0, 1, 2)) if hour > 1 else 0  # files overlap
        world.seconds(1, HOUR_MS)
        moments.append((world.point, world.hash))
        if hour % 4 == 0:
            world.copy()
        member = rng.randrange(2)
        if not [step for _, step in zip(range(rng.randrange(1, 20)), running[member], strict=False)]:
            listed = MemoryBucket()
            listed.stored_ms = dict(world.bucket.stored_ms)
            listed |= {name: data for name, data in world.bucket.items() if "/copies/" in name or rng.random() < 0.97}
            catalog = Archive(listed).catalog()
            running[member] = world.archive.tidy(catalog, GENERATION, world.unix_ms, keep_ms, 3)
        span = world.history().spans[-1]
        assert span.last == world.point
        assert span.first.unix_ms <= max(world.unix_ms - keep_ms, START_MS + 1000)
    world.tidy(keep_ms)
    assert len(world.bucket) < 45
    assert world.history().spans[0].first.unix_ms > world.unix_ms - keep_ms - plans.DAY_MS
    for point, hashed in moments[-keep_ms // HOUR_MS - 1 : -1 : 5]:
        assert hash_of(world.restore(unix_ms=point.unix_ms)) == hashed


def test_overlap_that_counts_as_a_duplicate_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Gardener #1043: two leaders have written overlapping files. In the simulator that takes hundreds of seeds."""
    deletions = plans.deletions

    def planted(catalog, *arguments):
        pairs = [pair for each in catalog.histories.values() for pair in zip(each.logs, each.logs[1:], strict=False)]
        return deletions(catalog, *arguments) + [later for log, later in pairs if later.first <= log.last.index]

    monkeypatch.setattr(plans, "deletions", planted)
    with pytest.raises(AssertionError):
        test_two_members_that_tidy_from_old_and_incomplete_listings_lose_no_kept_moment(0, 60 * HOUR_MS)


def twins(*recipients: str) -> tuple[World, World]:
    """Return two clusters with one id, one bucket and equal stores."""
    first, second = World(*recipients), World(*recipients)
    second.bucket, second.archive = first.bucket, first.archive
    return first, second


def test_the_files_of_a_cluster_and_of_its_clone_are_not_mixed_in_a_restore() -> None:
    original, clone = twins()
    clone.unix_ms += 500
    clone.put(b"only in the clone")
    clone.log()
    original.put(b"only in the original")
    original.put(b"and this")
    original.archived += 1  # the clone's file seems to have that entry
    original.log()
    assert original.history().is_forked
    with pytest.raises(ArchiveError, match=r"one of two clusters.* --to entry:1$"):
        original.restore()
    assert original.restore(revision=2).revision == 2


def test_overlapping_files_of_a_cluster_and_of_its_clone_are_not_woven_although_their_times_rise() -> None:
    original, clone = twins()
    for world, unix_ms in ((clone, 0), (original, 500)):
        world.unix_ms += unix_ms
        world.put(b"one")
        world.put(b"two")
    clone.log()
    original.put(b"three")
    original.archived += 1
    original.log()
    with pytest.raises(ArchiveError, match="one of two clusters"):
        original.restore()


@pytest.mark.parametrize("recipients", [(), (str(KEY.to_public()),)], ids=["in clear", "encrypted"])
@pytest.mark.parametrize("is_merged", [False, True])
def test_a_file_of_a_clone_hides_none_that_it_covers_by_name(recipients: tuple[str, ...], *, is_merged: bool) -> None:
    original, clone = twins(*recipients)
    clone.unix_ms += 500
    clone.put(b"one")
    clone.put(b"two")
    clone.log()
    clone.seconds(2)
    if is_merged:
        clone.tidy()
    original.unix_ms += 1
    original.put(b"only in the original")
    own = original.log()
    for target in ({}, {"revision": 3}):
        with pytest.raises(ArchiveError, match=r"one of two clusters.* --to entry:1$"):
            original.restore(**target)
    archive = Archive(original.bucket, identities=[KEY])
    assert archive.catalog().histories[GENERATION].is_forked
    original.bucket.delete(own.name)
    assert archive.catalog().histories[GENERATION].end == clone.point


def test_the_log_of_a_clone_is_not_applied_to_the_copy_of_the_original() -> None:
    original, clone = twins()
    original.put(b"only in the original")
    original.copy()
    clone.unix_ms += 500
    clone.put(b"one")
    clone.put(b"two")
    clone.log()
    assert not original.history().is_forked
    with pytest.raises(ArchiveError, match="two clusters have written"):
        original.restore()


def test_copies_share_the_tables_of_one_member_but_not_equal_names_of_another(tmp_path: Path) -> None:
    def open_engine(member: str, path: str) -> RocksEngine:
        return RocksEngine(tmp_path / member, path, StorageConfig())

    archive = Archive(open_bucket(f"file://{tmp_path}/bucket"))
    for member in "ab":
        (tmp_path / member).mkdir()
        recorder = Recorder(archive, PosixDisk(tmp_path / member), partial(open_engine, member))
        with closing(recorder.store.engine):
            recorder.describe(HOUR_MS)
            recorder.seconds(5 if member == "b" else 0, 0)
            recorder.put(b"first", member.encode())
            recorder.copy()
            recorder.put(b"second", member.encode())
            recorder.copy()
    history = archive.catalog().histories[GENERATION]
    tables = [
        (file.name, *file.pieces) for each in history.manifests.values() for file in each.files if ".sst" in file.name
    ]
    assert (len(tables), len(set(tables)), len({name for name, _ in tables})) == (6, 4, 2)
    store = Replay(archive, PosixDisk(tmp_path / "a"), partial(open_engine, "a")).restore("new", GENERATION, Target())
    with closing(store.engine):
        assert hash_of(store) == history.manifests[history.copies[-1]].hash
    assert not [path for path in (tmp_path / "bucket").rglob("*") if path.stat().st_mode & 0o077]


@pytest.mark.slow
@pytest.mark.parametrize("allows_http", ["true", "false"])
def test_an_error_of_an_object_store_is_one_line_without_its_signature(allows_http: str) -> None:
    """It runs in a process of its own, because obstore's threads would break later forks."""
    variables = {"AZURE_STORAGE_ACCOUNT_NAME": "a", "AZURE_STORAGE_SAS_KEY": "sv=1&sig=secret"}
    variables |= {"AZURE_STORAGE_ENDPOINT": "http://127.0.0.1:1", "AZURE_ALLOW_HTTP": allows_http}
    command = [sys.executable, "-m", "commands.backup", "list", "az://container/prefix"]
    done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True)
    (line,) = done.stderr.splitlines()
    assert line.startswith("backup: az://container/prefix: ")
    assert "secret" not in line
    assert ("ALLOW_HTTP" in line) == (allows_http == "false")


def test_a_directory_leaves_room_on_its_file_system(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    bucket, usage = open_bucket(tmp_path.as_uri()), shutil.disk_usage(tmp_path)
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: usage._replace(total=10**9, free=10**8))
    bucket.put("v1/first", b"1")
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: usage._replace(total=10**9, free=10**7))
    with pytest.raises(BucketFailed, match="nearly full"):
        bucket.put("second", b"2")
    assert list(bucket.list("")) == ["v1/first"]


def test_only_the_copy_of_a_successor_takes_the_room_of_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bucket, usage = open_bucket(tmp_path.as_uri()), shutil.disk_usage(tmp_path)
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: usage._replace(total=10**9, free=4 * 10**7))
    for folder in ("log", "about", "copies"):
        bucket.put(f"{GENERATION.folder}/{folder}/1", b"1")
    with pytest.raises(BucketFailed, match="nearly full"):
        bucket.put(f"{GENERATION.folder}/pieces/1", b"1")
    open_bucket(tmp_path.as_uri(), spares_log=False).put(f"{GENERATION.folder}/pieces/1", b"1")


@pytest.mark.parametrize(("error", "has_changed"), [(BucketFull, True), (BucketFull, False), (BucketFailed, True)])
def test_only_a_copy_without_room_deletes_pieces_and_only_those_that_it_has_added(
    monkeypatch: pytest.MonkeyPatch, error: type[BucketFailed], *, has_changed: bool
) -> None:
    """A fresh copy of an unchanged store writes the names of the last one."""
    monkeypatch.setattr("backup.archive.PIECE_BYTES", 16)
    world, sent = World(), itertools.count()
    world.seconds(int(has_changed))
    before, put = set(world.bucket), world.bucket.put

    def put_two(name: str, data: bytes) -> None:
        if next(sent) >= 2:
            world.bucket.get = Mock(side_effect=FileNotFoundError)  # type: ignore[method-assign]
            raise error("no")
        put(name, data)

    monkeypatch.setattr(world.bucket, "put", put_two)
    with pytest.raises(error):
        world.copy(is_fresh=True)
    assert before <= set(world.bucket)
    assert len(world.bucket) - len(before) == (0 if error is BucketFull else 2)


def test_a_directory_follows_a_link_for_its_format_and_ignores_what_is_beside_it(tmp_path: Path) -> None:
    bucket = open_bucket((tmp_path / "bucket").as_uri())
    for name in ("v1/file", "#recycle/file", "v2"):
        bucket.put(name, b"1")
    (tmp_path / "bucket/v1").symlink_to((tmp_path / "bucket/v1").rename(tmp_path / "larger disk"))
    assert list(bucket.list("")) == list(bucket.list("v1")) == ["v1/file"]
    shutil.rmtree(tmp_path / "larger disk")
    with pytest.raises(BucketFailed, match="No such file"):
        bucket.list("")


@pytest.mark.parametrize("depth", [0, 1, 2, 3])
def test_a_linked_part_of_an_archive_is_not_taken_for_absent(tmp_path: Path, depth: int) -> None:
    root, name = tmp_path / "bucket", f"{GENERATION.folder}/log/1-1-t1-r1-1-1-00000000.zst"
    bucket = open_bucket(root.as_uri())
    bucket.put(name, b"1")
    (root / GENERATION.folder / "log/circle").symlink_to(root)
    (root / "v1/loop").symlink_to(root / "v1/loop")
    linked = [root / name, *(root / name).parents][depth]
    linked.symlink_to(linked.rename(tmp_path / "larger disk"))
    assert list(bucket.list("")) == [name]
    (tmp_path / "larger disk").rename(tmp_path / "not mounted")
    if depth:
        with pytest.raises(BucketFailed, match="leads nowhere"):
            bucket.list("")
    else:
        assert list(bucket.list("")) == [name]
        with pytest.raises(FileNotFoundError):
            bucket.get(name)


def test_a_file_of_credentials_that_was_encoded_twice_is_not_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "key.json").write_text(json.dumps(json.dumps({"type": "authorized_user", "refresh_token": "hunter2"})))
    monkeypatch.setenv("GOOGLE_APPLICATION_CREDENTIALS", str(tmp_path / "key.json"))
    with pytest.raises(NodeError, match="invalid type") as failure:
        open_bucket("gs://bucket/prefix").list("")
    assert "hunter2" not in str(failure.value)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_what_root_writes_belongs_to_the_owner_of_the_directory(tmp_path: Path) -> None:
    os.chown(tmp_path, 1234, 1234)
    open_bucket(tmp_path.as_uri()).put("wanted/1", b"")
    assert [path.stat().st_uid for path in tmp_path.rglob("*")] == [1234, 1234]


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_gives_away_no_file_behind_a_link(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder, secret = tmp_path / "backup", tmp_path / "secret"
    folder.mkdir()
    secret.touch()
    os.chown(folder, 1234, 1234)

    def swap(_descriptor: int) -> None:
        for path in folder.glob("*.partial"):
            path.unlink()
            path.symlink_to(secret)

    monkeypatch.setattr(os, "fsync", swap)
    open_bucket(folder.as_uri()).put("note", b"")
    assert secret.stat().st_uid == 0


@pytest.mark.parametrize("is_lasting", [False, True])
def test_a_copy_that_replaces_another_is_not_thinned_out(is_lasting: bool) -> None:
    world = World()
    world.seconds(1)
    world.copy(is_lasting=is_lasting)
    second = world.point
    for _ in range(4):
        world.seconds(1, 20 * HOUR_MS)
        world.copy()
    world.tidy()
    assert (second in [copy.point for copy in world.history().copies]) == is_lasting


def test_mistakes_get_one_line_without_secrets(tmp_path: Path) -> None:
    for url in ("/backup", "file://backup", "s3://", "ftp://host/x", "s3://id:secret@bucket"):
        with pytest.raises(ConfigError, match="backup URL") as refused:
            check_url(url)
        assert "secret" not in str(refused.value)
    world = World()
    world.bucket[f"v2/{1:016x}/x"] = b""
    world.bucket[f"v2/{1:016x}/x-2-00000000.json"] = b"{}"
    world.archive.catalog().choose(Target())
    world.bucket[sealed(f"v2/{1:016x}/x", b"{}", ".json")] = b"{}"
    with pytest.raises(ArchiveError, match="newer release"):
        world.archive.catalog().choose(Target())
    assert world.archive.catalog().choose(Target(), START_MS).end == world.point
    (tmp_path / "file").touch()
    with pytest.raises(BucketFailed, match="Not a directory"):
        open_bucket(f"file://{tmp_path}/file").put("a/b", b"")


def test_a_log_file_that_has_arrived_is_written_although_its_repetition_is_refused() -> None:
    world = World()

    def put_and_fail(name: str, data: bytes) -> None:
        world.bucket[name] = data
        raise BucketFailed("no right to overwrite")

    world.bucket.put = put_and_fail
    world.seconds(1)
    assert world.restore().revision == world.store.revision
    with pytest.raises(BucketFailed):
        world.archive.write_note(world.generation, "seen", 1)


def test_a_fresh_copy_shares_only_the_pieces_of_its_own_failed_attempt() -> None:
    world = World()
    put, pieces = world.bucket.put, len(world.history().pieces)
    assert world.copy() < world.copy(is_fresh=True) == pieces

    def refuse_manifests(name: str, data: bytes) -> None:
        if "/copies/" in name:
            raise BucketFailed("refused")
        put(name, data)

    world.seconds(1)  # or the manifest is there already
    world.bucket.put = refuse_manifests
    with pytest.raises(BucketFailed):
        world.copy(is_fresh=True)
    world.bucket.put = put
    assert world.copy(is_fresh=True) == 0


def test_a_directory_that_must_exist_is_neither_made_nor_taken_for_empty(tmp_path: Path) -> None:
    bucket = open_bucket(f"file://{tmp_path}/volume/backup", must_exist=True)
    for request in (partial(bucket.list, ""), partial(bucket.put, "v1/file", b"")):
        with pytest.raises(BucketFailed, match="mount its volume"):
            request()
    assert not list(tmp_path.iterdir())


def test_verify_reads_the_log_before_a_gap() -> None:
    world = World()
    world.seconds(1)
    world.copy()
    (before,) = world.seconds(1)
    world.archive.delete(*world.seconds(1))
    world.copy()
    world.bucket[before.name] = bytes(before.size)
    with pytest.raises(ArchiveError, match=before.name):
        world.replay().verify(GENERATION, every_copy=True)


def test_pieces_that_are_copied_back_before_their_manifest_stay() -> None:
    world = World()
    for _ in range(4):
        world.seconds(1, plans.DAY_MS)
        world.copy()
    first = world.history().copies[0]
    manifest = world.bucket.pop(first.name)
    world.tidy(30 * plans.DAY_MS)
    world.bucket.put(first.name, manifest)
    assert world.restore(revision=first.point.revision).revision == first.point.revision


@pytest.mark.slow
@pytest.mark.parametrize("keep_days", [2, 30])
def test_no_copy_is_deleted_for_a_file_with_a_flipped_bit(keep_days: int) -> None:
    """Whichever file it is, tidying takes no moment within `keep` that was restorable in spite of it."""

    def restorable(world: World, revisions: list[int]) -> list[int]:
        found = []
        for revision in revisions:
            with suppress(ArchiveError):
                found.append(world.restore(revision=revision).revision)
        return found

    world, times, keep_ms = World(), {}, keep_days * plans.DAY_MS
    for _ in range(9):
        world.seconds(1, 9 * HOUR_MS)
        world.copy()
        times[world.store.revision] = world.now_ms
    kept, files = [each for each, at in times.items() if world.now_ms - at < keep_ms], dict(world.bucket)
    for name, data in files.items():
        world.bucket.clear()
        world.bucket.update(files | {name: bytes([data[0] ^ 1]) + data[1:]})
        before, world.archive = restorable(world, kept), Archive(world.bucket)
        world.tidy(keep_ms)
        assert restorable(world, kept) == before, name
        assert not files.keys() <= world.bucket.keys()


def test_a_piece_behind_a_dead_link_is_not_restorable_until_its_volume_is_back(tmp_path: Path) -> None:
    world, bucket = World(), open_bucket((tmp_path / "bucket").as_uri())
    for name, data in world.bucket.items():
        bucket.put(name, data)
    archive, piece = Archive(bucket), tmp_path / "bucket" / next(iter(world.history().pieces.values())).name
    piece.rename(tmp_path / "not mounted")
    piece.symlink_to(tmp_path / "tiered")
    assert not archive.catalog().histories[GENERATION].spans
    (tmp_path / "not mounted").rename(tmp_path / "tiered")
    note = tmp_path / "bucket" / archive.write_note(GENERATION, "seen", 7)
    note.unlink()
    note.symlink_to(tmp_path / "nowhere")
    history = archive.catalog().histories[GENERATION]
    assert (len(history.spans), history.unread_about) == (1, "")


def test_entry_that_was_altered_before_its_file_was_sealed_is_damage() -> None:
    world = World()
    world.put(b"account", b"balance=100")
    entry = world.entries[-1]
    world.entries[-1] = entry._replace(
        data=with_time(without_time(entry.data), world.unix_ms, has_checksum=True).replace(b"=100", b"=900")
    )
    world.log()
    with pytest.raises(ArchiveError, match="does not have the entries"):
        world.restore()


def test_restore_does_not_believe_saved_key_counts() -> None:
    world = World()
    world.seconds(3)
    world.store.keys.add(b"absent")
    world.store.save_counts()
    world.copy()
    restored = world.restore()
    assert restored.keys.total == world.store.keys.total - 1


def test_the_hash_of_an_encrypted_copy_is_compared_but_not_readable() -> None:
    world = World(str(KEY.to_public()))
    assert not any(b"%d" % world.hash in data for data in world.bucket.values())
    assert world.replay(KEY).verify(GENERATION) == world.point
    world.seconds(1)
    world.copy(hashed=7)
    with pytest.raises(ArchiveError, match="has recorded the hash 7,"):
        world.replay(KEY).verify(GENERATION)


def test_no_merged_file_keeps_unencrypted_entries_beyond_their_moments() -> None:
    world = World()
    world.archive = Archive(world.bucket, [str(KEY.to_public())])
    world.seconds(1)
    world.copy()
    world.seconds(9)
    world.tidy()
    world.tidy(keep_ms=5000)
    assert {part.name[-4:] for log in world.history().logs for part, _ in world.archive.parts(log)} == {".age"}


def test_an_encrypted_drill_does_not_end_the_backup_of_its_parent() -> None:
    world = World()
    world.describe(HOUR_MS)
    world.branch(Origin.RESTORE, HOUR_MS, is_encrypted=True)
    catalog = world.archive.catalog()
    assert [bool(world.archive.find_encrypted(catalog, own)) for own in (GENERATION, world.generation)] == [False, True]


def test_folder_below_a_mount_that_has_gone_gets_no_write(tmp_path: Path) -> None:
    (root := tmp_path / "backup").symlink_to(tmp_path)
    bucket = open_bucket(root.as_uri())
    bucket.put("v1/file", b"")
    root.unlink()
    root.symlink_to("/proc")  # another file system
    with pytest.raises(BucketFailed, match="unmounted"):
        bucket.put("v1/file", b"")


@pytest.mark.parametrize(
    "change", ["unmounted", "mounted again", "mounted again empty", "same folder without its mount", "other URL"]
)
def test_mount_that_has_gone_is_missed_after_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    root, memory, mounts = tmp_path / "backup", tmp_path / "memory", {"backup": "2"}
    monkeypatch.setattr("backup.bucket._mount_of", lambda folder: mounts.get(folder.name, "1"))
    root.mkdir()
    open_bucket(root.as_uri(), memory=memory).put("v1/file", b"")
    mounts["backup"] = "3" if "mounted again" in change else "1"
    if "same folder" not in change:
        root.rename(tmp_path / "volume")
        ((root := tmp_path / "other" if change == "other URL" else root) / ("v1" * ("empty" not in change))).mkdir(
            parents=True
        )
    is_gone = change in ("unmounted", "mounted again empty")
    with pytest.raises(BucketFailed, match="mount that again") if is_gone else nullcontext():
        open_bucket(root.as_uri(), memory=memory).put("v1/file", b"")
    memory.unlink()
    open_bucket(root.as_uri(), memory=memory).put("v1/file", b"")


def test_pinned_directory_that_is_mounted_over_gets_no_write_and_no_deletion(tmp_path: Path) -> None:
    (root := tmp_path / "backup").mkdir()
    bucket = open_bucket(root.as_uri(), is_pinned=True)
    bucket.put("file", b"of the fork")
    root.rename(tmp_path / "hidden")
    root.mkdir()
    (root / "file").write_bytes(b"of the original")
    for change in (lambda: bucket.put("file", b""), lambda: bucket.delete("file")):
        with pytest.raises(BucketFailed, match="mounted over"):
            change()
    assert (root / "file").read_bytes() == b"of the original"


@pytest.mark.parametrize("is_merged", [False, True])
@pytest.mark.parametrize("differs", ["", "index", "term", "revision", "unix_ms"])
def test_files_of_a_clone_lack_the_last_upload_also_in_the_same_term(differs: str, *, is_merged: bool) -> None:
    world = World()
    end = world.seconds(9)[3].last
    if is_merged:
        world.tidy()
    assert (end in world.history().points) != is_merged
    with pytest.raises(ArchiveError, match="a clone's") if differs else nullcontext():
        world.archive.check_written(world.history(), end._replace(**{differs: 99} if differs else {}))


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_added_file_stands_for_no_file_that_its_name_covers(*, is_encrypted: bool) -> None:
    world = World(*[str(KEY.to_public())] * is_encrypted)
    logs = world.seconds(4)
    stranger = Archive(world.bucket, [str(pyrage.x25519.Identity.generate().to_public())] * is_encrypted)
    noops = [
        each._replace(kind=EntryKind.NOOP, data=b"") for each in world.entries[logs[0].first - 1 : logs[2].last.index]
    ]
    decoy = stranger.write_log(GENERATION, noops, logs[2].last)
    world.seconds(4)
    world.tidy()
    assert all(log.name in world.bucket for log in logs[:3]), decoy
    if not is_encrypted:  # nothing is signed, so a valid one stays a forgery until somebody deletes it
        world.bucket.delete(decoy.name)
    assert hash_of(world.restore()) == world.hash
    world.seconds(2)
    world.copy()
    world.seconds(3)
    world.tidy(keep_ms=1000)
    assert not any(log.name in world.bucket for log in logs[:3]), "they age as others do"

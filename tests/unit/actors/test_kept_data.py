"""Old data with writes that the cluster lacks: its mark survives each crash, and no repair deletes it."""

import errno
import json
import os
import random
import shutil
from contextlib import closing, nullcontext, suppress
from itertools import count
from pathlib import Path
from unittest import mock

import pytest
from test_data_dir import config

from actors.applier.damage import UNDECIDED_FILE, OwnDamage
from actors.runtime.bootstrap import JoinedCluster
from actors.supervisor.data_dir import DataDirectory, check_movable, new_store_id
from actors.supervisor.repair import Repair, writers_of
from commands import unshared
from commands.snapshot import whole_log
from protocol.damage import Damage, Damaged
from protocol.entries import LOG_START, Entry, EntryKind, HardState
from protocol.errors import DiskFailed, StartRefused
from protocol.files import is_mount
from protocol.node import InitialCluster
from protocol.sightings import Run, Sighting, Sightings
from protocol.timeline import EMPTY_LINEAGE, NO_TIMELINE, Origin, TimelineId
from protocol.types import NO_MEMBER, ClusterId, Index, MemberId, StoreId, Term
from protocol.versions import V0_4
from raft.configuration import Configuration, MemberRecord
from storage.engine.disk import Disk, PosixDisk, read_file, write_file
from storage.kept_data import (
    COMPARED_FILE,
    LOGGED_FILE,
    MARK_FILE,
    SIGHTINGS_FILE,
    Unshared,
    kept_folders,
    move_aside,
    read_mark,
    read_sightings,
    read_stories,
    uncompared_folders,
    unfinished_folder,
    unshared_folders,
    write_mark,
    write_sightings,
)
from storage.snapshot_dirs import STAGE_DIR, STORE_DIR, finish_staged_install, is_installing, replace_store, stage_path
from storage.volumes import RESERVE_FILE
from storage.wal.writer import Wal, WalOwner
from testing.simulator.runs.failures import PowerCut
from testing.simulator.storage.faulty_disk import FaultyDisk
from testing.simulator.storage.power_cut_disk import SimDisk


def granted(store: int, unshared_after: int | None) -> Repair:
    damaged = Damaged(Damage.REMOVED, "why", unshared_after)
    repair = Repair(damaged, (MemberId(1), StoreId(store)), new_store_id(), (), (), (ClusterId(1), NO_TIMELINE))
    repair.joined = JoinedCluster(config().founding(), config().founding().member_id("n1"))
    return repair


def fill(disk: Disk) -> None:
    for name in ("wal", "store"):
        disk.make_dir(name)
    disk.sync_dir(".")


@pytest.mark.parametrize("seed", range(10))
def test_power_cut_at_each_step_leaves_log_and_store_in_one_marked_folder(seed: int) -> None:
    """Once something has moved, the next attempt only knows that a part is missing."""
    for operations in count():
        disk = SimDisk(random.Random(seed))
        fill(disk)
        faulty = FaultyDisk(disk, lambda: 0)
        faulty.cut_power_after(operations)
        is_finished = False
        with suppress(PowerCut):
            is_finished = granted(5, 7).set_aside(faulty, 0, supersedes=True) is not None
        disk.crash()
        is_untouched = disk.exists("wal") and disk.exists("store")
        story = granted(5, 7 if is_untouched else None).set_aside(disk, 0, supersedes=True)
        assert unshared_folders(disk) == [story.kept]
        assert {"wal", "store"} <= set(disk.list(story.kept))
        assert read_mark(disk, story.kept) == (7, 5, 0, "why")
        if is_finished:
            break


@pytest.mark.parametrize("has_log", [False, True])
@pytest.mark.parametrize("seed", range(5))
def test_power_cut_at_each_step_leaves_all_in_the_last_folder_with_the_last_commit(seed: int, *, has_log: bool) -> None:
    def repair(disk: Disk) -> None:
        each = granted(5, None)
        each.joined = JoinedCluster(config().founding(), MemberId(2), TimelineId(1 << 40 | 1))
        each.note_log(disk, disk)
        each.set_aside(disk, 0, supersedes=True)

    for operations in count():
        disk = SimDisk(random.Random(seed))
        with closing(Wal.open(disk, WalOwner(ClusterId(1), MemberId(1), StoreId(5)), 4096)) as wal:
            wal.append(HardState(Term(3), NO_MEMBER, Index(1)), (Entry(Term(3), Index(1), EntryKind.NOOP, b""),))
        if not has_log:
            disk.remove_tree("wal")
        for name in (STORE_DIR, STAGE_DIR):
            disk.make_dir(name)
        disk.sync_dir(".")
        faulty, is_finished = FaultyDisk(disk, lambda: 0), False
        faulty.cut_power_after(operations)
        with suppress(PowerCut):
            repair(faulty)
            is_finished = True
        disk.crash()
        repair(disk)
        kept = max(kept_folders(disk).items())[1]
        assert (disk.exists(f"{kept}/wal"), disk.exists(f"{kept}/{STORE_DIR}")) == (has_log, True)
        assert json.loads(read_file(disk, f"{kept}/{LOGGED_FILE}") or b"") == ([3, 1] if has_log else [0, 0])
        if is_finished:
            break


@pytest.mark.parametrize("is_unshared", [False, True])
@pytest.mark.parametrize("seed", range(10))
def test_power_cut_at_each_step_of_an_installation_loses_no_store_and_no_finding(seed: int, is_unshared: bool) -> None:
    for operations in count():
        disk = SimDisk(random.Random(seed))
        disk.make_dir(STORE_DIR)
        disk.make_dir(stage_path("s"))
        for file in (f"{STORE_DIR}/old", f"{stage_path('s')}/new", UNDECIDED_FILE):
            write_file(disk, file, b"")
        faulty, is_finished = FaultyDisk(disk, lambda: 0), False
        faulty.cut_power_after(operations)
        with suppress(PowerCut):
            damage = OwnDamage(faulty, 1, lambda: 0)
            damage.set_aside("s", is_worth_keeping=False, is_unshared=is_unshared, is_witness=not is_unshared)
            replace_store(faulty, "s")
            is_finished = True
        disk.crash()
        if is_installing(disk, "s") and disk.exists(STORE_DIR):
            OwnDamage(disk, 1, lambda: 0).keep_after_crash("s", is_unshared=is_unshared)
        finish_staged_install(disk, "s")
        assert {"new", "UNDECIDED"} <= set(disk.list(STORE_DIR))
        kept = max(kept_folders(disk).items())[1]
        assert disk.exists(f"{kept}/{STORE_DIR}/old"), "the comparison looks only at the last folder"
        assert unshared_folders(disk) == [kept] * is_unshared
        if is_finished:
            break


def test_note_on_a_bad_sector_is_like_one_with_wrong_bytes(tmp_path: Path) -> None:
    (tmp_path / "damaged.1").mkdir()
    for name in ("repairs.json", "damaged.1/unshared.json"):
        (tmp_path / name).write_text("[]")
    with mock.patch("os.pread", side_effect=OSError(errno.EIO, "Input/output error")):
        assert (read_stories(PosixDisk(tmp_path)), read_mark(PosixDisk(tmp_path), "damaged.1")) == ([], None)


def test_passing_error_or_outage_is_no_bad_sector(tmp_path: Path) -> None:
    """Otherwise `wal.end` would be deleted, and with it the proof that the log has lost its end."""
    (tmp_path / "note").write_text("whole")
    with mock.patch("os.pread", side_effect=[OSError(errno.EIO, "Input/output error"), b"whole"]):
        assert read_file(PosixDisk(tmp_path), "note") == b"whole"
    with mock.patch("os.pread", side_effect=OSError(errno.ESTALE, "Stale file handle")), pytest.raises(DiskFailed):
        read_file(PosixDisk(tmp_path), "note")


def test_later_repairs_keep_marked_folders_and_do_not_inherit_their_mark() -> None:
    """The third repair is of an older copy, which has the id of the first directory. A damaged mark protects too."""
    disk = SimDisk(random.Random(0))
    for store, after in ((5, 7), (6, 0), (5, None), (8, None)):
        fill(disk)
        granted(store, after).set_aside(disk, 0, supersedes=True)
        write_file(disk, f"{max(kept_folders(disk).values())}/{COMPARED_FILE}", b"")
        if after == 0:
            disk.flip_bit(f"damaged.2/{MARK_FILE}", 0)
    assert disk.list("") == ["damaged.1", "damaged.2", "damaged.4", "repairs.json"]
    assert unshared_folders(disk) == ["damaged.1", "damaged.2"]


def opened(path: Path) -> DataDirectory:
    plain = config()
    node = plain.nodes[0].model_copy(update={"wal_dir": str(path / "ssd")})
    return DataDirectory(path / "data", plain.model_copy(update={"nodes": (node,)}), "n1")


def repair_with_wal_dir(
    path: Path, after: int | None, *, syncs: int = 1000, has_caught_up: bool = False, has_compared: bool = True
) -> bool:
    """Start the member and repair it; return False if the sync after `syncs` others has interrupted that."""
    with closing(opened(path)) as directory:
        try:
            directory.open()
            directory.next_incarnation()
            for note in directory.path.glob(f"damaged.*/{LOGGED_FILE}") if has_compared else ():
                note.unlink()
            for store in directory.path.glob(f"damaged.*/{STORE_DIR}") if has_compared else ():
                (store.parent / COMPARED_FILE).touch()
            directory.remember(directory.memory._replace(has_caught_up=has_caught_up))
            (directory.path / "store").mkdir(exist_ok=True)
        except Damaged:
            after = None
        with mock.patch.object(os, "fsync", side_effect=[None] * syncs + [OSError(5, "crash")]):
            try:
                directory.repair(granted(directory.store, after))
            except StartRefused:
                return False
    return True


def test_data_of_a_member_that_has_never_caught_up_supersedes_no_folder(tmp_path: Path) -> None:
    for has_caught_up, left in ((True, [1]), (False, [1, 2]), (True, [3])):
        assert repair_with_wal_dir(tmp_path, None, has_caught_up=has_caught_up)
        for place in ("data", "ssd"):
            assert sorted(int(each.suffix[1:]) for each in (tmp_path / place).rglob("damaged.*")) == left


def test_mark_is_durable_before_the_directory_names_the_new_timeline(tmp_path: Path) -> None:
    """The next attempt would take that for its own, and see no writes of another one."""
    with mock.patch("actors.supervisor.data_dir.take_back_log", side_effect=OSError(5, "crash")):
        assert not repair_with_wal_dir(tmp_path, 7)
    assert repair_with_wal_dir(tmp_path, None)
    assert unshared_folders(PosixDisk(tmp_path / "data")) == ["damaged.1"]


def test_folder_that_is_not_compared_yet_is_not_superseded(tmp_path: Path) -> None:
    for _ in range(2):
        assert repair_with_wal_dir(tmp_path, None, has_caught_up=True, has_compared=False)
    assert [*(tmp_path / "data" / "damaged.1" / "wal").glob("*.wal")]


def test_log_in_wal_dir_stays_with_a_folder_that_is_marked_later(tmp_path: Path) -> None:
    assert repair_with_wal_dir(tmp_path, None, has_caught_up=True)
    write_mark(PosixDisk(tmp_path / "data"), "damaged.1", Unshared(0, 0, 0, "the copy has another history"))
    assert repair_with_wal_dir(tmp_path, None, has_caught_up=True)
    assert [*(tmp_path / "data" / "damaged.1" / "wal").glob("*.wal")]


@pytest.mark.parametrize("after", [None, 7])
@pytest.mark.parametrize("has_caught_up", [False, True])
@pytest.mark.parametrize("how", ["repair", "recovery"])
def test_old_data_is_marked_if_its_member_leaves_a_timeline_before_it_has_caught_up(
    tmp_path: Path, how: str, after: int | None, *, has_caught_up: bool
) -> None:
    assert repair_with_wal_dir(tmp_path, after)
    first, second = (EMPTY_LINEAGE[0].named(bits, 1).id for bits in (1, 2))
    with closing(opened(tmp_path)) as directory:
        directory.open()
        directory.remember(directory.memory._replace(timeline=first, has_caught_up=has_caught_up))
        if how == "recovery":
            directory.remember(directory.memory._replace(timeline=second, has_caught_up=True))
        else:
            repair = granted(directory.store, None)
            repair.joined = JoinedCluster(repair.joined.founding, repair.joined.member, second)
            directory.repair(repair)
    mark = read_mark(PosixDisk(tmp_path / "data"), "damaged.1")
    assert (mark and mark.after) == (after if has_caught_up else 0)


def attach_log(path: Path, owner: WalOwner, *, is_damaged: bool = False, is_of_0_3: bool = False) -> TimelineId:
    """Put another directory's log where the member has its own, and return its timeline."""
    shutil.rmtree(log := (path / "data" / "wal").resolve())
    logged = Configuration((1,), version=V0_4).branched(Origin.FORK, LOG_START, Index(0), 1 << 40, 0)
    logged = Configuration((1,)) if is_of_0_3 else logged
    with closing(Wal.open(PosixDisk(log.parent), owner, 1 << 20)) as wal:
        for index in (Index(1), Index(2)):
            entry = Entry(Term(1), index, EntryKind.CONFIGURATION, logged.encode())
            wal.append(HardState(Term(1), NO_MEMBER, index), (entry,))
    for segment in log.glob("*.wal") if is_damaged else ():
        segment.write_bytes(segment.read_bytes().replace(logged.encode(), bytes(len(logged.encode())), 1))
    return logged.lineage[-1].id


@pytest.mark.parametrize("kind", ["same timeline", "other timeline", "version 0.3"])
@pytest.mark.parametrize("lost", ["identity", "directory"])
def test_without_an_identity_a_log_is_marked_unless_it_has_the_timeline(tmp_path: Path, kind: str, lost: str) -> None:
    data = tmp_path / "data"
    with closing(opened(tmp_path)) as directory:
        directory.open()
    owner = WalOwner(directory.founding.cluster, MemberId(1), StoreId(77))
    timeline = attach_log(tmp_path, owner, is_of_0_3=kind == "version 0.3")
    (data / "identity.json").write_text("garbled") if lost == "identity" else shutil.rmtree(data)
    repair = granted(0, None)
    timeline = timeline if kind == "same timeline" else TimelineId(1 << 50)
    repair.joined = JoinedCluster(repair.joined.founding, repair.joined.member, timeline)
    with closing(opened(tmp_path)) as directory:
        directory._take_lock()
        directory.repair(repair)
    marked = [writers_of(data / each / "wal").keys() for each in unshared_folders(PosixDisk(data))]
    is_a_forks = (kind, lost) == ("other timeline", "directory")  # of another address, so it stays as it is
    assert marked == [{77}] * (kind != "same timeline" and not is_a_forks)


@pytest.mark.parametrize("swapped", ["data", "ssd"])
@pytest.mark.parametrize(("clones_starts", "own_starts"), [(1, 0), (1, 1), (2, 1), (1, 3), (0, 2)])
def test_volume_of_a_clone_is_neither_started_nor_saved(
    tmp_path: Path, swapped: str, clones_starts: int, own_starts: int
) -> None:
    machine = tmp_path / "machine"

    def start(times: int) -> None:
        with closing(opened(machine)) as directory:
            directory.open()
            for _ in range(2 * times):  # the gateway has its own
                directory.next_incarnation()

    start(1)
    shutil.copytree(machine, tmp_path / "original", symlinks=True)
    start(clones_starts)
    machine.rename(tmp_path / "clone")
    (tmp_path / "original").rename(machine)
    start(own_starts)
    shutil.rmtree(machine / swapped)
    (tmp_path / "clone" / swapped).rename(machine / swapped)
    with pytest.raises(StartRefused, match="have not last run together"):
        start(0)
    with pytest.raises(StartRefused, match="a copy of this one"):
        whole_log(machine / "data")


def test_log_that_has_run_in_its_directory_can_be_moved_out_again(tmp_path: Path) -> None:
    inside, outside = tmp_path / "data" / "wal", tmp_path / "ssd" / "actd" / "wal"
    for is_linked in (True, False, False, True):
        if inside.is_symlink() and not is_linked:
            inside.unlink()
            outside.rename(inside)
        elif inside.exists() and is_linked:
            inside.rename(outside)
            inside.symlink_to(outside)
        with closing(opened(tmp_path)) as directory:
            directory.open()
            directory.next_incarnation()


def test_log_whose_disk_refuses_the_note_of_a_start_stays_that_of_its_directory(tmp_path: Path) -> None:
    for is_refused in (False, True, True, True, False):
        refusing = mock.patch("actors.supervisor.last_start.replace_file", side_effect=OSError(28, "full"))
        with closing(opened(tmp_path)) as directory, refusing if is_refused else nullcontext():
            directory.open()
            directory.next_incarnation()


def test_log_of_another_cluster_stops_the_start_and_stays(tmp_path: Path) -> None:
    assert repair_with_wal_dir(tmp_path, None)
    with closing(opened(tmp_path)) as directory:
        directory.open()
    attach_log(tmp_path, WalOwner(ClusterId(77), MemberId(1), StoreId(77)))
    with closing(opened(tmp_path)) as directory, pytest.raises(StartRefused, match="log of cluster 4d") as raised:
        directory.open()
    assert not isinstance(raised.value, Damaged)


@pytest.mark.parametrize("kind", ["same timeline", "other timeline", "damaged"])
@pytest.mark.parametrize("has_its_store", [False, True])
def test_log_of_another_directory_is_judged_by_itself(tmp_path: Path, kind: str, *, has_its_store: bool) -> None:
    data = tmp_path / "data"
    with closing(opened(tmp_path)) as directory:
        directory.open()
        directory.next_incarnation()
        for _ in range(has_its_store):
            (data / "store").mkdir()
            move_aside(PosixDisk(data), ("store",), Unshared(7, 77, 0, "its log's volume was missing"))
        (data / "store").mkdir()
        owner = WalOwner(directory.founding.cluster, MemberId(1), StoreId(77))
        timeline = attach_log(tmp_path, owner, is_damaged=kind == "damaged")
        with pytest.raises(StartRefused, match="another directory" if kind != "damaged" else "not whole"):
            whole_log(data)
        repair = granted(directory.store, None)
        timeline = TimelineId(1 << 50) if kind == "other timeline" else timeline
        repair.joined = JoinedCluster(repair.joined.founding, repair.joined.member, timeline)
        directory.repair(repair)
    marked = {each: writers_of(data / each / "wal").keys() for each in unshared_folders(PosixDisk(data))}
    assert marked == ({"damaged.1": {77}} if kind != "same timeline" else {"damaged.1": set()} if has_its_store else {})
    assert not has_its_store or read_mark(PosixDisk(data), "damaged.1").after == 7


def test_log_of_another_directory_supersedes_no_folder(tmp_path: Path) -> None:
    assert repair_with_wal_dir(tmp_path, None, has_caught_up=True)
    with closing(opened(tmp_path)) as directory:
        directory.open()
        directory.next_incarnation()
        directory.remember(directory.memory._replace(has_caught_up=True))
        (directory.path / "store").mkdir()
        directory.store = StoreId(directory.store + 2)  # as after a mount over the directory that has written the log
        directory.repair(granted(directory.store, None))
    assert [*(tmp_path / "data" / "damaged.1" / "wal").glob("*.wal")]


@pytest.mark.parametrize("after", [None, 7])
def test_store_is_kept_with_its_own_log_after_a_repair_below_its_mount_point(tmp_path: Path, after: int | None) -> None:
    data, volume = tmp_path / "data", tmp_path / "volume"
    with closing(opened(tmp_path)) as directory:
        directory.open()
        directory.next_incarnation()
        (data / "store").mkdir()
        own = directory.store
    data.rename(volume)
    with closing(opened(tmp_path)) as bare, mock.patch.object(bare, "_has_lost_link", return_value=True):
        data.mkdir()
        bare.repair(granted(0, None))
        bare.open()
    data.rename(tmp_path / "hidden")
    volume.rename(data)
    assert writers_of(data / "wal").keys() == {bare.store} != {own}
    assert repair_with_wal_dir(tmp_path, after, has_caught_up=True)
    assert writers_of(data / "damaged.1" / "wal").keys() == {own}


def test_reserve_in_wal_dir_is_not_kept_with_the_old_log(tmp_path: Path) -> None:
    with closing(opened(tmp_path)) as directory:
        directory.open()
        directory.next_incarnation()
        (directory.path / "wal" / RESERVE_FILE).touch()
        directory.repair(granted(directory.store, None))
    (kept,) = (tmp_path / "ssd").rglob("damaged.1/wal")
    assert {each.suffix for each in kept.iterdir() if each.name != "last_start"} == {".wal"}


@pytest.mark.long
def test_log_in_wal_dir_is_marked_and_linked_after_a_crash_at_each_step(tmp_path: Path) -> None:
    for syncs in count():
        path = tmp_path / str(syncs)
        with closing(opened(path)) as directory:
            directory.open()
            first = (path / "data" / "wal").resolve().stat().st_ino
        is_finished = repair_with_wal_dir(path, 7, syncs=syncs)
        if not is_finished and not (path / "data" / "repairs.json").exists():
            assert repair_with_wal_dir(path, 7)
        for _ in range(3):
            assert repair_with_wal_dir(path, None, has_caught_up=True)
        (folder,) = (path / "data" / name for name in unshared_folders(PosixDisk(path / "data")))
        assert ((folder / "wal").stat().st_ino, (folder / "store").is_dir()) == (first, True)
        if is_finished:
            break
    log = (folder / "wal").resolve()
    unshared.dismiss(folder)
    assert (unshared_folders(PosixDisk(path / "data")), log.is_dir(), (folder / "store").is_dir()) == ([], True, True)
    assert repair_with_wal_dir(path, None, has_caught_up=True)
    assert (log.exists(), folder.exists()) == (False, False)


def test_copy_with_a_log_of_its_own_leaves_that_in_wal_dir_alone(tmp_path: Path) -> None:
    with closing(opened(tmp_path)) as directory:
        directory.open()
        directory.next_incarnation()
    own, originals = tmp_path / "data" / "wal", (tmp_path / "data" / "wal").resolve()
    own.unlink()
    shutil.copytree(originals, own)
    before = originals.stat().st_ino
    for _ in range(2):
        assert repair_with_wal_dir(tmp_path, None, has_caught_up=True)
    assert (originals.stat().st_ino, own.is_symlink(), [*(tmp_path / "ssd").rglob("damaged.*")]) == (before, False, [])


@pytest.mark.parametrize("whose", ["own", "a fork's", "another member's", "own, before a recovery"])
def test_emptied_directory_moves_only_its_own_log(tmp_path: Path, whose: str) -> None:
    with closing(opened(tmp_path)) as directory:
        directory.open()
        owner = WalOwner(directory.founding.cluster, directory.member, directory.store)
    urls = config().founding().initial_members[0].peer_urls if whose.startswith("own") else ("http://other:2380",)
    table = Configuration(
        (owner.member,), members={owner.member: MemberRecord("n", urls, (), owner.store)}, version=V0_4
    )
    logged = table.branched(Origin.FORK, LOG_START, Index(0), 1 << 40, 0)
    with closing(Wal.open(PosixDisk(tmp_path / "data"), owner, 1 << 20)) as wal:
        wal.append(
            HardState(Term(1), NO_MEMBER, Index(1)),
            (Entry(Term(1), Index(1), EntryKind.CONFIGURATION, logged.encode()),),
        )
    shutil.rmtree(tmp_path / "data")
    repair, founding = granted(0, None), config().founding()
    # The leader has replaced the member of this directory.
    members = tuple(
        each._replace(member=each.member + (whose != "another member's")) for each in founding.initial_members
    )
    timeline = TimelineId(1 << 50) if whose in ("a fork's", "own, before a recovery") else logged.lineage[-1].id
    repair.joined = JoinedCluster(InitialCluster(founding.cluster, members), members[0].member, timeline)
    is_own = whose == "own"
    with closing(opened(tmp_path)) as directory:
        directory._take_lock()
        directory.repair(repair)
    moved = [each.name for each in (tmp_path / "ssd").rglob("damaged.*")]
    assert (moved, (tmp_path / "data" / "wal").is_symlink()) == (["damaged.1"] if is_own else [], is_own)
    assert (tmp_path / "data" / "damaged.1" / LOGGED_FILE).exists() == is_own
    assert unshared_folders(PosixDisk(tmp_path / "data")) == ["damaged.1"] * (whose == "own, before a recovery")


def test_missing_log_in_wal_dir_counts_as_a_lost_disk(tmp_path: Path) -> None:
    with closing(opened(tmp_path)) as directory:
        directory.open()
        directory.next_incarnation()
    (tmp_path / "ssd").rename(tmp_path / "not mounted")
    with closing(opened(tmp_path)) as directory, pytest.raises(Damaged) as raised:
        directory.open()
    assert raised.value.damage is Damage.EMPTY
    assert repair_with_wal_dir(tmp_path, None)
    with closing(opened(tmp_path)) as directory:
        directory.open()
    assert (tmp_path / "data" / "wal").resolve(strict=True).is_relative_to(tmp_path / "ssd")


def test_log_at_a_mount_point_is_refused_before_a_repair(tmp_path: Path) -> None:
    (tmp_path / "store").mkdir()
    check_movable(tmp_path)
    (tmp_path / "wal").symlink_to("/")
    with pytest.raises(StartRefused, match="is a mount point"):
        check_movable(tmp_path)


@pytest.mark.parametrize("name", ["store", "stage"])
def test_no_start_with_a_store_that_a_snapshot_cannot_replace(name: str, tmp_path: Path) -> None:
    with closing(opened(tmp_path)) as directory:
        directory.open()
    (tmp_path / "data" / name).symlink_to(tmp_path / "volume")
    with closing(opened(tmp_path)) as directory, pytest.raises(StartRefused, match=f"{name}: is a link or a mount"):
        directory.open()
    assert [is_mount(each) for each in (Path("/proc"), tmp_path, tmp_path / "missing")] == [True, False, False]


def test_known_loss_and_its_mark_outlast_a_restart(tmp_path: Path) -> None:
    with closing(opened(tmp_path)) as directory:
        directory.open()
        directory.remember_loss(Damaged(Damage.OUTDATED, "its cluster has grown", 0))
    with closing(opened(tmp_path)) as directory, pytest.raises(Damaged) as raised:
        directory.open()
    assert (raised.value.damage, raised.value.unshared_after) == (Damage.OUTDATED, 0)


def test_folder_that_cannot_be_read_is_still_a_finding(tmp_path: Path) -> None:
    (tmp_path / "damaged.1" / STORE_DIR).mkdir(parents=True)
    assert unshared_folders(PosixDisk(tmp_path)) == []
    with mock.patch("os.stat", side_effect=OSError(errno.EACCES, "Permission denied")):
        assert unshared_folders(PosixDisk(tmp_path)) == ["damaged.1"]
        assert (unfinished_folder(PosixDisk(tmp_path), 5, ()), uncompared_folders(PosixDisk(tmp_path))) == ("", [])


def test_no_damage_of_their_file_ends_the_sightings(tmp_path: Path) -> None:
    disk, known = PosixDisk(tmp_path), Sightings((Sighting(TimelineId(5), "http://n1:1", Run(7, 20)),))
    assert read_sightings(disk) == Sightings()
    write_sightings(disk, known)
    whole = (tmp_path / SIGHTINGS_FILE).read_bytes()
    for at in range(0, len(whole), 3):
        (tmp_path / SIGHTINGS_FILE).write_bytes(whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :])
        (seen,) = read_sightings(disk).seen
        assert "damaged" in seen.peer_url

"""A member that has lost the others for good becomes the only one of its cluster."""

import shutil
from contextlib import closing, nullcontext
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from actors.supervisor.data_dir import DataDirectory, is_other_place, known_loss, place_of, read_timeline
from actors.supervisor.force_new_cluster import force_new_cluster, fork, note_start
from commands.restore import write_directory
from config.cluster import ClusterConfig
from protocol.damage import Damage, Damaged
from protocol.entries import LOG_START, Entry, EntryKind, HardState, LogMark
from protocol.errors import Corruption, StartRefused, UnsupportedVersion
from protocol.timeline import Origin
from protocol.types import NO_MEMBER, Index, Term
from protocol.versions import NEWEST
from raft.configuration import Configuration, founding_configuration
from storage.engine.disk import PosixDisk
from storage.snapshot_file import StoreBuilder
from storage.wal.writer import Wal, WalOwner

NODES = [{"name": f"n{at}", "client": f"127.0.0.1:{at}1", "peer": f"127.0.0.1:{at}2", "zmq": ""} for at in (1, 2, 3)]


def test_only_this_member_is_left_in_log(tmp_path: Path) -> None:
    """All entries are kept, and the member has voted for itself in a new term. A repetition changes nothing."""
    config = ClusterConfig.model_validate({"nodes": NODES, "storage": {"wal_segment_bytes": 1 << 16}})
    directory = DataDirectory(tmp_path, config, "n1")
    directory.open()
    owner = WalOwner(directory.founding.cluster, directory.member, directory.store)
    wal = Wal.open(PosixDisk(tmp_path), owner, 1 << 16)
    uncommitted = Entry(Term(4), Index(1), EntryKind.NOOP, b"")
    wal.append(HardState(Term(5), NO_MEMBER, Index(0)), (uncommitted,))
    wal.close()
    directory.close()
    others = {config.member_id(name) for name in ("n2", "n3")}
    assert set(force_new_cluster(tmp_path, config, "n1", config.founding())) == others
    assert force_new_cluster(tmp_path, config, "n1", config.founding()) == ()
    wal = Wal.open(PosixDisk(tmp_path), owner, 1 << 16)
    wal.close()
    assert wal.hard_state == HardState(Term(6), directory.member, Index(2))
    first, last = wal.read_all()
    assert first == uncommitted
    assert (last.term, last.index, last.kind) == (6, 2, EntryKind.CONFIGURATION)
    alone = Configuration.decode(last.data)
    alone.check()
    assert (alone.voters, set(alone.removed)) == ((directory.member,), others)
    assert alone.members[directory.member].name == "n1"


def test_hold_is_kept_and_a_newer_log_is_refused(tmp_path: Path) -> None:
    config = ClusterConfig.model_validate({"nodes": NODES, "storage": {"wal_segment_bytes": 1 << 16}})
    first = founding_configuration(config.founding().initial_members)

    def last_entry_after_force(path: Path, configuration: Configuration) -> Configuration:
        directory = DataDirectory(path, config, "n1")
        directory.open()
        directory.close()
        owner = WalOwner(directory.founding.cluster, directory.member, directory.store)
        with closing(Wal.open(PosixDisk(path), owner, 1 << 16)) as wal:
            entry = Entry(Term(1), Index(1), EntryKind.CONFIGURATION, configuration.encode())
            wal.append(HardState(Term(1), NO_MEMBER, Index(1)), (entry,))
        force_new_cluster(path, config, "n1", config.founding())
        with closing(Wal.open(PosixDisk(path), owner, 1 << 16)) as wal:
            return Configuration.decode(wal.read_all()[1].data)

    assert last_entry_after_force(tmp_path / "held", replace(first, is_held=True)).is_held
    with pytest.raises(UnsupportedVersion):
        last_entry_after_force(tmp_path / "newer", replace(first, version=NEWEST + 1))


def test_outdated_member_begins_a_timeline_each_time_it_is_forced(tmp_path: Path) -> None:
    """Its later cluster can be lost for good."""
    config = ClusterConfig.model_validate({"nodes": NODES, "storage": {"wal_segment_bytes": 1 << 16}})
    timelines = set()
    for index in (1, 3):
        with closing(DataDirectory(tmp_path, config, "n1")) as directory:
            directory.open()
            owner = WalOwner(directory.founding.cluster, directory.member, directory.store)
            with closing(Wal.open(PosixDisk(tmp_path), owner, 1 << 16)) as wal:
                entry = Entry(Term(index), Index(index), EntryKind.NOOP, b"")
                wal.append(HardState(entry.term, NO_MEMBER, entry.index), (entry,))
            directory.remember_loss(Damaged(Damage.OUTDATED, "its cluster has grown"))
        force_new_cluster(tmp_path, config, "n1", config.founding())
        assert known_loss(tmp_path) is None
        timelines.add(read_timeline(tmp_path))
    assert len(timelines) == 2


@pytest.mark.slow
def test_only_a_copy_is_forked_also_after_an_interruption(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its lineage has a fork already."""
    monkeypatch.setattr("actors.supervisor.force_new_cluster.is_called", lambda *_: False)
    config = ClusterConfig.model_validate({"nodes": NODES, "storage": {"wal_segment_bytes": 1 << 16}})
    forked = founding_configuration(config.founding().initial_members).branched(Origin.FORK, LOG_START, Index(0), 1, 1)
    forked.members.update({member: record._replace(spare=True) for member, record in forked.members.items()})
    with closing(DataDirectory(tmp_path / "n1", config, "n1")) as directory:
        directory.open()
        directory.next_incarnation()
        directory.remember_peers(config.nodes[1].peer_urls, ())
        owner = WalOwner(directory.founding.cluster, directory.member, directory.store)
        with closing(Wal.open(PosixDisk(directory.path), owner, 1 << 16)) as wal:
            entry = Entry(Term(1), Index(1), EntryKind.CONFIGURATION, forked.encode())
            wal.append(HardState(entry.term, NO_MEMBER, entry.index), (entry,))
    prepare = mock.Mock()

    def refusal(path: Path, config: ClusterConfig, **changes: object) -> str:
        changed = config.model_copy(update={"nodes": (config.nodes[0].model_copy(update=changes),)})
        with pytest.raises(StartRefused) as raised:
            fork(path, changed, "n1", founding, prepare)
        return str(raised.value)

    founding = config.founding()
    back = config.model_copy(update={"nodes": (config.nodes[1].model_copy(update={"name": "n1"}),)})
    assert all("in which its member runs" in refusal(directory.path, each) for each in (config, back))
    copy = shutil.copytree(directory.path, tmp_path / "copy")
    assert "is the client URL of a member" in refusal(copy, config, peer="127.0.0.1:9")
    assert not prepare.called
    with mock.patch.object(DataDirectory, "become_alone", side_effect=StartRefused("killed")):
        assert refusal(copy, config) == "killed"
    fork(copy, config, "n1", founding, prepare)
    timeline = read_timeline(copy)
    assert "a fork already" in refusal(copy, config)
    assert forked.lineage[-1].id != timeline == read_timeline(copy)
    with closing(DataDirectory(copy, back, "n1", config.founding())) as other:
        other.open()
        assert (log := other.read_log())
        assert [record.spare for record in log.configuration.members.values()] == [False]
        other.listed_urls = ()
        with pytest.raises(StartRefused, match="is a fork"):
            other.check_address()


def test_node_that_has_never_started_removes_no_member(tmp_path: Path) -> None:
    """It has no log yet."""
    config = ClusterConfig.model_validate({"nodes": NODES})
    assert force_new_cluster(tmp_path, config, "n1", config.founding()) == ()


def test_store_with_a_damaged_block_is_refused_as_corrupt(tmp_path: Path) -> None:
    config = ClusterConfig.model_validate({"nodes": NODES, "storage": {"wal_segment_bytes": 1 << 16}})
    mark = LogMark(Index(5), Term(1), founding_configuration(config.founding().initial_members).encode(), "")
    directory = DataDirectory(tmp_path, config, "n1")
    write_directory(
        directory, config.storage, Term(1), mark, lambda db: StoreBuilder(db, Term(1), mark.index).build_with_root()
    )
    for file in tmp_path.glob("store/*.sst"):
        file.write_bytes(b"junk" + file.read_bytes()[4:])
    with pytest.raises(Corruption):
        force_new_cluster(tmp_path, config, "n1", config.founding())


@pytest.mark.parametrize(("applied", "is_refused"), [(4, True), (5, False), (6, False), (7, True), (90, True)])
def test_store_that_the_log_does_not_continue_is_refused(tmp_path: Path, applied: Index, is_refused: bool) -> None:
    """The log begins after entry 5, and has entry 6. etcd 3.7.1 forced a store that is ahead of its log, too."""
    config = ClusterConfig.model_validate({"nodes": NODES, "storage": {"wal_segment_bytes": 1 << 16}})
    mark = LogMark(Index(5), Term(1), founding_configuration(config.founding().initial_members).encode(), "")
    directory = DataDirectory(tmp_path, config, "n1")
    write_directory(
        directory, config.storage, Term(1), mark, lambda db: StoreBuilder(db, Term(1), applied).build_with_root()
    )
    owner = WalOwner(directory.founding.cluster, directory.member, directory.store)
    with closing(Wal.open(PosixDisk(tmp_path), owner, 1 << 16)) as wal:
        wal.append(None, (Entry(Term(1), Index(6), EntryKind.NOOP, b""),))
    with pytest.raises(StartRefused, match=f"applied entry {applied},") if is_refused else nullcontext():
        force_new_cluster(tmp_path, config, "n1", config.founding())
    with closing(Wal.open(PosixDisk(tmp_path), owner, 1 << 16)) as wal:
        assert wal.last_index == (6 if is_refused else 7)


def test_log_of_a_running_node_is_opened_by_no_copy(tmp_path: Path) -> None:
    """The original is out of sight, as in a container."""
    config = ClusterConfig.model_validate({"nodes": NODES, "storage": {"wal_segment_bytes": 1 << 16}})
    with closing(DataDirectory(tmp_path / "n1", config, "n1")) as directory:
        directory.open()
        copy = shutil.copytree(directory.path, tmp_path / "copy", ignore=shutil.ignore_patterns("wal"))
        (copy / "wal").symlink_to(directory.path.rename(tmp_path / "hidden") / "wal")
        with pytest.raises(StartRefused, match="the log of another running node"):
            force_new_cluster(copy, config, "n1", config.founding())
        (tmp_path / "hidden").rename(directory.path)


def test_equal_inodes_of_another_birth_are_another_place(tmp_path: Path) -> None:
    (tmp_path / "lock").touch()
    *inodes, birth = place_of(tmp_path)
    assert [is_other_place(noted, tmp_path) for noted in ([], inodes, [*inodes, birth])] == [False] * 3
    assert is_other_place([*inodes, birth + 1], tmp_path) == bool(birth), "some file systems have none"


def test_a_forgotten_flag_does_not_split_the_cluster_that_has_grown_again(tmp_path: Path) -> None:
    config = ClusterConfig.model_validate({"nodes": NODES, "storage": {"wal_segment_bytes": 1 << 16}})
    grown = founding_configuration(config.founding().initial_members).encode()

    def grow_and_force() -> int:
        with closing(DataDirectory(tmp_path, config, "n1")) as directory:
            directory.open()
            owner = WalOwner(directory.founding.cluster, directory.member, directory.store)
            with closing(Wal.open(PosixDisk(tmp_path), owner, 1 << 16)) as wal:
                entry = Entry(Term(wal.hard_state.term + 1), Index(wal.last_index + 1), EntryKind.CONFIGURATION, grown)
                wal.append(HardState(entry.term, NO_MEMBER, entry.index), (entry,))
        return len(force_new_cluster(tmp_path, config, "n1", config.founding()))

    assert [grow_and_force(), grow_and_force()] == [2, 0]
    note_start(tmp_path, is_forced=False)
    assert grow_and_force() == 2

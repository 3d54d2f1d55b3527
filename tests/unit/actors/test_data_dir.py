"""The data directory: its lock, identity, incarnation numbers and permissions."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from clusters import accessible_to_others
from structlog.testing import capture_logs

from actors.supervisor.data_dir import DataDirectory, sockets_directory
from actors.supervisor.supervisor import predates_timelines
from config.cluster import ClusterConfig
from protocol.damage import Damaged
from protocol.entries import Entry, EntryKind, HardState
from protocol.errors import StartRefused
from protocol.sightings import Run, Sighting, Sightings
from protocol.timeline import EMPTY_LINEAGE, TimelineId
from protocol.types import Index, Term
from protocol.versions import OLDEST, V0_4
from raft.configuration import founding_configuration
from storage.engine.disk import PosixDisk
from storage.wal.writer import Wal, WalOwner

INHERITED = """
import os, sys
from pathlib import Path
from actors.supervisor.data_dir import DataDirectory
from config.cluster import ClusterConfig

directory = DataDirectory(Path(sys.argv[1]), ClusterConfig.model_validate_json(sys.argv[2]), "n1")
directory.open()
if os.fork():
    os._exit(0)
print("child runs", flush=True)
sys.stdin.read()
"""
"""A supervisor that ends before its actor."""


def config(cluster: str = "t") -> ClusterConfig:
    node = {"name": "n1", "client": "127.0.0.1:1", "peer": "127.0.0.1:2", "zmq": "127.0.0.1:3"}
    return ClusterConfig.model_validate({"token": cluster, "nodes": [node]})


def directory(path: Path, cluster: str = "t") -> DataDirectory:
    return DataDirectory(path, config(cluster), "n1")


def start_once(path: Path) -> None:
    """Use the directory as a supervisor does at a start."""
    with closing(directory(path)) as one:
        one.open()
        one.guard_member_path()
        one.next_incarnation()


def test_store_id_is_created_once_per_directory(tmp_path: Path) -> None:
    first, again, other = directory(tmp_path / "a"), directory(tmp_path / "a"), directory(tmp_path / "b")
    first.open()
    first.close()
    again.open()
    other.open()
    assert first.store == again.store
    assert first.store not in (0, other.store)
    assert 0 < first.store < 1 << 63
    again.close()
    other.close()


def test_incarnation_numbers_increase_and_are_on_disk_before_use(tmp_path: Path) -> None:
    """No later start can use a number again."""
    numbers = []
    for _ in range(3):
        one = directory(tmp_path)
        one.open()
        for _ in range(2):
            numbers.append(one.next_incarnation())
            assert json.loads((tmp_path / "identity.json").read_text())["incarnation"] == numbers[-1]
        one.close()
    assert numbers[:2] == [1, 2]
    assert numbers == sorted(set(numbers))


def test_older_copy_of_a_directory_does_not_repeat_incarnations(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The stores would drop its requests as duplicates."""
    numbers, copy = [], b""
    for unix_s in (1_800_000_000, 1_800_000_010, 1_800_000_020):
        monkeypatch.setattr("time.time", lambda unix_s=unix_s: unix_s)
        one = directory(tmp_path)
        one.open()
        numbers.append(one.next_incarnation())
        one.close()
        copy = copy or (tmp_path / "identity.json").read_bytes()
        (tmp_path / "identity.json").write_bytes(copy)
    assert numbers == sorted(set(numbers))


def test_directory_of_a_running_node_is_refused(tmp_path: Path) -> None:
    running, second = directory(tmp_path), directory(tmp_path)
    running.open()
    (running.sockets / "raft.1").touch()
    with pytest.raises(StartRefused, match=f"{tmp_path}: in use by another running node"):
        second.open()
    second.close()
    assert (running.sockets / "raft.1").exists()
    running.close()
    assert not running.sockets.exists()
    second.open()
    second.close()


def test_lock_is_held_until_the_last_actor_has_ended(tmp_path: Path) -> None:
    """An actor can outlive its supervisor."""
    arguments = [sys.executable, "-c", INHERITED, str(tmp_path), config().model_dump_json()]
    pipe = subprocess.PIPE
    with subprocess.Popen(arguments, stdin=pipe, stdout=pipe, text=True) as supervisor:
        assert supervisor.stdout is not None
        assert supervisor.stdin is not None
        assert supervisor.stdout.readline() == "child runs\n"
        assert supervisor.wait(60) == 0
        with pytest.raises(StartRefused, match="in use"):
            directory(tmp_path).open()
        supervisor.stdin.close()
        assert supervisor.stdout.read() == "", "the actor ends"
    one = directory(tmp_path)
    one.open()
    one.close()


def test_sockets_of_a_killed_node_are_removed_at_the_next_start(tmp_path: Path) -> None:
    """Those of another node remain, whose data directory was copied while it ran."""
    original, copied = tmp_path / "original", tmp_path / "copied"
    running = directory(original)
    running.open()
    shutil.copytree(original, copied)
    copy = directory(copied)
    copy.open()
    copy.close()
    assert running.sockets.is_dir()
    running._unlock()  # as if the node was killed
    again = directory(original)
    again.open()
    assert not running.sockets.exists()
    again.close()


def test_sockets_are_in_the_data_directory_if_there_is_no_other_place(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A container can have a read-only file system, and TMPDIR can be too long for the path of a socket."""
    long = tmp_path / ("x" * 100)
    long.mkdir()
    for place in (long, tmp_path / "missing"):
        monkeypatch.setattr(tempfile, "tempdir", str(place))
        one = directory(tmp_path / "data")
        one.open()
        assert one.sockets == Path("run")
        assert (tmp_path / "data" / "run").is_dir()
        one.close()
        assert not (tmp_path / "data" / "run").exists()
    assert not list(long.iterdir())


def test_data_of_another_cluster_is_refused(tmp_path: Path) -> None:
    """Another cluster token gives other cluster and member ids. The directory does not change."""
    mine = directory(tmp_path)
    mine.open()
    mine.close()
    before = (tmp_path / "identity.json").read_text()
    with pytest.raises(StartRefused, match=f"holds the data of member {mine.member:x}.*or another data_dir"):
        directory(tmp_path, "another").open()
    assert (tmp_path / "identity.json").read_text() == before


@pytest.mark.parametrize("text", ["", "{}", "[]", '{"cluster": 1}', '{"cluster": "zz", "member": "1"}', "\x00\x01"])
def test_unreadable_identity_file_is_refused_and_named(tmp_path: Path, text: str) -> None:
    """A new identity would allow the member to vote twice in a term."""
    (tmp_path / "identity.json").write_text(text)
    with pytest.raises(StartRefused, match=r"identity\.json: not readable as an identity"):
        directory(tmp_path).open()
    assert (tmp_path / "identity.json").read_text() == text


def test_directory_that_is_mounted_during_the_start_is_not_written(tmp_path: Path) -> None:
    path, volume = tmp_path / "data", tmp_path / "volume"
    with closing(DataDirectory(volume, config(), "n1")) as real:
        real.open()
    identity = (volume / "identity.json").read_bytes()

    def mount() -> None:
        path.rename(tmp_path / "below")
        volume.rename(path)

    with (
        closing(DataDirectory(path, config(), "n1", inquire=mount)) as late,
        pytest.raises(StartRefused, match="mounted"),
    ):
        late.open()
    assert (path / "identity.json").read_bytes() == identity


def test_empty_folder_that_wal_dir_names_is_no_lost_data(tmp_path: Path) -> None:
    (tmp_path / "wal").mkdir()
    plain = config()
    node = plain.nodes[0].model_copy(update={"wal_dir": str(tmp_path / "wal")})
    with closing(DataDirectory(tmp_path, plain.model_copy(update={"nodes": (node,)}), "n1")) as directory:
        directory.open()
    assert any((tmp_path / "wal").iterdir())


def test_log_of_new_member_is_created_in_wal_dir(tmp_path: Path) -> None:
    """Another member cannot take it. A later start without the setting finds it, and another place has no effect."""

    def opened(name: str, wal_dir: str) -> str:
        """Open a directory and its log. Return the warnings."""
        plain = config()
        node = plain.nodes[0].model_copy(update={"wal_dir": wal_dir})
        member = DataDirectory(tmp_path / name, plain.model_copy(update={"nodes": (node,)}), "n1")
        with capture_logs() as logged:
            member.open()
        owner = WalOwner(member.founding.cluster, member.member, member.store)
        Wal.open(PosixDisk(member.path), owner, 1 << 16).close()
        member.close()
        return str([line["event"] for line in logged])

    ssd = tmp_path / "ssd"
    assert opened("a", str(ssd)) == "[]"
    assert len(list((ssd / "actd" / "wal").glob("*.wal"))) == 1
    with pytest.raises(StartRefused, match="has the log of another data directory"):
        opened("b", str(ssd))
    assert opened("a", "") == opened("a", str(ssd)) == "[]"
    assert "wal_dir_has_no_effect" in opened("a", str(tmp_path / "hdd"))
    assert opened("c", str(tmp_path / "c" / "wal")) == "[]", "the default place"
    assert not (tmp_path / "c" / "wal").is_symlink()


def test_file_instead_of_a_directory_is_refused_and_named(tmp_path: Path) -> None:
    (tmp_path / "n1").write_text("x")
    with pytest.raises(StartRefused, match=f"{tmp_path / 'n1'}: cannot be used"):
        directory(tmp_path / "n1").open()


def test_existing_directory_keeps_its_initial_cluster(tmp_path: Path) -> None:
    """As in etcd, the initial flags of a later start change no ids or members."""
    first, later = config("first").founding(), config("later").founding()
    assert first.cluster != later.cluster
    begun = DataDirectory(tmp_path, config(), "n1", first)
    begun.open()
    begun.close()
    again = DataDirectory(tmp_path, config(), "n1", later)
    again.open()
    assert again.founding == first
    assert again.member == first.initial_members[0].member
    again.close()


@pytest.fixture
def open_umask() -> Iterator[None]:
    """Set the umask to 0, so that new files are accessible to all users."""
    before = os.umask(0)
    yield
    os.umask(before)


@pytest.mark.usefixtures("open_umask")
def test_files_of_the_node_are_restricted_to_its_user(tmp_path: Path) -> None:
    """This includes an existing directory, files of an earlier version, and new files."""
    path = tmp_path / "n1"
    start_once(path)
    path.chmod(0o755)
    (path / "store").mkdir()
    (path / "store" / "000001.sst").touch()
    shutil.rmtree(path / "wal")
    elsewhere = tmp_path / "log disk"
    elsewhere.mkdir()
    (elsewhere / "1.wal").touch()
    (path / "wal").symlink_to(elsewhere)
    one = directory(path)
    with capture_logs() as logs:
        one.open()
    (path / "snapshots").mkdir()
    assert [line["event"] for line in logs] == ["data_dir_permissions_restricted"]
    assert accessible_to_others(path) == [str(path / "wal")], "a symbolic link has no permissions"
    assert accessible_to_others(elsewhere) == []
    one.close()
    (tmp_path / "after").touch()
    assert (tmp_path / "after").stat().st_mode & 0o777 == 0o666, "the umask is restored"


@pytest.mark.usefixtures("open_umask")
def test_directory_with_other_files_keeps_its_permissions(tmp_path: Path) -> None:
    """It can be a home directory. The node's own files are restricted, and a warning gives the reason."""
    (tmp_path / "documents").mkdir()
    tmp_path.chmod(0o755)
    start_once(tmp_path)
    (tmp_path / "wal").chmod(0o755)
    one = directory(tmp_path)
    with capture_logs() as logs:
        one.open()
    assert [line["event"] for line in logs] == ["data_dir_accessible_to_others", "data_dir_permissions_restricted"]
    assert "documents" in logs[0]["reason"]
    assert accessible_to_others(tmp_path) == [str(tmp_path), str(tmp_path / "documents")]
    one.close()


@pytest.mark.parametrize(
    ("kept", "reason"),
    [
        ({"identity.json", "member"}, "wal is missing"),
        ({"identity.json", "member", "store"}, "wal is missing"),
        ({"wal", "store"}, "has store and wal but no identity.json"),
        ({"store"}, "has store but no identity.json"),
        ({"member"}, "the rest of this member's data is missing"),
        ({"identity.json", "wal", "store"}, "That resets a member of etcd"),
    ],
)
def test_half_deleted_directory_is_refused_and_not_changed(tmp_path: Path, kept: set[str], reason: str) -> None:
    """The last case is `rm -rf DATA_DIR/member`, the one before a restored copy of it."""
    start_once(tmp_path)
    (tmp_path / "store").mkdir()
    for path in tmp_path.iterdir():
        if path.name not in kept:
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    with pytest.raises(StartRefused, match=reason):
        start_once(tmp_path)
    assert {path.name for path in tmp_path.iterdir()} == kept | {"lock"}


@pytest.mark.parametrize("left", ["snap/db", "snap/1.snap", "wal/0.wal"])
def test_data_of_etcd_that_was_not_taken_over_is_refused(tmp_path: Path, left: str) -> None:
    """`actd launch` takes nothing over, and `actd` no directory without a log. Empty folders are no data."""
    file = tmp_path / "member" / left
    file.parent.mkdir(parents=True)
    file.write_bytes(b"data")
    with pytest.raises(StartRefused, match=r"--wal-dir.*--force-new-cluster"):
        start_once(tmp_path)
    file.unlink()
    start_once(tmp_path)


def test_validator_of_etcdbrctl_gets_an_error_that_is_not_not_found(tmp_path: Path) -> None:
    """It looks for these folders. If one is not found it deletes the directory; after another error it stops."""
    start_once(tmp_path)
    for name in ("snap", "wal"):
        with pytest.raises(NotADirectoryError):
            (tmp_path / "member" / name).stat()


def test_outdated_data_of_etcd_and_its_removal_are_warnings(tmp_path: Path) -> None:
    """After a takeover the operator is expected to remove it, so the node goes on, and protects the directory."""
    taken_over = directory(tmp_path)
    with closing(taken_over):
        taken_over.open()
    (tmp_path / "member" / "snap").mkdir(parents=True)
    with capture_logs() as logs:
        start_once(tmp_path)
        start_once(tmp_path)
        shutil.rmtree(tmp_path / "member")
        start_once(tmp_path)
        start_once(tmp_path)
    warnings = [line["event"] for line in logs if line["event"].startswith("etcd_")]
    assert warnings == ["etcd_data_is_outdated", "etcd_data_is_outdated", "etcd_data_was_removed"]
    assert (tmp_path / "member").is_file()


@pytest.mark.parametrize("is_replaced", [False, True])
def test_deleted_lock_file_is_made_again(tmp_path: Path, *, is_replaced: bool) -> None:
    with closing(directory(tmp_path)) as running:
        running.open()
        (tmp_path / "lock").unlink()
        if is_replaced:
            (tmp_path / "lock").touch()
        running.next_incarnation()
        assert sockets_directory(tmp_path) == running.sockets
        with pytest.raises(StartRefused, match="in use"):
            directory(tmp_path).open()


@pytest.mark.parametrize("is_of_0_3", [False, True])
def test_directory_that_is_older_than_its_log_on_another_volume_is_refused(tmp_path: Path, *, is_of_0_3: bool) -> None:
    node = config().nodes[0].model_copy(update={"wal_dir": str(tmp_path / "ssd")})
    identity = tmp_path / "data" / "identity.json"

    def start() -> bytes:
        with closing(DataDirectory(identity.parent, config().model_copy(update={"nodes": (node,)}), "n1")) as member:
            member.open()
            member.next_incarnation()
        return identity.read_bytes().replace(b'"starts"', b'"unknown"' if is_of_0_3 else b'"starts"')

    identity.write_bytes(start())
    older, _ = start(), start()
    identity.write_bytes(older)
    with pytest.raises(StartRefused, match="have not last run together"):
        start()
    (identity.parent / "wal" / "last_start").unlink()
    start()


@pytest.mark.parametrize("identity", ["{", None])
@pytest.mark.parametrize("has_timeline_file", [True, False])
@pytest.mark.parametrize(("last", "predates"), [("election", False), ("version 0.3", True), ("timeline", False)])
def test_log_shows_whether_data_without_an_identity_predates_timelines(
    tmp_path: Path, identity: str | None, last: str, *, has_timeline_file: bool, predates: bool
) -> None:
    start_once(tmp_path)
    with closing(directory(tmp_path)) as one:
        one.open()
    table = founding_configuration(one.founding.initial_members, V0_4 if last == "timeline" else OLDEST)
    table = replace(table, members={one.member: table.members[one.member]._replace(store=one.store)})
    table = replace(table, timelines=(EMPTY_LINEAGE[0].named(5, 1),)) if last == "timeline" else table
    kind, data = (EntryKind.NOOP, b"") if last == "election" else (EntryKind.CONFIGURATION, table.encode())
    with closing(Wal.open(PosixDisk(tmp_path), WalOwner(one.founding.cluster, one.member, one.store), 1 << 16)) as log:
        log.append(HardState(Term(1), one.member, Index(0)), (Entry(Term(1), Index(1), kind, data),))
    (tmp_path / "identity.json").write_text(identity) if identity else (tmp_path / "identity.json").unlink()
    if not has_timeline_file:
        (tmp_path / "timeline").unlink()
    with closing(directory(tmp_path)) as damaged:
        with pytest.raises(Damaged):
            damaged.open()
        assert predates_timelines(damaged) == predates


@pytest.mark.parametrize("refused", ["identity.json", "sightings.json", "timeline"])
def test_what_the_disk_has_refused_is_written_when_it_takes_it_again(tmp_path: Path, refused: str) -> None:
    known = Sightings((Sighting(TimelineId(5), "http://n2:1", Run(7, 20)),), shown=(Run(9, 30),))
    start_once(tmp_path)
    with closing(directory(tmp_path)) as one:
        one.open()
        (tmp_path / refused).unlink(missing_ok=True)
        (tmp_path / refused / "in the way").mkdir(parents=True)
        one.remember(memory := one.memory._replace(timeline=TimelineId(6), sightings=known))
        assert one.write_error
        shutil.rmtree(tmp_path / refused)
        one.rewrite()
        assert not one.write_error
    with closing(directory(tmp_path)) as again:
        again.open()
        assert again.memory == memory


@pytest.mark.parametrize("is_overlaid", [False, True])
def test_older_copy_over_a_directory_keeps_what_it_has_seen_and_ends_nothing(
    tmp_path: Path, *, is_overlaid: bool
) -> None:
    known = Sightings((Sighting(TimelineId(5), "http://n2:1", Run(7, 20)),), shown=(Run(9, 30),))
    start_once(tmp_path / "data")
    shutil.copytree(tmp_path / "data", tmp_path / "saved")
    with closing(directory(tmp_path / "data")) as one:
        one.open()
        one.remember(one.memory._replace(sightings=known))
    if is_overlaid:
        shutil.copytree(tmp_path / "saved", tmp_path / "data", dirs_exist_ok=True)
    with closing(directory(tmp_path / "data")) as again:
        again.open()
        assert again.memory.sightings == (known._replace(shown=()) if is_overlaid else known)

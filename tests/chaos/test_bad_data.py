"""A node with a bad directory or disk stops with the file and the reason; the other nodes continue to serve.

Repairs are off here: `tests/interop/test_repair.py` has them.
"""

import json
import os
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest
from clusters import Cluster, put_until_acknowledged, running, wait_until
from mounts import SmallDisk

from actd import Client, Delete, Put
from actd.errors import ActdError, NoSpace

pytestmark = [pytest.mark.processes, pytest.mark.slow]
MakeCluster = Callable[..., Cluster]
WITHOUT_ROOTS_RIGHTS = ("setpriv", "--bounding-set=-dac_override,-dac_read_search", "--inh-caps=-all")
"""Command prefix that removes root's right to ignore file modes."""
KEYS = 120
SMALL_FILES = {"wal_segment_bytes": 1 << 20, "memtable_bytes": 1 << 20}


def segments(node: Path) -> list[Path]:
    """Return a node's log files, oldest first."""
    return sorted((node / "wal").glob("*.wal"))


def flip_a_logged_byte(node: Path) -> str:
    """Change a byte in a complete log file; the error must name the file and the offset."""
    segment = segments(node)[1]
    data = bytearray(segment.read_bytes())
    data[len(bytes(data).rstrip(b"\0")) // 2] ^= 0x5A
    segment.write_bytes(data)
    return rf"wal/{segment.name}: offset \d+"


def remove_a_segment(node: Path) -> str:
    """Remove a log file; the error must name it."""
    segment = segments(node)[1]
    segment.unlink()
    return f"segment {segment.name} is missing"


def remove_the_newest_segment(node: Path) -> str:
    """Remove the newest log file; this must not pass as an incomplete write at the end."""
    segment = segments(node)[-1]
    segment.unlink()
    return f"{segment.name} is missing"


def remove_the_log(node: Path) -> str:
    """Remove the log; without its hard state, the node must not vote."""
    shutil.rmtree(node / "wal")
    return "wal is missing, so this member has lost its votes"


def damage_the_store(node: Path) -> str:
    """Overwrite the table files with zeros; the error must contain RocksDB's message and the file."""
    tables = sorted((node / "store").glob("*.sst"))
    for table in tables:
        table.write_bytes(bytes(table.stat().st_size))
    return r"store: cannot be opened: Corruption: .*\d+\.sst"


def swap_the_store(node: Path) -> str:
    """Remove the store; an empty store is older than the start of the log."""
    shutil.rmtree(node / "store")
    return "store and log do not belong together"


def garble_the_identity(node: Path) -> str:
    """Make the identity file invalid; the node must not guess its identity."""
    (node / "identity.json").write_text("{}")
    return rf"{node}/identity\.json: not readable as an identity"


def take_another_clusters_data(node: Path) -> str:
    """Replace the cluster id; the node must not use data of another cluster."""
    path = node / "identity.json"
    identity = json.loads(path.read_text())
    path.write_text(json.dumps(identity | {"cluster": "c0ffee", "made_for": None}))
    return rf"{node}: holds the data of member \w+ of cluster c0ffee; .* another data_dir"


def put_a_file_in_its_place(node: Path) -> str:
    """Replace the directory by a file; the error must say so, for root too."""
    shutil.rmtree(node)
    node.write_text("not a directory")
    return f"{node}: cannot be used: "


DAMAGES = (
    flip_a_logged_byte,
    remove_a_segment,
    remove_the_newest_segment,
    remove_the_log,
    damage_the_store,
    swap_the_store,
    garble_the_identity,
    take_another_clusters_data,
    put_a_file_in_its_place,
)


def lock_the_directory(node: Path) -> str:
    node.chmod(0o500)
    return f"{node}: cannot be written: Permission denied"


def lock_the_log(node: Path) -> str:
    for path in segments(node):
        path.chmod(0o400)
    (node / "wal").chmod(0o500)
    return r"open wal/\S+\.wal: Permission denied"


def lock_the_store(node: Path) -> str:
    (node / "store").chmod(0o500)
    return r"store: cannot be opened: .*Permission denied"


def lock_the_parent(node: Path) -> str:
    """Remove the directory and make its parent read-only."""
    shutil.rmtree(node)
    node.parent.chmod(0o500)
    return f"{node}: cannot be used: Permission denied"


LOCKS = (lock_the_directory, lock_the_log, lock_the_store, lock_the_parent)


@pytest.fixture(scope="module")
def two_of_three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster that serves with n1 and n3 while n2 is stopped; the log of n2 is truncated and has several files."""
    raft = {"snapshot_count": 50, "snapshot_catchup_entries": 40, "max_repairs": 0}
    made = Cluster(tmp_path_factory.mktemp("bad"), raft=raft, storage={"wal_segment_bytes": 4096})
    with running(made):
        made.launch("n2")
        made.start("n1", "n3")
        made.await_serving("n2")
        first = segments(made.data / "n2")[0]
        write(made, KEYS)
        # If the log were complete, a node without a store could start correctly.
        wait_until(lambda: not first.exists(), 30, "the log of n2 is cut")
        assert not missing(made, KEYS, "n2")
        launcher = made.launcher_of("n2")
        launcher.terminate()
        assert launcher.wait(60) == 0
        assert len(segments(made.data / "n2")) >= 4
        yield made


def value(number: int) -> str:
    return f"value {number} ".ljust(300, ".")


def write(cluster: Cluster, count: int, prefix: str = "k", names: tuple[str, ...] = ("n1", "n3")) -> None:
    """Put `count` keys one by one, so that each is a log entry of its own."""
    with cluster.client(*names) as client:
        for number in range(count):
            put_until_acknowledged(client, f"{prefix}/{number:04d}", value(number))


def missing(cluster: Cluster, count: int, node: str, prefix: str = "k") -> list[int]:
    """Return the keys of `write` that a node does not have."""
    with cluster.client(node) as client:
        held = {pair.key.decode(): pair.text for pair in client.get_prefix(f"{prefix}/").pairs}
    return [number for number in range(count) if held.get(f"{prefix}/{number:04d}") != value(number)]


def refused(cluster: Cluster, data: Path, prefix: tuple[str, ...] = ()) -> str:
    """Launch n2 on `data`, which must fail while the others serve; return the last line with the reason."""
    launcher = cluster.launch("n2", data=data, prefix=prefix)
    assert launcher.wait(60) == 1, launcher.log
    log = launcher.log
    [reason] = [line for line in log.splitlines() if line.startswith("actd: n2 stopped: ")]
    assert "Traceback" not in log, log
    assert not cluster.processes_of("n2")
    write(cluster, 1, "meanwhile")
    return reason


@pytest.mark.parametrize("damage", DAMAGES)
def test_damaged_directory_stops_its_node_with_a_reason(
    two_of_three: Cluster, tmp_path: Path, damage: Callable[[Path], str]
) -> None:
    """The last line names the file and the reason, the data is not changed, and the other nodes serve."""
    shutil.copytree(two_of_three.data / "n2", tmp_path / "n2")
    expected = damage(tmp_path / "n2")
    logs = {path: path.read_bytes() for path in segments(tmp_path / "n2")}
    reason = refused(two_of_three, tmp_path)
    assert re.search(expected, reason), reason
    assert str(tmp_path / "n2") in reason, "the reason must name the directory"
    assert {path: path.read_bytes() for path in segments(tmp_path / "n2")} == logs, "the damaged files must not change"


@pytest.mark.long
@pytest.mark.parametrize("lock", LOCKS)
def test_read_only_directory_stops_its_node_with_a_reason(
    two_of_three: Cluster, tmp_path: Path, lock: Callable[[Path], str]
) -> None:
    """The error names the path; the launcher runs without root's right to write anywhere."""
    prefix: tuple[str, ...] = ()
    if os.geteuid() == 0:
        assert shutil.which("setpriv"), "setpriv is part of util-linux"
        prefix = WITHOUT_ROOTS_RIGHTS
    shutil.copytree(two_of_three.data / "n2", tmp_path / "data" / "n2")
    try:
        expected = lock(tmp_path / "data" / "n2")
        reason = refused(two_of_three, tmp_path / "data", prefix)
    finally:
        for path in [tmp_path / "data", *(tmp_path / "data").glob("n2/**/")]:
            path.chmod(0o700)
    assert re.search(expected, reason), reason


def test_read_only_file_system_stops_its_node_with_a_reason(two_of_three: Cluster, tmp_path: Path) -> None:
    disk = SmallDisk(tmp_path / "n2", "64m")
    try:
        source = str(two_of_three.data / "n2")
        subprocess.run([*disk.prefix, "cp", "-a", f"{source}/.", str(tmp_path / "n2")], check=True)
        disk.remount("ro")
        reason = refused(two_of_three, tmp_path, tuple(disk.prefix))
    finally:
        disk.close()
    assert f"{tmp_path / 'n2'}: cannot be used: Read-only file system" in reason


def test_undamaged_node_catches_up_after_restart(two_of_three: Cluster) -> None:
    """With its own directory, n2 has all keys again, including those written while it was stopped."""
    write(two_of_three, 20, "away")
    launcher = two_of_three.launch("n2")
    two_of_three.await_serving("n2")
    assert not missing(two_of_three, KEYS, "n2")
    assert not missing(two_of_three, 20, "n2", "away")
    launcher.terminate()
    assert launcher.wait(60) == 0


def fill_store(client: Client) -> int:
    """Put large values until they are refused for space; return the number of acknowledged ones."""
    for number in range(1000):
        try:
            client.put(f"fill/{number}", os.urandom(200_000))
        except NoSpace:
            return number
    raise AssertionError("the volume holds less than that")


def fill_volume(disk: SmallDisk) -> None:
    with suppress(OSError), (disk.path / "filler").open("ab", 0) as filler:
        while True:
            filler.write(bytes(1 << 20))


@pytest.mark.long
def test_full_member_raises_the_alarm_starts_from_its_reserve_and_recovers(tmp_path: Path) -> None:
    with (
        closing(SmallDisk(tmp_path / "small", "64m")) as disk,
        running(Cluster(tmp_path / "node", 1, storage=SMALL_FILES)) as cluster,
    ):
        launcher = cluster.launch("n1", data=tmp_path / "small", prefix=disk.prefix)
        cluster.await_serving("n1")
        with cluster.client() as client:
            filled = fill_store(client)
        launcher.terminate()
        assert launcher.wait(60) == 0
        assert "actor_died" not in launcher.log
        fill_volume(disk)
        cluster.launch("n1", data=tmp_path / "small", prefix=disk.prefix)
        cluster.await_serving("n1")
        with cluster.client() as client:
            deletion = client.delete_prefix("fill/")
            assert deletion.deleted == filled > 100
            client.compact(deletion.revision, physical=True)
            client.defragment()
            wait_until(lambda: disk.free_bytes() > 32 << 20, 60, "the old files are deleted")
            client.disarm(*client.alarms())
            client.put("again", "served")
        wait_until((disk.path / "n1" / "reserve").exists, 60, "the reserve is made again")


def test_alarm_of_a_full_volume_ends_by_itself_after_a_compaction(tmp_path: Path) -> None:
    with (
        closing(SmallDisk(tmp_path / "small", "64m")) as disk,
        running(Cluster(tmp_path / "node", 1, storage=SMALL_FILES | {"auto_disarm_nospace": True})) as cluster,
    ):
        cluster.launch("n1", data=tmp_path / "small", prefix=disk.prefix)
        cluster.await_serving("n1")
        with cluster.client() as client:
            fill_store(client)
            client.compact(client.delete_prefix("fill/").revision)
            wait_until(lambda: disk.free_bytes() > 32 << 20 and not client.alarms(), 60, lambda: cluster.log)
            client.put("again", "served")


def test_puts_leave_the_room_for_the_end_of_their_lease_and_its_compaction(tmp_path: Path) -> None:
    with (
        closing(SmallDisk(tmp_path / "small", "128m")) as disk,
        running(Cluster(tmp_path / "node", 1, storage=SMALL_FILES)) as cluster,
    ):
        launcher = cluster.launch("n1", data=tmp_path / "small", prefix=disk.prefix)
        cluster.await_serving("n1")
        with cluster.client() as client:
            lease = client.lease_grant(3600).lease
            with suppress(NoSpace):
                while True:
                    client.txn().then(*[Put(os.urandom(2000), "", lease=lease) for _ in range(100)]).commit()
            client.compact(client.lease_revoke(lease), physical=True)
            client.defragment()
        assert "actor_died" not in launcher.log


def test_deletion_that_does_not_fit_into_the_volume_is_refused(tmp_path: Path) -> None:
    with (
        closing(SmallDisk(tmp_path / "small", "128m")) as disk,
        running(Cluster(tmp_path / "node", 1, storage=SMALL_FILES)) as cluster,
    ):
        cluster.launch("n1", data=tmp_path / "small", prefix=disk.prefix)
        cluster.await_serving("n1")
        with cluster.client() as client:
            for number in range(20):
                client.txn().then(*[Put(b"fill/%d/" % number + os.urandom(2000), "") for _ in range(100)]).commit()
            (disk.path / "filler").write_bytes(bytes(disk.free_bytes() - (16 << 20)))
            with pytest.raises(NoSpace):
                client.delete_prefix("fill/")
            with pytest.raises(NoSpace):
                client.txn().then(Delete("fill/", "fill0")).commit()
            assert client.delete_prefix("fill/0/").deleted == 100


@pytest.mark.long
def test_full_disk_uses_the_reserve_then_stops_its_node_until_space_is_free(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    """Another program takes all space, again and again. After the disk has grown, the node has all data again."""
    cluster = make_cluster(storage=SMALL_FILES)
    with closing(SmallDisk(tmp_path / "small" / "n2", "64m")) as disk, closing(cluster):
        launcher = cluster.launch("n2", data=tmp_path / "small", prefix=disk.prefix)
        cluster.launch("n1")
        cluster.start("n3")
        cluster.await_serving("n2")
        with cluster.client("n1", "n3", timeout_s=3) as client:

            def log_grows_until(is_done: Callable[[], bool]) -> bool:
                with suppress(ActdError):
                    client.delete(os.urandom(100_000))  # the alarm allows it
                return is_done()

            fill_volume(disk)
            wait_until(lambda: log_grows_until(lambda: "reserve_released" in launcher.log), 60, "a write fails")
            cluster.await_serving("n2")
            cluster.kill_node("n3")

            def has_alarm() -> bool:
                with suppress(ActdError):
                    client.delete("any")
                    return bool(client.alarms())
                return False

            wait_until(has_alarm, 60, "n2, which the quorum needs now, raises the alarm without a client of its own")
            cluster.start("n3")

            def has_stopped() -> bool:
                fill_volume(disk)
                return launcher.poll() is not None

            wait_until(lambda: log_grows_until(has_stopped), 60, "n2 stops")
        assert launcher.returncode == 1
        [reason] = [line for line in launcher.log.splitlines() if line.startswith("actd: n2 stopped: ")]
        assert re.search(r"(wal|store)/\S+: No space left on device.*the disk is full: make room, then start", reason)
        with cluster.client("n1", "n3") as client:
            client.disarm(*client.alarms())
        write(cluster, 20)
        disk.remount("size=400m")
        cluster.launch("n2", data=tmp_path / "small", prefix=disk.prefix)
        cluster.await_serving("n2")
        assert not missing(cluster, 20, "n2")
        with cluster.client() as client:
            revision = put_until_acknowledged(client, "last", "word")
        assert len(set(cluster.hashes(revision).values())) == 1

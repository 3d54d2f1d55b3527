"""Takeover of etcd's data directories: when it is refused, interrupted or repeated, and clusters of several members."""

import shutil
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from etcd_files import CLUSTER, change, put, request, write_database, write_member
from structlog.testing import capture_logs
from typer.testing import CliRunner

from actors.supervisor.data_dir import DataDirectory, write_timeline
from actors.supervisor.force_new_cluster import force_new_cluster
from commands.takeover import new_directory
from commands.takeover.__main__ import app
from commands.takeover.etcd_directory import LOG_DIR, EtcdDirectory, find_etcd_data, locked, read_member
from commands.takeover.new_directory import TakeoverOptions, needs_takeover, node_directory, take_over
from commands.takeover.witnesses import witnesses_of
from config.cluster import ClusterConfig
from config.flags.sources import read_settings
from config.flags.translation import plan
from protocol.damage import Damaged
from protocol.errors import StartRefused
from protocol.protobuf import rpc_pb2 as rpc
from protocol.protobuf.etcd_log_pb2 import LogEntry, LoggedRequest, V2Request
from protocol.timeline import TimelineId
from protocol.v2 import PATH_PARTS_MAX
from storage.alarms import AlarmStore
from storage.engine.disk import PosixDisk
from storage.engine.rocksdb import RocksEngine
from storage.mvcc.records import KV, KV_END, STATE_KEY, unpack_state, value_of
from storage.snapshot_dirs import STORE_DIR
from storage.v2.nodes import find_node
from testing.simulator.storage.store_driver import has_right_checksum

CONFIG = plan(read_settings((), {}, str), lambda _: frozenset(), has_data=True).config
WRITES = [put(index, b"key%d" % (index % 3)) for index in range(4, 9)]


def values(directory: Path) -> dict[bytes, bytes]:
    """Return the pairs in a node's store."""
    engine = RocksEngine(directory, STORE_DIR, CONFIG.storage, read_only=True)
    found = {key[1:]: value_of(record) for key, record in engine.scan(KV, KV_END)}
    assert has_right_checksum(engine)
    engine.close()
    return found


@pytest.mark.slow
@pytest.mark.parametrize("etcd_ran_again", [False, True])
def test_interrupted_takeover_is_completed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, etcd_ran_again: bool
) -> None:
    """It is interrupted at each rename. Entries that etcd has written since are not lost."""
    entries = [put(index, b"k") for index in range(2, 7)]
    source = write_member(tmp_path / "etcd", 1, [1], entries[:-1])
    later = write_member(tmp_path / "later", 1, [1], entries)
    rename, left = Path.rename, 0

    def interrupted(path: Path, target: Path) -> Path:
        nonlocal left
        if path.name != "identity.json.new":
            left -= 1
            if left < 0:
                raise KeyboardInterrupt
        return rename(path, target)

    monkeypatch.setattr(Path, "rename", interrupted)
    for renames in range(5):
        directory = tmp_path / f"after{renames}"
        shutil.copytree(source, directory)
        left = renames
        with pytest.raises(KeyboardInterrupt):
            take_over(directory, CONFIG)
        assert needs_takeover(directory)
        if etcd_ran_again:
            shutil.copytree(later, directory, dirs_exist_ok=True)
        left = 100
        take_over(directory, CONFIG)
        assert not needs_takeover(directory)
        assert values(directory) == {b"k": b"6" if etcd_ran_again else b"5"}
        names = {path.name for path in directory.iterdir()}
        assert names == {"member", "wal", "store", "identity.json", new_directory.LOG_END_FILE}


def test_takeover_keeps_ids_members_and_alarms(tmp_path: Path) -> None:
    """The node starts with the ids that etcd has used, not those of the flags."""
    alarm = rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, memberID=1, alarm=rpc.AlarmType.NOSPACE)
    raised = request(4, LoggedRequest(alarm=alarm.SerializeToString()))
    directory = write_member(tmp_path / "etcd", 1, [1], [change(2, 0, 2, peerURLs=["x"]), change(3, 1, 2), raised])
    write_database(directory / "member" / "snap" / "db", rpc.AlarmMember(memberID=5, alarm=rpc.AlarmType.CORRUPT))
    take_over(directory, CONFIG)
    engine = RocksEngine(directory, STORE_DIR, CONFIG.storage, read_only=True)
    assert list(AlarmStore(engine).raised) == [(rpc.AlarmType.NOSPACE, 1), (rpc.AlarmType.CORRUPT, 5)]
    assert has_right_checksum(engine)
    engine.close()
    node = DataDirectory(directory, CONFIG, "default", founding=CONFIG.founding())
    node.open()
    assert (node.founding.cluster, node.member) == (CLUSTER, 1)
    assert [(each.name, each.peer_urls) for each in node.founding.initial_members] == [
        ("n1", ("http://127.0.0.1:2380",))
    ]
    node.close()


def test_newer_data_of_etcd_is_refused(tmp_path: Path) -> None:
    """Neither may be lost without notice: actd's data, and what etcd has written since the takeover."""
    directory = write_member(tmp_path / "etcd", 1, [1], [])
    take_over(directory, CONFIG)
    shutil.copytree(directory, tmp_path / "copy")
    assert not needs_takeover(tmp_path / "copy")
    (log,) = (directory / "member" / "wal").iterdir()
    data = log.read_bytes()
    log.write_bytes(data[:-4096] + b"new record" + data[-4086:])
    with pytest.raises(
        StartRefused, match=r"data of etcd that has changed since actd took it over.*Move .*member away to keep"
    ):
        needs_takeover(directory)
    (directory / new_directory.LOG_END_FILE).unlink()
    with pytest.raises(StartRefused, match="actd has not taken over"):
        needs_takeover(directory)
    (directory / "identity.json").unlink()
    with pytest.raises(StartRefused, match=r"contains wal and store without identity.json; move them away"):
        take_over(directory, CONFIG)


def test_data_that_has_lost_its_identity_is_not_taken_over_again(tmp_path: Path) -> None:
    directory = write_member(tmp_path / "etcd", 1, [1], [])
    take_over(directory, CONFIG)
    (directory / "identity.json").unlink()
    assert not needs_takeover(directory)
    write_timeline(directory, TimelineId(7))
    with closing(DataDirectory(directory, CONFIG, CONFIG.nodes[0].name)) as node, pytest.raises(Damaged):
        node.open()
    for name, is_left in (("store", True), ("wal", False)):
        shutil.rmtree(directory / name)
        assert needs_takeover(directory) != is_left


def test_running_etcd_and_member_of_larger_cluster_are_refused(tmp_path: Path) -> None:
    """One member can lack acknowledged writes."""
    directory = write_member(tmp_path / "etcd", 1, [1, 2, 3], WRITES)
    with locked(directory), pytest.raises(StartRefused, match="a running etcd uses this directory; stop it first"):
        take_over(directory, CONFIG)
    with pytest.raises(StartRefused, match=r"one of 3 members of etcd.*run `actd takeover`"):
        take_over(directory, CONFIG)
    assert [path.name for path in directory.iterdir()] == ["member"]


def test_command_makes_directories_of_all_members_from_newest_log(tmp_path: Path) -> None:
    """Two of three directories are enough; the higher term counts, then the longer log."""
    first = write_member(tmp_path / "first", 1, [1, 2, 3], WRITES[:-2], uncommitted=WRITES[-2:])
    second = write_member(tmp_path / "second", 2, [1, 2, 3], [*WRITES[:-2], put(7, b"newest", term=2)])
    result = CliRunner().invoke(app, [str(tmp_path / "one"), str(first)])
    assert result.exit_code == 2
    assert "1 of 3 voting members are given" in result.output.replace("\n", " ")
    result = CliRunner().invoke(app, [str(tmp_path / "new"), str(first), str(second)])
    assert result.exit_code == 0, result.output
    found = {path.name: values(path) for path in (tmp_path / "new").iterdir()}
    wanted = {b"key0": b"6", b"key1": b"4", b"key2": b"5", b"newest": b"7"}
    assert found == {"n1": wanted, "n2": wanted, "n3": wanted}
    engine = RocksEngine(tmp_path / "new" / "n3", STORE_DIR, CONFIG.storage, read_only=True)
    state = unpack_state(engine.get(STATE_KEY))
    engine.close()
    assert (state.term, state.applied, state.revision) == (2, 7, 5)
    identities = {path.name: (path / "identity.json").read_text() for path in (tmp_path / "new").iterdir()}
    assert len({text.partition('"store"')[2][:22] for text in identities.values()}) == 3
    assert PosixDisk(tmp_path / "new" / "n3").exists("wal")


def test_runs_of_the_command_share_a_timeline_only_if_they_start_from_one_database(tmp_path: Path) -> None:
    """A playbook runs it on each machine, with the own directory first."""
    given = [str(write_member(tmp_path / f"etcd{member}", member, [1, 2, 3], WRITES)) for member in (1, 2, 3)]
    timelines = []
    for number, directories in enumerate((given, given[::-1], given[1:])):
        assert CliRunner().invoke(app, [str(tmp_path / str(number)), *directories]).exit_code == 0
        log = DataDirectory(tmp_path / str(number) / "n1", CONFIG, CONFIG.nodes[0].name).read_log()
        timelines.append(log and log.configuration.lineage)
    assert timelines[0] == timelines[1] != timelines[2]


def refusal_of(target: Path, *given: Path) -> str:
    result = CliRunner().invoke(app, [str(target), *map(str, given)])
    assert (result.exit_code, target.exists()) == (2, False), result.output
    return " ".join(result.output.split())


HASH = b"$2a$10$" + b"s" * 22 + b"h" * 31


@pytest.mark.parametrize("wrong", [0, 2])
@pytest.mark.parametrize(
    ("damage", "what"),
    [({"cold": b"900"}, "keys"), ({"ttl": 4}, "leases"), ({"password": HASH[:-1] + b"i"}, "passwords")],
)
def test_wrong_database_is_never_copied(tmp_path: Path, wrong: int, damage: dict[str, Any], what: str) -> None:
    """The first member has the newest log. The second has a salt of its own, as in etcd 3.4."""
    given = [write_member(tmp_path / f"m{at}", at + 1, [1, 2, 3], WRITES[: 5 - at // 2]) for at in range(3)]
    for at, each in enumerate(given):
        right: dict[str, Any] = {"cold": b"100", "ttl": 4100, "password": HASH.upper() if at == 1 else HASH}
        write_database(each / "member" / "snap" / "db", **right | (damage if at == wrong else {}))
    assert f"m2 has other {what}" in refusal_of(tmp_path / "new", *given)
    del given[wrong]
    result = CliRunner().invoke(app, [str(tmp_path / "new"), *map(str, given)])
    assert result.exit_code == 0, result.output
    wanted = {b"cold": b"100", b"key0": b"6", b"key1": b"7", b"key2": b"8"}
    assert {path.name: values(path) for path in (tmp_path / "new").iterdir()} == dict.fromkeys(
        ("n1", "n2", "n3"), wanted
    )


@pytest.mark.parametrize("entries", [1, 5, 9])
def test_directory_of_another_history_is_refused(tmp_path: Path, entries: int) -> None:
    """It is from before a restore, and has the highest term."""
    old = write_member(tmp_path / "old", 1, [1, 2, 3], [put(4 + at, b"old", term=5) for at in range(entries)])
    restored = [write_member(tmp_path / f"m{member}", member, [1, 2, 3], WRITES) for member in (2, 3)]
    assert "as after a restore or a force" in refusal_of(tmp_path / "new", old, *restored)


def test_directory_that_ends_before_the_newest_log_is_not_outvoted(tmp_path: Path) -> None:
    """After a restore or a force it is the right one."""
    given = [write_member(tmp_path / f"m{at}", at, [1, 2, 3], WRITES) for at in (1, 2, 3)]
    write_database(given[1] / "member" / "snap" / "db", applied=8)
    forced, second, first = (read_member(EtcdDirectory(each, each / LOG_DIR)) for each in given)
    first.log.first = second.log.first = 5
    assert witnesses_of(first, [second, first]) == [second]
    with pytest.raises(StartRefused, match=f"begins after the end of {forced.path},"):
        witnesses_of(first, [forced, second, first])


def test_log_that_has_lost_its_end_does_not_count_for_the_majority(tmp_path: Path) -> None:
    """Only the third member can have the acknowledged entry 8."""
    cut, behind = (write_member(tmp_path / f"m{at}", at, [1, 2, 3], WRITES[: 2 + at]) for at in (1, 2))
    write_database(cut / "member" / "snap" / "db", applied=8)
    assert "can lack acknowledged writes" in refusal_of(tmp_path / "new", cut, behind)


def with_wal_dir(wal_dir: Path) -> ClusterConfig:
    """Return the configuration of a node with etcd's flag `--wal-dir`."""
    return plan(read_settings((f"--wal-dir={wal_dir}",), {}, str), lambda _: frozenset(), has_data=True).config


@pytest.mark.parametrize("place", ["ssd", "etcd/wal"])
def test_log_of_etcd_in_another_directory_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, place: str) -> None:
    """Our log is below it. An interrupted takeover begins again. Then etcd's files are as before."""
    directory = write_member(tmp_path / "etcd", 1, [1], [put(2, b"k")])
    wal_dir = (directory / "member" / "wal").rename(tmp_path / place)
    files = {path: path.read_bytes() for path in wal_dir.iterdir()}
    config = with_wal_dir(wal_dir)
    with monkeypatch.context() as patch:
        patch.setattr(new_directory, "write_log_end", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            take_over(directory, config)
    assert needs_takeover(directory, str(wal_dir))
    take_over(directory, config)
    assert not needs_takeover(directory, str(wal_dir))
    node = node_directory(directory)
    assert values(node) == {b"k": b"2"}
    assert (node / "wal").resolve() == wal_dir / "actd" / "wal"
    assert list((node / "wal").iterdir())
    assert {path: path.read_bytes() for path in wal_dir.iterdir() if path.is_file()} == files


@pytest.mark.parametrize("removed", [False, True])
def test_one_member_of_larger_cluster_is_taken_over_by_force(tmp_path: Path, *, removed: bool) -> None:
    """Also one that was removed from its cluster, as in etcd."""
    entries = [put(4, b"k"), *([change(5, 1, 1)] if removed else [])]
    directory = write_member(tmp_path / "etcd", 1, [1, 2, 3], entries)
    take_over(directory, CONFIG, TakeoverOptions(force_new_cluster=True))
    assert values(directory) == {b"k": b"4"}
    assert sorted(force_new_cluster(directory, CONFIG, "default", CONFIG.founding())) == [2, 3]


def v2_put(index: int, path: bytes, value: bytes = b"", **fields: Any) -> LogEntry:
    made = V2Request(method=b"PUT", path=b"/1" + path, value=value, **fields)
    return LogEntry(term=1, index=index, data=made.SerializeToString())


def test_keys_of_both_apis_are_merged_unless_they_differ(tmp_path: Path) -> None:
    """An alarm does not prevent it. Without `--enable-v2` the keys of API v2 can be old, and are left out."""
    alarm = rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, memberID=1, alarm=rpc.AlarmType.NOSPACE)
    entries = [
        put(2, b"/a/b"), v2_put(3, b"/a/b", b"2"), v2_put(4, b"/a/c", b"new"), v2_put(5, b"/d", directory=True),
        request(6, LoggedRequest(alarm=alarm.SerializeToString())),
    ]  # fmt: skip
    equal = write_member(tmp_path / "equal", 1, [1], entries)
    with_v2 = TakeoverOptions(with_v2=True)
    take_over(equal, CONFIG, with_v2)
    assert values(equal) == {b"/a/b": b"2", b"/a/c": b"new"}
    engine = RocksEngine(equal, STORE_DIR, CONFIG.storage, read_only=True)
    assert list(AlarmStore(engine).raised) == [(rpc.AlarmType.NOSPACE, 1)]
    assert find_node(engine, b"/d") is not None
    engine.close()
    others = (
        v2_put(4, b"/a/b", b"other"),
        v2_put(4, b"/a/b/c"),
        v2_put(4, b"/a", previous_exists=True, expires_ns=1 << 62),
    )
    for number, other in enumerate(others):
        entries = [put(2, b"/a/b"), v2_put(3, b"/a/c"), other]
        differs = write_member(tmp_path / f"differs{number}", 1, [1], entries)
        with pytest.raises(StartRefused, match=r"different data at /a.*--enable-v2=false"):
            take_over(differs, CONFIG, with_v2)
    with capture_logs() as logged:
        take_over(differs, CONFIG)
    assert "v2_keys_not_taken_over" in [line["event"] for line in logged]
    assert values(differs) == {b"/a/b": b"2"}


def test_user_of_v2_with_password_needs_users_of_v3(tmp_path: Path) -> None:
    """Otherwise everybody could read the keys."""
    enabled = V2Request(method=b"PUT", path=b"/2/enabled", value=b"true").SerializeToString()
    directory = write_member(tmp_path / "etcd", 1, [1], [LogEntry(term=1, index=2, data=enabled)])
    with pytest.raises(StartRefused, match="enable authentication with etcd's API v3 first"):
        take_over(directory, CONFIG, TakeoverOptions(with_v2=True))


def test_refused_takeover_leaves_no_files(tmp_path: Path) -> None:
    """Etcd needs the space if it is started again. A path that is too long for actd is not left out without notice."""
    directory = write_member(tmp_path / "etcd", 1, [1], [v2_put(2, b"/a" * (PATH_PARTS_MAX + 1))])
    with pytest.raises(StartRefused, match=r"/a/a/a.* has more than 128 parts; delete it with etcd"):
        take_over(directory, CONFIG, TakeoverOptions(with_v2=True))
    assert [path.name for path in directory.iterdir()] == ["member"]


def test_own_log_that_is_cut_to_nothing_is_not_taken_for_etcds(tmp_path: Path) -> None:
    """Some file systems leave such a file after a crash."""
    (tmp_path / "wal").mkdir()
    (tmp_path / "wal" / "0.wal").touch()
    (tmp_path / "identity.json").touch()
    assert find_etcd_data(tmp_path) is None

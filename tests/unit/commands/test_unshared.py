"""`actd unshared`: the export has exactly the writes after the index, or is refused with a remedy."""

import json
import random
import shutil
from collections.abc import Sequence
from contextlib import closing
from itertools import accumulate
from pathlib import Path

import pytest
from typer.testing import CliRunner

from actd.ctl.transfer import _Plan, _read
from actors.supervisor.repair import DATA
from commands import unshared
from config.cluster import StorageConfig
from protocol import timeline
from protocol.commands import CommandKind, Origin, encode_batch
from protocol.entries import LOG_START, Entry, EntryKind, HardState, LogMark, with_time
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import NO_MEMBER, ClusterId, Index, MemberId, StoreId, Term
from protocol.v2 import V2Action, V2Command, encode_v2_command
from protocol.versions import V0_4
from raft.configuration import Configuration
from storage.engine.disk import PosixDisk
from storage.engine.rocksdb import RocksEngine
from storage.kept_data import MARK_FILE, Unshared, move_aside
from storage.mvcc.checksum import rows_checksum
from storage.mvcc.store import MvccStore
from storage.wal.writer import Wal, WalOwner

LARGE = "v" * 20_000
WRITES = ("cut=0", "old=1", "gone=1", "changed=1", "changed=2", "gone", "new=1", "brief=1", "brief", f"new={LARGE}")
AFTER = 4
UNSHARED = {"brief": None, "changed": "2", "gone": None, "new": LARGE}
ALL = {"changed": "2", "cut": "0", "new": LARGE, "old": "1"}


def entry(index: int, write: str, unix_ms: int) -> Entry:
    """Return the entry for `key=value`, the deletion `key`, the compaction `@revision`, or the new `+role`.

    A `/key=value` is one of v2 with a time to live, and `^` is the rise to cluster version 0.4.
    """
    if write == "^":
        return Entry(Term(1), Index(index), EntryKind.CONFIGURATION, Configuration((1,), version=V0_4).encode())
    key, _, value = write.encode().partition(b"=")
    if write.startswith("@"):
        command = [CommandKind.COMPACT, rpc.CompactionRequest(revision=int(write[1:])).SerializeToString()]
    elif write.startswith("+"):
        command = [CommandKind.ROLE_ADD, rpc.AuthRoleAddRequest(name=write[1:]).SerializeToString()]
    elif write.startswith("/"):
        command = [CommandKind.V2, encode_v2_command(V2Command(V2Action.SET, key, value, expires_ns=10**18))]
    elif value:
        command = [CommandKind.PUT, rpc.PutRequest(key=key, value=value).SerializeToString()]
    else:
        command = [CommandKind.DELETE_RANGE, rpc.DeleteRangeRequest(key=key).SerializeToString()]
    data = encode_batch(Origin(1, 1, index), command)
    return Entry(Term(1), Index(index), EntryKind.COMMANDS, with_time(data, unix_ms) if index > 1 else data)


def old_data(
    path: Path,
    applied: int,
    *,
    cut: int = 1,
    after: int = AFTER,
    writes: Sequence[str] = WRITES,
    step_ms: int = 1,
    times: Sequence[int] = (),
) -> Path:
    """Return a marked folder whose store has `applied` entries, and whose log has those after `cut`."""
    data = path / "data"
    data.mkdir()
    times = times or [1000 + index * step_ms for index in range(1, len(writes) + 1)]
    entries = [entry(index, write, times[index - 1]) for index, write in enumerate(writes, 1)]
    with closing(Wal.open(PosixDisk(data), WalOwner(ClusterId(1), MemberId(1), StoreId(5)), 1 << 16)) as log:
        if cut:
            log.set_mark(LogMark(Index(cut), Term(1), b"", "installed"))
        for each in entries[cut:]:
            log.append(HardState(Term(1), NO_MEMBER, Index(0)), (each,))
    with closing(RocksEngine(data, "store", StorageConfig())) as engine:
        store = MvccStore(engine, ClusterId(1), NO_MEMBER)
        for each in entries[:applied]:
            store.apply(each)
        while store.compacting:
            store.compact_step(100)
        engine.flush()
    return data / move_aside(PosixDisk(data), DATA, Unshared(after, 5, 0, "another history"))


def command(*arguments: object, status: int = 0) -> str:
    result = CliRunner().invoke(unshared.app, list(map(str, arguments)))
    assert (result.exit_code, "unexpected" in result.output) == (status, False), result.output
    return result.output


def content(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def exported(folder: Path, *flags: str) -> dict[str, str | None]:
    """Return the values, None for a deleted key. Check that `import` reads them, and that the folder is unchanged."""
    file, before = folder.parents[1] / "export", content(folder)
    command("export", folder, file, *flags)
    assert content(folder) == before
    values = {line["key"]: line.get("value") for line in map(json.loads, file.read_text().splitlines()[1:-1])}
    plan = _Plan()
    with file.open("rb") as opened:
        imported = {write.key.decode(): write.value.decode() for write in _read(opened, None, False, plan)}
    assert imported == {key: value for key, value in values.items() if value is not None}
    assert plan.deleted == len(values) - len(imported)
    file.unlink()
    return values


def refusal(folder: Path, *flags: str) -> str:
    output = command("export", folder, folder.parents[1] / "export", *flags, status=2)
    assert [path.name for path in folder.parents[1].iterdir()] == ["data"]
    return output


@pytest.mark.parametrize("applied", range(1, len(WRITES) + 1))
def test_export_has_the_writes_after_the_index_however_far_the_store_is(tmp_path: Path, applied: int) -> None:
    assert exported(old_data(tmp_path, applied)) == UNSHARED


def test_import_takes_a_time_to_live_of_v2_for_a_lease(tmp_path: Path) -> None:
    command("export", old_data(tmp_path, 1, after=1, writes=("cut=0", "/lock=1", "plain=1")), tmp_path / "export")
    with (tmp_path / "export").open("rb") as file:
        assert [write.key for write in _read(file, None, False, _Plan())] == [b"plain"]


@pytest.mark.parametrize(("after", "expected"), [(0, ALL), (len(WRITES), {})])
def test_export_after_the_first_and_the_last_index(tmp_path: Path, after: int, expected: dict[str, str]) -> None:
    assert exported(old_data(tmp_path, 6, after=after)) == expected


def test_lock_that_a_snapshot_leaves_makes_no_data_directory_of_the_folder(tmp_path: Path) -> None:
    folder = old_data(tmp_path, 6)
    (folder / "lock").touch()
    assert exported(folder, "--all") == ALL


def test_export_prints_the_last_users_and_roles(tmp_path: Path) -> None:
    folder = old_data(tmp_path, 2, after=2, writes=("a=1", "+shared", "+later", "b=1"))
    printed = command("export", folder, tmp_path / "export").splitlines()[2:]
    assert printed == ["  authentication is disabled", "  role 'later' has []", "  role 'shared' has []"]


@pytest.mark.parametrize("seed", range(30))
def test_export_is_exact_or_refused_however_the_clocks_have_jumped(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    times = list(accumulate((rng.choice((1, 1000, 1000, 20_000, -20_000)) for _ in WRITES), initial=10**9))
    folder = old_data(tmp_path, 100, times=times)
    result = CliRunner().invoke(unshared.app, ["export", str(folder), str(tmp_path / "first")])
    assert "does not tell" in result.output or exported(folder) == UNSHARED


def test_export_of_a_restored_side_begins_at_the_revision_without_a_time(tmp_path: Path) -> None:
    assert exported(old_data(tmp_path, 100, cut=1, after=1)) == UNSHARED | {"old": "1"}


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"cut": AFTER + 1}, "no longer has the entries"),
        ({"cut": AFTER}, "does not tell"),
        ({"step_ms": 0}, "does not tell"),
        ({"writes": (*WRITES, "@11")}, "has compacted"),
    ],
)
def test_export_that_would_not_be_exact_is_refused_unless_the_log_was_never_cut(
    tmp_path: Path, options: dict[str, object], reason: str
) -> None:
    folder = old_data(tmp_path, 100, **options)
    assert all(text in refusal(folder) for text in (reason, "--all"))
    assert exported(folder, "--all") == ALL
    shutil.rmtree(folder.parent)
    assert exported(old_data(tmp_path, 100, **(options | {"cut": 0}))) == UNSHARED


@pytest.mark.parametrize("cut", [0, 1])
@pytest.mark.parametrize("other", ["term", "timeline"])
def test_store_of_another_history_is_not_continued_with_the_log(tmp_path: Path, other: str, cut: int) -> None:
    folder = old_data(tmp_path, 2, cut=cut)
    forked = Configuration((1,), version=V0_4).branched(timeline.Origin.FORK, LOG_START, Index(0), 1 << 40, 1)
    last = Entry(Term(1), Index(3), EntryKind.CONFIGURATION, forked.encode())
    with closing(RocksEngine(folder, "store", StorageConfig())) as engine:
        store = MvccStore(engine, ClusterId(1), NO_MEMBER)
        store.apply(entry(3, "other=1", 1003)._replace(term=Term(9)) if other == "term" else last)
        engine.flush()
    assert "do not belong together" in refusal(folder, "--all")


@pytest.mark.parametrize("cut", [0, 1])
def test_log_that_ends_before_its_store_does_not_stand_in_for_it(tmp_path: Path, cut: int) -> None:
    folder = old_data(tmp_path, 6, cut=cut, writes=WRITES[:6])
    with closing(RocksEngine(folder, "store", StorageConfig())) as engine:
        MvccStore(engine, ClusterId(1), NO_MEMBER).apply(entry(7, "late=1", 1007))
    assert all("--without-log" in refusal(folder, *flags) for flags in ((), ("--all",)))
    assert "late" in exported(folder, "--without-log")


@pytest.mark.parametrize("cut", [0, 1])
def test_changed_row_is_replaced_from_a_whole_log_or_refused(tmp_path: Path, cut: int) -> None:
    folder = old_data(tmp_path, 3, cut=cut, after=2, writes=("cut=0", "^", "account=balance=100"))
    with closing(RocksEngine(folder, "store", StorageConfig())) as engine:
        store = MvccStore(engine, ClusterId(1), NO_MEMBER)
        store.complete_checksum(rows_checksum(engine) - store.state().checksum)
        engine.write([(key, row.replace(b"=100", b"=900")) for key, row in engine.scan(b"A", b"z")])
    assert "checksum" in refusal(folder, "--without-log")
    assert exported(folder, "--readable")["account"] == "balance=900"
    assert "checksum" in refusal(folder) if cut else exported(folder) == {"account": "balance=100"}


def test_compaction_that_only_the_log_has_hides_no_deletion(tmp_path: Path) -> None:
    assert exported(old_data(tmp_path, 6, writes=(*WRITES, "@11"))) == UNSHARED


@pytest.mark.parametrize("cut", [0, 1])
@pytest.mark.parametrize("is_missing", [False, True])
def test_damaged_store_is_replaced_by_a_whole_log_or_refused(tmp_path: Path, cut: int, is_missing: bool) -> None:
    folder = old_data(tmp_path, 6, cut=cut)
    for path in (folder / "store").glob("*.sst"):
        path.write_bytes(bytes(byte ^ 1 for byte in path.read_bytes()))
    if is_missing:
        shutil.rmtree(folder / "store")
    if cut:
        assert "store" in refusal(folder)
    else:
        assert exported(folder) == UNSHARED


@pytest.mark.parametrize("size", [900, 20_000], ids=["among the keys", "in a large value"])
def test_readable_keys_of_a_damaged_store_are_exported_on_request(tmp_path: Path, size: int) -> None:
    values = {f"k{at:02}": random.Random(at).randbytes(size // 2).hex() for at in range(60)}
    folder = old_data(tmp_path, 60, cut=60, after=0, writes=[f"{key}={value}" for key, value in values.items()])
    table = max((folder / "store").glob("*.sst"), key=lambda path: path.stat().st_size)
    with table.open("r+b") as file:
        file.seek(table.stat().st_size // 4)
        file.write(b"damage")
    assert "--readable" in refusal(folder)
    found = exported(folder, "--readable")
    assert 45 < len(found) < 60
    assert list(found) == sorted(found)
    assert found.items() <= values.items()


def test_log_that_has_lost_its_end_is_refused_and_the_store_alone_can_be_exported(tmp_path: Path) -> None:
    folder = old_data(tmp_path, 4)
    path = max((folder / "wal").iterdir())
    data = path.read_bytes()
    path.write_bytes(data[: len(data.rstrip(b"\0")) - 5000].ljust(len(data), b"\0"))
    assert "--without-log" in refusal(folder)
    assert "--without-log" in refusal(folder, "--all")
    assert exported(folder, "--without-log") == {"changed": "1", "cut": "0", "gone": "1", "old": "1"}


def test_folder_is_listed_until_it_is_dismissed_also_with_a_damaged_mark(tmp_path: Path) -> None:
    folder = old_data(tmp_path, 6)
    (folder.parent / "identity.json").touch()
    assert f"{folder}: the writes after entry 4, moved aside at 1970" in command("list", folder.parent)
    (folder / MARK_FILE).write_text("{")
    assert "is damaged" in command("list", folder.parent)
    assert "--all" in refusal(folder)
    command("dismiss", folder)
    assert command("list", folder.parent) == "No folder has unshared writes.\n"
    assert "is no folder with unshared writes" in command("dismiss", folder, status=2)
    assert exported(folder, "--all") == ALL

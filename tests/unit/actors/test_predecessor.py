"""A store that a copy has replaced is marked if the two contradict each other, and only then."""

from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from unittest.mock import Mock, patch

import msgpack
import pytest

from actors.applier.damage import UNAGREED_FILE
from actors.applier.predecessor import Predecessor
from actors.runtime.actor import ActorMetrics
from actors.runtime.internal_errors import InternalErrors
from backup.replay import begin_new_cluster
from config.cluster import StorageConfig
from protocol.commands import CommandKind, Origin, encode_batch
from protocol.entries import Entry, EntryKind, LogPosition, with_time
from protocol.errors import Corruption, DiskFailed
from protocol.messages.raft_applier import DirectoryBound
from protocol.protobuf import rpc_pb2 as rpc
from protocol.timeline import EMPTY_LINEAGE, Times, branched
from protocol.timeline import Origin as TimelineOrigin
from protocol.types import NO_MEMBER, ClusterId, Index, Term
from protocol.v2 import V2Action, V2Command, encode_v2_command
from protocol.versions import V0_4
from storage.engine.disk import PosixDisk
from storage.engine.rocksdb import RocksEngine
from storage.kept_data import (
    BEHIND_FILE,
    LOGGED_FILE,
    MARK_FILE,
    Unshared,
    move_aside,
    read_mark,
    write_mark,
)
from storage.mvcc.records import LINEAGE_KEY, LOST, LOST_KEY, lease_key, log_key
from storage.mvcc.store import MvccStore
from storage.snapshot_dirs import STAGE_DIR
from storage.volumes import UNLIMITED_BYTES

KEPT = "damaged.1"


def put(key: str, value: str) -> list[int | bytes]:
    return [CommandKind.PUT, rpc.PutRequest(key=key.encode(), value=value.encode()).SerializeToString()]


def delete(key: str, end: str = "") -> list[int | bytes]:
    request = rpc.DeleteRangeRequest(key=key.encode(), range_end=end.encode())
    return [CommandKind.DELETE_RANGE, request.SerializeToString()]


def compact(revision: int) -> list[int | bytes]:
    return [CommandKind.COMPACT, rpc.CompactionRequest(revision=revision).SerializeToString()]


def role(name: str) -> list[int | bytes]:
    return [CommandKind.ROLE_ADD, rpc.AuthRoleAddRequest(name=name).SerializeToString()]


def user(name: str, password: str) -> list[int | bytes]:
    return [CommandKind.USER_ADD, rpc.AuthUserAddRequest(name=name, hashedPassword=password).SerializeToString()]


def grant(name: str, role: str) -> list[int | bytes]:
    return [CommandKind.USER_GRANT_ROLE, rpc.AuthUserGrantRoleRequest(user=name, role=role).SerializeToString()]


def drop(role: str) -> list[int | bytes]:
    return [CommandKind.ROLE_DELETE, rpc.AuthRoleDeleteRequest(role=role).SerializeToString()]


def permit(key: str) -> list[int | bytes]:
    """Add a role that may read `key`."""
    request = rpc.AuthRoleGrantPermissionRequest(name="r", perm={"key": key.encode()})
    return [*role("r"), CommandKind.ROLE_GRANT_PERMISSION, request.SerializeToString()]


def password(name: str) -> list[int | bytes]:
    request = rpc.AuthUserChangePasswordRequest(name=name, hashedPassword="BBBB")
    return [CommandKind.USER_CHANGE_PASSWORD, request.SerializeToString()]


def lease(ttl_s: int) -> list[int | bytes]:
    return [CommandKind.LEASE_GRANT, rpc.LeaseGrantRequest(ID=7, TTL=ttl_s).SerializeToString()]


def v2(expires_ns: int) -> list[int | bytes]:
    return [CommandKind.V2, encode_v2_command(V2Command(V2Action.SET, b"/lock", expires_ns=expires_ns))]


def store_with(root: Path, path: str, commands: list[list[int | bytes]], last_ms: int = 0) -> MvccStore:
    """Return an open store with many keys, which need several slices, and then `commands`; the last `last_ms` later."""
    (root / path).mkdir(parents=True)
    store = MvccStore(RocksEngine(root, path, StorageConfig()), ClusterId(1), NO_MEMBER)
    store.version, store.auth.notes_passwords = V0_4, True
    for index, command in enumerate([*(put(f"key {at}", "") for at in range(300)), *commands], 1):
        unix_ms = 1000 + index + last_ms * (index == 300 + len(commands))
        data = with_time(encode_batch(Origin(1, 1, index), command), unix_ms)
        store.apply(Entry(Term(1), Index(index), EntryKind.COMMANDS, data))
    return store


def compare(root: Path, copy: MvccStore, slices: int = 10_000, bound_by: int | None = None) -> str:
    """Run as after a start, and return the reason in the mark."""
    disk, opener = PosixDisk(root), partial(RocksEngine, root, config=StorageConfig(), read_only=True)
    predecessor = Predecessor(disk, opener, lambda: 0, InternalErrors(ActorMetrics()))
    predecessor.store_opened(copy, UNLIMITED_BYTES)
    if bound_by:
        predecessor.on_bound(DirectoryBound(commit=Index(bound_by)))
    for _ in range(slices):
        if predecessor.has_work(copy):
            predecessor.advance(copy)
    predecessor.cancel()
    mark = read_mark(disk, KEPT)
    return mark.reason if mark else ""


TEAM = [role("team"), *(each for name in "abc" for each in (user(name, "AAAA"), grant(name, "team")))]


@pytest.mark.parametrize("is_recovered", [False, True])
@pytest.mark.parametrize(
    ("old", "new", "found"),
    [
        ([put("last", "100")], [put("last", "100"), put("last", "900"), put("more", ""), role("later")], ""),
        ([put("last", "100")], [put("last", "900")], "another value for b'last'"),
        ([put("last", "1" * 50_000)], [put("last", "9" * 50_000)], "another value for b'last'"),
        ([put("last", "100")], [put("last", "900"), put("last", "901")], "b'last' at revision 302"),
        ([put("last", "100")], [put("lasu", "100")], "another value for b'lasu'"),
        ([put("last", "100"), put("last", "200")], [put("last", "100")], ""),
        ([role("reader")], [role("writer")], "other users or roles"),
        ([role("reader"), role("writer")], [role("reader"), delete("no such key")], "other users or roles"),
        ([role("reader"), role("writer")], [role("reader")], ""),
        ([delete("key 7")], [delete("key 7", "key 71")], "lost the key b'key 70'"),
        ([delete("key 7")], [delete("key 7", "key 71"), compact(302)], "lost the key b'key 70'"),
        ([delete("key 7")], [delete("key 7"), delete("key 70")], ""),
        ([delete("key 7")], [delete("key 7"), delete("key 70"), put("more", ""), compact(304)], ""),
        ([put("last", "100")], [delete("no such key")], "revision 301, although"),
        ([put("last", "100"), compact(302)], [put("lasu", "100"), compact(302)], "another value for b'lasu'"),
        ([delete("key 7", "key 71")], [delete("key 7")], "another value for b'key 70'"),
        ([role("reader")], [role("writer"), user("later", "AAAA")], "other users or roles"),
        ([user("u", "AAAA"), permit("a")], [user("u", "AAAA"), permit("b"), password("u")], "other users or roles"),
        ([user("u", "AAAA"), permit("a")], [user("u", "AAAA"), permit("a"), password("u")], ""),
        ([user("app", "AAAA")], [user("app", "AAAB"), role("later")], "other users or roles"),
        (TEAM, [*TEAM, drop("team")], ""),
        ([lease(600)], [lease(20)], "time to live for the lease 7"),
        ([v2(10**18)], [v2(10**18 + 1), put("a", ""), compact(303)], "change of v2 at revision 302"),
        ([v2(10**18)], [v2(0)], "change of v2 at revision 302"),
        ([v2(10**18)], [v2(10**18), v2(0), compact(303)], ""),
    ],
    ids=[
        *("later writes", "value", "large value", "overwritten value", "key", "the copy is behind", "rights"),
        *("skipped change of rights", "the copy is behind with rights"),
        *("deleted too much", "and compacted", "later deletion", "compacted later deletion", "skipped write"),
        *("key before a common compaction", "deleted too little", "rights and a later user"),
        *("rights and a later password", "later password", "password"),
        *("later deletion of a role", "lease", "time to live of v2", "no time to live", "later time to live"),
    ],
)
def test_only_the_same_version_with_other_contents_is_a_contradiction(
    tmp_path: Path, old: list[list[int | bytes]], new: list[list[int | bytes]], found: str, *, is_recovered: bool
) -> None:
    kept, copy = store_with(tmp_path, f"{KEPT}/store", old), store_with(tmp_path, "store", new)
    while copy.compacting:
        copy.compact_step(1000)
    if is_recovered and copy.applied >= kept.applied and copy.revision >= kept.revision:
        last = LogPosition(Term(1), kept.applied)
        lineage = branched(EMPTY_LINEAGE, TimelineOrigin.RECOVERY, last, last.index, 1, 1)
        copy.engine.write([(LINEAGE_KEY, msgpack.packb(lineage)), (LOST_KEY, LOST.pack(kept.revision, 10**9))])
        kept.apply(Entry(Term(2), Index(kept.applied + 1), EntryKind.NOOP, b""))  # the survivor has missed an election
        kept.engine.write([(LINEAGE_KEY, msgpack.packb(lineage[:1]))])
    kept.engine.close()
    with closing(copy.engine):
        reason = compare(tmp_path, copy)
    assert found in reason
    assert bool(reason) == bool(found)


@pytest.mark.parametrize("value", ["100", "900"])
def test_store_with_writes_of_its_own_is_compared_up_to_them(tmp_path: Path, value: str) -> None:
    store_with(tmp_path, f"{KEPT}/store", [put("account", "100"), put("side", "old")]).engine.close()
    write_mark(PosixDisk(tmp_path), KEPT, Unshared(301, 5, 0, "parted"))
    copy = store_with(tmp_path, "store", [put("account", value), put("side", "recovered")], last_ms=2000)
    with closing(copy.engine):
        reason = compare(tmp_path, copy)
    assert reason == "parted" if value == "100" else "b'account'" in reason


def test_rights_of_a_parted_store_are_compared_and_its_own_writes_stay_known(tmp_path: Path) -> None:
    store_with(tmp_path, f"{KEPT}/store", [role("reader"), put("side", "old")]).engine.close()
    write_mark(PosixDisk(tmp_path), KEPT, Unshared(301, 5, 0, "parted"))
    copy = store_with(tmp_path, "store", [role("writer")])
    with closing(copy.engine):
        assert "other users or roles" in compare(tmp_path, copy)
    assert (mark := read_mark(PosixDisk(tmp_path), KEPT))
    assert mark.after == 301


@pytest.mark.parametrize("is_early", [False, True], ids=["by a snapshot", "by the log"])
@pytest.mark.parametrize("is_logged", [False, True], ids=["applied", "only logged"])
@pytest.mark.parametrize(
    ("old_terms", "terms", "first", "is_other"),
    [
        ([5, 5], [5, 5, 8], 0, False),
        ([5, 5], [7, 7, 8], 0, True),
        ([5, 5, 5], [3], 0, True),
        ([1, 1, 1], [3], 0, True),
        ([5, 5], [7, 7, 8], 302, True),
        ([5, 5], [7, 7, 8], 1, False),
    ],
    ids=["same", "rolled back", "and shorter", "within one term", "and recovered", "in the new log of a restore"],
)
def test_terms_show_another_history_although_its_keys_do_not(
    tmp_path: Path,
    old_terms: list[int],
    terms: list[int],
    first: int,
    *,
    is_other: bool,
    is_early: bool,
    is_logged: bool,
) -> None:
    def apply(store: MvccStore, terms: list[int]) -> None:
        for term in terms:
            store.apply(Entry(Term(term), Index(store.applied + 1), EntryKind.NOOP, b""))

    old, copy = store_with(tmp_path, f"{KEPT}/store", []), store_with(tmp_path, "store", [])
    lineage = branched(EMPTY_LINEAGE, TimelineOrigin.RECOVERY, LogPosition(Term(7), Index(302)), Index(302), 1, 1)
    lineage = (lineage[0], lineage[1]._replace(first=Index(first)))
    old.engine.write([(LINEAGE_KEY, msgpack.packb(lineage[:1]))])
    if is_logged and first != 1:  # a repair notes nothing of the log of another timeline
        (tmp_path / KEPT / LOGGED_FILE).write_text(f"[{old_terms[-1]}, {300 + len(old_terms)}]")
    else:
        apply(old, old_terms)
    old.engine.close()
    disk, opener = PosixDisk(tmp_path), partial(RocksEngine, tmp_path, config=StorageConfig(), read_only=True)
    predecessor = Predecessor(disk, opener, lambda: 0, InternalErrors(ActorMetrics()))
    with closing(copy.engine):
        predecessor.store_opened(copy, UNLIMITED_BYTES)
        predecessor.on_bound(DirectoryBound(commit=Index(300 + len(terms))))
        for part in ([], terms) if is_early else (terms,):
            apply(copy, part)
            copy.engine.write([(LINEAGE_KEY, msgpack.packb(lineage[: 1 + bool(first and part)]))])
            while predecessor.has_work(copy):
                predecessor.advance(copy)
    assert (tmp_path / KEPT / "store" / "COMPARED").exists()
    assert (read_mark(disk, KEPT) is not None) == is_other


@pytest.mark.parametrize(("bound_by", "is_marked"), [(None, False), (301, False), (300, True)])
def test_copy_that_has_caught_up_before_the_end_of_the_old_log_has_another_history(
    tmp_path: Path, bound_by: int | None, *, is_marked: bool
) -> None:
    """Its term is lower, and no store is left, so nothing else shows that."""
    (tmp_path / KEPT / "wal").mkdir(parents=True)
    (tmp_path / KEPT / LOGGED_FILE).write_text("[9, 400]")
    copy = store_with(tmp_path, "store", [])
    with closing(copy.engine):
        assert ("without the entry 400" in compare(tmp_path, copy, bound_by=bound_by)) == is_marked
    assert (tmp_path / KEPT / LOGGED_FILE).exists() != is_marked, "until then each start goes on with it"


@pytest.mark.parametrize("snapshots", [1, 2])
@pytest.mark.parametrize("key", ["acknowledged", "after the rollback"])
def test_store_that_was_only_behind_is_compared_before_it_is_deleted(tmp_path: Path, key: str, snapshots: int) -> None:
    """Members that resume with their memory stay in their term, and a compaction has deleted the times."""
    store_with(tmp_path, f"{KEPT}/store", [put("acknowledged", "")]).engine.close()
    (tmp_path / KEPT / BEHIND_FILE).touch()
    (tmp_path / STAGE_DIR).mkdir()
    if snapshots > 1:
        store_with(tmp_path, "damaged.2/store", [put(key, "")]).engine.close()
        (tmp_path / "damaged.2" / BEHIND_FILE).touch()
    copy = store_with(tmp_path, "store", [put(key, ""), put("later", ""), compact(303)])
    while copy.compacting:
        copy.compact_step(1000)
    with closing(copy.engine):
        assert bool(compare(tmp_path, copy)) == (tmp_path / KEPT).exists() == (key != "acknowledged")
    assert not (tmp_path / "damaged.2").exists()


@pytest.mark.parametrize("value", ["100", "900"])
def test_comparison_in_a_dispute_marks_the_old_store_and_ends_nothing(tmp_path: Path, value: str) -> None:
    store_with(tmp_path, f"{KEPT}/store", [put("last", "100")]).engine.close()
    (tmp_path / KEPT / BEHIND_FILE).touch()
    copy, disk = store_with(tmp_path, "store", [put("last", value)]), PosixDisk(tmp_path)
    opener = partial(RocksEngine, tmp_path, config=StorageConfig(), read_only=True)
    predecessor = Predecessor(disk, opener, lambda: 0, InternalErrors(ActorMetrics()))
    with closing(copy.engine), patch.object(MvccStore, "is_copy", True):
        predecessor.store_opened(copy, UNLIMITED_BYTES)
        assert (copy.is_corrupt, predecessor.has_work(copy)) == (True, False)
        for _ in range(2):
            predecessor.note_dispute()
            while predecessor.has_work(copy):
                predecessor.advance(copy)
        assert (tmp_path / KEPT).exists()
        assert (read_mark(disk, KEPT) is None) == (value == "100")
        predecessor.note_only_witness()  # the member that has objected loses its disk
        effects = predecessor.confirm(copy, lambda: ["verified"])
        while predecessor.has_work(copy):
            effects += predecessor.advance(copy)
        assert ("verified" in effects, copy.is_corrupt) == (value == "100", value != "100")


@pytest.mark.parametrize("value", ["100", "900"])
def test_store_whose_room_is_needed_is_compared_first_and_holds_only_that_copy(tmp_path: Path, value: str) -> None:
    store_with(tmp_path, f"{KEPT}/store", [put("last", "100")]).engine.close()
    (tmp_path / KEPT / BEHIND_FILE).touch()
    (tmp_path / STAGE_DIR).mkdir()
    opener = partial(RocksEngine, tmp_path, config=StorageConfig(), read_only=True)
    predecessor = Predecessor(PosixDisk(tmp_path), opener, lambda: 0, InternalErrors(ActorMetrics()))
    copy = store_with(tmp_path, "store", [put("last", value)])
    with closing(copy.engine), patch.object(MvccStore, "is_copy", True):
        predecessor.store_opened(copy, 0)
        predecessor.note_only_witness()
    assert (tmp_path / KEPT).exists() == copy.is_unconfirmed == (value == "900")
    with closing((copy := store_with(tmp_path, "right", [put("last", "100")])).engine):
        assert ("the present one agrees" in compare(tmp_path, copy)) == (value == "900")
        predecessor.cancel()
        assert predecessor.confirm(copy, lambda: [Mock()])


@pytest.mark.parametrize("version", [3, V0_4])
def test_contradiction_holds_a_later_check_only_if_none_has_come_before_it(tmp_path: Path, version: int) -> None:
    store_with(tmp_path, f"{KEPT}/store", [put("last", "100")]).engine.close()
    with closing((copy := store_with(tmp_path, "store", [put("last", "900")])).engine):
        copy.version = version
        assert compare(tmp_path, copy)
        predecessor = Predecessor(PosixDisk(tmp_path), Mock(), lambda: 0, InternalErrors(ActorMetrics()))
        predecessor.note_only_witness()
        assert bool(predecessor.confirm(copy, lambda: [Mock()])) == (version == V0_4)


def test_store_is_kept_and_marked_if_its_copy_contradicts_itself(tmp_path: Path) -> None:
    store_with(tmp_path, f"{KEPT}/store", []).engine.close()
    (tmp_path / KEPT / BEHIND_FILE).touch()
    disk, opener = PosixDisk(tmp_path), partial(RocksEngine, tmp_path, config=StorageConfig(), read_only=True)
    predecessor = Predecessor(disk, opener, lambda: 0, InternalErrors(ActorMetrics()))
    with closing((copy := store_with(tmp_path, "store", [])).engine):
        predecessor.store_opened(copy, UNLIMITED_BYTES)
        predecessor.note_inconsistent()
        while predecessor.has_work(copy):
            predecessor.advance(copy)
    assert "contradict each other" in read_mark(disk, KEPT).reason


def test_key_without_its_lease_is_a_contradiction(tmp_path: Path) -> None:
    lock = [lease(60), [CommandKind.PUT, rpc.PutRequest(key=b"lock", lease=7).SerializeToString()]]
    store_with(tmp_path, f"{KEPT}/store", lock).engine.close()
    with closing((copy := store_with(tmp_path, "store", lock)).engine):
        copy.engine.write([(lease_key(7), None)])
        assert "lost the lease 7" in compare(tmp_path, copy)


def test_store_whose_room_is_needed_stays_beside_a_copy_that_is_not_as_far(tmp_path: Path) -> None:
    store_with(tmp_path, f"{KEPT}/store", [put("last", "100")]).engine.close()
    (tmp_path / KEPT / BEHIND_FILE).touch()
    (tmp_path / STAGE_DIR).mkdir()
    opener = partial(RocksEngine, tmp_path, config=StorageConfig(), read_only=True)
    with closing((copy := store_with(tmp_path, "store", [])).engine):
        Predecessor(PosixDisk(tmp_path), opener, lambda: 0, InternalErrors(ActorMetrics())).make_room(copy)
    assert (tmp_path / KEPT / "store").exists()


def test_history_is_compared_past_a_damaged_block(tmp_path: Path) -> None:
    store_with(tmp_path, f"{KEPT}/store", [put("last", "100")]).engine.close()
    get, scan = RocksEngine.get, RocksEngine.scan

    def checked(engine: RocksEngine, key: bytes) -> bytes:
        if key == log_key(5, 0) and engine is not copy.engine:
            raise Corruption("a block has a wrong checksum")
        return key

    with (
        closing((copy := store_with(tmp_path, "store", [put("last", "900"), put("last", "901")])).engine),
        patch.object(RocksEngine, "get", lambda engine, key: get(engine, checked(engine, key))),
        patch.object(RocksEngine, "scan", lambda at, *span: ((checked(at, key), row) for key, row in scan(at, *span))),
    ):
        assert "b'last' at revision 302" in compare(tmp_path, copy)


def test_store_whose_room_is_needed_stays_if_the_copy_cannot_be_read(tmp_path: Path) -> None:
    store_with(tmp_path, f"{KEPT}/store", [put("last", "100")]).engine.close()
    (tmp_path / KEPT / BEHIND_FILE).touch()
    (tmp_path / STAGE_DIR).mkdir()
    opener = partial(RocksEngine, tmp_path, config=StorageConfig(), read_only=True)
    predecessor = Predecessor(PosixDisk(tmp_path), opener, lambda: 0, InternalErrors(ActorMetrics()))
    engine = Mock(get=Mock(side_effect=Corruption("a block has a wrong checksum")))
    predecessor.store_opened(Mock(engine=engine, state=lambda: Mock(size=0)), 0)
    assert engine.get.called
    assert (tmp_path / KEPT / "store").exists()


def test_at_version_0_3_the_old_store_stays_until_the_copy_is_scrubbed(tmp_path: Path) -> None:
    store_with(tmp_path, f"{KEPT}/store", [put("last", "100")]).engine.close()
    (tmp_path / KEPT / BEHIND_FILE).touch()
    predecessor = Predecessor(PosixDisk(tmp_path), Mock(), lambda: 0, InternalErrors(ActorMetrics()))
    copy = Mock(version=3, is_copy=False, applied=1, state=lambda: Mock(size=0))
    predecessor.store_opened(copy, UNLIMITED_BYTES)
    for is_scrubbed in (False, True):
        predecessor.is_scrubbed = Mock(return_value=is_scrubbed)
        assert (predecessor.has_work(copy), copy.is_unconfirmed) == (is_scrubbed, False)


def test_folder_of_a_repair_is_compared_although_a_snapshot_has_come_since(tmp_path: Path) -> None:
    store_with(tmp_path, f"{KEPT}/store", [put("acknowledged", "")]).engine.close()
    (tmp_path / KEPT / LOGGED_FILE).write_text("[0, 0]")
    (tmp_path / "damaged.2").mkdir()
    copy = store_with(tmp_path, "store", [put("after the rollback", "")])
    with closing(copy.engine):
        assert compare(tmp_path, copy)


def test_store_is_kept_until_it_is_compared_also_if_its_copy_is_damaged_too(tmp_path: Path) -> None:
    for value in ("100", "900"):
        store_with(tmp_path, "store", [put("last", value)]).engine.close()
        move_aside(PosixDisk(tmp_path), ("store",))
    predecessor = Predecessor(PosixDisk(tmp_path), Mock(), lambda: 0, InternalErrors(ActorMetrics()))
    predecessor.note_only_witness()
    copy = store_with(tmp_path, "store", [put("last", "900")])
    with closing(copy.engine):
        assert "another value" in compare(tmp_path, copy)
        assert not predecessor.confirm(copy, lambda: [Mock()])


def test_damaged_store_is_marked_if_a_difference_was_undecided(tmp_path: Path) -> None:
    store_with(tmp_path, f"{KEPT}/store", []).engine.close()
    (tmp_path / KEPT / UNAGREED_FILE).write_text("doubted")
    copy = store_with(tmp_path, "store", [])
    with closing(copy.engine):
        assert "no witness has decided" in compare(tmp_path, copy)


def test_own_writes_after_a_recovery_contradict_nothing(tmp_path: Path) -> None:
    own = [put("key 1", "own"), delete("key 2"), put("own", ""), role("own"), compact(304)]
    lineage = branched(EMPTY_LINEAGE, TimelineOrigin.RECOVERY, LogPosition(Term(1), Index(300)), Index(300), 1, 1)
    write = [(LINEAGE_KEY, msgpack.packb(lineage)), (LOST_KEY, LOST.pack(301, 10**9))]
    old, copy = store_with(tmp_path, f"{KEPT}/store", own), store_with(tmp_path, "store", [put("key 3", "other")])
    with closing(old.engine):
        while old.compacting:
            old.compact_step(1000)
        old.engine.write([(LINEAGE_KEY, msgpack.packb(lineage[:1]))])
    write_mark(PosixDisk(tmp_path), KEPT, Unshared(300, 5, 0, "parted"))
    with closing(copy.engine):
        copy.engine.write(write)
        assert compare(tmp_path, copy) == "parted"


def test_revision_that_a_restore_has_raised_contradicts_nothing(tmp_path: Path) -> None:
    old, copy = store_with(tmp_path, f"{KEPT}/store", []), store_with(tmp_path, "store", [put("later", "")])
    with closing(old.engine):
        begin_new_cluster(old, 2, 10**9, 0)
    with closing(copy.engine):
        assert not compare(tmp_path, copy)


def test_times_that_stand_still_show_no_common_past(tmp_path: Path) -> None:
    store_with(tmp_path, f"{KEPT}/store", [put("side", "old")], last_ms=-100).engine.close()
    write_mark(PosixDisk(tmp_path), KEPT, Unshared(300, 5, 0, "parted"))
    copy = store_with(tmp_path, "store", [put("other side", "")], last_ms=-100)
    with closing(copy.engine):
        assert compare(tmp_path, copy) == "parted"


@pytest.mark.parametrize("later_ms", [0, 2000])
def test_deletion_contradicts_a_parted_store_only_in_their_common_past(tmp_path: Path, later_ms: int) -> None:
    store_with(tmp_path, f"{KEPT}/store", [delete("key 7"), put("side", "old")]).engine.close()
    write_mark(PosixDisk(tmp_path), KEPT, Unshared(301, 5, 0, "parted"))
    copy = store_with(tmp_path, "store", [delete("key 7", "key 71")], last_ms=later_ms)
    with closing(copy.engine):
        assert ("lost the key" in compare(tmp_path, copy)) == (not later_ms)


@pytest.mark.parametrize(("commit", "is_contradiction"), [(300, False), (301, True)])
def test_entries_after_the_branch_contradict_nothing_also_without_a_mark(
    tmp_path: Path, commit: int, *, is_contradiction: bool
) -> None:
    """The expiry of a lease is no write of a client, so it leaves no mark."""
    old = store_with(tmp_path, f"{KEPT}/store", [put("last", "100")]).engine
    copy = store_with(tmp_path, "store", [put("last", "900"), put("more", ""), compact(303)])
    while copy.compacting:
        copy.compact_step(1000)
    last = LogPosition(Term(1), Index(commit))
    lineage = branched(EMPTY_LINEAGE, TimelineOrigin.RECOVERY, last, last.index, 1, 1, Times(commit_ms=1000 + commit))
    with closing(old):
        old.write([(LINEAGE_KEY, msgpack.packb(lineage[:1]))])
    with closing(copy.engine):
        copy.engine.write([(LINEAGE_KEY, msgpack.packb(lineage))])
        assert bool(compare(tmp_path, copy)) == is_contradiction


@pytest.mark.parametrize(("highest_ms", "is_contradiction"), [(1300, False), (1301, True)])
def test_two_sides_can_use_a_revision_in_the_same_millisecond(
    tmp_path: Path, highest_ms: int, *, is_contradiction: bool
) -> None:
    last = LogPosition(Term(1), Index(300))
    lineage = branched(EMPTY_LINEAGE, TimelineOrigin.FORCE, last, last.index, 1, 1, Times(highest_ms=highest_ms))
    with closing(store_with(tmp_path, f"{KEPT}/store", [put("here", "")]).engine) as old:
        old.write([(LINEAGE_KEY, msgpack.packb(lineage[:1]))])
    copy = store_with(tmp_path, "store", [put("there", "")])
    with closing(copy.engine):
        copy.engine.write([(LINEAGE_KEY, msgpack.packb(lineage))])
        assert bool(compare(tmp_path, copy)) == is_contradiction


@pytest.mark.parametrize(("shared", "is_contradiction"), [(301, False), (302, True)])
def test_revision_that_a_recovery_has_skipped_is_not_common(
    tmp_path: Path, shared: int, *, is_contradiction: bool
) -> None:
    store_with(tmp_path, f"{KEPT}/store", [put("here", "")]).engine.close()
    write_mark(PosixDisk(tmp_path), KEPT, Unshared(300, 0, 0, ""))
    copy = store_with(tmp_path, "store", [put("there", "")])
    with closing(copy.engine):
        copy.engine.write([(LOST_KEY, LOST.pack(shared, 10**9))])
        assert bool(compare(tmp_path, copy)) == is_contradiction


def test_store_of_a_recovery_that_is_taken_back_contradicts_nothing(tmp_path: Path) -> None:
    lineage = branched(EMPTY_LINEAGE, TimelineOrigin.RECOVERY, LogPosition(Term(1), Index(300)), Index(300), 1, 1)
    with closing(store_with(tmp_path, f"{KEPT}/store", [put("last", "100")]).engine) as old:
        old.write([(LINEAGE_KEY, msgpack.packb(lineage))])
    copy = store_with(tmp_path, "store", [delete("no such key")])
    with closing(copy.engine):
        copy.engine.write([(LINEAGE_KEY, msgpack.packb(lineage[:1]))])
        assert not compare(tmp_path, copy)


@pytest.mark.parametrize("is_known", [False, True])
def test_bad_sector_of_the_old_store_is_read_once_at_most(tmp_path: Path, *, is_known: bool) -> None:
    error, old = Exception("IO error: While pread offset 0 len 9"), store_with(tmp_path, f"{KEPT}/store", []).engine
    failed = Mock(side_effect=error)
    bad = Mock(wraps=old, get=lambda key: failed() if key.startswith(b"k") else old.get(key), close=lambda: None)
    if is_known:
        (tmp_path / KEPT / "store" / "UNREADABLE").write_text(str(error))
    copy = store_with(tmp_path, "store", [])
    with closing(old), closing(copy.engine):
        for _ in range(2):  # also after a restart
            predecessor = Predecessor(PosixDisk(tmp_path), lambda _: bad, lambda: 0, InternalErrors(ActorMetrics()))
            predecessor.store_opened(copy, UNLIMITED_BYTES)
            while predecessor.has_work(copy):
                predecessor.advance(copy)
    assert failed.call_count == (not is_known)


@pytest.mark.parametrize("is_only_witness", [False, True])
def test_store_that_cannot_be_compared_is_marked_if_no_other_has_confirmed_the_copy(
    tmp_path: Path, *, is_only_witness: bool
) -> None:
    store_with(tmp_path, f"{KEPT}/store", []).engine.close()
    (tmp_path / KEPT / "store" / "CURRENT").write_text("damaged")
    if is_only_witness:
        Predecessor(PosixDisk(tmp_path), Mock(), lambda: 0, InternalErrors(ActorMetrics())).note_only_witness()
    copy = store_with(tmp_path, "store", [])
    with closing(copy.engine):
        assert bool(compare(tmp_path, copy)) == is_only_witness


@pytest.mark.parametrize("value", ["100", "900"])
def test_only_witness_confirms_a_copy_after_the_comparison_or_a_dismissal(tmp_path: Path, value: str) -> None:
    store_with(tmp_path, f"{KEPT}/store", [put("last", "100")]).engine.close()
    copy, verify = store_with(tmp_path, "store", [put("last", value)]), Mock(return_value=[])
    opener = partial(RocksEngine, tmp_path, config=StorageConfig(), read_only=True)
    with closing(copy.engine):
        for starts in (1, 2):
            predecessor = Predecessor(PosixDisk(tmp_path), opener, lambda: 0, InternalErrors(ActorMetrics()))
            predecessor.store_opened(copy, UNLIMITED_BYTES)
            assert copy.is_unconfirmed == (starts == 1 or value != "100")
            if starts == 1:
                predecessor.note_only_witness()
            predecessor.confirm(copy, verify)
            assert starts == 2 or not verify.called
            while predecessor.has_work(copy):
                predecessor.advance(copy)
            assert verify.call_count == starts * (value == "100")
            assert copy.is_unconfirmed == (value != "100")
        (tmp_path / KEPT / MARK_FILE).unlink(missing_ok=True)
        predecessor.confirm(copy, verify)
        assert verify.called


@pytest.mark.parametrize("fault", ["full disk", "damaged mark", "unreadable folder"])
def test_fault_of_the_mark_ends_no_hold(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    store_with(tmp_path, f"{KEPT}/store", [put("last", "100")]).engine.close()
    copy, verify = store_with(tmp_path, "store", [put("last", "900")]), Mock(return_value=[])
    disk, opener = PosixDisk(tmp_path), partial(RocksEngine, tmp_path, config=StorageConfig(), read_only=True)
    with closing(copy.engine):
        predecessor = Predecessor(disk, opener, lambda: 0, InternalErrors(ActorMetrics()))
        predecessor.store_opened(copy, UNLIMITED_BYTES)
        predecessor.note_only_witness()
        if fault == "full disk":
            monkeypatch.setattr(disk, "rename", Mock(side_effect=DiskFailed("no space")))
        while predecessor.has_work(copy):
            predecessor.advance(copy)
        if fault == "damaged mark":
            (tmp_path / KEPT / MARK_FILE).write_text("damaged")
        elif fault == "unreadable folder":
            monkeypatch.setattr(disk, "exists", partial(exists_outside_of_kept, disk.exists))
            predecessor.store_opened(copy, UNLIMITED_BYTES)
        predecessor.confirm(copy, verify)
        assert (copy.is_unconfirmed, verify.called) == (True, False)


def exists_outside_of_kept(exists: Callable[[str], bool], path: str) -> bool:
    if path.startswith(f"{KEPT}/"):
        raise DiskFailed(f"stat {path}: Permission denied")
    return exists(path)


def test_start_repeats_an_interrupted_comparison_but_not_a_dismissed_one(tmp_path: Path) -> None:
    store_with(tmp_path, f"{KEPT}/store", [put("last", "100")]).engine.close()
    copy = store_with(tmp_path, "store", [put("last", "900")])
    with closing(copy.engine):
        assert not compare(tmp_path, copy, slices=1)
        assert compare(tmp_path, copy)
        (tmp_path / KEPT / MARK_FILE).unlink()
        assert not compare(tmp_path, copy)


def test_mark_with_any_flipped_bit_is_damaged_or_the_same(tmp_path: Path) -> None:
    (tmp_path / KEPT).mkdir()
    write_mark(disk := PosixDisk(tmp_path), KEPT, mark := Unshared(112, 5, 9, "parted"))
    right = (tmp_path / KEPT / MARK_FILE).read_bytes()
    assert read_mark(disk, KEPT) == mark
    for at in range(len(right)):
        (tmp_path / KEPT / MARK_FILE).write_bytes(right[:at] + bytes([right[at] ^ 4]) + right[at + 1 :])
        assert read_mark(disk, KEPT) in (None, mark)

"""The store's checksum shows a row that has changed or is lost, without another store."""

import random
import sys
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from itertools import chain, repeat
from unittest.mock import Mock

import pytest

from actors.runtime.actor import Source
from actors.runtime.effects import Send
from actors.snapshot_export import PIECE_BYTES, SnapshotExporter
from actors.snapshot_transfer import SnapshotReceiver
from backup.replay import begin_new_cluster, finish
from protocol.entries import EntryKind, GrantedLease
from protocol.errors import DiskFailed, RowsChanged, StoreDamaged
from protocol.messages.gateway_applier import ExportFailed, ExportPiece, ExportSnapshot
from protocol.messages.peer import OfferSnapshot, SnapshotChunk
from protocol.messages.raft_applier import CheckpointDamaged
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Index, LeaseId, Millis, Term
from protocol.v2 import V2Action, V2Command
from protocol.versions import V0_4
from raft.configuration import Configuration
from storage.alarms import ALARM_PREFIX
from storage.bbolt import BoltFile
from storage.dedup import BatchWindow, window_key
from storage.mvcc.checksum import write_rows
from storage.mvcc.records import (
    COUNTS_KEY,
    DOUBT_PREFIX,
    JUMP_KEY,
    KV,
    LOG,
    META,
    STATE_KEY,
    VALUE,
    WINDOW_PREFIX,
    lease_key,
)
from storage.mvcc.writer import PENDING_BYTES_MAX
from storage.scrub import Recount, scrub_slices
from storage.skipped_entries import SKIP_PREFIX
from storage.snapshot_dirs import stage_path
from storage.snapshot_file import StoreBuilder, etcd_file
from storage.source import following_rows
from testing.simulator.storage.memory_engine import UNREADABLE, SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import MEMBER, StoreDriver, attached_keys, has_right_checksum

LARGE = b"balance=100" * 100


def new_driver() -> StoreDriver:
    engine = SimEngine(SimDisk(random.Random(0)), "store")
    return StoreDriver(lambda: engine)


def rise(driver: StoreDriver) -> StoreDriver:
    driver.apply(EntryKind.CONFIGURATION, Configuration((1,), version=V0_4).encode())
    return driver


def scrub(driver: StoreDriver, *passes: dict[bytes, bytes | None]) -> Recount:
    """Scrub the store with other changes in each pass; the last ones stay."""
    remaining = chain(passes, repeat(passes[-1] if passes else {}))

    def open_copy(_path: str) -> SimEngine:
        copy = SimEngine(SimDisk(random.Random(0)), "copy")
        copy.write((dict(driver.store.engine.scan(b"", b"\xff")) | next(remaining)).items())
        return copy

    return finish(scrub_slices(open_copy, ""))


def falsify(driver: StoreDriver, table: bytes) -> None:
    engine = driver.store.engine
    engine.write([(key, row.replace(b"=100", b"=900")) for key, row in engine.scan(table, table + b"\xff")])
    driver.check = lambda: None  # type: ignore[method-assign]


def full_driver() -> StoreDriver:
    """Return a store that has rows in all tables."""
    driver = rise(new_driver())
    driver.unix_ms = 1_800_000_000_000
    driver.do(rpc.AuthUserAddRequest(name="u", options={"no_password": True}), rpc.AuthRoleAddRequest(name="r"))
    driver.grant(7)
    for value in (b"small", LARGE):
        driver.put(b"lock", value, lease=7)
    driver.grant(8)
    driver.put(b"gone", lease=8)
    driver.upkeep(expired=[GrantedLease(LeaseId(8), Index(driver.store.applied - 1))])
    driver.v2(V2Command(V2Action.SET, b"/d/k", b"v", expires_ns=10**18, now_ns=1))
    driver.is_doubtful = True
    driver.alarm(rpc.AlarmRequest.ACTIVATE, rpc.NOSPACE, 1)
    driver.store.save_counts()
    return driver


def prefixes() -> set[bytes]:
    """Return each first byte, and each name in the table of the store's own state that any module has."""
    modules = [module for name, module in sys.modules.items() if name.startswith("storage.")]
    names = {value for module in modules for value in vars(module).values() if isinstance(value, bytes)}
    return {bytes([first]) for first in range(255)} | {name for name in names if name.startswith(META)}


def wrong_rows(rows: dict[bytes, bytes]) -> Iterator[dict[bytes, bytes | None]]:
    """Yield changes that each alter, drop, move or add one row."""
    for key, row in rows.items():
        yield {key: None}
        yield {key: row + b"\0"}
        yield {key: None, key[:-1] + bytes([key[-1] ^ 64]): row}
        yield {key + b"\0": row}
        # The last byte of the state says whether it has a checksum. Without one, the next scrub makes it.
        for at in range(len(row) - (key == STATE_KEY)):
            if at < 40 or at > len(row) - 40:
                yield {key: row[:at] + bytes([row[at] ^ 1]) + row[at + 1 :]}
    for prefix in sorted(prefixes()):
        yield {prefix + b"added": b""}
        if prefix not in rows:
            yield {prefix: b"added"}


def test_scrub_refuses_any_row_of_any_table_that_is_changed_lost_or_added() -> None:
    driver = full_driver()
    assert scrub(driver) == Recount(0, None)
    rows = dict(driver.store.engine.scan(b"", b"\xff"))
    assert {key[0] for key in rows} == set(b"Badeklmprtuvwx")
    for prefix in (COUNTS_KEY, WINDOW_PREFIX, ALARM_PREFIX, DOUBT_PREFIX, JUMP_KEY):
        assert prefix in prefixes()
        assert any(key.startswith(prefix) for key in rows)
    passed = []
    for changes in wrong_rows(rows):
        with suppress(StoreDamaged):
            scrub(driver, changes)
            passed.append(changes)
    assert not passed


def test_receiver_refuses_a_changed_lost_or_added_row_of_each_table() -> None:
    rows = dict(full_driver().store.engine.scan(b"", b"\xff"))

    def is_staged(changes: dict[bytes, bytes | None]) -> bool:
        disk, identity = SimDisk(random.Random(0)), Mock()
        engine = SimEngine(disk, "copy")
        engine.write((rows | changes).items())
        engine.close()
        configuration = Configuration((1,), version=V0_4).encode()
        offer = OfferSnapshot(transfer=1, name="s", index=1, term=1, configuration=configuration, files=(("f", 0, 0),))
        receiver = SnapshotReceiver(identity, disk, lambda _path: SimEngine(disk, "copy"), dict(offer) | {"sender": 2})
        for message in (offer, SnapshotChunk(transfer=1, chunk_number=0, file=0, offset=0, data=b"")):
            receiver.handle(message, Source("raft"), Millis(0))
        while receiver.deadline == 0:
            receiver.wake(Millis(0))
        return disk.exists(stage_path("s"))

    assert is_staged({})
    for key, row in rows.items():
        for changes in ({key: None}, {key: b"\x07" + row[1:]}, {key + b"\0": row}):
            assert not is_staged(dict(changes)), changes


@pytest.mark.parametrize("is_restarted", [False, True])
def test_wrong_window_shows_after_the_next_batch_only_if_it_was_read(*, is_restarted: bool) -> None:
    driver = rise(new_driver())
    driver.put(b"a")
    driver.check = lambda: None  # type: ignore[method-assign]
    driver.store.engine.write([(window_key(MEMBER), BatchWindow(1, 1, 3).pack())])
    if is_restarted:
        driver.restart(crash=True)
    driver.put(b"b")
    with pytest.raises(RowsChanged) if is_restarted else nullcontext():
        scrub(driver)


def test_store_that_was_flushed_before_its_first_entry_has_its_checksum() -> None:
    driver = new_driver()
    driver.store.save_counts()
    driver.restart(crash=True)
    assert (scrub(rise(driver)), driver.store.is_checksum_whole) == (Recount(0, None), True)


def test_restored_store_and_the_follower_that_is_made_from_it_keep_their_checksum() -> None:
    driver = full_driver()
    engine = driver.store.engine
    write_rows(engine, following_rows(engine, b"position"))
    driver.restart(crash=True)
    assert (scrub(driver), driver.store.follows) == (Recount(0, None), True)
    assert begin_new_cluster(driver.store, 9, 10**9, 0).is_checksum_whole
    assert scrub(driver) == Recount(0, None)


def test_rows_that_a_command_writes_leave_the_state_of_an_older_store_as_release_0_3_reads_it() -> None:
    driver = new_driver()
    driver.put(b"a")
    state = driver.store.engine.get(STATE_KEY)
    write_rows(driver.store.engine, {SKIP_PREFIX + bytes(16): b""})
    assert driver.store.engine.get(STATE_KEY) == state


@pytest.mark.parametrize(("table", "is_cached"), [(KV, False), (KV, True), (LOG, False)])
def test_wrong_row_shows_after_it_was_replaced_and_compacted(table: bytes, *, is_cached: bool) -> None:
    driver = rise(new_driver())
    driver.put(b"account", b"balance=100")
    if not is_cached:
        driver.restart(crash=True)
    falsify(driver, table)
    driver.put(b"account", b"", ignore_value=True)
    driver.compact(driver.store.revision)
    driver.finish_compaction()
    with pytest.raises(RowsChanged):
        scrub(driver)


@pytest.mark.parametrize(
    "write",
    [
        lambda driver: driver.put(b"/account", b"", ignore_value=True),
        lambda driver: driver.one(rpc.TxnRequest(compare=[{"key": b"/account", "target": "VALUE", "value": LARGE}])),
        lambda driver: driver.v2(V2Command(V2Action.SET, b"/account", b"v", now_ns=1)),
    ],
)
def test_no_write_is_made_from_a_wrong_large_value(write: Callable[[StoreDriver], object]) -> None:
    driver = rise(new_driver())
    driver.put(b"/account", LARGE)
    falsify(driver, VALUE)
    with pytest.raises(StoreDamaged, match="does not fit its checksum"):
        write(driver)


def test_scrub_completes_the_checksum_of_an_older_store_beside_writes() -> None:
    driver = new_driver()
    driver.put(b"old", LARGE)
    driver.restart(crash=True)
    assert scrub(driver).missing_checksum is None
    rise(driver).put(b"old")
    missing = scrub(driver).missing_checksum
    assert missing
    driver.delete(b"old")
    driver.restart(crash=True)
    driver.store.complete_checksum(missing)
    assert (scrub(driver), driver.store.state().is_checksum_whole) == (Recount(0, None), True)


def test_mismatch_counts_only_if_a_second_pass_finds_the_same() -> None:
    driver = full_driver()
    assert scrub(driver, {KV + b"lock": None}, {}) == Recount(0, None, was_misread=True)
    with pytest.raises(DiskFailed, match="different rows"):
        scrub(driver, {KV + b"lock": None}, {JUMP_KEY: None})
    with pytest.raises(RowsChanged):
        scrub(driver, {KV + b"lock": None}, {KV + b"lock": None})


def test_one_wrong_read_does_not_enter_the_checksum_of_an_older_store() -> None:
    driver = new_driver()
    driver.put(b"old")
    driver.restart(crash=True)
    with pytest.raises(DiskFailed, match="different rows"):
        scrub(rise(driver), {KV + b"old": None}, {})


@pytest.mark.parametrize("slices_per_piece", [0, 128])
@pytest.mark.parametrize("fault", ["none", "changed row", "damaged block that the file does not need"])
def test_export_sends_its_last_piece_unless_a_row_has_changed(
    fault: str, slices_per_piece: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actors.snapshot_export.SLICES_PER_PIECE", slices_per_piece)
    driver = rise(new_driver())
    driver.put(b"account", b"balance=100")
    driver.put(b"large", bytes(2 * PIECE_BYTES))
    if fault == "changed row":
        falsify(driver, LOG)
    elif fault != "none":
        driver.store.engine.write([(KV + b"account", UNREADABLE)])
    engine = driver.store.engine
    assert isinstance(engine, SimEngine)

    def open_copy(_path: str) -> SimEngine:
        copy = SimEngine(SimDisk(random.Random(0)), "copy")
        copy.write(engine.rows.items())
        return copy

    exporter, now = SnapshotExporter(open_copy), Millis(0)
    effects = exporter.handle(ExportSnapshot(name="export-1", pieces=9), Source("applier"), now)
    while not exporter.end_turn(now) and exporter.deadline is not None:
        effects += exporter.wake(now)
    sent = [each.message for each in effects if isinstance(each, Send)]
    is_whole = any(isinstance(each, ExportPiece) and not each.remaining_bytes for each in sent)
    found = [(each.name, each.has_changed_rows) for each in sent if isinstance(each, CheckpointDamaged)]
    if fault == "changed row":
        assert (is_whole, found) == (False, [("export-1", True)])
        assert sent[-1] == ExportFailed(name="export-1", is_damaged=True)
    else:
        assert (is_whole, found) == (True, [])


def test_checksum_needs_no_lookup_for_a_put_or_an_entry() -> None:
    read: list[bytes] = []
    engine = SimEngine(SimDisk(random.Random(0)), "store", read.append)
    driver = rise(StoreDriver(lambda: engine))
    driver.unix_ms = 1_800_000_000_000
    driver.grant(7)
    driver.put(b"known", lease=7)
    driver.check = lambda: None  # type: ignore[method-assign]
    read.clear()
    for key, lease in ((b"known", 7), (b"known", 0), (b"new", 7)):
        driver.put(key, lease=lease)
    assert read == [lease_key(7), lease_key(7), KV + b"new"]
    assert has_right_checksum(engine)


def driver_with_keys_of_a_lost_lease(pending_bytes_max: int = PENDING_BYTES_MAX) -> StoreDriver:
    """Return a store from a file in which the keys `a` and `b` name lease 7, which it lacks."""
    saved = rise(new_driver())
    saved.grant(7)
    saved.do(rpc.PutRequest(key=b"a", lease=7), rpc.PutRequest(key=b"b", lease=7))
    saved.store.engine.write([(lease_key(7), None)])
    engine = SimEngine(SimDisk(random.Random(0)), "store")
    StoreBuilder(engine, Term(1), Index(1)).build(
        BoltFile(memoryview(b"".join(etcd_file(saved.store.engine).pieces())))
    )
    driver = StoreDriver(lambda: engine, pending_bytes_max=pending_bytes_max)
    driver.check = lambda: None  # type: ignore[method-assign]
    return driver


@pytest.mark.parametrize("lease", [0, 7])
def test_keys_of_a_lost_lease_are_put_and_deleted_without_a_mismatch(lease: int) -> None:
    driver = driver_with_keys_of_a_lost_lease()
    driver.grant(7)
    driver.put(b"a", lease=lease)
    driver.delete(b"b")
    assert attached_keys(driver.store.engine, 7) == [b"a"] * bool(lease)
    assert has_right_checksum(driver.store.engine)


def test_undone_deletion_attaches_no_key_to_a_lost_lease() -> None:
    driver = driver_with_keys_of_a_lost_lease(pending_bytes_max=0)
    driver.store.on_commit = Mock(side_effect=KeyboardInterrupt)  # after the first early write
    with pytest.raises(KeyboardInterrupt):
        driver.delete(b"a", b"c")
    driver.restart(crash=True)
    assert (driver.store.rolled_back, attached_keys(driver.store.engine, 7)) == (1, [])
    assert has_right_checksum(driver.store.engine)

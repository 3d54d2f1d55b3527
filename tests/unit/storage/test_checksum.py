"""The store's checksum shows a row that has changed or is lost, without another store."""

import random
from collections.abc import Callable

import pytest

from backup.replay import finish
from protocol.entries import EntryKind
from protocol.errors import RowsChanged, StoreDamaged
from protocol.protobuf import rpc_pb2 as rpc
from protocol.v2 import V2Action, V2Command
from protocol.versions import V0_4
from raft.configuration import Configuration
from storage.mvcc.records import AUTH_KEY, KV, LOG, META, STATE_KEY, VALUE
from storage.scrub import Recount, scrub_slices
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import StoreDriver

LARGE = b"balance=100" * 100


def new_driver() -> StoreDriver:
    engine = SimEngine(SimDisk(random.Random(0)), "store")
    return StoreDriver(lambda: engine)


def rise(driver: StoreDriver) -> StoreDriver:
    driver.apply(EntryKind.CONFIGURATION, Configuration((1,), version=V0_4).encode())
    return driver


def scrub(driver: StoreDriver, changes: dict[bytes, bytes | None] | None = None) -> Recount:
    copy = SimEngine(SimDisk(random.Random(0)), "copy")
    copy.write((dict(driver.store.engine.scan(b"", b"\xff")) | (changes or {})).items())
    return finish(scrub_slices(lambda _path: copy, ""))


def falsify(driver: StoreDriver, table: bytes) -> None:
    engine = driver.store.engine
    engine.write([(key, row.replace(b"=100", b"=900")) for key, row in engine.scan(table, table + b"\xff")])
    driver.check = lambda: None  # type: ignore[method-assign]


def test_scrub_finds_any_row_that_is_changed_or_lost() -> None:
    driver = rise(new_driver())
    driver.unix_ms = 1_800_000_000_000
    driver.do(rpc.AuthUserAddRequest(name="u", options={"no_password": True}), rpc.AuthRoleAddRequest(name="r"))
    driver.grant(7)
    for value in (b"small", LARGE):
        driver.put(b"lock", value, lease=7)
    driver.put(b"gone")
    driver.delete(b"gone")
    driver.v2(V2Command(V2Action.SET, b"/d/k", b"v", expires_ns=10**18, now_ns=1))
    assert scrub(driver) == (0, None)
    rows = [(key, row) for key, row in driver.store.engine.scan(b"", b"\xff") if key == AUTH_KEY or key[:1] != META]
    assert {key[:1] for key, _ in rows} == {bytes([table]) for table in b"Badeklmprtuvw"}
    for key, row in rows:
        for changed in (None, row[:-1] + bytes([row[-1] ^ 1]) if row else b"x"):
            with pytest.raises(StoreDamaged):
                scrub(driver, {key: changed})
        with pytest.raises(StoreDamaged):
            scrub(driver, {key: None, key[:-1] + bytes([key[-1] ^ 64]): row})
    state = driver.store.engine.get(STATE_KEY)
    assert state is not None
    for at in range(len(state) - 1):
        with pytest.raises(StoreDamaged):
            scrub(driver, {STATE_KEY: state[:at] + bytes([state[at] ^ 1]) + state[at + 1 :]})


@pytest.mark.parametrize("table", [KV, LOG])
def test_wrong_row_shows_after_it_was_replaced_and_compacted(table: bytes) -> None:
    driver = rise(new_driver())
    driver.put(b"account", b"balance=100")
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
    assert (scrub(driver), driver.store.state().is_checksum_whole) == ((0, None), True)

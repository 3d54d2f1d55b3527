"""The store tells when revisions were made, and by whom."""

import random
from functools import partial
from random import Random

import pytest

from protocol.caller import Identity, encode_with_identity
from protocol.commands import CommandKind, Origin, encode_batch
from protocol.entries import EntryKind, GrantedLease
from protocol.errors import ClientError
from protocol.protobuf.rpc_pb2 import PutRequest
from protocol.types import LeaseId
from protocol.v2 import V2Action, V2Command, encode_v2_command
from storage.mvcc.records import STAMP, STAMP_END, STATE_KEY, unpack_state
from storage.mvcc.stamps import (
    USER_CHARACTERS_MAX,
    Stamp,
    is_of_other_history,
    revisions_at,
    revisions_before,
    stamp_of,
)
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import MEMBER, StoreDriver


def new_driver() -> StoreDriver:
    disk = SimDisk(Random(1))
    return StoreDriver(lambda: SimEngine(disk, "store"))


def at(driver: StoreDriver, unix_ms: int) -> int | None:
    try:
        first, last = revisions_at(driver.store.engine, driver.store.state(), unix_ms)
        assert first == last
        return last
    except ClientError:
        return None


def test_revisions_have_the_time_of_their_entry_and_their_own_author() -> None:
    driver = new_driver()
    driver.put(b"old")
    state = driver.store.engine.get(STATE_KEY)
    assert unpack_state(b"\0\2" + state[2:-8]) == driver.store.state(), "format 2, without a time, is still read"
    driver.unix_ms = 1000
    driver.do_as(Identity("ann", 1), PutRequest(key=b"a"), PutRequest(key=b"", value=b"refused"), PutRequest(key=b"b"))
    driver.unix_ms = 2000
    driver.grant(7)
    granted = GrantedLease(LeaseId(7), driver.store.applied)
    driver.do_as(Identity("x" * 1000, 1), PutRequest(key=b"c", lease=7))
    driver.unix_ms = 3000
    driver.upkeep([granted])
    driver.unix_ms = None
    driver.put(b"d")
    assert [stamp_of(driver.store.engine, revision) for revision in range(2, 9)] == [
        None,
        *[Stamp(3, 4, 1000, "ann", is_expiry=False)] * 2,
        Stamp(5, 5, 2000, "x" * USER_CHARACTERS_MAX, is_expiry=False),
        Stamp(6, 6, 3000, "", is_expiry=True),
        Stamp(7, 7, 3000, "", is_expiry=False),
        None,
    ]
    assert [at(driver, unix_ms) for unix_ms in (999, 1000, 1999, 2000, 3000, 2**62)] == [None, 4, 4, 5, 7, 7]


def test_one_entry_has_several_authors_also_with_v2() -> None:
    driver = new_driver()
    driver.unix_ms = 1000
    write = encode_v2_command(V2Command(V2Action.SET, b"/a", b"1", expires_ns=18 * 10**17))
    expiry = encode_v2_command(V2Command(V2Action.EXPIRE, now_ns=19 * 10**17))
    commands = [
        *(CommandKind.AS_USER, encode_with_identity(Identity("ann", 1), CommandKind.V2, write)),
        *(CommandKind.PUT, PutRequest(key=b"b").SerializeToString()),
        *(CommandKind.AS_NODE, bytes((CommandKind.V2,)) + expiry),
    ]
    driver.apply(EntryKind.COMMANDS, encode_batch(Origin(MEMBER, 1, 1), commands))
    authors = [stamp_of(driver.store.engine, revision)[3:] for revision in (2, 3, 4)]
    assert authors == [("ann", False), ("", False), ("", True)]


def test_stamps_are_compacted_with_the_history_and_change_no_size() -> None:
    driver, without = new_driver(), new_driver()
    for number in range(2, 10):
        driver.unix_ms = number * 1000
        driver.put(b"a")
        without.put(b"a")
    assert driver.store.size_in_use == without.store.size_in_use
    assert [at(driver, unix_ms) for unix_ms in (0, 2000, 5999)] == [1, 2, 5]
    driver.compact(6)
    assert [at(driver, unix_ms) for unix_ms in (0, 5999, 6000)] == [None, None, 6]
    driver.finish_compaction()
    assert [key[-1] for key in driver.store.engine.scan_keys(STAMP, STAMP_END)] == [6, 7, 8, 9]


@pytest.mark.parametrize(("unix_ms", "revision"), [(4999, None), (5000, 2)])
def test_revision_without_stamp_is_known_to_be_older_than_the_last_entry(unix_ms: int, revision: int | None) -> None:
    driver = new_driver()
    driver.put(b"old")
    driver.unix_ms = 5000
    driver.grant(7)
    assert at(driver, unix_ms) == revision


@pytest.mark.parametrize(
    ("last_ms", "compacted", "is_other"), [(2000, 0, False), (2000, 5, False), (2001, 0, True), (9000, 5, True)]
)
def test_times_show_a_store_whose_last_write_a_later_one_lacks(last_ms: int, compacted: int, *, is_other: bool) -> None:
    earlier, later = (StoreDriver(partial(SimEngine, SimDisk(random.Random(0)), "store")) for _ in range(2))
    for driver, times in ((earlier, (1000, last_ms)), (later, (1000, 2000, 3000, 4000))):
        for driver.unix_ms in times:
            driver.put(b"key")
    if compacted:
        later.compact(compacted)
        while later.store.compacting:
            later.store.compact_step(100)
    assert is_of_other_history(earlier.store.engine, later.store.engine) == is_other


@pytest.mark.parametrize(
    ("times_s", "expected"),
    [([1, 2, 3, 4, 5, 6, 7, 8], [7, 5, 3]), ([1, 2, 3, 4, 5, 6, 7, 10**8], [8, 6, 4]), ([None, None, 5, 7], [4])],
    ids=["steady", "a leap is one step", "without a time"],
)
def test_revisions_before_are_a_step_apart(times_s: list[int | None], expected: list[int]) -> None:
    driver = new_driver()
    for time_s in times_s:
        driver.unix_ms = time_s and 1000 * time_s
        driver.put(b"key")
    assert revisions_before(driver.store.engine, driver.store.state(), 2000, 3) == expected

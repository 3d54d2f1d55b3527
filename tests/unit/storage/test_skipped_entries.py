"""A skipped entry changes nothing, and neither does a duplicate of its batch."""

import random

from protocol.commands import CommandKind, Origin, encode_batch
from protocol.entries import Entry, EntryKind
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Incarnation, Index, MemberId, Term
from storage.mvcc.checksum import write_rows
from storage.skipped_entries import skip_row
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import StoreDriver


def put(index: int, term: int = 1, *, data: bytes = b"") -> Entry:
    """Return an entry with a put, always of the same batch."""
    command = [int(CommandKind.PUT), rpc.PutRequest(key=b"a").SerializeToString()]
    batch = encode_batch(Origin(MemberId(9), Incarnation(1), 1), command)
    return Entry(Term(term), Index(index), EntryKind.COMMANDS, data or batch)


def test_skipped_entry_and_its_duplicate_change_nothing() -> None:
    disk = SimDisk(random.Random(0))
    driver = StoreDriver(lambda: SimEngine(disk, "store"))
    write_rows(driver.store.engine, dict([skip_row(put(1)), skip_row(put(3, data=b"garbage"))]))
    driver.restart()
    for entry in (put(1), put(2), put(3, data=b"garbage")):
        assert driver.store.apply(entry) is None
    assert (driver.store.applied, driver.store.revision) == (3, 1)
    assert driver.put(b"b").code == 0
    driver.restart()
    assert (driver.range(b"a").response.count, driver.store.last_to_skip) == (0, 3)


def test_row_skips_only_entry_of_its_term() -> None:
    disk = SimDisk(random.Random(0))
    driver = StoreDriver(lambda: SimEngine(disk, "store"))
    write_rows(driver.store.engine, dict([skip_row(put(1, term=1))]))
    driver.restart()
    driver.store.apply(put(1, term=2))
    assert driver.range(b"a").response.count == 1

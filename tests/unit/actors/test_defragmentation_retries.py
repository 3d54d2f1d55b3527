"""An automatic defragmentation that has failed is repeated a few times."""

from random import Random

import pytest

from actors.applier.maintenance import RETRY_PAUSES_MS, Defragmentation
from actors.runtime.scheduler import Scheduler, Timer
from config.cluster import StorageConfig
from protocol.types import Millis
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import StoreDriver


@pytest.mark.parametrize("is_automatic", [False, True])
def test_failed_defragmentation_is_repeated_after_pauses(*, is_automatic: bool) -> None:
    disk, retry, pauses_ms = SimDisk(Random(1)), Timer(Scheduler()), []
    store = StoreDriver(lambda: SimEngine(disk, "store")).store
    defragmentation = Defragmentation(disk, StorageConfig(auto_disarm_nospace=is_automatic), retry)
    while not pauses_ms or defragmentation.is_due(store):
        defragmentation.begin(store)
        defragmentation.has_failed = True
        assert defragmentation.next_table(store.engine, Millis(0), stop_early=False) is None
        assert not defragmentation.is_due(store)
        pauses_ms.append(retry.due)
        retry.set(None)
    assert pauses_ms == [*(RETRY_PAUSES_MS * is_automatic), None]

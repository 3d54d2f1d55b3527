"""A store's terms contradict no entry of its own history, and every other one since the first that it knows."""

import random
from functools import partial

import pytest

from backup.replay import begin_new_cluster
from protocol.entries import EntryKind, LogPosition
from protocol.terms import TERMS_MAX, contradict
from protocol.types import Index, Term
from protocol.versions import V0_3, V0_4
from storage.mvcc.store import terms_of
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import StoreDriver


@pytest.mark.parametrize("seed", range(6))
def test_terms_tell_the_entries_of_one_history(seed: int) -> None:
    rng = random.Random(seed)
    driver, history = StoreDriver(partial(SimEngine, SimDisk(rng), "store")), list[LogPosition]()
    for _ in range(2 * TERMS_MAX):
        driver.term = Term(driver.term + rng.choice((0, 1, 9)))
        if seed and rng.random() < 0.01:
            state = begin_new_cluster(driver.store, driver.term + 1, None, 0)
            history.append(LogPosition(state.term, state.applied))
            driver.store.engine.flush()
            driver.store, driver.term = driver._open(), state.term
        driver.store.version = V0_4
        driver.apply(EntryKind.NOOP, b"")
        history.append(LogPosition(driver.term, Index(driver.store.applied)))
        terms = terms_of(driver.store.engine, driver.store.term)
        assert not any(contradict(terms, entry) for entry in rng.choices(history, k=9))
    assert seed or all(contradict(terms, entry._replace(term=Term(entry.term + 1))) for entry in history[-TERMS_MAX:])


def test_terms_tell_a_majority_that_was_set_back_to_the_term_of_the_founding_or_upgrade() -> None:
    driver = StoreDriver(partial(SimEngine, SimDisk(random.Random(0)), "store"))
    for term, version in ((2, V0_3), (3, V0_3), (3, V0_4), (3, V0_4), (4000, V0_4)):
        driver.term, driver.store.version = Term(term), version
        driver.apply(EntryKind.NOOP, b"")
    terms = terms_of(driver.store.engine, driver.store.term)
    assert not any(contradict(terms, entry.position) for entry in driver.entries)
    assert all(contradict(terms, entry.position._replace(term=Term(400))) for entry in driver.entries)

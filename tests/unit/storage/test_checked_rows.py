"""Which rows the members compare. A new table fails here until a check covers it, or it is listed."""

from random import Random

import pytest
from auth_world import READ, AuthStoreDriver, grant, hashed

from backup.replay import finish
from protocol.entries import EntryKind
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Index
from protocol.v2 import V2Action, V2Command
from protocol.versions import V0_4
from raft.configuration import Configuration
from storage.hash import COMPACTED_CHANGES_KEY, CheckWalk, HashCheck
from storage.mvcc import records

NOT_COMPARED = (
    records.ORIGIN_KEY,  # members differ in these
    records.COUNTS_KEY,
    records.KEY_BYTES_KEY,
    records.STATE_KEY,  # `HashCheck.state` has what is common of these
    records.AUTH_KEY,
    COMPACTED_CHANGES_KEY,  # a compaction writes it at each member's own pace
)


@pytest.mark.parametrize("is_complete", [False, True])
def test_check_notices_a_change_in_any_row(*, is_complete: bool) -> None:
    driver = AuthStoreDriver()
    driver.apply(EntryKind.CONFIGURATION, Configuration((1,), version=V0_4).encode())
    driver.unix_ms = 1_800_000_000_000
    driver.do(rpc.AuthUserAddRequest(name="u", hashedPassword=hashed("pw")), rpc.AuthRoleAddRequest(name="r"))
    driver.do(grant("r", READ, b"a"))
    driver.grant(7)
    driver.put(b"lock", lease=7)
    driver.put(b"large", bytes(5000))
    driver.v2(V2Command(V2Action.SET, b"/d/k", b"v", expires_ns=10**18, now_ns=1))
    driver.alarm(rpc.AlarmRequest.ACTIVATE, rpc.NOSPACE, 5)
    engine, revision = driver.store.engine, driver.store.revision
    check = HashCheck(Index(1), 1, revision, revision, -1, is_complete, state=b"equal")
    right, rows = finish(CheckWalk().slices(engine, check)), list(engine.scan(b"", b"\xff"))
    unnoticed = []
    for key, row in rows:
        engine.write([(key, row[:-1] + bytes([row[-1] ^ 1]) if row else None)])
        if finish(CheckWalk().slices(engine, check)) == right and not key.startswith(NOT_COMPARED):
            unnoticed.append(key)
        engine.write([(key, row)])
    assert (len({key[:1] for key, _ in rows}), unnoticed) == (12, [])


@pytest.mark.parametrize("seed", range(30))
def test_pace_of_a_compaction_changes_no_hash_whatever_the_clocks_do(seed: int) -> None:
    """Otherwise healthy members would outvote each other."""
    rng, unix_ms, (eager, lazy) = Random(seed), 1_800_000_000_000, (drivers := (AuthStoreDriver(), AuthStoreDriver()))
    for driver in drivers:
        driver.apply(EntryKind.CONFIGURATION, Configuration((1,), version=V0_4).encode())
    for _ in range(80):
        unix_ms += rng.choice([1, 1, 1, -1]) * rng.choice([1, 500, 500, 5000, 60_000, 7_200_000, 10**9])
        step, is_doubtful, back = rng.randrange(8), rng.random() < 0.2, rng.randrange(3)
        for driver in drivers:
            driver.unix_ms, driver.is_doubtful, store = unix_ms, is_doubtful, driver.store
            if step == 0:
                driver.compact(max(store.revision - back, 1))
            elif step == 1:
                store.begin_gap(store.revision)
            elif step == 7:
                driver.apply(EntryKind.NOOP, b"")
            elif step == 2:
                driver.v2(V2Command(V2Action.SET, b"/%d" % back, b"v", now_ns=1))
            else:
                driver.put(b"/%d" % back)
        eager.finish_compaction()
        state = eager.store.state()
        check = HashCheck(Index(1), 1, state.revision, state.revision, state.compacted, is_complete=True)
        assert len({finish(CheckWalk().slices(each.store.engine, check)) for each in drivers}) == 1
        assert (state.unix_ms, state.doubts) == (lazy.store.unix_ms, lazy.store.doubts)

"""A store that stops while it applies an entry returns to the state before that entry.

In these tests, the store writes every change immediately, as it does for parts of very large deletions.
"""

import random
from collections.abc import Iterable

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from test_mvcc_model import grants, keys, leases, requests

from protocol.entries import EntryKind, GrantedLease
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Index, LeaseId
from protocol.v2 import V2Action, V2Command
from protocol.versions import V0_4
from raft.configuration import Configuration
from storage.leases import lease_record
from storage.mvcc.records import COUNTS_KEY, KEY_BYTES_KEY, REPLACED_ROW, STATE_KEY, StoreState, unpack_state
from storage.mvcc.undo import undo_unfinished_entry
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import Request, StoreDriver, inline_values

Rows = dict[bytes, bytes]
Step = list[Request] | tuple[int, ...] | V2Command
"""The contents of an entry: a batch of requests, expired leases, or a request of the v2 API."""

leased = st.builds(rpc.PutRequest, key=keys, value=st.just(b"1"), lease=st.sampled_from([7, -7, 8]))
batches = st.lists(st.one_of(requests, leased, grants), min_size=1, max_size=6)
ends_of_leases = st.lists(leases, min_size=1, max_size=3).map(tuple)
paths = st.sampled_from([b"/a", b"/a/b", b"/a/b/c", b"/a/d/e"])
v2_commands = st.builds(
    V2Command,
    st.sampled_from([V2Action.SET, V2Action.CREATE, V2Action.DELETE, V2Action.DELETE]),
    paths,
    directory=st.booleans(),
    recursive=st.just(True),
    previous_index=st.just(0),
    expires_ns=st.sampled_from([0, 1 << 62]),
    now_ns=st.just(1),
)
steps = st.lists(st.one_of(batches, v2_commands, v2_commands, ends_of_leases), min_size=1, max_size=6)
FIRST: list[Request] = [
    *(rpc.LeaseGrantRequest(ID=lease, TTL=60) for lease in (7, -7)),
    *(rpc.PutRequest(key=key, value=b"0" * 600, lease=lease) for key, lease in ((b"a", 7), (b"ab", 7), (b"b", -7))),
]
"""Every store begins with keys that have a lease."""


class RecordingEngine(SimEngine):
    """Records the contents after each write, because a power cut can leave any of these states."""

    def __init__(self, rows: Rows | None = None) -> None:
        super().__init__(SimDisk(random.Random(0)), "store")
        super().write((rows or {}).items())
        self.images: list[Rows] = []

    def write(self, changes: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Write, and record the contents."""
        super().write(changes)
        self.images.append(dict(self.scan(b"", b"\xff")))


class Store:
    """A store with a recording engine."""

    def __init__(self, rows: Rows | None = None, *, pending_bytes_max: int = 0) -> None:
        self.engine = RecordingEngine(rows)
        self.driver = StoreDriver(lambda: self.engine, pending_bytes_max=pending_bytes_max)

    def apply(self, step: Step) -> None:
        """Apply one entry, and run a few steps of the physical compaction."""
        if isinstance(step, list):
            self.driver.do(*step)
        elif isinstance(step, V2Command):
            self.driver.apply_v2(step)
        else:
            found = [(LeaseId(lease), lease_record(self.engine, lease)) for lease in step]
            self.driver.upkeep([GrantedLease(lease, record.granted if record else Index(1)) for lease, record in found])
        if self.driver.store.compacting:
            self.driver.store.compact_step(2)

    def rows(self) -> Rows:
        self.driver.check()
        return dict(self.engine.scan(b"", b"\xff"))

    def outcome(self) -> tuple[Rows, StoreState]:
        """Return what must be equal at the end: everything except cached counts and the maximum size."""
        self.driver.finish_compaction()
        rows = self.rows()
        rows.pop(COUNTS_KEY, None)
        rows.pop(KEY_BYTES_KEY, None)
        return rows, unpack_state(rows.pop(STATE_KEY))._replace(size=0)


@pytest.mark.slow
@settings(max_examples=40)
@given(steps=steps)
@example(steps=[[rpc.PutRequest(key=b"b", lease=7), rpc.DeleteRangeRequest(key=b"a", range_end=b"b")]])
def test_interrupted_entry_is_rolled_back(steps: list[Step]) -> None:
    """Early writes do not change the final state, and opening the store reverts those of an incomplete entry."""
    whole, early = Store(pending_bytes_max=1 << 20), Store()
    for store in (whole, early):
        store.apply(FIRST)
        inline_values(store.engine)  # so stubs replace records, and each other
        del store.engine.images[:-1]
        for step in steps:
            store.apply(step)
    before: dict[bytes | None, Rows] = {None: {}}
    for image in early.engine.images:
        # The first write with a new state completes an entry; later ones with the same state belong to the next entry.
        kept = {key: value for key, value in image.items() if key[:1] != REPLACED_ROW}
        wanted = before.setdefault(image.get(STATE_KEY), kept)
        undoing = RecordingEngine(image)
        state = unpack_state(image.get(STATE_KEY))
        undo_unfinished_entry(undoing, state.applied, state.revision, rows_per_write=1)
        for cut in (image, *undoing.images):
            assert Store(cut).rows() == wanted
    assert early.outcome() == whole.outcome()


@pytest.mark.slow
@settings(max_examples=40)
@given(steps=steps)
def test_checksum_fits_the_rows_after_any_write(steps: list[Step]) -> None:
    store = Store()
    store.driver.apply(EntryKind.CONFIGURATION, Configuration((1,), version=V0_4).encode())
    for step in (FIRST, *steps):
        store.apply(step)
    for image in store.engine.images:
        assert unpack_state(Store(image).rows()[STATE_KEY]).is_checksum_whole  # and the driver adds them up

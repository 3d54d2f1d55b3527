"""Planted bugs of the store: atomic writes, repeated batches and compaction."""

from collections.abc import Callable, Iterable
from types import SimpleNamespace
from typing import Any

import pytest
from plants import FLUSHES, PARTITIONS, WITHOUT_FAULTS, Nodes, planted

from actors.applier.actor import ApplierActor
from actors.gateway.actor import Gateway
from actors.runtime.actor import Actor
from actors.runtime.effects import Effect, Send
from protocol.commands import plain_put
from protocol.messages.gateway_raft import ProposeBatch
from protocol.messages.raft_applier import OpenStore
from protocol.node import NodeIdentity
from protocol.types import Index, Millis
from storage import dedup
from storage.dedup import AppliedBatches
from storage.mvcc import apply, txn
from storage.mvcc import range as mvcc_range
from storage.mvcc import store as mvcc_store
from storage.mvcc.compaction import PendingPhysicalCompaction
from storage.mvcc.guarded_put import guarded_put
from storage.mvcc.records import KV, STATE_KEY, TOMBSTONE, log_key, old_key, parse_log_key, record_key, trailer
from storage.mvcc.store import MvccStore
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.machine import Machine
from testing.simulator.storage.memory_engine import SimEngine

REST_MS = 500
DIFFERS = {
    "same entries, same state",
    "equal stores",
    "equal hashes",
    "revisions never go back",
    "responses match the model",
    "stores match the model",
    "real-time order",
    "reads show what is committed",
    "no actor raises",
    "no actor halts",
}


def _factory_with_engine(engine: type[SimEngine], only: str = "") -> type[ProductionActorFactory]:
    """Return a factory whose appliers, or that of node `only`, use another engine."""

    class EngineFactory(ProductionActorFactory):
        def make_applier(self, node: Machine, identity: NodeIdentity) -> Actor:
            if only and node.name != only:
                return super().make_applier(node, identity)
            disk = node.faulty_disk
            return ApplierActor(identity, disk, lambda path: engine(disk, path), self._config)

    return EngineFactory


class _UndeletingEngine(SimEngine):
    """Ignores deletions of live pairs."""

    def write(self, changes: Iterable[tuple[bytes, bytes | None]]) -> None:
        listed = list(changes)
        super().write([change for change in listed if change[1] is not None or not change[0].startswith(b"k")])


@planted("a member whose store loses deletes", WITHOUT_FAULTS, DIFFERS)
def loses_deletes(_monkeypatch: pytest.MonkeyPatch) -> type[ProductionActorFactory]:
    """One of three stores keeps deleted pairs."""
    return _factory_with_engine(_UndeletingEngine, only="n3")


class _SplitEngine(SimEngine):
    """Flushes the applied index of the previous entry, so that data and index are not one write."""

    def __init__(self, *arguments: Any) -> None:
        self._before: bytes | None = None
        super().__init__(*arguments)

    def write(self, changes: Iterable[tuple[bytes, bytes | None]]) -> None:
        self._before = self._values.get(STATE_KEY)
        super().write(changes)

    def _image(self) -> bytes:
        now = self._values.get(STATE_KEY)
        if now is None or self._before is None:
            return super()._image()
        self._values[STATE_KEY] = self._before
        image = super()._image()
        self._values[STATE_KEY] = now
        return image


@planted("an applied index that is not atomic with its data", FLUSHES, DIFFERS)
def splits_the_write(_monkeypatch: pytest.MonkeyPatch) -> type[ProductionActorFactory]:
    """After a restart an entry is applied to a store that already has its effects (etcd#13766)."""
    return _factory_with_engine(_SplitEngine)


class _RepeatingApplier(ApplierActor):
    """Reduces the applied index by up to three when it opens its store."""

    def _on_open_store(self, message: OpenStore) -> list[Effect]:
        self._behind = message.mark.index
        return super()._on_open_store(message)

    def _use(self, store: MvccStore) -> None:
        store.applied = max(Index(store.applied - 3), min(store.applied, getattr(self, "_behind", store.applied)))
        store._windows = AppliedBatches(store.engine)
        store._windows._windows.clear()
        super()._use(store)


class _AppliesTwice(ProductionActorFactory):
    def make_applier(self, node: Machine, identity: NodeIdentity) -> Actor:
        disk = node.faulty_disk
        return _RepeatingApplier(identity, disk, lambda path: SimEngine(disk, path), self._config)


@planted("entries applied a second time after a restart", FLUSHES, DIFFERS)
def applies_twice(_monkeypatch: pytest.MonkeyPatch) -> type[ProductionActorFactory]:
    """The store's applied index is too low."""
    return _AppliesTwice


class _RevisionReusingApplier(ApplierActor):
    """Reduces the revision by one when it opens its store."""

    def _use(self, store: MvccStore) -> None:
        if store.revision > max(store.compacted, 1):
            store.revision -= 1
        super()._use(store)


class _ReusesRevisions(ProductionActorFactory):
    def make_applier(self, node: Machine, identity: NodeIdentity) -> Actor:
        disk = node.faulty_disk
        return _RevisionReusingApplier(identity, disk, lambda path: SimEngine(disk, path), self._config)


@planted("a revision used again after a restart", FLUSHES, DIFFERS)
def reuses_revisions(_monkeypatch: pytest.MonkeyPatch) -> type[ProductionActorFactory]:
    """The revision is one too low after a restart (etcd#17780)."""
    return _ReusesRevisions


class _RepeatingGateway(Gateway):
    """Proposes every batch twice."""

    def end_turn(self, now: Millis) -> list[Effect]:
        effects = super().end_turn(now)
        return [*effects, *(e for e in effects if isinstance(e, Send) and isinstance(e.message, ProposeBatch))]


class ProposesTwice(ProductionActorFactory):
    """The production actors, with gateways that propose every batch twice."""

    def make_gateway(self, node: Machine, identity: NodeIdentity) -> Actor:
        """Return a gateway that proposes every batch twice."""
        return _RepeatingGateway(identity, self._config, node.faulty_disk.disk)


@planted("repeated batches that are applied", PARTITIONS, DIFFERS)
def applies_repeated_batches(monkeypatch: pytest.MonkeyPatch) -> type[ProductionActorFactory]:
    """Batches are proposed twice, and the applier does not detect the repetition."""
    monkeypatch.setattr(dedup.BatchWindow, "admit", lambda _self, _incarnation, _sequence: True)
    return ProposesTwice


@planted("applied batch numbers that are lost in a restart", FLUSHES, DIFFERS)
def forgets_applied_batches(monkeypatch: pytest.MonkeyPatch) -> type[ProductionActorFactory]:
    """A batch that is repeated after the restart counts as new."""
    load = AppliedBatches.__init__

    def forget(self: AppliedBatches, *arguments: Any) -> None:
        load(self, *arguments)
        self._windows.clear()

    monkeypatch.setattr(AppliedBatches, "__init__", forget)
    return ProposesTwice


@planted("a compaction that removes live pairs", WITHOUT_FAULTS, DIFFERS)
def compacts_live_pairs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every version at or below the compacted revision is removed, also the newest."""
    original = mvcc_store.compaction_slice

    def compaction_slice(engine: Any, cursor: int, target: int, rows: int, needed: int) -> Any:
        step = original(engine, cursor, target, rows, needed)
        for row_key, record in engine.scan(log_key(max(cursor, 0), 0), log_key(step.cursor, 0)):
            if trailer(record).kind != TOMBSTONE:
                step.changes[row_key] = None
                if engine.get(KV + record_key(record)) == record:  # or a hash check would only stop all writes
                    step.changes[KV + record_key(record)] = None
        return step

    monkeypatch.setattr(mvcc_store, "compaction_slice", compaction_slice)


class _TombstoneLosingStore(MvccStore):
    """Also removes the tombstone at the compacted revision."""

    def compact_step(self, rows: int, needed: int | None = None) -> list[PendingPhysicalCompaction]:
        begin, target = max(self.cursor, 0), self.compacted
        ended = super().compact_step(rows, needed)
        for row_key, record in list(self.engine.scan(log_key(begin, 0), log_key(target + 1, 0))):
            if trailer(record).kind == TOMBSTONE:
                tombstone_key = old_key(record_key(record), *parse_log_key(row_key))
                self.engine.write([(row_key, None), (tombstone_key, None)])
        return ended


class _TombstoneLosingApplier(ApplierActor):
    def _use(self, store: MvccStore) -> None:
        store.__class__ = _TombstoneLosingStore
        super()._use(store)


class _LosesTombstones(ProductionActorFactory):
    def make_applier(self, node: Machine, identity: NodeIdentity) -> Actor:
        if node.name != "n3":
            return super().make_applier(node, identity)
        disk = node.faulty_disk
        return _TombstoneLosingApplier(identity, disk, lambda path: SimEngine(disk, path), self._config)


@planted("a tombstone lost at compaction", WITHOUT_FAULTS, DIFFERS)
def loses_tombstones(_monkeypatch: pytest.MonkeyPatch) -> type[ProductionActorFactory]:
    """A deletion at the compacted revision must stay for watches that start there (etcd#19179)."""
    return _LosesTombstones


class _LateCompactingApplier(ApplierActor):
    """Compacts only after `REST_MS` without new entries, as a member with long reads does."""

    _applied_at = Millis(0)

    @property
    def deadline(self) -> Millis | None:
        due = super().deadline
        if self.store is None or not self.store.compacting:
            return due
        rested = Millis(self._applied_at + REST_MS)
        return rested if due is None or rested < due else due

    def _apply_next(self) -> bool:
        self._applied_at = self._scheduler.now
        return super()._apply_next()

    def _may_compact(self, store: MvccStore) -> bool:
        return self._scheduler.now >= self._applied_at + REST_MS and super()._may_compact(store)


class _CompactsLate(ProductionActorFactory):
    def make_applier(self, node: Machine, identity: NodeIdentity) -> Actor:
        if node.name != "n3":
            return super().make_applier(node, identity)
        disk = node.faulty_disk
        return _LateCompactingApplier(identity, disk, lambda path: SimEngine(disk, path), self._config)


@planted("a txn's revisions checked against the progress of the member's own compaction", WITHOUT_FAULTS, DIFFERS)
def checks_txns_by_compaction_progress(monkeypatch: pytest.MonkeyPatch) -> type[ProductionActorFactory]:
    """Members with different compaction progress give different results (etcd#18667)."""
    original = txn.check_path

    def check_path(path: Any, writer: Any, store: Any) -> None:
        original(
            path,
            writer,
            SimpleNamespace(
                revision=store.revision, compacted=getattr(store, "finished", store.compacted), is_lost=store.is_lost
            ),
        )

    monkeypatch.setattr("storage.mvcc.apply.check_path", check_path)
    return _CompactsLate


@planted("a read at a future revision answered with the current state", WITHOUT_FAULTS, DIFFERS)
def reads_the_future(monkeypatch: pytest.MonkeyPatch) -> None:
    """A range at a revision that does not exist yet is served (etcd#20221)."""

    def check_revision(wanted: int, current: int, compacted: int) -> None:
        original(min(wanted, current), current, compacted)

    original = mvcc_range.check_revision
    monkeypatch.setattr(mvcc_range, "check_revision", check_revision)


SKIPPED_FAST_PATHS = Nodes("nodes that skip fast paths", conditions={"skipped_fast_paths": 0.5})


def _with_other_bytes(parse: Callable[[bytes], tuple[Any, ...] | None]) -> Callable[[bytes], tuple[Any, ...] | None]:
    """Return a parser that gives the value's length in a longer encoding, which clients decode to the same."""

    def parse_otherwise(body: bytes) -> tuple[Any, ...] | None:
        parts = parse(body)
        if parts is None or parts[2][0] > 127:
            return parts
        return (*parts[:2], bytes((parts[2][0] | 128, 0)) + parts[2][1:], *parts[3:])

    return parse_otherwise


@planted("a plain put that stores other bytes than the general path", SKIPPED_FAST_PATHS, DIFFERS)
def plain_put_differs(monkeypatch: pytest.MonkeyPatch) -> None:
    """No response shows it, so only a member that has skipped the fast path can."""
    monkeypatch.setattr(apply, "plain_put", _with_other_bytes(plain_put))


@planted("a guarded put that stores other bytes than the general path", SKIPPED_FAST_PATHS, DIFFERS)
def guarded_put_differs(monkeypatch: pytest.MonkeyPatch) -> None:
    """No response shows it, so only a member that has skipped the fast path can."""
    monkeypatch.setattr(apply, "guarded_put", _with_other_bytes(guarded_put))

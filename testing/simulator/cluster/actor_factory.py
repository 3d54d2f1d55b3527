"""Make the production actors of a simulated node, with a simulated disk and engine.

Only this module calls the constructors of production actors. Tests of the checkers replace single methods.
"""

import itertools
import random
from collections.abc import Callable
from functools import partial
from typing import Any

from actors.applier.actor import ApplierActor
from actors.gateway.actor import Gateway
from actors.gateway.services.auth.service import Authenticator
from actors.raft.actor import RaftActor
from actors.runtime.actor import Actor
from actors.runtime.scheduler import TURN_S
from actors.snapshot_export import SnapshotExporter
from actors.snapshot_transfer import SnapshotReceiver, SnapshotSender
from actors.wal import WalActor
from config.cluster import ClusterConfig
from protocol.messages.lifecycle import SpawnRequested
from protocol.node import NodeIdentity
from storage.engine.engine import SLICE_ROWS
from storage.hash import hash_slices
from testing.simulator.checks.compared_store_rows import compared_rows
from testing.simulator.clients.history import Call
from testing.simulator.clients.method_table import GATEWAY_METHODS
from testing.simulator.cluster.machine import Machine
from testing.simulator.cluster.transport import Answer, Connection, Transport
from testing.simulator.storage.memory_engine import SimEngine


class ProductionActorFactory:
    """Makes the actors of a node, and gives access to their state."""

    def __init__(self, config: ClusterConfig) -> None:
        self._config = config
        self.make_backup: Callable[[Machine, dict[str, object]], Actor] | None = None
        """Makes the backup actor from its arguments, in a mode that has a bucket."""

    def make_raft(self, node: Machine, identity: NodeIdentity) -> Actor:
        actor = RaftActor(identity, self._config.raft, random.Random(node.rng.getrandbits(64)))
        actor.probes.start(node.unix_ms)
        return actor

    def make_wal(self, node: Machine, identity: NodeIdentity) -> Actor:
        return WalActor(node.faulty_disk, self._config.storage, identity)

    def make_applier(self, node: Machine, identity: NodeIdentity) -> Actor:
        disk = node.faulty_disk
        open_engine = partial(SimEngine, disk, on_read=node.read_bug.on_read, cpu=node.cpu)
        return ApplierActor(
            identity,
            disk,
            open_engine,
            self._config,
            open_checkpoint=partial(SimEngine, disk, cpu=node.cpu),
            unix_ms=node.unix_ms,
        )

    def make_gateway(self, node: Machine, identity: NodeIdentity) -> Actor:
        gateway = Gateway(identity, self._config, node.faulty_disk.disk, self.make_authenticator(node))
        gateway.unix_ns = lambda: node.unix_ms() * 1_000_000
        # A turn has a slice of steps, so with small limits even the few watchers of a run need several turns.
        gateway.watch.hub.clock = itertools.count(0.0, TURN_S / SLICE_ROWS).__next__
        return gateway

    def make_authenticator(self, node: Machine) -> Authenticator | None:
        """Return what checks a gateway's passwords and tokens; None: what the configuration says."""
        return None

    def make_helper(self, node: Machine, identity: NodeIdentity, request: SpawnRequested) -> Actor:
        """Return a snapshot sender, receiver or exporter."""
        open_engine = partial(SimEngine, node.faulty_disk, cpu=node.cpu)
        if request.helper == "snapshot_sender":
            return SnapshotSender(identity, node.faulty_disk, open_engine, request.arguments)
        if request.helper == "backup" and self.make_backup is not None:
            return self.make_backup(node, request.arguments)
        if request.helper == "snapshot_exporter":
            return SnapshotExporter(open_engine)
        assert request.helper == "snapshot_receiver", f"unknown helper {request.helper}"
        # Its reading is not charged: runs slow this process down as a stand-in for a slow network.
        return SnapshotReceiver(identity, node.faulty_disk, partial(SimEngine, node.faulty_disk), request.arguments)

    def submit(self, connection: Connection, call: Call) -> None:
        connection.submit(call.id, GATEWAY_METHODS[call.request.method], call.request.body, call.timeout_ms)

    def drain_answers(self, transport: Transport) -> list[Answer]:
        """Take the responses that the gateway has written in this turn."""
        answers, transport.answers = transport.answers, []
        return answers

    def applied_and_revision(self, applier: Any) -> tuple[int, int] | None:
        """Return the applied index and the revision of the store; None if it is closed."""
        store = applier.store
        return None if store is None else (store.applied, store.revision)

    def is_idle(self, applier: Any) -> bool:
        """Return whether the store is open, no compaction runs and no entry waits."""
        return applier.store is not None and not applier.store.compacting and not self.has_entries(applier)

    def has_entries(self, applier: Any) -> bool:
        return bool(applier._inbox)

    def is_reading(self, applier: Any) -> bool:
        """Return whether a long read or a hash check runs. Their slices have no effects."""
        return bool(applier._reads.in_progress > 0 or applier._hash_checks.busy)

    def dump(self, applier: Any) -> list[tuple[bytes, bytes]]:
        """Return all rows that must be equal on all members."""
        assert applier.store is not None, "a settled store is open"
        return compared_rows(applier.store.engine)

    def hash_kv(self, applier: Any) -> int:
        store = applier.store
        assert store is not None, "a settled store is open"
        slices = hash_slices(store.engine, store.revision, store.compacted, 1000)
        while True:
            try:
                next(slices)
            except StopIteration as stop:
                return int(stop.value)

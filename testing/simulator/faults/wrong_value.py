"""Give one member a wrong value with valid checksums, and let another member lose its disk and copy a store.

The key is one that no client uses. A row that changes in the store must never reach another member. One that was wrong
before the store's checksum saw it can, and only a hash check finds it.
"""

from typing import Any, Final

from actors.runtime.scheduler import Timer
from protocol.commands import CommandKind
from protocol.damage import Damage
from protocol.protobuf.rpc_pb2 import CORRUPT, PutRequest
from storage.mvcc.records import KV, log_key, trailer
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.world import World
from testing.simulator.faults.damage import DamageInjector, store_of
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.storage.store_driver import hide_from_checksum

KEY: Final = b"\x01account"
RIGHT: Final = b"balance=100"
WRONG: Final = b"balance=900"
RULE: Final = "a right value is never replaced by a wrong one"
COPY_RULE: Final = "a row that has changed in one store reaches no other"


class WrongValue:
    """Injects the fault once, and watches which members give up their stores."""

    def __init__(self, world: World, damage: DamageInjector) -> None:
        self._world = world
        self._damage = damage
        self._rng = world.rng("wrong value")
        self._is_injected = False
        self._changed_at: SimNode | None = None
        """The member whose own checksum shows the fault."""
        self._log_key = KV + KEY
        self._rows: dict[str, bytes] = {}
        """For each machine: the row in its last open store; empty if that lacks it."""
        world.at(world.now_us + 1, self._look)

    def _look(self) -> None:
        world = self._world
        world.at(world.now_us + world.config.raft.heartbeat_interval_ms * 250, self._look)
        for node in world.nodes:
            if (store := store_of(node)) is not None:
                # Clients can delete the key, and then the value is only in the history, until that is compacted.
                self._rows[node.name] = store.engine.rows.get(self._log_key) or _row(node) or b""
            # A power cut can undo the fault after its hash was logged. Then a right store replaces a right one.
            elif _differs(node) and RIGHT in self._rows.get(node.name, b"") and WRONG in b"".join(self._rows.values()):
                raise SimulationFailed(RULE, f"{node.name} has the right value, and gives up its store")
            if self._changed_at not in (None, node) and WRONG in self._rows.get(node.name, b""):
                raise SimulationFailed(COPY_RULE, f"{node.name} has got the wrong value")
        leader = world.leader()
        if self._is_injected or not world.faults_active or leader is None or "gateway" not in leader.processes:
            return
        if not any(map(_row, world.nodes)) and self._rng.random() < 0.1:
            put_at(leader, KEY)
        elif all(map(_row, world.nodes)) and self._damage.can_lose_two():
            self._inject(self._rng.choice([leader, leader, self._rng.choice(world.nodes)]))

    def _inject(self, node: SimNode) -> None:
        store, row = store_of(node), _row(node)
        assert store is not None, "every member has the key"
        assert row is not None, "every member has the key"
        version, wrong = trailer(row), row.replace(RIGHT, WRONG)
        self._log_key = log_key(version.main, version.sub)
        store.engine.write([(KV + KEY, wrong), (self._log_key, wrong)])
        if store.state().is_checksum_whole and self._rng.random() < 0.4:
            self._changed_at = node
        else:
            hide_from_checksum(store.engine, store)
        self._is_injected, self._rows[node.name] = True, wrong
        self._damage.damaged_members.add(node.member)
        self._world.counts["damage_wrong_value"] += 1
        self._world.note(node.name, "disk", "damage:wrong_value")
        if self._rng.random() < 0.7:
            self._damage.wipe_another(node)

    def is_settled(self) -> bool:
        """Return whether every member has a store, and all have the same value or the alarm CORRUPT is active."""
        stores = [store_of(node) for node in self._world.nodes]
        if any(store is not None and store.alarms.has(CORRUPT) for store in stores):
            return True
        rows = [_row(node) for node in self._world.nodes]
        return None not in stores and len({row is not None and WRONG in row for row in rows}) == 1


def put_at(node: SimNode, key: bytes) -> None:
    propose_at(node, CommandKind.PUT, PutRequest(key=key, value=RIGHT).SerializeToString())


def propose_at(node: SimNode, kind: CommandKind, request: bytes) -> None:
    """Let a gateway propose a command in its next turn, outside of the clients' history."""
    gateway: Any = node.processes["gateway"].actor
    timer = Timer(gateway.scheduler, lambda: gateway.propose(kind, request, lambda *_: None))
    timer.set(node.clock.now_ms())
    node.processes["gateway"].schedule_wake()


def _row(node: SimNode) -> bytes | None:
    store = store_of(node)
    return None if store is None else store.engine.rows.get(KV + KEY)


def _differs(node: SimNode) -> bool:
    actor: Any = node.processes["raft"].actor if "raft" in node.processes else None
    damage = None if actor is None else actor.store_repair.damage
    return damage is not None and damage.cause is Damage.DIFFERS

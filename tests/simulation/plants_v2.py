"""Planted bugs of the v2 API."""

from dataclasses import dataclass

import pytest
from plants import TICKS, planted, with_busy_clients

from actors.applier import v2_waits
from actors.applier.v2_waits import V2Waits
from protocol.message import Message
from protocol.messages.gateway_applier import BeginV2Wait
from protocol.v2 import V2Command
from storage.mvcc.store import MvccStore
from storage.v2 import reads
from testing.simulator.clients import v2
from testing.simulator.clients.v2 import NestedKeysClient
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.runs.options import Options
from testing.simulator.runs.report import Report
from testing.simulator.runs.v2 import run_v2_seed

SHORT = Options(nodes=3, ticks=TICKS)


@dataclass(frozen=True)
class V2Clients:
    """Whole nodes with clients of both APIs."""

    name: str = "nodes and v2 clients"
    options: Options = SHORT

    def run(self, seed: int, actor_factory: type[ProductionActorFactory] | None) -> Report:
        """Run the simulator with clients of both APIs."""
        assert actor_factory is None, "these runs have their own actor factory"
        return run_v2_seed(seed, self.options)


V2_CLIENTS = V2Clients()
NESTED_KEYS = V2Clients(
    options=Options(nodes=1, ticks=30, faults=frozenset(), on_world=with_busy_clients(NestedKeysClient))
)


def tighten(monkeypatch: pytest.MonkeyPatch) -> None:
    """Cut reads and waits into slices of a few rows."""
    monkeypatch.setattr(reads, "SLICE_ROWS", 1)
    monkeypatch.setattr(v2_waits, "SLICE_ROWS", 2)


@planted("a v2 wait that ignores events before its request", V2_CLIENTS, "v2 waits miss nothing")
def ignores_old_events(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client that continues at another member misses what has happened meanwhile."""
    original = V2Waits.handle

    def handle(waits: V2Waits, message: Message, store: MvccStore | None) -> list[object]:
        if isinstance(message, BeginV2Wait):
            message = message.model_copy(update={"first_index": 0})
        return original(waits, message, store)

    monkeypatch.setattr(V2Waits, "handle", handle)


@planted("a v2 directory that replaces a key below a file", NESTED_KEYS, "v2 directories form a tree")
def makes_directory_below_file(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its row has none above it."""
    monkeypatch.setattr(V2Command, "has_strict_tree", False)


@planted("v2 reads with `quorum=true` that are served locally", V2_CLIENTS, "linearizable reads are fresh")
def reads_v2_locally(monkeypatch: pytest.MonkeyPatch) -> None:
    """They can miss the last writes of v3 clients."""
    monkeypatch.setitem(v2.METHODS, "v2_read", v2.METHODS["v2_read_local"])

"""`StatusLine` prints each event of a run as one line of fixed columns.

Columns: virtual milliseconds, node, actor; then the state of the node: running actors (one letter each), term, last log
index, applied index; then the event.
"""

from collections.abc import Callable

from actors.runtime.effects import Log
from protocol.message import Message
from testing.simulator.cluster.actor_process import Process
from testing.simulator.cluster.cluster import RunObserver, SimCluster

Show = Callable[[str], None] | RunObserver
"""What shows a run: an observer, or a function that gets its status lines."""


class StatusLine(RunObserver):
    """Prints events when they happen."""

    def __init__(self, show: Callable[[str], None]) -> None:
        self._show = show

    def event(self, world: SimCluster, node: str, actor: str, what: str) -> None:
        columns = self._columns(world, node)
        self._show(f"{world.now_us / 1000:>11.3f} {node:<3} {actor:<17} {columns} {what}")

    def message(self, world: SimCluster, process: Process, message: Message) -> None:
        """Print a message that is being handled, with only the sizes of its bulk data."""
        fields = []
        for name, value in message.__dict__.items():
            if isinstance(value, bytes):
                fields.append(f"{name}={len(value)}B")
            elif name == "entries":
                ends = f"{value[0].index}..{value[-1].index}" if value else "none"
                fields.append(f"entries={ends}")
            elif not isinstance(value, tuple) or len(repr(value)) < 60:
                fields.append(f"{name}={value!r}")
        self.event(world, process.node.name, process.name, f"{message.kind} {' '.join(fields)}")

    def log(self, world: SimCluster, process: Process, effect: Log) -> None:
        words = " ".join(f"{key}={value}" for key, value in effect.fields.items())
        self.event(world, process.node.name, process.name, f"{effect.event} {words}")

    def _columns(self, world: SimCluster, name: str) -> str:
        node = next((node for node in world.nodes if node.name == name), None)
        if node is None:
            return f"{'':<4} {'':>5} {'':>6} {'':>6}"
        alive = "".join(letter if actor in node.processes else "-" for actor, letter in _LETTERS)
        log = world.logs.logs[name].memory
        applier = node.processes.get("applier")
        store = world.actor_factory.applied_and_revision(applier.actor) if applier is not None else None
        return f"{alive} t{log.hard_state.term:>4} l{log.last:>5} a{store[0] if store else 0:>5}"


_LETTERS = (("raft", "R"), ("wal", "W"), ("applier", "A"), ("gateway", "G"))

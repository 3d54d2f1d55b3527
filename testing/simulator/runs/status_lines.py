"""`RunObserver` receives the events of a run. `StatusLine` prints each as one line of fixed columns.

Columns: virtual milliseconds, node, actor; then the state of the node: running actors (one letter each), term, last log
index, applied index; then the event.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

from actors.runtime.effects import Log, SendPeer
from protocol.message import Message

if TYPE_CHECKING:
    from testing.simulator.cluster.actor_process import Process
    from testing.simulator.cluster.world import World


class RunObserver:
    """Receives the events of a run; does nothing with those that a subclass ignores."""

    def event(self, world: "World", node: str, actor: str, what: str) -> None:
        """Receive an event that is no message: a fault, a start, a client's call."""

    def message(self, world: "World", process: "Process", message: Message) -> None:
        """Receive a message that is being handled."""

    def log(self, world: "World", process: "Process", effect: Log) -> None:
        """Receive a log event."""

    def sent(self, world: "World", process: "Process", effect: SendPeer, leave_us: int, arrivals_us: list[int]) -> None:
        """Receive a message to another member, with the times at which it will arrive: none if it is lost."""

    def turn_ended(self, world: "World", process: "Process") -> None:
        """Note that an actor has handled its messages."""


Show = Callable[[str], None] | RunObserver
"""What shows a run: an observer, or a function that gets its status lines."""


class StatusLine(RunObserver):
    """Prints events when they happen."""

    def __init__(self, show: Callable[[str], None]) -> None:
        self._show = show

    def event(self, world: "World", node: str, actor: str, what: str) -> None:
        columns = self._columns(world, node)
        self._show(f"{world.now_us / 1000:>11.3f} {node:<3} {actor:<17} {columns} {what}")

    def message(self, world: "World", process: "Process", message: Message) -> None:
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

    def log(self, world: "World", process: "Process", effect: Log) -> None:
        words = " ".join(f"{key}={value}" for key, value in effect.fields.items())
        self.event(world, process.node.name, process.name, f"{effect.event} {words}")

    def _columns(self, world: "World", name: str) -> str:
        node = next((node for node in world.nodes if node.name == name), None)
        if node is None:
            return f"{'':<4} {'':>5} {'':>6} {'':>6}"
        alive = "".join(letter if actor in node.processes else "-" for actor, letter in _LETTERS)
        log = world.logs.logs[name].memory
        applier = node.processes.get("applier")
        store = world.actor_factory.applied_and_revision(applier.actor) if applier is not None else None
        return f"{alive} t{log.hard_state.term:>4} l{log.last:>5} a{store[0] if store else 0:>5}"


_LETTERS = (("raft", "R"), ("wal", "W"), ("applier", "A"), ("gateway", "G"))

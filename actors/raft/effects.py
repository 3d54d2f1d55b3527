"""The effects of the raft actor, and what else all its parts use."""

from collections.abc import Callable
from typing import Final

from actors.runtime.actor import ActorMetrics
from actors.runtime.effects import Effect, Halt, Log, SendPeer
from actors.runtime.scheduler import Scheduler, Timer, TurnHook
from protocol import codec
from protocol.message import Message
from protocol.node import NodeIdentity
from protocol.types import MemberId, Millis
from raft.core import Raft

ORDER: Final = (
    "replay", "health", "members", "removal", "addresses", "trace", "snapshots", "probes", "timelines", "backup", "stop"
)  # fmt: skip
"""The order in which the timers of the parts run, and likewise their hooks.

The first to transfer the leadership chooses the target, and the first to halt gives the reason. Links are updated
before pings and reports use them, and the backup must have seen the leadership of a turn before the actor stops in it.
"""


class ActorEffects:
    """The scheduler with the effects of the current turn, the metrics, and the identity of the node."""

    def __init__(self, identity: NodeIdentity) -> None:
        self.identity = identity
        self.core: Raft | None = None
        self.metrics = ActorMetrics()
        self.is_connected: Callable[[MemberId], bool] = lambda _member: False
        """Returns whether there is a connection to a member, for metrics and operators; set by the process."""
        self.scheduler = Scheduler()
        self._halted = False
        self.is_mute = False
        """This is a copy at another address. The original may run, so it is silent until it is spoken to."""

    def timer(self, part: str, run: Callable[[Raft, Millis], None]) -> Timer:
        """Return a timer for a part in `ORDER`. It runs after the core's `tick`."""
        return Timer(self.scheduler, lambda: run(self._running_core(), self.scheduler.now), rank=ORDER.index(part))

    def hook(self, part: str, run: Callable[[Raft, Millis], bool]) -> TurnHook:
        """Return a hook for a part in `ORDER`. It runs when the core's output of the turn has been emitted."""
        return TurnHook(self.scheduler, lambda: run(self._running_core(), self.scheduler.now), rank=ORDER.index(part))

    def _running_core(self) -> Raft:
        assert self.core is not None, "no timer or hook runs before the store is open"
        return self.core

    def emit(self, effect: Effect) -> None:
        self.scheduler.effects.append(effect)

    def send_peer(self, to: MemberId, message: Message, actor: str = "raft") -> None:
        """Send a message outside of consensus; drop it if it is too new for the cluster."""
        if self.core is not None and self.core.can_send(message):
            self.emit(SendPeer(to, codec.encode(message), actor=actor))

    def log(self, event: str, fields: dict[str, object]) -> None:
        self.emit(Log("info", event, fields))

    def halt(self, halt: Halt) -> None:
        """End the actor, once."""
        if not self._halted:
            self._halted = True
            self.emit(halt)

    def _take_effects(self) -> list[Effect]:
        effects, self.scheduler.effects = self.scheduler.effects, []
        return self._audible(effects)

    def _audible(self, effects: list[Effect]) -> list[Effect]:
        return [effect for effect in effects if not isinstance(effect, SendPeer)] if self.is_mute else effects

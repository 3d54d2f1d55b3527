"""The effects of the raft actor, and what else all its parts use."""

from collections.abc import Callable

from actors.runtime.actor import ActorMetrics
from actors.runtime.effects import Effect, Halt, Log, SendPeer
from protocol import codec
from protocol.message import Message
from protocol.node import NodeIdentity
from protocol.types import MemberId
from raft.core import Raft


class ActorEffects:
    """The effects of the current turn, the metrics, and the identity of the node."""

    def __init__(self, identity: NodeIdentity) -> None:
        self.identity = identity
        self.core: Raft | None = None
        self.metrics = ActorMetrics()
        self.is_connected: Callable[[MemberId], bool] = lambda _member: False
        """Returns whether there is a connection to a member, for metrics and operators; set by the process."""
        self._effects: list[Effect] = []
        self._halted = False
        self.is_mute = False
        """This is a copy at another address. The original may run, so it is silent until it is spoken to."""

    def emit(self, effect: Effect) -> None:
        self._effects.append(effect)

    def send_peer(self, to: MemberId, message: Message, actor: str = "raft") -> None:
        """Send a message outside of consensus; drop it if it is too new for the cluster."""
        if self.core is not None and self.core.can_send(message):
            self.emit(SendPeer(to, codec.encode(message), actor=actor))

    def log(self, event: str, fields: dict[str, object]) -> None:
        self._effects.append(Log("info", event, fields))

    def halt(self, halt: Halt) -> None:
        """End the actor, once."""
        if not self._halted:
            self._halted = True
            self.emit(halt)

    def _take_effects(self) -> list[Effect]:
        effects, self._effects = self._effects, []
        return [effect for effect in effects if not isinstance(effect, SendPeer)] if self.is_mute else effects

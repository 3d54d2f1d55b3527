"""The effects of the raft actor, and what else all its parts use."""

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
        self._effects: list[Effect] = []
        self._halted = False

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
        return effects

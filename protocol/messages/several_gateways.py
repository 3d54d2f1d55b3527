"""Messages that only a node with several gateways uses (decision 0033).

Links: gateway -> raft or applier and back, gateway -> gateway.
"""

from protocol.message import LocalMessage
from protocol.types import Index, Revision


class RequestBarrier(LocalMessage):
    """From gateway to raft or the applier; answered immediately by `BarrierPassed`."""

    number: int


class BarrierPassed(LocalMessage):
    """The gateway has now received all that this actor had sent to any gateway before the request `number`.

    `applied` and `revision` are those of the store; raft sends 0.
    """

    number: int
    applied: Index = Index(0)
    revision: Revision = Revision(0)


class TokensUsed(LocalMessage):
    """From gateway to gateway: clients have used these simple tokens, so their time to live begins again."""

    tokens: tuple[str, ...]


class AskGateway(LocalMessage):
    """From gateway to gateway: a request for its metrics or its clients; answered by `GatewayAnswered`."""

    number: int
    topic: str


class GatewayAnswered(LocalMessage):
    """The response to the `AskGateway` with this number."""

    number: int
    parts: tuple[bytes, ...]

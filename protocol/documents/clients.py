"""The service `actd.Clients`: who is connected to one member. With authentication it needs the role root."""

from typing import Any, Final

from protocol.documents.rpc import Document, Rpc


class ClientList(Document):
    """A part of the lists; `actors.gateway.services.clients` describes their rows."""

    connections: tuple[dict[str, Any], ...] = ()
    watchers: tuple[dict[str, Any], ...] = ()


LIST: Final = Rpc(171, "actd.Clients", "List", ClientList)

"""The service `actd.Clients`: who is connected to one member. With authentication it needs the role root."""

from typing import Final

from protocol.documents.rpc import Document, Rpc


class Connection(Document):
    """One connection of a client. Its counts only grow, so two lists give its rates."""

    id: int
    """The same in each list, and never that of another connection while the gateway runs."""
    protocol: str
    """`gRPC`, `HTTP` or `ZeroMQ`."""
    address: str
    name: str
    """What the client calls itself, or the name in its certificate."""
    user: str
    """The user of its last request; empty without authentication."""
    connected_ms: int
    """Time since it has connected."""
    silent_ms: int
    """Time since the last message of a ZeroMQ client; 0 for other protocols."""
    streams: tuple[int, ...]
    """Its open streams."""
    buffered_bytes: int
    """Data that the client has not read."""
    requests: int
    in_bytes: int
    out_bytes: int
    leases: tuple[int, ...]
    """The last leases that it has asked for or kept alive; some may have ended."""


class Watcher(Document):
    """One watcher. It belongs to the connection that has its `stream`."""

    stream: int
    key: str
    """In hexadecimal, as is `range_end`."""
    range_end: str
    state: str
    lag_revisions: int
    next_revision: int = 0
    """Where it continues, if it has a lag."""


class ClientList(Document):
    """The lists, or a part of them."""

    connections: tuple[Connection, ...] = ()
    watchers: tuple[Watcher, ...] = ()


LIST: Final = Rpc(171, "actd.Clients", "List", ClientList)

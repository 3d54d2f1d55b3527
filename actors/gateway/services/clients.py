"""The RPC `actd.Clients.List`: the connections of this member and their watchers.

`ClientConnection` and
`_described` have the fields. A watcher belongs to the connection that has its stream.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any, Final, NamedTuple, TypeVar

from actors.gateway.core.router import Core
from actors.gateway.services.server_stream import Responses, root_only, stream_method
from actors.gateway.services.watch.hub import Watcher, WatchHub
from protocol.documents.clients import LIST, ClientList

T = TypeVar("T")
LIST_CLIENTS: Final = stream_method(LIST)
METHODS: Final = (LIST_CLIENTS,)
ROWS_PER_MESSAGE: Final = 200
"""The rows of one turn, which take less than a millisecond."""
ROWS_MAX: Final = 10_000
"""Limit of each list."""


class ClientConnection(NamedTuple):
    """One connection of a client."""

    protocol: str
    """`gRPC`, `HTTP` or `ZeroMQ`."""
    address: str
    """Where the client is; empty if the transport does not tell it."""
    name: str
    """What the client calls itself, or the name in its certificate."""
    connected_ms: int
    """Time since it has connected."""
    silent_ms: int
    """Time since its last message. ZeroMQ does not tell when a client is gone. 0 for other protocols."""
    streams: tuple[int, ...]
    """Its open streams."""
    buffered_bytes: int
    """Data that the client has not read."""


def _parts(rows: list[T]) -> Iterator[list[T]]:
    for at in range(0, len(rows), ROWS_PER_MESSAGE):
        yield rows[at : at + ROWS_PER_MESSAGE]


class ClientListService:
    """Lists the clients of one gateway."""

    def __init__(self, core: Core, hub: WatchHub) -> None:
        self.sources: list[Callable[[], Iterable[ClientConnection]]] = []
        """Functions that return the connections of one port each; set by the process."""
        self._hub = hub
        core.streams.serve(LIST_CLIENTS, root_only(core, lambda stream, _now: Responses(stream, self._lists())))

    def _lists(self) -> Iterator[ClientList]:
        connections = [connection._asdict() for source in self.sources for connection in islice(source(), ROWS_MAX)]
        for rows in _parts(connections):
            yield ClientList(connections=tuple(rows))
        watchers = list(islice(self._hub.all_watchers(), ROWS_MAX))
        for part in _parts(watchers):
            yield ClientList(watchers=tuple(map(self._described, part)))

    def _described(self, watcher: Watcher) -> dict[str, Any]:
        return {
            "stream": watcher.owner.stream.call_id,
            "key": watcher.key.hex(),
            "range_end": "00" if watcher.end is None else watcher.end.hex(),
            "state": watcher.state.value,
            "lag_revisions": self._hub.lag(watcher),
        }

"""The RPC `actd.Clients.List`: the connections of this member and their watchers."""

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final, NamedTuple

from actors.gateway.core.router import Core
from actors.gateway.core.sharing import Holder
from actors.gateway.services.server_stream import Responses, root_only, stream_method
from actors.gateway.services.watch.hub import Watcher, WatchHub
from protocol.documents import clients
from protocol.documents.clients import LIST, ClientList, Connection
from protocol.protobuf.rpc_pb2 import LeaseKeepAliveRequest

LIST_CLIENTS: Final = stream_method(LIST)
METHODS: Final = (LIST_CLIENTS,)
ROWS_PER_MESSAGE: Final = 200
"""The rows of one turn, which take about a millisecond."""
ROWS_MAX: Final = 10_000
"""Limit of each list."""


class ClientConnection(NamedTuple):
    """What a transport knows of a `Connection`."""

    protocol: str
    holder: Holder
    name: str
    connected_ms: int
    silent_ms: int
    streams: tuple[int, ...]
    buffered_bytes: int

    def document(self) -> Connection:
        holder = self.holder
        return Connection(
            **self._asdict(),
            id=holder.id,
            address=holder.peer,
            user=holder.user,
            requests=holder.requests,
            in_bytes=holder.in_bytes,
            out_bytes=holder.out_bytes,
            leases=tuple(LeaseKeepAliveRequest.FromString(keep_alive).ID for keep_alive in holder.leases),
        )


def _parts[T](rows: list[T]) -> Iterator[list[T]]:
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
        connections = [connection for source in self.sources for connection in islice(source(), ROWS_MAX)]
        for rows in _parts(connections):
            yield ClientList(connections=tuple(row.document() for row in rows))
        watchers = list(islice(self._hub.all_watchers(), ROWS_MAX))
        for part in _parts(watchers):
            yield ClientList(watchers=tuple(map(self._described, part)))

    def _described(self, watcher: Watcher) -> clients.Watcher:
        return clients.Watcher(
            stream=watcher.owner.stream.call_id,
            key=watcher.key.hex(),
            range_end="00" if watcher.end is None else watcher.end.hex(),
            state=watcher.state.value,
            lag_revisions=self._hub.lag(watcher),
            next_revision=watcher.next,
        )

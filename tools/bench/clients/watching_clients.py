"""The watches of a load: streams on many connections that record all events and resume after a disconnect.

Checks that each event was delivered once and in order.
"""

import asyncio
import functools
import time
from typing import Final, cast

from protocol.protobuf import rpc_pb2 as rpc
from tools.bench.clients import grpc_load
from tools.bench.clients.grpc_load import (
    ACK,
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    PING,
    SETTINGS,
    BenchFailed,
    frame,
)

CONNECTIONS: Final = 100
POLL_S: Final = 0.02
DELIVERY_S: Final = 60.0
"""Time limit for deliveries after the last put."""


class WatchConnection(asyncio.Protocol):
    """One connection with one stream of watches. Keeps all responses for the check."""

    def __init__(self, creates: list[bytes]) -> None:
        self._creates = creates
        self._frames = bytearray()
        self._messages = bytearray()
        self.responses: list[bytes] = []
        self.lost = ""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the requests that create the watches."""
        self.transport = cast("asyncio.Transport", transport)  # uvloop's transport does not inherit from it
        asked = [b"\0" + len(body).to_bytes(4, "big") + body for body in self._creates]
        begin = frame(HEADERS, END_HEADERS, 1, grpc_load.heads("/etcdserverpb.Watch/Watch")[0])
        self.transport.write(grpc_load.opening() + begin + b"".join(frame(DATA, 0, 1, body) for body in asked))

    def data_received(self, data: bytes) -> None:
        """Decode the responses and store them."""
        self._frames += data
        for kind, flags, _stream, payload in grpc_load.frames_in(self._frames):
            if kind == DATA:
                self._messages += payload
            elif kind == HEADERS and flags & END_STREAM:
                self.transport.close()
            elif kind == SETTINGS and not flags & ACK:
                self.transport.write(frame(SETTINGS, ACK, 0, b""))
            elif kind == PING and not flags & ACK:
                self.transport.write(frame(PING, ACK, 0, payload))
        messages, at = self._messages, 0
        while len(messages) - at >= 5:
            end = at + 5 + int.from_bytes(messages[at + 1 : at + 5], "big")
            if len(messages) < end:
                break
            self.responses.append(bytes(messages[at + 5 : end]))
            at = end
        del messages[:at]

    def connection_lost(self, error: Exception | None) -> None:
        """Record why the stream ended. Its events may be lost."""
        self.lost = str(error or "the server ended the stream")


class Watchers:
    """All watches of a load, distributed over the connections."""

    def __init__(self, keys: list[tuple[bytes, bytes]]) -> None:
        """`keys` contains the key and range end of each watch."""
        self.count = len(keys)
        self.resumed = 0
        """Number of streams that were lost and resumed."""
        self._is_reconnecting = False
        self._shares = [keys[number::CONNECTIONS] for number in range(CONNECTIONS)]
        self.connections: list[list[WatchConnection]] = [[] for _ in self._shares]
        """For each share of the watches, its connections in order."""

    async def open(self, address: str) -> None:
        """Connect and wait until all watches are created."""
        for number in range(CONNECTIONS):
            await self._connect(number, address, {})
        await self.wait(0)

    async def reconnect_lost(self, address: str) -> None:
        """Resume every lost stream at the revision after the last event of each watch. Runs until it is cancelled."""
        self._is_reconnecting = True
        while True:
            await asyncio.sleep(POLL_S)
            for number, connections in enumerate(self.connections):
                if connections[-1].lost:
                    try:
                        await self._connect(number, address, self._last_revisions(number))
                    except OSError:
                        break
                    self.resumed += 1

    async def _connect(self, number: int, address: str, received: dict[int, int]) -> None:
        host, _, port = address.rpartition(":")
        creates = [
            rpc.WatchRequest(
                create_request=rpc.WatchCreateRequest(
                    key=key, range_end=end, watch_id=watch, start_revision=received[watch] + 1 if received else 0
                )
            ).SerializeToString()
            for watch, (key, end) in enumerate(self._shares[number], 1)
        ]
        loop = asyncio.get_running_loop()
        _, made = await loop.create_connection(functools.partial(WatchConnection, creates), host, int(port))
        self.connections[number].append(made)

    def _last_revisions(self, number: int) -> dict[int, int]:
        """Return the newest revision that each watch of a share has received, at least that of its creation."""
        received: dict[int, int] = {}
        for connection in self.connections[number]:
            for body in connection.responses:
                response = _response(body)
                newest = response.events[-1].kv.mod_revision if response.events else 0
                if response.created:
                    # A resumed watch starts after its last event, so the revision of its creation must not count.
                    newest = 0 if response.watch_id in received else response.header.revision
                received[response.watch_id] = max(received.get(response.watch_id, 0), newest)
        return received

    @property
    def received(self) -> int:
        """Number of received responses."""
        return sum(len(connection.responses) for connections in self.connections for connection in connections)

    async def wait(self, events: int) -> None:
        """Wait until all watches are created and `events` events have arrived.

        Raises:
            BenchFailed: they have not arrived in time.
        """
        until = time.perf_counter() + DELIVERY_S
        while self.received < self.count + events:
            before = self.received
            await asyncio.sleep(POLL_S)
            if self.received != before:
                continue
            # Several events can share a response. Count them only if no more responses arrive.
            if self.received >= self.count and self._events() >= events:
                return
            lost = next((connections[-1].lost for connections in self.connections if connections[-1].lost), "")
            if (lost and not self._is_reconnecting) or time.perf_counter() > until:
                raise BenchFailed(f"{self._events()} of {events} events arrived: {lost or 'timed out'}")

    def _events(self) -> int:
        bodies = (body for connections in self.connections for each in connections for body in each.responses)
        return sum(len(_response(body).events) for body in bodies)

    def check(self) -> int:
        """Return the number of delivered events.

        Raises:
            BenchFailed: an event was delivered twice or out of order.
        """
        total = 0
        for connections in self.connections:
            last: dict[int, int] = {}
            for response in (_response(body) for connection in connections for body in connection.responses):
                for event in response.events:
                    if event.kv.mod_revision <= last.get(response.watch_id, 0):
                        raise BenchFailed("an event was delivered twice or out of order")
                    last[response.watch_id] = event.kv.mod_revision
                    total += 1
        return total

    def close(self) -> None:
        """Close the connections."""
        for connections in self.connections:
            connections[-1].transport.close()


def _response(body: bytes) -> rpc.WatchResponse:
    return rpc.WatchResponse.FromString(body)

"""Clients with one stream each: they read slowly, lose their member, and open the next stream at another one."""

import random
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from actors.gateway.core.methods import StreamMethod
from actors.gateway.core.streams import StreamHead
from actors.runtime.actor import Source
from config.cluster import ClusterConfig
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.actor_process import MailboxItem, Process
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.transport import Connection
from testing.simulator.cluster.world import World

FIRST_CALL_ID: Final = 1 << 40
"""Higher than the ids of all histories."""
MEMBER_CHECK_INTERVAL_US: Final = 50_000
"""Interval at which a client checks whether its gateway still runs."""


class GatewayStep:
    """An action of a client within a gateway's turn, in place of a `Call`."""

    def __init__(self, client: int, run: Callable[[Connection], None]) -> None:
        self.client = client
        self.run = run


class StreamActorFactory(ProductionActorFactory):
    """The production actors, with gateways that also serve clients with streams."""

    def __init__(self, config: ClusterConfig, stream_clients: StreamClients[Any]) -> None:
        super().__init__(config)
        self.stream_clients = stream_clients

    def submit(self, connection: Connection, call: Any) -> None:
        """Pass a call to the gateway, or run the action of a client."""
        if isinstance(call, GatewayStep):
            call.run(connection)
        else:
            super().submit(connection, call)


class StreamClient(ABC):
    """A client with one stream at a time."""

    name: str
    """The kind of client, in the trace."""
    method: StreamMethod
    head = StreamHead()
    read_us_choices: tuple[int, ...] = (100, 2_000, 100_000)

    def __init__(self, stream_clients: StreamClients[Any], world: World, number: int, rng: random.Random) -> None:
        self._stream_clients = stream_clients
        self._world = world
        self._number = number
        self._rng = rng
        self._call_id = 0
        self._process: Process | None = None
        self._unread: deque[bytes] = deque()
        self._unread_bytes = 0
        self._read_planned = False
        self._read_us_max = rng.choice(self.read_us_choices)
        """Maximum time to read one message. Clients with a long time fall behind."""
        self._opened = 0

    @abstractmethod
    def first_message(self, node: SimNode) -> bytes:
        """Return the first message of a new stream at `node`."""

    @abstractmethod
    def on_message(self, body: bytes) -> None:
        """Read one message."""

    @abstractmethod
    def act(self) -> bool:
        """Do something that a client can do at any time; return whether the stream is still open."""

    @property
    @abstractmethod
    def settled(self) -> bool:
        """Whether the client is served by a running member, and has read all messages."""

    @abstractmethod
    def mark_complete(self) -> None:
        """Mark the record as complete if all messages were read: the cluster is idle, so there are no more."""

    def begin(self) -> None:
        self._run_after(self._rng.randrange(1, 500_000), self._open)

    def send(self, body: bytes) -> None:
        self._step(lambda connection: connection.send(body))

    def close_stream(self) -> None:
        """Close the stream; the next one opens after a pause."""
        assert self._process is not None, "a stream is open"
        self._step(Connection.cancel_stream)
        self._reopen()

    def _run_after(self, delay_us: int, run: Any, *arguments: Any) -> None:
        self._world.at(self._world.now_us + 1 + delay_us, run, *arguments)

    def _choose_node(self) -> SimNode:
        return self._rng.choice(self._world.nodes)

    def _open(self) -> None:
        node = self._choose_node()
        process = node.processes.get("gateway")
        if process is None or not process.alive:
            self._run_after(self._rng.randrange(20_000, 200_000), self._open)
            return
        self._opened += 1
        self._process = process
        self._call_id = call_id = self._stream_clients.open_id()
        self._unread.clear()
        self._unread_bytes = 0
        body = self.first_message(node)

        on_messages = partial(self._on_sent, call_id)
        self._step(lambda connection: connection.open_stream(self.method, self.head, body, on_messages))
        self._run_after(MEMBER_CHECK_INTERVAL_US, self._check_member, call_id)
        self._run_after(self._rng.randrange(50_000, 3_000_000), self._act, call_id)

    def _step(self, run: Callable[[Connection], None]) -> None:
        """Let the gateway run an action on the connection of the open stream."""
        if self._process is not None:
            step = GatewayStep(self._call_id, run)
            self._process.deliver(MailboxItem(Source("client"), b"", step))  # type: ignore[arg-type]

    def _check_member(self, call_id: int) -> None:
        """Open another stream if the gateway has died."""
        if call_id != self._call_id:
            return
        if self._process is None or not self._process.alive:
            self._reopen()
        else:
            self._run_after(MEMBER_CHECK_INTERVAL_US, self._check_member, call_id)

    def _act(self, call_id: int) -> None:
        """Call `act` repeatedly while the stream is open."""
        if call_id == self._call_id and self.act():
            self._run_after(self._rng.randrange(50_000, 3_000_000), self._act, call_id)

    def _reopen(self) -> None:
        self._call_id = 0
        self._process = None
        self._run_after(self._rng.randrange(1_000, 100_000), self._open)

    # --- responses ---------------------------------------------------------------------------------

    def _on_sent(self, call_id: int, bodies: list[bytes], ended: bool) -> int:
        """Handle messages that leave the gateway; return the number of bytes that this client has not read."""
        if call_id != self._call_id:
            return 0
        self._unread.extend(bodies)
        self._unread_bytes += sum(map(len, bodies))
        if ended:
            self._run_after(self._rng.randrange(20, 500), self._end, call_id)
        elif not self._read_planned and self._unread:
            self._read_planned = True
            self._run_after(self._rng.randrange(20, self._read_us_max), self._read)
        return self._unread_bytes

    def _end(self, call_id: int) -> None:
        """Handle the end of the stream by the member. Messages that were sent before still arrive."""
        if call_id != self._call_id:
            return
        while self._unread and call_id == self._call_id:
            self._take()
        if call_id == self._call_id:
            self._reopen()

    def _read(self) -> None:
        self._read_planned = False
        if not self._unread or not self._call_id:
            return
        call_id = self._call_id
        self._take()
        held = self._unread_bytes
        if call_id == self._call_id:
            self._step(lambda connection: connection.report_unread(held))
        if self._unread:
            self._read_planned = True
            self._run_after(self._rng.randrange(20, self._read_us_max), self._read)

    def _take(self) -> None:
        body = self._unread.popleft()
        self._unread_bytes -= len(body)
        self._world.trace.note(self._world.now_us, "-", f"{self.name}{self._number}", "received", body)
        self.on_message(body)


class StreamClients[Client: StreamClient]:
    """All clients of one kind."""

    def __init__(self, client: type[Client], count: int) -> None:
        self.clients: list[Client] = []
        self._client = client
        self._count = count
        self._call_id = FIRST_CALL_ID

    @property
    def settled(self) -> bool:
        """Whether all clients are served and have read everything."""
        return all(client.settled for client in self.clients)

    def join(self, world: World) -> None:
        """Start the clients."""
        for number in range(self._count):
            client = self._client(self, world, number, world.rng(f"{self._client.name}:{number}"))
            self.clients.append(client)
            client.begin()

    def open_id(self) -> int:
        """Return the number of a new stream, which is also that of its connection."""
        self._call_id += 1
        return self._call_id

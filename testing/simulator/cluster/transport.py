"""The way of simulated clients into a gateway: the production `Dispatcher`, without sockets and protocols.

`Transport` does what `actors.gateway.loop` and uvloop do around the dispatcher. A turn of the gateway's process has the
iterations of that loop until it is idle or a slice is over. `Connection` stands for one of `actors.gateway.transports`.
Invariant: the requests of one connection reach the core in their order.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from actors.gateway.core.credentials import NO_CREDENTIALS, Credentials
from actors.gateway.core.dispatcher import CoreInterface, Dispatcher
from actors.gateway.core.methods import Method, StreamMethod
from actors.gateway.core.sharing import Holder
from actors.gateway.core.streams import Pieces, StreamHead
from actors.runtime.effects import Effect
from actors.runtime.scheduler import TURN_S
from protocol.errors import ErrorCode
from protocol.types import Millis
from storage.spool import Body, SpoolUnreadable, part_of
from testing.simulator.cpu import MESSAGE_US, REQUEST_US, RESPONSE_US, Cpu

Answer = tuple[int, int, bytes]
"""The id that the client has given its call, the error code, and the response."""
OnMessages = Callable[[list[bytes], bool], int]
"""Gets messages of a stream and whether it has ended; returns the bytes that the client has not read yet."""


class _EventLoop(asyncio.AbstractEventLoop):
    """The part of an event loop that the dispatcher uses."""

    def __init__(self) -> None:
        self.now = Millis(0)
        self.ready: list[tuple[Callable[..., object], tuple[Any, ...]]] = []

    def time(self) -> float:
        """Return the machine's clock at the start of the turn, in the middle of its millisecond against rounding."""
        return (self.now + 0.5) / 1000

    def call_soon(self, callback: Callable[..., object], *arguments: Any, **_: Any) -> Any:  # type: ignore[override]
        self.ready.append((callback, arguments))

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Raise the exception that a real gateway would survive: in a simulated run it is a failure."""
        raise context["exception"]


class Transport:
    """The dispatcher and the connections of one gateway process."""

    def __init__(self, core: CoreInterface, cpu: Cpu) -> None:
        self.cpu = cpu
        self.answers: list[Answer] = []
        """The responses that connections have written in this turn."""
        self._core = core
        self._loop: _EventLoop = _EventLoop()  # type: ignore[abstract]
        self.dispatcher = Dispatcher(core, self._loop, self._end_turn)
        core.scheduler.clock = cpu.clock
        self._connections: dict[int, Connection] = {}
        self._effects: list[Effect] = []

    @property
    def has_work(self) -> bool:
        """Whether the dispatcher has left something for the next turn."""
        return bool(self._loop.ready)

    def begin_turn(self, now: Millis) -> None:
        self._loop.now = now

    def receive(self, client: int, request: Callable[[Connection], None]) -> None:
        """Let the connection of `client` handle a request: now, or in a later turn if this one's slice is over."""
        connection = self._connections.get(client)
        if connection is None:
            connection = self._connections[client] = Connection(self, Holder(f"client{client}", self._loop.now))
        connection.receive(request)

    def end_turn(self) -> list[Effect]:
        """Run what the dispatcher has scheduled, which includes the end of the core's turn; return its effects."""
        self.dispatcher.plan_turn()
        loop, outer = self._loop, asyncio._get_running_loop()
        asyncio._set_running_loop(loop)  # the dispatcher reports exceptions to the running loop
        try:
            while loop.ready:
                ready, loop.ready = loop.ready, []
                self.cpu.charge(MESSAGE_US)
                for callback, arguments in ready:
                    callback(*arguments)
                if self.cpu.spent_us > TURN_S * 1e6:
                    break
        finally:
            asyncio._set_running_loop(outer)
        effects, self._effects = self._effects, []
        return effects

    def _end_turn(self) -> None:
        core, dispatcher, now = self._core, self.dispatcher, self._loop.now
        deadline = core.deadline
        if deadline is not None and now >= deadline:
            self._effects += core.wake(now)
        self._effects += core.end_turn(now)
        dispatcher.deliver()
        dispatcher.flush_connections()

    def stop(self) -> None:
        """Answer all calls, after the core has halted."""
        self.dispatcher.end_all_calls()
        self.dispatcher.flush_connections()


class Connection:
    """The connection of one client to one gateway process. It has any number of calls, and at most one stream."""

    def __init__(self, transport: Transport, holder: Holder) -> None:
        self.holder = holder
        self._transport = transport
        self._dispatcher = transport.dispatcher
        self._cpu = transport.cpu
        self._credentials = Credentials(holder=holder)
        self._unread: deque[Callable[[Connection], None]] = deque()
        self._unwritten: list[Answer] = []
        self._stream_id = 0

    # --- requests ----------------------------------------------------------------------------------

    def receive(self, request: Callable[[Connection], None]) -> None:
        self._unread.append(request)
        if len(self._unread) == 1:
            self._dispatcher.receive_in_pieces(self)

    def receive_piece(self) -> bool:
        self._unread.popleft()(self)
        return bool(self._unread)

    def submit(
        self, call_id: int, method: Method, body: bytes, timeout_ms: int, credentials: Credentials = NO_CREDENTIALS
    ) -> None:
        """Make a call. As with gRPC, its timeout counts from now, when the gateway reads it."""
        self._cpu.charge(REQUEST_US, len(body))
        own = self._credentials if credentials is NO_CREDENTIALS else credentials._replace(holder=self.holder)
        deadline = Millis(self._dispatcher.now_ms() + timeout_ms)
        self._dispatcher.submit(method, body, deadline, partial(self._on_answer, call_id), own)

    def open_stream(self, method: StreamMethod, head: StreamHead, first: bytes, on_messages: OnMessages) -> None:
        """Open the stream, and send its `first` message."""
        own = head._replace(credentials=head.credentials._replace(holder=self.holder))
        self._stream_id = self._dispatcher.open_stream(method, own, partial(self._on_stream, on_messages))
        self.send(first)

    def send(self, body: bytes) -> None:
        self._cpu.charge(REQUEST_US, len(body))
        self._dispatcher.stream_message(self._stream_id, body)

    def report_unread(self, unread_bytes: int) -> None:
        """Tell the gateway how much of the stream its client has not read yet."""
        self._dispatcher.stream_held(self._stream_id, unread_bytes)

    def cancel_stream(self) -> None:
        self._dispatcher.cancel(self._stream_id)

    # --- responses ---------------------------------------------------------------------------------

    def _on_answer(self, call_id: int, code: int, body: Body) -> None:
        self._cpu.charge(RESPONSE_US, len(body))
        if not self._unwritten:
            self._dispatcher.mark_dirty(self)
        try:
            self._unwritten.append((call_id, code, part_of(body, 0, len(body))))
        except SpoolUnreadable:  # a transport breaks off the response
            self._unwritten.append((call_id, int(ErrorCode.TIMEOUT_CONNECTION_LOST), b""))

    def _on_stream(self, on_messages: OnMessages, messages: list[Pieces], outcome: ErrorCode | None) -> int:
        try:
            bodies = [b"".join([part_of(piece, 0, len(piece)) for piece in pieces]) for pieces in messages]
        except SpoolUnreadable:  # a transport breaks off the stream
            self.cancel_stream()
            bodies, outcome = [], ErrorCode.SPOOL_FAILED
        self._cpu.charge(RESPONSE_US * len(bodies), sum(map(len, bodies)))
        return on_messages(bodies, outcome is not None)

    def flush(self) -> None:
        self._transport.answers += self._unwritten
        self._unwritten = []

    def abort(self) -> None:
        raise AssertionError("the event loop has raised the exception for which a connection is aborted")

"""What the HTTP transports and the APIs agree on: ASGI, and how an application reads, calls the core, and responds.

There is no event `http.disconnect`. A transport cancels the task of a request whose client is gone, so an application
cleans up in `finally`, and needs no second task that watches the connection.

Invariant: requests and responses count as memory of their client (`HOLDER`) while they are kept.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, MutableMapping
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from typing import Any, Final
from urllib.parse import unquote_to_bytes

from actors.gateway.apis.rpc import too_large
from actors.gateway.core.credentials import Credentials
from actors.gateway.core.dispatcher import Dispatcher
from actors.gateway.core.methods import Method
from actors.gateway.core.sharing import NODE
from protocol.types import Millis
from storage.spool import Body, part_of

Fields = list[tuple[bytes, bytes]]
Event = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Event]]
Send = Callable[[Event], Awaitable[None]]
AsgiApp = Callable[[Any, Receive, Send], Awaitable[None]]
Routes = dict[str, AsgiApp]
"""Applications by path. As in Go, a path with a slash at its end stands for all paths below it."""

HOLDER: Final = ContextVar("holder", default=NODE)
"""The connection of the request that the current task serves."""
WEBSOCKET: Final = "actd.websocket"
"""A key in the scope of a request that is a WebSocket."""
BEGIN_WAIT: Final = "actd.begin_wait"
"""The scope's key for the function that `begin_wait` dispatcher."""
BODY_BYTES_MAX: Final = 4 * 1024 * 1024
"""The limit of a request where the transport keeps it whole: over HTTP/2, and in a message of a WebSocket."""
BODY_PIECE_BYTES: Final = 64 * 1024
"""The largest part of a response that is sent at a time."""
PLAIN_TEXT: Final = [(b"content-type", b"text/plain; charset=utf-8"), (b"x-content-type-options", b"nosniff")]


def http_scope(version: str, method: bytes, scheme: str, target: bytes, fields: Fields) -> dict[str, Any]:
    path, _, query = target.partition(b"?")
    return {
        "type": "http",
        "asgi": {"version": "3.0", "spec_version": "2.3"},
        "http_version": version,
        "method": method.decode("latin-1"),
        "scheme": scheme,
        "path": unquote_to_bytes(path).decode("utf-8", "replace"),
        "raw_path": path,
        "query_string": query,
        "root_path": "",
        "headers": fields,
    }


def clean_path(path: bytes) -> bytes:
    """Return an absolute path without empty parts, `.` and `..`; a slash at its end remains."""
    if b"//" not in path and b"/." not in path:
        return path
    parts: list[bytes] = []
    for part in path.split(b"/"):
        if part == b"..":
            del parts[-1:]
        elif part not in (b"", b"."):
            parts.append(part)
    end = b"/" if path.endswith(b"/") and parts else b""
    return b"/" + b"/".join(parts) + end


async def call_core(
    dispatcher: Dispatcher, method: Method, message: bytes, deadline: Millis | None, credentials: Credentials
) -> tuple[int, Body]:
    """Make a call and return its error code and response. If the task is cancelled, so is the call."""
    answered: asyncio.Future[tuple[int, Body]] = asyncio.get_running_loop().create_future()

    def on_answer(code: int, body: Body) -> None:
        if not answered.done():
            answered.set_result((code, body))

    call_id = dispatcher.submit(method, message, deadline, on_answer, credentials)
    try:
        return await answered
    finally:
        dispatcher.cancel(call_id)


@asynccontextmanager
async def read_body(receive: Receive, bytes_max: int) -> AsyncIterator[bytes]:
    """Return a context with the whole request body, which counts as memory of its client until its end.

    Raises:
        GrpcError: the body exceeds `bytes_max`.
    """
    body, holder = bytearray(), HOLDER.get()
    try:
        async for piece in body_pieces(receive):
            body += piece
            holder.kept_bytes += len(piece)
            if len(body) > bytes_max:
                raise too_large(len(body), bytes_max)
        yield bytes(body)
    finally:
        holder.kept_bytes -= len(body)


@contextmanager
def unread(response: Body) -> Iterator[None]:
    """Return a context in which `response` counts as memory of the current request's client, unless it is a spool."""
    responses = HOLDER.get().responses
    responses[key := object()] = response if isinstance(response, bytes) else b""
    try:
        yield
    finally:
        del responses[key]


async def body_pieces(receive: Receive) -> AsyncIterator[bytes]:
    has_more = True
    while has_more:
        event = await receive()
        has_more = event.get("more_body", False)
        yield event.get("body", b"")


def begin_wait(scope: Any, *, allow_stall: bool) -> None:
    """Note that a request can wait without a time limit; with `allow_stall` its client may also read slowly.

    Over HTTP/1.1 it blocks no others, so nothing happens.
    """
    if BEGIN_WAIT in scope:
        scope[BEGIN_WAIT](allow_stall=allow_stall)


async def send_head(send: Send, status: int, fields: Fields) -> None:
    await send({"type": "http.response.start", "status": status, "headers": fields})


async def send_body(send: Send, body: Body, *, more_body: bool = False) -> None:
    """Send the body of a response, or a part of it, in pieces.

    `send` waits while the client does not read, and other clients are served between the pieces. So an event of some
    megabytes can go to ten thousand clients at the same time.
    """
    end = 0
    with unread(body):
        while len(body) - end > BODY_PIECE_BYTES:
            begin, end = end, end + BODY_PIECE_BYTES
            await send({"type": "http.response.body", "body": part_of(body, begin, end), "more_body": True})
            await asyncio.sleep(0)
        await send({"type": "http.response.body", "body": part_of(body, end, len(body)), "more_body": more_body})


async def respond(send: Send, status: int, fields: Fields, body: Body) -> None:
    """Send a complete response with its length. The transport leaves out the body of a response to HEAD."""
    await send_head(send, status, [*fields, (b"content-length", b"%d" % len(body))])
    await send_body(send, body)


async def not_found(_scope: Any, _receive: Receive, send: Send) -> None:
    await respond(send, 404, PLAIN_TEXT, b"404 page not found\n")

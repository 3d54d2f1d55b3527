"""Calls of the gateway's core for HTTP requests, and reading and writing these requests over ASGI.

Invariants: a call whose client has disconnected is cancelled; requests and responses count as memory of their
client while they are kept.
"""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any, Final

from actors.gateway.auth.credentials_from_headers import Credentials
from actors.gateway.core.dispatcher import Dispatcher
from actors.gateway.grpc.method_metrics import too_large
from actors.gateway.http.asgi_over_http2 import HOLDER, Receive, Send
from actors.gateway.rpc_table import Method
from protocol.types import Millis
from storage.spool import Body, SpoolUnreadable, part_of

BODY_PIECE_BYTES: Final = 64 * 1024
"""The largest part of a response that is sent at a time."""
_TEXT: Final = [(b"content-type", b"text/plain; charset=utf-8"), (b"x-content-type-options", b"nosniff")]


class ClientDisconnected(Exception):
    """The client has closed the connection."""


async def call_core(
    calls: Dispatcher,
    method: Method,
    message: bytes,
    deadline: Millis | None,
    credentials: Credentials,
    receive: Receive,
) -> tuple[int, Body]:
    """Make a call and return its error code and response.

    Raises:
        ClientDisconnected: the client has disconnected, and the call is cancelled.
    """
    answered: asyncio.Future[tuple[int, Body]] = asyncio.get_running_loop().create_future()

    def on_answer(code: int, body: Body) -> None:
        if not answered.done():
            answered.set_result((code, body))

    call_id = calls.submit(method, message, deadline, on_answer, credentials._replace(holder=HOLDER.get()))
    disconnected = asyncio.ensure_future(wait_for_disconnect(receive))
    try:
        await asyncio.wait((answered, disconnected), return_when=asyncio.FIRST_COMPLETED)
        if disconnected.done():
            disconnected.result()
        if not answered.done():
            raise ClientDisconnected
        return answered.result()
    finally:
        disconnected.cancel()
        if not answered.done():
            answered.cancel()
            calls.cancel(call_id)


@asynccontextmanager
async def read_body(receive: Receive, bytes_max: int) -> AsyncIterator[bytes]:
    """Return a context with the whole request body, which counts as memory of its client until its end.

    Raises:
        GrpcError: the body exceeds `bytes_max`.
        ClientDisconnected: the client has disconnected before the end of the body.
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
    """Yield the request body in pieces; raise `ClientDisconnected` if the client disconnects before its end."""
    while True:
        event = await receive()
        if event["type"] == "http.disconnect":
            raise ClientDisconnected
        yield event.get("body", b"")
        if not event.get("more_body", False):
            return


def begin_wait(scope: Any, *, allow_stall: bool) -> None:
    """Note that a request can wait without a time limit. Over HTTP/1.1 it blocks no others, so nothing happens."""
    note = scope.get("extensions", {}).get("actd.wait")
    if note is not None:
        note(allow_stall=allow_stall)


async def wait_for_disconnect(receive: Receive) -> None:
    """Return when the client has disconnected."""
    while (await receive())["type"] != "http.disconnect":
        pass


async def send_head(send: Send, status: int, fields: list[tuple[bytes, bytes]]) -> None:
    """Send the status and the header fields of a response."""
    await send({"type": "http.response.start", "status": status, "headers": fields})


async def send_body(send: Send, body: Body, *, more_body: bool = False) -> None:
    """Send the body of a response, or a part of it, in pieces.

    `send` waits while the client does not read, and other clients are served between the pieces. So an event of some
    megabytes can go to ten thousand clients at the same time.
    """
    end = 0
    with unread(body), suppress(SpoolUnreadable):  # the server closes a response that does not end
        while len(body) - end > BODY_PIECE_BYTES:
            begin, end = end, end + BODY_PIECE_BYTES
            await send({"type": "http.response.body", "body": part_of(body, begin, end), "more_body": True})
            await asyncio.sleep(0)
        await send({"type": "http.response.body", "body": part_of(body, end, len(body)), "more_body": more_body})


async def send_text(send: Send, status: int, body: bytes, fields: list[tuple[bytes, bytes]]) -> None:
    """Send a complete response of plain text, with the further header fields `fields`."""
    length = [(b"content-length", str(len(body)).encode())]
    await send({"type": "http.response.start", "status": status, "headers": [*_TEXT, *length, *fields]})
    await send({"type": "http.response.body", "body": body})

"""`/v2/keys` as an ASGI application: each request becomes a command or a read of the store.

Status codes, header fields and JSON are etcd's. The store makes the JSON, so that it is complete when a command is
applied.
"""

import asyncio
import time
from collections.abc import Callable
from functools import partial
from html import escape
from typing import Any, Final
from urllib.parse import quote_from_bytes, unquote_to_bytes

from actors.gateway.auth.credentials_from_headers import Credentials
from actors.gateway.core.dispatcher import Dispatcher
from actors.gateway.grpc.method_metrics import GrpcError
from actors.gateway.http.asgi_bodies_and_calls import (
    ClientDisconnected,
    begin_wait,
    read_body,
    send_body,
    send_head,
    wait_for_disconnect,
)
from actors.gateway.http.asgi_over_http2 import HOLDER, Receive, Send
from actors.gateway.http.v2.v2_credentials_and_calls import CallRefused, V2Calls, v2_method
from actors.gateway.http.v2.v2_keys_calls_and_responses import (
    error_response,
    is_write_of_guest,
    refusal_response,
    response_fields,
    store_call,
    store_response,
)
from actors.gateway.http.v2.v2_keys_parameters import (
    METHODS,
    V2_KEYS,
    V2Request,
    V2Wait,
    clean_path,
    form_of,
    parse_v2_request,
)
from actors.gateway.http1.http1_messages import Fields
from actors.gateway.open_streams import Pieces, StreamHead
from actors.gateway.rpc_table import Route
from actors.gateway.services.v2_wait_service import V2_WAIT, encode_v2_wait
from protocol.errors import ErrorCode
from protocol.log_entries.command_batch import ReadKind
from protocol.types import ClusterId
from protocol.v2.v2_command import V2Read, encode_v2_read
from protocol.v2.v2_errors import V2Error, V2ErrorCode
from storage.spool import Body
from storage.v2.v2_dispatch import V2Response, unpack_v2_response

_TEXT: Final = [(b"content-type", b"text/plain; charset=utf-8"), (b"x-content-type-options", b"nosniff")]
_HTML: Final = (b"content-type", b"text/html; charset=utf-8")
_PERMIT_COMMAND: Final = v2_method("permit a write", Route.LINEARIZABLE, ReadKind.PERMIT_V2_COMMAND)
_PERMIT_WAIT: Final = v2_method("permit a wait", Route.LOCAL, ReadKind.PERMIT_V2_WAIT)


class V2KeysApi:
    """Serves `/v2/keys` and all paths below it."""

    def __init__(self, calls: V2Calls, cluster: ClusterId, unix_ns: Callable[[], int] = time.time_ns) -> None:
        self._calls = calls
        self._unix_ns = unix_ns
        self._fields = partial(response_fields, b"%x" % cluster)

    async def __call__(self, scope: Any, receive: Receive, send: Send) -> None:
        """Serve one request."""
        method: str = scope["method"]
        path = unquote_to_bytes(scope["raw_path"])
        clean = clean_path(path)
        try:
            if path != clean:
                await _redirect(send, method, clean, scope["query_string"])
            elif method not in METHODS:
                fields = [*_TEXT, (b"allow", ",".join(METHODS).encode())]
                await _respond(send, method, 405, fields, b"Method Not Allowed\n")
            else:
                response = await self._serve(scope, path[len(V2_KEYS) :], receive)
                if isinstance(response, V2Wait):
                    begin_wait(scope, allow_stall=True)
                    await _WaitExchange(self._calls.shared.calls, response).serve(receive, send, self._fields)
                    return
                await _respond(send, method, response.http_status, self._fields(response), response.text)
        except ClientDisconnected:
            return

    async def _serve(self, scope: Any, path: bytes, receive: Receive) -> V2Response | V2Wait:
        """Return the response, also for a request that is refused. A permitted wait is returned as it is."""
        method: str = scope["method"]
        headers = dict(scope["headers"])
        try:
            async with read_body(receive, self._calls.shared.message_bytes_max) as body:
                form = form_of(headers.get(b"content-type", b""), body)
                request = parse_v2_request(
                    method, path, scope["query_string"], form, self._unix_ns(), self._calls.key_space
                )
            return await self._call(request, await self._calls.authenticate(scope, receive), receive)
        except V2Error as error:
            return error_response(error)
        except CallRefused as refused:
            return refusal_response(refused)
        except GrpcError as fault:
            return error_response(V2Error(V2ErrorCode.INVALID_FORM, fault.text.encode()))

    async def _call(self, request: V2Request, credentials: Credentials, receive: Receive) -> V2Response | V2Wait:
        content = request.content
        calls = self._calls
        if isinstance(content, V2Wait):
            if calls.must_authorize():
                asked = encode_v2_read(V2Read(content.path, content.recursive, 0))
                await calls.call(_PERMIT_WAIT, asked, credentials, receive)
            return content
        method, message = store_call(request)
        if is_write_of_guest(request, credentials) and calls.must_authorize():
            await calls.call(_PERMIT_COMMAND, message, credentials, receive)
        return store_response(await calls.call_for_body(method, message, credentials, receive), request.omit_nodes)


class _WaitExchange:
    """One request that waits for an event, or for all events with `stream`."""

    def __init__(self, calls: Dispatcher, wait: V2Wait) -> None:
        self._calls = calls
        self._wait = wait
        self._responses: asyncio.Queue[V2Response] = asyncio.Queue()

    async def serve(self, receive: Receive, send: Send, fields: Callable[[V2Response], Fields]) -> None:
        """Send the header fields immediately, and each event when it happens."""
        head = StreamHead(credentials=Credentials(holder=HOLDER.get()))
        call_id = self._calls.open_stream(V2_WAIT, head, self._on_stream)
        sending = asyncio.ensure_future(self._send_events(call_id, send, fields))
        disconnected = asyncio.ensure_future(wait_for_disconnect(receive))
        try:
            ended, _ = await asyncio.wait((sending, disconnected), return_when=asyncio.FIRST_COMPLETED)
            for task in ended:
                task.result()
        finally:
            sending.cancel()
            disconnected.cancel()
            self._calls.cancel(call_id)

    def _on_stream(self, messages: list[Pieces], outcome: ErrorCode | None) -> int:
        for head, text in messages:
            self._responses.put_nowait(unpack_v2_response(head)._replace(text=text))
        if outcome is not None:
            self._responses.put_nowait(refusal_response(CallRefused(outcome)))
        return 0

    async def _send_events(self, call_id: int, send: Send, fields: Callable[[V2Response], Fields]) -> None:
        path, recursive, first_index, stream = self._wait
        self._calls.stream_message(call_id, encode_v2_wait(path, first_index, recursive=recursive))
        head = await self._responses.get()
        if head.text:
            await _respond(send, "GET", head.http_status, fields(head), head.text)
            return
        await send_head(send, 200, fields(head))
        while True:
            event = await self._responses.get()
            if event.http_status >= 300:
                break  # The status is already sent, so the client only sees the end.
            if not event.text:
                continue  # The next wait has begun.
            await send_body(send, event.text, more_body=stream)
            if not stream:
                return
            self._calls.stream_message(call_id, encode_v2_wait(path, event.etcd_index + 1, recursive=recursive))
        await send({"type": "http.response.body", "body": b""})


async def _redirect(send: Send, method: str, path: bytes, query: bytes) -> None:
    location = quote_from_bytes(path, safe="/:@&=+$,~") + (f"?{query.decode('latin-1')}" if query else "")
    text = f'<a href="{escape(location)}">Moved Permanently</a>.\n\n'.encode() if method in ("GET", "HEAD") else b""
    fields = [(b"location", location.encode("latin-1"))] + ([_HTML] if text else [])
    await _respond(send, method, 301, fields, text)


async def _respond(send: Send, method: str, status: int, fields: Fields, body: Body) -> None:
    await send_head(send, status, [*fields, (b"content-length", b"%d" % len(body))])
    await send_body(send, b"" if method == "HEAD" else body)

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
from actors.gateway.core.methods import internal, linearizable, serializable
from actors.gateway.grpc.method_metrics import GrpcError
from actors.gateway.http.asgi_bodies_and_calls import (
    HOLDER,
    PLAIN_TEXT,
    Receive,
    Send,
    begin_wait,
    clean_path,
    read_body,
    respond,
    send_body,
    send_head,
)
from actors.gateway.http.v2.v2_credentials_and_calls import CallRefused, V2Calls
from actors.gateway.http.v2.v2_keys_calls_and_responses import (
    error_response,
    refusal_response,
    response_fields,
    store_call,
    store_response,
)
from actors.gateway.http.v2.v2_keys_parameters import METHODS, V2_KEYS, V2Request, V2Wait, form_of, parse_v2_request
from actors.gateway.open_streams import Pieces, StreamHead
from actors.gateway.services.v2 import V2_WAIT, encode_v2_wait
from protocol.errors import ErrorCode
from protocol.log_entries.command_batch import ReadKind
from protocol.types import ClusterId
from protocol.v2.v2_command import V2Command, V2Read, encode_v2_read
from protocol.v2.v2_errors import V2Error, V2ErrorCode
from storage.v2.v2_dispatch import V2Response, unpack_v2_response

_HTML: Final = (b"content-type", b"text/html; charset=utf-8")
_PERMIT_COMMAND: Final = internal("permit a write", linearizable(ReadKind.PERMIT_V2_COMMAND))
_PERMIT_WAIT: Final = internal("permit a wait", serializable(ReadKind.PERMIT_V2_WAIT))


class V2KeysApi:
    """Serves `/v2/keys` and all paths below it."""

    def __init__(self, calls: V2Calls, cluster: ClusterId, unix_ns: Callable[[], int] = time.time_ns) -> None:
        self._calls = calls
        self._unix_ns = unix_ns
        self._fields = partial(response_fields, b"%x" % cluster)

    async def __call__(self, scope: Any, receive: Receive, send: Send) -> None:
        method: str = scope["method"]
        path = unquote_to_bytes(scope["raw_path"])
        clean = clean_path(path)
        if path != clean:
            await _redirect(send, method, clean, scope["query_string"])
        elif method not in METHODS:
            await respond(send, 405, [*PLAIN_TEXT, (b"allow", ",".join(METHODS).encode())], b"Method Not Allowed\n")
        elif isinstance(response := await self._serve(scope, path[len(V2_KEYS) :], receive), V2Wait):
            begin_wait(scope, allow_stall=True)
            await self._wait(response, send)
        else:
            await respond(send, response.http_status, self._fields(response), response.text)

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
            return await self._call(request, await self._calls.authenticate(scope))
        except V2Error as error:
            return error_response(error)
        except CallRefused as refused:
            return refusal_response(refused)
        except GrpcError as fault:
            return error_response(V2Error(V2ErrorCode.INVALID_FORM, fault.text.encode()))

    async def _call(self, request: V2Request, credentials: Credentials) -> V2Response | V2Wait:
        content = request.content
        calls = self._calls
        if isinstance(content, V2Wait):
            if calls.must_authorize():
                asked = encode_v2_read(V2Read(content.path, content.recursive, 0))
                await calls.call(_PERMIT_WAIT, asked, credentials)
            return content
        method, message = store_call(request)
        if isinstance(content, V2Command) and not credentials.common_name and calls.must_authorize():
            # The store would refuse a guest's command as well, but anybody could fill the log of every node.
            await calls.call(_PERMIT_COMMAND, message, credentials)
        return store_response(await calls.call_for_body(method, message, credentials), request.omit_nodes)

    async def _wait(self, wait: V2Wait, send: Send) -> None:
        """Send the header fields immediately, and then the event, or with `stream` each event, when it happens."""
        responses: asyncio.Queue[V2Response] = asyncio.Queue()

        def on_stream(messages: list[Pieces], outcome: ErrorCode | None) -> int:
            for head, text in messages:
                responses.put_nowait(unpack_v2_response(head)._replace(text=text))
            if outcome is not None:
                responses.put_nowait(refusal_response(CallRefused(outcome)))
            return 0

        dispatcher = self._calls.shared.dispatcher
        call_id = dispatcher.open_stream(V2_WAIT, StreamHead(credentials=Credentials(holder=HOLDER.get())), on_stream)
        try:
            await self._send_events(wait, partial(dispatcher.stream_message, call_id), responses, send)
        finally:
            dispatcher.cancel(call_id)

    async def _send_events(
        self, wait: V2Wait, ask: Callable[[bytes], None], responses: asyncio.Queue[V2Response], send: Send
    ) -> None:
        path, recursive, first_index, stream = wait
        ask(encode_v2_wait(path, first_index, recursive=recursive))
        head = await responses.get()
        if head.text:
            await respond(send, head.http_status, self._fields(head), head.text)
            return
        await send_head(send, 200, self._fields(head))
        while True:
            event = await responses.get()
            if event.http_status >= 300:
                break  # The status is already sent, so the client only sees the end.
            if not event.text:
                continue  # The next wait has begun.
            await send_body(send, event.text, more_body=stream)
            if not stream:
                return
            ask(encode_v2_wait(path, event.etcd_index + 1, recursive=recursive))
        await send({"type": "http.response.body", "body": b""})


async def _redirect(send: Send, method: str, path: bytes, query: bytes) -> None:
    location = quote_from_bytes(path, safe="/:@&=+$,~") + (f"?{query.decode('latin-1')}" if query else "")
    text = f'<a href="{escape(location)}">Moved Permanently</a>.\n\n'.encode() if method in ("GET", "HEAD") else b""
    fields = [(b"location", location.encode("latin-1"))] + ([_HTML] if text else [])
    await respond(send, 301, fields, text)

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

from actors.gateway.apis.asgi import (
    HOLDER,
    PLAIN_TEXT,
    Fields,
    Receive,
    Send,
    begin_wait,
    clean_path,
    read_body,
    respond,
    send_body,
    send_head,
)
from actors.gateway.apis.rpc import GrpcError
from actors.gateway.apis.v2.calls import CallRefused, V2Calls
from actors.gateway.apis.v2.parameters import METHODS, V2_KEYS, V2Request, V2Wait, form_of, parse_v2_request
from actors.gateway.core.credentials import Credentials
from actors.gateway.core.methods import Method, command, internal, linearizable, serializable, with_key
from actors.gateway.core.streams import Pieces, StreamHead
from actors.gateway.services.v2 import V2_WAIT, encode_v2_wait
from protocol.commands import CommandKind, ReadKind
from protocol.errors import WIRE_ERRORS, ErrorCode
from protocol.types import KEY_LIMIT_BYTES_MIN, ClusterId
from protocol.v2 import V2_REMOVALS, V2Command, V2Error, V2ErrorCode, V2Read, encode_v2_command, encode_v2_read
from storage.mvcc.extent import Extent
from storage.spool import Body, part_of
from storage.v2.apply import V2Response, unpack_v2_response
from storage.v2.json import error_json, without_nodes

_ACTION_BYTES: Final = 64
"""A response names its action within this many bytes."""
_WRITE_ROUTE: Final = command(CommandKind.V2, grows_store=True)
_WRITE: Final = internal("v2.Write", _WRITE_ROUTE)
_DELETE_ROUTE: Final = command(CommandKind.V2)
_DELETE: Final = internal("v2.Delete", _DELETE_ROUTE)
_READ: Final = internal("v2.Read", linearizable(ReadKind.V2))
_READ_LOCAL: Final = internal("v2.Read", serializable(ReadKind.V2))

_HTML: Final = (b"content-type", b"text/html; charset=utf-8")
_PERMIT_COMMAND: Final = internal("v2.PermitWrite", linearizable(ReadKind.PERMIT_V2_COMMAND))
_PERMIT_WAIT: Final = internal("v2.PermitWait", serializable(ReadKind.PERMIT_V2_WAIT))


def store_call(request: V2Request) -> tuple[Method, bytes]:
    """Return the method and the message for a read or a write."""
    content = request.content
    assert not isinstance(content, V2Wait), "a wait is a stream"
    if isinstance(content, V2Command):
        path = content.path
        above_bytes = (path.count(b"/") - 1) * len(path)  # also a removal keeps the directories above it
        if content.action in V2_REMOVALS and above_bytes <= KEY_LIMIT_BYTES_MIN:
            below = _DELETE_ROUTE._replace(extent=Extent(((path + b"/", path + b"0"),)))
            return internal(_DELETE.name, below) if content.recursive else _DELETE, encode_v2_command(content)
        route = with_key(_WRITE_ROUTE, path, is_copied=content.refresh, repeated_bytes=above_bytes)
        return _WRITE if route.lookup is None else internal(_WRITE.name, route), encode_v2_command(content)
    return _READ if request.linearizable else _READ_LOCAL, encode_v2_read(content)


def store_response(data: Body, omit_nodes: bool) -> V2Response:
    """Return the response for the result of a successful call."""
    response = unpack_v2_response(data)
    if omit_nodes and response.http_status < 300:
        return response._replace(text=without_nodes(part_of(response.text, 0, _ACTION_BYTES)))
    return response


def error_response(error: V2Error) -> V2Response:
    """Return the response to a request that has not reached the store."""
    return V2Response(error.http_status, 0, 0, 0, error_json(error, 0))


def refusal_response(refused: CallRefused) -> V2Response:
    if refused.is_unauthorized:
        return error_response(V2Error(V2ErrorCode.UNAUTHORIZED, b"Insufficient credentials"))
    code = V2ErrorCode.INVALID_FORM if refused.code == ErrorCode.REQUEST_TOO_LARGE else V2ErrorCode.RAFT_INTERNAL_ERROR
    return error_response(V2Error(code, WIRE_ERRORS[refused.code].text.encode()))


def response_fields(cluster_id: bytes, response: V2Response) -> Fields:
    """Return the header fields of a response, without its length. `cluster_id` is in hexadecimal."""
    fields = [
        (b"content-type", b"application/json"),
        (b"x-etcd-cluster-id", cluster_id),
        (b"x-etcd-index", b"%d" % response.etcd_index),
    ]
    if response.http_status < 300:
        fields.append((b"x-raft-index", b"%d" % response.raft_index))
        fields.append((b"x-raft-term", b"%d" % response.raft_term))
    return fields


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
        headers, streams = dict(scope["headers"]), self._calls.shared.dispatcher.core.streams
        try:
            async with read_body(receive, self._calls.shared.message_bytes_max) as body:
                form = form_of(headers.get(b"content-type", b""), body)
                request = parse_v2_request(
                    method, path, scope["query_string"], form, self._unix_ns(), self._calls.key_space
                )
            permit_changes = streams.permit_changes
            response = await self._call(request, await self._calls.authenticate(scope))
            if isinstance(response, V2Wait) and streams.permit_changes != permit_changes:  # it had no stream to end yet
                raise CallRefused(ErrorCode.PERMISSIONS_CHANGED)
            return response
        except V2Error as error:
            self._note_refusal(method, error.code.name)
            return error_response(error)
        except CallRefused as refused:
            return refusal_response(refused)
        except GrpcError as fault:
            self._note_refusal(method, fault.code.name)
            return error_response(V2Error(V2ErrorCode.INVALID_FORM, fault.text.encode()))

    def _note_refusal(self, http_method: str, result: str) -> None:
        name = {"PUT": _WRITE, "POST": _WRITE, "DELETE": _DELETE}.get(http_method, _READ).name
        self._calls.shared.dispatcher.core.streams.meter.refused(HOLDER.get(), "", name, result)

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

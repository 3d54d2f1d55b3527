"""Serves the requests to `/v2/keys` that are one call of the store, over HTTP/1.1 and without an ASGI task.

Invariant: the response is the one that the application would send. All other requests are left to the application:
waits, redirects, invalid requests, passwords, writes of guests, and refused hosts.
"""

import time
from collections.abc import Callable
from typing import Final
from urllib.parse import unquote_to_bytes

from actors.gateway.auth.credentials_from_headers import Credentials
from actors.gateway.http.cors_and_allowed_hosts import AccessRules
from actors.gateway.http.v2.v2_credentials_and_calls import CallRefused, V2Calls
from actors.gateway.http.v2.v2_keys_calls_and_responses import (
    is_write_of_guest,
    refusal_response,
    response_fields,
    store_call,
    store_response,
)
from actors.gateway.http.v2.v2_keys_parameters import METHODS, V2_KEYS, V2Wait, clean_path, form_of, parse_v2_request
from actors.gateway.http1.http1_messages import Fields, Http1Request
from actors.gateway.http1.http1_parser_and_keep_alive import Respond
from actors.gateway.sharing.holder import Holder
from protocol.types import ClusterId
from protocol.v2.v2_errors import V2Error
from storage.spool import Body

_PREFIX: Final = V2_KEYS.encode() + b"/"
_METHOD_NAMES: Final = {method.encode(): method for method in METHODS}


class V2DirectApi:
    """The `DirectApi` of the client port."""

    def __init__(
        self, calls: V2Calls, cluster: ClusterId, rules: AccessRules, unix_ns: Callable[[], int] = time.time_ns
    ) -> None:
        self._calls = calls
        self._loop = calls.shared.calls
        self._cluster_id = b"%x" % cluster
        self._rules = rules
        self._unix_ns = unix_ns

    def wants(self, request: Http1Request) -> bool:
        """Return whether the head is that of a plain request for a key."""
        named = request.named
        return (
            request.target.startswith(_PREFIX)
            and request.method in _METHOD_NAMES
            and len(named) == len(request.fields)
            and b"authorization" not in named
            and b"expect" not in named
            and (b"origin" not in named or request.method == b"GET")
        )

    def begin(self, request: Http1Request, secure: bool, holder: Holder, respond: Respond) -> int:
        """Submit the call of a request and return its id, or 0 if the application must serve it."""
        named = request.named
        path, _, query = request.target.partition(b"?")
        if b"%" in path:
            path = unquote_to_bytes(path)
        if path != clean_path(path) or not (secure or self._rules.allows_host(named.get(b"host", b""))):
            return 0
        calls = self._calls
        method, form = _METHOD_NAMES[request.method], form_of(named.get(b"content-type", b""), request.body)
        try:
            parsed = parse_v2_request(method, path[len(V2_KEYS) :], query, form, self._unix_ns(), calls.key_space)
        except V2Error:
            return 0
        credentials = Credentials("", holder.common_name, False, False, holder)
        if isinstance(parsed.content, V2Wait) or (is_write_of_guest(parsed, credentials) and calls.must_authorize()):
            return 0
        call = _Call(respond, self._cluster_id, self._rules.cors_fields(named.get(b"origin", b"")), parsed.omit_nodes)
        store_method, message = store_call(parsed)
        return self._loop.submit(store_method, message, None, call.on_answer, credentials)

    def cancel(self, call_id: int) -> None:
        """Forget a call."""
        self._loop.cancel(call_id)


class _Call:
    """What the response to one request needs."""

    def __init__(self, respond: Respond, cluster_id: bytes, cors_fields: Fields, omit_nodes: bool) -> None:
        self._respond = respond
        self._cluster_id = cluster_id
        self._cors_fields = cors_fields
        self._omit_nodes = omit_nodes

    def on_answer(self, code: int, body: Body) -> None:
        """Send the response."""
        response = refusal_response(CallRefused(code)) if code else store_response(body, self._omit_nodes)
        fields = response_fields(self._cluster_id, response)
        fields.append((b"content-length", b"%d" % len(response.text)))
        fields.extend(self._cors_fields)
        self._respond(response.http_status, fields, response.text)

"""Fuzz target for the v2 API: requests to `/v2/keys` and the pages beside it, with the real core and store.

An input is a list of requests, separated by zero bytes: `PUT /v2/keys/a?ttl=5`, a line feed, and the body.
Checks: every request gets one response, with JSON that v2 clients can read. The listing of the root and the recursive
one have the same names.
"""

import json
from functools import cache
from typing import Any, Final
from urllib.parse import unquote

from actors.gateway.apis.asgi import AsgiApp
from actors.gateway.apis.rpc import GrpcServerState, all_methods
from actors.gateway.apis.v2.auth import serve_auth
from actors.gateway.apis.v2.calls import V2Calls
from actors.gateway.apis.v2.keys import V2KeysApi
from actors.gateway.apis.v2.page import V2Page
from actors.gateway.apis.v2.parameters import V2_KEYS
from actors.gateway.apis.v2.routes import serve_members
from actors.gateway.core.sharing import NODE
from actors.gateway.services.health import HealthService
from config.cluster import LimitsConfig
from protocol.types import MemberId
from testing.fuzz.lone_gateway import CLUSTER, LoneGateway
from testing.fuzz.target_interface import FuzzTarget, expect

REQUESTS_MAX: Final = 8
NOW_NS: Final = 1_800_000_000_000_000_000
_HEAD_BYTES: Final = bytes(range(0x21, 0x7F))
"""The HTTP parser accepts no other bytes in a method or target."""


class _V2Gateway:
    """The pages of the v2 API at a gateway without a cluster."""

    def __init__(self) -> None:
        self.gateway = LoneGateway()
        core = self.gateway.core
        core.unix_ns = lambda: NOW_NS
        methods = all_methods()
        self.shared = GrpcServerState(self.gateway.gateway.dispatcher, methods, LimitsConfig(), HealthService())
        calls = V2Calls(self.shared, lambda: core.access.must_authorize)
        self._keys = V2KeysApi(calls, CLUSTER, lambda: NOW_NS)
        self._pages: dict[str, AsgiApp] = {
            "/v2/auth": V2Page(calls, CLUSTER, serve_auth),
            "/v2/members": V2Page(calls, CLUSTER, serve_members(lambda: ((), MemberId(0)))),
        }

    def send(self, method: str, path: bytes, query: bytes, body: bytes) -> Any:
        """Send a request; return the JSON of its response, or None."""
        text = unquote(path.decode("ascii"))
        app = next((page for begin, page in self._pages.items() if text.startswith(begin)), self._keys)
        kind = b"application/x-www-form-urlencoded" if app is self._keys else b"application/json"
        scope = {"method": method, "path": text, "raw_path": path, "query_string": query}
        sent = self.gateway.exchange(app, {**scope, "headers": [(b"content-type", kind)]}, [body])
        starts = [event for event in sent if event["type"] == "http.response.start"]
        # A wait can get none, and other pages need processes that this gateway does not have.
        needs_response = app is self._keys and b"wait" not in query
        expect(len(starts) == 1 or not (starts or needs_response), f"{len(starts)} responses to one request")
        answer = b"".join(event.get("body", b"") for event in sent if event["type"] == "http.response.body")
        if not starts or not answer or dict(starts[0]["headers"]).get(b"content-type") != b"application/json":
            return None
        return json.loads(answer.decode("utf-8").splitlines()[0])


@cache
def _v2_gateway() -> _V2Gateway:
    return _V2Gateway()


def run(data: bytes) -> None:
    api = _v2_gateway()
    api.gateway.core.reset_store()
    for request in data.split(b"\0")[:REQUESTS_MAX]:
        head, _, body = request.partition(b"\n")
        method, _, target = head.partition(b" ")
        path, _, query = bytes(byte for byte in target if byte in _HEAD_BYTES).partition(b"?")
        api.send(method.decode("latin-1"), path, query, body)
    listed = _names(api.send("GET", V2_KEYS.encode(), b"", b""))
    listed_recursively = _names(api.send("GET", V2_KEYS.encode(), b"recursive=true", b""))
    expect(listed == listed_recursively, f"the directory has {listed}, recursively {listed_recursively}")
    api.gateway.check()
    expect(NODE.kept_bytes == 0, f"{NODE.kept_bytes} bytes are buffered without a client")


def _names(answer: Any) -> list[str]:
    return [node["key"] for node in answer["node"].get("nodes", ())]


def seeds() -> list[bytes]:
    """Return requests of each kind, with invalid parameters, odd paths, and JSON that other parsers refuse."""
    user = b'{"user":"a","password":"b","roles":["r"]}'
    role = b'{"role":"r","permissions":{"kv":{"read":["/a/*"],"write":["*"]}}}'
    return [
        b"PUT /v2/keys/a\nvalue=1&ttl=5\0GET /v2/keys/a\0DELETE /v2/keys/a?prevValue=1",
        b"PUT /v2/keys/d/a\nvalue=%ff%00\0POST /v2/keys/d\nvalue=2\0GET /v2/keys/?recursive=true&quorum=true",
        b"PUT /v2/keys/d?dir=true\0PUT /v2/keys/d/_h/x\nvalue=1\0DELETE /v2/keys/d?recursive=true&dir=true",
        b"PUT /v2/keys/a?prevExist=false\nvalue=1\0PUT /v2/keys/a?prevIndex=2000\nvalue=2&noValueOnSuccess=true",
        b"PUT /v2/keys/a\nvalue=1&ttl=5\0PUT /v2/keys/a\nrefresh=true&ttl=18446744073709551615&prevExist=true",
        b"PUT /v2/keys/a\nvalue=1\0GET /v2/keys/?wait=true&recursive=true&waitIndex=2000&stream=true",
        b"GET /v2/keys/a?wait=true&waitIndex=18446744073709551615",
        b"PUT /v2/keys" + b"/a" * 127 + b"\nvalue=1\0POST /v2/keys" + b"/a" * 126 + b"\0GET /v2/keys" + b"/a" * 2000,
        b"GET /v2/keys/%2e%2e/%2f//a/./b/%00/\0HEAD /v2/keys\0PATCH /v2/keys\0PUT /v2/keys/%00\nvalue=1;2",
        b"PUT /v2/auth/roles/r\n" + role + b"\0PUT /v2/auth/users/a\n" + user + b"\0GET /v2/auth/users",
        b'PUT /v2/auth/roles/r\n{"role":"r","grant":{"kv":{"read":["\\ud800"]}}}\0PUT /v2/auth/enable',
        b"PUT /v2/auth/users/a\n" + b"[" * 5000,
        b"PUT /v2/auth/users/a\n" + b'{"user":' * 900 + b"1" + b"}" * 900,
        b'POST /v2/members\n{"peerURLs":["http://a:1","\\ud800"]}\0GET /v2/members/leader\0DELETE /v2/members/1_0',
    ]


V2: Final = FuzzTarget(
    "v2",
    "requests to the v2 API: paths, parameters, forms, and JSON of the pages for users and members",
    run,
    seeds,
    (
        b"\0GET /v2/keys", b"\0PUT /v2/keys/", b"\0POST /v2/keys/", b"\0DELETE /v2/keys/", b"/v2/auth/users/",
        b"recursive=true", b"dir=true", b"prevExist=false", b"prevValue=", b"prevIndex=", b"&ttl=1", b"refresh=true",
        b"wait=true", b"waitIndex=", b"stream=true", b"value=", b"%2f", b"%00", b"%ff", b"/_", b"//", b"..",
        b"/v2/members", b"\\ud800", b"[", b"{",
    ),
)  # fmt: skip

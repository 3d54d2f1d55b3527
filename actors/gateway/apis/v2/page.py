"""The JSON pages of the v2 API besides `/v2/keys`: reading requests, and etcd's errors and header fields."""

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple

import msgpack
from google.protobuf.message import Message
from starlette.responses import PlainTextResponse, Response

from actors.gateway.apis.asgi import Receive, Send, read_body
from actors.gateway.apis.rpc import GrpcError
from actors.gateway.apis.v2.calls import CallRefused, V2Calls
from actors.gateway.core.credentials import NO_CREDENTIALS
from actors.gateway.core.methods import command, internal, linearizable
from protocol.commands import CommandKind, ReadKind
from protocol.errors import ErrorCode
from protocol.protobuf.auth_pb2 import Permission, Role
from protocol.protobuf.rpc_pb2 import MemberListRequest
from protocol.types import ClusterId
from protocol.v2 import V2Command, encode_v2_command

_PERMIT_ROOT: Final = internal("Auth.PermitRoot", linearizable(ReadKind.PERMIT_ROOT))
_CHANGE: Final = internal("v2.Write", command(CommandKind.V2, grows_store=True))
_ACCOUNTS: Final = internal("v2.ReadAccounts", linearizable(ReadKind.USERS_AND_ROLES))
_PLAIN: Final = {"X-Content-Type-Options": "nosniff"}


class Accounts(NamedTuple):
    """All users and roles."""

    users: dict[str, list[str]]
    """The names of each user's roles."""
    roles: dict[str, list[Permission]]
    """The permissions of each role."""


class PageError(Exception):
    """A refused request, with the HTTP status and message of its response."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.message = message


class MethodNotAllowed(Exception):
    """The page does not have the request's method."""

    def __init__(self, *allowed: str) -> None:
        super().__init__(*allowed)
        self.allowed = allowed


class PageRequest:
    """One request to a page."""

    def __init__(self, calls: V2Calls, scope: Any, body: bytes) -> None:
        self.method: str = scope["method"]
        self.names = [name for name in scope["path"].split("/") if name][1:]
        """The parts of the path after `/v2`."""
        self.is_permitted = False
        """Whether the response says which cluster it is from."""
        self.body = body
        self._calls = calls
        self._scope = scope
        self._credentials = NO_CREDENTIALS

    @property
    def content_type(self) -> str:
        """The type of the body, without parameters."""
        field: bytes = dict(reversed(self._scope["headers"])).get(b"content-type", b"")
        return field.decode("latin-1").partition(";")[0]

    def allow(self, *methods: str) -> None:
        """Raise `MethodNotAllowed` for other methods."""
        if self.method not in methods:
            raise MethodNotAllowed(*methods)

    async def require_user(self) -> None:
        """Raise `CallRefused` unless the client is allowed to list the members: any user, if authentication is on."""
        if self._calls.must_authorize():
            self._credentials = await self._calls.authenticate(self._scope)
            await self.call("/etcdserverpb.Cluster/MemberList", MemberListRequest())

    async def require_root(self) -> None:
        """Raise `CallRefused` unless the user has the role root, or authentication is disabled."""
        self._credentials = await self._calls.authenticate(self._scope)
        await self._calls.call(_PERMIT_ROOT, b"", self._credentials)
        self.is_permitted = True

    @property
    def key_space(self) -> bytes:
        return self._calls.key_space

    async def read_accounts(self) -> Accounts:
        users, roles = msgpack.unpackb(await self._calls.call(_ACCOUNTS, b"", self._credentials))
        return Accounts(users, {name: list(Role.FromString(role).keyPermission) for name, role in roles.items()})

    async def call_all(self, calls: Iterable[tuple[str, Message]]) -> None:
        """Make changes in one turn of the loop. They are in one log entry, unless there are over a thousand.

        Raises:
            CallRefused: one has failed.
        """
        await asyncio.gather(*[self.call(path, request) for path, request in calls])

    async def call(self, path: str, request: Message, errors: Mapping[ErrorCode, PageError] | None = None) -> bytes:
        """Return the response of the v3 RPC with this gRPC path.

        Raises:
            PageError: the call has failed with a code in `errors`.
            CallRefused: it has failed with another code.
        """
        try:
            return await self._calls.call_v3(path, request, self._credentials)
        except CallRefused as refused:
            if errors and refused.code in errors:
                raise errors[refused.code] from refused
            raise

    async def change(self, command: V2Command) -> bytes:
        """Return the store's response to a command; raises `CallRefused`."""
        return await self._calls.call(_CHANGE, encode_v2_command(command), self._credentials)

    def read_json(self) -> dict[str, Any]:
        """Return the object in the body.

        Raises:
            PageError: there is none.
        """
        try:
            value = json.loads(self.body)
            json_text(value).encode()  # Texts with half a surrogate pair cannot be sent on.
        except ValueError, RecursionError:
            value = None
        if not isinstance(value, dict):
            raise invalid_json()
        return value


ServePage = Callable[[PageRequest], Awaitable[Response]]


def invalid_json() -> PageError:
    """Return the error for a body that is not JSON, or has fields of other types."""
    return PageError(400, "Invalid JSON in request body.")


def json_page(value: Any, status: int = 200) -> Response:
    """Return a response as etcd writes it, with a newline at the end."""
    return Response(json_text(value) + "\n", status, media_type="application/json")


def json_text(value: Any) -> str:
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False)


def unknown_page() -> Response:
    return PlainTextResponse("404 page not found\n", 404, headers=_PLAIN)


class V2Page:
    """An ASGI application that responds with `serve`, or with its error."""

    def __init__(self, calls: V2Calls, cluster: ClusterId, serve: ServePage) -> None:
        self._calls = calls
        self._cluster = cluster
        self._serve = serve

    async def __call__(self, scope: Any, receive: Receive, send: Send) -> None:
        shared = self._calls.shared
        try:
            async with read_body(receive, shared.message_bytes_max) as body:
                request = PageRequest(self._calls, scope, body)
                response = await _respond(request, self._serve)
        except GrpcError as fault:
            response = _error(413, fault.text)
        else:
            if request.is_permitted:
                response.headers["X-Etcd-Cluster-ID"] = f"{self._cluster:x}"
        await response(scope, receive, send)


async def _respond(request: PageRequest, serve: ServePage) -> Response:
    try:
        return await serve(request)
    except PageError as error:
        return _error(error.status, error.message)
    except MethodNotAllowed as error:
        fields = _PLAIN | ({"Allow": ",".join(error.allowed)} if error.allowed else {})
        return PlainTextResponse("Method Not Allowed\n", 405, headers=fields)
    except CallRefused as refused:
        if refused.is_unauthorized:
            return _error(401, "Insufficient credentials")
        return _error(500, "Internal Server Error")


def _error(status: int, message: str) -> Response:
    return Response(json_text({"message": message}), status, media_type="application/json")

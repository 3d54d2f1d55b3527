"""Calls of the gateway's core for the v2 API, with the credentials of HTTP requests.

A request is authenticated by a name and password (basic authentication), else by the client's certificate. Without
them it has the rights of the role `guest`.
"""

from base64 import b64decode
from binascii import Error as Base64Error
from collections.abc import Callable
from typing import Any, Final

from google.protobuf.message import Message

from actors.gateway.apis.asgi import HOLDER, call_core
from actors.gateway.apis.rpc import GrpcServerState
from actors.gateway.core.credentials import NO_CREDENTIALS, Credentials
from actors.gateway.core.methods import Method
from actors.gateway.services.auth.service import VERIFY_PASSWORD
from actors.gateway.services.table import METHODS
from protocol.errors import ClientError, ErrorCode
from protocol.protobuf import rpc_pb2 as rpc
from storage.spool import Body, whole

_BASIC: Final = b"basic "


class CallRefused(Exception):
    """A call has failed with `code`."""

    def __init__(self, code: int) -> None:
        super().__init__(ErrorCode(code).name)
        self.code = ErrorCode(code)

    @property
    def is_unauthorized(self) -> bool:
        """Whether the request lacks valid credentials or rights."""
        return self.code in _UNAUTHORIZED


_UNAUTHORIZED: Final = (
    ErrorCode.USER_EMPTY,
    ErrorCode.USER_NOT_FOUND,
    ErrorCode.AUTH_FAILED,
    ErrorCode.PERMISSION_DENIED,
    ErrorCode.NO_PASSWORD_USER,
)


class V2Calls:
    """Makes calls for requests of the v2 API."""

    def __init__(self, shared: GrpcServerState, must_authorize: Callable[[], bool], key_space: str = "") -> None:
        """`shared` has the calls and the limits of the port; `must_authorize`: as in `Authorization`."""
        self.key_space = key_space.encode()
        """What the keys of v3 have before the path of a v2 node; normally nothing."""
        self.shared = shared
        self.must_authorize = must_authorize

    async def authenticate(self, scope: Any) -> Credentials:
        """Return the verified credentials of a request.

        Raises:
            CallRefused: authentication is enabled, and the name or password is wrong.
        """
        field = dict(reversed(scope["headers"])).get(b"authorization", b"")
        if not field:
            return Credentials(common_name=HOLDER.get().common_name)
        name, password = _name_and_password(field)
        request = rpc.AuthenticateRequest(name=name, password=password).SerializeToString()
        try:
            revision = int(await self.call(VERIFY_PASSWORD, request, NO_CREDENTIALS))
        except CallRefused as refused:
            if refused.code == ErrorCode.AUTH_NOT_ENABLED:
                return NO_CREDENTIALS
            raise
        return Credentials(common_name=name, auth_revision=revision)

    async def call(self, method: Method, message: bytes, credentials: Credentials) -> bytes:
        """Return the response of a call in memory; raises as `call_for_body`."""
        try:
            return whole(await self.call_for_body(method, message, credentials))
        except ClientError as error:
            raise CallRefused(error.code) from None

    async def call_for_body(self, method: Method, message: bytes, credentials: Credentials) -> Body:
        """Return the response of a call.

        Raises:
            CallRefused: the call has failed.
        """
        code, body = await call_core(
            self.shared.dispatcher, method, message, None, credentials._replace(holder=HOLDER.get())
        )
        if code:
            raise CallRefused(code)
        return body

    async def call_v3(self, path: str, request: Message, credentials: Credentials) -> bytes:
        """Return the response of the v3 RPC with this gRPC path; raises as `call`."""
        return await self.call(METHODS[path.encode()], request.SerializeToString(), credentials)


def _name_and_password(field: bytes) -> tuple[str, str]:
    """Return what an Authorization field has, or empty strings if it is malformed; no user has an empty name."""
    if field[: len(_BASIC)].lower() != _BASIC:
        return "", ""
    try:
        name, colon, password = b64decode(field[len(_BASIC) :], validate=True).decode().partition(":")
    except Base64Error, ValueError:
        return "", ""
    return (name, password) if colon else ("", "")

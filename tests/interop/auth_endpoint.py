"""A grpcio client for stores with authentication."""

import re

from google.protobuf.message import Message
from grpc_endpoint import GrpcEndpoint, answer_of

from protocol.protobuf import auth_pb2 as auth
from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.random_requests.response_normalization import Answer

SIMPLE_TOKEN = r"[A-Za-z]{16}\.[0-9]+"
SIGNED_TOKEN = r"[\w-]+\.[\w-]+\.[\w-]+"
AUTH_METHODS = {
    f"Auth/{name}": (getattr(rpc, f"{prefix}{name}Request"), getattr(rpc, f"{prefix}{name}Response"))
    for prefix, names in (
        ("", ("AuthEnable", "AuthDisable", "Authenticate")),
        (
            "Auth",
            (
                *("UserAdd", "UserGet", "UserList", "UserDelete", "UserChangePassword", "UserGrantRole"),
                *("UserRevokeRole", "RoleAdd", "RoleGet", "RoleList", "RoleDelete", "RoleGrantPermission"),
                "RoleRevokePermission",
            ),
        ),
    )
    for name in names
}


class AuthGrpcEndpoint(GrpcEndpoint):
    """An endpoint that is called with tokens of one format."""

    def __init__(self, address: str, token_form: str = SIMPLE_TOKEN) -> None:
        super().__init__(address)
        self.address = address
        self._token_form = token_form
        self.tokens: dict[str, str] = {}
        self.waits_for_server = True
        for path, (request, response) in AUTH_METHODS.items():
            self._methods[request] = self.channel.unary_unary(
                f"/etcdserverpb.{path}",
                request_serializer=request.SerializeToString,
                response_deserializer=response.FromString,
            )

    def answer_as(self, user: str, request: Message) -> Answer:
        """Make a call as a user who is logged in, or without a token."""
        return self.answer_under(self.tokens.get(user, ""), request)

    def answer_under(self, token: str, request: Message) -> Answer:
        """Make a call with the given token; "" means none."""
        metadata = [("token", token)] if token else []
        method = self._methods[type(request)]
        return answer_of(method.future(request, timeout=30, wait_for_ready=self.waits_for_server, metadata=metadata))

    def log_in(self, user: str, password: str) -> Answer:
        status, response = self.answer(rpc.AuthenticateRequest(name=user, password=password))
        if status == "OK":
            self.tokens[user] = response.token
            assert re.fullmatch(self._token_form, response.token), response.token
            response = type(response)()
        return status, response


def permission(kind: int, key: bytes, range_end: bytes = b"") -> auth.Permission:
    """Return a permission; `kind` is the number of its type."""
    made = auth.Permission(key=key, range_end=range_end)
    made.permType = kind  # type: ignore[assignment]
    return made

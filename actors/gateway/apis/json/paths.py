"""The routes of the JSON gateway; each method names its paths itself."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from google.protobuf.descriptor_pool import Default
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from actors.gateway.apis.json.codec import JsonCodec, json_codec
from actors.gateway.apis.rpc import GrpcMethod
from actors.gateway.services.table import JSON_PATHS

API_PREFIX: Final = "/v3"
OLD_API_PREFIX: Final = "/v3beta"
"""The prefix in etcd 3.3, which later versions still serve."""

CLIENT_STREAMING_PATHS: Final = frozenset(
    path for path, rpc in JSON_PATHS.items() if Default().FindMethodByName(".".join(rpc)).client_streaming
)
"""The paths on which a client may send more than one message."""


class JsonRoute(NamedTuple):
    """One path with its method and message types."""

    entry: GrpcMethod
    request: type[Message]
    response: type[Message]
    codec: JsonCodec
    """Writes the responses."""


def json_routes(methods: Mapping[bytes, GrpcMethod]) -> dict[str, JsonRoute]:
    """Return the routes by path; `methods` is the table of gRPC methods."""
    routes: dict[str, JsonRoute] = {}
    for path, (service, name) in JSON_PATHS.items():
        entry = methods[f"/{service}/{name}".encode()]
        described = Default().FindMethodByName(f"{service}.{name}")
        response = described.output_type
        routes[path] = JsonRoute(
            entry, GetMessageClass(described.input_type), GetMessageClass(response), json_codec(response)
        )
    return routes

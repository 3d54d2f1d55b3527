"""Every RPC of etcd's API, read from the protobuf descriptors, with its path or number in each transport.

Pure. A method that is added to the `.proto` files appears in the table automatically.
"""

from typing import Final, NamedTuple

from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from actors.gateway.apis.json.paths import API_PREFIX
from actors.gateway.core.methods import Method, StreamMethod
from actors.gateway.services.table import JSON_PATHS, METHODS_BY_NUMBER, STREAM_METHODS_BY_NUMBER
from protocol.protobuf import election_pb2, health_pb2, lock_pb2, rpc_pb2


class Rpc(NamedTuple):
    """One method of a service."""

    service: str
    name: str
    request: type[Message]
    response: type[Message]
    is_stream: bool
    """Whether the server may send several responses."""
    json_path: str
    """Path in the JSON gateway; "" if it does not have the method."""
    zmq_number: int
    """Number in the ZeroMQ protocol; 0 if it does not have the method."""

    @property
    def path(self) -> str:
        return f"/{self.service}/{self.name}"


def _all_rpcs() -> dict[str, Rpc]:
    json_paths = {names: API_PREFIX + path for path, names in reversed(JSON_PATHS.items())}
    numbered: list[Method | StreamMethod] = [*METHODS_BY_NUMBER.values(), *STREAM_METHODS_BY_NUMBER.values()]
    zmq_numbers = {(method.service, method.name): method.number for method in numbered}
    found: dict[str, Rpc] = {}
    for file in (rpc_pb2, lock_pb2, election_pb2, health_pb2):
        for service in file.DESCRIPTOR.services_by_name.values():
            for method in service.methods:
                names = (service.full_name, method.name)
                found["/".join(names)] = Rpc(
                    *names,
                    GetMessageClass(method.input_type),
                    GetMessageClass(method.output_type),
                    method.server_streaming,
                    json_paths.get(names, ""),
                    zmq_numbers.get(names) or 0,
                )
    return found


RPCS: Final = _all_rpcs()
"""By service and method, for example `etcdserverpb.KV/Put`."""
RPC_OF: Final = {method.request: method for method in reversed(RPCS.values()) if not method.is_stream}
"""The unary RPC of each type of request; the first one if several have the same."""

"""The methods of all services, by the names under which transports and apis look them up."""

from typing import Final

from actors.gateway.core.methods import Method, StreamMethod
from actors.gateway.services import clients, cluster, election, health, history, lease, lock, status, trace
from actors.gateway.services.auth import service as auth
from actors.gateway.services.kv import methods as kv
from actors.gateway.services.maintenance import service as maintenance
from actors.gateway.services.usage import service as usage
from actors.gateway.services.watch import service as watch

_SERVICES: Final = kv, watch, lease, cluster, maintenance, auth, lock, election, health, trace, clients, usage, history
_ALL: Final[list[Method | StreamMethod]] = [method for service in (*_SERVICES, status) for method in service.METHODS]

STREAM_METHODS: Final = {method.path: method for method in _ALL if isinstance(method, StreamMethod)}
"""Streaming RPCs by gRPC path."""
METHODS: Final = {
    method.path: method for method in _ALL if isinstance(method, Method) and method.path not in STREAM_METHODS
}
"""Unary RPCs by gRPC path."""
METHODS_BY_NUMBER: Final = {method.number: method for method in _ALL if isinstance(method, Method) and method.number}
STREAM_METHODS_BY_NUMBER: Final = {
    method.number: method for method in _ALL if isinstance(method, StreamMethod) and method.number
}
JSON_PATHS: Final = {path: (method.service, method.name) for method in _ALL for path in method.json_paths}
"""Service and name of each RPC by its path after `/v3`. They are etcd's, which has none for `RangeStream`."""

assert len(METHODS_BY_NUMBER | STREAM_METHODS_BY_NUMBER) == len(_ALL) - len(status.METHODS), "a number is reused"

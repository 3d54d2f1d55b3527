"""The counters of each gRPC method. `actors.gateway.rpc_table` defines what a method does.

Invariant: each method has its counters from the start, also methods without an implementation, because dashboards
compute open streams as started minus handled.
"""

from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from google.protobuf.descriptor import FileDescriptor

from actors.gateway.http.metrics_page import Sample
from actors.gateway.open_streams import StreamMethod
from actors.gateway.rpc_table import Method
from protocol.errors import GrpcCode
from protocol.histogram_bounds import HISTOGRAM_BOUNDS
from protocol.protobuf import election_pb2, health_pb2, lock_pb2, rpc_pb2

HEALTH_SERVICE: Final = "grpc.health.v1.Health"
_FILES: Final[tuple[FileDescriptor, ...]] = (
    rpc_pb2.DESCRIPTOR,
    lock_pb2.DESCRIPTOR,
    election_pb2.DESCRIPTOR,
    health_pb2.DESCRIPTOR,
)
SERVICES: Final = frozenset(service.full_name for file in _FILES for service in file.services_by_name.values())
CODE_NAMES: Final[dict[int, str]] = {
    int(code): "".join(word.capitalize() for word in code.name.split("_")) for code in GrpcCode
} | {0: "OK"}
"""Status codes as they appear in metrics: `OK`, `InvalidArgument`, `DeadlineExceeded`."""
HANDLING_SECONDS: Final = "grpc_server_handling_seconds"
REQUEST_SECONDS: Final = "etcd_server_request_duration_seconds"
DURATION_BOUNDS_MS: Final = sorted(
    {round(1000 * bound) for name in (HANDLING_SECONDS, REQUEST_SECONDS) for bound in HISTOGRAM_BOUNDS[name]}
)
"""The bounds of both histograms together, so that one count per call is enough for both."""
_REQUESTS: Final = ("Range", "Put", "DeleteRange", "Txn", "Compact", "LeaseGrant", "LeaseRevoke", "Alarm")
"""Besides the service Auth, etcd measures the duration of these methods."""


class GrpcMethod:
    """One method of one service, with its counters."""

    __slots__ = (
        "failed",
        "failed_ms",
        "handled",
        "kind",
        "method",
        "name",
        "received",
        "sent",
        "service",
        "started",
        "stream",
        "succeeded",
        "succeeded_ms",
    )

    def __init__(
        self, service: str, name: str, kind: str, method: Method | None, stream: StreamMethod | None = None
    ) -> None:
        self.service = service
        self.name = name
        self.kind = kind
        """`unary`, `client_stream`, `server_stream` or `bidi_stream`."""
        self.method = method
        """The core's unary method; None for streams, for the health service and without an implementation."""
        self.stream = stream
        """The core's streaming method, or None."""
        self.started = 0
        self.received = 0
        self.sent = 0
        self.handled = [0] * len(GrpcCode)
        """Responses by status code."""
        self.succeeded = [0] * (len(DURATION_BOUNDS_MS) + 1)
        """Successful unary calls by duration."""
        self.failed = [0] * (len(DURATION_BOUNDS_MS) + 1)
        """Failed unary calls by duration."""
        self.succeeded_ms = 0
        self.failed_ms = 0

    def ended(self, code: int, elapsed_ms: int) -> None:
        """Count a unary call that has ended with the gRPC status `code`, also if its client has cancelled it."""
        self.handled[code] += 1
        if code:
            self.failed[bisect_left(DURATION_BOUNDS_MS, elapsed_ms)] += 1
            self.failed_ms += elapsed_ms
        else:
            self.succeeded[bisect_left(DURATION_BOUNDS_MS, elapsed_ms)] += 1
            self.succeeded_ms += elapsed_ms


def _kind(*, client: bool, server: bool) -> str:
    if client:
        return "bidi_stream" if server else "client_stream"
    return "server_stream" if server else "unary"


def all_methods(served: Mapping[bytes, Method], streams: Mapping[bytes, StreamMethod]) -> dict[bytes, GrpcMethod]:
    """Return every method of etcd's API by path; `served` and `streams` are those that the core implements."""
    table: dict[bytes, GrpcMethod] = {}
    for file in _FILES:
        for service in file.services_by_name.values():
            for method in service.methods:
                path = f"/{service.full_name}/{method.name}".encode()
                kind = _kind(client=method.client_streaming, server=method.server_streaming)
                table[path] = GrpcMethod(service.full_name, method.name, kind, served.get(path), streams.get(path))
                assert table[path].stream is None or method.server_streaming, f"{path.decode()} does not stream"
    missing = sorted({*served, *streams} - set(table))
    assert not missing, f"in no .proto file: {missing}"
    return table


def _regrouped(name: str, counts: Sequence[int]) -> list[int]:
    """Convert counts by `DURATION_BOUNDS_MS` to counts by the bounds of the histogram `name`, which are a subset."""
    bounds = [round(1000 * bound) for bound in HISTOGRAM_BOUNDS[name]]
    result = [0] * (len(bounds) + 1)
    for bound, count in zip((*DURATION_BOUNDS_MS, DURATION_BOUNDS_MS[-1] + 1), counts, strict=True):
        result[bisect_left(bounds, bound)] += count
    return result


def _request_type(entry: GrpcMethod) -> str:
    """Return etcd's name of a method in `etcd_server_request_duration_seconds`, or an empty string."""
    if entry.service == "etcdserverpb.Auth":
        return entry.name if entry.name.startswith("Auth") else f"Auth{entry.name}"
    return entry.name.replace("Compact", "Compaction") if entry.name in _REQUESTS else ""


def _durations(entry: GrpcMethod, labels: dict[str, str]) -> Iterator[Sample]:
    """Yield the duration histograms of a method."""
    both = [succeeded + failed for succeeded, failed in zip(entry.succeeded, entry.failed, strict=True)]
    if any(both):
        yield (
            HANDLING_SECONDS,
            labels,
            ((entry.succeeded_ms + entry.failed_ms) / 1000, _regrouped(HANDLING_SECONDS, both)),
        )
    request = _request_type(entry)
    for success, counts, total_ms in (
        ("true", entry.succeeded, entry.succeeded_ms),
        ("false", entry.failed, entry.failed_ms),
    ):
        if request and any(counts):
            yield (
                REQUEST_SECONDS,
                {"type": request, "success": success},
                (total_ms / 1000, _regrouped(REQUEST_SECONDS, counts)),
            )


def samples(table: Mapping[bytes, GrpcMethod]) -> Iterator[Sample]:
    """Yield name, labels and value of each metric of all methods."""
    for entry in table.values():
        labels = {"grpc_method": entry.name, "grpc_service": entry.service, "grpc_type": entry.kind}
        yield "grpc_server_started_total", labels, entry.started
        yield "grpc_server_msg_received_total", labels, entry.received
        yield "grpc_server_msg_sent_total", labels, entry.sent
        for code, count in enumerate(entry.handled):
            yield "grpc_server_handled_total", labels | {"grpc_code": CODE_NAMES[code]}, count
        yield from _durations(entry, labels)

"""What gRPC and its JSON spelling have in common: the methods with their counters, errors, and the size limit.

Invariant: each method has its counters from the start, because dashboards compute open streams as started minus
handled.
"""

from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from google.protobuf.descriptor import FileDescriptor

from actors.gateway.core.dispatcher import Dispatcher
from actors.gateway.core.methods import Method, StreamMethod
from actors.gateway.services.health import HealthService
from actors.gateway.services.table import METHODS, STREAM_METHODS
from actors.runtime.actor import Sample
from config.cluster import LimitsConfig
from protocol.errors import WIRE_ERRORS, ErrorCode, GrpcCode
from protocol.histograms import HISTOGRAM_BOUNDS
from protocol.protobuf import actd_pb2, election_pb2, health_pb2, lock_pb2, rpc_pb2

HEALTH_CHECK: Final = b"/grpc.health.v1.Health/Check"
"""The only RPC that is no call of the core, because it must be answered before the core serves."""
_FILES: Final[tuple[FileDescriptor, ...]] = (
    rpc_pb2.DESCRIPTOR,
    lock_pb2.DESCRIPTOR,
    election_pb2.DESCRIPTOR,
    health_pb2.DESCRIPTOR,
    actd_pb2.DESCRIPTOR,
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
RECEIVE_OVERHEAD_BYTES: Final = 512 * 1024
"""etcd's transport accepts messages that exceed max-request-bytes by up to this size."""
VERSIONS_MAX: Final = 100
"""Versions of client libraries that have their own counters; the others share one."""
_UNIT_MS: Final[dict[int, float]] = {
    ord("H"): 3_600_000.0,
    ord("M"): 60_000.0,
    ord("S"): 1_000.0,
    ord("m"): 1.0,
    ord("u"): 0.001,
    ord("n"): 0.000_001,
}


class GrpcError(Exception):
    """A request that gets this status instead of being processed."""

    def __init__(self, code: GrpcCode, text: str, http_status: int = 200) -> None:
        super().__init__(text)
        self.code = code
        self.text = text
        self.http_status = http_status


def too_large(size: int, bytes_max: int) -> GrpcError:
    """Return the error for a message over the receive limit."""
    text = f"grpc: received message larger than max ({size} vs. {bytes_max})"
    return GrpcError(GrpcCode.RESOURCE_EXHAUSTED, text)


def parse_timeout(value: bytes) -> int:
    """Return a `grpc-timeout` in whole milliseconds, rounded up so that the deadline is never early.

    Raises:
        GrpcError: the value is not one to eight digits and a unit.
    """
    digits, unit = value[:-1], _UNIT_MS.get(value[-1]) if value else None
    if unit is None or not 1 <= len(digits) <= 8 or not digits.isdigit():
        text = f"malformed grpc-timeout: {value.decode('latin-1')!r}"
        raise GrpcError(GrpcCode.INTERNAL, text, 400)
    return -int(-int(digits) * unit // 1)


def fault_of(code: int) -> GrpcError:
    error = WIRE_ERRORS[ErrorCode(code)]
    return GrpcError(error.grpc_code, error.text)


class CallCounts:
    """The calls of one version of a client library."""

    def __init__(self) -> None:
        self.unary = 0
        self.streams = 0


class GrpcMethod:
    """One method of one service, with its counters."""

    def __init__(self, service: str, name: str, kind: str, method: Method | None, stream: StreamMethod | None) -> None:
        self.service = service
        self.name = name
        self.kind = kind
        """`unary`, `client_stream`, `server_stream` or `bidi_stream`."""
        self.method = method
        """The core's unary method; None for streams and for `HEALTH_CHECK`."""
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


def all_methods() -> dict[bytes, GrpcMethod]:
    """Return every method by path, with new counters."""
    table: dict[bytes, GrpcMethod] = {}
    for file in _FILES:
        for service in file.services_by_name.values():
            for method in service.methods:
                path = f"/{service.full_name}/{method.name}".encode()
                kind = _kind(client=method.client_streaming, server=method.server_streaming)
                table[path] = GrpcMethod(
                    service.full_name, method.name, kind, METHODS.get(path), STREAM_METHODS.get(path)
                )
                assert (path in STREAM_METHODS) == method.server_streaming, f"{path.decode()} is of another kind"
    assert {*METHODS, *STREAM_METHODS, HEALTH_CHECK} == set(table), "the services have the RPCs of the .proto files"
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


class GrpcServerState:
    """What all connections of the client ports share: methods, limits, counters, health."""

    def __init__(
        self, dispatcher: Dispatcher, methods: Mapping[bytes, GrpcMethod], limits: LimitsConfig, health: HealthService
    ) -> None:
        self.dispatcher = dispatcher
        self.methods = methods
        self.health = health
        self.message_bytes_max = limits.max_request_bytes + RECEIVE_OVERHEAD_BYTES
        self.received_bytes = 0
        self.sent_bytes = 0
        self._call_counts: dict[str, CallCounts] = {}

    def call_counts(self, version: str) -> CallCounts:
        """Return the counters of a client library's version; the caller keeps and increments them."""
        has_own = version in self._call_counts or len(self._call_counts) < VERSIONS_MAX
        return self._call_counts.setdefault(version if has_own else "others", CallCounts())

    def samples(self) -> Iterator[Sample]:
        yield "etcd_network_client_grpc_received_bytes_total", {}, self.received_bytes
        yield "etcd_network_client_grpc_sent_bytes_total", {}, self.sent_bytes
        for version, counts in self._call_counts.items():
            for kind, count in (("unary", counts.unary), ("stream", counts.streams)):
                if count:
                    yield "etcd_server_client_requests_total", {"type": kind, "client_api_version": version}, count
        for entry in self.methods.values():
            labels = {"grpc_method": entry.name, "grpc_service": entry.service, "grpc_type": entry.kind}
            yield "grpc_server_started_total", labels, entry.started
            yield "grpc_server_msg_received_total", labels, entry.received
            yield "grpc_server_msg_sent_total", labels, entry.sent
            for code, count in enumerate(entry.handled):
                yield "grpc_server_handled_total", labels | {"grpc_code": CODE_NAMES[code]}, count
            yield from _durations(entry, labels)

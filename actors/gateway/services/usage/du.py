"""The RPC `actd.Usage.DiskUsage`: the sizes of the children of a prefix, added up from pages that the store measures.

One page is asked for at a time, as a long read that takes turns with those of other clients. The pages are not of one
revision, so that a scan of minutes holds up no compaction.
"""

from collections.abc import Generator
from functools import partial
from typing import Final

import msgpack

from actors.gateway.core.methods import AtLearner, Method, internal, serializable
from actors.gateway.core.router import Core
from actors.gateway.core.streams import Stream, StreamHandler
from actors.gateway.services.server_stream import ServerStream, stream_method, with_request
from actors.gateway.services.usage.viewer import Viewer, with_viewer
from protocol.children import NAME_BYTES_MAX, Children
from protocol.commands import ReadKind
from protocol.documents.rpc import encode
from protocol.documents.usage import DISK_USAGE, DiskUsageRequest
from protocol.errors import ErrorCode
from protocol.protobuf import rpc_pb2 as rpc
from storage.key_ranges import prefix_end
from storage.mvcc.records import request_bounds
from storage.mvcc.sizes import SizesRequest

DISK_USAGE_METHOD: Final = stream_method(DISK_USAGE)
PROGRESS_INTERVAL_MS: Final = 500
_COUNT: Final = internal("Usage.Count", serializable(ReadKind.RANGE), at_learner=AtLearner.ALWAYS)
_MEASURE: Final = internal("Usage.Measure", serializable(ReadKind.SIZES), at_learner=AtLearner.ALWAYS)
_Reads = Generator[tuple[Method, bytes], bytes]
"""Yields requests to the store, and gets their responses."""


def register(core: Core) -> None:
    def start(stream: Stream, request: DiskUsageRequest) -> StreamHandler:
        stream.keep(2 * NAME_BYTES_MAX * request.limit + 3 * len(request.prefix))
        with_viewer(core, stream, lambda viewer: _run(core, stream, _measure(core, stream, request, viewer), 0, None))
        return ServerStream()

    core.streams.serve(DISK_USAGE_METHOD, with_request(DiskUsageRequest, start))


def _run(core: Core, stream: Stream, reads: _Reads, code: int, response: bytes | None) -> None:
    """Pass a response to `reads`, or None at the start, and make its next request."""
    if code or stream.outcome is not None:
        stream.end(ErrorCode(code))
        return
    try:
        method, body = next(reads) if response is None else reads.send(response)
    except StopIteration:
        stream.end()
    else:
        core.read(stream, method, body, partial(_run, core, stream, reads), is_new_work=False)


def _measure(core: Core, stream: Stream, request: DiskUsageRequest, viewer: Viewer) -> _Reads:
    children = Children(request)
    prefix = children.prefix
    ranges = viewer.readable.within(*request_bounds(prefix or b"\0", prefix_end(prefix)))
    keys_expected = 0
    for start, end in ranges:
        count = rpc.RangeRequest(key=start, range_end=end or b"\0", count_only=True, serializable=True)
        keys_expected += rpc.RangeResponse.FromString((yield _COUNT, count.SerializeToString())).count
    report_at = 0
    for start, end in ranges:
        position = start, b""
        while position is not None:
            if core.scheduler.now >= report_at and not stream.unsent_bytes:
                report_at = core.scheduler.now + PROGRESS_INTERVAL_MS
                stream.send(encode(children.usage(keys_expected, is_complete=False)))
            page = SizesRequest(*position, end, len(prefix), children.separator)
            rows, position = msgpack.unpackb((yield _MEASURE, msgpack.packb(page)), use_list=False)
            for name, sizes in rows:
                children.add(name, sizes)
    stream.send(encode(children.usage(keys_expected, is_complete=True, is_restricted=viewer.is_restricted)))

"""The RPC `RangeStream`: returns a range of any size in pages of limited size, all of the same revision.

The next page is read when the client has received enough of the previous ones. If the revision is compacted meanwhile,
the stream ends with etcd's error for that.
Invariants: the pages have all pairs of the range once, in key order; with a sort target, each page is sorted by it. The
last page has header, `more` and `count`, so that all pages merged are the response of `Range`.
"""

from functools import partial

from google.protobuf.message import DecodeError

from actors.gateway.core.calls import OnAnswer
from actors.gateway.core.methods import Method, parse_to_keep
from actors.gateway.core.router import Core
from actors.gateway.core.streams import Stream
from actors.gateway.services.kv import validation
from actors.gateway.services.kv.methods import RANGE, RANGE_PAGE, RANGE_STREAM
from actors.gateway.services.server_stream import ServerStream
from protocol.errors import ErrorCode
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Millis


def register(core: Core) -> None:
    core.streams.serve(RANGE_STREAM, lambda stream, _now: _RangeStream(core, stream))


class _RangeStream(ServerStream):
    """One `RangeStream` call."""

    def __init__(self, core: Core, stream: Stream) -> None:
        self._core = core
        self._stream = stream
        stream.is_metered = False
        self._request: rpc.RangeRequest | None = None
        """The request for the rest of the range."""
        self._header = rpc.ResponseHeader()
        """The header of the first page, which the last one gets."""
        self._sent = 0
        self._whole = stream.activity("CANCELED")
        """The sum of all pages, for the slow log: a read of gigabytes has no page that is large or slow."""

    def on_message(self, body: bytes, now: Millis) -> None:
        """Request the first page; ignore further messages."""
        if self._request is not None:
            return
        try:
            request = self._request = parse_to_keep(rpc.RangeRequest, body)
        except DecodeError:
            self._stream.end(ErrorCode.MALFORMED)
            return
        code = validation.check_range_stream(request)
        if code:
            self._stream.end(code)
            return
        self._stream.keep(len(body))
        self._whole.request, self._whole.in_bytes = body, len(body)
        request.ClearField("sort_order")
        if request.count_only:
            self._ask(RANGE, request.SerializeToString(), self._on_count)
        else:
            self._ask_page()

    def on_writable(self, now: Millis) -> None:
        """Request the next page."""
        self._ask_page()

    def on_cancel(self) -> None:
        """Report what has been read."""
        self._core.meter.report(self._whole)

    def _ask(self, method: Method, body: bytes, on_answer: OnAnswer) -> None:
        measured = partial(self._on_answer, self._core.scheduler.now, on_answer)
        self._core.read(self._stream, method, body, measured, is_new_work=not self._header.revision)

    def _on_answer(self, asked_at: Millis, on_answer: OnAnswer, code: int, body: bytes) -> None:
        if self._stream.outcome is not None:
            return
        whole, took_ms = self._whole, self._core.scheduler.now - asked_at
        whole.total_ms += took_ms
        whole.store_ms += took_ms if self._header.revision else 0  # only the first page waits for raft
        whole.out_bytes += len(body)
        on_answer(code, body)

    def _ask_page(self) -> None:
        assert self._request is not None, "there was a first message"
        self._ask(RANGE_PAGE, self._request.SerializeToString(), self._on_page)

    def _on_page(self, code: int, body: bytes) -> None:
        stream, request = self._stream, self._request
        assert request is not None, "a page was asked for"
        if code:
            stream.end(ErrorCode(code))
            return
        page = rpc.RangeResponse.FromString(body)
        if not self._header.revision:
            self._pin(page.header)
        self._sent += len(page.kvs)
        page.ClearField("header")
        if not page.more:
            self._end(page, more=False, count=self._sent)
            return
        last = page.kvs[-1].key if request.sort_target == rpc.RangeRequest.KEY else max(pair.key for pair in page.kvs)
        request.key = last + b"\0"
        page.ClearField("more")
        if request.limit > 0:
            request.limit -= len(page.kvs)
            if not request.limit:
                self._count_rest(page)
                return
        self._send(page)
        stream.pause()

    def _pin(self, header: rpc.ResponseHeader) -> None:
        """Read the further pages at the first page's revision; this member has applied it, so they are serializable."""
        assert self._request is not None, "a page was asked for"
        self._header.CopyFrom(header)
        if self._request.revision <= 0:
            self._request.revision = header.revision
        self._request.serializable = True

    def _count_rest(self, page: rpc.RangeResponse) -> None:
        """Send the last page after the limit is reached; `count` needs the number of the remaining keys."""
        assert self._request is not None, "a page was asked for"
        rest = rpc.RangeRequest(
            key=self._request.key,
            range_end=self._request.range_end,
            revision=self._request.revision,
            serializable=True,
            count_only=True,
        )

        def on_count(code: int, body: bytes) -> None:
            if code:
                self._stream.end(ErrorCode(code))
            else:
                left = rpc.RangeResponse.FromString(body).count
                self._end(page, more=True, count=self._sent + left)

        self._ask(RANGE, rest.SerializeToString(), on_count)

    def _on_count(self, code: int, body: bytes) -> None:
        if code:
            self._stream.end(ErrorCode(code))
            return
        answer = rpc.RangeResponse.FromString(body)
        self._header.CopyFrom(answer.header)
        self._end(rpc.RangeResponse(), more=False, count=answer.count)

    def _end(self, last: rpc.RangeResponse, *, more: bool, count: int) -> None:
        last.header.CopyFrom(self._header)
        last.more = more
        last.count = count
        self._send(last)
        self._whole.result = "OK"
        self._core.meter.report(self._whole)
        self._stream.end()

    def _send(self, page: rpc.RangeResponse) -> None:
        self._stream.send(rpc.RangeStreamResponse(range_response=page).SerializeToString())

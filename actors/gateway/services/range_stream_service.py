"""The RPC `RangeStream`: returns a range of any size in pages of limited size, all of the same revision.

The next page is read when the client has received enough of the previous ones. If the revision is compacted meanwhile,
the stream ends with etcd's error for that.
Invariants: the pages have all pairs of the range once, in key order; with a sort target, each page is sorted by it. The
last page has header, `more` and `count`, so that all pages merged are the response of `Range`.
"""

from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from actors.gateway.internal_requests import OnAnswer, SubmitRequest
from actors.gateway.open_streams import Stream, StreamHandler
from actors.gateway.rpc_table import METHODS, RANGE_PAGE, Method
from actors.gateway.validation import request_validation
from protocol.errors import ErrorCode
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Millis

_RANGE: Final = METHODS[b"/etcdserverpb.KV/Range"]


class RangeStreams:
    """Serves `RangeStream`."""

    def __init__(self, ask: SubmitRequest) -> None:
        self._ask = ask

    def open(self, stream: Stream, _now: Millis) -> StreamHandler:
        """Serve one stream."""
        return _RangeStream(self._ask, stream)


class _RangeStream:
    """One `RangeStream` call."""

    def __init__(self, ask: SubmitRequest, stream: Stream) -> None:
        self._submit = ask
        self._stream = stream
        self._request: rpc.RangeRequest | None = None
        """The request for the rest of the range."""
        self._header = rpc.ResponseHeader()
        """The header of the first page, which the last one gets."""
        self._sent = 0
        self._now = Millis(0)
        """When the last page was requested."""

    def on_message(self, body: bytes, now: Millis) -> None:
        """Request the first page; ignore further messages."""
        if self._request is not None:
            return
        try:
            request = self._request = rpc.RangeRequest.FromString(body)
        except DecodeError:
            self._stream.end(ErrorCode.MALFORMED)
            return
        code = request_validation.check_range_stream(request)
        if code:
            self._stream.end(code)
            return
        self._stream.keep(len(body))
        request.ClearField("sort_order")
        if request.count_only:
            self._ask(_RANGE, request.SerializeToString(), now, self._on_count)
        else:
            self._ask_page(now)

    def on_half_close(self, now: Millis) -> None:
        """Do nothing: the client has one message only."""

    def on_writable(self, now: Millis) -> None:
        """Request the next page."""
        self._ask_page(now)

    def on_cancel(self) -> None:
        """Do nothing: the stream ignores later answers."""

    def _ask(self, method: Method, body: bytes, now: Millis, on_answer: OnAnswer) -> None:
        self._submit(method, body, now, self._stream.head.credentials, partial(self._stream.run, on_answer))

    def _ask_page(self, now: Millis) -> None:
        assert self._request is not None, "there was a first message"
        self._now = now
        self._ask(RANGE_PAGE, self._request.SerializeToString(), now, self._on_page)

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

        self._ask(_RANGE, rest.SerializeToString(), self._now, on_count)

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
        self._stream.end()

    def _send(self, page: rpc.RangeResponse) -> None:
        self._stream.send(rpc.RangeStreamResponse(range_response=page).SerializeToString())

"""Iterators over the responses of the RPCs that only actd has; `protocol.documents` declares them."""

from actd._driver import Driver
from actd._methods import GRPC_PATHS
from actd._streams import AsyncReader, BlockingReader, Reader, ReceiveQueue
from actd.errors import ActdError
from protocol.documents.rpc import Document, Rpc, decode, encode


class _Queue[D: Document](ReceiveQueue[D]):
    """The responses to one request."""

    requires_leader = False

    def __init__(self, rpc: Rpc[D], request: Document) -> None:
        super().__init__()
        self.method, self.subject = rpc.number, rpc.name
        GRPC_PATHS[rpc.number] = f"/{rpc.service}/{rpc.name}"
        self._rpc = rpc
        self._body = encode(request)
        self._has_begun = False

    def _request(self) -> bytes:
        return self._body

    def _on_message(self, message: bytes) -> None:
        self._has_begun = True
        self._add((decode(self._rpc.response, message),), len(message))

    def on_end(self, error: ActdError | None) -> bool:
        """Process the end of the stream. Without an error the responses are complete."""
        if not self._rpc.is_endless:
            self.ended = error is None
            if self._has_begun and error is not None:  # a second stream would repeat responses
                self.error = self.error or error
        return super().on_end(error)


class _Documents[D: Document](Reader[D]):
    """The responses for either kind of client."""

    def __init__(self, driver: Driver, rpc: Rpc[D], request: Document | None, timeout_s: float | None) -> None:
        if timeout_s is None and not rpc.is_endless:
            timeout_s = driver.timeout_s
        super().__init__(driver, _Queue(rpc, request or Document()), timeout_s)


class Documents[D: Document](_Documents[D], BlockingReader[D]):
    """An iterator over the responses of an RPC, and a context manager that ends it."""


class AsyncDocuments[D: Document](_Documents[D], AsyncReader[D]):
    """`Documents` for `async for`."""

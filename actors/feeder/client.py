"""The feeder's and the commands' end of `actors.gateway.transports.local`. Its calls block, in any thread."""

import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import msgpack

from actors.feeder.position import feed_after
from actors.supervisor.control import introduce
from protocol.documents.feeder import FeederReport
from protocol.errors import WIRE_ERRORS, ClientError, ErrorCode, NodeError
from protocol.feed import Feed, SourceState

READ_BYTES: Final = 256 << 10


class NodeUnreachable(NodeError):
    """The member or its quorum does not answer. The outcome of a feed is unknown."""


def _error_of(code: ErrorCode) -> NodeError:
    if WIRE_ERRORS[code].retryable:
        return NodeUnreachable(f"actd's cluster does not serve ({WIRE_ERRORS[code].text}); see `actdctl doctor`")
    if code is ErrorCode.NO_SPACE:
        return NodeError("actd's cluster has the alarm NOSPACE; make room, and disarm that there")
    return ClientError(code)


class LocalClient:
    """The member that runs on a data directory. Its methods raise `NodeError`."""

    def __init__(self, data_dir: Path) -> None:
        self.data_dir = data_dir

    def stream(self, method: str, request: bytes = b"") -> Iterator[bytes]:
        """Yield the responses of an RPC. That of a stream ends with an empty one."""
        try:
            with socket.socket(socket.AF_UNIX) as connection:
                introduce(connection, self.data_dir, "gateway")
                connection.sendall(msgpack.packb((method, request)))
                with connection.makefile("rb", buffering=0) as file:
                    for code, response in msgpack.Unpacker(file, read_size=READ_BYTES, max_buffer_size=0):
                        if code:
                            raise _error_of(ErrorCode(code))
                        yield response
                        if code is not None:
                            return
        except ConnectionError, FileNotFoundError:
            pass
        raise NodeUnreachable(f"{self.data_dir}: no node runs on this directory; start it, and leave it running")

    def call(self, method: str, request: bytes = b"") -> bytes:
        (response,) = self.stream(method, request)
        return response

    def state(self) -> SourceState:
        return SourceState.unpack(self.call("Source"))

    def feed(self, feed: Feed) -> SourceState | None:
        """Return the state after the feed, or None if another feed was first."""
        try:
            return SourceState.unpack(self.call("Feed", feed.pack()))
        except ClientError as error:
            if error.code is ErrorCode.FEED_OUTDATED:
                return None
            raise

    def note(self, **changes: Any) -> SourceState:
        """Change the position, unless the cluster no longer follows. No feed that was made earlier is applied later."""
        while (state := self.state()).is_following:
            if after := self.feed(feed_after(state, changes)):
                return after
        return state

    def report(self) -> FeederReport | None:
        """Return what this member's feeder says; None if none runs."""
        packed = self.call("Report")
        return FeederReport.model_validate_json(packed) if packed else None

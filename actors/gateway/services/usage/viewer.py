"""The user who asks for `top`, `du` or the slow requests, and what that user may see."""

from collections.abc import Callable
from typing import Final

import msgpack

from actors.gateway.core.methods import AtLearner, internal, serializable
from actors.gateway.core.router import Core
from actors.gateway.core.streams import Stream
from actors.gateway.services.usage.subject import Keys
from protocol.commands import ReadKind
from protocol.errors import ErrorCode
from storage.auth.store import PermittedRanges
from storage.mvcc.records import request_bounds

_READABLE: Final = internal("Usage.Permit", serializable(ReadKind.READABLE_RANGES), at_learner=AtLearner.ALWAYS)


class Viewer:
    """A user with the role root sees everything, and so does everybody while authentication is disabled.

    Any other user sees the requests for keys that the user may read, and the user's own requests without a key. Who
    the other users are and where they are is hidden, because only root can list users and connections.
    """

    def __init__(self, answer: bytes) -> None:
        """`answer` is the store's to `READABLE_RANGES`."""
        self.is_restricted = bool(answer)
        user, ranges = msgpack.unpackb(answer, use_list=False) if answer else ("", [(b"", None)])
        self._user: str = user
        self.readable = PermittedRanges(ranges)

    def may_see(self, user: str, keys: Keys | None) -> bool:
        """Return whether the viewer may know of a request by `user`."""
        if keys is None:
            return self.may_name(user)
        # The sizes of a txn tell about all its keys.
        return self.readable.cover(*(request_bounds(keys.key, keys.range_end) if self.may_name(user) else keys.bounds))

    def may_name(self, user: str) -> bool:
        """Return whether the viewer may know the name and addresses of `user`."""
        return not self.is_restricted or user == self._user


def with_viewer(core: Core, stream: Stream, begin: Callable[[Viewer], object]) -> None:
    """Call `begin` once the store has told what the client of a stream may read, unless the stream has ended."""

    def on_answer(code: int, body: bytes) -> None:
        if code:
            stream.end(ErrorCode(code))
        elif stream.outcome is None:
            stream.keep(len(body))
            begin(Viewer(body))

    core.permit(_READABLE, b"", stream.head.credentials, lambda code, body: stream.run(on_answer, code, body))

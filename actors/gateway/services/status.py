"""The RPC `actd.Member.Status`. Like /metrics it asks for no permission, so it needs neither a quorum nor a store."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from actors.gateway.core.methods import AtLearner, StreamMethod
from actors.gateway.core.streams import Stream
from actors.gateway.services.server_stream import ServerStream
from protocol.documents.status import METHOD, SERVICE

STATUS: Final = StreamMethod(None, SERVICE, METHOD, at_learner=AtLearner.ALWAYS, is_permitted_once=False)
"""Without a number, so the ZeroMQ port does not serve it."""
METHODS: Final = (STATUS,)


class StatusStream(ServerStream):
    """Sends the encoded status once it is collected, and ends."""

    def __init__(self, stream: Stream, collected: Awaitable[bytes], plan_turn: Callable[[], None]) -> None:
        self._stream, self._plan_turn = stream, plan_turn
        self._collected = asyncio.ensure_future(collected)
        self._collected.add_done_callback(lambda _: stream.run(self._answer))

    def _answer(self) -> None:
        if not self._collected.cancelled():
            self._plan_turn()
            self._stream.send(self._collected.result())
            self._stream.end()

    def on_cancel(self) -> None:
        self._collected.cancel()

"""The port for the feeder and the commands on this machine. They prove that they can read the data, and act as root.

So a migration stores no password, and does not depend on the users that it copies. `actors.feeder.client` is the other
end. A connection has one call at a time.
"""

import asyncio
import socket
from contextlib import suppress
from pathlib import Path
from typing import Final, cast

import msgpack

from actors.gateway.core.credentials import Credentials
from actors.gateway.core.dispatcher import Dispatcher
from actors.gateway.core.streams import Pieces, StreamHead
from actors.gateway.services import source
from actors.gateway.services.maintenance.corruption import CONFIRM
from actors.gateway.services.maintenance.snapshot import SNAPSHOT
from actors.gateway.services.table import METHODS
from actors.supervisor.control import Challenge, address_of
from protocol.caller import ROOT
from protocol.errors import ErrorCode
from storage.spool import Body, whole

LOCAL_METHODS: Final = {
    each.name: each for each in (*METHODS.values(), source.FEED, source.SOURCE, source.REPORT, CONFIRM)
}
STRANGERS_MAX: Final = 64
"""Connections without a proof. The oldest one makes room for the next."""
_ROOT: Final = Credentials(common_name=ROOT)


class _Connection(asyncio.Protocol):
    """Takes `[name, request]`. Sends `[None, message]` for each message of a stream, and then `[code, response]`."""

    def __init__(self, dispatcher: Dispatcher, data_dir: Path, strangers: list[asyncio.Transport]) -> None:
        self._dispatcher, self._data_dir, self._strangers = dispatcher, data_dir, strangers
        self._requests: msgpack.Unpacker | None = None
        """None until the caller's proof."""
        self._call_id = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._strangers.append(self._transport)
        if len(self._strangers) > STRANGERS_MAX:
            self._strangers.pop(0).abort()
        try:
            self._challenge = Challenge(transport.get_extra_info("socket"), self._data_dir, "gateway")
            self._transport.write(self._challenge.nonce)
        except OSError:
            self._transport.abort()

    def data_received(self, data: bytes) -> None:
        if self._requests is None:
            try:
                self._transport.write(self._challenge.answer(data))
                self._requests = msgpack.Unpacker()
                self._strangers.remove(self._transport)
            except OSError:
                self._transport.abort()
            return
        self._requests.feed(data)
        for name, body in self._requests:
            if name == SNAPSHOT.name:
                self._call_id = self._dispatcher.open_stream(SNAPSHOT, StreamHead(credentials=_ROOT), self._on_stream)
                self._dispatcher.stream_message(self._call_id, body)
            else:
                self._call_id = self._dispatcher.submit(LOCAL_METHODS[name], body, None, self._send, _ROOT)

    def _send(self, code: int | None, body: Body) -> None:
        if not self._transport.is_closing():
            self._transport.write(msgpack.packb((code, whole(body))))

    def _on_stream(self, messages: list[Pieces], outcome: ErrorCode | None) -> int:
        for pieces in messages:
            self._send(None, b"".join(map(whole, pieces)))
        if outcome is not None:
            self._send(outcome, b"")
        return self._transport.get_write_buffer_size()

    def resume_writing(self) -> None:
        self._dispatcher.stream_held(self._call_id, 0)

    def connection_lost(self, exc: Exception | None) -> None:
        self._dispatcher.cancel(self._call_id)


def listen_locally(dispatcher: Dispatcher, data_dir: Path) -> asyncio.Server | None:
    """Serve the port while the result is kept. Another user can take its address, and that must not stop the node."""
    listener, strangers = socket.socket(socket.AF_UNIX), list[asyncio.Transport]()
    with suppress(OSError):
        listener.bind(address_of(data_dir, "gateway"))
        server = dispatcher.loop.create_unix_server(lambda: _Connection(dispatcher, data_dir, strangers), sock=listener)
        return dispatcher.loop.run_until_complete(server)
    return None

"""One HTTP/2 connection with a stream of watches, which records all responses."""

import asyncio
from typing import cast

from tools.bench.clients import grpc_load
from tools.bench.clients.grpc_load import (
    ACK,
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    PING,
    SETTINGS,
    frame,
)


class WatchConnection(asyncio.Protocol):
    """One connection with one stream of watches. Keeps all responses for the check."""

    def __init__(self, creates: list[bytes]) -> None:
        self._creates = creates
        self._frames = bytearray()
        self._messages = bytearray()
        self.responses: list[bytes] = []
        self.lost = ""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)  # uvloop's transport does not inherit from it
        asked = [b"\0" + len(body).to_bytes(4, "big") + body for body in self._creates]
        begin = frame(HEADERS, END_HEADERS, 1, grpc_load.heads("/etcdserverpb.Watch/Watch")[0])
        self.transport.write(grpc_load.opening() + begin + b"".join(frame(DATA, 0, 1, body) for body in asked))

    def data_received(self, data: bytes) -> None:
        self._frames += data
        for kind, flags, _stream, payload in grpc_load.frames_in(self._frames):
            if kind == DATA:
                self._messages += payload
            elif kind == HEADERS and flags & END_STREAM:
                self.transport.close()
            elif kind == SETTINGS and not flags & ACK:
                self.transport.write(frame(SETTINGS, ACK, 0, b""))
            elif kind == PING and not flags & ACK:
                self.transport.write(frame(PING, ACK, 0, payload))
        messages, at = self._messages, 0
        while len(messages) - at >= 5:
            end = at + 5 + int.from_bytes(messages[at + 1 : at + 5], "big")
            if len(messages) < end:
                break
            self.responses.append(bytes(messages[at + 5 : end]))
            at = end
        del messages[:at]

    def connection_lost(self, error: Exception | None) -> None:
        """Record why the stream ended. Its events may be lost."""
        self.lost = str(error or "the server ended the stream")

"""Streams for requests of the v2 API that wait: each message of the client begins a wait for one event.

Messages to the service are `encode_v2_wait`, and its responses are `V2Response`s. The HTTP side begins the next
wait when it has written the last event, so a slow client needs the memory of one event.
"""

from typing import Final

import msgpack

from actors.gateway.open_streams import Stream, StreamHandler, StreamMethod
from actors.runtime.effects import Effect, Send
from protocol.errors import ErrorCode
from protocol.message import LocalMessage
from protocol.messages.v2_waits import BeginV2Wait, EndV2Wait, V2WaitAnswered
from protocol.types import Millis
from storage.v2.v2_dispatch import unpack_v2_response

V2_WAIT: Final = StreamMethod(170, "v2", "Wait")


def encode_v2_wait(path: bytes, first_index: int, *, recursive: bool) -> bytes:
    """Return the message that begins a wait."""
    packed: bytes = msgpack.packb((path, recursive, first_index))
    return packed


class V2WaitService:
    """The waits of one gateway."""

    def __init__(self) -> None:
        self.effects: list[Effect] = []
        """Messages to the applier, which the core sends at the end of the turn."""
        self._streams: dict[int, Stream] = {}
        self.opened = 0
        """The number of requests since the start."""

    @property
    def waiting(self) -> int:
        """The number of open requests."""
        return len(self._streams)

    def open(self, stream: Stream, _now: Millis) -> StreamHandler:
        """Serve one stream."""
        self._streams[stream.call_id] = stream
        self.opened += 1
        return _V2WaitStream(self, stream)

    def send(self, message: LocalMessage) -> None:
        """Send a message to the applier."""
        self.effects.append(Send("applier", message))

    def end(self, number: int) -> None:
        """Forget a stream."""
        if self._streams.pop(number, None) is not None:
            self.send(EndV2Wait(wait_number=number))

    def take(self) -> list[Effect]:
        """Return the messages to the applier, and forget them."""
        effects, self.effects = self.effects, []
        return effects

    def on_answered(self, message: V2WaitAnswered) -> None:
        """Pass a response to its streams in two pieces: without its text, and the text, of which there is one copy."""
        response = unpack_v2_response(message.response)
        head = response._replace(text=b"").pack()
        for number in message.wait_numbers:
            stream = self._streams.get(number)
            if stream is not None:
                stream.send(head, response.text)

    def applier_started(self) -> None:
        """End all streams: a restarted applier does not know them, and their clients can wait again."""
        streams, self._streams = self._streams, {}
        for stream in streams.values():
            stream.end(ErrorCode.STOPPED)


class _V2WaitStream:
    """The waits of one request."""

    def __init__(self, service: V2WaitService, stream: Stream) -> None:
        self._service = service
        self._stream = stream
        self._number = stream.call_id

    def on_message(self, body: bytes, now: Millis) -> None:
        """Begin a wait."""
        self._stream.keep(len(body) - self._stream.kept_bytes)
        path, recursive, first_index = msgpack.unpackb(body)
        wait = BeginV2Wait(wait_number=self._number, path=path, recursive=recursive, first_index=first_index)
        self._service.send(wait)

    def on_half_close(self, now: Millis) -> None:
        """Do nothing: the client still waits."""

    def on_writable(self, now: Millis) -> None:
        """Do nothing: the client's side asks for each event."""

    def on_cancel(self) -> None:
        """End the wait."""
        self._service.end(self._number)

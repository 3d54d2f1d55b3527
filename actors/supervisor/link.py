"""The link between a supervisor and an actor: a socket pair that the actor inherits, and the actor's progress counters.

During long work an actor does not use its sockets, but it can increment a counter in memory that it shares with its
supervisor. Only the actor writes there.

Invariant: end-of-file means that the process at the other end is gone; then this process must end too.
"""

import mmap
import socket
from typing import Final

from protocol import codec
from protocol.message import LABEL_BYTES, Message

_TURNS, _STEPS, _STARTED = range(3)
_LABEL_AT: Final = 64

PACKET_BYTES_MAX: Final = 200_000
"""Packet limit; it fits the default socket buffer."""


class Progress:
    """The counters of one incarnation of an actor. They start at 0."""

    def __init__(self) -> None:
        page = memoryview(mmap.mmap(-1, mmap.PAGESIZE))
        self._counts = page[:_LABEL_AT].cast("Q")
        self.handled = page[_LABEL_AT : _LABEL_AT + LABEL_BYTES]
        """The `label` of the message that is being handled, or was handled last."""

    def turned(self) -> None:
        """Count a turn of the actor's loop; called about once a second."""
        self._counts[_TURNS] += 1

    def step(self) -> None:
        """Count a step of long work; fast enough for a thousand calls a second."""
        self._counts[_STEPS] += 1

    def started(self) -> None:
        self._counts[_STARTED] = 1

    @property
    def turns(self) -> int:
        return self._counts[_TURNS]

    @property
    def steps(self) -> int:
        return self._counts[_STEPS]

    @property
    def has_started(self) -> bool:
        return bool(self._counts[_STARTED])

    @property
    def last_message(self) -> str:
        """The kind of the message in `handled`; empty before the first message."""
        return bytes(self.handled).rstrip(b"\0").decode()


class SupervisorGone(Exception):
    """The process at the other end is gone."""


class SupervisorLink:
    """One end of the link. Each packet is one encoded message."""

    def __init__(self, end: socket.socket, progress: Progress) -> None:
        self.progress = progress
        """The actor's progress counters; both ends share them."""
        self._end = end
        end.setblocking(False)

    @staticmethod
    def pair() -> tuple[SupervisorLink, SupervisorLink]:
        left, right = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        progress = Progress()
        return SupervisorLink(left, progress), SupervisorLink(right, progress)

    def fileno(self) -> int:
        return self._end.fileno()

    def send(self, message: Message) -> bool:
        """Send one message; return False if the other end is gone or does not read, or if the message is too large."""
        packet = codec.encode(message)
        if len(packet) > PACKET_BYTES_MAX:
            return False
        try:
            self._end.send(packet)
        except BlockingIOError, BrokenPipeError, ConnectionResetError:
            return False
        return True

    def receive(self) -> list[Message]:
        """Return the messages that have arrived.

        Raises:
            SupervisorGone: the other end is gone, and all its messages were read.
        """
        arrived: list[Message] = []
        while True:
            try:
                packet = self._end.recv(PACKET_BYTES_MAX)
            except BlockingIOError:
                return arrived
            except ConnectionResetError:
                # The other end closed without reading all our messages. The kernel reports that once; messages from the
                # other end can still follow.
                continue
            if not packet:
                if arrived:
                    return arrived
                raise SupervisorGone
            arrived.append(codec.decode(packet))

    def close(self) -> None:
        self._end.close()

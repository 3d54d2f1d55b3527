"""A ZeroMQ context for tests that closes all its sockets, and a function that waits for packets on our own sockets."""

import time
from typing import Any

import zmq

from actors.links.local import LocalLinks
from actors.links.peers import PeerListener
from actors.links.poller import SocketPoller
from protocol.peer_header import PEER_HEADER_BYTES

WAIT_MS = 60_000


class Context(zmq.Context[zmq.Socket[bytes]]):
    """A context that keeps its sockets until `close_all`.

    pyzmq warns about a lost open socket, and the test would fail.
    """

    kept: list[zmq.Socket[bytes]] = []  # noqa: RUF012 - pyzmq keeps attributes of contexts for itself

    def socket(self, *arguments: Any, **options: Any) -> Any:
        made = super().socket(*arguments, **options)
        self.kept.append(made)
        return made

    def close_all(self) -> None:
        for one in self.kept:
            one.close(linger=0)
        self.kept.clear()
        self.term()


def arrives(sockets: SocketPoller, at: LocalLinks | PeerListener, within_ms: int = WAIT_MS) -> bool:
    """Serve `sockets` until a packet has arrived; return whether one has.

    The first message of a peer link does not count.
    """
    size_min = PEER_HEADER_BYTES + 1 if isinstance(at, PeerListener) else 0

    def arrived() -> bool:
        return any(len(packet) >= size_min for packet in at.pull_socket.arrived)

    until = time.monotonic() + within_ms / 1000
    while not arrived() and time.monotonic() < until:
        sockets.wait(5)
    return arrived()

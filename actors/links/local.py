"""The links between the actors of one node.

Invariant: the packets of one sender arrive without a gap, or `LinkBroken` ends the incarnation.
"""

import struct
import sys
import time
from pathlib import Path
from typing import Final

from actors.links.poller import SocketPoller
from actors.links.pull import PullSocket
from actors.links.push import PushSocket
from actors.links.pyzmq import Context, PyzmqPullSocket, PyzmqPushSocket
from actors.links.zmtp import packet_parts, total_bytes, unpack_packet
from protocol.errors import InvariantViolation
from protocol.types import Incarnation

RUN_DIR: Final = "run"
LINGER_ON_STOP_MS: Final = 500
PACKET_BYTES_MAX: Final = 2 * 1024 * 1024
"""The messages of one turn share a packet up to about this size."""
LOCAL_RETRY_MS: Final = (5, 200)
"""First and longest pause between attempts to connect to an actor. Short, because actors start together."""
RELAYED_BYTES_MAX: Final = 16 << 20
"""Limit of unsent bytes for one helper. Members repeat lost messages."""
NAME_BYTES: Final = 24
"""Size of an actor's name in the header of a local packet, padded with zeros."""
_HEAD: Final = struct.Struct(f">QQ{NAME_BYTES}s")
_HEAD_BYTES: Final = _HEAD.size
_pack_head: Final = _HEAD.pack
_unpack_head: Final = _HEAD.unpack_from


class LinkBroken(InvariantViolation):
    """A local link lost a packet: the actors must restart with a new incarnation."""


def _packets(bodies: list[bytes]) -> list[list[bytes]]:
    """Group messages into packets of about `PACKET_BYTES_MAX`. No message is split."""
    if total_bytes(bodies) <= PACKET_BYTES_MAX:
        return [bodies]
    packets: list[list[bytes]] = []
    size = PACKET_BYTES_MAX
    for body in bodies:
        size += len(body)
        if size > PACKET_BYTES_MAX:
            packets.append([])
            size = len(body)
        packets[-1].append(body)
    return packets


def local_address(actor: str, incarnation: Incarnation, directory: Path = Path(RUN_DIR)) -> str:
    """Return the address of `actor`; `directory` is that of the node's sockets."""
    return f"ipc://{directory}/{actor}.{incarnation}"


class LocalLinks:
    """The links of one actor to the other actors of its node.

    Args:
        sockets: the process's sockets.
        actor: the actor's name.
        incarnation: the actor's incarnation, which is part of its address.
        context: the ZeroMQ context for pyzmq's sockets; None: sockets without libzmq.
        directory: the directory of the node's sockets.
    """

    def __init__(
        self,
        sockets: SocketPoller,
        actor: str,
        incarnation: Incarnation,
        context: Context | None = None,
        directory: Path = Path(RUN_DIR),
    ) -> None:
        self.sockets = sockets
        self._context = context
        self._actor = actor.encode()
        self.incarnation = incarnation
        self._directory = directory
        self._address = local_address(actor, incarnation, directory)
        self.pull_socket: PullSocket | PyzmqPullSocket
        if context is None:
            self.pull_socket = PullSocket(sockets, sys.maxsize)
        else:
            self.pull_socket = PyzmqPullSocket(sockets, context, sys.maxsize)
        self.pull_socket.listen(self._address)
        self._push_sockets: dict[str, PushSocket | PyzmqPushSocket] = {}
        self._sent: dict[str, int] = {}
        self._staged: dict[str, list[bytes]] = {}
        self._received: dict[bytes, tuple[int, int]] = {}
        self._names: dict[bytes, str] = {}

    def connect(self, actor: str, incarnation: Incarnation) -> None:
        """Connect to this incarnation of `actor`. Packets to and from older incarnations are dropped.

        The new incarnation uses the same request numbers again, so it must not receive answers to older requests.
        """
        self.disconnect(actor)
        name = actor.encode().ljust(NAME_BYTES, b"\0")
        if incarnation > self._received.get(name, (0, 0))[0]:
            self._received[name] = (incarnation, 0)
        address = local_address(actor, incarnation, self._directory)
        if self._context is None:
            self._push_sockets[actor] = PushSocket(self.sockets, address, None, LOCAL_RETRY_MS)
        else:
            self._push_sockets[actor] = PyzmqPushSocket(self.sockets, self._context, address, LOCAL_RETRY_MS)
        self._sent[actor] = 0

    def disconnect(self, actor: str) -> None:
        """Close the link to an actor that has ended. Later messages for it are dropped."""
        old = self._push_sockets.pop(actor, None)
        if old is not None:
            old.close(drain=False)
        self._staged.pop(actor, None)

    def stage(self, to: str, body: bytes) -> None:
        """Queue `body` until `flush`. Messages for an actor that is not connected are dropped."""
        staged = self._staged.get(to)
        if staged is None:
            self._staged[to] = [body]
        else:
            staged.append(body)

    def flush(self) -> None:
        """Send the queued messages, in one packet per actor up to `PACKET_BYTES_MAX`."""
        if not self._staged:
            return
        staged, self._staged = self._staged, {}
        for actor, bodies in staged.items():
            push_socket = self._push_sockets.get(actor)
            if push_socket is None:
                continue
            for part in _packets(bodies):
                packet_number = self._sent[actor] = self._sent[actor] + 1
                push_socket.send(packet_parts(_pack_head(packet_number, self.incarnation, self._actor), part))

    def relay(self, to: str, bodies: list[bytes]) -> None:
        """Queue encoded messages for a helper; drop them while more than `RELAYED_BYTES_MAX` are unsent."""
        if self.unsent(to) > RELAYED_BYTES_MAX:
            return
        for body in bodies:
            self.stage(to, body)

    def unsent(self, to: str) -> int:
        """Return the number of unsent bytes for this actor."""
        push_socket = self._push_sockets.get(to)
        return 0 if push_socket is None else push_socket.unsent_bytes

    def receive(self) -> list[tuple[str, list[bytes]]]:
        """Return the packets that have arrived: for each, the sending actor and the messages.

        Raises:
            LinkBroken: a packet number is missing.
        """
        arrived: list[tuple[str, list[bytes]]] = []
        for packet in self.pull_socket.take():
            packet_number, incarnation, name = _unpack_head(packet)
            known, last = self._received.get(name) or (0, 0)
            if incarnation < known:
                continue
            if incarnation > known:
                last = 0
            sender = self._names.get(name) or self._names.setdefault(name, name.rstrip(b"\0").decode())
            if packet_number != last + 1:
                raise LinkBroken(f"from {sender}: packet {packet_number} after {last}")
            self._received[name] = (incarnation, packet_number)
            arrived.append((sender, unpack_packet(packet, _HEAD_BYTES)))
        return arrived

    def close(self, *, drain: bool) -> None:
        """Close all sockets. With `drain`, first send queued packets for up to `LINGER_ON_STOP_MS`."""
        self.pull_socket.close()
        Path(self._address.removeprefix("ipc://")).unlink(missing_ok=True)
        push_sockets, self._push_sockets = list(self._push_sockets.values()), {}
        for push_socket in push_sockets:
            push_socket.close(drain=drain)
        until = time.monotonic() + LINGER_ON_STOP_MS / 1000
        while any(push_socket.unsent for push_socket in push_sockets) and time.monotonic() < until:
            self.sockets.wait(10)
        for push_socket in push_sockets:
            push_socket.close(drain=False)

"""A process that forwards the TCP connections between nodes, and can delay, stall, cut or lose their data.

`Network` starts this file as a program, sends it lines of JSON, and waits for "ok" after each. The process ends with
its input. As a thread it would add the caller's pauses to every link. It parses protocols only to drop whole ZeroMQ
messages, and to find the member of etcd that has opened a connection.
Invariant: the bytes of one direction of a connection keep their order.
"""

import asyncio
import contextlib
import json
import os
import random
import re
import socket
import struct
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import permutations
from typing import Any, Final, Literal, NamedTuple

CHUNK_BYTES: Final = 65_536
CHUNKS_HELD_MAX: Final = 64
"""Limit for one direction of one connection; beyond it, TCP's flow control applies."""
GREETING_BYTES: Final = 64
_ZMTP_SIGNATURE: Final = b"\xff"
_MORE: Final = 1
_LONG: Final = 2
_COMMAND: Final = 4
_PEER_URL: Final = re.compile(rb"X-PeerURLs: (\S+)\r\n", re.IGNORECASE)
Mode = Literal["open", "stall", "cut"]


class Listener(NamedTuple):
    """A port of the proxy that forwards to a port of the node `target`."""

    target: str
    listen: int
    to: int


class Network:
    """The directed links between the nodes of a cluster. All are open at first."""

    def __init__(self, listeners: Sequence[Listener], sources: Mapping[str, str]) -> None:
        """Start the proxy.

        Args:
            listeners: one for each node.
            sources: the names of the nodes, by the IP address from which they connect (actd), or by the peer URL in
                their requests (etcd). The connections of others have no faults.
        """
        self._names = [listener.target for listener in listeners]
        self._process = subprocess.Popen(
            [sys.executable, "-I", __file__], stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True
        )
        self._ask([listeners, sources])

    def shape(self, links: Iterable[tuple[str, str]] | None = None, **changes: object) -> None:
        """Change fields of `Link` for (source, target) pairs, or for all links. The change is in effect on return."""
        self._ask([list(permutations(self._names, 2) if links is None else links), changes])

    def heal(self) -> None:
        self.shape(mode="open", delay_ms=0.0, jitter_ms=0.0, loss=0.0)

    def close(self) -> None:
        """End the proxy, and so all connections."""
        with self._process:
            self._process.kill()

    def _ask(self, request: object) -> None:
        assert self._process.stdin is not None, "the proxy reads from a pipe"
        assert self._process.stdout is not None, "the proxy answers on a pipe"
        self._process.stdin.write(json.dumps(request).encode() + b"\n")
        self._process.stdin.flush()
        if self._process.stdout.readline() != b"ok\n":
            raise ConnectionError("the proxy between the nodes has ended")


@dataclass
class Link:
    """The state of the directed link between two nodes.

    `stall` buffers all data and delivers it when the link opens, as TCP does when a network loses all packets.
    `cut` closes the connections that the source has opened, and every new one.
    """

    mode: Mode = "open"
    delay_ms: float = 0.0
    jitter_ms: float = 0.0
    loss: float = 0.0
    """The probability that a ZeroMQ message is dropped."""
    opened: asyncio.Event = field(default_factory=asyncio.Event)
    connections: set[asyncio.StreamWriter] = field(default_factory=set)

    def set(self, changes: dict[str, Any]) -> None:
        """Change the given fields of the link."""
        for name, value in changes.items():
            assert name in ("mode", "delay_ms", "jitter_ms", "loss"), f"a link has no {name}"
            setattr(self, name, value)
        if self.mode == "stall":
            self.opened.clear()
        else:
            self.opened.set()
        if self.mode == "cut":
            for writer in list(self.connections):
                _reset(writer)


class MessageLoss:
    """Filters one direction of a connection and drops some of its messages.

    The greeting and commands always pass: over TCP they cannot get lost alone. Incomplete messages are buffered.
    """

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._data = bytearray()
        self._greeting_left = GREETING_BYTES
        self._at = 0
        """`_data` up to this position is complete frames of a message that is not complete yet."""
        self.lost = 0

    def feed(self, data: bytes, loss: float) -> bytes:
        """Return the complete messages of the buffer and `data`; each message is dropped with probability `loss`."""
        # Do not buffer the greeting: each side waits for the other's first half before it sends its second half.
        greeting, data = data[: self._greeting_left], data[self._greeting_left :]
        self._greeting_left -= len(greeting)
        self._data += data
        return greeting + self._messages(loss)

    def _messages(self, loss: float) -> bytes:
        out: list[bytes] = []
        begin, at = 0, self._at
        while (size := self._frame_size(at)) is not None:
            flags = self._data[at]
            at += size
            if flags & _MORE:
                continue
            if flags & _COMMAND or self._rng.random() >= loss:
                out.append(bytes(self._data[begin:at]))
            else:
                self.lost += 1
            begin = at
        del self._data[:begin]
        self._at = at - begin
        return b"".join(out)

    def _frame_size(self, at: int) -> int | None:
        """Return the size of the frame at `at`, header included, or None if the frame is incomplete."""
        head = 9 if len(self._data) > at and self._data[at] & _LONG else 2
        if len(self._data) < at + head:
            return None
        size = head + int.from_bytes(self._data[at + 1 : at + head], "big")
        return size if len(self._data) >= at + size else None


class Proxy:
    """All links and listeners of one cluster."""

    def __init__(self, listeners: list[Listener], sources: dict[str, str]) -> None:
        self._listeners = listeners
        self._sources = sources
        self._rng = random.Random()
        self._links = {pair: Link() for pair in permutations([each.target for each in listeners], 2)}
        for link in self._links.values():
            link.opened.set()

    async def serve(self) -> None:
        """Accept connections and run commands until the input ends."""
        servers = [
            await asyncio.start_server(partial(self._accepted, listener), "127.0.0.1", listener.listen)
            for listener in self._listeners
        ]
        os.write(sys.stdout.fileno(), b"ok\n")
        while line := await asyncio.to_thread(sys.stdin.readline):
            links, changes = json.loads(line)
            for source, target in links:
                self._links[source, target].set(changes)
            os.write(sys.stdout.fileno(), b"ok\n")
        for server in servers:
            server.close()

    async def _accepted(self, listener: Listener, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        first = b""
        source = self._sources.get(writer.get_extra_info("peername")[0], "")
        if not source:
            with contextlib.suppress(OSError):
                first = await reader.read(CHUNK_BYTES)
            found = _PEER_URL.search(first)
            source = self._sources.get(found[1].decode(), "") if found else ""
        outbound, inbound = self._links.get((source, listener.target)), self._links.get((listener.target, source))
        if outbound is not None and outbound.mode == "cut":
            _reset(writer)
            return
        try:
            to_reader, to_writer = await asyncio.open_connection("127.0.0.1", listener.to)
        except OSError:
            _reset(writer)
            return
        if outbound is not None:
            outbound.connections |= {writer, to_writer}
        try:
            with contextlib.suppress(asyncio.CancelledError):  # the proxy exits while connections are open
                await asyncio.gather(
                    self._pump(reader, to_writer, outbound, first),
                    self._pump(to_reader, writer, inbound, b""),
                )
        finally:
            for each in (writer, to_writer):
                _reset(each)
            if outbound is not None:
                outbound.connections -= {writer, to_writer}

    async def _pump(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, link: Link | None, first: bytes
    ) -> None:
        """Forward one direction of a connection until it ends; the end of one direction closes both."""
        queued: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(CHUNKS_HELD_MAX)
        sending = asyncio.create_task(self._send(queued, writer, link))
        loop = asyncio.get_running_loop()
        due = 0.0
        try:
            data = first or await reader.read(CHUNK_BYTES)
            loss = MessageLoss(self._rng) if data.startswith(_ZMTP_SIGNATURE) else None
            while data and not sending.done():
                if loss is not None and link is not None:
                    data = loss.feed(data, link.loss)
                if link is not None:
                    delay_ms = link.delay_ms + self._rng.random() * link.jitter_ms
                    due = max(due, loop.time() + delay_ms / 1000)
                if data:
                    await queued.put((due, data))
                data = await reader.read(CHUNK_BYTES)
            await queued.put((due, b""))
            await sending
        except OSError:
            pass
        finally:
            sending.cancel()
            _reset(writer)

    @staticmethod
    async def _send(
        queued: asyncio.Queue[tuple[float, bytes]], writer: asyncio.StreamWriter, link: Link | None
    ) -> None:
        loop = asyncio.get_running_loop()
        while True:
            due, data = await queued.get()
            if (wait_s := due - loop.time()) > 0:
                await asyncio.sleep(wait_s)
            if link is not None:
                await link.opened.wait()
            if not data:
                return
            try:
                writer.write(data)
                await writer.drain()
            except OSError:
                _reset(writer)
                return


def _reset(writer: asyncio.StreamWriter) -> None:
    """Reset a connection: the peer notices immediately, and unsent data is dropped."""
    transport = writer.transport
    if transport.is_closing():
        return
    connection: socket.socket = writer.get_extra_info("socket")
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    transport.abort()


if __name__ == "__main__":
    given_listeners, given_sources = json.loads(sys.stdin.readline())
    asyncio.run(Proxy([Listener(*each) for each in given_listeners], given_sources).serve())

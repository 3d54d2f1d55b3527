"""Connects a learner with etcd by the HTTP of its peers, with a thread for each connection.

Each side reads a stream that it has dialled, of messages with 8 bytes of length before them. Entries are taken only
from there, and so from a verified server. A snapshot comes in a POST.

Invariants: no response has the status 403 or 410, at which a member of etcd stops for good; no hash is answered, since
a wrong one would stop its writes; versions are etcd's own, which it parses without a check.
"""

import json
import queue
import re
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any, Final

from google.protobuf.message import DecodeError

from actors.feeder import peers
from actors.feeder.learner import FREE_BYTES_MIN, HEARTBEAT, SNAPSHOT, Learner, snapshot_file
from actors.feeder.position import EtcdMember, SourceProblem
from actors.feeder.settings import FeederSettings
from actors.links.sockets import bind_tcp
from actors.tls.contexts import common_name_of
from protocol.errors import ConfigError
from protocol.files import publish, sync_file
from protocol.protobuf.etcd_log_pb2 import PeerMessage
from protocol.urls import parse_listen_url, parse_url

FLUSH_S: Final = 0.025
"""Entries of this time share one fsync and one reply. etcd sends 512 messages ahead."""
INTERVAL_S: Final = 1.0
"""Between signs of life on a stream, and between looks at etcd's members."""
REDIAL_S: Final = 0.1
CONNECTIONS_MAX: Final = 256
MESSAGE_BYTES_MAX: Final = 256 << 20
PIECE_BYTES: Final = 1 << 20
SYNC_BYTES: Final = 16 << 20
"""A snapshot is synced in parts, because etcd waits only 5 s for the answer, and can share the disk."""
RETRY_SNAPSHOT_S: Final = 60
"""After a snapshot that did not fit. etcd would send the next one at once."""
ROUTES: Final = re.compile(r"/raft/stream/(message|msgapp)/([0-9a-f]{1,16})")


def listen(url: str) -> socket.socket:
    """Return the learner's socket, or raise `ConfigError`. With a name and TLS it listens on all addresses."""
    address = parse_url(url)
    host = "0.0.0.0" if address.secure else address.host  # noqa: S104
    with suppress(ValueError):
        host = parse_listen_url(url).host
    try:
        listener = bind_tcp(socket.AF_INET6 if ":" in host else socket.AF_INET, (host, address.port))
    except OSError as error:
        raise ConfigError(f"{url}: {error.strerror}; give a --learner-url of this machine with a free port") from error
    listener.listen()
    return listener


def framed(message: PeerMessage) -> bytes:
    data = message.SerializeToString()
    return len(data).to_bytes(8, "big") + data


class EtcdTransport:
    """The connections of one learner. Others use the learner only while they hold `lock`."""

    def __init__(self, settings: FeederSettings, learner: Learner, directory: Path) -> None:
        self.settings, self.learner, self.directory = settings, learner, directory
        self.lock = threading.Lock()
        self.members = settings.members
        self.has_members = False
        """Whether `members` is etcd's answer."""
        self.version: dict[str, str] = {}
        self.outboxes: dict[int, queue.SimpleQueue[bytes]] = {}
        """For each member that has dialled its stream."""
        self._dialled: set[int] = set()
        self.streams: set[int] = set()
        """The members whose stream is being read."""
        self.timed_out_at: dict[int, float] = {}
        """When that of each member has last fallen silent without being closed."""
        self.failure = ""
        """The last one of a connection."""
        self.crash: Exception | None = None
        """What has ended a thread. The owner raises it."""
        self.snapshot_bytes = 0
        self.is_closed = False
        self._receiving = threading.Lock()
        self._silent_until = 0.0
        self._places = threading.Semaphore(CONNECTIONS_MAX)

    def start(self, listener: socket.socket) -> None:
        self._spawn(self._repeat, self._flush, FLUSH_S)
        self._spawn(self._repeat, self._look, INTERVAL_S)
        self._spawn(self._repeat, self._dial, REDIAL_S)
        self._spawn(self._repeat, partial(self._accept, listener), 0)

    def close(self) -> None:
        with self.lock:
            self.is_closed = True
            self.learner.close()

    def _spawn(self, work: Callable[..., None], *arguments: Any) -> None:
        def run() -> None:
            try:
                work(*arguments)
            except Exception as error:  # noqa: BLE001 - see `crash`
                self.crash = error

        threading.Thread(target=run, daemon=True).start()

    def _repeat(self, task: Callable[[], None], interval_s: float) -> None:
        while not self.is_closed:
            try:
                task()
            except SourceProblem as problem:
                self.failure = str(problem)
            time.sleep(interval_s)

    def _step(self, message: PeerMessage) -> None:
        with self.lock:
            if not self.is_closed and time.monotonic() >= self._silent_until:
                self.learner.step(message)

    def _flush(self) -> None:
        with self.lock:
            messages = [] if self.is_closed else self.learner.flush(time.monotonic())
        for message in messages:
            if (outbox := self.outboxes.get(message.to)) is not None:
                outbox.put(framed(message))

    def _look(self) -> None:
        others = [each for each in self.members if each.id != self.learner.member]
        others.sort(key=lambda each: (each.id not in self.outboxes, each.id != self.learner.leader))
        version = peers.ask(self.settings, others, "/version")
        if re.fullmatch(r"\d+\.\d+\.\d+([-+][\w.+-]+)?", version["etcdserver"], re.ASCII):
            self.version = version
        self.members, self.has_members = peers.members_of(self.settings, others), True

    def _dial(self) -> None:
        """Dial only those who have dialled here. The copy of a directory would take the stream from its original."""
        for member in self.members:
            if member.id in self.outboxes and member.id not in self._dialled:
                self._dialled.add(member.id)
                self._spawn(self._read_stream, member)

    def _read_stream(self, member: EtcdMember) -> None:
        own = f"{self.learner.member:x}"
        headers = {"X-Server-From": own, "X-Raft-To": f"{member.id:x}", "X-Min-Cluster-Version": "3.0.0"}
        headers["X-Server-Version"] = self.version["etcdserver"]
        for url in member.peer_urls:
            try:
                with peers.opened(self.settings, url, f"/raft/stream/message/{own}", headers) as stream:
                    self.streams.add(member.id)
                    while not self.is_closed and 0 < (size := int.from_bytes(stream.read(8))) <= MESSAGE_BYTES_MAX:
                        data = stream.read(size)
                        if len(data) == size and (message := PeerMessage.FromString(data)).type != SNAPSHOT:
                            self._step(message)
                break
            except (SourceProblem, DecodeError) as problem:
                self.failure = str(problem)
                if member.id in self.streams and isinstance(problem.__cause__, TimeoutError):
                    self.timed_out_at[member.id] = time.monotonic()
            finally:
                self.streams.discard(member.id)
        self._dialled.remove(member.id)

    def _accept(self, listener: socket.socket) -> None:
        self._places.acquire()
        self._spawn(self._serve, *listener.accept())

    def _serve(self, connection: socket.socket, caller: tuple[str, int]) -> None:
        try:
            connection.settimeout(peers.SILENCE_S)
            if self.settings.learner_url.startswith("https"):
                context, allowed = (
                    peers.tls_context(self.settings.peer_tls, ssl.PROTOCOL_TLS_SERVER),
                    self.settings.allowed_names,
                )
                connection = context.wrap_socket(connection, server_side=True)
                if allowed and common_name_of(connection.getpeercert() or {}) not in allowed:
                    raise ValueError("its certificate has a name that is not allowed")
            _Handler(connection, caller, self)  # type: ignore[arg-type]
        except (OSError, ValueError, DecodeError) as error:
            self.failure = f"a connection from {caller[0]}: {error}"
        finally:
            connection.close()
            self._places.release()

    def receive_snapshot(self, pieces: Iterator[bytes]) -> bool:
        """Store the database that follows a message, and tell the learner; return whether it was wanted."""
        head = bytearray()
        while len(head) < (end := 8 + int.from_bytes(head[:8])):
            if end > MESSAGE_BYTES_MAX or not (piece := next(pieces, b"")):
                return False
            head += piece
        message, disk = PeerMessage.FromString(bytes(head[8:end])), self.learner.disk
        learner, index, until = self.learner, message.snapshot.metadata.index, time.monotonic() + 3 * INTERVAL_S
        while learner.confirmed < index and time.monotonic() < until:
            time.sleep(FLUSH_S)
        # Anybody can post, and etcd panics if an index is acknowledged that it lacks.
        is_of_leader = (message.type, message.sender, message.term) == (SNAPSHOT, learner.leader, learner.term)
        if not is_of_leader or not learner.accepts(message) or index > learner.confirmed:
            return False
        partial_file = self.directory / "snapshot.partial"
        with self._receiving:
            try:
                with partial_file.open("wb") as file:
                    self.snapshot_bytes = synced = file.write(head[end:])
                    for piece in pieces:
                        self.snapshot_bytes += file.write(piece)
                        if self.snapshot_bytes > synced + SYNC_BYTES:
                            sync_file(file)
                            synced = self.snapshot_bytes
                            if disk.free_bytes() < FREE_BYTES_MIN:
                                self._silent_until = time.monotonic() + RETRY_SNAPSHOT_S
                                raise ValueError("the disk has no room for its snapshot")
                    publish(file, partial_file, self.directory / snapshot_file(index))
            finally:
                partial_file.unlink(missing_ok=True)
                self.snapshot_bytes = 0
        self._step(message)
        return True


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: EtcdTransport  # type: ignore[assignment]

    def log_message(self, *_arguments: Any) -> None:
        """Log nothing."""

    def _respond(self, status: HTTPStatus, document: object = None) -> None:
        body = b"" if document is None else json.dumps(document).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        if status >= HTTPStatus.BAD_REQUEST:
            self.send_header("Connection", "close")  # the request's body is unread
        self.end_headers()
        self.wfile.write(body)

    @property
    def _is_of_cluster(self) -> bool:
        return self.headers["X-Etcd-Cluster-ID"] == f"{self.server.settings.cluster:x}"

    def do_GET(self) -> None:
        transport, stream = self.server, ROUTES.fullmatch(self.path)
        is_for_us = self._is_of_cluster and self.headers["X-Raft-To"] == f"{transport.learner.member:x}"
        if not transport.version:
            self.close_connection = True  # etcd tries again
        elif stream and is_for_us:
            self._stream(int(stream[2], 16), has_messages=stream[1] == "message")
        elif self.path == "/version":
            self._respond(HTTPStatus.OK, transport.version)
        elif self.path == "/raft/probing":
            self._respond(HTTPStatus.OK, {"OK": True, "Now": datetime.now(UTC).isoformat()})
        else:
            self._respond(HTTPStatus.NOT_FOUND)

    def _stream(self, member: int, *, has_messages: bool) -> None:
        """The second stream is for a leader's entries. It is served too, or etcd would dial it ten times a second."""
        transport, outbox = self.server, queue.SimpleQueue[bytes]()
        self.send_response(HTTPStatus.OK)
        self.send_header("X-Server-Version", transport.version["etcdserver"])
        self.send_header("Connection", "close")
        self.end_headers()
        if has_messages:
            transport.outboxes[member] = outbox
        try:
            while not transport.is_closed:
                data = framed(PeerMessage(type=HEARTBEAT)) if has_messages else b"\0"
                with suppress(queue.Empty):
                    data = outbox.get(timeout=INTERVAL_S)
                self.wfile.write(data)
        finally:
            if transport.outboxes.get(member) is outbox:
                del transport.outboxes[member]

    def do_POST(self) -> None:
        if self.path == "/raft" and self._is_of_cluster:  # etcd has no stream yet, and repeats what is lost
            sum(map(len, self._pieces()))
            self._respond(HTTPStatus.NO_CONTENT)
        elif self.path == "/raft/snapshot" and self._is_of_cluster and self.server.receive_snapshot(self._pieces()):
            self._respond(HTTPStatus.NO_CONTENT)
        else:
            self._respond(HTTPStatus.NOT_FOUND)

    def _pieces(self) -> Iterator[bytes]:
        """Yield the body of the request. Raises `ValueError` if it is cut."""
        length = self.headers["Content-Length"]
        while size := int(length) if length else int(self.rfile.readline(32), 16):
            for left in range(size, 0, -PIECE_BYTES):
                if len(piece := self.rfile.read(min(left, PIECE_BYTES))) < min(left, PIECE_BYTES):
                    raise ValueError("the request is cut")
                yield piece
            if length:
                return
            self.rfile.readline(2)
        self.rfile.readline(0 if length else 2)

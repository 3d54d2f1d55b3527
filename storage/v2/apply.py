"""Applies V2 commands to the store, and returns complete responses for the gateway.

Invariant: a command makes one main revision if it changes something, and none if it is refused. The end of a time to
live makes one for each node, as every change needs its own index.
"""

from functools import partial
from struct import Struct
from typing import Final, NamedTuple

from protocol.types import Index, Term
from protocol.v2 import V2Action, V2Command, V2Error, V2ErrorCode
from storage.mvcc.postponed import Encoded, Postponed, Room, Slices
from storage.mvcc.records import log_key, parse_log_key
from storage.mvcc.write_batch import Reader
from storage.mvcc.writer import KeyWriter
from storage.spool import Body, part_of, slice_of, whole
from storage.v2.json import ACTION_NAMES, Event, error_json, event_json
from storage.v2.nodes import Node, need_node
from storage.v2.records import INDEXES_PER_REVISION, SUB_MAX, event_key, index_of, next_expiry
from storage.v2.writes import V2Writer, compare_failure

_HEAD: Final = Struct(">HQQQ")
_PLAIN_READS: Final = 'etcd_debugging_store_reads_total{action="get"}'
EXPIRES_METRIC: Final = "etcd_debugging_store_expires_total"


def write_metric(action: V2Action, *, failed: bool = False) -> str:
    return f'etcd_debugging_store_writes_{"failed_" if failed else ""}total{{action="{ACTION_NAMES[action]}"}}'


def read_metric(*, recursive: bool, failed: bool = False) -> str:
    if not (recursive or failed):
        return _PLAIN_READS
    action = "getRecursive" if recursive else "get"
    return f'etcd_debugging_store_reads_{"failed_" if failed else ""}total{{action="{action}"}}'


_WRITES: Final = {action: write_metric(action) for action in ACTION_NAMES}


class V2Response(NamedTuple):
    """A response to a v2 request, between the store and the gateway."""

    http_status: int
    etcd_index: int
    """The index of the newest change (`X-Etcd-Index`)."""
    raft_index: int
    raft_term: int
    text: Body
    """The JSON text."""

    def pack(self) -> bytes:
        return pack_v2_response(self.http_status, self.etcd_index, self.raft_index, self.raft_term, whole(self.text))


def pack_v2_response(http_status: int, etcd_index: int, raft_index: int, raft_term: int, text: bytes) -> bytes:
    return _HEAD.pack(http_status, etcd_index, raft_index, raft_term) + text


def unpack_v2_response(data: Body) -> V2Response:
    http_status, etcd_index, raft_index, raft_term = _HEAD.unpack(part_of(data, 0, _HEAD.size))
    return V2Response(http_status, etcd_index, raft_index, raft_term, slice_of(data, _HEAD.size, len(data)))


def newest_index(reader: Reader, revision: int) -> int:
    """Return the v2 index of the last change in the store, which is at `revision`.

    If several changes share that index, it is the one after it, so that a client can wait from the next index on.
    """
    if reader.get(event_key(revision)) is None:
        for row_key, _ in reader.scan(log_key(revision, 0), log_key(revision + 1, 0), reverse=True):
            main, sub = parse_log_key(row_key)
            return index_of(main, sub) + (sub > SUB_MAX)
    return index_of(revision, 0)


class V2Commands:
    """The v2 side of an open store."""

    def __init__(self, writer: KeyWriter) -> None:
        self._writer = writer
        self._v2_writer = V2Writer(writer)
        self.counters: dict[str, int] = {}
        """The requests since the start, by metric of etcd."""
        self._indexed_revision = -1
        self._newest_index = 0

    def newest_index(self, revision: int) -> int:
        """Return `newest_index` of the store, which is at `revision`. Its search costs more than a whole read."""
        if revision != self._indexed_revision:
            self._indexed_revision, self._newest_index = revision, newest_index(self._writer.unwritten, revision)
        return self._newest_index

    def count_read(self, *, recursive: bool, failed: bool) -> None:
        self._count(read_metric(recursive=recursive, failed=failed))

    def _count(self, metric: str) -> None:
        self.counters[metric] = self.counters.get(metric, 0) + 1

    def apply(
        self, command: V2Command, revision: int, entry: Index, term: Term, room: Room | None
    ) -> tuple[int, Encoded]:
        """Apply a command to the store at `revision`; return the new revision, and the response if `room` is given.

        The response to `EXPIRE` is the next time at which a node expires, and that to `RAISE_INDEX` the new index, in 8
        bytes.
        """
        if command.action == V2Action.EXPIRE:
            revision = self._expire(command, revision)
            return revision, next_expiry(self._writer.unwritten).to_bytes(8, "big")
        if command.action == V2Action.RAISE_INDEX:
            revision = max(revision, command.previous_index // INDEXES_PER_REVISION) + 1
            self._writer.begin(revision)
            return revision, self._v2_writer.raise_index().to_bytes(8, "big")
        self._writer.begin(revision + 1)
        try:
            event = self._v2_writer.apply(command)
        except V2Error as error:
            self._count(write_metric(command.action, failed=True))
            if room is None:
                return revision, b""
            index = self.newest_index(revision)
            head = pack_v2_response(error.http_status, index, entry, term, b"")
            if error.code != V2ErrorCode.COMPARE_FAILED or room.take(len(error.cause)):
                return revision, head + error_json(error, index)
            file = need_node(self._writer.unwritten, command.path)
            file.unload(revision)
            return revision, Postponed(partial(self._failure_slices, head, command, file, index))
        self._count(_WRITES[command.action])
        if room is None:
            return revision + 1, b""
        head = pack_v2_response(201 if event.created_node else 200, event.node.modified, entry, term, b"")
        previous = event.previous
        if room.take(len(event.node.value or b"") + (0 if previous is None else len(previous.value or b""))):
            return revision + 1, head + event_json(event)
        event.node.unload(revision + 1)
        if previous is not None:
            previous.unload(revision)
        return revision + 1, Postponed(partial(self._event_slices, head, event))

    def _event_slices(self, head: bytes, event: Event) -> Slices:
        yield head
        event.node.load(self._writer.unwritten.engine)
        if event.previous is not None:
            event.previous.load(self._writer.unwritten.engine)
        return event_json(event)

    def _failure_slices(self, head: bytes, command: V2Command, file: Node, index: int) -> Slices:
        yield head
        file.load(self._writer.unwritten.engine)
        failure = compare_failure(command, file)
        assert failure is not None, "the file is the one that was compared"
        return error_json(failure, index)

    def _expire(self, command: V2Command, revision: int) -> int:
        for path in self._v2_writer.expired_paths(command.now_ns):
            revision += 1
            self._writer.begin(revision)
            self._v2_writer.expire(path, command.now_ns)
            self._count(EXPIRES_METRIC)
        return revision

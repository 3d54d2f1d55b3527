"""Check the responses to v2 clients with the committed log, together with those to v3 clients on the same keys.

The expected responses come from a store that applies the log without faults, one entry after the other. What v2
requests mean is checked elsewhere, by a comparison with etcd. For v3 clients the model is still `KvModel`, which gets
the changes of v2 clients from that store.
Every v2 response names the entry after which it was made. So a read must equal that of the store after this entry.
"""

import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from random import Random
from typing import Any, Final

from protocol.commands import Command, CommandKind, Origin, ReadKind, encode_batch
from protocol.entries import Entry, EntryKind
from protocol.errors import ErrorCode
from protocol.protobuf.mvcc_pb2 import KeyValue
from protocol.types import ClusterId, Incarnation, MemberId
from protocol.v2 import V2Action, V2Command, V2Read, is_root, parent_of
from storage.mvcc.apply import Result
from storage.mvcc.reads import ReadJob, begin_read
from storage.mvcc.records import PUT, key_value_bytes, log_key, record_key, trailer
from storage.mvcc.status import StatusFields
from storage.mvcc.store import MvccStore
from storage.mvcc.values import with_value
from storage.spool import whole
from storage.v2.apply import V2Response, unpack_v2_response
from storage.v2.history import concerns, read_events
from storage.v2.json import Event, event_json
from storage.v2.records import DIRECTORY, EVENT, INDEXES_PER_REVISION, directory_key, event_key, index_of, unpack_event
from testing.simulator.checks.log_replay import MinPositions, Replay, describe_call
from testing.simulator.clients.history import Call
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import finish_read, finish_results

_MEMBER: Final = MemberId(1)


class _ReferenceStore:
    """A store that applies each entry once. It never frees compacted revisions, so that all events can be read."""

    def __init__(self) -> None:
        disk = SimDisk(Random(0))
        self.store = MvccStore(SimEngine(disk, "store"), ClusterId(1), _MEMBER)

    def apply(self, entry: Entry, commands: list[Command]) -> Iterator[Result]:
        """Apply an entry with the `commands` that are new; return their results."""
        if entry.kind == EntryKind.COMMANDS:
            # Only the member that has proposed a batch gets its results.
            origin = Origin(_MEMBER, Incarnation(1), entry.index)
            parts: list[int | bytes] = [part for command in commands for part in command]
            entry = entry._replace(data=encode_batch(origin, parts))
        applied = self.store.apply(entry)
        return iter(() if applied is None else finish_results(applied))

    def read(self, body: bytes) -> bytes:
        result = begin_read(self.store, ReadKind.V2, body, b"", StatusFields(0, 0))
        return (finish_read(result) if isinstance(result, ReadJob) else result)[1]

    def pairs_changed_by(self, revision: int) -> dict[bytes, KeyValue | None]:
        engine = self.store.engine
        records = [with_value(engine, row) for _, row in engine.scan(log_key(revision, 0), log_key(revision + 1, 0))]
        return {
            record_key(record): KeyValue.FromString(key_value_bytes(record)) if trailer(record).kind == PUT else None
            for record in records
        }

    def is_expiry(self, revision: int) -> bool:
        """Return whether a revision is the end of a node's time to live."""
        data = self.store.engine.get(event_key(revision))
        return data is not None and unpack_event(data).action == V2Action.EXPIRE


@dataclass
class V2Replay(Replay):
    """The replay of a log that has commands of v2 clients."""

    calls: Iterable[Call] = ()
    """The calls of the history, for the reads among them."""
    events: list[tuple[int, Event]] = field(default_factory=list)
    """Everything that v2 clients can wait for, with its index."""
    expired: int = 0
    """The number of nodes whose time to live has ended."""
    _reference: _ReferenceStore = field(default_factory=_ReferenceStore)
    _results: Iterator[Result] = field(default_factory=lambda: iter(()))
    _reads: dict[int, list[Call]] = field(default_factory=dict)
    """The successful reads, by the entry after which they were served."""
    _expected: dict[int, bytes] = field(default_factory=dict)
    """The expected responses to reads, by call id."""
    _positions: dict[int, int] = field(default_factory=dict)
    """The position after each entry."""

    def __post_init__(self) -> None:
        for call in self.calls:
            if isinstance(call.request.message, V2Read) and call.code == ErrorCode.OK:
                self._reads.setdefault(unpack_v2_response(call.body).raft_index, []).append(call)
        self._serve_reads(0)

    def add(self, entry: Entry) -> None:
        """Apply one committed entry to the model and to the reference store, and serve the reads after it."""
        store = self._reference.store
        before = store.revision
        super().add(entry)
        if store.revision != self.model.revision:
            text = f"entry {entry.index} leads to revision {store.revision}, in the model to {self.model.revision}"
            raise SimulationFailed("responses match the model", text)
        for main, sub, event in read_events(store.engine, before + 1, 0, store.revision):
            if event is not None:
                self.events.append((index_of(main, sub), event))
        self._serve_reads(entry.index)
        for key in store.engine.scan_keys(DIRECTORY, EVENT):
            above = parent_of(key[1:])
            if not is_root(above) and store.engine.get(directory_key(above)) is None:
                text = f"after entry {entry.index} the directory {key[1:]!r} has none above it"
                raise SimulationFailed("v2 directories form a tree", text)

    def new_commands(self, entry: Entry) -> list[Command]:
        """Return the new commands, after the reference store has applied the entry."""
        commands = super().new_commands(entry)
        self._results = self._reference.apply(entry, commands)
        return commands

    def apply(self, command: Command, index: int) -> None:
        code, body = next(self._results)
        if command.kind == CommandKind.V2:
            response = unpack_v2_response(body) if code == ErrorCode.OK else None
            if response is not None and response.http_status < 300:
                self._adopt_revision()
            self.add_outcome(command.body, code, response)
        elif command.kind == CommandKind.AS_NODE and command.body[0] == CommandKind.V2:
            while self._reference.is_expiry(self.model.revision + 1):
                self._adopt_revision()
                self.expired += 1
            self.note_position()
        else:
            super().apply(command, index)

    def check_read(self, call: Call, min_positions: MinPositions) -> None:
        if not isinstance(call.request.message, V2Read):
            super().check_read(call, min_positions)
            return
        index = unpack_v2_response(call.body).raft_index
        if call.id not in self._expected:
            text = f"{describe_call(call)} a state after entry {index}, which was never committed"
            raise SimulationFailed("reads show what is committed", text)
        _compare(call, self._expected[call.id])
        if call.request.serializable:
            return
        position, least = self._positions[index], min_positions.at_begin[call.id]
        if position < least:
            text = f"{describe_call(call)} position {position}, position {least} was answered before it began"
            raise SimulationFailed("linearizable reads are fresh", text)
        min_positions.position = max(min_positions.position, position)

    def check_written(self, call: Call, expected: Any) -> None:
        """Check the response to a successful write of either API."""
        if isinstance(call.request.message, V2Command):
            _compare(call, expected.pack())
        else:
            super().check_written(call, expected)

    def _adopt_revision(self) -> None:
        self.model.adopt(self._reference.pairs_changed_by(self.model.revision + 1))

    def _serve_reads(self, index: int) -> None:
        self._positions[index] = len(self.revisions) - 1
        for call in self._reads.get(index, ()):
            self._expected[call.id] = self._reference.read(call.request.body)


def _compare(call: Call, expected: bytes) -> None:
    if call.body != expected:
        text = f"{describe_call(call)} {unpack_v2_response(call.body)}, expected {unpack_v2_response(expected)}"
        raise SimulationFailed("responses match the model", text)


@dataclass
class V2WaitRecord:
    """One wait of a client: its request, and what it got."""

    name: str
    path: bytes
    recursive: bool
    first_index: int
    """The client has all events before it; 0 until the member has said which one is next."""
    event: V2Response | None = None
    is_cleared: bool = False
    """The member has refused the wait, because its history is compacted."""
    is_complete: bool = False
    """Nothing more can come: the cluster is idle, and the client is still served."""


def check_waits(records: Iterable[V2WaitRecord], replay: V2Replay) -> int:
    """Check that each wait got the first event after those that its client has; return the number of events.

    Raises:
        SimulationFailed: a client has missed an event, got one twice, or got another one.
    """
    received = 0
    for record in records:
        expected = next(
            (
                (index, event)
                for index, event in replay.events
                if index >= record.first_index and concerns(event, record.path, recursive=record.recursive)
            ),
            None,
        )
        what = f"{record.name}, which waits for {record.path!r} from {record.first_index} on,"
        if record.event is not None:
            received += 1
            index = record.event.etcd_index
            if expected is None or index != expected[0] or not _is_shown(whole(record.event.text), expected[1]):
                raise SimulationFailed("v2 waits miss nothing", f"{what} got {record.event}, expected {expected}")
        elif record.is_cleared:
            if record.first_index // INDEXES_PER_REVISION >= replay.model.compacted:
                raise SimulationFailed("v2 waits are refused after a compaction", f"{what} was refused")
        elif record.is_complete and record.first_index and expected is not None:
            raise SimulationFailed("v2 waits miss nothing", f"{what} got nothing, expected {expected}")
    return received


def _is_shown(text: bytes, event: Event) -> bool:
    """Return whether the JSON shows the event, except for what depends on a compacted version."""
    found, expected = json.loads(text), json.loads(event_json(event))
    if "prevNode" in expected and "prevNode" not in found:
        del expected["prevNode"]
        found["node"].pop("createdIndex")
        expected["node"].pop("createdIndex")
    return bool(found == expected)

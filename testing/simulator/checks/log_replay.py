"""Check the clients' history with the committed log, which is replayed through a model.

The log gives the order and the model the responses: every acknowledged write must be in the log once, with the given
response; real-time order must hold; a linearizable read must show everything that was acknowledged before it began.
"""

from dataclasses import dataclass, field
from typing import Any, Final

from google.protobuf.message import Message as ProtoMessage

from protocol.commands import CHECK_COMMANDS, Command, CommandKind, decode_batch
from protocol.entries import Entry, EntryKind, decode_upkeep
from protocol.errors import WIRE_ERRORS, ClientError, ErrorCode
from protocol.protobuf.rpc_pb2 import (
    AlarmMember,
    AlarmRequest,
    AlarmResponse,
    CompactionRequest,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    TxnRequest,
)
from testing.simulator.checks.store_model import KvModel
from testing.simulator.clients.history import Call, History
from testing.simulator.clients.method_table import RESPONSES, UNLOGGED_METHODS
from testing.simulator.runs.failures import SimulationFailed

_REQUESTS: Final[dict[int, type[Any]]] = {
    CommandKind.PUT: PutRequest,
    CommandKind.DELETE_RANGE: DeleteRangeRequest,
    CommandKind.TXN: TxnRequest,
    CommandKind.COMPACT: CompactionRequest,
    CommandKind.LEASE_GRANT: LeaseGrantRequest,
    CommandKind.LEASE_REVOKE: LeaseRevokeRequest,
    CommandKind.ALARM: AlarmRequest,
}
_APPLIED_ERRORS: Final = {
    ErrorCode.COMPACTED,
    ErrorCode.FUTURE_REVISION,
    ErrorCode.KEY_NOT_FOUND,
    ErrorCode.LEASE_EXISTS,
    ErrorCode.LEASE_NOT_FOUND,
    ErrorCode.NO_SPACE,
}
"""Errors that only the applier finds: the command is in the log, and the model must give the same error."""


_SHAPE_ERRORS: Final = {
    ErrorCode.EMPTY_KEY,
    ErrorCode.VALUE_PROVIDED,
    ErrorCode.LEASE_PROVIDED,
    ErrorCode.TOO_MANY_OPERATIONS,
    ErrorCode.DUPLICATE_KEY,
    ErrorCode.INVALID_SORT_OPTION,
}
"""Errors of the request itself, found by the gateway or the applier. If the log has the command, the model decides."""


@dataclass
class Outcome:
    """The position of a command in the log, and the model's response."""

    position: int
    code: int
    response: Any
    """None if there is none."""


@dataclass
class Replay:
    """The model after the whole log, and its revisions after each command. Position 1 is the first command."""

    model: KvModel = field(default_factory=KvModel)
    outcomes: dict[bytes, list[Outcome]] = field(default_factory=dict)
    revisions: list[int] = field(default_factory=lambda: [1])
    compactions: list[int] = field(default_factory=lambda: [-1])
    first_position: dict[int, int] = field(default_factory=lambda: {1: 0})
    """Revision to the first position after which the store has it."""
    batches_repeated: int = 0
    ends: dict[int, int] = field(default_factory=dict)
    """Lease to the index of the entry that ended it."""
    expired_leases: set[int] = field(default_factory=set)
    """Leases that ended because they expired."""
    no_space_members: set[int] = field(default_factory=set)
    """Members with a NOSPACE alarm. While there are any, puts are refused."""
    _windows: dict[int, tuple[int, set[int]]] = field(default_factory=dict)

    def add(self, entry: Entry) -> None:
        if entry.kind == EntryKind.LEASE_UPKEEP:
            self._expire(entry)
        for command in self.new_commands(entry):
            self.apply(command, entry.index)

    def new_commands(self, entry: Entry) -> list[Command]:
        """Return the commands of an entry that members must apply; none if its batch is a repetition."""
        if entry.kind != EntryKind.COMMANDS:
            return []
        origin, commands = decode_batch(entry.data)
        incarnation, batch_numbers = self._windows.get(origin.member, (0, set()))
        if origin.incarnation > incarnation:
            incarnation, batch_numbers = origin.incarnation, set()
        if origin.incarnation < incarnation or origin.batch_number in batch_numbers:
            self.batches_repeated += 1
            return []
        batch_numbers.add(origin.batch_number)
        self._windows[origin.member] = (incarnation, batch_numbers)
        return commands

    def _expire(self, entry: Entry) -> None:
        """End the leases that a leader has declared expired, if the entry is of the leader's own term."""
        upkeep = decode_upkeep(entry.data)
        for lease, granted in upkeep.expired if upkeep.term == entry.term else ():
            before = self.model.revision
            if self.model.expire(lease, granted):
                self.ends[lease] = entry.index
                self.expired_leases.add(lease)
            if self.model.revision != before:
                self.note_position()

    def note_position(self) -> None:
        """Record the state after one more command."""
        position = len(self.revisions)
        self.revisions.append(self.model.revision)
        self.compactions.append(self.model.compacted)
        self.first_position.setdefault(self.model.revision, position)

    def apply(self, command: Command, index: int) -> None:
        """Apply one command of the entry at `index`."""
        kind, body = command
        if kind == CommandKind.AS_NODE:
            # Commands of nodes compare hashes and clocks. They change nothing that a client can see.
            assert body[0] in CHECK_COMMANDS, f"unexpected command {body[0]} of a node"
            return
        model = self.model
        request = _REQUESTS[kind].FromString(body)
        code = int(ErrorCode.OK)
        response: ProtoMessage | None = None
        try:
            if self.no_space_members and _takes_space(request):
                raise ClientError(ErrorCode.NO_SPACE)
            if kind == CommandKind.PUT:
                response = model.put(request)
            elif kind == CommandKind.ALARM:
                response = self._alarm(request)
            elif kind == CommandKind.DELETE_RANGE:
                response = model.delete_range(request)
            elif kind == CommandKind.TXN:
                response = model.txn(request)
            elif kind == CommandKind.LEASE_GRANT:
                response = model.lease_grant(request, index)
            elif kind == CommandKind.LEASE_REVOKE:
                response = model.lease_revoke(request)
                self.ends[request.ID] = index
            else:
                response = model.compact(request)
        except ClientError as error:
            code = int(error.code)
        self.add_outcome(body, code, response)

    def add_outcome(self, body: bytes, code: int, response: Any) -> None:
        """Record the result of a command, and the state after it."""
        self.outcomes.setdefault(body, []).append(Outcome(len(self.revisions), code, response))
        self.note_position()

    def _alarm(self, request: AlarmRequest) -> AlarmResponse:
        """Raise or disarm the alarm. The response names the alarm if it exists or existed."""
        response = AlarmResponse()
        response.header.revision = self.model.revision
        if request.action == AlarmRequest.ACTIVATE:
            self.no_space_members.add(request.memberID)
        elif request.memberID not in self.no_space_members:
            return response
        else:
            self.no_space_members.remove(request.memberID)
        response.alarms.append(AlarmMember(memberID=request.memberID, alarm=request.alarm))
        return response

    def check_read(self, call: Call, min_positions: MinPositions) -> None:
        _check_read(call, self, min_positions)

    def check_written(self, call: Call, expected: Any) -> None:
        _compare(call, _checked_header(call), expected)

    def at(self, position: int) -> KvModel:
        """Return the model as it was after `position`, for reading only."""
        revision = self.revisions[position]
        past = self.model.past
        return KvModel(revision, self.compactions[position], past[revision], past, self.model.leases)


def _takes_space(request: ProtoMessage) -> bool:
    """Return whether etcd refuses a request under a NOSPACE alarm: puts, also within txns, and lease grants."""
    if not isinstance(request, TxnRequest):
        return isinstance(request, PutRequest | LeaseGrantRequest)
    operations = (*request.success, *request.failure)
    return any(each.HasField("request_put") or _takes_space(each.request_txn) for each in operations)


def check_history(history: History, entries: dict[int, Entry], replay: Replay | None = None) -> Replay:
    """Replay the log, check every call of the history, and return the replay.

    Args:
        history: the calls.
        entries: the committed log.
        replay: a replay that has applied nothing yet, for commands that `Replay` does not know.

    Raises:
        SimulationFailed: the log does not allow a response, its absence or its order.
    """
    replay = replay or Replay()
    for index in sorted(entries):
        if index != 1 and index - 1 not in entries:
            raise SimulationFailed("no holes", f"entry {index} was applied, entry {index - 1} never")
        replay.add(entries[index])
    _check_writes_known(history, replay)
    min_positions = MinPositions()
    for is_end, call in _events(history):
        if is_end:
            _check_answer(call, replay, min_positions)
        else:
            min_positions.at_begin[call.id] = min_positions.position
    return replay


@dataclass
class MinPositions:
    """The minimum log position that a call must see: that of the last call answered before it began."""

    position: int = 0
    at_begin: dict[int, int] = field(default_factory=dict)


def _events(history: History) -> list[tuple[bool, Call]]:
    """Return the begins and ends of all calls in their order."""
    events = [(call.begin, False, call) for call in history.calls]
    events += [(call.end, True, call) for call in history.calls if call.end is not None]
    return [(is_end, call) for _, is_end, call in sorted(events, key=lambda event: event[0])]


def _check_writes_known(history: History, replay: Replay) -> None:
    """Check that every command in the log was requested, and is there once."""
    requested = {call.request.body: call for call in history.calls if call.request.writes}
    for body, outcomes in replay.outcomes.items():
        if body not in requested:
            raise SimulationFailed("every write in the log was requested", f"no client requested {body[:80]!r}")
        if len(outcomes) > 1:
            text = f"call {requested[body].id} took effect {len(outcomes)} times"
            raise SimulationFailed("a write happens at most once", text)


def _check_answer(call: Call, replay: Replay, min_positions: MinPositions) -> None:
    if call.unanswered or call.request.method in UNLOGGED_METHODS:
        return
    code = ErrorCode(call.code or 0)
    if call.request.writes:
        _check_write(call, code, replay, min_positions)
    elif code == ErrorCode.OK:
        replay.check_read(call, min_positions)
    elif code in (ErrorCode.COMPACTED, ErrorCode.FUTURE_REVISION):
        _check_read_refused(call, code, replay, min_positions)


def _check_write(call: Call, code: ErrorCode, replay: Replay, min_positions: MinPositions) -> None:
    outcomes = replay.outcomes.get(call.request.body, [])
    applied = code == ErrorCode.OK or code in _APPLIED_ERRORS
    if code in _SHAPE_ERRORS and outcomes:
        applied = True
    if not applied:
        if outcomes and not WIRE_ERRORS[code].outcome_unknown:
            raise SimulationFailed(
                "refused write is not in the log", f"{describe_call(call)} {code.name}, but it is in the log"
            )
        return
    if not outcomes:
        raise SimulationFailed(
            "acknowledged write is in the log", f"{describe_call(call)} {code.name}, but it is not in the log"
        )
    outcome = outcomes[0]
    if outcome.code != code:
        raise SimulationFailed(
            "responses match the model", f"{describe_call(call)} {code.name}, the model has {outcome.code}"
        )
    position = min_positions.at_begin[call.id]
    if outcome.position <= position:
        text = f"{describe_call(call)} position {outcome.position}, position {position} was answered before it began"
        raise SimulationFailed("real-time order", text)
    min_positions.position = max(min_positions.position, outcome.position)
    if code == ErrorCode.OK:
        replay.check_written(call, outcome.response)


def _check_read(call: Call, replay: Replay, min_positions: MinPositions) -> None:
    position = min_positions.at_begin[call.id]
    response = _checked_header(call)
    shown = response.header.revision
    if shown not in replay.first_position:
        raise SimulationFailed(
            "reads show what is committed", f"{describe_call(call)} revision {shown}, which never existed"
        )
    first = replay.first_position[shown]
    least = 0 if call.request.serializable else position
    if replay.revisions[least] > shown:
        text = (
            f"{describe_call(call)} revision {shown}, revision {replay.revisions[least]} was answered before it began"
        )
        raise SimulationFailed("linearizable reads are fresh", text)
    if not call.request.serializable:
        min_positions.position = max(min_positions.position, first)
    view = replay.at(max(first, least))
    try:
        request: Any = call.request.message
        expected = view.range(request) if call.request.method == "range" else view.txn(request)
    except ClientError as error:
        raise SimulationFailed(
            "responses match the model", f"{describe_call(call)} OK, the model has {error}"
        ) from error
    _compare(call, response, expected)


def _check_read_refused(call: Call, code: ErrorCode, replay: Replay, min_positions: MinPositions) -> None:
    """Check that the model also refuses the read, at a position where it may have been served."""
    wanted = getattr(call.request.message, "revision", 0)
    least = 0 if call.request.serializable else min_positions.at_begin[call.id]
    if code == ErrorCode.FUTURE_REVISION and wanted <= replay.revisions[least]:
        text = f"{describe_call(call)} {code.name} for {wanted}, the store was at {replay.revisions[least]}"
        raise SimulationFailed("linearizable reads are fresh", text)
    if code == ErrorCode.COMPACTED and wanted >= replay.compactions[-1]:
        raise SimulationFailed("responses match the model", f"{describe_call(call)} {code.name} for {wanted}")


def _checked_header(call: Call) -> Any:
    """Return the parsed response; its header must have the cluster id and the member id."""
    response: Any = RESPONSES[call.request.method].FromString(call.body)
    if not response.header.cluster_id or not response.header.member_id:
        raise SimulationFailed("responses match the model", f"{describe_call(call)} a header that lacks an id")
    return response


def _compare(call: Call, response: Any, expected: Any) -> None:
    """Compare two responses without the header's ids and term, which the model does not know."""
    for name in ("cluster_id", "member_id", "raft_term"):
        response.header.ClearField(name)
    if response != expected:
        raise SimulationFailed("responses match the model", f"{describe_call(call)} {response}the model has {expected}")


def describe_call(call: Call) -> str:
    when = f"from {call.begin_us / 1000:.3f} to {call.end_us / 1000:.3f} ms"
    return f"call {call.id} ({call.request.method} of client {call.client} at {call.gateway}, {when}) got"

"""Run one `MvccStore` with protobuf requests, for tests of the store.

Keeps all applied entries, so that they can be applied again after a crash.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from protocol.caller import Identity, encode_with_identity
from protocol.commands import CommandKind, Origin, ReadKind, decode_kinds_and_bodies, encode_batch
from protocol.entries import Entry, EntryKind, GrantedLease, LeaseUpkeep, RemainingTtl, encode_upkeep, with_time
from protocol.errors import ErrorCode
from protocol.protobuf import rpc_pb2 as rpc
from protocol.protobuf.mvcc_pb2 import KeyValue
from protocol.protobuf.rpc_pb2 import (
    AlarmRequest,
    AlarmResponse,
    AlarmType,
    CompactionRequest,
    CompactionResponse,
    DeleteRangeRequest,
    DeleteRangeResponse,
    HashKVRequest,
    HashKVResponse,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseRevokeRequest,
    LeaseRevokeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    StatusResponse,
    TxnRequest,
    TxnResponse,
)
from protocol.types import ClusterId, Incarnation, Index, MemberId, Revision, Term
from protocol.v2 import V2Action, V2Command, V2Read, encode_v2_command, encode_v2_read
from storage.engine.engine import Engine
from storage.mvcc.apply import Result
from storage.mvcc.checksum import rows_checksum
from storage.mvcc.encoding import can_reply_early, early_put_results, header_prefix
from storage.mvcc.reads import ReadJob, advance_read, begin_authorized_read, begin_read
from storage.mvcc.records import (
    ATTACHMENT,
    ATTACHMENT_END,
    KV,
    KV_END,
    LOG,
    LOG_END,
    STATE_KEY,
    STUB,
    VALUE,
    VALUE_END,
    attached_key,
    attachment_bounds,
    attachment_key,
    key_value_bytes,
    lease_key,
    log_key,
    main_and_sub,
    pack_state,
    record_key,
    unpack_state,
)
from storage.mvcc.status import StatusFields
from storage.mvcc.store import BatchResults, MvccStore
from storage.mvcc.values import stub_of, value_key, with_value
from storage.mvcc.writer import PENDING_BYTES_MAX
from storage.scrub import logical_bytes
from storage.v2.apply import V2Response, unpack_v2_response

CLUSTER: Final = ClusterId(0x5EED)
MEMBER: Final = MemberId(0xA1)

AuthRequest = (
    rpc.AuthEnableRequest
    | rpc.AuthDisableRequest
    | rpc.AuthUserAddRequest
    | rpc.AuthUserDeleteRequest
    | rpc.AuthUserChangePasswordRequest
    | rpc.AuthUserGrantRoleRequest
    | rpc.AuthUserRevokeRoleRequest
    | rpc.AuthRoleAddRequest
    | rpc.AuthRoleDeleteRequest
    | rpc.AuthRoleGrantPermissionRequest
    | rpc.AuthRoleRevokePermissionRequest
)
Request = (
    AuthRequest
    | PutRequest
    | DeleteRangeRequest
    | TxnRequest
    | CompactionRequest
    | LeaseGrantRequest
    | LeaseRevokeRequest
    | AlarmRequest
    | rpc.DowngradeRequest
)
_COMMANDS: Final[dict[type, tuple[CommandKind, type]]] = {
    PutRequest: (CommandKind.PUT, PutResponse),
    DeleteRangeRequest: (CommandKind.DELETE_RANGE, DeleteRangeResponse),
    TxnRequest: (CommandKind.TXN, TxnResponse),
    CompactionRequest: (CommandKind.COMPACT, CompactionResponse),
    LeaseGrantRequest: (CommandKind.LEASE_GRANT, LeaseGrantResponse),
    LeaseRevokeRequest: (CommandKind.LEASE_REVOKE, LeaseRevokeResponse),
    rpc.AuthEnableRequest: (CommandKind.AUTH_ENABLE, rpc.AuthEnableResponse),
    rpc.AuthDisableRequest: (CommandKind.AUTH_DISABLE, rpc.AuthDisableResponse),
    rpc.AuthUserAddRequest: (CommandKind.USER_ADD, rpc.AuthUserAddResponse),
    rpc.AuthUserDeleteRequest: (CommandKind.USER_DELETE, rpc.AuthUserDeleteResponse),
    rpc.AuthUserChangePasswordRequest: (CommandKind.USER_CHANGE_PASSWORD, rpc.AuthUserChangePasswordResponse),
    rpc.AuthUserGrantRoleRequest: (CommandKind.USER_GRANT_ROLE, rpc.AuthUserGrantRoleResponse),
    rpc.AuthUserRevokeRoleRequest: (CommandKind.USER_REVOKE_ROLE, rpc.AuthUserRevokeRoleResponse),
    rpc.AuthRoleAddRequest: (CommandKind.ROLE_ADD, rpc.AuthRoleAddResponse),
    rpc.AuthRoleDeleteRequest: (CommandKind.ROLE_DELETE, rpc.AuthRoleDeleteResponse),
    rpc.AuthRoleGrantPermissionRequest: (CommandKind.ROLE_GRANT_PERMISSION, rpc.AuthRoleGrantPermissionResponse),
    rpc.AuthRoleRevokePermissionRequest: (CommandKind.ROLE_REVOKE_PERMISSION, rpc.AuthRoleRevokePermissionResponse),
    AlarmRequest: (CommandKind.ALARM, AlarmResponse),
    rpc.DowngradeRequest: (CommandKind.DOWNGRADE, rpc.DowngradeResponse),
}


def check_leases(engine: Engine) -> None:
    """Assert that attached keys and leases match: each attachment has its pair and its lease, and vice versa."""
    attached = {key[1:] for key in engine.scan_keys(ATTACHMENT, ATTACHMENT_END)}
    named = set()
    for _, record in engine.scan(KV, KV_END):
        pair = KeyValue.FromString(key_value_bytes(with_value(engine, record)))
        if pair.lease:
            assert engine.get(lease_key(pair.lease)) is not None, f"{pair.key!r} is attached to no lease"
            named.add(attachment_key(pair.lease, pair.key)[1:])
    assert attached == named, f"attachments without pairs or pairs without attachments: {attached ^ named}"


def inline_values(engine: Engine, first: int = 0) -> None:
    """Replace the stubs from revision `first` on by their records, as releases before 0.3 have written them."""
    for row_key, row in list(engine.scan(log_key(first, 0), LOG_END)):
        record, live_key = with_value(engine, row), KV + record_key(row)
        live = [(live_key, record)] if engine.get(live_key) == row else []
        engine.write([(row_key, record), (value_key(row_key), None), *live])


def check_stubs(store: MvccStore) -> None:
    """Assert that stubs and large values match, and that live rows equal those of the log."""
    engine = store.engine
    values = dict(engine.scan(VALUE, VALUE_END))
    for row_key, row in engine.scan(LOG, LOG_END):
        if row[0] == STUB:
            assert row == stub_of(values.pop(value_key(row_key))), f"{row_key!r} is the stub of another record"
    assert not values, f"values without a stub: {list(values)}"
    for row_key, row in engine.scan(KV, KV_END):
        assert row == engine.get(log_key(*main_and_sub(row))), f"{row_key!r} differs from its row in the log"


def check_checksum(engine: Engine) -> None:
    """Assert that each write has kept the store's checksum, or all members would halt at their next scrub."""
    state = unpack_state(engine.get(STATE_KEY))
    assert not state.is_checksum_whole or state.checksum == rows_checksum(engine), "the rows add up"


def has_right_checksum(engine: Engine) -> bool:
    """Return whether the store has a whole checksum, and its rows add up to that."""
    state = unpack_state(engine.get(STATE_KEY))
    return state.is_checksum_whole and state.checksum == rows_checksum(engine)


def hide_from_checksum(engine: Engine, store: MvccStore | None = None) -> None:
    """Make changed rows look as if an entry had written them so, as with a fault of the memory while it is applied."""
    state = unpack_state(engine.get(STATE_KEY))
    if state.is_checksum_whole:
        engine.write([(STATE_KEY, pack_state(state._replace(checksum=rows_checksum(engine))))])
    if store is not None:
        store._writer.checksum, store._window_checksums = rows_checksum(engine), {}
        store._writer._recent_versions, store._writer._older_versions = {}, {}


class Answer(NamedTuple):
    """A response code, and the parsed response if the code is OK."""

    code: ErrorCode
    response: Any


def finish_read(job: ReadJob) -> Result:
    """Run a read to its end; return its result with the whole body."""
    pieces = [job.piece or b""]
    while True:
        step = advance_read(job)
        if isinstance(step, tuple):
            code, last = step
            return code, b"".join(pieces) + last
        pieces.append(step or b"")


def finish_results(applied: BatchResults) -> tuple[Result, ...]:
    """Return the results of an entry with their postponed responses, which are read now."""
    postponed = iter(applied.postponed)
    return tuple(
        finish_read(ReadJob(next(postponed).read(), 0, None)) if result[0] == ErrorCode.QUEUED else result
        for result in applied.results
    )


def attached_keys(engine: Engine, lease: int) -> list[bytes]:
    return [attached_key(row_key) for row_key in engine.scan_keys(*attachment_bounds(lease))]


class StoreDriver:
    """Applies entries to a store one after the other, and checks the store's invariants after each."""

    def __init__(
        self,
        open_engine: Callable[[], Engine],
        *,
        pending_bytes_max: int = PENDING_BYTES_MAX,
    ) -> None:
        self._open_engine = open_engine
        self._pending_bytes_max = pending_bytes_max
        self.entries: list[Entry] = []
        self.batch_number = 0
        self.term = Term(1)
        self.is_doubtful = False
        self.unix_ms: int | None = None
        """The time of the next entries."""
        self.identity: Identity | None = None
        """The identity of the next requests; None: they have none, as without authentication."""
        self.store = self._open()

    def do(self, *requests: Request) -> list[Answer]:
        """Apply `requests` as one batch; return their responses."""
        return self.do_as(self.identity, *requests)

    def do_as(self, identity: Identity | None, *requests: Request) -> list[Answer]:
        """Apply `requests` as one batch with the given identity."""
        results = finish_results(self.apply_requests(requests, identity))
        return [
            self._parse(_COMMANDS[type(request)][1], *result) for request, result in zip(requests, results, strict=True)
        ]

    def apply_requests(self, requests: Sequence[Request], identity: Identity | None = None) -> BatchResults:
        """Apply `requests` as one batch; return the results without reading the postponed ones."""
        self.batch_number += 1
        kinds_and_bodies: list[int | bytes] = []
        for request in requests:
            kind, body = int(_COMMANDS[type(request)][0]), request.SerializeToString()
            if identity is None:
                kinds_and_bodies += [kind, body]
            else:
                kinds_and_bodies += [int(CommandKind.AS_USER), encode_with_identity(identity, kind, body)]
        origin = Origin(MEMBER, Incarnation(1), self.batch_number)
        applied: BatchResults | None = self.apply(EntryKind.COMMANDS, encode_batch(origin, kinds_and_bodies))
        assert applied is not None, "a new batch has results"
        return applied

    def one(self, request: Request) -> Answer:
        """Apply one request as a batch."""
        return self.do(request)[0]

    def put(self, key: bytes, value: bytes = b"v", **fields: Any) -> Answer:
        return self.one(PutRequest(key=key, value=value, **fields))

    def delete(self, key: bytes, range_end: bytes = b"", **fields: Any) -> Answer:
        return self.one(DeleteRangeRequest(key=key, range_end=range_end, **fields))

    def compact(self, revision: int, *, physical: bool = False) -> Answer:
        """Compact the store. `finish_compaction` removes the rows."""
        return self.one(CompactionRequest(revision=revision, physical=physical))

    def grant(self, lease: int, ttl_s: int = 60) -> Answer:
        return self.one(LeaseGrantRequest(ID=lease, TTL=ttl_s))

    def revoke(self, lease: int) -> Answer:
        return self.one(LeaseRevokeRequest(ID=lease))

    def alarm(self, action: AlarmRequest.AlarmAction.ValueType, kind: AlarmType.ValueType, member: int) -> Answer:
        """Raise, disarm or list alarms through the log."""
        return self.one(AlarmRequest(action=action, alarm=kind, memberID=member))

    def upkeep(
        self, expired: Sequence[GrantedLease] = (), recorded: Sequence[RemainingTtl] = (), *, term: Term | None = None
    ) -> None:
        """Apply a lease upkeep entry of a leader. `term` is the leader's term if it is not the entry's."""
        upkeep = LeaseUpkeep(self.term if term is None else term, tuple(expired), tuple(recorded))
        self.apply(EntryKind.LEASE_UPKEEP, encode_upkeep(upkeep))

    def finish_compaction(self, rows: int = 2) -> int:
        """Run all steps of a compaction; return their number."""
        steps = 0
        while self.store.compacting:
            self.store.compact_step(rows)
            self.store.check_invariants()
            steps += 1
        return steps

    def apply(self, kind: int, data: bytes) -> Any:
        """Apply one entry; check the store, and that the early reply equals the real one."""
        data = data if self.unix_ms is None else with_time(data, self.unix_ms, is_doubtful=self.is_doubtful)
        entry = Entry(self.term, Index(self.store.applied + 1), kind, data)
        self.entries.append(entry)
        store = self.store
        before, no_refusals = store.revision, not store.auth.enabled and not store.alarms.raised and not store.follows
        applied = store.apply(entry)
        if (
            no_refusals
            and applied is not None
            and can_reply_early(kinds_and_bodies := decode_kinds_and_bodies(data)[1])
        ):
            revision = Revision(before + len(kinds_and_bodies) // 2)
            early_results = early_put_results(
                header_prefix(CLUSTER, MEMBER), revision, entry.term, len(kinds_and_bodies) // 2
            )
            assert (applied.results, store.revision) == (early_results, revision), f"{entry} gave {applied}"
        self.check()
        return applied

    def range(self, key: bytes, range_end: bytes = b"", **fields: Any) -> Answer:
        return self.read(ReadKind.RANGE, RangeRequest(key=key, range_end=range_end, **fields), RangeResponse)

    def txn_read(self, request: TxnRequest) -> Answer:
        return self.read(ReadKind.TXN, request, TxnResponse)

    def hash_kv(self, revision: int = 0) -> Answer:
        return self.read(ReadKind.HASH_KV, HashKVRequest(revision=revision), HashKVResponse)

    def status(self, commit: int = 0, quota_bytes: int = 0) -> StatusResponse:
        answer = self._begin(ReadKind.STATUS, b"", StatusFields(commit, quota_bytes))
        assert not isinstance(answer, ReadJob), "Status is answered in one step"
        return StatusResponse.FromString(answer[1])

    def read(self, kind: ReadKind, request: Any, response: type) -> Answer:
        result = self._begin(kind, request.SerializeToString(), StatusFields(0, 0))
        return self._parse(response, *(finish_read(result) if isinstance(result, ReadJob) else result))

    def begin(self, kind: ReadKind, request: Any) -> Any:
        """Run only the first step of a read."""
        return self._begin(kind, request.SerializeToString(), StatusFields(0, 0))

    def apply_v2(self, command: V2Command) -> Result:
        """Apply a command of the v2 API; return its error code and body."""
        self.batch_number += 1
        origin = Origin(MEMBER, Incarnation(1), self.batch_number)
        kind, body = CommandKind.V2, encode_v2_command(command)
        if command.action == V2Action.EXPIRE:
            kind, body = CommandKind.AS_NODE, bytes((kind,)) + body
        elif self.identity is not None:
            kind, body = CommandKind.AS_USER, encode_with_identity(self.identity, kind, body)
        return finish_results(self.apply(EntryKind.COMMANDS, encode_batch(origin, [int(kind), body])))[0]

    def v2(self, command: V2Command) -> V2Response:
        """Apply a command of the v2 API that clients can send."""
        return unpack_v2_response(self.apply_v2(command)[1])

    def begin_v2_read(self, read: V2Read, kind: ReadKind = ReadKind.V2) -> Result:
        """Serve a read of the v2 API; return its error code and body."""
        result = self._begin(kind, encode_v2_read(read), StatusFields(0, 0))
        return finish_read(result) if isinstance(result, ReadJob) else result

    def v2_read(self, read: V2Read) -> V2Response:
        return unpack_v2_response(self.begin_v2_read(read)[1])

    def check(self) -> None:
        self.store.check_invariants()
        self.store.keys.check(self.store.engine)
        check_leases(self.store.engine)
        check_stubs(self.store)
        assert self.store.size_in_use == sum(logical_bytes(*row) for row in self.store.engine.scan(b"", b"\xff"))
        check_checksum(self.store.engine)

    def restart(self, *, crash: bool = False) -> None:
        """Open the store again and apply the entries that it has lost. With `crash`, unflushed changes are lost."""
        if not crash:
            self.store.save_counts()
            self.store.engine.close()
        self.store = self._open()
        for entry in self.entries[self.store.applied :]:
            self.store.apply(entry)
        self.check()

    def _open(self) -> MvccStore:
        return MvccStore(self._open_engine(), CLUSTER, MEMBER, pending_bytes_max=self._pending_bytes_max)

    def _begin(self, kind: ReadKind, body: bytes, status: StatusFields) -> Any:
        store = self.store
        requested_kind: int = kind
        if self.identity is not None:
            requested_kind, body = ReadKind.AS_USER, encode_with_identity(self.identity, kind, body)
        begin = begin_authorized_read if store.auth.enabled else begin_read
        return begin(store, requested_kind, body, store.header(store.revision), status)

    @staticmethod
    def _parse(response: Any, code: int, body: bytes) -> Answer:
        return Answer(ErrorCode(code), response.FromString(body) if code == ErrorCode.OK else None)

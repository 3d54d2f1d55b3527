"""What each command of an entry does to the store, and which commands are refused.

Invariants: revisions grow by one per command that changes something. Only the member that proposed a batch builds its
responses (`encode`).
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from google.protobuf.message import DecodeError

from protocol.caller import NO_IDENTITY, TokenAssignment, decode_token_assignment, decode_with_identity, hash_prefix
from protocol.clocks import ClockCheck
from protocol.commands import CommandKind, Origin, plain_put
from protocol.entries import GrantedLease, MemberHash, decode_hash_check, decode_member_hash
from protocol.errors import ClientError, Corruption, ErrorCode
from protocol.feed import Feed, SourceEntry
from protocol.protobuf.rpc_pb2 import (
    AlarmRequest,
    AlarmResponse,
    AlarmType,
    AuthenticateResponse,
    CompactionRequest,
    DeleteRangeRequest,
    DowngradeRequest,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseRevokeRequest,
    PutRequest,
    TxnRequest,
)
from protocol.types import ClusterId, Index, MemberId, Revision, Term
from protocol.v2 import V2_REMOVALS, decode_v2_command
from protocol.varint import varint
from protocol.versions import V0_4, Version
from storage.alarms import AlarmStore, has_put
from storage.auth.apply import AUTH_COMMANDS
from storage.auth.permissions import PermissionChecks
from storage.auth.store import AuthStore
from storage.downgrade import DowngradeState
from storage.engine.engine import Engine
from storage.hash import (
    COMPACTED_CHANGES_KEY,
    LAST_HASH_CHECK_KEY,
    CompactedChanges,
    HashCheck,
    next_hash_check,
)
from storage.leases import LeaseStore
from storage.mvcc.compaction import PendingPhysicalCompaction, check_compaction
from storage.mvcc.encoding import header_frame, header_prefix, term_field, value_and_lease_fields
from storage.mvcc.guarded_put import guarded_put, guarded_put_response
from storage.mvcc.postponed import ROOM_BYTES, Encoded, Postponed, Room, joined
from storage.mvcc.range import SORTED_BYTES_MAX
from storage.mvcc.records import VERSION_KEY, StoreState, unpack_cluster_version
from storage.mvcc.stamps import StampWriter
from storage.mvcc.txn import TxnRun, check_path, choose, read_only_txn
from storage.mvcc.writer import KeyWriter, check_put_key, check_put_lease, check_put_shape, do_delete, do_put
from storage.source import SourceStore
from storage.v2.apply import V2Commands

Result = tuple[int, bytes]
"""An `ErrorCode` and, with OK, the complete response."""

_NO_BODY: Final = b""
_NONE: Final[dict[int, Callable[[bytes, bool], Result]]] = {}
_NOSPACE: Final = int(AlarmType.NOSPACE)
"""Each access to a member of a protobuf enum costs half a microsecond."""
_OK: Final = int(ErrorCode.OK)
_OK_WITHOUT_BODY: Final = (_OK, _NO_BODY)
_QUEUED: Final = (int(ErrorCode.QUEUED), _NO_BODY)
_OWN_WHILE_FOLLOWING: Final = (int(CommandKind.ALARM), int(CommandKind.ASSIGN_HASHED_TOKEN))
_PENDING: Final = (int(ErrorCode.PENDING), _NO_BODY)


def _refuse(code: ErrorCode, _body: bytes, _encode: bool) -> Result:
    raise ClientError(code)


class CommandHandlers:
    """The parts of the store that commands change, and a handler for each kind of command."""

    def __init__(
        self,
        engine: Engine,
        writer: KeyWriter,
        state: StoreState,
        cluster: ClusterId,
        member: MemberId,
    ) -> None:
        self.engine = engine
        self.clock = engine.timings.clock
        self.room_bytes = ROOM_BYTES
        self._room = Room(0)
        self._postponed: list[Postponed] = []
        """The responses of this entry's commands whose result is `QUEUED`, in order."""
        self.applied: Index = state.applied
        self.revision: int = state.revision
        self.compacted: int = state.compacted
        self.lost: tuple[tuple[int, int], ...] = ()
        """Between each of these pairs, clients can know revisions of writes that a recovery has lost."""
        self.finished: int = state.finished
        self.cursor: int = state.cursor
        self.version: Version = unpack_cluster_version(engine.get(VERSION_KEY)).number
        """The cluster version as of the applied entry, and so the same on all members."""
        self.pending_compactions: list[PendingPhysicalCompaction] = []
        self.counters = {"put": 0, "delete": 0, "txn": 0, "compacted_revisions": 0, "lease_upkeeps_ignored": 0}
        self.sorted_bytes_max = SORTED_BYTES_MAX
        self._member = member
        self._writer = writer
        self._prefix = header_prefix(cluster, member)
        self._set_term(state.term)
        self._stamps = StampWriter(writer.unwritten, state)
        self.leases = LeaseStore(writer)
        self.v2 = V2Commands(writer)
        self.auth = AuthStore(engine, writer.unwritten)
        self.permissions = PermissionChecks(self.auth, lambda: self.version)
        self.alarms = AlarmStore(engine)
        self.source = SourceStore(engine)
        self.follows = self.source.is_following
        """Whether only the entries of a source change keys, leases and users."""
        self._source_index: Index | None = None
        """That of the source's entry which is being applied."""
        self.downgrade = DowngradeState(engine)
        self._check: HashCheck | None = None
        self._member_hashes: list[MemberHash] = []
        self._commands: dict[int, Callable[[bytes, bool], Result]] = {
            CommandKind.PUT: self._put,
            CommandKind.DELETE_RANGE: self._delete_range,
            CommandKind.TXN: self._txn,
            CommandKind.LEASE_GRANT: self._lease_grant,
            CommandKind.LEASE_REVOKE: self._lease_revoke,
            CommandKind.ALARM: self._alarm,
            CommandKind.DOWNGRADE: self._downgrade,
            CommandKind.V2: self._v2,
        }
        self._unchecked_commands = _NONE
        """Commands applied without a check: none while authentication is enabled, or the store follows."""
        self._allowed = dict(self._commands)
        self._update_refused_commands()

    def _set_term(self, term: Term) -> None:
        self.term = term
        self._term_bytes = term_field(term)

    @property
    def compacting(self) -> bool:
        """Return whether a compaction still has space to free."""
        return self.finished < self.compacted

    def header(self, revision: int) -> bytes:
        """Return a response header for `revision`, framed as field 1."""
        return header_frame(self._prefix, varint(revision), self._term_bytes)

    def _run(self, origin: Origin, kinds_and_bodies: list[Any], *, encode: bool) -> list[Result]:
        results: list[Result] = []
        self._room = Room(self.room_bytes if encode else 0)
        handlers = self._unchecked_commands
        pairs = iter(kinds_and_bodies)
        for kind, body in zip(pairs, pairs, strict=True):
            handler = handlers.get(kind)
            try:
                if handler is not None:
                    results.append(handler(body, encode))
                else:
                    results.append(self._apply_with_permissions(kind, body, origin, len(results), encode=encode))
                    handlers = self._unchecked_commands
            except ClientError as error:
                results.append((int(error.code), _NO_BODY))
            except DecodeError:
                results.append((int(ErrorCode.MALFORMED), _NO_BODY))
        return results

    def _apply_with_permissions(self, kind: int, body: bytes, origin: Origin, position: int, *, encode: bool) -> Result:
        """Apply a command that needs a permission check or is not in `_unchecked_commands`."""
        identity = NO_IDENTITY
        if kind == CommandKind.AS_USER:
            identity, kind, body = decode_with_identity(body)
        is_of_node = kind == CommandKind.AS_NODE
        if is_of_node:
            kind, body = body[0], body[1:]
            if kind in (CommandKind.HASH_CHECK, CommandKind.MEMBER_HASH):
                return self._apply_hash_check(kind, body)
            if kind == CommandKind.CLOCK_CHECK:
                self._stamps.record(ClockCheck.unpack(body))
                return _OK_WITHOUT_BODY
            if kind == CommandKind.FEED and self._source_index is None:
                return self._feed(Feed.unpack(body), origin)
        elif self.auth.enabled:
            self.permissions.check_command(identity, kind, body, self._writer.unwritten)
        if self.follows and self._source_index is None and kind not in _OWN_WHILE_FOLLOWING:
            raise ClientError(ErrorCode.FOLLOWING)
        handler = self._commands.get(kind)
        if handler is not None:
            self._stamps.attribute(self.revision)
            result = handler(body, encode)
            # A node changes keys only to remove the nodes of v2 that have expired.
            self._stamps.attribute(self.revision, identity.user, is_expiry=is_of_node)
            return result
        if kind == CommandKind.COMPACT:
            return self._compact(body, origin, position, encode=encode)
        change = AUTH_COMMANDS.get(kind)
        if change is not None:
            change(self.auth, body)
            self._update_refused_commands()
            return _OK, self.header(self.revision) if encode else _NO_BODY
        if kind in (CommandKind.ASSIGN_HASHED_TOKEN, CommandKind.ASSIGN_TOKEN):
            return self._assign_token(kind, body, encode=encode)
        raise Corruption(f"command kind {kind}, which this build does not know")

    def _feed(self, feed: Feed, origin: Origin) -> Result:
        """Apply entries of the source as it has applied them, and begin or end to follow."""
        if feed.entries and self.alarms.has(_NOSPACE):
            raise ClientError(ErrorCode.NO_SPACE)
        if not self.source.admit(feed, self._writer.unwritten.changes):
            raise ClientError(ErrorCode.FEED_OUTDATED)
        stamps, room = self._stamps, self._room
        stamps.end_entry(self.revision)
        stamps.is_muted = not feed.is_timely or 0 < feed.timely_until_ms < stamps.unix_ms
        try:
            for entry in feed.entries:
                self._apply_source_entry(entry, origin)
            if feed.tables is not None:
                self.auth.replace(feed.tables)
            if feed.tables is not None and feed.tables.leases is not None:
                self.revision = self.leases.replace(dict(feed.tables.leases), Index(self.applied + 1), self.revision)
            if feed.action in ("begin", "end"):
                self._hand_over(feed.skip_to)
        finally:
            stamps.end_entry(self.revision)
            stamps.is_muted, self._room, self._source_index = False, room, None
            self.follows = self.source.is_following
            self._update_refused_commands()
        return _OK, self.source.state(self.revision, self.compacted).pack()

    def _apply_source_entry(self, entry: SourceEntry, origin: Origin) -> None:
        unwritten, self._source_index = self._writer.unwritten, Index(entry.index)
        if entry.origin is None or self.source.batches.admit(Origin._make(entry.origin), unwritten.changes):
            self._run(origin, [part for command in entry.commands for part in command], encode=False)
        if entry.expired:
            expired = [GrantedLease._make(each) for each in entry.expired]
            self.revision = self.leases.expire(expired, self.revision, unwritten)

    def _hand_over(self, skip_to: int) -> None:
        """Leases begin with their full time, because no keep-alive is in a log, and etcd never forgets a rest."""
        for lease, record in self.leases.all_records():
            if record.remaining_ms >= 0:
                self.leases.record_remaining(lease, record.granted, -1)
        if skip_to > self.revision:
            self.revision = skip_to
            self._compact_to(skip_to)

    def _assign_token(self, kind: int, body: bytes, *, encode: bool) -> Result:
        """Answer with the hashed token; the gateway that has made the token puts that in its place."""
        assignment = decode_token_assignment(body)
        if kind == CommandKind.ASSIGN_TOKEN:
            if self.version >= V0_4:  # proposed just before the version rose; the gateway tries another token
                raise ClientError(ErrorCode.AUTH_OLD_REVISION)
            assignment = TokenAssignment(assignment.user, hash_prefix(assignment.prefix), assignment.revision)
        token = self.auth.assign_token(assignment, Index(self.applied + 1))
        answer = AuthenticateResponse(token=token).SerializeToString()
        return _OK, self.header(self.revision) + answer if encode else _NO_BODY

    def _put(self, body: bytes, encode: bool) -> Result:
        writer = self._writer
        revision = self.revision + 1
        plain = plain_put(body)
        if plain is not None:
            key, key_field, value = plain
            writer.begin(revision)
            writer.put_fields(key, key_field, b"\x2a" + value, 0)
            previous: Encoded = b""
        else:
            put = PutRequest.FromString(body)
            check_put_shape(put)
            check_put_lease(put, writer)  # etcd checks the lease first here, but last in a txn
            check_put_key(put, writer)
            writer.begin(revision)
            previous = do_put(put, writer, self._room)
        self.revision = revision
        self.counters["put"] += 1
        if not encode:
            return _OK_WITHOUT_BODY
        header = header_frame(self._prefix, writer.mod, self._term_bytes)
        return self._result(joined([header, previous])) if previous else (_OK, header)

    def _delete_range(self, body: bytes, encode: bool) -> Result:
        request = DeleteRangeRequest.FromString(body)
        if not request.key:
            raise ClientError(ErrorCode.EMPTY_KEY)
        self._writer.begin(self.revision + 1)
        answer = do_delete(request, self._writer, self._room)
        self.counters["delete"] += 1
        if self._writer.sub:
            self.revision += 1
        return self._result(joined([self.header(self.revision), answer])) if encode else _OK_WITHOUT_BODY

    def _result(self, response: Encoded) -> Result:
        if isinstance(response, bytes):
            return _OK, response
        self._postponed.append(response)
        return _QUEUED

    def read_txn(self, request: TxnRequest) -> Encoded:
        """Return the response to a txn that only reads, without header; raise `ClientError` if it is refused."""
        return read_only_txn(request, self._writer, self, Room(self.room_bytes))

    def _txn(self, body: bytes, encode: bool) -> Result:
        writer = self._writer
        guarded = guarded_put(body)
        if guarded is not None:
            key, key_field, value, lease, mod_revision = guarded
            if writer.mod_revision(key) == mod_revision and (not lease or writer.lease_exists(lease)):
                return self._guarded_put(key, key_field, value, lease, encode)
        path = choose(TxnRequest.FromString(body), writer.unwritten, writer.keys)
        check_path(path, writer, self)
        writer.begin(self.revision + 1)
        run = TxnRun(writer, self, self._room, encode=encode)
        answer = run.run(path)
        if writer.sub:
            self.revision += 1
        self.counters["txn"] += 1
        self.counters["put"] += run.puts
        self.counters["delete"] += run.deletes
        return self._result(joined([self.header(self.revision), answer])) if encode else _OK_WITHOUT_BODY

    def _guarded_put(self, key: bytes, key_field: bytes, value: bytes, lease: int, encode: bool) -> Result:
        self.revision += 1
        self._writer.begin(self.revision)
        self._writer.put_fields(key, key_field, b"\x2a" + value + value_and_lease_fields(b"", lease), lease)
        self.counters["txn"] += 1
        self.counters["put"] += 1
        return (_OK, self.header(self.revision) + guarded_put_response(self.revision)) if encode else _OK_WITHOUT_BODY

    def _compact(self, body: bytes, origin: Origin, position: int, *, encode: bool) -> Result:
        request = CompactionRequest.FromString(body)
        check_compaction(request.revision, self.compacted, self.revision)
        self._compact_to(request.revision)
        answer = self.header(self.revision)
        if request.physical and encode:
            self.pending_compactions.append(
                PendingPhysicalCompaction(Revision(request.revision), origin, position, answer)
            )
            return _PENDING
        return _OK, answer

    def is_lost(self, revision: int) -> bool:
        return any(before < revision < after for before, after in self.lost)

    def _compact_to(self, revision: int) -> None:
        if not self.compacting:
            self.cursor = max(self.finished, 0)
        not_hashed_yet = CompactedChanges(self.compacted, revision)
        self._writer.unwritten.changes[COMPACTED_CHANGES_KEY] = not_hashed_yet.pack()
        self.compacted = revision

    def _lease_grant(self, body: bytes, encode: bool) -> Result:
        request = LeaseGrantRequest.FromString(body)
        self.leases.grant(request.ID, request.TTL, self._source_index or Index(self.applied + 1))
        if not encode:
            return _OK_WITHOUT_BODY
        return _OK, self.header(self.revision) + LeaseGrantResponse(ID=request.ID, TTL=request.TTL).SerializeToString()

    def _lease_revoke(self, body: bytes, encode: bool) -> Result:
        request = LeaseRevokeRequest.FromString(body)
        self._writer.begin(self.revision + 1)
        self.leases.revoke(request.ID)
        self.revision += self._writer.sub > 0
        return _OK, self.header(self.revision) if encode else _NO_BODY

    def _v2(self, body: bytes, encode: bool) -> Result:
        command = decode_v2_command(body)
        if self._refusing_alarms().has(_NOSPACE) and command.action not in V2_REMOVALS:
            raise ClientError(ErrorCode.NO_SPACE)
        room = self._room if encode else None
        self.revision, answer = self.v2.apply(command, self.revision, Index(self.applied + 1), self.term, room)
        return self._result(answer) if encode else _OK_WITHOUT_BODY

    def _alarm(self, body: bytes, encode: bool) -> Result:
        alarms = self.alarms if self._source_index is None else self.source.alarms
        answer = alarms.apply(AlarmRequest.FromString(body), self._writer.unwritten.changes)
        self._update_refused_commands()
        if not encode:
            return _OK_WITHOUT_BODY
        return _OK, self.header(self.revision) + AlarmResponse(alarms=answer).SerializeToString()

    def _apply_hash_check(self, kind: int, body: bytes) -> Result:
        """Record a hash check or a member's hash; the applier takes them with `take_hash_checks`."""
        if kind == CommandKind.MEMBER_HASH:
            self._member_hashes.append(decode_member_hash(body))
            return _OK_WITHOUT_BODY
        number, span = Index(self.applied + 1), decode_hash_check(body)
        if span is None:
            check = HashCheck(number, 1, self.revision, self.revision, self.compacted, True)
        else:
            check, stored = next_hash_check(
                self.engine, number, span, self.revision, self.compacted, starts_again=self.version >= V0_4
            )
            self._writer.unwritten.changes[LAST_HASH_CHECK_KEY] = stored
        if self.version >= V0_4:
            state = (self._writer.keys.total, self.revision, self.compacted, int(self.auth.enabled))
            check = check._replace(state=b"%d %d %d %d %d %d" % (*state, self._stamps.unix_ms, self._stamps.doubts))
        # One check runs at a time, and a member that has applied these entries one by one would skip this one too.
        if self._check is None or not self._check.is_complete:
            self._check = check
        return _OK_WITHOUT_BODY

    def _note_member_hashes(self, kinds_and_bodies: list[Any]) -> None:
        """Take them also from a duplicate, or a store that wrongly skips a member's batches would never be outvoted."""
        for at in range(0, len(kinds_and_bodies), 2):
            body = kinds_and_bodies[at + 1]
            if kinds_and_bodies[at] == CommandKind.AS_NODE and body[0] == CommandKind.MEMBER_HASH:
                self._member_hashes.append(decode_member_hash(body[1:]))

    def take_hash_checks(self) -> tuple[HashCheck | None, list[MemberHash]]:
        """Return the newest hash check and the members' hashes since the last call."""
        check, self._check = self._check, None
        member_hashes, self._member_hashes = self._member_hashes, []
        return check, member_hashes

    @property
    def has_hash_checks(self) -> bool:
        return self._check is not None or bool(self._member_hashes)

    def _downgrade(self, body: bytes, encode: bool) -> Result:
        answer = self.downgrade.apply(DowngradeRequest.FromString(body), self._writer.unwritten.changes)
        return _OK, self.header(self.revision) + answer if encode else _NO_BODY

    def _refusing_alarms(self) -> AlarmStore:
        return self.source.alarms if self.follows else self.alarms

    def _update_refused_commands(self) -> None:
        """Replace the handlers of commands that an alarm refuses, so that other commands need no check."""
        commands, alarms = self._commands, self._refusing_alarms()
        self._unchecked_commands = _NONE if self.auth.enabled or self.follows else commands
        commands.pop(CommandKind.COMPACT, None)
        commands.update(self._allowed)
        if alarms.has(_NOSPACE):
            commands[CommandKind.TXN] = self._txn_without_space
        for kind, code in alarms.refusals().items():
            commands[kind] = partial(_refuse, code)

    def _txn_without_space(self, body: bytes, encode: bool) -> Result:
        if has_put(TxnRequest.FromString(body)):
            raise ClientError(ErrorCode.NO_SPACE)
        return self._txn(body, encode)

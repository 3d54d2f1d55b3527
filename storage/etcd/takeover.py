"""Builds a store from the database and the log of an etcd member.

etcd writes its database with a delay, so the last entries of the log are applied to it again.

The keys of API v2 come last. etcd keeps the keys of both APIs apart, and actd does not, so they can be added only if v3
has no other data at their paths. They become commands of the log after etcd's last entry, and keep the order in which
they were created.

Invariant: pairs, revisions, hashes, leases, users, roles and alarms are those that etcd has after the last entry.
"""

from collections.abc import Iterator
from struct import Struct
from typing import Final

from protocol.commands import CommandKind, Origin, encode_batch
from protocol.entries import Entry, EntryKind, LogPosition
from protocol.errors import Corruption, StartRefused
from protocol.protobuf.rpc_pb2 import AlarmRequest, AlarmType
from protocol.types import NO_MEMBER, Incarnation, Index, MemberId
from protocol.v2 import PATH_PARTS_MAX, RAISED_INDEX_MAX, V2Action, V2Command, V2Error, V2ErrorCode, encode_v2_command
from storage.bbolt import BoltFile
from storage.engine.engine import Engine
from storage.etcd.requests import AppliedRules, LogTranslation, as_node
from storage.etcd.v2_store import EtcdV2Store
from storage.etcd.wal import EtcdLog
from storage.mvcc.store import MvccStore
from storage.mvcc.write_batch import Reader
from storage.snapshot_file import StoreBuilder
from storage.v2.nodes import need_node
from storage.v2.writes import EXPIRATION_NS_MIN

_U64: Final = Struct(">Q")

COMMANDS_PER_ENTRY: Final = 500
SHOWN_PATHS: Final = 5
SHOWN_PATH_BYTES: Final = 80


def consistent_index(database: BoltFile) -> Index:
    """Return the index of the last entry that is applied in etcd's database."""
    stored = database.value(b"meta", b"consistent_index")
    return Index(_U64.unpack(stored)[0] if stored is not None and len(stored) == _U64.size else 0)


def build_store(engine: Engine, database: BoltFile, log: EtcdLog, rules: AppliedRules) -> MvccStore:
    """Fill an empty engine with all that etcd's member has; return the open store.

    Raises:
        Corruption: the database or the log is damaged, or they do not belong together.
    """
    applied = consistent_index(database)
    if applied > log.last.index:
        raise Corruption(f"etcd's database has applied entry {applied}, and its log ends at entry {log.last.index}")
    StoreBuilder(engine, log.term_at(applied), applied).build(database, keep_alarms=True)
    # Without a member id the store builds no responses.
    store = MvccStore(engine, log.cluster, NO_MEMBER)
    translation = LogTranslation(engine, log.member, rules)
    for entry in log.entries(applied):
        store.apply(translation.translate(entry))
    store.save_counts()
    return store


class V2Takeover:
    """The commands that create the keys of API v2."""

    def __init__(self, source: EtcdV2Store, last: LogPosition, proposer: MemberId, now_ns: int) -> None:
        """Prepare the commands.

        Args:
            source: the keys.
            last: the last entry of etcd's log.
            proposer: as for `LogTranslation`.
            now_ns: the current time.
        """
        raised = V2Command(V2Action.RAISE_INDEX, previous_index=min(source.index, RAISED_INDEX_MAX))
        self._nodes = [
            V2Command(
                V2Action.CREATE,
                path,
                node.value,
                directory=node.children is not None,
                expires_ns=node.expires_ns and max(node.expires_ns, EXPIRATION_NS_MIN),
                now_ns=now_ns,
            )
            for path, node in source.client_nodes()
        ]
        commands = [raised, *self._nodes]
        self._batches = [commands[at : at + COMMANDS_PER_ENTRY] for at in range(0, len(commands), COMMANDS_PER_ENTRY)]
        self._first = last
        self._proposer = proposer
        enabled = source.find((b"2", b"enabled"))
        self._has_passwords = enabled is not None and enabled.value == b"true"

    @property
    def last(self) -> LogPosition:
        """The position of the last command."""
        return LogPosition(self._first.term, Index(self._first.index + len(self._batches)))

    def apply(self, store: MvccStore) -> None:
        """Add the keys to a store that has applied the whole log of etcd.

        Raises:
            StartRefused: they cannot be shared with v3.
        """
        if obstacle := self._obstacle(store):
            raise StartRefused(f"{obstacle}; or leave out the keys of API v2 by --enable-v2=false")
        # The alarm would refuse the keys, and the store needs it again afterwards.
        full = [member for alarm, member in store.alarms.raised if alarm == AlarmType.NOSPACE]
        for number, commands in enumerate(self._batches, start=1):
            parts: list[int | bytes] = []
            if number == 1:
                parts += _alarm_commands(AlarmRequest.DEACTIVATE, full)
            for command in commands:
                parts += as_node(CommandKind.V2, encode_v2_command(command))
            if number == len(self._batches):
                parts += _alarm_commands(AlarmRequest.ACTIVATE, full)
            index = Index(self._first.index + number)
            data = encode_batch(Origin(self._proposer, Incarnation(0), index), parts)
            store.apply(Entry(self._first.term, index, EntryKind.COMMANDS, data))
        store.save_counts()

    def _obstacle(self, store: MvccStore) -> str:
        if self._has_passwords and not store.auth.enabled:
            return (
                "API v2 demands passwords and v3 does not, but here they have the same keys and users; enable "
                "authentication with etcd's API v3 first"
            )
        deepest = max((node.path for node in self._nodes), key=lambda path: path.count(b"/"), default=b"")
        if deepest.count(b"/") > PATH_PARTS_MAX:
            text = deepest[:SHOWN_PATH_BYTES].decode(errors="replace")
            return f"the path {text}... has more than {PATH_PARTS_MAX} parts; delete it with etcd"
        found = [node.path.decode(errors="replace") for node in self._nodes if _has_other_data(store.engine, node)]
        if not found:
            return ""
        more = f" and {len(found) - SHOWN_PATHS} more" if len(found) > SHOWN_PATHS else ""
        return (
            "here API v2 and v3 have the same keys, and in etcd they have different data at "
            f"{', '.join(found[:SHOWN_PATHS])}{more}; delete that of one API with etcd"
        )


def _has_other_data(reader: Reader, wanted: V2Command) -> bool:
    """Return whether v3 has a key that prevents the node or would expire with it."""
    try:
        known = need_node(reader, wanted.path)
    except V2Error as error:
        return error.code == V2ErrorCode.NOT_A_DIRECTORY
    return bool(wanted.expires_ns) or known.value != (None if wanted.directory else wanted.value)


def _alarm_commands(action: AlarmRequest.AlarmAction.ValueType, members: list[MemberId]) -> Iterator[int | bytes]:
    for member in members:
        request = AlarmRequest(action=action, memberID=member, alarm=AlarmType.NOSPACE)
        yield from as_node(CommandKind.ALARM, request.SerializeToString())

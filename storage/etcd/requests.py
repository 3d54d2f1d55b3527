"""Decodes the requests in etcd's log, and translates them to commands of actd.

Invariant: after the translated entries, the store has the pairs, revisions, leases, users and alarms that etcd has
after its own. Both refuse the same requests, so a refused one is translated too. What changes none of this becomes an
empty entry, because every index needs one.
"""

from base64 import b64encode
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Final

from google.protobuf.message import DecodeError

from protocol.caller import Identity, encode_with_identity
from protocol.commands import CommandKind, Origin, encode_batch
from protocol.entries import UPKEEP_ITEMS_MAX, Entry, EntryKind, LeaseUpkeep, RemainingTtl, encode_upkeep
from protocol.errors import Corruption
from protocol.protobuf import rpc_pb2 as rpc
from protocol.protobuf.etcd_log_pb2 import LogEntry, LoggedRequest, V2Request
from protocol.types import Incarnation, Index, LeaseId, MemberId, Term
from storage.leases import lease_record
from storage.mvcc.write_batch import Reader

NORMAL_ENTRY: Final = 0
"""The type of an entry that is not a member change."""

_V2_METHODS: Final = frozenset((b"DELETE", b"GET", b"HEAD", b"POST", b"PUT", b"QGET", b"SYNC"))
_KINDS: Final[Mapping[str, CommandKind]] = MappingProxyType(
    {
        "put": CommandKind.PUT,
        "delete_range": CommandKind.DELETE_RANGE,
        "txn": CommandKind.TXN,
        "compaction": CommandKind.COMPACT,
        "lease_grant": CommandKind.LEASE_GRANT,
        "lease_revoke": CommandKind.LEASE_REVOKE,
        "alarm": CommandKind.ALARM,
        "auth_enable": CommandKind.AUTH_ENABLE,
        "auth_disable": CommandKind.AUTH_DISABLE,
        "auth_user_add": CommandKind.USER_ADD,
        "auth_user_delete": CommandKind.USER_DELETE,
        "auth_user_change_password": CommandKind.USER_CHANGE_PASSWORD,
        "auth_user_grant_role": CommandKind.USER_GRANT_ROLE,
        "auth_user_revoke_role": CommandKind.USER_REVOKE_ROLE,
        "auth_role_add": CommandKind.ROLE_ADD,
        "auth_role_delete": CommandKind.ROLE_DELETE,
        "auth_role_grant_permission": CommandKind.ROLE_GRANT_PERMISSION,
        "auth_role_revoke_permission": CommandKind.ROLE_REVOKE_PERMISSION,
    }
)
_WITHOUT_CHECK: Final = frozenset((CommandKind.COMPACT, CommandKind.LEASE_GRANT, CommandKind.ALARM))
"""etcd checks no permissions when it applies these."""
_WITHOUT_EFFECT: Final = frozenset(
    (
        "v2", "range", "authenticate", "auth_status", "auth_user_get", "auth_user_list", "auth_role_get",
        "auth_role_list", "cluster_version_set", "member_attributes_set", "downgrade_info_set",
        "downgrade_version_test",
    )
)  # fmt: skip


def decode_request(entry: LogEntry) -> LoggedRequest | V2Request:
    """Return the request in an entry. etcd 3.4 and 3.5 also write requests of API v2, with or without an envelope.

    Raises:
        Corruption: the entry has no request.
    """
    try:
        request = LoggedRequest.FromString(entry.data)
        if request.v2 in _V2_METHODS:
            return V2Request.FromString(entry.data)
        return V2Request.FromString(request.v2) if request.v2 else request
    except DecodeError as error:
        raise Corruption(f"entry {entry.index} of etcd's log cannot be decoded") from error


class LogTranslation:
    """Translates entries of etcd's log, in their order, while they are applied."""

    def __init__(
        self, reader: Reader, proposer: MemberId, lease_ttl_s_min: int, hash_password: Callable[[str], bytes]
    ) -> None:
        """Create the translation.

        Args:
            reader: the store that applies the entries.
            proposer: the member that all commands name as their origin; the same on all members.
            lease_ttl_s_min: etcd raises shorter leases to this time when it applies them.
            hash_password: returns a bcrypt hash. Logs before etcd 3.5 have passwords instead of hashes.
        """
        self._reader = reader
        self._proposer = proposer
        self._lease_ttl_s_min = lease_ttl_s_min
        self._hash_password = hash_password

    def translate(self, entry: LogEntry) -> Entry:
        """Return the entry of actd's log with the same index and effect.

        Raises:
            Corruption: this build does not know the request.
        """
        term, index = Term(entry.term), Index(entry.index)
        nothing = Entry(term, index, EntryKind.NOOP, b"")
        if entry.type != NORMAL_ENTRY or not entry.data:
            return nothing
        request = decode_request(entry)
        if isinstance(request, V2Request):
            return nothing
        names = {field.name for field, _ in request.ListFields()} - {"header", "id"}
        if names == {"lease_checkpoint"}:
            upkeep = LeaseUpkeep(term, (), self._remaining_ttls(request.lease_checkpoint))
            return Entry(term, index, EntryKind.LEASE_UPKEEP, encode_upkeep(upkeep))
        if len(names) != 1 or not names <= _KINDS.keys() | _WITHOUT_EFFECT:
            raise Corruption(f"entry {index} of etcd's log has a request that this build does not know")
        (name,) = names
        if name in _WITHOUT_EFFECT:
            return nothing
        kind, body = int(_KINDS[name]), self._complete(name, getattr(request, name))
        if kind in _WITHOUT_CHECK:
            kind, body = int(CommandKind.AS_NODE), bytes((kind,)) + body
        elif request.header.username:
            identity = Identity(request.header.username, request.header.auth_revision)
            kind, body = int(CommandKind.AS_USER), encode_with_identity(identity, kind, body)
        # Gateways begin with incarnation 1, so their batches are not taken for duplicates of these.
        origin = Origin(self._proposer, Incarnation(0), index)
        return Entry(term, index, EntryKind.COMMANDS, encode_batch(origin, (kind, body)))

    def _complete(self, name: str, body: bytes) -> bytes:
        """Return the request with what etcd adds only when it applies it."""
        if name == "lease_grant":
            grant = rpc.LeaseGrantRequest.FromString(body)
            grant.TTL = max(grant.TTL, self._lease_ttl_s_min)
            return grant.SerializeToString()
        if name == "auth_user_add":
            user = rpc.AuthUserAddRequest.FromString(body)
            if not user.hashedPassword and not user.options.no_password:
                user.hashedPassword = self._hashed(user.password)
            user.password = ""
            return user.SerializeToString()
        if name == "auth_user_change_password":
            change = rpc.AuthUserChangePasswordRequest.FromString(body)
            change.hashedPassword = change.hashedPassword or self._hashed(change.password)
            change.password = ""
            return change.SerializeToString()
        return body

    def _hashed(self, password: str) -> str:
        return b64encode(self._hash_password(password)).decode()

    def _remaining_ttls(self, body: bytes) -> tuple[RemainingTtl, ...]:
        """Return the remaining times in a checkpoint.

        A checkpoint can have more leases than an entry of actd. The others only live longer, because etcd records
        the renewal of a lease in a checkpoint of its own.
        """
        found = []
        for checkpoint in rpc.LeaseCheckpointRequest.FromString(body).checkpoints[:UPKEEP_ITEMS_MAX]:
            record = lease_record(self._reader, checkpoint.ID)
            if record is not None:
                remaining_ms = checkpoint.remaining_TTL * 1000 if checkpoint.remaining_TTL > 0 else -1
                found.append(RemainingTtl(LeaseId(checkpoint.ID), record.granted, remaining_ms))
        return tuple(found)

"""Decodes the requests in etcd's log, and translates them to commands of actd.

Invariant: after the translated entries, the store has the pairs, revisions, leases, users and alarms that etcd has
after its own. Both refuse the same requests, so a refused one is translated too. What changes none of this becomes an
empty entry, because every index needs one.
"""

from base64 import b64encode
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

import bcrypt
from google.protobuf.message import DecodeError

from config.cluster import ClusterConfig
from protocol.caller import Identity, encode_with_identity
from protocol.commands import Command, CommandKind, Origin, encode_batch
from protocol.entries import UPKEEP_ITEMS_MAX, Entry, EntryKind, LeaseUpkeep, RemainingTtl, encode_upkeep
from protocol.errors import Corruption
from protocol.protobuf import rpc_pb2 as rpc
from protocol.protobuf.etcd_log_pb2 import LogEntry, LoggedRequest, V2Request
from protocol.types import COUNT_MAX, Incarnation, Index, LeaseId, MemberId, Term
from storage.leases import lease_record
from storage.mvcc.write_batch import Reader

NORMAL_ENTRY: Final = 0
"""The type of an entry that is not a member change."""

_CHECKPOINT: Final = "lease_checkpoint"
_LINE_BREAKS: Final = str.maketrans("", "", "\r\n")
"""etcd skips them in base64."""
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


class AppliedRules(NamedTuple):
    """What etcd takes from its configuration when it applies a request."""

    lease_ttl_s_min: int
    """It raises shorter leases to this time."""
    hash_password: Callable[[str], bytes]
    """Returns a bcrypt hash. Logs before etcd 3.5 have passwords instead of hashes."""

    @classmethod
    def of(cls, config: ClusterConfig) -> AppliedRules:
        def hash_password(password: str) -> bytes:  # etcd 3.4 takes a longer one, and ignores the rest
            return bcrypt.hashpw(password.encode()[:72], bcrypt.gensalt(config.auth.bcrypt_cost, prefix=b"2a"))

        return cls(config.raft.lease_ttl_s_min, hash_password)


def v3_request(entry: LogEntry) -> tuple[str, LoggedRequest]:
    """Return the request of API v3 in an entry, and the name of its field; that is empty if it has no effect.

    Raises:
        Corruption: this build does not know the request.
    """
    request = decode_request(entry) if entry.type == NORMAL_ENTRY and entry.data else None
    if not isinstance(request, LoggedRequest):
        return "", LoggedRequest()
    names = [field.name for field, _ in request.ListFields() if field.name not in ("header", "id")]
    if len(names) != 1 or not (names[0] in _KINDS or names[0] in _WITHOUT_EFFECT or names[0] == _CHECKPOINT):
        raise Corruption(f"entry {entry.index} of etcd's log has a request that this build does not know")
    return "" if names[0] in _WITHOUT_EFFECT else names[0], request


def command_of(name: str, request: LoggedRequest, rules: AppliedRules) -> Command | None:
    """Return the command with the effect of a `v3_request`; None if it has none, or only records times of leases."""
    if name not in _KINDS:
        return None
    kind, body = int(_KINDS[name]), _complete(name, getattr(request, name), rules)
    if kind in _WITHOUT_CHECK:
        return as_node(kind, body)
    if not request.header.username:
        return Command(kind, body)
    # For these, etcd takes a token from before its user's last change of password.
    revision = COUNT_MAX if name.startswith("auth_") else request.header.auth_revision
    identity = Identity(request.header.username, revision)
    return Command(int(CommandKind.AS_USER), encode_with_identity(identity, kind, body))


def as_node(kind: int, body: bytes) -> Command:
    """Return a command that needs no permissions."""
    return Command(int(CommandKind.AS_NODE), bytes((kind,)) + body)


def _complete(name: str, body: bytes, rules: AppliedRules) -> bytes:
    """Return the request with what etcd adds only when it applies it."""
    if name == "lease_grant":
        grant = rpc.LeaseGrantRequest.FromString(body)
        grant.TTL = max(grant.TTL, rules.lease_ttl_s_min)
        return grant.SerializeToString()
    if name == "auth_user_add":
        user = rpc.AuthUserAddRequest.FromString(body)
        if not user.hashedPassword and not user.options.no_password:
            user.hashedPassword = b64encode(rules.hash_password(user.password)).decode()
        user.password, user.hashedPassword = "", user.hashedPassword.translate(_LINE_BREAKS)
        return user.SerializeToString()
    if name == "auth_user_change_password":
        change = rpc.AuthUserChangePasswordRequest.FromString(body)
        if change.password and not change.hashedPassword:  # with neither, etcd locks the user out
            change.hashedPassword = b64encode(rules.hash_password(change.password)).decode()
        change.password, change.hashedPassword = "", change.hashedPassword.translate(_LINE_BREAKS)
        return change.SerializeToString()
    return body


class LogTranslation:
    """Translates entries of etcd's log, in their order, while they are applied."""

    def __init__(self, reader: Reader, proposer: MemberId, rules: AppliedRules) -> None:
        """`reader` is the store that applies them. All commands name `proposer` as their origin, on all members."""
        self._reader = reader
        self._proposer = proposer
        self._rules = rules

    def translate(self, entry: LogEntry) -> Entry:
        """Return the entry of actd's log with the same index and effect. Raises as `v3_request`."""
        term, index = Term(entry.term), Index(entry.index)
        name, request = v3_request(entry)
        if name == _CHECKPOINT:
            upkeep = LeaseUpkeep(term, (), self._remaining_ttls(request.lease_checkpoint))
            return Entry(term, index, EntryKind.LEASE_UPKEEP, encode_upkeep(upkeep))
        command = command_of(name, request, self._rules)
        if command is None:
            return Entry(term, index, EntryKind.NOOP, b"")
        # Gateways begin with incarnation 1, so their batches are not taken for duplicates of these.
        origin = Origin(self._proposer, Incarnation(0), index)
        return Entry(term, index, EntryKind.COMMANDS, encode_batch(origin, [*command]))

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

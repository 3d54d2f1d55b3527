"""The known differences between etcd and actd, each with its reason. Pure.

Some requests are skipped, because their effects would make all later responses differ. For others, two different
responses count as equivalent. docs/compatibility.md describes the intended differences.
"""

from collections.abc import Callable, Iterator
from typing import Any, Final

from google.protobuf.message import Message

from protocol.errors import WIRE_ERRORS, ErrorCode
from protocol.protobuf import election_pb2 as election
from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.random_requests.kv_requests import operations_of
from testing.chaos.random_requests.requests_to_all_rpcs import ADDED, FORGED, INITIAL_MEMBERS, Step
from testing.chaos.random_requests.rpc_transports import TOKEN_REFUSED

Version = tuple[int, ...]
SHORT_TTL_S: Final = 600
REFUSED_WATCH: Final = -1
_OF_LEADERS: Final = (election.ProclaimRequest, election.ResignRequest)
_USER_REFUSED: Final = TOKEN_REFUSED | {WIRE_ERRORS[ErrorCode.PERMISSION_DENIED].text}
_LOGIN_REFUSED: Final = {WIRE_ERRORS[code].text for code in (ErrorCode.AUTH_FAILED, ErrorCode.NO_PASSWORD_USER)}
_SAME_SINCE_3_4: Final = frozenset({"etcdserverpb.KV", "etcdserverpb.Lease", "v3lockpb.Lock", "v3electionpb.Election"})
_FAULTS_IN_TXNS: Final = frozenset(
    WIRE_ERRORS[code].text
    for code in (ErrorCode.KEY_NOT_FOUND, ErrorCode.LEASE_NOT_FOUND, ErrorCode.COMPACTED, ErrorCode.FUTURE_REVISION)
)
_WAIT: Final = frozenset({"Lock", "Campaign", "Observe", "Defragment", "MoveLeader"})


def _is_short_lease(message: Message) -> bool:
    return isinstance(message, rpc.LeaseGrantRequest) and message.TTL < SHORT_TTL_S


def _has_id_of_the_server(message: Message) -> bool:
    if isinstance(message, rpc.LeaseGrantRequest):
        return not message.ID
    # etcd grants a lease for this call and never revokes it.
    return isinstance(message, _OF_LEADERS) and message.HasField("leader") and not message.leader.lease


def _changes_the_member(message: Message) -> bool:
    if isinstance(message, rpc.MemberAddRequest):
        return not message.isLearner
    return isinstance(message, rpc.MemberUpdateRequest | rpc.MemberRemoveRequest) and message.ID in (
        *INITIAL_MEMBERS,
        ADDED,
    )


def _watches_as_refused(message: Message) -> bool:
    """Return whether the request creates a watcher with the id of refused ones; etcd stops it at the next refusal."""
    return isinstance(message, rpc.WatchRequest) and message.create_request.watch_id == REFUSED_WATCH


def _kills_etcd(message: Message) -> bool:
    """Return whether a txn deletes a range without an end, and has a put that keeps an old value or lease."""
    if not isinstance(message, rpc.TxnRequest):
        return False
    operations = list(operations_of(message))
    keeps = any(each.request_put.ignore_value or each.request_put.ignore_lease for each in operations)
    return keeps and any(each.request_delete_range.range_end == b"\x00" for each in operations)


def _is_unknown_alarm_action(message: Message) -> bool:
    return isinstance(message, rpc.AlarmRequest) and message.action not in rpc.AlarmRequest.AlarmAction.values()


def _hashes_before_the_first(message: Message) -> bool:
    return isinstance(message, rpc.HashKVRequest) and message.revision < 0


def _brings_a_hash(message: Message) -> bool:
    """Return whether the request has a hashed password; etcd ignores the hash and sets the password, which is empty."""
    return bool(getattr(message, "hashedPassword", ""))


def _ranges_of(message: Message) -> Iterator[rpc.RangeRequest]:
    if isinstance(message, rpc.RangeRequest):
        yield message
    if isinstance(message, rpc.TxnRequest):
        yield from (each.request_range for each in operations_of(message) if each.HasField("request_range"))


def _sorts_by_unknown(message: Message) -> bool:
    return any(
        wanted.sort_order not in rpc.RangeRequest.SortOrder.values()
        or wanted.sort_target not in rpc.RangeRequest.SortTarget.values()
        for wanted in _ranges_of(message)
    )


SKIP_RULES: Final[tuple[tuple[str, Callable[[Message], bool]], ...]] = (
    ("the lease expires during the comparison", _is_short_lease),
    ("the server chooses a random id", _has_id_of_the_server),
    ("the only member would lose its quorum or be removed", _changes_the_member),
    ("etcd panics", _kills_etcd),
    ("etcd panics", _is_unknown_alarm_action),
    ("etcd loses events", _watches_as_refused),
    ("etcd hashes no data", _hashes_before_the_first),
    ("etcd sets an empty password", _brings_a_hash),
)
SKIP_RULES_BEFORE: Final[tuple[tuple[Version, str, Callable[[Message], bool]], ...]] = (
    ((3, 6), "a sort order that does not exist is ignored", _sorts_by_unknown),
)
"""Differences in older versions of etcd; each entry has the first version that behaves like actd."""
NEW_RPCS: Final[dict[str, Version]] = {"AuthStatus": (3, 5), "Downgrade": (3, 5), "RangeStream": (3, 7)}


def skip_reason(step: Step, version: Version) -> str:
    """Return why a step is skipped for this version of etcd, or "" if it is compared."""
    if step.rpc.name in _WAIT or step.rpc.service.startswith("grpc.health"):
        return "it may block, or its response contains times"
    if step.rpc.name == "RangeStream" and step.transport == "json":
        return "etcd has it over gRPC only"
    if step.transport == "json" and len(step.messages) > 1:
        return "etcd's gateway stops reading requests once it answers"
    if version < NEW_RPCS.get(step.rpc.name, version):
        return "this version of etcd does not have it"
    if version < (3, 6) and (step.rpc.service not in _SAME_SINCE_3_4 or step.user == FORGED):
        return "its permissions, watches and alarms differ"
    rules: list[tuple[str, Callable[[Any], bool]]] = list(SKIP_RULES)
    rules += [(reason, rule) for first, reason, rule in SKIP_RULES_BEFORE if version < first]
    return next((reason for reason, rule in rules if any(map(rule, step.messages))), "")


# --- responses -----------------------------------------------------------------------------------------


def _text(answer: object) -> str:
    """Return the text of an error, or "" for a successful response."""
    return str(answer[1]) if isinstance(answer, tuple) else ""


def _code_of_a_service(step: Step, etcd: str, actd: str) -> bool:
    """The lock and election services of etcd lose the status code of errors from the store."""
    return step.rpc.service in ("v3lockpb.Lock", "v3electionpb.Election") and etcd == actd != ""


def _refused_for_its_user(_step: Step, etcd: str, actd: str) -> bool:
    """A request is invalid and not permitted: the servers report different errors of the two."""
    return bool(etcd and actd) and bool({etcd, actd} & _USER_REFUSED)


def _nothing_from_a_corrupt_member(_step: Step, etcd: str, actd: str) -> bool:
    """A corrupt member of actd refuses reads and writes; one of etcd serves them."""
    return not etcd and actd == WIRE_ERRORS[ErrorCode.CORRUPT].text


def _could_not_log_in(step: Step, _etcd: str, actd: str) -> bool:
    """Package actd authenticates before it sends the request, so it fails earlier."""
    return step.transport == "zmq" and actd in _LOGIN_REFUSED


def _txn_with_two_faults(step: Step, etcd: str, actd: str) -> bool:
    """Several operations of a txn are invalid: which one is reported depends on etcd's version."""
    return step.rpc.name == "Txn" and {etcd, actd} <= _FAULTS_IN_TXNS


def _update_to_no_url(step: Step, etcd: str, _actd: str) -> bool:
    """MemberUpdate: etcd searches the member before it validates the URL."""
    return step.rpc.name == "MemberUpdate" and etcd == WIRE_ERRORS[ErrorCode.MEMBER_NOT_FOUND].text


def _remembered_hash(step: Step, etcd: object, actd: object) -> bool:
    """HashKV: etcd keeps the hashes of its last ten compactions, and actd only that of the last one.

    etcd has such a hash only when the compaction has ended. It returns that of a compaction at 0 for the current
    revision.
    """
    request = step.messages[0] if step.messages else None
    if not isinstance(request, rpc.HashKVRequest) or not isinstance(etcd, list):
        return False
    if not isinstance(actd, list):
        return _text(actd) == WIRE_ERRORS[ErrorCode.COMPACTED].text
    theirs, ours = etcd[0].compact_revision, actd[0].compact_revision
    return bool(ours < theirs == request.revision or (request.revision == 0 and theirs < 0 <= ours))


EQUIVALENCE_RULES: Final = (
    _code_of_a_service, _refused_for_its_user, _nothing_from_a_corrupt_member, _could_not_log_in, _txn_with_two_faults,
    _update_to_no_url,
)  # fmt: skip


def are_equivalent(step: Step, etcd: object, actd: object) -> bool:
    """Return whether two responses are equal or have a known difference."""
    return (
        etcd == actd
        or _remembered_hash(step, etcd, actd)
        or any(rule(step, _text(etcd), _text(actd)) for rule in EQUIVALENCE_RULES)
    )

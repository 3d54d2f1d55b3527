"""Error codes, their texts and gRPC codes, and our exception classes.

* `ClientError`: the client gets etcd's text and code. `WireError.retryable` tells it whether to retry.
* `PeerFault`: invalid data from outside: drop it, count it, log it.
* `InvariantViolation`, `Corruption`, `DiskFailed`: a bug or a disk error: the actor halts and logs its last events.
* A bug in something that changes nothing fails only that request, with `INTERNAL` (`actors.runtime.internal_errors`).

Invariant: `ErrorCode` values travel between actors and to ZeroMQ clients; a value is never reused.
"""

from enum import IntEnum
from typing import Final, NamedTuple


class GrpcCode(IntEnum):
    """gRPC status codes, as numbered by gRPC."""

    OK = 0
    CANCELED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class ErrorCode(IntEnum):
    """Our number for each error that a request can end with; 0 is success."""

    OK = 0
    EMPTY_KEY = 1
    KEY_NOT_FOUND = 2
    VALUE_PROVIDED = 3
    LEASE_PROVIDED = 4
    TOO_MANY_OPERATIONS = 5
    DUPLICATE_KEY = 6
    INVALID_SORT_OPTION = 7
    REQUEST_TOO_LARGE = 8
    LEASE_NOT_FOUND = 9
    COMPACTED = 10
    FUTURE_REVISION = 11
    NO_SPACE = 12
    TOO_MANY_REQUESTS = 13
    NO_LEADER = 14
    LEADER_CHANGED = 15
    STOPPED = 16
    TIMEOUT = 17
    TIMEOUT_LEADER_FAILED = 18
    TIMEOUT_CONNECTION_LOST = 19
    TIMEOUT_WAIT_APPLIED = 20
    UNHEALTHY = 21
    CORRUPT = 22
    NOT_LEADER = 23
    NOT_SUPPORTED_FOR_LEARNER = 24
    MEMBER_NOT_FOUND = 25
    BAD_LEADER_TRANSFEREE = 26
    UNIMPLEMENTED = 27
    RESPONSE_TOO_LARGE = 28
    MALFORMED = 29
    DEADLINE_EXCEEDED = 30
    CANCELED = 31
    DUPLICATE_BATCH = 32
    PENDING = 33
    """Not an error, and never sent to a client: the response follows in `CallAnswered`."""
    LEASE_EXISTS = 34
    LEASE_TTL_TOO_LARGE = 35
    QUEUED = 36
    """Not an error, and never sent to a client: the response follows after the gateway's `ResumeCall`."""
    SPOOL_FAILED = 37
    RESPONSE_LOST = 38
    PERMISSIONS_CHANGED = 39
    INTERNAL = 40
    LOST_TWICE = 41
    FOLLOWING = 42
    FEED_OUTDATED = 43
    MEMBER_EXISTS = 50
    PEER_URL_EXISTS = 51
    NOT_ENOUGH_STARTED_MEMBERS = 52
    LEARNER_NOT_READY = 53
    MEMBER_NOT_LEARNER = 54
    TOO_MANY_LEARNERS = 55
    MEMBER_BAD_URLS = 56
    TIMEOUT_LEADER_TRANSFER = 57
    CLUSTER_VERSION_TOO_OLD = 58
    REPAIR_NOT_HELD = 59
    ROOT_USER_NOT_EXIST = 60
    ROOT_ROLE_NOT_EXIST = 61
    USER_ALREADY_EXISTS = 62
    USER_EMPTY = 63
    USER_NOT_FOUND = 64
    ROLE_ALREADY_EXISTS = 65
    ROLE_NOT_FOUND = 66
    ROLE_EMPTY = 67
    AUTH_FAILED = 68
    PERMISSION_NOT_GIVEN = 69
    PERMISSION_DENIED = 70
    ROLE_NOT_GRANTED = 71
    PERMISSION_NOT_GRANTED = 72
    AUTH_NOT_ENABLED = 73
    INVALID_AUTH_TOKEN = 74
    INVALID_AUTH_MANAGEMENT = 75
    AUTH_OLD_REVISION = 76
    NO_PASSWORD_USER = 77
    PASSWORD_TOO_LONG = 78
    TOKENS_VERIFIED_ONLY = 79
    RANGE_STREAM_SORTED = 90
    RANGE_STREAM_FILTERED = 91
    WRONG_DOWNGRADE_FORMAT = 95
    INVALID_DOWNGRADE_TARGET = 96
    DOWNGRADE_IN_PROCESS = 97
    UNKNOWN_DOWNGRADE_ACTION = 98
    SESSION_EXPIRED = 110
    NOT_ELECTED = 111
    NOBODY_ELECTED = 112
    LEADER_KEY_MISSING = 113


class WireError(NamedTuple):
    """The gRPC code and text of an error.

    `outcome_unknown`: the request may still take effect, so a client must not treat it as failed.
    """

    grpc_code: GrpcCode
    text: str
    retryable: bool = False
    outcome_unknown: bool = False


_G = GrpcCode
WIRE_ERRORS: Final[dict[ErrorCode, WireError]] = {
    ErrorCode.EMPTY_KEY: WireError(_G.INVALID_ARGUMENT, "etcdserver: key is not provided"),
    ErrorCode.KEY_NOT_FOUND: WireError(_G.INVALID_ARGUMENT, "etcdserver: key not found"),
    ErrorCode.VALUE_PROVIDED: WireError(_G.INVALID_ARGUMENT, "etcdserver: value is provided"),
    ErrorCode.LEASE_PROVIDED: WireError(_G.INVALID_ARGUMENT, "etcdserver: lease is provided"),
    ErrorCode.TOO_MANY_OPERATIONS: WireError(_G.INVALID_ARGUMENT, "etcdserver: too many operations in txn request"),
    ErrorCode.DUPLICATE_KEY: WireError(_G.INVALID_ARGUMENT, "etcdserver: duplicate key given in txn request"),
    ErrorCode.INVALID_SORT_OPTION: WireError(_G.INVALID_ARGUMENT, "etcdserver: invalid sort option"),
    ErrorCode.REQUEST_TOO_LARGE: WireError(_G.INVALID_ARGUMENT, "etcdserver: request is too large"),
    ErrorCode.LEASE_NOT_FOUND: WireError(_G.NOT_FOUND, "etcdserver: requested lease not found"),
    ErrorCode.LEASE_EXISTS: WireError(_G.FAILED_PRECONDITION, "etcdserver: lease already exists"),
    ErrorCode.LEASE_TTL_TOO_LARGE: WireError(_G.OUT_OF_RANGE, "etcdserver: too large lease TTL"),
    ErrorCode.COMPACTED: WireError(_G.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted"),
    ErrorCode.FUTURE_REVISION: WireError(_G.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision"),
    ErrorCode.NO_SPACE: WireError(_G.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded"),
    # etcd sends Unknown, although its list of errors says ResourceExhausted.
    ErrorCode.TOO_MANY_REQUESTS: WireError(_G.UNKNOWN, "etcdserver: too many requests", retryable=True),
    ErrorCode.NO_LEADER: WireError(_G.UNAVAILABLE, "etcdserver: no leader", retryable=True),
    ErrorCode.LEADER_CHANGED: WireError(
        _G.UNAVAILABLE, "etcdserver: leader changed", retryable=True, outcome_unknown=True
    ),
    ErrorCode.STOPPED: WireError(_G.UNAVAILABLE, "etcdserver: server stopped", retryable=True, outcome_unknown=True),
    ErrorCode.PERMISSIONS_CHANGED: WireError(
        _G.UNAVAILABLE, "etcdserver: permissions have changed; open the stream again", retryable=True
    ),
    ErrorCode.TIMEOUT: WireError(_G.UNAVAILABLE, "etcdserver: request timed out", retryable=True, outcome_unknown=True),
    ErrorCode.TIMEOUT_LEADER_FAILED: WireError(
        _G.UNAVAILABLE,
        "etcdserver: request timed out, possibly due to previous leader failure",
        retryable=True,
        outcome_unknown=True,
    ),
    ErrorCode.TIMEOUT_CONNECTION_LOST: WireError(
        _G.UNAVAILABLE,
        "etcdserver: request timed out, possibly due to connection lost",
        retryable=True,
        outcome_unknown=True,
    ),
    ErrorCode.TIMEOUT_WAIT_APPLIED: WireError(
        _G.UNAVAILABLE,
        "etcdserver: request timed out, waiting for the applied index took too long",
        retryable=True,
    ),
    ErrorCode.UNHEALTHY: WireError(_G.UNAVAILABLE, "etcdserver: unhealthy cluster", retryable=True),
    ErrorCode.CORRUPT: WireError(_G.DATA_LOSS, "etcdserver: corrupt cluster"),
    ErrorCode.NOT_LEADER: WireError(_G.FAILED_PRECONDITION, "etcdserver: not leader"),
    ErrorCode.NOT_SUPPORTED_FOR_LEARNER: WireError(_G.FAILED_PRECONDITION, "etcdserver: rpc not supported for learner"),
    ErrorCode.MEMBER_NOT_FOUND: WireError(_G.NOT_FOUND, "etcdserver: member not found"),
    ErrorCode.BAD_LEADER_TRANSFEREE: WireError(_G.FAILED_PRECONDITION, "etcdserver: bad leader transferee"),
    ErrorCode.MEMBER_EXISTS: WireError(_G.FAILED_PRECONDITION, "etcdserver: member ID already exist"),
    ErrorCode.PEER_URL_EXISTS: WireError(_G.FAILED_PRECONDITION, "etcdserver: Peer URLs already exists"),
    # etcd sends Unknown, although its list of errors says FailedPrecondition.
    ErrorCode.NOT_ENOUGH_STARTED_MEMBERS: WireError(
        _G.UNKNOWN, "etcdserver: re-configuration failed due to not enough started members"
    ),
    ErrorCode.LEARNER_NOT_READY: WireError(
        _G.FAILED_PRECONDITION, "etcdserver: can only promote a learner member which is in sync with leader"
    ),
    ErrorCode.MEMBER_NOT_LEARNER: WireError(_G.FAILED_PRECONDITION, "etcdserver: can only promote a learner member"),
    ErrorCode.TOO_MANY_LEARNERS: WireError(_G.FAILED_PRECONDITION, "etcdserver: too many learner members in cluster"),
    ErrorCode.MEMBER_BAD_URLS: WireError(_G.INVALID_ARGUMENT, "etcdserver: given member URLs are invalid"),
    ErrorCode.TIMEOUT_LEADER_TRANSFER: WireError(
        _G.UNKNOWN, "etcdserver: request timed out, leader transfer took too long", outcome_unknown=True
    ),
    ErrorCode.CLUSTER_VERSION_TOO_OLD: WireError(
        _G.FAILED_PRECONDITION, "actd: the request needs a newer cluster version, see actdctl status"
    ),
    ErrorCode.REPAIR_NOT_HELD: WireError(
        _G.FAILED_PRECONDITION, "actd: no repair of this member waits for a person, see actdctl doctor"
    ),
    ErrorCode.FOLLOWING: WireError(
        _G.FAILED_PRECONDITION, "actd: this cluster is a read-only copy, and serves only watches and serializable reads"
    ),
    ErrorCode.FEED_OUTDATED: WireError(_G.ABORTED, "actd: the cluster has moved on since the feed was made"),
    ErrorCode.UNIMPLEMENTED: WireError(_G.UNIMPLEMENTED, "unknown method"),
    ErrorCode.RANGE_STREAM_SORTED: WireError(_G.UNIMPLEMENTED, "RangeStream does not support custom sort orders"),
    ErrorCode.RANGE_STREAM_FILTERED: WireError(_G.UNIMPLEMENTED, "RangeStream does not support revision filters"),
    ErrorCode.RESPONSE_TOO_LARGE: WireError(
        _G.RESOURCE_EXHAUSTED, "actd: response is over the byte budget, use limit to page"
    ),
    ErrorCode.SPOOL_FAILED: WireError(
        _G.RESOURCE_EXHAUSTED, "actd: the member's disk has no room for this large response, use limit to page"
    ),
    # Clients take most other codes for "nothing happened", and many repeat a call after Unavailable.
    ErrorCode.RESPONSE_LOST: WireError(
        _G.UNKNOWN, "actd: the request was applied, but its large response cannot be sent", outcome_unknown=True
    ),
    ErrorCode.MALFORMED: WireError(_G.INTERNAL, "actd: request message could not be parsed"),
    ErrorCode.INTERNAL: WireError(_G.INTERNAL, "actd: internal error, see the member's log", outcome_unknown=True),
    ErrorCode.LOST_TWICE: WireError(_G.INTERNAL, "actd: a process of the member ended twice during this request"),
    ErrorCode.DEADLINE_EXCEEDED: WireError(
        _G.DEADLINE_EXCEEDED, "context deadline exceeded", retryable=True, outcome_unknown=True
    ),
    ErrorCode.CANCELED: WireError(_G.CANCELED, "context canceled", retryable=False, outcome_unknown=True),
    ErrorCode.ROOT_USER_NOT_EXIST: WireError(_G.FAILED_PRECONDITION, "etcdserver: root user does not exist"),
    ErrorCode.ROOT_ROLE_NOT_EXIST: WireError(_G.FAILED_PRECONDITION, "etcdserver: root user does not have root role"),
    ErrorCode.USER_ALREADY_EXISTS: WireError(_G.FAILED_PRECONDITION, "etcdserver: user name already exists"),
    ErrorCode.USER_EMPTY: WireError(_G.INVALID_ARGUMENT, "etcdserver: user name is empty"),
    ErrorCode.USER_NOT_FOUND: WireError(_G.FAILED_PRECONDITION, "etcdserver: user name not found"),
    ErrorCode.ROLE_ALREADY_EXISTS: WireError(_G.FAILED_PRECONDITION, "etcdserver: role name already exists"),
    ErrorCode.ROLE_NOT_FOUND: WireError(_G.FAILED_PRECONDITION, "etcdserver: role name not found"),
    ErrorCode.ROLE_EMPTY: WireError(_G.INVALID_ARGUMENT, "etcdserver: role name is empty"),
    ErrorCode.AUTH_FAILED: WireError(
        _G.INVALID_ARGUMENT, "etcdserver: authentication failed, invalid user ID or password"
    ),
    ErrorCode.PERMISSION_NOT_GIVEN: WireError(_G.INVALID_ARGUMENT, "etcdserver: permission not given"),
    ErrorCode.PERMISSION_DENIED: WireError(_G.PERMISSION_DENIED, "etcdserver: permission denied"),
    ErrorCode.ROLE_NOT_GRANTED: WireError(_G.FAILED_PRECONDITION, "etcdserver: role is not granted to the user"),
    ErrorCode.PERMISSION_NOT_GRANTED: WireError(
        _G.FAILED_PRECONDITION, "etcdserver: permission is not granted to the role"
    ),
    ErrorCode.AUTH_NOT_ENABLED: WireError(_G.FAILED_PRECONDITION, "etcdserver: authentication is not enabled"),
    ErrorCode.INVALID_AUTH_TOKEN: WireError(_G.UNAUTHENTICATED, "etcdserver: invalid auth token"),
    ErrorCode.INVALID_AUTH_MANAGEMENT: WireError(_G.INVALID_ARGUMENT, "etcdserver: invalid auth management"),
    ErrorCode.AUTH_OLD_REVISION: WireError(_G.INVALID_ARGUMENT, "etcdserver: revision of auth store is old"),
    # etcd's list of errors lacks these three, so etcd sends them as Unknown.
    ErrorCode.NO_PASSWORD_USER: WireError(
        _G.UNKNOWN, "auth: authentication failed, password was given for no password user"
    ),
    ErrorCode.PASSWORD_TOO_LONG: WireError(_G.UNKNOWN, "bcrypt: password length exceeds 72 bytes"),
    ErrorCode.TOKENS_VERIFIED_ONLY: WireError(_G.UNKNOWN, "auth: token signing attempted with verify-only key"),
    ErrorCode.WRONG_DOWNGRADE_FORMAT: WireError(
        _G.INVALID_ARGUMENT, "etcdserver: wrong downgrade target version format"
    ),
    ErrorCode.INVALID_DOWNGRADE_TARGET: WireError(_G.INVALID_ARGUMENT, "etcdserver: invalid downgrade target version"),
    ErrorCode.DOWNGRADE_IN_PROCESS: WireError(
        _G.FAILED_PRECONDITION, "etcdserver: cluster has a downgrade job in progress"
    ),
    ErrorCode.UNKNOWN_DOWNGRADE_ACTION: WireError(_G.UNKNOWN, "etcdserver: unknown method"),
    # Errors of the lock and election services have no code in etcd; gRPC sends them as Unknown.
    ErrorCode.SESSION_EXPIRED: WireError(_G.UNKNOWN, "mutex: session is expired"),
    ErrorCode.NOT_ELECTED: WireError(_G.UNKNOWN, "election: not leader"),
    ErrorCode.NOBODY_ELECTED: WireError(_G.UNKNOWN, "election: no leader"),
    ErrorCode.LEADER_KEY_MISSING: WireError(_G.UNKNOWN, '"leader" field must be provided'),
    # The batch was applied before and its first response is lost, so the caller does not know the outcome.
    ErrorCode.DUPLICATE_BATCH: WireError(
        _G.UNAVAILABLE, "etcdserver: request timed out", retryable=True, outcome_unknown=True
    ),
}
"""gRPC code and text of every `ErrorCode` that a client can get; a test checks that none is missing."""


class NodeError(Exception):
    """Base of the errors of a node and its commands. A client raises `actd.ActdError`."""


class ClientError(NodeError):
    """A request fails with `code`; `WIRE_ERRORS` has the text."""

    def __init__(self, code: ErrorCode) -> None:
        super().__init__(WIRE_ERRORS[code].text)
        self.code = code


class PeerFault(NodeError):
    """Data from outside is malformed or impossible: drop it, count it, log it, continue."""


class LogsDiverged(PeerFault):
    """A member contradicts what this one has committed: a directory was rolled back or cloned, and both went on."""


class LeaderOutdated(PeerFault):
    """A leader has missed an election or a change of voters. Its member can run elsewhere too, and be right there."""


class MalformedMessage(ValueError):
    """The bytes are not a protobuf message of the expected type."""


class EntriesLost(NodeError):
    """This member lacks log entries that it has acknowledged: it must stop."""


class ConfigError(NodeError):
    """The configuration is invalid; the text names the file, the key and the remedy."""


class StartRefused(NodeError):
    """The node must not start; the text gives the reason and the remedy."""


class UnsupportedVersion(StartRefused):
    """The data or the cluster is too new or too old for this build. Nothing is damaged, and nothing is changed."""


class InvariantViolation(NodeError):
    """Our code has a bug: the actor halts and logs its last events."""


class Corruption(NodeError):
    """Data on disk differs from what was written: halt, and name the file and offset."""


class StoreDamaged(Corruption):
    """The files of the store are damaged. Unlike an entry that cannot be applied, this concerns only one member."""


class RowsChanged(StoreDamaged):
    """The rows of a store do not add up to its checksum. Unlike with a damaged block, any read of it can be wrong."""

    def __init__(self, reason: str, checksum_error: int = 0) -> None:
        """`checksum_error` is by how much, if that is known. The same change gives the same one in any store."""
        super().__init__(reason)
        self.checksum_error = checksum_error


class DiskFailed(NodeError):
    """A write or sync failed: halt. It is never retried, because the page cache can then differ from the disk."""

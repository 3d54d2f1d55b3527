"""The errors that a client raises, grouped by what the caller can do about them."""

from typing import Final

from protocol.errors import WIRE_ERRORS, ErrorCode


class ActdError(Exception):
    """Base class of all errors that a client raises.

    Attributes:
        code: the error code in the response, or 0 if the client itself raised the error.
        retryable: the same call may succeed later.
        outcome_unknown: a write may have taken effect, or may still do so.
    """

    def __init__(self, text: str, *, code: int = 0, retryable: bool = False, outcome_unknown: bool = False) -> None:
        super().__init__(text)
        self.code = code
        self.retryable = retryable
        self.outcome_unknown = outcome_unknown


class RequestRefused(ActdError):
    """The request is invalid, or its subject does not exist. Do not retry."""


class Unsupported(RequestRefused):
    """The server does not have this call: it is etcd, or an older release."""


class AuthenticationFailed(RequestRefused):
    """The user or the password is wrong, or the cluster requires one and the client has none."""


class PermissionDenied(RequestRefused):
    """No role of the user allows the request."""


class NotFound(RequestRefused):
    """The lease, member, user or role does not exist. A `get` of a missing key returns None instead."""


class LeaseNotFound(NotFound):
    """The lease has expired, was revoked, or was never granted."""


class AlreadyExists(RequestRefused):
    """A lease, member, user or role with this id or name exists."""


class Compacted(RequestRefused):
    """The revision is older than the last compaction. Read the current state."""


class FutureRevision(RequestRefused):
    """The store has not reached this revision."""


class DoubtfulTime(RequestRefused):
    """The cluster's clocks had jumped or did not agree, so the time can mean each revision from `first` to `last`.

    `last` is 0 if that is unknown, as at a read-only copy that may not have that time yet.
    """

    def __init__(self, first: int, last: int, text: str = "") -> None:
        reason = "the cluster's time was doubtful then"
        behind = "this read-only copy may still lack writes of that time; ask its source, or give a revision"
        remedy = f"give a revision. It is one from {first} to {last}"
        super().__init__(text or (f"{reason}; {remedy}" if last else behind))
        self.first, self.last = first, last


class NoSpace(RequestRefused):
    """The store has reached its quota. It refuses writes until an operator frees space and clears the alarm."""


class TooLarge(RequestRefused):
    """The request has too many bytes or operations, or its response too many bytes. Divide it."""


class Unavailable(ActdError):
    """No member could serve the call."""


class WatchCompacted(Compacted):
    """Events that the watch has not delivered yet are compacted. Read the current state and watch from its revision.

    Attributes:
        compact_revision: the oldest revision that can be watched.
    """

    def __init__(self, compact_revision: int) -> None:
        super().__init__(f"history before revision {compact_revision} is compacted", code=ErrorCode.COMPACTED)
        self.compact_revision = compact_revision


class CallTimedOut(Unavailable):
    """No response arrived in time. The outcome is unknown."""


class ProtocolFault(ActdError):
    """The server does not speak this protocol, or not this version of it."""


class ClientClosed(ActdError):
    """The client was closed while the call was open."""


_C: Final = ErrorCode
_CODES_BY_CLASS: Final[dict[type[ActdError], tuple[ErrorCode, ...]]] = {
    CallTimedOut: (_C.TIMEOUT, _C.DEADLINE_EXCEEDED),
    Unsupported: (_C.UNIMPLEMENTED,),
    AuthenticationFailed: (_C.AUTH_FAILED, _C.USER_EMPTY, _C.INVALID_AUTH_TOKEN, _C.NO_PASSWORD_USER),
    PermissionDenied: (_C.PERMISSION_DENIED,),
    NotFound: (_C.KEY_NOT_FOUND, _C.MEMBER_NOT_FOUND, _C.USER_NOT_FOUND, _C.ROLE_NOT_FOUND),
    LeaseNotFound: (_C.LEASE_NOT_FOUND,),
    AlreadyExists: (
        *(_C.LEASE_EXISTS, _C.MEMBER_EXISTS, _C.PEER_URL_EXISTS),
        *(_C.USER_ALREADY_EXISTS, _C.ROLE_ALREADY_EXISTS),
    ),
    Compacted: (_C.COMPACTED,),
    FutureRevision: (_C.FUTURE_REVISION,),
    NoSpace: (_C.NO_SPACE,),
    TooLarge: (_C.REQUEST_TOO_LARGE, _C.TOO_MANY_OPERATIONS, _C.RESPONSE_TOO_LARGE),
}
_CLASSES: Final[dict[int, type[ActdError]]] = {code: kind for kind, codes in _CODES_BY_CLASS.items() for code in codes}
_CODES_BY_TEXT: Final = {
    **{error.text: code for code, error in reversed(WIRE_ERRORS.items())},  # of two equal texts the first counts
    "auth: revision in header is old": _C.AUTH_OLD_REVISION,  # etcd 3.4
    "auth: invalid auth token": _C.INVALID_AUTH_TOKEN,
    "raft proposal dropped": _C.NO_LEADER,
}


def code_of_text(text: str) -> int:
    """Return the code of one of etcd's error texts, or 0. The reason for which a watch ends has a prefix."""
    return _CODES_BY_TEXT.get(text.rpartition(" desc = ")[2], 0)


def error_of(code: int, text: str, *, outcome_unknown: bool = False) -> ActdError:
    """Return the exception for a response with `code` and etcd's `text`."""
    known = WIRE_ERRORS.get(ErrorCode(code)) if code in ErrorCode.__members__.values() else None
    if known is None:
        return ActdError(text, code=code, outcome_unknown=outcome_unknown)
    kind = _CLASSES.get(code, Unavailable if known.retryable else RequestRefused)
    return kind(text, code=code, retryable=known.retryable, outcome_unknown=known.outcome_unknown or outcome_unknown)


OTHER_CLUSTER: Final = "this is cluster"
"""How the reason begins for which an endpoint with an unexpected cluster id is not used."""

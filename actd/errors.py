"""The errors that a client raises, grouped by what the caller can do about them."""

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


class Unavailable(ActdError):
    """No member could serve the call."""


class WatchCompacted(ActdError):
    """Events that the watch has not delivered yet are compacted. Read the current state and watch from its revision.

    Attributes:
        compact_revision: the oldest revision that can be watched.
    """

    def __init__(self, compact_revision: int) -> None:
        super().__init__(f"history before revision {compact_revision} is compacted")
        self.compact_revision = compact_revision


class CallTimedOut(Unavailable):
    """No response arrived in time. The outcome is unknown."""


class ProtocolFault(ActdError):
    """The server does not speak this protocol, or not this version of it."""


class ClientClosed(ActdError):
    """The client was closed while the call was open."""


def error_of(code: int, text: str) -> ActdError:
    """Return the exception for a response with `code` and etcd's `text`."""
    known = WIRE_ERRORS.get(ErrorCode(code)) if code in ErrorCode.__members__.values() else None
    if known is None:
        return ActdError(text, code=code)
    kind = Unavailable if known.retryable else RequestRefused
    if code in (ErrorCode.TIMEOUT, ErrorCode.DEADLINE_EXCEEDED):
        kind = CallTimedOut
    elif code == ErrorCode.UNIMPLEMENTED:
        kind = Unsupported
    return kind(text, code=code, retryable=known.retryable, outcome_unknown=known.outcome_unknown)

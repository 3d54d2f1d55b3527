"""A client's login: when to send the password, and the current token. No IO.

Invariants: calls wait during a login. A call that is refused because of its token has not started; it is sent again at
most `LOGINS_PER_CALL_MAX` times.
"""

from collections.abc import Sequence
from typing import Final

from actd.calls import Call, protobuf
from actd.calls.call import WATCH_METHOD
from actd.errors import ActdError
from protocol.errors import WIRE_ERRORS, ErrorCode

LOGIN_TIMEOUT_S: Final = 10.0
"""Time limit for the response to a password."""
LOGINS_PER_CALL_MAX: Final = 3
LOGIN_RETRY_DELAY_S: Final = 0.1
"""Pause between two attempts if no member could answer the first."""
TOKEN_ERRORS: Final = frozenset({ErrorCode.INVALID_AUTH_TOKEN, ErrorCode.AUTH_OLD_REVISION, ErrorCode.USER_EMPTY})
"""Errors that a new token may resolve."""
_REFUSAL_BYTES_MAX: Final = 1024
_TOKEN_ERROR_TEXTS: Final = tuple(WIRE_ERRORS[code].text for code in TOKEN_ERRORS)


class Login:
    """The credentials and the token of one client. Without a user it needs neither."""

    def __init__(self, user: str = "", password: str = "") -> None:
        self.user = user
        self.token = ""
        self.is_logging_in = False
        """Whether a password was sent and not answered."""
        self.is_token_sent = False
        """Whether the server in use has the token."""
        self.retry_at = 0.0
        """The next password is not sent earlier."""
        self._password = password
        self._is_auth_disabled = False
        """Whether the cluster has authentication disabled."""

    @property
    def ready(self) -> bool:
        """Whether calls may be sent."""
        return not self.user or self._is_auth_disabled or bool(self.token)

    @property
    def can_log_in(self) -> bool:
        """Whether a new login is possible after a refused token."""
        return bool(self.user)

    def due(self, now: float) -> bool:
        """Return whether to send the password now."""
        return not self.ready and not self.is_logging_in and now >= self.retry_at

    def call(self) -> Call[str]:
        """Return the call that sends the password. It is not repeatable: `due` starts a new attempt instead."""
        self.is_logging_in = True
        body = protobuf.blob(1, self.user.encode()) + protobuf.blob(2, self._password.encode())
        return Call(23, body, lambda reply: protobuf.decode(protobuf.AUTHENTICATED, reply).get("token", ""), False)

    def discard_token(self, token: str) -> None:
        """Forget `token` after a call was refused because of it, unless there is a newer token."""
        if token == self.token:
            self.token = ""
            self._is_auth_disabled = False

    def on_login_reply(self, token: str | None, error: ActdError | None, now: float) -> ActdError | None:
        """Process the response to a password. Return the error if a retry cannot help."""
        self.is_logging_in = False
        self.is_token_sent = False
        if error is None:
            self.token = token or ""
            return None
        if error.code == ErrorCode.AUTH_NOT_ENABLED:
            self._is_auth_disabled = True
            return None
        self.retry_at = now + LOGIN_RETRY_DELAY_S
        return None if error.retryable else error


def is_watch_refused_for_token(method: int, messages: Sequence[bytes]) -> bool:
    """Return whether a watch was refused because of its token."""
    if method != WATCH_METHOD or len(messages) != 1 or len(messages[0]) > _REFUSAL_BYTES_MAX:
        return False
    try:
        fields = protobuf.decode(protobuf.WATCH, messages[0])
    except protobuf.MalformedMessage:
        return False
    reason: str = fields.get("cancel_reason", "")
    return bool(fields.get("created") and fields.get("canceled")) and reason.endswith(_TOKEN_ERROR_TEXTS)

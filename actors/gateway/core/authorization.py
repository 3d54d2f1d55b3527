"""Turns the credentials of a request into the identity that is sent with it to the store.

Permissions for keys are checked by the store, when a command is applied or a read is served. This module only decides
about requests that do not reach the store. It keeps a copy of a part of the auth store: whether authentication is
enabled, the auth revision, the users with the role root, and the tokens.
Invariant: this copy never becomes older, also while a restarted applier replays the log.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Final, Protocol

from actors.gateway.core.credentials import Credentials
from actors.gateway.core.methods import RequiredAccess
from actors.gateway.core.sharing import NODE
from protocol.caller import NO_IDENTITY, Identity
from protocol.errors import ClientError, ErrorCode
from protocol.messages.gateway_applier import AuthChanged
from protocol.types import COUNT_MAX, Index, Millis
from storage.auth.permissions import needs_root

_NODE_IDENTITY: Final = Identity("", -1)
"""A user without any permission."""


class Tokens(Protocol):
    """What simple and signed tokens have in common."""

    password_ids: dict[str, str]
    has_branched: bool
    """Both as in `AuthChanged`."""

    def identity(self, token: str, auth_revision: int, now: Millis) -> Identity | None:
        """Return the user of a token, or None if it is invalid; a simple token gets the revision `auth_revision`."""
        ...

    def on_token_changes(self, changes: Sequence[tuple[str, str]], now: Millis) -> None: ...

    def is_not_applied_yet(self, token: str, applied: int) -> bool:
        """Return whether an entry after `applied` may assign this token."""
        ...


class Authorization:
    """This gateway's copy of the auth store."""

    def __init__(self, tokens: Tokens) -> None:
        self.tokens = tokens
        self.enabled = False
        self.revision = 0
        self.root_users: frozenset[str] = frozenset()
        self.must_authorize = True
        """Whether each request needs `authorize`: authentication is enabled, or that is not known yet.

        Otherwise only requests with a token need it: the token can come from a member that has applied more entries.
        """
        self.is_current = False
        """Whether the copy is as new as before the last restart."""
        self.on_restricted: Callable[[Collection[str] | None], None] = lambda _users: None
        """Called with the users whose earlier permits no longer hold; None stands for all."""
        self._applied = Index(0)
        self._refuses_plain_tokens = False

    def on_changed(self, message: AuthChanged, now: Millis) -> None:
        """Update the copy of the auth store."""
        if message.applied < self._applied:
            return
        has_missed = 0 < self.revision < message.restricted_since  # a snapshot skips changes
        is_for_all = has_missed or (self.revision > 0 and not self.enabled)
        self._applied = message.applied
        self.enabled = message.enabled
        self.must_authorize = message.enabled or not self.is_current
        self.revision, self.tokens.has_branched = message.revision, message.has_branched
        if message.has_all_users:
            self.tokens.password_ids = {}
        for user, password_id in message.password_ids.items():
            self.tokens.password_ids[user] = password_id
            if not password_id:
                del self.tokens.password_ids[user]
        self.root_users = frozenset(message.root_users)
        # Old backups have the plain tokens. That is state and no token change, because a snapshot skips those.
        if has_missed or (message.refuses_plain_tokens and not self._refuses_plain_tokens):
            self.tokens.on_token_changes([("", "")], now)
        self._refuses_plain_tokens = message.refuses_plain_tokens
        self.tokens.on_token_changes(message.token_changes, now)
        if message.enabled and (is_for_all or message.restricted_users):
            self.on_restricted(None if is_for_all else frozenset(message.restricted_users))

    def on_caught_up(self) -> None:
        """Rely on the copy from now on, because the store has caught up."""
        self.is_current = True
        self.must_authorize = self.enabled

    def refusal(self, identity: Identity, kind: int) -> ErrorCode | None:
        """Return what the store would answer to a command of nobody, or of a deleted user who has a certificate.

        Such commands would fill the log of every node, and the backup.
        """
        if not identity.revision:
            return ErrorCode.USER_EMPTY
        if not identity.user or identity.user in self.tokens.password_ids:
            return None
        return ErrorCode.USER_NOT_FOUND if needs_root(kind) else ErrorCode.PERMISSION_DENIED

    def identify(self, credentials: Credentials, now: Millis) -> str:
        """Return the user if that is known by now, and let the first call or stream of a stranger count for it."""
        if self.must_authorize:
            with suppress(ClientError):
                identity = self.authorize(RequiredAccess.STORE, credentials, self._applied, now)
                return "" if identity is None else identity.user
            return ""
        if credentials.holder.is_stranger:
            credentials.holder.identify("")
        return credentials.common_name

    def authorize(
        self, required_access: RequiredAccess, credentials: Credentials, applied: Index, now: Millis
    ) -> Identity | None:
        """Return the identity of a request's user; None if the copy may be too old to tell.

        Then call again with `has_caught_up`, after catching up.

        Raises:
            ClientError: the request is refused.
        """
        if credentials.is_node:
            return _NODE_IDENTITY
        if required_access is RequiredAccess.NOTHING:
            return NO_IDENTITY
        if not self.is_current and not credentials.has_caught_up:
            unsure = bool(credentials.token or credentials.common_name) or required_access is not RequiredAccess.STORE
            return None if unsure else NO_IDENTITY
        identity = NO_IDENTITY
        if credentials.token:
            found = self.tokens.identity(credentials.token, self.revision, now)
            if found is not None:
                identity = found
            elif not credentials.has_caught_up and self.tokens.is_not_applied_yet(credentials.token, applied):
                return None
            elif self.enabled:
                raise ClientError(ErrorCode.INVALID_AUTH_TOKEN)
        elif credentials.common_name:
            # No change of rights makes a certificate old, and its client has no login with which to try again.
            identity = Identity(credentials.common_name, credentials.auth_revision or (self.revision and COUNT_MAX))
        if not self.enabled:
            return identity
        if identity.revision and credentials.holder is not NODE:
            credentials.holder.identify(identity.user)
        if required_access is not RequiredAccess.STORE and not identity.revision:
            raise ClientError(ErrorCode.USER_EMPTY)
        if required_access is RequiredAccess.ROOT and identity.user not in self.root_users:
            raise ClientError(ErrorCode.PERMISSION_DENIED)
        return identity

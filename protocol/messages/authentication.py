"""Messages between the actors of one node about authentication: permissions, tokens and passwords."""

from protocol.message import LocalMessage
from protocol.types import Index


class AuthChanged(LocalMessage):
    """State of authentication as of entry `applied`; sent before any response that depends on it.

    `root_users` are not subject to permissions. `token_changes` are the changes to tokens by this entry, in order, as
    `(user, token)`. An empty token removes all tokens of the user; an empty user removes all tokens.
    """

    applied: Index
    enabled: bool
    revision: int
    root_users: tuple[str, ...]
    token_changes: tuple[tuple[str, str], ...]


class PasswordHashFinished(LocalMessage):
    """From the gateway's worker thread to the gateway: a password is hashed or checked."""

    job_number: int
    code: int
    result: bytes

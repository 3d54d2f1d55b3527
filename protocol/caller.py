"""Identity of the user who makes a command or read, and the command that assigns a token.

Both are in logs, so their format is msgpack of plain values. A command without identity has its plain form
(`protocol.commands`), so commands do not grow while authentication is off.
Example: a put by alice at auth revision 9 has the kind `AS_USER` and as its body the msgpack of `["alice", 9, 1, put]`.
"""

from hashlib import sha256
from typing import Final, NamedTuple

import msgpack

from protocol.packer import unpack_fields

ROOT: Final = "root"
"""Name of the user that must exist, and of the role that has all permissions."""
FIRST_AUTH_REVISION: Final = 1


class Identity(NamedTuple):
    """A user, and the auth revision at which the gateway authenticated the request or the token was signed.

    Revision 0 means no user.
    """

    user: str = ""
    revision: int = 0


NO_IDENTITY: Final = Identity()
"""Identity of a request without token and client certificate."""


class IdentifiedCommand(NamedTuple):
    """A command or read with its identity; `kind` and `body` are those of the command."""

    identity: Identity
    kind: int
    body: bytes


class TokenAssignment(NamedTuple):
    """Body of `ASSIGN_TOKEN` and `ASSIGN_HASHED_TOKEN`: `user`'s password was checked at auth revision `revision`."""

    user: str
    prefix: str
    """The random part of the token, which the index of the entry follows; or that part's `hash_prefix`."""
    revision: int


def hash_prefix(prefix: str) -> str:
    """Return what logs and members keep of the random part of a token. Its 91 random bits need no salt."""
    return sha256(prefix.encode()).hexdigest()


def password_id(hashed: bytes) -> str:
    """Return what a signed token says about a password hash. Without the hash's salt, it helps no guess."""
    return sha256(hashed).hexdigest()[:16]


def hash_token(token: str) -> str:
    """Return the name under which members know a simple token. As a token, that name is invalid."""
    prefix, _, index = token.partition(".")
    return f"{hash_prefix(prefix)}.{index}"


def encode_with_identity(identity: Identity, kind: int, body: bytes) -> bytes:
    """Return the body of an `AS_USER` command."""
    packed: bytes = msgpack.packb((*identity, kind, body))
    return packed


def decode_with_identity(data: bytes) -> IdentifiedCommand:
    """Return the command and identity in `data`.

    Raises:
        Corruption: `data` has another format; the node must halt, because a member that skips it would differ.
    """
    user, revision, kind, body = unpack_fields(data, (str, int, int, bytes), "identity of a command")
    return IdentifiedCommand(Identity(user, revision), kind, body)


def encode_token_assignment(assignment: TokenAssignment) -> bytes:
    """Return the body of a command that assigns a token."""
    packed: bytes = msgpack.packb(tuple(assignment))
    return packed


def decode_token_assignment(data: bytes) -> TokenAssignment:
    """Return the token assignment in `data`.

    Raises:
        Corruption: `data` has another format.
    """
    return TokenAssignment(*unpack_fields(data, (str, str, int), "token assignment"))

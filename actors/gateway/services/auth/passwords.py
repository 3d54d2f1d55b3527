"""Hashes and checks passwords with bcrypt, and makes the random part of simple tokens.

bcrypt takes a tenth of a second by design, so threads call it, not the event loop. It releases the GIL, and all
functions here are thread-safe.
Invariant: of a verified password only a digest with a random key is kept, and is used for the same bcrypt hash only.
"""

import secrets
from hashlib import blake2b
from typing import Final, Protocol

import bcrypt

from actors.gateway.services.auth.tokens import random_prefix
from protocol.errors import ClientError, ErrorCode

PASSWORD_BYTES_MAX: Final = 72
"""bcrypt ignores further bytes."""
VERIFIED_PASSWORDS_MAX: Final = 1000
"""Verified passwords that are not hashed again. After a token's end many clients authenticate at the same time; without
this they would wait for each other."""


class Passwords(Protocol):
    """Operations on passwords, and random prefixes; the simulator replaces them with fast deterministic ones."""

    def hash(self, password: str) -> bytes:
        """Return a new hash.

        Raises:
            ClientError: the password is too long.
        """
        ...

    def matches(self, password: str, hashed: bytes) -> bool:
        """Return whether `hashed` is a hash of this password."""
        ...

    def has_verified(self, password: str, hashed: bytes) -> bool:
        """Return whether `matches` would return True without hashing, because it did before."""
        ...

    def token_prefix(self) -> str: ...


class BcryptPasswords:
    """`Passwords` with bcrypt and the system's random numbers."""

    def __init__(self, cost: int) -> None:
        self._cost = cost
        self._key = secrets.token_bytes(32)
        self._verified_digests: dict[bytes, bytes] = {}
        """By stored hash, a keyed digest of the password that matched it."""

    def hash(self, password: str) -> bytes:
        """See `Passwords`; the format is the same as etcd's."""
        raw = password.encode()
        if len(raw) > PASSWORD_BYTES_MAX:
            raise ClientError(ErrorCode.PASSWORD_TOO_LONG)
        return bcrypt.hashpw(raw, bcrypt.gensalt(self._cost, prefix=b"2a"))

    def matches(self, password: str, hashed: bytes) -> bool:
        """See `Passwords`; like etcd's library, ignore all but the first 72 bytes."""
        if self.has_verified(password, hashed):
            return True
        raw = password.encode()[:PASSWORD_BYTES_MAX]
        try:
            right = bcrypt.checkpw(raw, hashed)
        except ValueError:  # the stored value is not a bcrypt hash
            return False
        if right:
            if len(self._verified_digests) >= VERIFIED_PASSWORDS_MAX:
                self._verified_digests.clear()
            self._verified_digests[hashed] = self._digest(raw)
        return right

    def has_verified(self, password: str, hashed: bytes) -> bool:
        known = self._verified_digests.get(hashed)
        return known is not None and secrets.compare_digest(known, self._digest(password.encode()[:PASSWORD_BYTES_MAX]))

    def _digest(self, raw: bytes) -> bytes:
        return blake2b(raw, key=self._key).digest()

    def token_prefix(self) -> str:
        return random_prefix()

"""Simple tokens: random names for users, assigned by entries of the log and kept in each member's memory.

Invariants: a token expires when it has not been used for its time to live; over `TOKENS_MAX` the least recently used
tokens are removed; only hashes are kept, and what a client shows is hashed, so a hash from a log is no token.
"""

import secrets
import string
from collections.abc import Sequence
from typing import Final

from protocol.caller import Identity, hash_token
from protocol.types import Millis

TOKENS_MAX: Final = 100_000
RANDOM_CHARS: Final = 16
TOKEN_CHARS_MAX: Final = 128
"""Longer tokens are invalid without being hashed: a client can send one once, and use it for many requests."""


def random_prefix() -> str:
    """Return the random part of a new token. The index of the entry that assigns the token follows it."""
    return "".join(secrets.choice(string.ascii_letters) for _ in range(RANDOM_CHARS))


class SimpleTokens:
    """The tokens of all users; each use of one restarts its time to live."""

    def __init__(self, ttl_ms: int) -> None:
        self.password_ids: dict[str, str] = {}
        self.has_branched = False
        self._ttl_ms = ttl_ms
        self._tokens: dict[str, tuple[str, Millis]] = {}
        """User and expiry by `hash_token`, the earliest expiry first."""

    def __len__(self) -> int:
        return len(self._tokens)

    def identity(self, token: str, auth_revision: int, now: Millis) -> Identity | None:
        if len(token) > TOKEN_CHARS_MAX or not token.isascii():
            return None
        hashed = hash_token(token)
        known = self._tokens.pop(hashed, None)
        if known is None or known[1] <= now:
            return None
        user = known[0]
        self._tokens[hashed] = (user, Millis(now + self._ttl_ms))
        return Identity(user, auth_revision)

    def on_token_changes(self, changes: Sequence[tuple[str, str]], now: Millis) -> None:
        for user, token in changes:
            if token:
                self._tokens.pop(token, None)
                self._tokens[token] = (user, Millis(now + self._ttl_ms))
            elif user:
                self._tokens = {name: known for name, known in self._tokens.items() if known[0] != user}
            else:
                self._tokens.clear()
        tokens = self._tokens
        while tokens:
            oldest = next(iter(tokens))
            if tokens[oldest][1] > now and len(tokens) <= TOKENS_MAX:
                break
            del tokens[oldest]

    def is_not_applied_yet(self, token: str, applied: int) -> bool:
        prefix, dot, index = token.partition(".")
        return bool(prefix and dot) and index.isascii() and index.isdigit() and len(index) < 20 and int(index) > applied

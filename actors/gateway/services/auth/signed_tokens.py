"""Signed tokens: JSON web tokens, which every member with the key can verify without the log.

Invariant: only the configured signing method is accepted, whatever the token's header says.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import jwt
import jwt.types
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import load_pem_private_key, load_pem_public_key
from cryptography.x509 import load_pem_x509_certificate

from config.auth import TokenOptions
from protocol.caller import Identity, password_id
from protocol.errors import ConfigError
from protocol.types import Millis

VERIFIED_TOKENS_MAX: Final = 10_000
"""Verified tokens that are kept, so that their signature is not checked again."""
TOKEN_CHARS_MAX: Final = 8192
"""Longer tokens are invalid."""
_DECODE_OPTIONS: Final[jwt.types.Options] = {
    "verify_exp": False,
    "verify_nbf": False,
    "verify_aud": False,
    "verify_iat": False,
    "verify_iss": False,
    "verify_sub": False,
    "verify_jti": False,
}
"""PyJWT checks the signature only. `identity` checks `exp` and `nbf` with its own clock; etcd checks no other claim."""


class _Verified(NamedTuple):
    identity: Identity
    expires_at_s: float
    not_before_s: float
    password_id: object


class SignedTokens:
    """JSON web tokens, as etcd makes them: claims `username`, `revision` and `exp`.

    They also have `password_id`, because a rollback or a restore repeats auth revisions.
    """

    def __init__(self, options: TokenOptions, wall_s: Callable[[], float]) -> None:
        """Load the keys.

        Args:
            options: method, key files and time to live.
            wall_s: returns the Unix time in seconds; tokens come from other machines, so monotonic clocks do not work.

        Raises:
            ConfigError: a key cannot be read, or does not fit the method or the other key.
        """
        self.ttl_s = options.ttl_s
        self.password_ids: dict[str, str] = {}
        self.has_branched = False
        self._wall_s = wall_s
        self._private, self._public = _load_keys(options)
        self._verified: dict[str, _Verified] = {}
        self._ahead = ""

    @property
    def can_sign(self) -> bool:
        return self._private is not None

    def sign(self, user: str, auth_revision: int, hashed: bytes) -> str:
        """Return a new token for the password with this hash; slow, and safe to call from any thread."""
        expires_at_s = int(self._wall_s() + self.ttl_s)
        claims = {"username": user, "revision": auth_revision, "exp": expires_at_s, "password_id": password_id(hashed)}
        assert self._private is not None, "it can sign"
        return jwt.encode(claims, self._private)

    def identity(self, token: str, auth_revision: int, now: Millis) -> Identity | None:
        """See `actors.gateway.services.auth.tokens.Tokens`; the identity has the auth revision in the token."""
        wall_s = self._wall_s()
        known = self._verified.get(token)
        if known is None:
            known = self._verify(token)
            if known is None:
                return None
            while len(self._verified) >= VERIFIED_TOKENS_MAX:
                del self._verified[next(iter(self._verified))]
            self._verified[token] = known
        if not known.not_before_s <= wall_s < known.expires_at_s:
            return None
        if known.identity.revision > auth_revision:  # the store could not tell that it is older than a new password
            self._ahead = token
            return None
        if known.password_id is None:  # of etcd or release 0.3; or of the issuer that a member without a key needs
            return None if self.has_branched and self.can_sign else known.identity
        return known.identity if known.password_id == self.password_ids.get(known.identity.user) else None

    def on_token_changes(self, changes: Sequence[tuple[str, str]], now: Millis) -> None:
        """Do nothing: a signed token is valid until it expires; the store checks its auth revision."""

    def is_not_applied_yet(self, token: str, applied: int) -> bool:
        """Return whether `identity` has just refused it for an auth revision that this member has not reached."""
        return token == self._ahead

    def _verify(self, token: str) -> _Verified | None:
        if len(token) > TOKEN_CHARS_MAX:
            return None
        try:
            claims = jwt.decode(token, self._public, options=_DECODE_OPTIONS)
            user, revision = claims["username"], claims["revision"]
            if not isinstance(user, str) or isinstance(revision, bool) or not isinstance(revision, int | float):
                return None
            user.encode()
            identity = Identity(user, int(revision))
            not_before_s, expires_at_s = float(claims.get("nbf", 0)), float(claims.get("exp", "inf"))
        except jwt.PyJWTError, KeyError, ValueError, OverflowError, TypeError:
            return None
        verified = _Verified(identity, expires_at_s, not_before_s, claims.get("password_id"))
        return verified if 0 <= identity.revision < 1 << 63 else None


def _load_keys(options: TokenOptions) -> tuple[jwt.Key | None, jwt.Key]:
    """Return the keys for signing and for verifying, bound to the method; the first is None without a private key."""
    method = options.sign_method
    try:
        if method.startswith("HS"):
            secret = jwt.Key.from_secret(_read(options.private_key), method)
            return secret, secret
        public = _public_key(_read(options.public_key)) if options.public_key else None
        if not options.private_key:
            return None, _checked_key(public, method, options.public_key)
        private: Any = load_pem_private_key(_read(options.private_key), None)
        if public is not None and public != private.public_key():
            raise ConfigError("auth.token: the public key does not belong to the private key")
        own = _checked_key(private.public_key(), method, options.private_key)
        return jwt.Key.load(private, method), own
    except (ValueError, TypeError, UnsupportedAlgorithm, jwt.InvalidKeyError) as error:
        raise ConfigError(f"auth.token: a key file has no usable key: {error}") from error


def _read(path: str) -> bytes:
    try:
        with open(path, "rb") as file:  # noqa: PTH123 - the only file a gateway reads, once
            return file.read()
    except OSError as error:
        raise ConfigError(f"auth.token: {path}: cannot be read: {error.strerror}") from error


def _public_key(pem: bytes) -> Any:
    if b"BEGIN CERTIFICATE" in pem:
        return load_pem_x509_certificate(pem).public_key()
    return load_pem_public_key(pem)


def _checked_key(key: Any, method: str, path: str) -> jwt.Key:
    kind: type[Any] = {"RS": rsa.RSAPublicKey, "PS": rsa.RSAPublicKey, "ES": ec.EllipticCurvePublicKey}.get(
        method[:2], ed25519.Ed25519PublicKey
    )
    if not isinstance(key, kind):
        raise ConfigError(f"auth.token: the key in {path} does not fit the method {method}")
    return jwt.Key.load(key, method)

"""Simple and signed tokens, and the option that configures them."""

from collections.abc import Callable
from itertools import product
from pathlib import Path

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from actors.gateway.services.auth.signed_tokens import SignedTokens
from actors.gateway.services.auth.tokens import TOKENS_MAX, SimpleTokens
from config.auth import TokenOptions, parse_token_options
from config.cluster import AuthConfig
from protocol.caller import Identity, hash_token, password_id
from protocol.errors import ConfigError
from protocol.types import Millis

NOON_S = 1_800_000_000.0
HASH = b"of her password"


def at(now: int) -> Millis:
    return Millis(now)


def test_simple_token_expires_after_its_last_use() -> None:
    """See etcd-semantics, rule 63."""
    tokens = SimpleTokens(ttl_ms=1000)
    tokens.on_token_changes([("alice", hash_token("a.1"))], at(0))
    assert tokens.identity("a.1", 7, at(900)) == Identity("alice", 7)
    assert tokens.identity("a.1", 8, at(1800)) == Identity("alice", 8)
    assert tokens.identity("a.1", 8, at(2800)) is None
    assert tokens.identity("a.1", 8, at(2801)) is None
    assert tokens.identity("b.1", 8, at(0)) is None


def test_only_the_token_itself_is_valid() -> None:
    tokens = SimpleTokens(ttl_ms=1000)
    tokens.on_token_changes([("alice", hash_token("a.1"))], at(0))
    for other in (hash_token("a.1"), "a.2", "a", "a.1.", "\ud800.1"):
        assert tokens.identity(other, 7, at(1)) is None
    assert tokens.identity("a.1", 7, at(1))


def test_token_changes_apply_in_order() -> None:
    """An empty token removes those of one user assigned before; an empty user removes all."""
    tokens = SimpleTokens(ttl_ms=1000)
    changes = [("alice", "a.1"), ("bob", "b.2"), ("alice", "c.3"), ("alice", ""), ("alice", "d.4")]
    tokens.on_token_changes([(user, token and hash_token(token)) for user, token in changes], at(0))
    alive = [name for name in ("a.1", "b.2", "c.3", "d.4") if tokens.identity(name, 1, at(1))]
    assert alive == ["b.2", "d.4"]
    tokens.on_token_changes([("", "")], at(2))
    assert len(tokens) == 0


@pytest.mark.slow
def test_least_recently_used_token_is_removed_over_the_limit() -> None:
    tokens = SimpleTokens(ttl_ms=1000)
    tokens.on_token_changes([("u", hash_token(f"t.{number}")) for number in range(TOKENS_MAX)], at(0))
    assert tokens.identity("t.0", 1, at(1))
    tokens.on_token_changes([("u", "new.1")], at(2))
    assert len(tokens) == TOKENS_MAX
    assert tokens.identity("t.0", 1, at(3))
    assert tokens.identity("t.1", 1, at(3)) is None
    tokens.on_token_changes([("u", "late.1")], at(5000))
    assert len(tokens) == 1


@pytest.mark.parametrize("token", ["", "x", "x.", ".9", "x.y", "x.-9", "x.9.9", "x.٣", "x." + "9" * 30])
def test_malformed_token_is_not_waited_for(token: str) -> None:
    """Only a prefix, a dot and the index of a later entry can be a token that is not applied yet."""
    assert not SimpleTokens(1000).is_not_applied_yet(token, 8)
    assert SimpleTokens(1000).is_not_applied_yet("x.9", 8)
    assert not SimpleTokens(1000).is_not_applied_yet("x.8", 8)


# --- signed tokens ---------------------------------------------------------------------------------

KEYS = {
    "RS256": lambda: rsa.generate_private_key(65537, 2048),
    "PS384": lambda: rsa.generate_private_key(65537, 2048),
    "ES256": lambda: ec.generate_private_key(ec.SECP256R1()),
    "EdDSA": ed25519.Ed25519PrivateKey.generate,
}


def signed_tokens(option: str, wall_s: Callable[[], float]) -> SignedTokens:
    tokens = SignedTokens(parse_token_options(option), wall_s)
    tokens.password_ids = {"alice": password_id(HASH)}
    return tokens


class Keys:
    """Key files for a signing method."""

    def __init__(self, directory: Path, method: str) -> None:
        self.method = method
        key = KEYS[method]()
        self.private, self.public = directory / f"{method}.key", directory / f"{method}.pub"
        self.private.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        self.public.write_bytes(key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo))

    def forge(self, **claims: object) -> str:
        """Return a signed token with any claims."""
        return jwt.encode(claims, jwt.Key.load(self.private.read_bytes(), self.method))

    def tokens(self, *, private: bool = True, public: bool = True, wall_s: float = NOON_S) -> SignedTokens:
        parts = [f"jwt,sign-method={self.method},ttl=10m"]
        parts += [f"priv-key={self.private}"] * private + [f"pub-key={self.public}"] * public
        return signed_tokens(",".join(parts), lambda: wall_s)


@pytest.mark.parametrize("method", KEYS)
def test_signed_token_is_verified_with_the_public_key(tmp_path: Path, method: str) -> None:
    """It has user and auth revision (etcd-semantics, rule 63)."""
    keys = Keys(tmp_path, method)
    signer, verifier = keys.tokens(), keys.tokens(private=False)
    assert (signer.can_sign, verifier.can_sign) == (True, False)
    token = signer.sign("alice", 7, HASH)
    claims = jwt.decode(token, options={"verify_signature": False})
    assert claims == {"username": "alice", "revision": 7, "exp": int(NOON_S) + 600, "password_id": password_id(HASH)}
    for _ in range(2):
        assert verifier.identity(token, 99, at(0)) == Identity("alice", 7)
    assert keys.tokens(public=False).identity(token, 99, at(0)) == Identity("alice", 7)


@pytest.mark.parametrize("password_ids", [{"alice": password_id(b"another")}, {"bob": password_id(HASH)}])
def test_signed_token_ends_with_its_password_although_the_auth_revision_is_repeated(
    tmp_path: Path, password_ids: dict[str, str]
) -> None:
    tokens = Keys(tmp_path, "ES256").tokens()
    token = tokens.sign("alice", 9, HASH)
    assert tokens.identity(token, 9, at(0))
    tokens.password_ids = password_ids
    assert tokens.identity(token, 9, at(0)) is None


@pytest.mark.parametrize(("has_branched", "signs"), list(product([False, True], repeat=2)))
def test_signed_token_of_etcd_outlives_no_restore_where_clients_can_log_in_again(
    tmp_path: Path, *, has_branched: bool, signs: bool
) -> None:
    keys = Keys(tmp_path, "ES256")
    tokens = keys.tokens(private=signs)
    tokens.has_branched = has_branched
    assert (tokens.identity(keys.forge(username="alice", revision=9), 9, at(0)) is None) == (has_branched and signs)


def test_signed_token_of_a_later_auth_revision_is_awaited_and_not_believed(tmp_path: Path) -> None:
    tokens = Keys(tmp_path, "ES256").tokens()
    token = tokens.sign("alice", 9, HASH)
    assert (tokens.identity(token, 8, at(0)), tokens.is_not_applied_yet(token, 1)) == (None, True)
    assert not tokens.is_not_applied_yet("another", 1)


def test_verified_token_expires(tmp_path: Path) -> None:
    """`exp` and `nbf` are checked at each use."""
    keys = Keys(tmp_path, "EdDSA")
    now = [NOON_S]
    verifier = signed_tokens(f"jwt,sign-method=EdDSA,pub-key={keys.public}", lambda: now[0])
    token = keys.tokens().sign("alice", 7, HASH)
    assert verifier.identity(token, 7, at(0)) == Identity("alice", 7)
    now[0] += 600
    assert verifier.identity(token, 7, at(0)) is None
    now[0] = NOON_S
    early = keys.forge(username="alice", revision=7, nbf=NOON_S + 1)
    assert verifier.identity(early, 7, at(0)) is None
    now[0] += 2
    assert verifier.identity(early, 7, at(0)) == Identity("alice", 7)


def test_invalid_signed_tokens_have_no_identity(tmp_path: Path) -> None:
    """Other keys and methods, no signature, missing or wrong claims, and other text."""
    keys = Keys(tmp_path, "ES256")
    verifier = keys.tokens(private=False)
    right = {"username": "alice", "revision": 7}
    assert verifier.identity(keys.forge(**right), 7, at(0)) == Identity("alice", 7)
    (tmp_path / "other").mkdir()
    forged = [
        Keys(tmp_path / "other", "ES256").forge(**right),
        Keys(tmp_path / "other", "EdDSA").forge(**right),
        jwt.encode(right, None, algorithm="none"),
        jwt.encode(right, jwt.Key.load("x" * 64, "HS256")),
        keys.forge(username="alice"),
        keys.forge(revision=7),
        keys.forge(username=5, revision=7),
        keys.forge(username="alice", revision="7"),
        keys.forge(username="alice", revision=True),
        keys.forge(username="alice", revision=-1),
        keys.forge(username="alice", revision=1e300),
        keys.forge(username="\ud800", revision=7),
        keys.forge(**right, exp="soon"),
        keys.forge(**right, exp=NOON_S - 1),
        keys.forge(**right) + "x",
        keys.forge(**right, more="x" * 9000),
        "rubbish",
        "a.b.c",
    ]
    for token in forged:
        assert verifier.identity(token, 7, at(0)) is None, token


def test_hs256_uses_the_private_key_file_as_secret(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_bytes(b"s" * 32)
    tokens = signed_tokens(f"jwt,sign-method=HS256,priv-key={secret}", lambda: NOON_S)
    assert tokens.identity(tokens.sign("alice", 7, HASH), 7, at(0)) == Identity("alice", 7)


def test_unusable_key_files_are_refused(tmp_path: Path) -> None:
    """A missing file, a key of another type, a file without a key, and two keys that do not belong together."""
    one = Keys(tmp_path, "ES256")
    (tmp_path / "other").mkdir()
    other = Keys(tmp_path / "other", "ES256")
    rubbish = tmp_path / "rubbish"
    rubbish.write_text("rubbish")
    for text, reason in (
        (f"jwt,sign-method=ES256,pub-key={tmp_path}/none", "cannot be read"),
        (f"jwt,sign-method=RS256,pub-key={one.public}", "does not fit the method RS256"),
        (f"jwt,sign-method=RS256,priv-key={one.private}", "does not fit the method RS256"),
        (f"jwt,sign-method=ES256,priv-key={rubbish}", "no usable key"),
        (f"jwt,sign-method=ES256,priv-key={one.private},pub-key={other.public}", "does not belong"),
    ):
        with pytest.raises(ConfigError, match=reason):
            SignedTokens(parse_token_options(text), lambda: NOON_S)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "neither"),
        ("simple,ttl=5m", "neither"),
        ("jwt", "sign-method must be"),
        ("jwt,sign-method=none,priv-key=k", "sign-method must be"),
        ("jwt,sign-method=HS256,pub-key=k", "needs priv-key"),
        ("jwt,sign-method=ES256", "is missing"),
        ("jwt,sign-method=ES256,priv-key=k,ttl=5", "is not a duration"),
        ("jwt,sign-method=ES256,priv-key=k,ttl=0s", "greater than 0"),
        ("jwt,sign-method=ES256,priv-key=k,priv-key=k", "twice"),
        ("jwt,sign-method=ES256,priv-key=k,kid=1", "unknown option 'kid'"),
    ],
)
def test_invalid_auth_token_option_is_refused(text: str, reason: str) -> None:
    """The format is that of etcd's `--auth-token`."""
    with pytest.raises(ValueError, match=reason):
        parse_token_options(text)


def test_auth_token_option_is_parsed() -> None:
    """Durations have Go's format; the default is five minutes."""
    text = "jwt,pub-key=a.pub,priv-key=a.key,sign-method=RS512,ttl=1h30m0.5s"
    assert parse_token_options(text) == TokenOptions("jwt", "RS512", "a.pub", "a.key", 5400.5)
    assert parse_token_options("jwt,pub-key=a.pub,sign-method=PS256").ttl_s == 300
    assert parse_token_options("simple") == TokenOptions()


def test_relative_key_files_are_those_of_the_directory_in_which_the_node_was_started() -> None:
    options = parse_token_options(AuthConfig(token="jwt,pub-key=a.pub,priv-key=/b.key,sign-method=RS256").token)
    assert (options.public_key, options.private_key) == (str(Path.cwd() / "a.pub"), "/b.key")

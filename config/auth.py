"""Parser for etcd's `--auth-token`: the kind of authentication tokens and its options.

Example: `jwt,pub-key=app.pub,priv-key=app.key,sign-method=RS256,ttl=10m`.
"""

from typing import Final, NamedTuple

from protocol.durations import duration_s

SIMPLE: Final = "simple"
JWT: Final = "jwt"
SIGN_METHODS: Final = (*(f"{family}{bits}" for family in ("RS", "PS", "ES", "HS") for bits in (256, 384, 512)), "EdDSA")
DEFAULT_SIGNED_TTL_S: Final = 300.0
_OPTIONS: Final = frozenset({"pub-key", "priv-key", "sign-method", "ttl"})


class TokenOptions(NamedTuple):
    """The parsed flag. Only signed tokens use the fields after `kind`."""

    kind: str = SIMPLE
    sign_method: str = ""
    public_key: str = ""
    private_key: str = ""
    ttl_s: float = DEFAULT_SIGNED_TTL_S


def parse_token_options(text: str) -> TokenOptions:
    """Return the parsed options.

    Raises:
        ValueError: the text is not valid; the message says what is expected.
    """
    kind, *pairs = text.split(",")
    given: dict[str, str] = {}
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if not equals or "=" in value or name in given or not value:
            raise ValueError(f"{pair!r} is not name=value, or occurs twice")
        given[name] = value
    if kind == SIMPLE and not given:
        return TokenOptions()
    if kind != JWT:
        raise ValueError(f"{text!r} is neither 'simple' nor 'jwt,sign-method=…,pub-key=…,priv-key=…,ttl=…'")
    unknown = sorted(given.keys() - _OPTIONS)
    if unknown:
        raise ValueError(f"unknown option {unknown[0]!r}; supported are {', '.join(sorted(_OPTIONS))}")
    method = given.get("sign-method", "")
    if method not in SIGN_METHODS:
        raise ValueError(f"sign-method must be one of {', '.join(SIGN_METHODS)}, not {method!r}")
    if method.startswith("HS") and "priv-key" not in given:
        raise ValueError(f"{method} needs priv-key: the file with the shared secret")
    if not given.keys() & {"pub-key", "priv-key"}:
        raise ValueError("priv-key (to sign and verify) or pub-key (to verify only) is missing")
    ttl_s = duration_s(given["ttl"]) if "ttl" in given else DEFAULT_SIGNED_TTL_S
    if not ttl_s:
        raise ValueError(f"{given['ttl']!r} must be greater than 0")
    return TokenOptions(JWT, method, given.get("pub-key", ""), given.get("priv-key", ""), ttl_s)

"""The two authorities of a cluster with their predecessors and keys, and the tokens that let a machine join.

Invariants: a merge keeps the newest authorities and only shortens trust, so copies agree in any order of merges; the
newest authority signs, and is always trusted; an authority has the key of its certificate; whoever merges has the key
that signs for members before or after the merge, so a thief of an older key cannot do so unnoticed.
"""

import hashlib
import hmac
import json
import math
import re
import secrets
import ssl
import time
from bisect import bisect_left
from collections.abc import Iterable
from contextlib import suppress
from itertools import accumulate, pairwise
from typing import Final, Literal, NamedTuple, Self

from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from cryptography.x509 import BasicConstraints, Certificate, load_pem_x509_certificate
from pydantic import BaseModel, Field

from actors.tls.trust import Cas, end_line, is_issued_by, is_still_trusted, trusted_part
from actors.tls.x509 import CertificateAndKey, cross_sign, make_ca
from protocol.errors import ConfigError

AUTHORITY_BYTES_MAX: Final = 4096
TOKEN_TTL_S: Final = 3600
TOKEN_TTL_S_MAX: Final = 7 * 86400
TOKEN_TTLS_S: Final = range(TOKEN_TTL_S, TOKEN_TTL_S_MAX + 1, TOKEN_TTL_S)
CLOCK_DIFFERENCE_S_MAX: Final = 60.0
"""Between this machine and a member. Twice as much is less than `CLOCK_SKEW`, by which certificates are backdated."""
AUTHORITIES_MAX: Final = 100
"""On each side, the newest. So all fit in one message, whatever a thief has added."""
MISSED_ROTATIONS_MAX: Final = 4
DIGEST_DIGITS: Final = 32
"""Hexadecimal digits of the hash and of the secret in a token: 128 bits each."""
OTHER_ROTATION: Final = (
    "somebody else has begun a rotation there, and the log has the caller as authorities_received; stop or cut "
    "off that machine, and run this command again"
)

Side = Literal["clients", "members"]
SIDES: Final[tuple[Side, ...]] = ("clients", "members")
_CERTIFICATE: Final = re.compile(rb"(?s)-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----\n")


def fingerprint(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:DIGEST_DIGITS]


def trusted_fingerprints(bundle: bytes) -> list[str]:
    """Return those of the CAs that a port trusts now by this result of `Authorities.bundle`."""
    return [fingerprint(each) for each in _CERTIFICATE.findall(trusted_part(bundle, time.time()))]


class Authority(BaseModel):
    """One CA. Certificates and keys are PEM."""

    generation: int
    certificate: bytes
    key: bytes = Field(repr=False)
    cross_certificate: bytes
    """Its predecessor's certificate for it; empty for the first one."""
    predecessors_end_s: float | None
    """The Unix time from which older authorities are not trusted; None until all members have this one."""
    made_s: float = 0
    """The Unix time, before any grace has begun. Its certificate has no dates that would tell."""

    @classmethod
    def make(cls, side: Side, predecessor: Authority | None = None) -> Self:
        # Only a rotation ends it. A certificate from a wrong clock is renewed, but nothing could renew its CA.
        pair = make_ca(f"actd {side} {secrets.token_hex(4)}", None, path_length=None)
        cross = cross_sign(predecessor.pair, pair).public_bytes(Encoding.PEM) if predecessor else b""
        return cls(
            generation=predecessor.generation + 1 if predecessor else 1,
            certificate=pair.certificate_pem,
            key=pair.key_pem,
            cross_certificate=cross,
            predecessors_end_s=None if predecessor else 0,
            made_s=time.time(),
        )

    @property
    def pair(self) -> CertificateAndKey:
        key = load_pem_private_key(self.key, password=None)
        assert isinstance(key, EllipticCurvePrivateKey), "`make` has made the key"
        return CertificateAndKey(load_pem_x509_certificate(self.certificate), key)

    def check(self) -> None:
        """Raise `ConfigError` unless `make` can have made it, or `ValueError` if it is unreadable."""
        key, certificate = load_pem_private_key(self.key, password=None), load_pem_x509_certificate(self.certificate)
        if not isinstance(key, EllipticCurvePrivateKey) or key.public_key() != certificate.public_key():
            raise ConfigError("an authority has another key than its certificate")
        is_ca = any(isinstance(each.value, BasicConstraints) and each.value.ca for each in certificate.extensions)
        is_alone = certificate.public_bytes(Encoding.PEM) == self.certificate
        # The number of the signature's unused bits is the only byte that no signature covers and no parser checks.
        is_alone &= certificate.public_bytes(Encoding.DER).endswith(b"\0" + certificate.signature)
        if not is_ca or not is_alone or len(self.model_dump_json()) > AUTHORITY_BYTES_MAX:
            raise ConfigError("an authority must be one small certificate of a CA")

    @property
    def predecessors_end(self) -> float:
        return math.inf if self.predecessors_end_s is None else self.predecessors_end_s


def _cas(authorities: Iterable[Authority]) -> Cas:
    return frozenset(ssl.PEM_cert_to_DER_cert(each.certificate.decode()) for each in authorities)


class Token(NamedTuple):
    """Lets a new machine and the members recognize each other."""

    authority: str
    """The fingerprint of the members' authority."""
    end_s: int
    secret: str

    @classmethod
    def parse(cls, text: str) -> Self:
        """Raise `ConfigError` if `text` is not a token."""
        digest = f"([0-9a-f]{{{DIGEST_DIGITS}}})"
        parts = re.fullmatch(rf"{digest}\.([0-9]{{1,12}})\.{digest}", text.strip())
        if parts is None:
            raise ConfigError("this is not a whole token; copy the line that `actd token` prints on a member")
        return cls(parts[1], int(parts[2]), parts[3])

    @property
    def text(self) -> str:
        return f"{self.authority}.{self.end_s}.{self.secret}"


class Caller(NamedTuple):
    """Who has connected to a keeper, as the handshake has shown it."""

    host: str
    name: str
    """The common name; empty without a certificate."""
    side: Side
    certificate: bytes
    """In DER."""
    cas: Cas
    """Those that the handshake has trusted."""


class Authorities(BaseModel):
    """The authorities that a cluster has had, by side, the oldest first."""

    lifetime_s: float
    """Of the certificates that they issue."""
    sides: dict[Side, list[Authority]]

    @classmethod
    def make(cls, lifetime_s: float) -> Self:
        return cls(lifetime_s=lifetime_s, sides={side: [Authority.make(side)] for side in SIDES})

    @classmethod
    def from_file(cls, data: bytes) -> Self | None:
        """Return the authorities of a file; None if it is damaged. One of release 0.3 has no checksum."""
        try:
            parsed, written = cls.model_validate_json(data), json.loads(data)
            checksum = written.pop("checksum", None)
            for each in [each for side in SIDES for each in parsed._trusted(side)] if checksum is None else ():
                each.check()
                each.pair.certificate.verify_directly_issued_by(each.pair.certificate)
        except Exception:  # noqa: BLE001 - `cryptography` has no list of its errors, and pydantic's contain keys
            return None
        return parsed if checksum in (None, fingerprint(json.dumps(written).encode())) else None

    def to_file(self) -> bytes:
        """A flipped bit could make an ended authority the signer, or extend its trust. So there is a checksum."""
        written = self.model_dump(mode="json")
        return json.dumps(written | {"checksum": fingerprint(json.dumps(written).encode())}, indent=2).encode()

    def signer(self, side: Side) -> Authority:
        return self.sides[side][-1]

    def certificates(self) -> list[bytes]:
        """Return the certificates of all authorities for members. They tell one cluster from another."""
        return [each.certificate for each in self.sides["members"]]

    def _trusted(self, side: Side) -> list[Authority]:
        """Return the authorities that are trusted now, the newest first."""
        trusted = []
        for each in reversed(self.sides[side]):
            trusted.append(each)
            if each.predecessors_end <= time.time():
                break
        return trusted

    def has_ended(self, certificate: bytes) -> bool:
        """Return whether a rotation has replaced this authority for members."""
        return certificate in self.certificates() and all(
            each.certificate != certificate for each in self._trusted("members")
        )

    @property
    def generations(self) -> dict[Side, int]:
        return {side: self.signer(side).generation for side in SIDES}

    def ended(self) -> set[str]:
        """Return the fingerprints of the authorities that have ended on every clock."""
        ends = [(side, at) for side in self.sides.values() for at, each in enumerate(side) if not each.predecessors_end]
        ended = {fingerprint(each.certificate) for side, at in ends for each in side[:at]}
        return {each for each in ended if not self.trusts_any({each})}  # a thief can file one under the other side

    def trusts_any(self, fingerprints: set[str]) -> bool:
        return any(fingerprint(each.certificate) in fingerprints for side in SIDES for each in self._trusted(side))

    def graces_until(self, now_s: float) -> list[Authority]:
        """Return those whose predecessors end by that Unix time, and only by the clock."""
        return [each for side in self.sides.values() for each in side if 0 < each.predecessors_end <= now_s]

    @property
    def is_rotating(self) -> bool:
        """Whether a rotation has had its first step and not its second."""
        return any(self.signer(side).predecessors_end_s is None for side in SIDES)

    def check_caller(self, caller: Caller) -> None:
        """Raise `ConfigError` if the caller's authority has ended since the handshake: a thief can wait for that."""
        if not is_still_trusted(caller.certificate, caller.cas, _cas(self._trusted(caller.side))):
            raise ConfigError("the authority of this certificate was replaced")

    def bundle(self, side: Side) -> bytes:
        """Return the content of a file of trusted CAs."""
        trusted = self._trusted(side)
        ends = accumulate((each.predecessors_end for each in trusted), min, initial=math.inf)
        return b"".join(end_line(end_s) + each.certificate for each, end_s in zip(trusted, ends, strict=False))

    def chain(self, side: Side, certificate: Certificate) -> bytes:
        """Return a certificate of the signer, with what is needed to verify it by any trusted authority.

        A member that has missed the last rotations can verify it too, and so learns that its cluster has gone on.
        """
        crosses = [each.cross_certificate for each in self._trusted(side)[:-1]]
        ended = list(pairwise(reversed(self.sides[side])))[len(crosses) :] if side == "members" else []
        for each, predecessor in ended[:MISSED_ROTATIONS_MAX]:
            with suppress(Exception):  # a thief can have written anything there
                cross = load_pem_x509_certificate(each.cross_certificate)
                cross.verify_directly_issued_by(load_pem_x509_certificate(predecessor.certificate))
                crosses.append(cross.public_bytes(Encoding.PEM))
        return certificate.public_bytes(Encoding.PEM) + b"".join(crosses)

    def merge(self, other: Authorities, sender: Caller | None = None) -> None:
        """Add `other`. If `sender` may not do that, raise `ConfigError`; this object is then to be dropped."""
        if sender is not None:
            self.check_caller(sender)
        signer = self.signer("members")
        for side, own in self.sides.items():
            distinct = {each.certificate: each for each in own}
            for each in other.sides[side]:
                # Certificates are public, and a planted key would let its owner make tokens. So a new authority must
                # have its own key, and of a known one only the end is taken.
                if each.certificate not in distinct:
                    each.check()
                known = distinct.setdefault(each.certificate, each)
                if each.predecessors_end < known.predecessors_end:
                    distinct[each.certificate] = known.model_copy(update={"predecessors_end_s": each.predecessors_end})
            own[:] = sorted(distinct.values(), key=lambda each: (each.generation, each.certificate))[-AUTHORITIES_MAX:]
        if sender is not None and not is_issued_by(sender.certificate, _cas((signer, self.signer("members")))):
            raise ConfigError(OTHER_ROTATION)

    def token(self, end_s: int, ttl_s: int = TOKEN_TTL_S) -> Token:
        """Return one that is signed for its end, and for the first of `TOKEN_TTLS_S` that covers its time."""
        step = bisect_left(TOKEN_TTLS_S, ttl_s)
        signer, signed = self.signer("members"), f"join until {end_s}{'+' * step}"
        secret = hmac.new(signer.key, signed.encode(), "sha256").hexdigest()[:DIGEST_DIGITS]
        return Token(fingerprint(signer.certificate), end_s, secret)

    def signed_ttl_s(self, token: Token) -> int:
        """Return for how long a token can have been made; 0 if it is not of the present authority."""
        return sum(each for each in TOKEN_TTLS_S if hmac.compare_digest(token.text, self.token(token.end_s, each).text))

    def check_token(self, text: str) -> None:
        """Raise `ConfigError` unless the token is valid now."""
        token = Token.parse(text)
        if not (ttl_s := self.signed_ttl_s(token)):
            raise ConfigError("the token is wrong, or older than a rotation; `actd token` on a member makes a new one")
        if token.end_s < time.time():
            raise ConfigError("the token has expired; `actd token` on a member makes a new one")
        if token.end_s > time.time() + ttl_s + TOKEN_TTL_S:  # its maker's clock was ahead
            raise ConfigError("the token ends too far in the future; set the clocks, and run `actd token` again")

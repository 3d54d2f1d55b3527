"""Settings for TLS (gRPC and HTTP clients, other members) and CURVE (ZeroMQ clients), as immutable models.

`actors.tls.contexts` and `actors.gateway.transports.zmq.curve` read the files that are named here.

Invariant: every `TlsConfig` names only versions and cipher suites that OpenSSL supports.
"""

import os.path
from typing import Final, Literal, Self

from pydantic import BaseModel, ConfigDict, Field, field_validator, model_validator

TLS13_SUITES: Final = frozenset({"TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256"})
"""Always offered with TLS 1.3: neither Go nor Python's ssl module can choose among them."""
OPENSSL_SUITES: Final = {
    "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256": "ECDHE-ECDSA-AES128-GCM-SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256": "ECDHE-RSA-AES128-GCM-SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384": "ECDHE-ECDSA-AES256-GCM-SHA384",
    "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384": "ECDHE-RSA-AES256-GCM-SHA384",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256": "ECDHE-ECDSA-CHACHA20-POLY1305",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256": "ECDHE-RSA-CHACHA20-POLY1305",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305": "ECDHE-ECDSA-CHACHA20-POLY1305",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305": "ECDHE-RSA-CHACHA20-POLY1305",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256": "ECDHE-ECDSA-AES128-SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256": "ECDHE-RSA-AES128-SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA": "ECDHE-ECDSA-AES128-SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA": "ECDHE-RSA-AES128-SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA": "ECDHE-ECDSA-AES256-SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA": "ECDHE-RSA-AES256-SHA",
    "TLS_RSA_WITH_AES_128_GCM_SHA256": "AES128-GCM-SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384": "AES256-GCM-SHA384",
    "TLS_RSA_WITH_AES_128_CBC_SHA256": "AES128-SHA256",
    "TLS_RSA_WITH_AES_128_CBC_SHA": "AES128-SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA": "AES256-SHA",
}
"""OpenSSL's name for each selectable cipher suite of Go."""
BROKEN_SUITES: Final = frozenset(
    {
        "TLS_RSA_WITH_RC4_128_SHA",
        "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
        "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
        "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
        "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    }
)
"""Suites that Go still supports and OpenSSL does not."""

TlsVersion = Literal["TLS1.2", "TLS1.3"]
_STRICT = ConfigDict(frozen=True, extra="forbid")


def _absolute(path: str) -> str:
    """Return the absolute path, because actors run in other directories."""
    return os.path.abspath(path) if path else ""  # noqa: PTH100 - does not follow links, unlike Path.resolve


class TlsConfig(BaseModel):
    """TLS of the client port.

    The keys are etcd's flags. With a certificate or `auto_tls`, the port accepts only TLS.
    """

    model_config = _STRICT

    cert_file: str = Field(
        "", description="certificate with its intermediate certificates, PEM; reloaded when it changes"
    )
    key_file: str = Field("", description="private key of the certificate, PEM, without a password")
    trusted_ca_file: str = Field(
        "", description="CAs of client certificates, PEM; as in etcd, it makes client certificates mandatory"
    )
    client_cert_auth: bool = Field(
        False, description="client certificates are mandatory; the common name is the user of calls without a token"
    )
    crl_file: str = Field("", description="revocation lists for client certificates, PEM or DER")
    allowed_cns: tuple[str, ...] = Field((), description="accepted common names of client certificates; empty: all")
    allowed_hostnames: tuple[str, ...] = Field(
        (), description="host names and IP addresses; a client certificate must be valid for one of them; empty: all"
    )
    auto_tls: bool = Field(False, description="create a self-signed certificate in <data_dir>/fixtures/client")
    self_signed_cert_validity_years: int = Field(
        1, ge=1, le=100, description="validity of the self-signed certificate in years"
    )
    tls_min_version: TlsVersion = Field("TLS1.2", description="oldest accepted version: TLS1.2 or TLS1.3")
    tls_max_version: Literal["", "TLS1.2", "TLS1.3"] = Field(
        "", description="newest accepted version; empty: the newest available"
    )
    cipher_suites: tuple[str, ...] = Field(
        (), description="cipher suites of TLS 1.2, by their Go names; empty: OpenSSL's secure ones"
    )

    @field_validator("cert_file", "key_file", "trusted_ca_file", "crl_file")
    @classmethod
    def _path(cls, value: str) -> str:
        return _absolute(value)

    @field_validator("cipher_suites")
    @classmethod
    def _suites(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        for name in value:
            if name in BROKEN_SUITES:
                raise ValueError(f"{name} is insecure and not supported by OpenSSL; remove it")
            if name not in OPENSSL_SUITES and name not in TLS13_SUITES:
                raise ValueError(f"unexpected TLS cipher suite {name!r}; supported are {', '.join(OPENSSL_SUITES)}")
        return value

    @model_validator(mode="after")
    def _relations(self) -> Self:
        if bool(self.cert_file) != bool(self.key_file):
            given, missing = ("cert_file", "key_file") if self.cert_file else ("key_file", "cert_file")
            raise ValueError(f"{given} without {missing}: set both or neither")
        if self.tls_max_version and self.tls_max_version < self.tls_min_version:
            raise ValueError(
                f"tls_max_version ({self.tls_max_version}) is older than tls_min_version ({self.tls_min_version})"
            )
        if self.tls_min_version == "TLS1.3" and self.cipher_suites:
            raise ValueError("cipher_suites are for TLS 1.2 only, and tls_min_version is TLS1.3; remove one of them")
        if self.allowed_cns and self.allowed_hostnames:
            raise ValueError("allowed_cns and allowed_hostnames are mutually exclusive; remove one of them")
        for key in ("trusted_ca_file", "client_cert_auth", "crl_file", "allowed_cns", "allowed_hostnames"):
            if getattr(self, key) and not self.enabled:
                raise ValueError(f"{key} has no effect without TLS; set cert_file and key_file, or auto_tls")
        for key in ("crl_file", "allowed_cns", "allowed_hostnames"):
            if getattr(self, key) and not self.requires_client_certificates:
                raise ValueError(f"{key} applies to client certificates; set trusted_ca_file or client_cert_auth too")
        return self

    @property
    def enabled(self) -> bool:
        return bool(self.cert_file) or self.auto_tls

    @property
    def requires_client_certificates(self) -> bool:
        """Whether clients need a valid certificate. As in etcd, either setting is sufficient."""
        return self.client_cert_auth or bool(self.trusted_ca_file)


class PeerTlsConfig(TlsConfig):
    """TLS between members, for peer URLs with https.

    The keys are etcd's flags without `peer-`. The certificate is used for both directions.
    """

    trusted_ca_file: str = Field(
        "", description="CAs of members' certificates, PEM; as in etcd, it makes these certificates mandatory"
    )
    client_cert_auth: bool = Field(False, description="members that connect must have a certificate")
    crl_file: str = Field("", description="revocation lists for members' certificates, PEM or DER")
    allowed_cns: tuple[str, ...] = Field((), description="accepted common names of members' certificates; empty: all")
    allowed_hostnames: tuple[str, ...] = Field(
        (), description="host names and IP addresses; members' certificates must be valid for one of them; empty: all"
    )
    auto_tls: bool = Field(
        False,
        description="create a self-signed certificate in <data_dir>/fixtures/peer; members do not authenticate others",
    )
    client_cert_file: str = Field("", description="another certificate for connections to members, PEM")
    client_key_file: str = Field("", description="private key of client_cert_file, PEM, without a password")
    skip_client_san_verification: bool = Field(
        False, description="accept members whose address is not in their certificate, for example behind a proxy"
    )

    @field_validator("client_cert_file", "client_key_file")
    @classmethod
    def _client_path(cls, value: str) -> str:
        return _absolute(value)

    @model_validator(mode="after")
    def _client_files(self) -> Self:
        if bool(self.client_cert_file) != bool(self.client_key_file):
            raise ValueError("client_cert_file and client_key_file belong together: set both or neither")
        return self


class CurveConfig(BaseModel):
    """CURVE of the ZeroMQ client port. With a secret key, it accepts only CURVE."""

    model_config = _STRICT

    secret_key_file: str = Field("", description="key pair of this node; create it with `actd keygen curve`")
    client_keys_dir: str = Field(
        "",
        description="public keys of accepted ZeroMQ clients; reloaded when changed; empty: only the node's own key",
    )

    @field_validator("secret_key_file", "client_keys_dir")
    @classmethod
    def _path(cls, value: str) -> str:
        return _absolute(value)

    @model_validator(mode="after")
    def _relations(self) -> Self:
        if self.client_keys_dir and not self.enabled:
            raise ValueError("client_keys_dir without secret_key_file: a node needs its own key pair")
        return self

    @property
    def enabled(self) -> bool:
        """Whether ZeroMQ clients must use CURVE."""
        return bool(self.secret_key_file)

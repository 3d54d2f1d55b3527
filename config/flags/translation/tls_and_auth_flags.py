"""Checks and translates the flags for TLS, CURVE, tokens and the cost of bcrypt."""

from typing import Any, Final

from config.cipher_suites import BROKEN_SUITES
from config.flags.flag_definition import Kind
from config.flags.flag_table import FLAGS
from config.flags.given_values import Settings
from protocol.errors import ConfigError
from protocol.urls import Address

BCRYPT_COSTS: Final = range(4, 32)
TLS_FLAGS: Final = {
    "cert_file": "cert-file",
    "key_file": "key-file",
    "trusted_ca_file": "trusted-ca-file",
    "client_cert_auth": "client-cert-auth",
    "crl_file": "client-crl-file",
    "allowed_hostnames": "client-cert-allowed-hostname",
    "auto_tls": "auto-tls",
}
PEER_TLS_FLAGS: Final = {
    "cert_file": "peer-cert-file",
    "key_file": "peer-key-file",
    "client_cert_file": "peer-client-cert-file",
    "client_key_file": "peer-client-key-file",
    "trusted_ca_file": "peer-trusted-ca-file",
    "client_cert_auth": "peer-client-cert-auth",
    "crl_file": "peer-crl-file",
    "allowed_cns": "peer-cert-allowed-cn",
    "allowed_hostnames": "peer-cert-allowed-hostname",
    "auto_tls": "peer-auto-tls",
    "skip_client_san_verification": "peer-skip-client-san-verification",
}
COMMON_TLS_FLAGS: Final = {
    "self_signed_cert_validity_years": "self-signed-cert-validity",
    "tls_min_version": "tls-min-version",
    "tls_max_version": "tls-max-version",
    "cipher_suites": "cipher-suites",
}
"""For the client URLs and the peer URLs."""
CLIENT_CERTIFICATE_FLAGS: Final = frozenset({"client-cert-auth", "client-crl-file", "client-cert-allowed-hostname"})
"""Flags that demand client certificates with certain properties."""
CURVE_FLAGS: Final = {
    "secret_key_file": "curve-secret-key-file",
    "client_keys_dir": "curve-client-keys-dir",
}


def auth_table(settings: Settings) -> dict[str, Any]:
    table: dict[str, Any] = {"token": settings.text("auth-token")}
    cost = settings.number("bcrypt-cost")
    if cost in BCRYPT_COSTS:
        table["bcrypt_cost"] = cost
    else:
        settings.warn("flag has no effect", flag=settings.source("bcrypt-cost"), value=cost, reason="not 4 to 31")
    if settings.number("auth-token-ttl"):  # 0 means the default, as in etcd
        table["token_ttl_s"] = settings.number("auth-token-ttl")
    return table


def warn_about_unused_tls_flags(settings: Settings, *, has_https: bool) -> None:
    """Warn about `COMMON_TLS_FLAGS` if the node listens on no https URL, and about insecure cipher suites."""
    if not has_https:
        for name in filter(settings.is_non_default, COMMON_TLS_FLAGS.values()):
            settings.warn("flag has no effect", flag=settings.source(name), reason="no URL is https://")
    if broken := sorted(BROKEN_SUITES.intersection(settings.parts("cipher-suites"))):
        settings.warn("insecure cipher suites are not used", flag=settings.source("cipher-suites"), suites=broken)


def peer_tls_table(settings: Settings, listeners: list[Address]) -> dict[str, Any]:
    """Return the settings for TLS between members. As in etcd, a certificate is also for the https URLs of others."""
    table = _tls_table(settings, PEER_TLS_FLAGS)
    if any(address.secure for address in listeners):
        return table
    reason = "the peer URLs are http, so members do not use certificates"
    for name in filter(settings.is_non_default, PEER_TLS_FLAGS.values()):
        settings.warn("flag has no effect", flag=settings.source(name), reason=reason)
    return table if table["cert_file"] or table["auto_tls"] else {}


def client_tls_table(settings: Settings, *, serves_https: bool) -> dict[str, Any]:
    """Return the TLS settings of the client port. Without https URLs they have no effect, as in etcd.

    Raises:
        ConfigError: client certificates are demanded, but would not be checked.
    """
    if serves_https:
        return _tls_table(settings, TLS_FLAGS)
    for name in filter(settings.is_non_default, TLS_FLAGS.values()):
        if name in CLIENT_CERTIFICATE_FLAGS:
            raise ConfigError(
                f"{settings.source(name)}={settings.text(name)}: no client URL is https://, so no certificate "
                "would be checked; use https:// in --listen-client-urls, or remove the flag"
            )
        settings.warn("flag has no effect", flag=settings.source(name), reason="no client URL is https://")
    return {}


def _tls_table(settings: Settings, flags: dict[str, str]) -> dict[str, Any]:
    table: dict[str, Any] = {}
    for key, name in (flags | COMMON_TLS_FLAGS).items():
        kind = FLAGS[name].kind
        if kind is Kind.BOOLEAN:
            table[key] = settings.boolean(name)
        elif kind is Kind.COUNT:
            table[key] = settings.number(name)
        else:
            table[key] = settings.parts(name) if kind is Kind.LIST else settings.text(name)
    table["cipher_suites"] = tuple(suite for suite in table["cipher_suites"] if suite not in BROKEN_SUITES)
    return table

"""Rows of `config.flags.flag_table` for TLS, CURVE, HTTP access and authentication."""

from typing import Final

from config.flags.flag_definition import Flag, FlagSupport, Kind

_S, _I, _R = FlagSupport.SUPPORTED, FlagSupport.IGNORED, FlagSupport.REFUSED

SECURITY_FLAGS: Final = (
    Flag("cert-file", Kind.TEXT, "", _S, "certificate of the https client URLs, PEM; reloaded when it changes"),
    Flag("key-file", Kind.TEXT, "", _S, "private key of the certificate, PEM, without a password"),
    Flag(
        "client-cert-file",
        Kind.TEXT,
        "",
        _I,
        "the JSON gateway does not connect to its own node and needs no certificate",
    ),
    Flag(
        "client-key-file",
        Kind.TEXT,
        "",
        _I,
        "the JSON gateway does not connect to its own node and needs no certificate",
    ),
    Flag(
        "client-cert-auth", Kind.BOOLEAN, "false", _S, "client certificates are mandatory; the common name is the user"
    ),
    Flag("client-crl-file", Kind.TEXT, "", _S, "revocation lists for client certificates, PEM or DER"),
    Flag(
        "client-cert-allowed-hostname",
        Kind.LIST,
        "",
        _S,
        "host names; a client certificate must be valid for one of them",
    ),
    Flag("trusted-ca-file", Kind.TEXT, "", _S, "CAs of client certificates, PEM; makes client certificates mandatory"),
    Flag("auto-tls", Kind.BOOLEAN, "false", _S, "create a self-signed certificate for the https client URLs"),
    Flag("self-signed-cert-validity", Kind.COUNT, "1", _S, "validity of the self-signed certificate in years"),
    Flag("cipher-suites", Kind.LIST, "", _S, "cipher suites of TLS 1.2, by their Go names"),
    Flag("tls-min-version", Kind.TEXT, "TLS1.2", _S, "oldest accepted version", choices=("TLS1.2", "TLS1.3")),
    Flag("tls-max-version", Kind.TEXT, "", _S, "newest accepted version", choices=("", "TLS1.2", "TLS1.3")),
    Flag("peer-cert-file", Kind.TEXT, "", _S, "certificate for https URLs of members, PEM; reloaded when it changes"),
    Flag("peer-key-file", Kind.TEXT, "", _S, "private key of the certificate, PEM, without a password"),
    Flag("peer-client-cert-file", Kind.TEXT, "", _S, "another certificate for connections to members, PEM"),
    Flag("peer-client-key-file", Kind.TEXT, "", _S, "private key of that certificate, PEM, without a password"),
    Flag("peer-client-cert-auth", Kind.BOOLEAN, "false", _S, "members that connect must have a certificate"),
    Flag("peer-trusted-ca-file", Kind.TEXT, "", _S, "CAs of members' certificates, PEM; makes these mandatory"),
    Flag("peer-cert-allowed-cn", Kind.LIST, "", _S, "accepted common names of members' certificates"),
    Flag(
        "peer-cert-allowed-hostname",
        Kind.LIST,
        "",
        _S,
        "host names; members' certificates must be valid for one of them",
    ),
    Flag("peer-auto-tls", Kind.BOOLEAN, "false", _S, "create a self-signed certificate for the https URLs of members"),
    Flag("peer-crl-file", Kind.TEXT, "", _S, "revocation lists for members' certificates, PEM or DER"),
    Flag(
        "peer-skip-client-san-verification",
        Kind.BOOLEAN,
        "false",
        _S,
        "accept members whose address is not in their certificate",
    ),
    Flag(
        "curve-secret-key-file",
        Kind.TEXT,
        "",
        _S,
        "CURVE key pair of this node, for ZeroMQ clients (actd keygen curve)",
        is_actd_only=True,
    ),
    Flag(
        "curve-client-keys-dir",
        Kind.TEXT,
        "",
        _S,
        "directory with public keys of accepted ZeroMQ clients; default: only the node's own key",
        is_actd_only=True,
    ),
    Flag(
        "allow-insecure-listen",
        Kind.BOOLEAN,
        "false",
        _S,
        "do not warn about traffic without encryption on other than loopback addresses",
        is_actd_only=True,
    ),
    Flag("cors", Kind.LIST, "*", _S, "origins that browsers accept (CORS); * or empty: all"),
    Flag("host-whitelist", Kind.LIST, "*", _S, "Host headers accepted without TLS; * or empty: all"),
    Flag("auth-token", Kind.TEXT, "simple", _S, "simple, or jwt,sign-method=…,pub-key=…,priv-key=…,ttl=…"),
    Flag("bcrypt-cost", Kind.COUNT, "10", _S, "cost of password hashes, 4 to 31; +1 doubles the time"),
    Flag("auth-token-ttl", Kind.COUNT, "300", _S, "idle time in seconds after which a simple token expires"),
)

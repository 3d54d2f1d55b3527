"""etcd's rules for the names in a certificate: allowed common names and host names."""

from collections.abc import Mapping
from ipaddress import ip_address
from typing import Any

from config.tls_and_curve_settings import TlsConfig

Certificate = Mapping[str, Any]
"""The result of `SSLObject.getpeercert`."""


class CertificateRefused(Exception):
    """OpenSSL has accepted a certificate, but we do not; `reason` is the label for the counter."""

    def __init__(self, detail: str, reason: str = "not_allowed") -> None:
        super().__init__(detail)
        self.reason = reason


def check_names(config: TlsConfig, certificate: Certificate) -> None:
    """Check a valid certificate against `allowed_cns` and `allowed_hostnames`.

    Raises:
        CertificateRefused: its names are not allowed.
    """
    name = common_name_of(certificate)
    if config.allowed_cns and name not in config.allowed_cns:
        raise CertificateRefused(f"common name {name!r} is not allowed")
    if config.allowed_hostnames and not any(covers_host(certificate, host) for host in config.allowed_hostnames):
        raise CertificateRefused(f"the certificate of {name!r} covers none of {', '.join(config.allowed_hostnames)}")


def common_name_of(certificate: Certificate) -> str:
    """Return the last common name of the subject, as Go does, or an empty string."""
    names = [value for part in certificate.get("subject", ()) for key, value in part if key == "commonName"]
    return names[-1] if names else ""


def covers_host(certificate: Certificate, host: str) -> bool:
    """Return whether the alternative names cover `host`; as in Go, the common name is ignored."""
    named = certificate.get("subjectAltName", ())
    try:
        address = ip_address(host.strip("[]"))
    except ValueError:
        return any(kind == "DNS" and _matches(pattern, host) for kind, pattern in named)
    return any(kind == "IP Address" and ip_address(value.strip()) == address for kind, value in named)


def _matches(pattern: str, host: str) -> bool:
    """Return whether a DNS name covers `host`; `*` matches exactly the first label."""
    wanted = host.lower().rstrip(".").split(".")
    given = pattern.lower().rstrip(".").split(".")
    if len(wanted) != len(given) or not all(wanted):
        return False
    return given[1:] == wanted[1:] and (given[0] == wanted[0] or (given[0] == "*" and len(given) > 1))

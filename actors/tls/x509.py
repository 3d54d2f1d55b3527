"""Creates X.509 certificates: a CA, certificates that it issues, its revocation list, and self-signed ones.

Import this module only where a certificate is created, because `cryptography` is large.

Invariants:
* keys are elliptic (P-256), which has the cheapest handshake that every TLS client supports;
* a private key is never readable by others, and files are written atomically.
"""

import os
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

ORGANIZATION: Final = "actd"
CLOCK_SKEW: Final = timedelta(minutes=5)
"""Certificates are valid from this time before their creation, for machines whose clocks are behind."""
_PEM: Final = serialization.Encoding.PEM


class CertificateAndKey(NamedTuple):
    """A certificate and its private key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    @property
    def certificate_pem(self) -> bytes:
        return self.certificate.public_bytes(_PEM)

    @property
    def key_pem(self) -> bytes:
        """The private key as PEM, without a password."""
        return self.key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


def make_ca(name: str, days: float) -> CertificateAndKey:
    """Return a new CA with the common name `name`, valid for `days`."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = _name(name)
    builder = _builder(subject, subject, key, days)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    builder = builder.add_extension(_usage(ca=True), critical=True)
    return CertificateAndKey(builder.sign(key, hashes.SHA256()), key)


def issue(
    ca: CertificateAndKey | None,
    common_name: str,
    hosts: Sequence[str],
    days: float,
    *,
    server: bool = False,
    client: bool = False,
) -> CertificateAndKey:
    """Return a new certificate, signed by `ca` or self-signed.

    Args:
        ca: the issuer; None for a self-signed certificate.
        common_name: the common name; may be empty if `hosts` are enough.
        hosts: the names and IP addresses in the certificate.
        days: the validity; zero or less creates an expired certificate.
        server: whether servers can use it.
        client: whether clients can use it; the user is `common_name`.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    subject = _name(common_name)
    builder = _builder(subject, subject if ca is None else ca.certificate.subject, key, days)
    builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    builder = builder.add_extension(_usage(ca=False), critical=True)
    purposes = [ExtendedKeyUsageOID.SERVER_AUTH] * server + [ExtendedKeyUsageOID.CLIENT_AUTH] * client
    builder = builder.add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
    if hosts:
        builder = builder.add_extension(x509.SubjectAlternativeName([_host(host) for host in hosts]), critical=False)
    if ca is not None:
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(ca.key.public_key())
        builder = builder.add_extension(issuer, critical=False)
    return CertificateAndKey(builder.sign(key if ca is None else ca.key, hashes.SHA256()), key)


def revoke(ca: CertificateAndKey, serials: Sequence[int], days: float) -> bytes:
    """Return the revocation list of `ca` as PEM, valid for `days`."""
    now = datetime.now(UTC)
    builder = x509.CertificateRevocationListBuilder().issuer_name(ca.certificate.subject)
    builder = builder.last_update(now - CLOCK_SKEW).next_update(now + timedelta(days=days))
    for serial in serials:
        revoked = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(now - CLOCK_SKEW).build()
        builder = builder.add_revoked_certificate(revoked)
    return builder.sign(ca.key, hashes.SHA256()).public_bytes(_PEM)


def load_revocation_list(pem: bytes) -> list[int]:
    """Return the serial numbers on a revocation list.

    Raises:
        ValueError: `pem` is not a revocation list.
    """
    return [entry.serial_number for entry in x509.load_pem_x509_crl(pem)]


def load_pair(cert_file: Path, key_file: Path) -> CertificateAndKey:
    """Return the certificate and key in two files.

    Raises:
        OSError: a file cannot be read.
        ValueError: a file is not PEM, has a password, or the key is not that of the certificate.
    """
    certificate = x509.load_pem_x509_certificate(cert_file.read_bytes())
    try:
        key = serialization.load_pem_private_key(key_file.read_bytes(), password=None)
    except TypeError as error:
        raise ValueError(f"{key_file} has a password") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ValueError(f"{key_file} is not an elliptic key")
    if key.public_key() != certificate.public_key():
        raise ValueError(f"{key_file} is not the key of {cert_file}")
    return CertificateAndKey(certificate, key)


def write_pair(pair: CertificateAndKey, cert_file: Path, key_file: Path) -> None:
    """Write a pair to disk: first the key, readable by its owner only."""
    write_file(key_file, pair.key_pem, 0o600)
    write_file(cert_file, pair.certificate_pem, 0o644)


def write_file(path: Path, data: bytes, mode: int) -> None:
    """Write `data` to `path` atomically, with the permissions `mode`."""
    temporary = path.with_name(f".{path.name}.new")
    temporary.unlink(missing_ok=True)
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    with os.fdopen(descriptor, "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(descriptor)
    temporary.rename(path)


def _name(common_name: str) -> x509.Name:
    parts = [x509.NameAttribute(NameOID.ORGANIZATION_NAME, ORGANIZATION)]
    if common_name:
        parts.append(x509.NameAttribute(NameOID.COMMON_NAME, common_name))
    return x509.Name(parts)


def _host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(host.strip("[]")))
    except ValueError:
        return x509.DNSName(host)


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, days: float
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    end = now + timedelta(days=days)
    public = key.public_key()
    return (
        x509.CertificateBuilder(issuer, subject, public, x509.random_serial_number())
        .not_valid_before(min(now, end) - CLOCK_SKEW)
        .not_valid_after(end)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
    )


def _usage(*, ca: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=True,
        key_encipherment=not ca,
        key_cert_sign=ca,
        crl_sign=ca,
        content_commitment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )

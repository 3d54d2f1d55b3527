"""Creates X.509 certificates: a CA, certificates that it issues, its revocation list, and self-signed ones.

Import this module only where a certificate is created, because `cryptography` is large.

Invariants:
* keys are elliptic (P-256), which has the cheapest handshake that every TLS client supports;
* a private key is never readable by others, and files are written atomically.
"""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from protocol.files import replace_file

ORGANIZATION: Final = "actd"
CLOCK_SKEW: Final = timedelta(minutes=5)
"""Certificates are valid from this time before their creation, for machines whose clocks are behind."""
ALWAYS: Final = (datetime(1970, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC))
"""The validity of a certificate that depends on no clock; its end means "no expiration" (RFC 5280, 4.1.2.5)."""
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
        return key_pem(self.key)


def key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return a private key as PEM, without a password."""
    return key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


def make_key() -> ec.EllipticCurvePrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def make_ca(name: str, days: float | None, *, path_length: int | None = 0) -> CertificateAndKey:
    """Return a new CA with the common name `name`, valid for `days` or `ALWAYS`, with at most `path_length` below."""
    key = make_key()
    subject = _name(name)
    builder = _builder(subject, subject, key.public_key(), days)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=path_length), critical=True)
    builder = builder.add_extension(_usage(ca=True), critical=True)
    return CertificateAndKey(builder.sign(key, hashes.SHA256()), key)


def cross_sign(ca: CertificateAndKey, other: CertificateAndKey) -> x509.Certificate:
    """Return a certificate with which everybody who trusts `ca` trusts the CA `other` as well."""
    builder = _builder(other.certificate.subject, ca.certificate.subject, other.key.public_key(), None)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
    return _signed_by(ca, builder.add_extension(_usage(ca=True), critical=True))


def issue(
    ca: CertificateAndKey | None,
    common_name: str,
    hosts: Sequence[str],
    days: float,
    *,
    server: bool = False,
    client: bool = False,
    is_backdated: bool = False,
) -> CertificateAndKey:
    """Return a new certificate, signed by `ca` or self-signed.

    Args:
        ca: the issuer; None for a self-signed certificate.
        common_name: the common name; may be empty if `hosts` are enough.
        hosts: the names and IP addresses in the certificate.
        days: the validity; zero or less creates an expired certificate.
        server: whether servers can use it.
        client: whether clients can use it; the user is `common_name`.
        is_backdated: it is also valid for `days` before now. A clock that is further ahead accepts no peer anyway.
    """
    key = make_key()
    issuer = _name(common_name) if ca is None else ca.certificate.subject
    builder = _leaf(
        issuer, key.public_key(), common_name, days, server=server, client=client, is_backdated=is_backdated
    )
    if hosts:
        builder = builder.add_extension(alternative_names(hosts), critical=False)
    return CertificateAndKey(builder.sign(key, hashes.SHA256()) if ca is None else _signed_by(ca, builder), key)


def alternative_names(hosts: Sequence[str]) -> x509.SubjectAlternativeName:
    return x509.SubjectAlternativeName([_host(host) for host in hosts])


def signing_request(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return a certificate signing request as PEM. It has no name: the issuer chooses that."""
    return x509.CertificateSigningRequestBuilder(_name("")).sign(key, hashes.SHA256()).public_bytes(_PEM)


def issue_for_request(ca: CertificateAndKey, request_pem: bytes, user: str, days: float) -> x509.Certificate:
    """Return a client certificate of `user` for the key in a signing request.

    Raises:
        ValueError: it is not a valid request for an elliptic key.
    """
    request = x509.load_pem_x509_csr(request_pem)
    public = request.public_key()
    if not isinstance(public, ec.EllipticCurvePublicKey) or not request.is_signature_valid:
        raise ValueError("not a signed request for an elliptic key")
    return _signed_by(ca, _leaf(ca.certificate.subject, public, user, days, server=False, client=True))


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


def time_with_life_left(certificate: x509.Certificate, part: float) -> float:
    """Return the Unix time at which `part` of a certificate's life is left: 1 is when it was issued, 0 its end."""
    issued, end = certificate.not_valid_before_utc + CLOCK_SKEW, certificate.not_valid_after_utc
    for each in certificate.extensions:
        if isinstance(each.value, x509.PrivateKeyUsagePeriod) and each.value.not_before:
            issued = each.value.not_before.replace(tzinfo=UTC)
    return end.timestamp() - part * (end - issued).total_seconds()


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
    replace_file(key_file, pair.key_pem, 0o600)
    replace_file(cert_file, pair.certificate_pem, 0o644)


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


def _leaf(
    issuer: x509.Name,
    public: ec.EllipticCurvePublicKey,
    common_name: str,
    days: float,
    *,
    server: bool,
    client: bool,
    is_backdated: bool = False,
) -> x509.CertificateBuilder:
    builder = _builder(_name(common_name), issuer, public, days, is_backdated=is_backdated)
    builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    builder = builder.add_extension(_usage(ca=False), critical=True)
    purposes = [ExtendedKeyUsageOID.SERVER_AUTH] * server + [ExtendedKeyUsageOID.CLIENT_AUTH] * client
    return builder.add_extension(x509.ExtendedKeyUsage(purposes), critical=False)


def _signed_by(ca: CertificateAndKey, builder: x509.CertificateBuilder) -> x509.Certificate:
    issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(ca.key.public_key())
    return builder.add_extension(issuer, critical=False).sign(ca.key, hashes.SHA256())


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    public: ec.EllipticCurvePublicKey,
    days: float | None,
    *,
    is_backdated: bool = False,
) -> x509.CertificateBuilder:
    builder, (begin, end) = x509.CertificateBuilder(issuer, subject, public, x509.random_serial_number()), ALWAYS
    if days is not None:
        now = datetime.now(UTC).replace(microsecond=0)
        end = now + timedelta(days=days)
        begin = min(now, end) - CLOCK_SKEW - timedelta(days=days * is_backdated)
        if is_backdated:
            builder = builder.add_extension(x509.PrivateKeyUsagePeriod(now, None), critical=False)
    builder = builder.not_valid_before(begin).not_valid_after(end)
    return builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)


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

"""The SSL contexts of a node: its certificates, versions and cipher suites, and which other certificates it accepts.

`ServerTls` is for the client port, `actors.tls.peers` for connections between members. A file that cannot be used
raises `ConfigError` with its name. Files are loaded again when they change, so that certificates are renewed without a
restart. Allowed common names and host names follow etcd's rules.

Revoked certificates are refused by their serial numbers, as in etcd. OpenSSL's own check is not used, because it
refuses every certificate when a list is past its date, or when a CA has no list. A job that has failed to renew the
list would lock out all clients and members.

Invariants:
* a connection uses the files as they were when its handshake began;
* files that cannot be used never replace ones that can;
* a context never changes after its first use, so that removed CAs and session tickets lose their effect.
"""

import math
import re
import ssl
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final, NamedTuple

import structlog

from actors.runtime.actor import ActorMetrics
from actors.tls.trust import ends_in, trusted_part
from config.tls import OPENSSL_SUITES, PeerTlsConfig, TlsConfig
from protocol.certificate import load_certificate
from protocol.errors import ConfigError

RELOAD_RETRY_S: Final = 1.0
_PEM_LIST: Final = re.compile(rb"-----BEGIN X509 CRL-----.*?(?:-----END X509 CRL-----|\Z)", re.DOTALL)

FileVersions = tuple[tuple[int, int, int, int] | None, ...]
"""Per file: the fields of `stat` that change when it is written or replaced; None if the file is missing."""

Certificate = Mapping[str, Any]
"""The result of `SSLObject.getpeercert`."""

WARNING_INTERVAL_S: Final = 3600.0

APPLICATION_PROTOCOLS: Final = ("h2", "http/1.1")
_VERSIONS: Final = {
    "TLS1.2": ssl.TLSVersion.TLSv1_2,
    "TLS1.3": ssl.TLSVersion.TLSv1_3,
    "": ssl.TLSVersion.MAXIMUM_SUPPORTED,
}

_NO_TLS: Final = frozenset({"WRONG_VERSION_NUMBER", "HTTP_REQUEST"})
"""OpenSSL's reasons if the other side sends plain text."""
WRONG_PURPOSE: Final = 26
SELF_SIGNED: Final = 18
_REMEDIES: Final = {
    WRONG_PURPOSE: "; issue it again with digitalSignature in keyUsage, and in extendedKeyUsage with clientAuth for a "
    "client, and both clientAuth and serverAuth for a member",
    SELF_SIGNED: ", or one with the subject of its CA; let a trusted CA issue it with a subject of its own",
}
"""By OpenSSL's code: what to do about certificates of which Go accepts some, so that they have worked with etcd."""


def _load_own(context: ssl.SSLContext, cert_file: Path, key_file: Path) -> None:
    try:
        load_certificate(context, cert_file, key_file)
    except (OSError, ValueError) as error:
        raise ConfigError(f"certificate {cert_file} with key {key_file}: {_describe_error(error)}") from error


def load_cas(context: ssl.SSLContext, config: TlsConfig, purpose: ssl.Purpose, unix_s: float) -> None:
    """Load the CAs that are trusted at this time to issue certificates of the other side."""
    # As in Go, every certificate in the file is trusted, also intermediate ones.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if config.trusted_ca_file:
        _load_file("trusted_ca_file", config.trusted_ca_file, partial(_load_trusted, context, unix_s))
        for pem in own_namesakes(config) if isinstance(config, PeerTlsConfig) else ():
            context.load_verify_locations(cadata=pem)
    else:
        context.load_default_certs(purpose)


def _load_trusted(context: ssl.SSLContext, unix_s: float, path: str) -> None:
    pem = Path(path).read_bytes()
    if (trusted := trusted_part(pem, unix_s)) == pem:
        context.load_verify_locations(path)  # OpenSSL takes more kinds of PEM from a file
    else:
        context.load_verify_locations(cadata=trusted.decode("ascii", "ignore"))  # comments can have any text


def own_namesakes(config: PeerTlsConfig) -> list[str]:
    """Return, as PEM, those certificates of a member that a trusted CA with the same subject has issued.

    OpenSSL takes them for self-signed, and so accepts them only if they are trusted themselves. Go accepts them.
    """
    # Imported here, because `cryptography` is large.
    from cryptography import x509
    from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
    from cryptography.hazmat.primitives.serialization import Encoding

    found = []
    for name in filter(None, (config.cert_file, config.client_cert_file)):
        with suppress(OSError, ValueError, x509.InvalidVersion):  # OpenSSL decides which files can be used
            own = x509.load_pem_x509_certificate(Path(name).read_bytes())
            cas = x509.load_pem_x509_certificates(Path(config.trusted_ca_file).read_bytes())
            for ca in cas if own.subject == own.issuer and own not in cas else ():
                with suppress(InvalidSignature, UnsupportedAlgorithm, TypeError, ValueError):
                    own.verify_directly_issued_by(ca)
                    found.append(own.public_bytes(Encoding.PEM).decode())
    return found


class RevocationLists(NamedTuple):
    """What the revocation lists of one file say together."""

    serials: frozenset[int]
    next_update_s: float
    """The Unix time at which the first list is past its date; infinite if none has a date."""


def load_revocation_lists(path: str) -> RevocationLists:
    """Return the lists in a file of PEM, or the one in a file of DER."""
    return _load_file("crl_file", path, _read_revocation_lists)


def _read_revocation_lists(path: str) -> RevocationLists:
    from cryptography import x509

    content = Path(path).read_bytes()
    try:
        lists = [*map(x509.load_pem_x509_crl, _PEM_LIST.findall(content))] or [x509.load_der_x509_crl(content)]
    except ValueError, x509.InvalidVersion:
        raise ValueError("the file contains no revocation list") from None
    dates = [each.next_update_utc.timestamp() for each in lists if each.next_update_utc]
    serials = frozenset(entry.serial_number for each in lists for entry in each)
    return RevocationLists(serials, min(dates, default=math.inf))


def _load_file[Loaded](key: str, path: str, load: Callable[[str], Loaded]) -> Loaded:
    try:
        return load(path)
    except (OSError, ValueError) as error:
        raise ConfigError(f"{key} {path}: {_describe_error(error)}") from error


def _describe_error(error: OSError | ValueError) -> str:
    """Return OpenSSL's or the system's reason why a file cannot be used."""
    if isinstance(error, ssl.SSLError):
        reason = (error.reason or "not usable").replace("_", " ").lower()
        return "not PEM" if reason == "pem lib" else reason
    return error.strerror if isinstance(error, OSError) and error.strerror else str(error)


class Reloaded[Loaded]:
    """Something, such as a TLS context, that is replaced when a file changes or a CA ends. Threads can share it.

    Args:
        make: returns a new one for a Unix time. Those for the ends of CAs are made ahead, so no end needs the disk.
        files: the names of the files that `make` reads; empty names are ignored.
        count: increases a counter by one.
        listener: the name of the port or the links, for the log.

    Raises:
        ConfigError: `make` cannot use a file.
    """

    def __init__(
        self, make: Callable[[float], Loaded], files: Iterable[str], count: Callable[[str], None], listener: str
    ) -> None:
        self._make = make
        self._count = count
        self._log = structlog.get_logger().bind(listener=listener)
        self._files = tuple(Path(name) for name in files if name)
        self._lock = threading.Lock()
        self._loaded_versions = self._file_versions()
        self._loaded = self._load()
        self._retry_at_s = math.inf

    def _file_versions(self) -> FileVersions:
        file_versions: list[tuple[int, int, int, int] | None] = []
        for path in self._files:
            entry = None
            with suppress(OSError):
                status = path.stat()
                entry = (status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
            file_versions.append(entry)
        return tuple(file_versions)

    def _load(self) -> list[tuple[float, Loaded]]:
        """Return each with the time from which it is used, the latest first."""
        ends = {0.0}
        for path in self._files:
            with suppress(OSError):  # `make` reports it
                ends.update(ends_in(path.read_bytes()))
        return [(end_s, self._make(end_s)) for end_s in sorted(ends, reverse=True)]

    def current(self) -> Loaded:
        """Return the one for new connections; reload files that have changed."""
        with self._lock:
            file_versions = self._file_versions()
            is_new = file_versions != self._loaded_versions
            if is_new or time.monotonic() >= self._retry_at_s:
                self._loaded_versions = file_versions
                self._reload(is_new=is_new)
            return next(each for since_s, each in self._loaded if since_s <= max(time.time(), 0))

    def _reload(self, *, is_new: bool) -> None:
        try:
            self._loaded = self._load()
        except ConfigError as error:
            # Usually only one file of a pair has been replaced. But a fault that passes must not keep a CA trusted.
            self._retry_at_s = time.monotonic() + RELOAD_RETRY_S
            if is_new:
                self._count("actd_tls_reloads_failed_total")
                self._log.warning("tls_reload_failed", reason=str(error))
        else:
            self._retry_at_s = math.inf
            self._count("actd_tls_reloads_total")
            self._log.info("tls_reloaded", files=[str(path) for path in self._files])


class CertificateRefused(Exception):
    """OpenSSL has accepted a certificate, but we do not; `reason` is the label for the counter."""

    def __init__(self, detail: str, reason: str = "not_allowed") -> None:
        super().__init__(detail)
        self.reason = reason


def check_names(config: TlsConfig, certificate: Certificate) -> None:
    """Check a valid certificate against `allowed_cns` and `allowed_hostnames`.

    Raises:
        CertificateRefused: its names are not allowed; or it has expired, which OpenSSL overlooks in a resumed session.
    """
    name = common_name_of(certificate)
    if "notAfter" in certificate and ssl.cert_time_to_seconds(certificate["notAfter"]) < time.time():
        raise CertificateRefused(f"the certificate of {name!r} has expired", "bad_certificate")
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


class Revocations:
    """The revocation lists of one port, read again when their file changes.

    Args:
        crl_file: the file; if it is empty, no certificate is revoked.
        metrics: counts reloads, and shows the date of the lists.
        listener: the name of the port, for the log and the metric.

    Raises:
        ConfigError: the file cannot be used.
    """

    def __init__(self, crl_file: str, metrics: ActorMetrics, listener: str) -> None:
        self._file = crl_file
        self._metrics = metrics
        self._listener = listener
        self._warned_at = -math.inf
        self._lists = Reloaded(self._load, (crl_file,), metrics.count, listener) if crl_file else None

    def _load(self, _unix_s: float) -> RevocationLists:
        lists = load_revocation_lists(self._file)
        gauge = f'actd_tls_crl_next_update_timestamp_seconds{{listener="{self._listener}"}}'
        self._metrics.gauge(gauge, lists.next_update_s)
        self._warn_if_outdated(lists)
        return lists

    def _warn_if_outdated(self, lists: RevocationLists) -> None:
        now = time.time()
        if now > lists.next_update_s and now >= self._warned_at + WARNING_INTERVAL_S:
            self._warned_at = now
            reason = "the revocation list is past its date and stays in use; replace it with a new one"
            structlog.get_logger().warning("crl_expired", listener=self._listener, file=self._file, reason=reason)

    def check(self, certificate: Certificate) -> None:
        """Raise `CertificateRefused` if a list has the serial number of a certificate."""
        if self._lists is None:
            return
        lists = self._lists.current()
        self._warn_if_outdated(lists)
        if int(certificate["serialNumber"], 16) in lists.serials:
            raise CertificateRefused(f"certificate revoked: serial {certificate['serialNumber']}", "bad_certificate")


def make_context(config: TlsConfig, cert_file: Path, key_file: Path, unix_s: float = 0) -> ssl.SSLContext:
    """Return a context for connections that this node accepts.

    Raises:
        ConfigError: a file cannot be read or used; the text contains its name.
    """
    context = _new_context(ssl.PROTOCOL_TLS_SERVER, config)
    context.set_alpn_protocols(list(APPLICATION_PROTOCOLS))
    _load_own(context, cert_file, key_file)
    if config.requires_client_certificates:
        context.verify_mode = ssl.CERT_REQUIRED
        load_cas(context, config, ssl.Purpose.CLIENT_AUTH, unix_s)
    return context


def make_client_context(
    config: TlsConfig, certificate_files: tuple[Path, Path] | None, unix_s: float = 0
) -> ssl.SSLContext:
    """Return a context for connections that this node opens, with the certificate and the key for the other side.

    The caller must check the host with `covers_host`, because OpenSSL refuses names that Go accepts, such as one with a
    final dot. As in etcd, `auto_tls` encrypts without authenticating the other side.

    Raises:
        ConfigError: see `make_context`.
    """
    context = _new_context(ssl.PROTOCOL_TLS_CLIENT, config)
    context.check_hostname = False
    if certificate_files is not None:
        _load_own(context, *certificate_files)
    if config.cert_file or not config.auto_tls:
        load_cas(context, config, ssl.Purpose.SERVER_AUTH, unix_s)
    else:
        context.verify_mode = ssl.CERT_NONE
    return context


def _new_context(protocol: int, config: TlsConfig) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = _VERSIONS[config.tls_min_version]
    context.maximum_version = _VERSIONS[config.tls_max_version]
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_COMPRESSION
    if config.cipher_suites:
        _choose_suites(context, config)
    return context


def _choose_suites(context: ssl.SSLContext, config: TlsConfig) -> None:
    names = [OPENSSL_SUITES[name] for name in config.cipher_suites if name in OPENSSL_SUITES]
    if names:
        context.set_ciphers(":".join(names))
    elif config.tls_max_version == "TLS1.2":
        raise ConfigError("cipher_suites has suites of TLS 1.3 only, and tls_max_version is TLS1.2")
    else:
        context.minimum_version = ssl.TLSVersion.TLSv1_3


class ServerTls:
    """TLS of the client port of a running node.

    Args:
        config: the security settings in `cluster.toml`.
        cert_file: the certificate of this server, configured or self-signed.
        key_file: the private key.
        metrics: counts reloads.

    Raises:
        ConfigError: see `make_context`.
    """

    def __init__(self, config: TlsConfig, cert_file: Path, key_file: Path, metrics: ActorMetrics) -> None:
        self.config = config
        self.context = Reloaded(
            partial(make_context, config, cert_file, key_file),
            (str(cert_file), str(key_file), config.trusted_ca_file),
            metrics.count,
            "tls",
        ).current
        """Returns the context for new connections."""
        self._revocations = Revocations(config.crl_file, metrics, "tls")

    def identify(self, certificate: Certificate | None) -> str:
        """Return the user name of a client; empty if certificates do not authenticate users.

        Args:
            certificate: the result of `SSLObject.getpeercert`; None or empty if the client has sent none.

        Raises:
            CertificateRefused: the certificate is revoked, or its names are not allowed.
        """
        if not certificate:
            return ""
        self._revocations.check(certificate)
        check_names(self.config, certificate)
        return common_name_of(certificate) if self.config.client_cert_auth else ""


def reason_of(error: ssl.SSLError, other: str = "client") -> tuple[str, str]:
    """Return the label for the counter and the description for the log; `other` is the other side."""
    reason = error.reason or "UNKNOWN"
    if isinstance(error, ssl.SSLCertVerificationError):
        return "bad_certificate", error.verify_message + _REMEDIES.get(error.verify_code, "")
    label = "protocol"
    if reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
        label = "no_certificate"
    elif "ALERT" in reason:
        label = f"{other}_sent_alert"
    return label, reason.replace("_", " ").lower()


def describe_failure(error: Exception) -> tuple[str, str]:
    """Return the same for any error of a handshake with another member."""
    if isinstance(error, CertificateRefused):
        return error.reason, str(error)
    if isinstance(error, ConfigError):
        return "own_files", str(error)
    if isinstance(error, ssl.SSLError):
        if error.reason in _NO_TLS:
            return "plain_text", "the other side does not use TLS: one of the peer URLs must be https instead of http"
        return reason_of(error, "member")
    if isinstance(error, ValueError):
        return "not_allowed", f"a name in the certificate is invalid: {error}"
    return ("timeout" if isinstance(error, TimeoutError) else "gone"), str(error)

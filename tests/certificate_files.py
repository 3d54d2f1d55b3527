"""Certificate files for tests: a CA, certificates that it has issued, and client contexts that use them."""

import ssl
from pathlib import Path
from typing import Any

import grpc

from actors.tls.x509 import CertificateAndKey, issue, make_ca, revoke, write_pair
from config.tls import TlsConfig
from protocol.files import replace_file

HOSTS = ("127.0.0.1", "localhost")


class CertificateFiles:
    """A directory with a CA and a server certificate. Tests add client certificates."""

    def __init__(self, directory: Path, ca_name: str = "test CA", days: float = 10) -> None:
        self.directory = directory
        directory.mkdir(parents=True, exist_ok=True)
        self.ca = make_ca(ca_name, days)
        self.ca_file = directory / "ca.pem"
        replace_file(self.ca_file, self.ca.certificate_pem, 0o644)
        self.cert_file, self.key_file = self.write("server", issue(self.ca, "server", HOSTS, days, server=True))

    def write(self, name: str, pair: CertificateAndKey) -> tuple[Path, Path]:
        """Write a certificate and its key to the directory; return the paths."""
        files = (self.directory / f"{name}.pem", self.directory / f"{name}-key.pem")
        write_pair(pair, *files)
        return files

    def client(
        self, name: str, *, days: float = 10, ca: CertificateAndKey | None = None, hosts: tuple[str, ...] = ()
    ) -> CertificateAndKey:
        """Issue a client certificate and write it to the directory."""
        pair = issue(ca or self.ca, name, hosts, days, client=True)
        self.write(name, pair)
        return pair

    def revoke(self, *pairs: CertificateAndKey, days: float = 10) -> Path:
        """Write the CA's revocation list; return its path."""
        path = self.directory / "revoked.pem"
        replace_file(path, revoke(self.ca, [pair.certificate.serial_number for pair in pairs], days), 0o644)
        return path

    def config(self, **settings: Any) -> TlsConfig:
        return TlsConfig(cert_file=str(self.cert_file), key_file=str(self.key_file), **settings)

    def context(self, client: str = "", *, alpn: tuple[str, ...] = ("http/1.1",)) -> ssl.SSLContext:
        """Return the TLS context of a client, with the certificate called `client` if given."""
        context = ssl.create_default_context(cafile=str(self.ca_file))
        context.set_alpn_protocols(list(alpn))
        if client:
            context.load_cert_chain(self.directory / f"{client}.pem", self.directory / f"{client}-key.pem")
        return context

    def channel(self, address: str, client: str = "") -> grpc.Channel:
        """Return a gRPC channel to `address`, with the certificate called `client` if given."""
        key_and_certificate: list[bytes | None] = [None, None]
        if client:
            key_and_certificate = [(self.directory / f"{client}{end}.pem").read_bytes() for end in ("-key", "")]
        return grpc.secure_channel(
            address, grpc.ssl_channel_credentials(self.ca_file.read_bytes(), *key_and_certificate)
        )

"""`actd keygen`: certificates, keys and refusals."""

import ssl
import stat
from pathlib import Path

import pytest
from cryptography import x509
from typer.testing import CliRunner, Result

from actors.gateway.transports.zmq.curve import check_curve
from actors.tls.contexts import make_context
from actors.tls.x509 import load_pair, load_revocation_list
from commands.keygen import app
from config.tls import CurveConfig, TlsConfig


def keygen(directory: Path, *arguments: str) -> Result:
    """Run the command with `directory` for its files."""
    return CliRunner().invoke(app, [arguments[0], "--dir", str(directory / "keys"), *arguments[1:]])


def made(directory: Path, *arguments: str) -> str:
    """Run the command, check that it succeeds, and return its output."""
    result = keygen(directory, *arguments)
    assert result.exit_code == 0, result.output
    return result.output


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_created_files_secure_a_cluster(tmp_path: Path) -> None:
    """A node accepts the CA, the certificates, the revocation list and the CURVE keys."""
    keys = tmp_path / "keys"
    made(tmp_path, "ca")
    made(tmp_path, "server", "n1", "--host", "10.0.0.1", "--host", "n1.example")
    made(tmp_path, "client", "alice")
    made(tmp_path, "revoke", "alice")
    config = TlsConfig(
        cert_file=str(keys / "n1.pem"),
        key_file=str(keys / "n1-key.pem"),
        trusted_ca_file=str(keys / "ca.pem"),
        crl_file=str(keys / "revoked.pem"),
    )
    context = make_context(config, keys / "n1.pem", keys / "n1-key.pem")
    assert context.verify_mode is ssl.CERT_REQUIRED
    made(tmp_path, "curve", "n1")
    check_curve(CurveConfig(secret_key_file=str(keys / "n1.key_secret"), client_keys_dir=str(keys)))


def test_certificates_have_requested_names_and_purposes(tmp_path: Path) -> None:
    """A server certificate is not valid for clients, and vice versa. Members need both. None is valid as a CA."""
    made(tmp_path, "ca", "--name", "our CA")
    made(tmp_path, "server", "n1", "--host", "10.0.0.1", "--host", "n1.example", "--days", "7")
    made(tmp_path, "client", "alice@example")
    made(tmp_path, "peer", "n1-peer", "--host", "10.0.0.1")
    server, client, member = (
        load_pair(tmp_path / "keys" / f"{name}.pem", tmp_path / "keys" / f"{name}-key.pem").certificate
        for name in ("n1", "alice@example", "n1-peer")
    )
    hosts = server.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert hosts.get_values_for_type(x509.DNSName) == ["n1.example"]
    assert [str(one) for one in hosts.get_values_for_type(x509.IPAddress)] == ["10.0.0.1"]
    assert client.subject.rfc4514_string() == "CN=alice@example,O=actd"
    purposes = (["serverAuth"], ["clientAuth"], ["serverAuth", "clientAuth"])
    for certificate, expected in zip((server, client, member), purposes, strict=True):
        usage = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
        assert [one._name for one in usage] == expected
        assert certificate.issuer.rfc4514_string() == f"CN=our CA{' for members' * (certificate is member)},O=actd"
        assert not certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    assert 6 < (server.not_valid_after_utc - server.not_valid_before_utc).total_seconds() / 86400 < 8


def test_only_owner_can_read_private_keys(tmp_path: Path) -> None:
    """Private keys have mode 600, their directory 700. Public files are readable by all."""
    for arguments in (("ca",), ("server", "n1", "--host", "a"), ("client", "alice"), ("curve", "n1")):
        output = made(tmp_path, *arguments)
        assert "(mode 600)" in output
    keys = tmp_path / "keys"
    assert mode(keys) == 0o700
    modes = {path.name: mode(path) for path in keys.iterdir()}
    secret = {"ca-key.pem", "peer-ca-key.pem", "n1-key.pem", "alice-key.pem", "n1.key_secret"}
    assert modes == {name: 0o600 if name in secret else 0o644 for name in modes}
    assert secret < modes.keys()
    assert b"secret" not in (keys / "n1.key").read_bytes()


def test_existing_files_are_replaced_only_with_force(tmp_path: Path) -> None:
    """A new CA would make all existing certificates invalid."""
    made(tmp_path, "ca")
    before = (tmp_path / "keys" / "ca-key.pem").read_bytes()
    result = keygen(tmp_path, "ca")
    assert (result.exit_code, "exists; use --force" in result.output) == (2, True)
    assert (tmp_path / "keys" / "ca-key.pem").read_bytes() == before
    made(tmp_path, "ca", "--force")
    assert (tmp_path / "keys" / "ca-key.pem").read_bytes() != before


def test_revoked_certificates_stay_revoked(tmp_path: Path) -> None:
    """Each call adds to the list. Without names it is only renewed."""
    made(tmp_path, "ca")
    for name in ("alice", "bob"):
        made(tmp_path, "client", name)
        made(tmp_path, "revoke", name)
    made(tmp_path, "revoke", "--days", "60")
    assert len(load_revocation_list((tmp_path / "keys" / "revoked.pem").read_bytes())) == 2


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (("server", "n1", "--host", "a"), "create a CA with"),
        (("client", "../../etc/passwd"), "create a CA with"),
        (("curve", "../n1"), "is not a valid name"),
        (("curve", ".n1"), "is not a valid name"),
    ],
)
def test_invalid_arguments_are_refused_without_writing_files(
    tmp_path: Path, arguments: tuple[str, ...], expected: str
) -> None:
    result = keygen(tmp_path, *arguments)
    assert (result.exit_code, expected in result.output) == (2, True), result.output
    assert list(tmp_path.rglob("*.*")) == []


def test_members_have_a_ca_of_their_own(tmp_path: Path) -> None:
    """It does not accept a client's certificate. `ca` adds it to a directory that has only the other CA."""
    keys = tmp_path / "keys"
    made(tmp_path, "ca")
    for name in ("peer-ca.pem", "peer-ca-key.pem"):
        (keys / name).unlink()
    made(tmp_path, "client", "alice")
    assert "actd keygen ca" in keygen(tmp_path, "peer", "n1", "--host", "a").output
    made(tmp_path, "ca")
    made(tmp_path, "peer", "n1", "--host", "a")
    clients, members, alice, member = (
        load_pair(keys / f"{name}.pem", keys / f"{name}-key.pem").certificate
        for name in ("ca", "peer-ca", "alice", "n1")
    )
    alice.verify_directly_issued_by(clients)
    member.verify_directly_issued_by(members)
    assert clients.public_key() != members.public_key()

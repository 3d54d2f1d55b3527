"""Creates the keys and certificates of a secured cluster: two CAs, server and client certificates, CURVE keys.

`actd keygen ca`, then `server n1 --host 10.0.0.1`, `peer n1-peer --host 10.0.0.1`, `client alice`, `curve n1`. The
files are in `keys/`, or in the directory `--dir`. Only the owner can read private keys. Existing files are kept unless
`--force` is given.
"""

from contextlib import suppress
from pathlib import Path
from typing import Annotated, Final

import typer

from actors.gateway.transports.zmq.curve import make_keys
from actors.tls.x509 import (
    CertificateAndKey,
    issue,
    load_pair,
    load_revocation_list,
    make_ca,
    revoke,
    write_pair,
)
from commands.command import Command
from protocol.curve import key_file_text
from protocol.errors import ConfigError
from protocol.files import exists, replace_file

CA_DAYS: Final = 3650
CERTIFICATE_DAYS: Final = 365
REVOKED_DAYS: Final = 30
PEER_CA: Final = "peer-ca"

app = Command("keygen", __doc__)

Directory = Annotated[Path, typer.Option("--dir", help="directory of the keys and certificates")]
Days = Annotated[float, typer.Option(min=0.01, max=36_500, help="validity in days")]
Force = Annotated[bool, typer.Option("--force", help="replace existing files")]
Name = Annotated[str, typer.Argument(help="name of the files")]


def print_written(path: Path, what: str) -> None:
    typer.echo(f"{path}  {what}")


def check_writable(paths: list[Path], *, force: bool) -> None:
    """Create the directories of `paths`. Refuse to replace existing files without `force`."""
    for path in paths:
        if exists(path) and not force:
            raise ConfigError(f"{path} exists; use --force to replace it")
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)


def valid_name(name: str) -> str:
    """Return `name` if it is valid as a file name."""
    if not name or name.startswith(".") or not all(character.isalnum() or character in "._-@" for character in name):
        raise ConfigError(f"{name!r} is not a valid name: use letters, digits, '.', '_', '-' and '@'")
    return name


def ca_of(directory: Path, name: str = "ca") -> CertificateAndKey:
    """Return the CA in the files NAME.pem and NAME-key.pem of a directory."""
    try:
        return load_pair(directory / f"{name}.pem", directory / f"{name}-key.pem")
    except OSError as error:
        raise ConfigError(f"{error.filename}: {error.strerror}; create a CA with actd keygen ca") from error
    except ValueError as error:
        raise ConfigError(str(error)) from error


def write_certificate(pair: CertificateAndKey, directory: Path, name: str, what: str, *, force: bool) -> None:
    """Write a certificate and its private key, and print their paths."""
    cert_file, key_file = directory / f"{name}.pem", directory / f"{name}-key.pem"
    check_writable([cert_file, key_file], force=force)
    write_pair(pair, cert_file, key_file)
    print_written(cert_file, f"{what}, valid until {pair.certificate.not_valid_after_utc:%Y-%m-%d}")
    print_written(key_file, "its private key (mode 600)")


@app.command()
def ca(
    name: Annotated[str, typer.Option(help="the CA's common name")] = "actd CA",
    directory: Directory = Path("keys"),
    days: Days = CA_DAYS,
    force: Force = False,
) -> None:
    """Create the CAs that are missing: ca.pem for the client port, and peer-ca.pem for members.

    With one CA for both, every client could pose as a member. Do not copy ca-key.pem and peer-ca-key.pem to the nodes.
    """
    cas = {"ca": (name, "the client port"), PEER_CA: (f"{name} for members", "members")}
    missing = [stem for stem in cas if force or not exists(directory / f"{stem}.pem")]
    for stem in missing or cas:
        common_name, purpose = cas[stem]
        write_certificate(make_ca(common_name, days), directory, stem, f"the CA for {purpose}", force=force)


@app.command()
def server(
    name: Name,
    host: Annotated[list[str], typer.Option(help="host name or IP address of the node for clients; can be repeated")],
    directory: Directory = Path("keys"),
    days: Days = CERTIFICATE_DAYS,
    force: Force = False,
) -> None:
    """Issue a certificate for a node: NAME.pem and NAME-key.pem, for cert_file and key_file."""
    pair = issue(ca_of(directory), valid_name(name), host, days, server=True)
    write_certificate(pair, directory, name, f"certificate for {', '.join(host)}", force=force)


@app.command()
def peer(
    name: Name,
    host: Annotated[list[str], typer.Option(help="host name or IP address of the node for members; can be repeated")],
    directory: Directory = Path("keys"),
    days: Days = CERTIFICATE_DAYS,
    force: Force = False,
) -> None:
    """Issue a certificate for connections between members, by peer-ca.pem: NAME.pem and NAME-key.pem."""
    pair = issue(ca_of(directory, PEER_CA), valid_name(name), host, days, server=True, client=True)
    write_certificate(pair, directory, name, f"certificate for {', '.join(host)}", force=force)


@app.command()
def client(
    name: Name,
    host: Annotated[list[str] | None, typer.Option(help="host name for allowed_hostnames; can be repeated")] = None,
    directory: Directory = Path("keys"),
    days: Days = CERTIFICATE_DAYS,
    force: Force = False,
) -> None:
    """Issue a certificate for a client with the user name NAME: NAME.pem and NAME-key.pem."""
    pair = issue(ca_of(directory), valid_name(name), host or [], days, client=True)
    write_certificate(pair, directory, name, f"certificate of the client {name}", force=force)


@app.command("revoke")
def revoke_clients(
    names: Annotated[list[str] | None, typer.Argument(help="clients whose certificates are revoked")] = None,
    directory: Directory = Path("keys"),
    days: Days = REVOKED_DAYS,
) -> None:
    """Revoke client certificates: add them to revoked.pem, the file for crl_file.

    Without names, only renew the list. Nodes go on using a list that is past its date, but warn about it.
    """
    path = directory / "revoked.pem"
    issuer = ca_of(directory)
    serials = set(_old_serials(path))
    for name in names or []:
        try:
            pair = load_pair(directory / f"{valid_name(name)}.pem", directory / f"{name}-key.pem")
        except (OSError, ValueError) as error:
            raise ConfigError(str(error)) from error
        serials.add(pair.certificate.serial_number)
    replace_file(path, revoke(issuer, sorted(serials), days), 0o644)
    print_written(path, f"{len(serials)} revoked; renew this list within {days:g} days")


def _old_serials(path: Path) -> list[int]:
    with suppress(FileNotFoundError):
        return load_revocation_list(path.read_bytes())
    return []


@app.command()
def curve(
    name: Name,
    directory: Directory = Path("keys"),
    force: Force = False,
) -> None:
    """Create a CURVE key pair for a node or a ZeroMQ client: public key NAME.key, secret key NAME.key_secret."""
    keys = make_keys()
    public, secret = directory / f"{valid_name(name)}.key", directory / f"{name}.key_secret"
    check_writable([public, secret], force=force)
    replace_file(secret, key_file_text(keys, secret=True), 0o600)
    replace_file(public, key_file_text(keys, secret=False), 0o644)
    print_written(public, "public key, for client_keys_dir of the nodes, or for CurveKeys.load of the clients")
    print_written(secret, "key pair, for secret_key_file or CurveKeys.load (mode 600)")


if __name__ == "__main__":
    app()

"""Renews a copy of a user's credentials on another machine: `actd renew DIRECTORY`. Run it once a day.

The user proves who it is with its current certificate, and gets one for a new key, which stays on this machine. The
trusted CAs, the endpoints and the paths in the file `env` are updated as well.
"""

import os
import ssl
from contextlib import chdir
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Final

import typer
from cryptography.x509 import load_pem_x509_certificate

from actors.tls.x509 import key_pem, make_key, signing_request
from commands.command import Command
from commands.pki.directory import Credentials, endpoints_of
from commands.pki.port import ABOVE_CLIENT_PORT, Renew, ask, keeper_address, tls_context
from protocol.errors import ConfigError
from protocol.files import replace_file

COPY_AGAIN: Final = "if the certificate has ended or its authority is replaced, copy DIR/users/NAME from a member again"

app = Command("renew", __doc__)


@app.command()
def main(directory: Annotated[Path, typer.Argument(help="a copy of the directory that `actd user` has made")]) -> None:
    """Replace a user's key and certificate."""
    # Others may exchange files and links meanwhile. The new key is for exactly those who can read the one that proves.
    credentials = Credentials(directory.absolute())
    with chdir(directory), Path(credentials.certificate.name).open("rb") as proof:
        credentials.variables = Path(credentials.variables.name)
        _renew(credentials, Path(f"/proc/self/fd/{proof.fileno()}"))


def _renew(credentials: Credentials, proof: Path) -> None:
    directory, key, old, ca = credentials.path, make_key(), proof.stat(), Path(credentials.ca.name)
    like = old if os.geteuid() == 0 or (old.st_uid == os.geteuid() and old.st_gid in os.getgroups()) else None
    try:
        keepers = [keeper_address(url, ABOVE_CLIENT_PORT) for url in credentials.endpoints()]
        context = tls_context(ssl.PROTOCOL_TLS_CLIENT, ca.read_bytes(), proof)
    except (ValueError, ssl.SSLError) as error:
        raise ConfigError(f"{directory}: is damaged ({error}); copy DIR/users/NAME from a member again") from error
    failures = []
    for keeper in keepers:
        try:
            reply = ask(keeper, context, Renew(signing_request=signing_request(key)))
        except (ConnectionError, ConfigError) as error:
            failures.append(str(error))
            continue
        cas, chain = reply.certificates
        issued = load_pem_x509_certificate(chain)
        if not issued.not_valid_before_utc <= datetime.now(UTC) < issued.not_valid_after_utc:
            failures.append(f"{keeper.host_port}: its new certificate is not valid now, so one of the clocks is wrong")
            continue
        replace_file(ca, cas, 0o644, like)
        replace_file(
            Path(credentials.certificate.name), chain + key_pem(key), old.st_mode & 0o660 if like else 0o600, like
        )
        credentials.write_variables(endpoints_of(reply.members))
        typer.echo(f"{credentials.certificate} is valid until {issued.not_valid_after_utc:%Y-%m-%dT%H:%M:%SZ}")
        return
    raise ConfigError(f"{'; '.join(failures)}; {COPY_AGAIN}")


if __name__ == "__main__":
    app()

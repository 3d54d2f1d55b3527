"""Replaces the authorities of a running cluster without a failed request: `actd rotate [clients|members]`.

Run it on any member while all members are up. They get new keys and certificates at once, and so do the users in their
directories. Users on other machines follow with `actd renew` within `--grace`. Run it again after an interruption.
"""

import ssl
import time
from datetime import UTC, datetime
from typing import Annotated, Final

import typer

from protocol.errors import ConfigError
from tools.command import Command
from tools.pki import console
from tools.pki.authorities import SIDES, Authorities, Authority
from tools.pki.directory import NodeDirectory
from tools.pki.port import Merge, ask, keeper_address, tls_context

CALL_S_MAX: Final = 15.0
REMEDY: Final = "start it, or run `etcdctl member remove {}`, and then this command again"

app = Command("rotate", __doc__)


def distribute(node: NodeDirectory, authorities: Authorities) -> None:
    """Return when all members sign with these authorities, also those that join meanwhile."""
    signers = [authorities.signer(side).certificate for side in SIDES]
    node.merge(authorities)
    done: set[int] = set()
    while True:
        with node.client(CALL_S_MAX) as client:
            awaited = client.metrics().get("actd_repair_awaited_info", ())
            members = [member for member in client.members() if member.id not in done]
        for each in awaited:
            # It could never learn of its removal. With others like it, it would go on as a second cluster.
            remedy = REMEDY.format(each.labels["member"])
            raise ConfigError(f"{each.labels['name']} has not returned since `actd recover`; {remedy}")
        if not members:
            return
        for member in members:
            context = tls_context(ssl.PROTOCOL_TLS_CLIENT, node.ca("members").read_bytes(), node.certificate("members"))
            try:
                reply = ask(keeper_address(member.peer_urls[0]), context, Merge(authorities=authorities))
            except ConnectionError as error:
                remedy = REMEDY.format(f"{member.id:x}")
                raise ConfigError(f"all members must be up, but {error}; {remedy}") from error
            if reply.certificates != signers:
                raise ConfigError(f"another rotation has begun at {member.name}; run `actd rotate` there")
            done.add(member.id)


@app.command()
def main(
    only: Annotated[str, typer.Argument(metavar="[clients|members]", help="the authority; by default both")] = "",
    grace: Annotated[
        str,
        typer.Option(help="how long users' old certificates are accepted: 0s after a theft; by default, to their end"),
    ] = "",
    node_dir: console.Directory = None,
) -> None:
    """Replace the authority for clients, the one for members, or both."""
    sides = [side for side in SIDES if only in ("", side)]
    if not sides:
        raise ConfigError(f"{only!r}: give clients or members, or nothing for both")
    node = console.open_directory(node_dir)
    authorities = node.authorities()
    grace_s = console.seconds("--grace", grace, 0) if grace else authorities.lifetime_s
    distribute(node, authorities)  # changes nothing unless all members answer
    for side in sides:
        authorities.sides[side].append(Authority.make(side, authorities.signer(side)))
    distribute(node, authorities)
    typer.echo(f"All members have the new authority for {' and the one for '.join(sides)}.")
    # 0 is past on every clock.
    ends_s = {side: time.time() + grace_s if side == "clients" and grace_s else 0 for side in sides}
    for side, end_s in ends_s.items():
        authorities.signer(side).predecessors_end_s = end_s
    distribute(node, authorities)
    for side, end_s in ends_s.items():
        until = f"until {datetime.fromtimestamp(end_s, UTC):%Y-%m-%dT%H:%M:%SZ}" if end_s else "no longer"
        typer.echo(f"Older certificates of {side} are accepted {until}.")


if __name__ == "__main__":
    app()

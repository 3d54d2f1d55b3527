"""Adds this machine to a cluster that `actd init` has founded: `actd join HOST - <<< TOKEN`.

HOST is any member. The command writes the same files as `actd init`, and then runs the node in this terminal, or with
`--systemd` as a service. The node votes when it has caught up. Run the command again after an interruption.
"""

import socket
import ssl
import sys
import time
from collections.abc import Sequence
from itertools import chain, count
from pathlib import Path
from typing import Annotated, Final

import typer

from actd import Member
from commands.command import Command
from commands.pki import console
from commands.pki.authorities import Token, fingerprint
from commands.pki.directory import CLIENT_PORT, NodeDirectory, listen_address
from commands.pki.keeper import listen
from commands.pki.port import ABOVE_CLIENT_PORT, Hello, Join, Reply, Request, ask, keeper_address, tls_context
from protocol.errors import ConfigError
from protocol.files import exists
from protocol.urls import Address, parse_url

WAIT_S_MAX: Final = 60.0
RETRY_S: Final = 0.5

app = Command("join", __doc__)


def keeper_of(member: str) -> Address:
    """Return the keeper of a member that is given as HOST or HOST:CLIENT_PORT."""
    try:
        address = parse_url(f"https://{member.removeprefix('https://')}")
    except ValueError:
        address = Address("", "https", member, CLIENT_PORT)
    address = address._replace(host=console.checked_host(address.host), port=min(address.port, console.PORT_MAX))
    return keeper_address(address.url, ABOVE_CLIENT_PORT)


def address_towards(keeper: Address) -> str:
    """Return the address from which this machine reaches a member. Nothing is sent."""
    try:
        family, kind, _, _, place = socket.getaddrinfo(keeper.host, keeper.port, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.connect(place)
            return str(probe.getsockname()[0])
    except OSError as error:
        raise ConfigError(f"{keeper.host}: {error.strerror}; give the address of a member") from error


def ask_patiently(keeper: Address, cas: bytes, request: Request) -> Reply:
    """Ask until the member answers: it may be starting, or another machine may be joining."""
    give_up_at, reason = time.monotonic() + WAIT_S_MAX, ""
    while True:
        try:
            return ask(keeper, tls_context(ssl.PROTOCOL_TLS_CLIENT, cas), request)
        except ConnectionError as error:
            if time.monotonic() > give_up_at:
                raise ConfigError(f"{error}; when that is solved, run this command again") from error
            if str(error) != reason:
                typer.echo(f"join: waiting for {error}", err=True)
            reason = str(error)
        time.sleep(RETRY_S)


def join(node: NodeDirectory, own: Member, keeper: Address, token: Token, known: list[bytes]) -> None:
    """Become a member, and write the node's files. `known` are the authorities that the directory has already."""
    console.check_ports(own)
    node.check_owners()
    if exists(node.config):
        node.check_renewable()  # before the cluster is changed
    offered = ask_patiently(keeper, b"", Hello()).certificates
    authority = next((each for each in offered if fingerprint(each) == token.authority), None)
    if authority is None:
        raise ConfigError(f"{keeper.host}: is not in the cluster that has made the token; the secret was not sent")
    if known and set(known).isdisjoint(offered):
        raise ConfigError(f"{node.path}: belongs to another cluster; give this node its own --dir")
    if known and node.authorities(may_be_old=True).has_ended(authority):
        raise ConfigError(
            f"{keeper.host}: has keys that a rotation has replaced here; run `actd token` here, and `actd join` there. "
            "If that side is the right one, save this one with `actd snapshot`, and join it with an empty directory"
        )
    with listen(listen_address(own.peer_urls[0])):  # the member connects before it changes anything
        request = Join(token=token.text, peer_url=None if node.has_data else own.peer_urls[0])
        reply = ask_patiently(keeper, authority, request)
    assert reply.authorities is not None, "a member that accepts a token sends them"
    may_be_member = not reply.members or any(map(node.is_of, reply.members))  # without a leader there can be no list
    if node.has_data and not known:  # a member that has lost only its keys gets them back
        trusted = node.ca("members").read_bytes() if exists(node.ca("members")) else b""
        if not any(each in trusted for each in offered) or not may_be_member:
            raise ConfigError(f"{node.data}: has the data of a removed member or of another cluster; move it away")
    if known:
        if may_be_member:  # first, because a repeated command that finds the keys does nothing
            node.resume_voting()
        node.replace_authorities(reply.authorities)
    node.create(_named(own, reply.members), reply.members, reply.authorities, reply.shared_flags)


def check_shared_files(node: NodeDirectory, keeper: Address) -> None:
    """Raise `ConfigError` if a list of revoked certificates or of allowed keys is only on the other machine."""
    for flag, path in node.shared_flags().items():
        if flag.endswith(("-crl-file", "-keys-dir")) and not exists(Path(path)):
            raise ConfigError(f"{flag}: the members use {path}; copy it from {keeper.host}, and run this command again")


def _named(own: Member, members: Sequence[Member]) -> Member:
    """A member that has moved keeps its first address as its name."""
    listed = [each.name for each in members if each.name and own.peer_urls[0] in each.peer_urls]
    free = (
        name
        for name in chain([own.name], (f"{own.name}-{at}" for at in count(2)))
        if all(name != each.name for each in members)
    )
    return own.model_copy(update={"name": next(chain(listed, free))})


@app.command()
def main(
    member: Annotated[str, typer.Argument(metavar="HOST", help="a member, with its client port if that is not 2379")],
    token: Annotated[str, typer.Argument(help="- reads it from standard input; here, every user can see it")],
    host: Annotated[str, typer.Option(help="this machine's address or name; by default the one towards HOST")] = "",
    node_dir: console.Directory = None,
    port: console.Port = CLIENT_PORT,
    systemd: console.Systemd = False,
) -> None:
    """Join a cluster, and run the new node."""
    parsed, keeper = Token.parse(sys.stdin.readline() if token == "-" else token), keeper_of(member)  # noqa: S105
    if token != "-":  # noqa: S105
        typer.echo(
            "Every user of this machine can see the token among the arguments; `- <<< TOKEN` hides it.", err=True
        )
    node = console.open_directory(node_dir)
    is_configured = exists(node.config) and not host
    own = node.member() if is_configured else console.own_member(node, host or address_towards(keeper), port)
    known = node.authorities(may_be_old=True).certificates() if exists(node.authorities_file) else []
    # Every rotation ends the tokens, so one that fits shows that the node has missed none.
    if not (node.has_data and known) or not node.authorities(may_be_old=True).signed_ttl_s(parsed):
        join(node, own, keeper, parsed, known)
    check_shared_files(node, keeper)
    typer.echo(f"This machine is the member {node.member().name}. To use actdctl or etcdctl as root:\n")
    typer.echo(f"    {console.login_line(node, node.root)}\n")
    console.run_node(node, systemd=systemd)


if __name__ == "__main__":
    app()

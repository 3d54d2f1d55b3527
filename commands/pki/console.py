"""What the commands for a node's directory have in common: their options, their messages, and the start of the node."""

import os
import pwd
import re
import shlex
import sys
import sysconfig
import time
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Annotated, Final

import typer

from actd import Member
from actd.endpoints import default_directory
from actors.supervisor.ports import is_locked
from commands.pki.directory import (
    CLIENT_PORT,
    Credentials,
    NodeDirectory,
    listen_address,
    metrics_url,
    new_member,
)
from commands.pki.keeper import listen
from commands.pki.port import ABOVE_CLIENT_PORT, keeper_address
from commands.pki.unit import PACKAGED_PROGRAM, is_packaged_users, start_unit
from protocol.durations import duration_s
from protocol.errors import ConfigError
from protocol.files import exists
from protocol.urls import parse_url

PORT_MAX: Final = 65_535 - ABOVE_CLIENT_PORT
DURATION_DAYS_MAX: Final = 3650

Directory = Annotated[
    Path | None,
    typer.Option("--dir", envvar="ACTD_DIR", help="the node's directory; /var/lib/actd, or ~/.local/state/actd"),
]
Port = Annotated[
    int, typer.Option(min=1, max=PORT_MAX, help="the client port; members use PORT + 1, metrics + 2, the keeper + 4")
]
Systemd = Annotated[
    bool, typer.Option("--systemd", help="install and start a unit, instead of running in this terminal")
]


def open_directory(directory: Path | None) -> NodeDirectory:
    os.umask(os.umask(0) | 0o022)
    node = NodeDirectory(directory or default_directory())
    if is_packaged_users(node.path):  # who can exchange everything in it at any moment
        act_as_owner(node.path.resolve())
    elif exists(node.pki):
        act_as_owner(node.pki.resolve())
    return node


def act_as_owner(path: Path) -> None:
    """Continue as the owner of a node's directory, because the node could not read what another user writes.

    Root stays the saved user, for `start_unit`. A program that replaces this process does not inherit that.
    """
    status = path.lstat()
    if (owner := status.st_uid) == os.getuid():
        return
    if os.getuid() != 0:
        raise ConfigError(f"{path}: belongs to another user; run this command with sudo")
    try:
        os.initgroups(pwd.getpwuid(owner).pw_name, status.st_gid)
    except KeyError:  # the user of a container
        os.setgroups([])
    os.setgid(status.st_gid)
    os.setresuid(owner, owner, 0)


def seconds(option: str, text: str, least_s: int) -> int:
    """Return a duration such as `90d` in seconds."""
    with suppress(ValueError):
        if least_s <= (total := duration_s(text)) <= DURATION_DAYS_MAX * 86_400 and total.is_integer():
            return int(total)
    raise ConfigError(f"{option} {text}: give a number with s, m, h or d, from {least_s}s to {DURATION_DAYS_MAX}d")


def checked_host(host: str) -> str:
    """Return a host name or an IP address in the form for URLs and certificates."""
    try:
        if not (address := ip_address(host.strip("[]"))).is_unspecified and "%" not in host:
            return str(address)
    except ValueError:
        if re.fullmatch(r"([a-z0-9-]{1,63}\.){0,20}[a-z][a-z0-9-]{0,62}", host.lower()):
            return host.lower()
    raise ConfigError(f"{host!r}: give the IP address or the name by which other machines reach this one")


def own_member(node: NodeDirectory, host: str, port: int) -> Member:
    """Return the name and the URLs of the node; refuse a directory that was made for others."""
    wanted = new_member(checked_host(host), port)
    if exists(node.config) and (known := node.member()).peer_urls != wanted.peer_urls:
        raise ConfigError(f"{node.path}: belongs to the node at {known.client_urls[0]}; give this one its own --dir")
    return wanted


def check_ports(own: Member) -> None:
    for url in (own.client_urls[0], own.peer_urls[0], metrics_url(own), keeper_address(own.peer_urls[0]).url):
        listen(listen_address(url)).close()


def login_line(node: NodeDirectory, credentials: Credentials) -> str:
    """Return the command that sets a user's variables. Root must not run a file that the node's user can write."""
    if 0 in os.getresuid() and (os.getuid() or Path(_program()) == PACKAGED_PROGRAM):
        files = {"CACERT": credentials.ca, "CERT": credentials.certificate, "KEY": credentials.certificate}
        values = {"ENDPOINTS": ",".join(dict.fromkeys([*node.member().client_urls, *credentials.endpoints()])), **files}
        return shlex.join(["export", *(f"ETCDCTL_{name}={value}" for name, value in values.items())])
    return f". {shlex.quote(str(credentials.variables))}"


def join_command(node: NodeDirectory, ttl_s: int) -> str:
    """Return the command line with a new token. That is its input, because all users can read arguments."""
    own = parse_url(node.member().client_urls[0])
    token = node.authorities().token(int(time.time()) + ttl_s, ttl_s)
    return f"actd join {own.host if own.port == CLIENT_PORT else shlex.quote(own.host_port)} - <<< {token.text}"


def run_node(node: NodeDirectory, *, systemd: bool) -> None:
    """Start the node with systemd, or else replace this process, whose command line can have a token, by it."""
    arguments = ["start", "--dir", str(node.path)]
    if systemd:
        start_unit(node, _program())
    elif is_locked(node.data):
        typer.echo("The node is running already.")
    else:
        become_node(arguments)


def become_node(arguments: list[str]) -> None:
    """Replace this process by `actd` with these arguments."""
    typer.echo(f"The node runs until Ctrl-C. To start it again: actd {shlex.join(arguments)}")
    os.execv(_program(), [_program(), *arguments])  # noqa: S606


def _program() -> str:
    is_actd = Path(sys.argv[0]).name == "actd"
    return str(Path(sys.argv[0] if is_actd else f"{sysconfig.get_path('scripts')}/actd").absolute())

"""What the commands for a node's directory have in common: their options, their messages, and the start of the node."""

import os
import re
import shlex
import subprocess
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
    NodeDirectory,
    listen_address,
    metrics_url,
    new_member,
    write_if_changed,
)
from commands.pki.keeper import listen
from commands.pki.port import ABOVE_CLIENT_PORT, keeper_address
from protocol.durations import duration_s
from protocol.errors import ConfigError
from protocol.urls import parse_url

PORT_MAX: Final = 65_535 - ABOVE_CLIENT_PORT
TOKEN_TTL_S: Final = 3600
DURATION_DAYS_MAX: Final = 3650
UNIT: Final = """\
[Unit]
Description=actd - distributed, strongly consistent key-value store with etcd's API
After=network-online.target
Wants=network-online.target

[Service]
Type=notify
ExecStart={command}
# A node is ready when its cluster has a quorum, which can take any time.
TimeoutStartSec=infinity
KillMode=mixed
Restart=on-failure
RestartSec=5
NoNewPrivileges=true

[Install]
WantedBy=default.target
"""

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
    node = NodeDirectory(directory or default_directory())
    if node.pki.exists() and (owner := node.pki.stat().st_uid) != os.getuid():
        # The node could not read what this command writes.
        raise ConfigError(f"{node.path}: belongs to another user; run this command with `sudo -u '#{owner}'`")
    return node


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
    if node.config.exists() and (known := node.member()).peer_urls != wanted.peer_urls:
        raise ConfigError(f"{node.path}: belongs to the node at {known.client_urls[0]}; give this one its own --dir")
    return wanted


def check_ports(own: Member) -> None:
    for url in (own.client_urls[0], own.peer_urls[0], metrics_url(own), keeper_address(own.peer_urls[0]).url):
        listen(listen_address(url)).close()


def join_command(node: NodeDirectory, ttl_s: int) -> str:
    """Return the command line with a new token."""
    own = parse_url(node.member().client_urls[0])
    token = node.authorities().token(int(time.time()) + ttl_s)
    return f"actd join {own.host if own.port == CLIENT_PORT else shlex.quote(own.host_port)} {token.text}"


def run_node(node: NodeDirectory, *, systemd: bool) -> None:
    """Start the node with systemd, or else replace this process, whose command line can have a token, by it."""
    arguments = ["start", "--dir", str(node.path)]
    if systemd:
        _start_unit([_program(), *arguments])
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


def _start_unit(command: list[str]) -> None:
    is_root = os.geteuid() == 0
    unit = (Path("/etc/systemd/system") if is_root else Path.home() / ".config/systemd/user") / "actd.service"
    line = shlex.join(command).replace("%", "%%").replace("$", "$$")
    if not unit.exists():
        unit.parent.mkdir(parents=True, exist_ok=True)
        write_if_changed(unit, UNIT.format(command=line).encode())
    elif f"ExecStart={line}\n" not in unit.read_text():
        raise ConfigError(f"{unit}: starts another node; remove it, and run this command again")
    systemctl = ["systemctl", *([] if is_root else ["--user"])]
    for arguments in (["daemon-reload"], ["enable", "--now", "--no-block", unit.name]):
        if subprocess.run([*systemctl, *arguments], check=False).returncode:
            raise ConfigError(f"systemd has not started {unit}; `actd start` runs the node without it")
    typer.echo(f"systemd starts the node. To see its state and log: {' '.join(systemctl)} status actd")
    if not is_root:
        typer.echo("To keep it running while you are logged out: loginctl enable-linger")

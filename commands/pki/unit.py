"""Starts a node with systemd. `deploy/actd.service` is the only text of the unit.

The Debian package installs all of it, and its node runs as the user `actd`. Any other installation gets the first part,
for the user who runs the command.
"""

import os
import shlex
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final

import typer

from actd.endpoints import DROP_IN, default_directory
from actors.feeder.settings import read_settings
from actors.supervisor.ports import is_locked
from commands.pki.directory import USER, NodeDirectory, write_if_changed
from protocol.errors import ConfigError
from protocol.files import exists, is_symlink
from storage.wal.reader import WAL_DIR

TEXT: Final = Path(__file__).with_name("actd.service")
PACKAGED_UNIT: Final = Path("/lib/systemd/system/actd.service")
PACKAGED_PROGRAM: Final = Path("/usr/bin/actd")
PACKAGED_PART: Final = "\n# Only with the Debian package"
ROOTS_UNIT: Final = Path("/etc/systemd/system/actd.service")
PROTECTED: Final = ("/boot", "/dev", "/etc", "/home", "/root", "/run/user", "/usr")
"""The directories that the packaged unit hides or makes read-only."""


def start_unit(node: NodeDirectory, program: str) -> None:
    """Enable and start the unit, without waiting for the node. Raise `ConfigError` if the unit is another node's."""
    if shutil.which("systemctl") is None:
        raise ConfigError("this machine has no systemd; `actd start` runs the node without it")
    if is_root := 0 in os.getresuid():
        os.setresuid(0, 0, 0)  # after `console.act_as_owner`
    line = shlex.join([program, "start", "--dir", str(node.path)]).replace("%", "%%").replace("$", "$$")
    if is_root and exists(PACKAGED_UNIT) and Path(program).resolve() == PACKAGED_PROGRAM:
        _prepare_packaged(node, line)
    else:
        text = TEXT.read_text().partition(PACKAGED_PART)[0].replace(f"{PACKAGED_PROGRAM} $DAEMON_ARGS", line)
        if is_root:
            _check_unused(ROOTS_UNIT)
            _write(ROOTS_UNIT, f"{text}User={node.pki.stat().st_uid}\n", line)
        else:
            _write(Path.home() / ".config/systemd/user" / TEXT.name, text.replace("=multi-user.", "=default."), line)
    systemctl = ["systemctl", *([] if is_root else ["--user"])]
    for arguments in (["daemon-reload"], ["enable", "--now", "--no-block", TEXT.name]):
        if subprocess.run([*systemctl, *arguments], check=False).returncode:
            raise ConfigError(f"systemd has not started {TEXT.name}; `actd start` runs the node without it")
    typer.echo(f"systemd starts the node. To see its state and log: {' '.join(systemctl)} status actd")
    if not is_root:
        typer.echo("To keep it running while you are logged out: loginctl enable-linger")


def is_packaged_users(path: Path) -> bool:
    with suppress(OSError, KeyError):
        return exists(PACKAGED_UNIT) and path.owner() == USER
    return False


def _check_unused(file: Path) -> None:
    """Raise `ConfigError` if a new `file` would take the unit from the node that it runs."""
    for question in () if exists(file) else ("is-enabled", "is-active"):
        if not subprocess.run(["systemctl", question, TEXT.name], capture_output=True, check=False).returncode:
            raise ConfigError(f"{TEXT.name} starts another node; run this one with `actd start`, without --systemd")


def _write(file: Path, text: str, line: str) -> None:
    if not exists(file):
        file.parent.mkdir(parents=True, exist_ok=True)
        write_if_changed(file, text.encode())
    elif f"ExecStart={line}\n" not in file.read_text():
        raise ConfigError(f"{file}: starts another node; remove it, and run this command again")


def _prepare_packaged(node: NodeDirectory, line: str) -> None:
    """Point the package's unit to the node, and give the node's files to its user."""
    if exists(ROOTS_UNIT):
        raise ConfigError(
            f"{ROOTS_UNIT}: hides the package's unit; run `systemctl disable --now actd`, remove that file, and run "
            "this command again"
        )
    if obstacle := _protection(node.path):
        raise ConfigError(obstacle)
    if node.pki.stat().st_uid == 0 and is_locked(node.data):
        raise ConfigError("the node is running as root; stop it, and run this command again")
    usual = NodeDirectory(default_directory())
    if node.path != usual.path and exists(usual.config) and not exists(DROP_IN):
        raise ConfigError(f"{TEXT.name} starts the node in {usual.path}; stop that one, and move its directory away")
    if node.path != usual.path or exists(DROP_IN):
        _check_unused(DROP_IN)
        mount = shlex.quote(str(node.path)).replace("%", "%%")
        _write(DROP_IN, f"[Unit]\nRequiresMountsFor={mount}\n\n[Service]\nExecStart=\nExecStart={line}\n", line)
    if not is_locked(node.data):
        # Only the node's own files, and not what its configuration or its links name: the user can change those.
        own = (node.config, node.pki, node.retired, node.root.path.parent, node.path / "data")
        subprocess.run(["chown", "-RP", f"{USER}:", *filter(exists, own)], check=True)
        subprocess.run(["chown", f"{USER}:", node.path], check=True)
    if obstacle := _obstacle(node.data.resolve() if exists(node.data) else node.path):
        raise ConfigError(obstacle)
    log = node.data / WAL_DIR
    if is_symlink(log) and exists(log) and (obstacle := _obstacle(log.resolve())):
        raise ConfigError(obstacle)
    if feeder := read_settings(node.data):
        for file in [*feeder.identities, *(Path(each) for _, each in feeder.peer_tls if each)]:
            if file.is_relative_to("/home") or not _is_allowed("-r", file):
                remedy = f"copy it with `install -o {USER} -m 600` below /etc, and repeat the command with that"
                typer.echo(f"It will not follow: {TEXT.name} cannot read {file}; {remedy}", err=True)
    url = node.settings().text("backup-url")
    if url.startswith("file://") and (obstacle := _obstacle(Path(url.removeprefix("file://")))):
        typer.echo(f"The backup will fail: {obstacle}", err=True)  # no reason to keep a member down


def _protection(path: Path) -> str:
    top = next(filter(path.resolve().is_relative_to, PROTECTED), "")
    return top and f"{path}: {TEXT.name} cannot write below {top}; use a directory below /var/lib, /srv or /mnt"


def _is_allowed(test: str, path: Path) -> bool:
    return not subprocess.run(["/sbin/runuser", "-u", USER, "--", "test", test, path], check=False).returncode


def _obstacle(path: Path) -> str:
    """Return why the packaged unit cannot write to a directory, with the remedy; nothing if it can."""
    is_denied = not _is_allowed("-w", path)
    denial = f"{path}: the user {USER} cannot write there; run `chown -R {USER}: {path}`" if is_denied else ""
    return _protection(path) or denial

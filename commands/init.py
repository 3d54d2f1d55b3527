"""Founds a secured cluster on this machine, and prints the command with which others join: `actd init --host HOST`.

Writes two CAs, the node's configuration, and credentials for the user root. Then runs the node in this
terminal, or with `--systemd` as a service. Run it again after an interruption: it keeps what exists. With `--restore`
the cluster begins with the data and the users of a backup or a snapshot. It is refused if members call this machine
within some seconds, or if the backup has a cluster. Members that are down cannot call, so do not run it at each boot.
"""

import secrets
import shlex
import shutil
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Final

import typer
from pydantic import ValidationError

from actors.runtime.bootstrap import LISTEN_MS
from actors.supervisor.data_dir import RESTORING_DIR, DataDirectory
from backup.archive import THREADS, Archive, clusters_of
from backup.bucket import Bucket, BucketFailed, open_bucket
from backup.names import PROBE
from commands.backup import END, Chosen, Identities, Source, To
from commands.command import Command
from commands.node import resolve
from commands.pki import console
from commands.pki.authorities import TOKEN_TTL_S, Authorities
from commands.pki.directory import CLIENT_PORT, FOUNDING_FILE, HISTORY_FLAG, NodeDirectory, listen_address
from commands.pki.keeper import listen
from commands.restore import FIRST_POSITION, NewNode, restore_from_file, restore_moment, write_directory
from config.backup import BackupConfig
from config.flags.translation import plan
from config.flags.values import split
from config.loader import describe
from protocol.entries import LogMark
from protocol.errors import ConfigError
from protocol.files import exists, is_file
from protocol.urls import parse_url
from raft.configuration import founding_configuration
from storage.bbolt import BoltFile
from storage.engine.disk import PosixDisk, mapped
from storage.snapshot_file import StoreBuilder, auth_state_in

LIFETIME_S_MIN: Final = 10
HELLO_S_MAX: Final = 0.5
TLS_HANDSHAKE: Final = b"\x16"
BACKUP_FLAGS: Final = ("backup-url", "backup-recipients")
HISTORY: Final = "24h"

BackupUrl = Annotated[str, typer.Option(help="place of the continuous backup, also for the nodes that join")]
BackupRecipients = Annotated[str, typer.Option(help="public keys of age for it, separated by commas")]

app = Command("init", __doc__)


def write_first_data(node: NodeDirectory, source: Source | Path | None) -> None:
    """Create the data directory of a cluster of one. Without a backup, it begins with authentication enabled."""
    settings = node.settings()
    settings.given |= {"initial-cluster-state": "new", "initial-cluster-token": secrets.token_hex(16)}
    first = plan(settings, resolve, has_data=False)
    if source is not None:
        new = NewNode(first.config, first.node.name, first.founding, node.data)
        if isinstance(source, Path):
            restore_from_file(source, [new], None, mark_compacted=True, skip=False)
            has_authentication, _ = auth_state_in(BoltFile(mapped(source)))
        else:
            restore_moment(source, new, None, dry_run=False)
            has_authentication = source.has_authentication
        if not has_authentication:
            typer.echo("As in the backup, authentication is off: every user with a certificate can do everything.")
        return
    fresh = node.data.with_name("data.new")
    shutil.rmtree(fresh, ignore_errors=True)
    term, index = FIRST_POSITION
    mark = LogMark(index, term, founding_configuration(first.founding.initial_members).encode(), "")
    directory = DataDirectory(fresh, first.config, first.node.name, first.founding)
    write_directory(
        directory, first.config.storage, term, mark, lambda engine: StoreBuilder(engine, term, index).build_with_root()
    )
    fresh.rename(node.data)
    PosixDisk(node.path).sync_dir(".")  # before the caller notes that the founding is complete


def backup_flags(url: str, recipients: str) -> dict[str, str]:
    """Return the lines for the node's configuration, or raise `ConfigError` before a wrong one is written."""
    try:
        if url or recipients:
            BackupConfig(url=url, recipients=tuple(split(recipients)))
    except ValidationError as error:
        problem = error.errors()[0]
        raise ConfigError(f"--backup-{problem['loc'][0]}: {describe(problem)}") from None
    return {flag: value for flag, value in zip(BACKUP_FLAGS, (url, recipients), strict=True) if value}


def history_flags(history: str) -> dict[str, str]:
    """Return the line for the automatic compaction, in etcd's units; none for `all`."""
    if history == "all":
        return {}
    kept_s = console.seconds("--history", history, 1)
    return {HISTORY_FLAG: f"{kept_s}s" if kept_s % 3600 else f"{kept_s // 3600}h"}


def check_unused(backup_url: str, remedy: str = "--restore that URL, or give another one") -> None:
    """Raise `ConfigError` if a backup has a cluster: this can be its machine, with a lost or unmounted disk."""
    try:
        bucket = open_bucket(backup_url, probes=True, must_exist=True)
        if not (clusters := clusters_of(bucket)):
            _probe(bucket)
    except BucketFailed as error:
        raise ConfigError(f"--backup-url cannot be listed, written or read: {error}") from error
    if clusters:
        raise ConfigError(f"{backup_url} has the backup of a cluster; {remedy}")


def check_continuable(backup_url: str, recipients: str) -> None:
    """Raise `ConfigError` unless a restored cluster can write to the backup that it comes from."""
    try:
        archive = Archive(bucket := open_bucket(backup_url, must_exist=True), threads=THREADS)
        if not recipients and archive.find_encrypted(archive.catalog()):
            raise ConfigError(f"{backup_url} is encrypted; give --backup-recipients, or another --backup-url")
        _probe(bucket)
    except BucketFailed as error:
        raise ConfigError(f"--backup-url cannot be listed, written or read: {error}") from error


def _probe(bucket: Bucket) -> None:
    """Write and read a file of a new name, because a bucket can refuse to overwrite or delete."""
    bucket.put(name := f"{PROBE}-{secrets.token_hex(8)}", b"")
    try:
        bucket.get(name)
    except FileNotFoundError as error:
        raise BucketFailed("it does not deliver what was written to it; allow reading too") from error
    finally:
        with suppress(BucketFailed):
            bucket.delete(name)


def check_uncalled(peer_url: str, listens_s: float) -> None:
    """Raise `ConfigError` if a cluster has a member at this address. Without its keys, only the calls show that."""
    until = time.monotonic() + listens_s
    with listen(listen_address(peer_url)) as listener:
        while (left_s := until - time.monotonic()) > 0:
            with suppress(OSError):
                listener.settimeout(left_s)
                connection, (host, *_) = listener.accept()
                with connection:
                    connection.settimeout(HELLO_S_MAX)
                    if connection.recv(1) == TLS_HANDSHAKE:  # a check of the port sends nothing
                        raise ConfigError(
                            f"{host} calls this machine as a present or former member of its cluster; mount the "
                            "node's directory, or `actd join` that cluster. A new one needs another --port"
                        )


def _lacks_data(node: NodeDirectory) -> bool:
    return not node.has_data or exists(node.data / RESTORING_DIR)


def prepare(node: NodeDirectory, host: str, port: int, lifetime_s: int, shared: dict[str, str], restore: str) -> bool:
    """Write the files of a cluster's first node but its data; return whether that is to be written before `finish`.

    `shared` are its `backup_flags` and `history_flags`. The URL may have a cluster only if it is the one to `restore`.
    """
    own, founding = console.own_member(node, host, port), node.path / FOUNDING_FILE
    lacks_data = _lacks_data(node)
    if exists(node.config):
        has_failed, noted = exists(founding) and lacks_data, node.shared_flags()
        if has_failed and shared != {flag: noted[flag] for flag in (*BACKUP_FLAGS, HISTORY_FLAG) if flag in noted}:
            node.config.unlink()  # such as a restore without its key
        elif others := dict(shared.items() - noted.items() - history_flags(HISTORY).items()):
            lines = " and ".join(f"`{flag}: {value}`" for flag, value in sorted(others.items()))
            raise ConfigError(f"{node.config}: exists; set {lines} there, on every member")
    if not exists(node.config):
        if exists(node.data) and not (exists(founding) and lacks_data):
            raise ConfigError(f"{node.data}: exists, but {node.config} does not; give the new node its own --dir")
        console.check_ports(own)
    if lacks_data and (exists(founding) or not exists(node.config)):  # also after an attempt that has failed
        if (backup_url := shared.get("backup-url")) and backup_url.rstrip("/") != restore.rstrip("/"):
            check_unused(backup_url)
        elif backup_url:
            check_continuable(backup_url, shared.get("backup-recipients", ""))
        if not parse_url(own.peer_urls[0]).is_local:
            check_uncalled(own.peer_urls[0], LISTEN_MS / 1000)
        node.path.mkdir(parents=True, exist_ok=True)
        founding.touch()
    if exists(founding):
        authorities = node.authorities() if exists(node.authorities_file) else Authorities.make(lifetime_s)
        node.create(own, [own], authorities, shared)
    elif not node.has_data:
        raise ConfigError(f"{node.path}: belongs to a cluster, but has no data; `actd start` gets it from the members")
    return exists(founding) and lacks_data


def finish(node: NodeDirectory, *, systemd: bool) -> None:
    """Note that the node has its data, and say how to use it. Without `systemd`, this output can be the node's log."""
    (node.path / FOUNDING_FILE).unlink(missing_ok=True)
    PosixDisk(node.path).sync_dir(".")
    given = node.settings().given
    if history := given.get(HISTORY_FLAG):
        older = "further through the backup" if given.get("backup-url") else "no further without a backup"
        typer.echo(f"History is compacted after {history}, so `actdctl undo` reaches that far, and {older}.")
    if metrics := given.get("listen-metrics-urls"):
        typer.echo(f"Metrics and health, without a certificate: {metrics}/metrics and /readyz")
    typer.echo(f"The settings are in {node.config}.\n")
    if systemd or sys.stdout.isatty():
        join = console.join_command(node, TOKEN_TTL_S)
        typer.echo(f"To add a machine, run this there within an hour (`actd token` prints a new line):\n\n    {join}\n")
    else:
        typer.echo(
            f"To add a machine, run the line there that `actd token --dir {shlex.quote(str(node.path))}` prints.\n"
        )
    typer.echo(f"To use actdctl or etcdctl as root:\n\n    {console.login_line(node, node.root)}\n")


@app.command()
def main(
    host: Annotated[str, typer.Option(help="IP address or name by which clients and members reach this machine")],
    node_dir: console.Directory = None,
    port: console.Port = CLIENT_PORT,
    lifetime: Annotated[
        str, typer.Option(help="of the certificates, which are renewed after two thirds of it")
    ] = "365d",
    history: Annotated[str, typer.Option(help="how long old versions stay, for watches and undo; or all")] = HISTORY,
    systemd: console.Systemd = False,
    backup_url: BackupUrl = "",
    backup_recipients: BackupRecipients = "",
    restore: Annotated[str, typer.Option(help="URL of a backup, or a snapshot file of etcd or actd")] = "",
    to: To = END,
    identity: Identities = None,
    generation: Chosen = None,
) -> None:
    """Found a cluster with mutual TLS and authentication, and run its first node."""
    node = console.open_directory(node_dir)
    lifetime_s, founding = console.seconds("--lifetime", lifetime, LIFETIME_S_MIN), node.path / FOUNDING_FILE
    console.own_member(node, host, port)
    if "://" not in restore and (to != END or identity or generation):
        raise ConfigError("--to, --identity and --generation need --restore URL")
    if restore and exists(node.config) and not exists(founding):
        raise ConfigError(f"{node.path}: has a node already; `actd start` runs it, and a restore needs a new --dir")
    if restore and exists(founding) and not _lacks_data(node):
        remedy = "leave out --restore to go on with it, or move it away to restore anew"
        raise ConfigError(f"{node.data}: is of an interrupted run, whose source can have been another; {remedy}")
    if identity and backup_url and not backup_recipients:
        raise ConfigError(
            "the new backup would have the data of an encrypted one in clear; give --backup-recipients with a public "
            f"key, such as that of `age-keygen -y {identity[0]}`"
        )
    shared = backup_flags(backup_url, backup_recipients) | history_flags(history)
    if "://" in restore and not backup_url:
        typer.echo("The new cluster has no backup: --restore only reads, and --backup-url would continue it.")
    source: Source | Path | None = Source(restore, to, identity, generation) if "://" in restore else None
    if restore and source is None and not is_file(source := Path(restore)):
        raise ConfigError(f"{restore}: is no snapshot file, and no URL of a backup such as file:///var/backups/actd")
    if prepare(node, host, port, lifetime_s, shared, restore):
        write_first_data(node, source)
    finish(node, systemd=systemd)
    console.run_node(node, systemd=systemd)


if __name__ == "__main__":
    app()

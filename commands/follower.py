"""What `actd migrate` and `actd standby` share: the node on this machine, its first data, and its start."""

import fcntl
import os
import secrets
import shlex
import shutil
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Final

import msgpack
import typer

from actd.endpoints import default_directory
from actd.units import duration_text, size_text
from actors.feeder.client import LocalClient
from actors.feeder.peers import is_open
from actors.feeder.position import Position
from actors.feeder.settings import ENDED_SETTINGS, read_settings
from actors.runtime.bootstrap import LISTEN_MS
from actors.supervisor.data_dir import FEEDER_DIR, FEEDER_SETTINGS, RESTORING_DIR, DataDirectory, has_identity
from actors.supervisor.ports import check_ports, is_locked
from actors.tls.certificates import check_tls
from commands import init
from commands.local_node import member_directory
from commands.node import resolve, settings_of
from commands.pki import console
from commands.pki.directory import YEAR_S, NodeDirectory
from commands.restore import NewNode, check_empty, with_log
from config.flags.sources import CommandLineError, HelpRequested
from config.flags.translation import plan
from config.flags.values import data_dir_of
from protocol.entries import LogMark, LogPosition
from protocol.errors import ConfigError, NodeError
from protocol.feed import SourceState
from protocol.files import exists
from protocol.node import InitialCluster
from protocol.protobuf.rpc_pb2 import AuthUserListResponse, MemberListResponse, StatusResponse
from protocol.timeline import Origin, branched, unpack_lineage
from protocol.types import ClusterId, Term
from raft.configuration import founding_configuration
from storage.engine.engine import deletions
from storage.engine.rocksdb import RocksEngine
from storage.mvcc.checksum import write_rows
from storage.mvcc.records import LINEAGE_KEY, ORIGIN_KEY, STATE_KEY, unpack_state
from storage.skipped_entries import SKIP_END, SKIP_PREFIX
from storage.snapshot_dirs import STORE_DIR
from storage.source import following_rows

SPARE_BYTES: Final = 512 << 20
QUOTA_SHARE_MAX: Final = 0.95
REPEAT_S_MAX: Final = 3600
TERM_MARGIN: Final = 10_000_000
"""For the source's later elections. Some clients take a lower term than before for that of a stale member."""

Yes = Annotated[bool, typer.Option("--yes", help="apply the plan without asking")]
Flags = Annotated[
    list[str] | None, typer.Argument(metavar="[-- FLAGS]", help="those of the node, such as --config-file FILE")
]
Host = Annotated[str, typer.Option(help="instead of FLAGS: found a cluster as `actd init --host` does")]
NoRun = Annotated[bool, typer.Option("--no-run", help="leave the start of the node to your own unit")]


def confirm(plan_lines: list[str], *, yes: bool) -> None:
    """Show a plan, and end the command unless the operator agrees."""
    typer.echo("\n".join([plan_lines[0], *(f"  - {line}" for line in plan_lines[1:])]))
    if not yes and not (sys.stdin.isatty() and typer.confirm("Apply this plan?")):
        typer.echo("The plan was not applied." + ("" if sys.stdin.isatty() else " To apply it, add --yes."))
        raise typer.Exit(1)


def local_node(data_dir: Path | None) -> LocalClient:
    """Return the member on this machine, given its directory or the one above; or raise `ConfigError`."""
    if (place := member_directory(data_dir)) is None:
        raise ConfigError(f"{data_dir or default_directory()}: has no member of actd; give its data directory")
    return LocalClient(place)


@contextmanager
def exclusive(node: LocalClient) -> Iterator[None]:
    """Return a context in which no other command changes what this member follows."""
    descriptor = os.open(node.data_dir, os.O_RDONLY)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise NodeError("another `actd migrate` or `actd standby` works on this member; end that first") from None
        yield
    finally:
        os.close(descriptor)


def equal_text(position: Position) -> str:
    revision, unix_s = position.equal or (0, 0)
    return f"revision {revision}, {duration_text(max(time.time() - unix_s, 0))} ago" if revision else "none yet"


def ended_text(node: LocalClient, state: SourceState) -> str:
    """Return the answer to a repeated switch or promotion. Raises `NodeError` if the first can have been a drill."""
    age_s, report = max(time.time() - Position.of(state).ended_s, 0), node.report()
    text = f"took over {duration_text(age_s)} ago, and has no later writes of its source"
    if report and report.problems:
        raise NodeError(f"this cluster {text}: {report.problems[0]}")
    if age_s > REPEAT_S_MAX:
        raise NodeError(f"this cluster {text}; a new copy needs empty directories")
    return f"It {text}."


def obstacles(node: LocalClient) -> Iterator[str]:
    """Yield why the cluster is not fit to take writes, each with its remedy."""
    status = StatusResponse.FromString(node.call("Status"))
    for error in status.errors:
        yield f"actd reports `{error.strip()}`; see `actdctl doctor`"
    if 0 < status.dbSizeQuota * QUOTA_SHARE_MAX < status.dbSize:
        yield f"the store has {size_text(status.dbSize)}; restart actd's members with a higher --quota-backend-bytes"
    if exists((directory := NodeDirectory(node.data_dir.absolute().parent)).unnoted):
        for user in filter(directory.has_namesake, AuthUserListResponse.FromString(node.call("UserList")).users):
            yield f"the certificate of a deleted user works for the new {user}; run `actd rotate --grace 0s`"
    for member in MemberListResponse.FromString(node.call("MemberList")).members:
        if not member.name:
            yield f"actd's member at {member.peerURLs[0]} is missing; start it with --initial-cluster-state=existing"
        elif status.header.member_id != member.ID and not any(map(is_open, member.peerURLs)):
            yield f"actd's member {member.name} is down; start it, or remove it"


def check_room(path: Path, needed_bytes: int) -> None:
    """Raise `ConfigError` unless these bytes leave enough for a store that runs on the same volume."""
    volume = next(each for each in (path, *path.absolute().parents) if exists(each))
    if shutil.disk_usage(volume).free < needed_bytes + SPARE_BYTES:
        raise ConfigError(f"{path}: needs {size_text(needed_bytes + SPARE_BYTES)} of free space")


def clear_feeder(data_dir: Path) -> Path:
    """End a member's feeder, and return its directory, which is empty."""
    (data_dir / FEEDER_SETTINGS).unlink(missing_ok=True)
    shutil.rmtree(data_dir / FEEDER_DIR, ignore_errors=True)
    (data_dir / FEEDER_DIR).mkdir(mode=0o700)
    return data_dir / FEEDER_DIR


class Follower:
    """The node that is to have the feeder: one with etcd's flags, or one as of `actd init`."""

    def __init__(self, flags: list[str] | None, host: str, node_dir: Path | None, port: int, *, systemd: bool) -> None:
        self._flags, self._host, self._port, self._systemd = flags or [], host, port, systemd
        self._directory = None if flags else console.open_directory(node_dir)
        if self._directory is not None:
            self.data_dir = self._directory.data
        elif host or systemd:
            raise ConfigError("give either --host and --systemd, or the node's flags")
        else:
            try:
                self._settings = settings_of(self._flags)
            except (CommandLineError, HelpRequested) as error:
                raise ConfigError(f"{str(error) or 'these are no flags of a node'}; see `actd --help-flags`") from error
            self.data_dir = data_dir_of(self._settings)
        self.has_data = has_identity(self.data_dir) and not exists(self.data_dir / RESTORING_DIR)
        self.is_running = self.has_data and is_locked(self.data_dir)
        if self.has_data:
            console.act_as_owner(self.data_dir.resolve())
        if self.has_data and not self.is_running and not exists(self.data_dir / FEEDER_DIR):
            raise ConfigError(f"{self.data_dir}: has data; give a new directory, or start its node if that is a copy")
        if not self.has_data:
            if not flags and not host:
                raise ConfigError("describe the new node: give --host as for `actd init`, or its flags after `--`")
            check_empty(self.data_dir)

    def check_repeated(self, sources: list[str]) -> None:
        """Raise `ConfigError` if the stopped node's data is of another source, as after a rehearsal.

        A unit can start the node by its first command, also when it follows nothing any more.
        """
        ended = read_settings(self.data_dir, ENDED_SETTINGS)
        known, remedy = ended or read_settings(self.data_dir), "a new copy needs an empty directory"
        if known and not set(sources) & set(known.sources):
            raise ConfigError(f"{self.data_dir}: is a copy of {known.sources[0]}; name that to start it, but {remedy}")
        typer.echo(
            f"{self.data_dir} has taken over, and FOLLOWS NOTHING any more; {remedy}."
            if ended
            else f"{self.data_dir} has its data and its settings. To change those, repeat this while it runs."
        )

    def flag(self, name: str) -> str:
        """Return the text of one of the node's flags; a new one of `actd init` has none."""
        if self._directory is None:
            return self._settings.given.get(name, "")
        return self._directory.settings().given.get(name, "") if self.has_data else ""

    def prepare(self, backup_url: str, backup_recipients: str, history: str) -> NewNode:
        """Return the new node, after the checks of its start. One of `actd init` gets all its files but the data."""
        shared = init.backup_flags(backup_url, backup_recipients)
        if self._directory is not None:
            shared |= init.history_flags(history)
            init.prepare(self._directory, self._host, self._port, YEAR_S, shared, backup_url)
            self._settings = self._directory.settings()
        elif shared:
            raise ConfigError("--backup-url belongs among the node's flags, after `--`")
        may_found = self._settings.text("initial-cluster-state") == "new"
        self._settings.given |= {"initial-cluster-state": "new", "initial-cluster-token": secrets.token_hex(16)}
        node = plan(self._settings, resolve, has_data=False)
        check_ports([node.node])
        for member in node.founding.initial_members:  # this can be a member that has lost its disk
            if member.name != node.node.name and any(map(is_open, member.peer_urls)):
                raise ConfigError(
                    f"{member.name} runs already, so this cluster may exist; start this node with only its flags and "
                    "--initial-cluster-state=existing. For a new cluster, stop the others until this one runs"
                )
        if self._directory is None and not (address := node.node.peer_listeners[0]).is_local:
            init.check_uncalled(address.url, LISTEN_MS / 1000)
        list(check_tls(node.node, is_alone=len(node.founding.initial_members) == 1))
        if node.config.backup is not None:
            if node.config.backup.restore_at_start:
                raise ConfigError("a copy cannot restore itself, because it would then take writes; remove that flag")
            init.check_unused(node.config.backup.url, "a copy needs an empty one for its own backup")
        if others := [each.name for each in node.founding.initial_members if each.name != node.node.name]:
            if may_found:
                raise ConfigError("give all members --initial-cluster-state=existing, or some found an empty cluster")
            typer.echo(f"When this node runs, start {', '.join(others)} with their flags.")
        return NewNode(node.config, node.node.name, node.founding, self.data_dir)

    def run(self, *, no_run: bool) -> None:
        """Start the node, in the place of this process unless systemd does."""
        flags = self._flags
        if self._directory is not None:
            init.finish(self._directory, systemd=self._systemd)
            flags = ["start", "--dir", str(self._directory.path)]
        if no_run:
            typer.echo(f"Start the node now: actd {shlex.join(flags)}")
        elif self._directory is not None:
            console.run_node(self._directory, systemd=self._systemd)
        else:
            console.become_node(flags)


def write_follower(target: Path, node: NewNode, position: Position, origin: Origin) -> None:
    """Make the directory of a cluster's first voter, from the copy of its source's store in `RESTORING_DIR`.

    It has the source's cluster id, and a timeline of its own. The other initial members are as after `member add`.
    """
    members = tuple(
        each if each.name == node.name else each._replace(name="", client_urls=(), is_learner=True, auto_promote=True)
        for each in node.founding.initial_members
    )
    with closing(RocksEngine(target / RESTORING_DIR, STORE_DIR, node.config.storage)) as engine:
        state, parent = unpack_state(engine.get(STATE_KEY)), unpack_lineage(engine.get(LINEAGE_KEY))
        last, term = LogPosition(state.term, state.applied), Term(state.term + TERM_MARGIN)
        lineage = branched(parent, origin, last, last.index, secrets.randbits(64), time.time_ns() // 1_000_000)
        changes = following_rows(engine, position.pack()) | deletions(engine, SKIP_PREFIX, SKIP_END)
        write_rows(engine, changes | {LINEAGE_KEY: msgpack.packb(lineage), ORIGIN_KEY: None}, state._replace(term=term))
        engine.flush()
    mark = LogMark(last.index, term, replace(founding_configuration(members), timelines=lineage).encode(), "")
    directory = DataDirectory(target, node.config, node.name, InitialCluster(ClusterId(position.cluster), members))
    with with_log(directory, node.config.storage, term, mark):
        (target / RESTORING_DIR / STORE_DIR).rename(target / STORE_DIR)

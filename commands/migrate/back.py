"""The way back: actd stops its writes, and etcd's own tool makes data directories of its snapshot."""

import math
import os
import secrets
import shutil
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import typer

from actors.feeder import peers
from actors.feeder.client import LocalClient
from actors.feeder.comparison import check_confirmed
from actors.feeder.position import EtcdMember, Position, feed_after
from commands.follower import check_room, confirm
from config.flags.translation import parse_initial_cluster
from protocol.errors import ConfigError, NodeError
from protocol.feed import SourceState
from protocol.files import exists, is_dir
from protocol.protobuf.rpc_pb2 import SnapshotResponse, StatusResponse
from storage.engine.disk import PosixDisk

WAL_BYTES: Final = 128 << 20
WAL_DIR: Final = "If etcd has --wal-dir, REMOVE that flag: it would apply its old log to the new data."
WHICH_IS_NEWER: Final = "on a directory of `back` it can have newer data, and on its old one it must be stopped"
NOTE_FILE: Final = "made-by-actd"
"""Tells which stop of the writes the directories are from."""


def go_back(node: LocalClient, target: Path, initial_cluster: str, tool: str, *, yes: bool) -> None:
    """Make one directory for each member of etcd in `target`. A rehearsal first shows that it works, and how fast."""
    state = node.state()
    position, partial = Position.of(state), target.with_name(f"{target.name}.actd-partial")
    if state.is_following and not position.is_going_back:
        raise NodeError("this cluster has taken no writes; `actd migrate cancel` ends a migration")
    members = _members(position, initial_cluster)
    remedy = WHICH_IS_NEWER if state.is_following else "etcd will need that"
    _check_stopped([*members, *position.others] if state.is_following else members, remedy)
    if not exists(target):
        store_bytes = StatusResponse.FromString(node.call("Status")).dbSize
        check_room(target, (len(members) + 1) * (2 * store_bytes + WAL_BYTES))
        program = shutil.which(tool) if tool else _find_tool(position.version)
        if program is None:
            raise ConfigError("give --etcdutl with the path of etcdutl, or for 3.4 of etcdctl, in your etcd's version")
        typer.echo("Comparing the stores of actd's members...")
        check_confirmed(node)
        try:
            if not state.is_following:
                typer.echo("Rehearsing, while actd goes on...")
                began = time.monotonic()
                _write_directories(node, partial, members, program)
                confirm(_plan(members, target, time.monotonic() - began), yes=yes)
                changes = {"source": "", "is_going_back": True, "members": members, "ended_s": int(time.time())}
                state = node.feed(feed_after(state, changes, action="begin")) or node.state()
            typer.echo("actd refuses writes. If this fails, repeat it, or run `actd migrate back --undo`.")
            _write_directories(node, partial, members, program)
            if not state.is_following or node.state() != state:
                raise NodeError("another command has let actd take writes again; repeat this one")
            (partial / NOTE_FILE).write_text(_note(state))
            os.sync()
            partial.rename(target)
            PosixDisk(target.parent).sync_dir(".")
        finally:
            shutil.rmtree(partial, ignore_errors=True)
    elif not exists(target / NOTE_FILE) or (target / NOTE_FILE).read_text() != _note(state):
        raise ConfigError(f"{target}: exists; give a new directory")
    typer.echo(f"These have all writes up to revision {state.revision}:")
    for member in members:
        typer.echo(f"    {target / member.name}: for {','.join(member.peer_urls)}")
    typer.echo("Unless etcd has run since then, put each in the place of its member's data directory.")
    typer.echo("Stop and disable all nodes of actd, and start etcd.")
    typer.echo(WAL_DIR)


def stay(node: LocalClient, gone: Sequence[str], *, yes: bool) -> None:
    """Let actd take writes again."""
    state = node.state()
    if state.is_following:
        position = Position.of(state)
        if not position.is_going_back:
            raise NodeError("this cluster is not on the way back; see `actd migrate status`")
        lost = "If etcd has run on the new directories, its writes are lost. Delete those, so that it never does."
        confirm([f"Let actd take writes again after revision {state.revision}:", lost], yes=yes)
        for name in _check_stopped(position.others, WHICH_IS_NEWER):  # it can have started during the question
            if name not in gone:
                raise NodeError(f"the machine of {name} does not answer; if no etcd runs there, add --gone {name}")
        if node.feed(feed_after(state, {"is_going_back": False}, action="end")) is None:
            raise NodeError("another command has changed the cluster meanwhile; see `actd migrate status`")
    typer.echo("actd takes writes.")


def _find_tool(version: str) -> str | None:
    """That of another version succeeds too, with directories on which etcd does not start."""
    program = shutil.which("etcdctl" if version == "3.4" else "etcdutl")
    shown = subprocess.run([program, "version"], capture_output=True, text=True, check=False).stdout if program else ""
    return program if f"version: {version}." in shown else None


def _members(position: Position, initial_cluster: str) -> tuple[EtcdMember, ...]:
    known = {each.name: each.peer_urls for each in position.others if each.name and not each.is_learner}
    named = parse_initial_cluster(initial_cluster, "--initial-cluster") if initial_cluster else known
    if not named or any("/" in name or name in (".", "..") for name in named):
        raise ConfigError("give etcd's members with --initial-cluster NAME=PEER_URL,...")
    return tuple(EtcdMember(id=at, name=name, peer_urls=tuple(named[name])) for at, name in enumerate(sorted(named), 1))


def _check_stopped(members: Sequence[EtcdMember], remedy: str) -> list[str]:
    """Return the names of those of which it is unknown."""
    for member, is_running in (found := peers.running(members)).items():
        if is_running:
            raise NodeError(f"something runs at {member.peer_urls[0]}, the address of etcd's {member.name}; {remedy}")
    return [each.name for each in members if found[each] is None]


def _note(state: SourceState) -> str:
    return f"revision {state.revision}, stopped at {Position.of(state).ended_s}, feed {state.number}\n"


def _plan(members: tuple[EtcdMember, ...], target: Path, took_s: float) -> list[str]:
    return [
        f"Return to etcd on {', '.join(each.name for each in members)}:",
        "actd stops its writes and its linearizable reads.",
        f"{target} gets a data directory for each member, with all revisions, leases and users, and a new cluster id.",
        f"Writes pause for about {math.ceil(took_s)} s, and then until you have copied those and started etcd.",
        WAL_DIR,
        "Restart the clients that log in with a password: etcd lets a request with a simple token of actd wait.",
    ]


def _write_directories(node: LocalClient, folder: Path, members: tuple[EtcdMember, ...], program: str) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(mode=0o700, parents=True)
    snapshot = folder / "snapshot.db"
    with snapshot.open("wb") as file:
        for message in node.stream("Snapshot"):
            file.write(SnapshotResponse.FromString(message).blob)
    # With a new token, a member that starts on its directory from before the migration is not heard.
    shared = [f"--initial-cluster-token={secrets.token_hex(16)}"]
    shared.append(f"--initial-cluster={','.join(f'{each.name}={url}' for each in members for url in each.peer_urls)}")
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ETCD")}
    for member in members:
        own = [f"--name={member.name}", f"--initial-advertise-peer-urls={','.join(member.peer_urls)}"]
        command = [program, "snapshot", "restore", str(snapshot), f"--data-dir={folder / member.name}", *own, *shared]
        done = subprocess.run(command, capture_output=True, text=True, env=environment, check=False)
        if done.returncode or not is_dir(folder / member.name / "member"):
            reason = done.stderr.strip().rpartition("\n")[2]
            raise NodeError(f"{program} has restored nothing: {reason}; give --etcdutl in the version of your etcd")
    snapshot.unlink()

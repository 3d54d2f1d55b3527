"""Makes data directories of actd for a stopped etcd cluster of several members.

`actd takeover TARGET DIRECTORY...`. Each DIRECTORY is the data directory of one member of etcd, or a copy of it; more
than half of the voting members are needed. The newest log among them has every acknowledged write, and their logs and
databases must agree. TARGET gets one directory for each member, also for those whose directory is not given. A cluster
of one member does not need this command: start actd with etcd's data directory.
"""

import os
import shutil
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated

import typer

from commands.command import Command
from commands.takeover.etcd_directory import EtcdDirectory, EtcdMember, find_etcd_data, locked, read_member
from commands.takeover.new_directory import write_log_end, write_node, write_other_node
from commands.takeover.witnesses import Content, confirm, content_of, witnesses_of
from config.flags.sources import read_settings
from config.flags.translation import plan
from protocol.errors import StartRefused
from protocol.files import exists
from protocol.types import MemberId
from storage.engine.disk import PosixDisk

app = Command("takeover", __doc__)


def newest(given: list[EtcdMember]) -> EtcdMember:
    """Return the member whose log has every acknowledged write.

    Raises:
        StartRefused: the directories do not belong to most members of one cluster.
    """
    if len({each.log.cluster for each in given}) > 1:
        raise StartRefused("the directories belong to different clusters")
    ids = {each.log.member for each in given}
    if len(ids) < len(given):
        raise StartRefused("two directories belong to the same member")
    found = max(given, key=lambda each: (each.log.last, -each.log.member))
    for voters in found.voters:
        if 2 * len(voters & ids) <= len(voters):
            missing = ", ".join(sorted(name_of(found, each) for each in voters - ids))
            raise StartRefused(
                f"{len(voters & ids)} of {len(voters)} voting members are given, which can lack acknowledged writes; "
                f"add directories of {missing}"
            )
    return found


def name_of(source: EtcdMember, member: MemberId) -> str:
    """Return the name of a member, or its id if the name is missing or not unique."""
    names = [known.name for known in source.members.members.values()]
    known = source.members.members.get(member)
    if known is None or not known.name or "/" in known.name or names.count(known.name) > 1:
        return f"{member:x}"
    return known.name


def sources_of(directories: list[Path], log_dirs: list[Path]) -> list[EtcdDirectory]:
    """Return where the members have their data.

    Raises:
        StartRefused: a directory has no log.
    """
    if log_dirs and len(log_dirs) != len(directories):
        raise StartRefused("give --wal-dir once for each data directory, in the same order")
    found = []
    for at, directory in enumerate(directories):
        source = find_etcd_data(directory, str(log_dirs[at]) if log_dirs else "")
        if source is None:
            raise StartRefused(f"{directory}: has no log of etcd; if etcd had --wal-dir, give it here too")
        found.append(source)
    return found


@app.command()
def main(
    target: Annotated[Path, typer.Argument(help="new directory, for one data directory per member")],
    directories: Annotated[list[Path], typer.Argument(help="data directories of etcd's members")],
    wal_dir: Annotated[
        list[Path] | None, typer.Option(help="--wal-dir of etcd's members, in the order of their data directories")
    ] = None,
    enable_v2: Annotated[bool, typer.Option(help="take over the keys of API v2 too")] = False,
) -> None:
    """Make data directories of actd for a stopped etcd cluster."""
    if exists(target):
        raise StartRefused(f"{target}: exists; give a new directory")
    config = plan(read_settings((), {}, str), lambda _: frozenset(), has_data=True).config
    with ExitStack() as locks:
        for directory in directories:
            locks.enter_context(locked(directory))
        members = [read_member(each) for each in sources_of(directories, wal_dir or [])]
        source = newest(members)
        witnesses = witnesses_of(source, members)
        given = {each.log.member: each for each in members}
        partial = target.with_name(f"{target.name}.partial")
        shutil.rmtree(partial, ignore_errors=True)  # of a run that was killed
        partial.mkdir(mode=0o700, parents=True)
        first = partial / name_of(source, source.log.member)
        typer.echo(f"Reading {source.path} ...")
        built: list[Content] = []
        last = write_node(first, config, source, with_v2=enable_v2, inspect=lambda at: built.append(content_of(at)))
        confirm(source, built[0], witnesses, partial, config, typer.echo)
        for member in source.members.members:
            own = partial / name_of(source, member)
            if own != first:
                write_other_node(own, config, source, member, first, last)
            if member in given:
                write_log_end(own, given[member])
        os.sync()  # copied files are not synced
        partial.rename(target)
        PosixDisk(target.parent).sync_dir(".")
    end = source.log.last
    typer.echo(f"cluster {source.log.cluster:x}, up to entry {end.index} of term {end.term} from {source.path}")
    for member in source.members.members:
        typer.echo(f"{target / name_of(source, member)}: member {member:x}")


if __name__ == "__main__":
    app()

"""Keeps a read-only copy of a cluster in a second site, from its continuous backup: `actd standby URL`.

It needs no link to that cluster, and only the right to read the backup. `actd standby status` shows how far it is, and
`actd standby promote` lets it take writes when the first site is lost ([standby.md](../standby.md)).
"""

import math
import os
import time
from contextlib import closing, suppress
from datetime import datetime
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from actd.units import duration_text
from actors.feeder.client import LocalClient
from actors.feeder.comparison import compare_with_copy
from actors.feeder.position import Position, feed_after
from actors.feeder.settings import FeederSettings, read_settings
from actors.feeder.standby import WHICH_IS_RIGHT, BackupFeeds, Delay, ends_of
from actors.supervisor.data_dir import RESTORING_DIR
from backup.catalog import ENTRY_PREFIX, ArchiveError, Target, point_text
from backup.clocks import clock_error_text
from backup.names import Point
from backup.reading import check_clock, future_text, open_archive, replaying
from commands.backup import END, Chosen, Identities, Source, fixed_moment, revision_by_clock
from commands.command import Command
from commands.follower import (
    Flags,
    Follower,
    Host,
    NoRun,
    Yes,
    clear_feeder,
    confirm,
    ended_text,
    equal_text,
    exclusive,
    local_node,
    obstacles,
    write_follower,
)
from commands.init import BACKUP_FLAGS, HISTORY, BackupRecipients, BackupUrl
from commands.local_node import DataDir
from commands.pki import console
from commands.pki.directory import CLIENT_PORT
from commands.restore import NewNode, restoring
from protocol.documents.history import unix_ms_of
from protocol.errors import ConfigError, NodeError
from protocol.feed import SourceState
from protocol.timeline import Origin
from protocol.versions import NEWEST, V0_4, require_readable
from storage.scratch import scratch_directory

HERE: Final = "here"
READABLE: Final = "readable"
QUIET_S: Final = 3.0
"""A source that takes writes uploads within this time, unless its interval is longer."""
EXIT_PROBLEM: Final = 1
NO_FEEDER: Final = "no feeder runs on this member; run `actd standby URL` here, with --dir or the node's flags"


class _WithDefault(Command):
    """`actd standby URL` is short for `actd standby start URL`."""

    def __call__(self, arguments: list[str] | None = None, **options: Any) -> Any:
        if arguments and arguments[0] not in ("start", "status", "promote", "--help"):
            arguments = ["start", *arguments]
        return super().__call__(arguments, **options)


app = _WithDefault("standby", __doc__)


def _position(state: SourceState) -> Position:
    if (position := Position.of(state)).source != "backup":
        raise NodeError("this cluster is no standby; `actd standby URL` makes one in a new directory")
    return position


def _text(state: SourceState) -> str:
    return point_text(Point(0, 0, state.revision, Position.of(state).unix_ms))


def _source(settings: FeederSettings, generation: int | None, delay_s: int) -> tuple[Source, Position]:
    """Return the moment to begin with. With a delay that is an old one, as far as the log leads on from it."""
    catalog = open_archive(settings.url, ()).catalog()
    history = catalog.choose(Target(), generation)
    due_ms = Delay().due_ms(history, delay_s, time.time(), time.monotonic())
    if generation is None:
        catalog.refuse_possible_drill(history)
    history.base(Target())
    old = [at for name, at in history.ends.items() if max(at.unix_ms, history.stored_ms[name]) <= due_ms]
    due = [each.index for each in ([at for at in old if not at.is_doubtful] if delay_s else history.points)]
    index, (cluster, began_ms) = max([history.spans[-1].first.index, *due]), history.generation
    source = Source(settings.url, f"{ENTRY_PREFIX}{index}", list(settings.identities), began_ms)
    source.check_keys()
    typer.echo(f"Following {catalog.title(history)}.")
    ends = ends_of(catalog.with_data(), are_drills=bool(generation))
    position = Position(source="backup", cluster=cluster, generation=began_ms, index=index, ends=ends, delay_s=delay_s)
    (feeds := BackupFeeds(open_archive(settings.url, settings.identities))).look(position)
    return source, position.model_copy(update={"crc": feeds.crc_at(index)})


def _copy(source: Source, position: Position, node: NewNode, settings: FeederSettings) -> None:
    with restoring(node.data_dir) as target:
        store = source.replay(target / RESTORING_DIR)
        with closing(store.engine):
            if store.version < V0_4 or store.follows:
                raise NodeError(
                    "a standby needs a source that takes writes at cluster version 0.4, also before its delay"
                )
            require_readable(store.version, NEWEST)
            store.save_counts()
        unix_ms = time.time_ns() // 1_000_000 if Point.of(store.state()).is_doubtful else store.unix_ms
        # As a fork it never writes to its source's backup, whatever URL a member is given.
        write_follower(target, node, position.model_copy(update={"unix_ms": unix_ms}), Origin.FORK)
        clear_feeder(target)
        settings.write(target)


def _attach(node: LocalClient, settings: FeederSettings, generation: int | None, delay_s: int | None) -> None:
    if known := read_settings(node.data_dir):  # after a rotation, the earlier files need the earlier key
        keys = dict.fromkeys([*(at for at in known.identities if os.access(at, os.R_OK)), *settings.identities])
        settings = settings.model_copy(update={"identities": tuple(keys)})
    state, feeds = node.state(), BackupFeeds(open_archive(settings.url, settings.identities))
    position = _position(state)
    if not state.is_following:
        raise NodeError("this cluster was promoted, and has writes of its own; a standby needs new directories")
    feeds.look(position)
    if not feeds.history.listed or generation not in (None, position.generation):
        raise ConfigError(f"this standby follows generation {position.generation}; another one needs new directories")
    for span in feeds.history.spans[-1:]:
        Source(
            settings.url, f"{ENTRY_PREFIX}{span.last.index}", list(settings.identities), position.generation
        ).check_keys()
    ends = ends_of(feeds.histories + feeds.unreadable, are_drills=True) if generation else position.ends
    for began_ms in dict(set(ends) - set(position.ends)).keys() - {position.generation}:
        typer.echo(f"Generation {began_ms} now counts as a drill: this standby will never have its writes.")
    node.note(is_paused=False, ends=ends, delay_s=position.delay_s if delay_s is None else delay_s)
    settings = settings.succeeding(known)
    clear_feeder(node.data_dir)
    settings.write(node.data_dir)
    typer.echo("This member has a feeder. `actd standby status` shows how far it is.")


@app.command()
def start(
    url: Annotated[str, typer.Argument(help="the --backup-url of the cluster to follow")],
    flags: Flags = None,
    delay: Annotated[str, typer.Option(help="stay behind by this time, such as 1h")] = "",
    identity: Identities = None,
    generation: Chosen = None,
    host: Host = "",
    node_dir: console.Directory = None,
    port: console.Port = CLIENT_PORT,
    systemd: console.Systemd = False,
    backup_url: BackupUrl = "",
    backup_recipients: BackupRecipients = "",
    no_run: NoRun = False,
) -> None:
    """Restore a new cluster from a backup, and run its first node, which follows that backup.

    On a running member of a standby, it gives that one a feeder too, or changes the delay or the keys.
    """
    follower = Follower(flags, host, node_dir, port, systemd=systemd)
    delay_s = console.seconds("--delay", delay, 0) if delay else None
    settings = FeederSettings(url=url, identities=tuple(Path.absolute(each) for each in identity or ()))
    if (
        identity
        and (backup_url or follower.flag("backup-url"))
        and not (backup_recipients or follower.flag("backup-recipients"))
    ):
        raise ConfigError("the standby's own backup would not be encrypted; give its members backup-recipients")
    if follower.has_data and any(
        given not in ("", follower.flag(name))
        for name, given in zip(BACKUP_FLAGS, (backup_url, backup_recipients), strict=True)
    ):
        raise ConfigError("this node exists; set backup-url and backup-recipients in its configuration, and restart it")
    if follower.is_running:
        with exclusive(node := LocalClient(follower.data_dir)):
            return _attach(node, settings, generation, delay_s)
    if not follower.has_data:
        _copy(
            *_source(settings, generation, delay_s or 0),
            follower.prepare(backup_url, backup_recipients, HISTORY),
            settings,
        )
    else:
        follower.check_repeated([url])
    typer.echo(f"When the node runs: actd standby status {follower.data_dir}")
    return follower.run(no_run=no_run)


@app.command()
def status(data_dir: DataDir = None) -> None:
    """Show what the standby has, and its problems. Exit status: 0 none, 1 some, 2 failed."""
    node = local_node(data_dir)
    state, report = node.state(), node.report()
    position = _position(state)
    if state.is_following:
        delay = f", with a delay of {duration_text(position.delay_s)}" * bool(position.delay_s)
        typer.echo(f"Standby of cluster {position.cluster:x}, generation {position.generation}{delay}.")
        lag = f"{report.lag_s:.1f} s" if report and report.current_at else "unknown"
        typer.echo(f"It has {_text(state)}. Lag behind the backup: {lag}.")
        typer.echo(f"Last equal hash: {equal_text(position)}.")
    else:
        typer.echo(f"Promoted: it takes writes, and has revision {state.revision}.")
    problems = [*(report.problems if report else [NO_FEEDER] * state.is_following), *obstacles(node)]
    for problem in problems:
        typer.echo(f"Problem: {problem}.")
    raise typer.Exit(EXIT_PROBLEM if problems else 0)


def _check_equal(position: Position, *, force: bool) -> None:
    if position.mismatch and not force:
        raise NodeError(f"{position.mismatch}; {WHICH_IS_RIGHT}. Then add --force, or use `actd restore`")


def _check_time(feeds: BackupFeeds, to: Target) -> None:
    """Raise `NodeError` if the log or the bucket puts that time in doubt, and a restore would refuse it."""
    history = feeds.history
    future = future_text(history, feeds.histories, to)
    problem = (
        future or clock_error_text(history, to) or "the source has had doubtful times" * history.has_doubts_since(to)
    )
    if problem := problem or "the source has had cluster version 0.3" * history.may_be_of_0_3(to):
        with scratch_directory("actd-backup-") as work, replaying(feeds.archive, Path(work), history) as replay:
            try:
                found = replay.point_at(history.generation, to)
                check_clock(replay, history, to, found, is_for_keys=False, future=future)
            except ArchiveError as error:
                remedy = "use --to here, or `actd restore`, which takes a revision"
                remedy += f". For this time it says: {error}"
                raise NodeError(f"{problem}, so that time can mean two moments or none; {remedy}") from error


class Promotion:
    """One run of `actd standby promote`. It feeds the cluster by itself, so it needs no running feeder."""

    def __init__(self, node: LocalClient, to: str) -> None:
        self._node, self._to, self._until_ms = node, to, math.inf
        self._feeds: BackupFeeds | None = None
        self._ends = ends_of([])
        self._promised = 0
        """The entry that the plan says it will reach, unless its time comes first."""
        if to not in (END, HERE, READABLE):
            moment = fixed_moment(to)
            if not isinstance(moment, datetime):
                raise ConfigError("--to: give end, readable, here or a time; `actd restore` takes a revision")
            self._until_ms = unix_ms_of(moment)

    def look(self, state: SourceState, *, force: bool) -> list[str]:
        """Return what may be lost, as lines of the plan. Raises `NodeError` if the source runs, or --to is not met."""
        position, settings = Position.of(state), read_settings(self._node.data_dir)
        if position.unix_ms > self._until_ms:
            raise NodeError(f"the standby has {_text(state)} already; `actd restore` gives an earlier moment")
        try:
            if settings is None:
                raise NodeError(NO_FEEDER)
            feeds = BackupFeeds(open_archive(settings.url, settings.identities))
            feeds.look(position)
            self._ends = ends_of(feeds.histories)
            time.sleep(0 if force else QUIET_S)
            self._feeds, problems = feeds, list(feeds.problems(state))
        except (NodeError, OSError) as error:
            problems = [f"the backup cannot be read: {error}"]
        reach = self._feeds.reach(state) if self._feeds else None
        if problems and self._to not in (HERE, READABLE) and not (reach and reach.unix_ms >= self._until_ms):
            raise NodeError(f"{problems[0]}. Or take what there is with --to readable")
        self._check_quiet(state, force=force)
        self._promised = reach.index if reach and self._to != HERE else 0
        lines = [f"Later writes are LOST, since {each.partition(';')[0]}." for each in problems]
        if self._feeds is not None and self._feeds.history.listed:
            end, stored_ms = point_text(self._feeds.history.end), max(self._feeds.history.stored_ms.values(), default=0)
            age = duration_text(max(time.time() - stored_ms / 1000, 0))
            kept = f"It gets all up to {point_text(reach) if reach and self._to == READABLE else self._to}"
            kept = {END: "It gets all of that", HERE: "It gets no more"}.get(self._to, kept)
            lines.append(f"The backup ends with {end}, and was last written {age} ago. {kept}.")
            if self._until_ms < math.inf:
                _check_time(self._feeds, Target(unix_ms=int(self._until_ms)))
        return lines + [
            f"Generation {other.generation.began_ms} has writes up to {point_text(other.end)}. They are LOST."
            for other in (self._feeds.histories if self._feeds else ())
            if other.generation.began_ms != position.generation and other.end.unix_ms > position.unix_ms
        ]

    def _check_quiet(self, state: SourceState, *, force: bool) -> None:
        if self._feeds is not None:
            self._feeds.look(Position.of(state))
            if ends_of(self._feeds.histories) != self._ends and not force:
                raise NodeError("the source still writes to its backup; stop it first, or add --force for a drill")

    def apply(self, planned: Position, *, force: bool) -> SourceState:
        node, feeds = self._node, self._feeds
        self._check_quiet(state := node.state(), force=force)
        while state.is_following:
            with suppress(*[NodeError] * force):
                state = compare_with_copy(node, state, feeds.archive, feeds.history) if feeds else state
            position, histories = Position.of(state), feeds.histories if feeds else []
            _check_equal(position, force=force)
            has_moved = planned.is_paused and self._to == HERE and position.index != planned.index
            if has_moved or position.unix_ms > self._until_ms:
                raise NodeError(f"the standby has gone on to {_text(state)}; `actd restore` gives an earlier moment")
            try:
                is_exact = self._until_ms < math.inf
                feed = feeds.make(state, self._until_ms, is_exact=is_exact) if feeds and self._to != HERE else None
            except ArchiveError as error:  # the plan has promised more
                raise NodeError(f"{error}. It has {_text(state)}; to go on from there, use --to here") from error
            if feed is None:
                if position.index < self._promised and not (feeds and feeds.held_ms):
                    raise NodeError(f"the backup leads only to {_text(state)}; repeat this command")
                typer.echo(f"It has {_text(state)}.")
                if position.mismatch:
                    typer.echo(f"warning: {position.mismatch}; {WHICH_IS_RIGHT}", err=True)
                highest = max([state.revision, *(each.end.revision for each in histories)])
                changes = {"ended_s": int(time.time()), "ends": ends_of(histories), "mismatch": ""}
                feed = feed_after(state, changes, action="end", skip_to=revision_by_clock(highest, position.generation))
            state = node.feed(feed) or node.state()
        return state


@app.command()
def promote(
    data_dir: DataDir = None,
    to: Annotated[
        str, typer.Option(help="`end` of the backup, `readable`, `here`, or a time; by default the end")
    ] = "",
    force: Annotated[bool, typer.Option("--force", help="although the source still writes, or differs")] = False,
    yes: Yes = False,
) -> None:
    """Show what may be lost, and let the standby take writes."""
    with exclusive(node := local_node(data_dir)):
        state = node.state()
        position = _position(state)
        if state.is_following:
            if position.delay_s and not to:
                raise ConfigError("this standby is behind on purpose; give --to end, --to here, or --to with a time")
            _check_equal(position, force=force)
            promotion = Promotion(node, to or END)
            if position.delay_s and to not in (END, READABLE):  # or the mistake could arrive meanwhile
                state = node.note(is_paused=True)
                typer.echo("The standby is paused until it is promoted, or you repeat `actd standby URL`.")
            plan = [
                f"Promote the standby of cluster {position.cluster:x}, which has {_text(state)}:",
                *promotion.look(state, force=force),
                *(f"Note that {each}." for each in obstacles(node)),
                "Acknowledged writes that were not uploaded are LOST: one interval, or more if uploads failed.",
                "Revisions go on above all that clients can have seen, so watches end as compacted and list again.",
                "An idle source cannot be told from a lost one. Make sure that it stays down, or both take writes.",
            ]
            confirm(plan, yes=yes)
            state = promotion.apply(Position.of(state), force=force)
        else:
            typer.echo(ended_text(node, state))
    typer.echo(f"The cluster takes writes, and has revision {state.revision}.")


if __name__ == "__main__":
    app()

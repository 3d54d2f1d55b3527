"""Shows what a continuous backup can restore, and proves it: `actd backup list URL`, `actd backup verify URL`.

`actd backup copy URL` has the cluster make a full copy. All use only the bucket, with the credentials of the cloud's
environment variables ([backup.md](../backup.md)). For a running cluster, `actdctl backup` finds the URL.
"""

import json
import re
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import datetime, timedelta
from pathlib import Path
from typing import Annotated, Final
from zlib import crc32

import typer

from actd.moments import Moment, moment_text, parse_moment
from actd.units import size_text
from actors.feeder.position import Position
from actors.supervisor.data_dir import INCARNATION_EPOCH_S
from backup.archive import Archive, FileDamaged, KeyMissing
from backup.bucket import BucketFailed, stale_listing
from backup.catalog import ENTRY_PREFIX, NOWHERE, ArchiveError, Catalog, History, Target, point_text, start_of
from backup.clocks import clock_error_text, errors_of, measurements, unmeasured, without_note
from backup.gaps import Gap, gap_before, gaps_of, may_be_unsure
from backup.losses import cut_generations
from backup.names import BEGIN_MAX, ENCRYPTED, FILE_BYTES_MAX, Copy, Generation, LogFile, Point
from backup.reading import check_clock, future_text, open_archive, replaying
from backup.replay import Replay, begin_new_cluster
from commands.command import Command
from protocol.clocks import ClockError, ended, pack_errors, unpack_errors
from protocol.entries import LOG_START, LogPosition
from protocol.errors import ConfigError
from protocol.timeline import timeline_text
from protocol.types import Index
from protocol.versions import NEWEST, V0_4, require_readable
from storage.mvcc.records import CLOCK_ERRORS_KEY, LEASE, LEASE_END, REVISION_MARGIN, REVISIONS_PER_S, USER, USER_END
from storage.mvcc.store import MvccStore
from storage.scratch import scratch_directory
from storage.snapshot_dirs import STORE_DIR
from storage.snapshot_file import RestoredStore

COPY_POLL_S: Final = 2
END: Final = "end"
"""The default of --to. It is not empty, because so is the unset variable of a script."""

Url = Annotated[str, typer.Argument(help="s3://BUCKET/PREFIX, gs://, az:// or file:///DIR")]
To = Annotated[str, typer.Option(help='a revision, entry:INDEX, or a time such as "2030-05-02 14:05:30"')]
Identities = Annotated[list[Path] | None, typer.Option(help="file with the private key of an encrypted backup")]
Chosen = Annotated[int | None, typer.Option(min=1, help="one of `actd backup list`, if the choice is not clear")]

app = Command("backup", __doc__)


def fixed_moment(to: str) -> Moment:
    """Return the moment of `--to`, or raise `ConfigError`. Without a cluster, nothing confirms this machine's clock."""
    now = datetime.now().astimezone()
    try:
        moment = parse_moment(to, now)
        if isinstance(moment, int) or moment == parse_moment(to, now + timedelta(days=2)):
            return moment
    except ValueError as error:
        raise ConfigError(f"--to: {error}") from None
    raise ConfigError(f'--to: give a date and a time. If this clock is right, that is --to "{moment_text(moment)}"')


def _extent(catalog: Catalog) -> tuple[int, int]:
    return len(catalog.with_data()), sum(each.end.index for each in catalog.with_data())


class Source:
    """A moment in a backup, which its listing shows as restorable."""

    def __init__(
        self,
        url: str,
        to: str,
        identities: list[Path] | None,
        generation: int | None,
        cluster: int | None = None,
        *,
        may_be_drill: bool = False,
        known: History | None = None,
    ) -> None:
        """`known` is the generation as an earlier listing has shown it."""
        entry = re.fullmatch(f"{ENTRY_PREFIX}([0-9]{{1,18}})", to)
        self._target = Target(index=int(entry[1])) if entry else Target.of(None if to == END else fixed_moment(to))
        self._archive = open_archive(url, identities or ())
        if reason := stale_listing(url):
            typer.echo(f"warning: {reason}; mount it anew, or give the URL of the bucket itself", err=True)
        # Twice, because a web page in place of a listing's later page looks like its end.
        catalog = max([self._archive.catalog(cluster) for _ in range(2)][::-1], key=_extent)
        self._history = catalog.choose(self._target, generation)
        self._future = future_text(self._history, catalog.with_data(), self._target)
        if known is not None:
            if known.generation != self._history.generation:
                raise ArchiveError(f"an earlier listing had {known.generation.folder} as the latest generation")
            self._history.remember(known)
        if generation is None and self._target.unix_ms is None and not self._target.is_end:
            catalog.refuse_before_gap(self._history, self._target, f"--generation {self._history.generation.began_ms}")
        self._copy = self._history.base(self._target)
        if self._target.is_end:
            self._history.check_seen()
        if generation is None and not may_be_drill:
            catalog.refuse_possible_drill(self._history)
        named = [each.named_end for each in catalog.histories.values()]
        self._ends = [each.end for each in catalog.histories.values()]
        self._ends += [end for end in named if max(end.revision, end.term) < BEGIN_MAX // 2]  # anybody can add a name
        self._title = catalog.title(self._history)
        self.lineage = self._history.about.lineage if self._history.about else ()
        """That of the generation. Its first copy can still have that of its parent."""
        self.highest_revision = max(end.revision for end in self._ends)
        self._began_ms = max(each.generation.began_ms for each in catalog.with_data())
        """When the latest generation began, whichever is chosen."""
        self._is_unattended = cluster is not None
        self.checks_revisions = True
        """As `Replay.checks_revisions`."""
        self.last_whole = LOG_START
        """After `restore`: the last entry of the backup that the store has completely."""
        self.last_whole_ms = 0
        """After `restore`: as `Timeline.commit_ms` for that entry."""
        self.has_authentication = False
        """After `restore`: whether it is enabled in the store."""

    def _logs_from(self, copy: Copy) -> list[LogFile]:
        logs = self._history.logs_after(copy.point.index)
        return logs[: 1 + sum(self._target.distance_from(log.last) > 0 for log in logs)]

    def check_keys(self) -> None:
        """Decrypt a file of the copy, and the last of the log. Raise `ArchiveError` if the keys do not fit.

        After a damaged file it plans anew, as the restore would, so it never returns without having tried the keys.
        """
        while True:
            with suppress(FileDamaged):
                return self._try_keys()
            earlier, generation = self._history, self._history.generation
            history = self._archive.catalog(generation.cluster).histories.get(generation) or History(generation, [])
            history.remember(earlier)
            self._history, self._copy = history, history.base(self._target)

    def _try_keys(self) -> None:
        archive, history = self._archive, self._history
        pieces = sorted((history.pieces[name] for name in history.pieces_of(self._copy)), key=lambda each: each.size)
        for name in [piece.name for piece in pieces[:1]]:
            next(archive.decode(name, archive.get_alone(name), FILE_BYTES_MAX, is_encrypted=name.endswith(ENCRYPTED)))
        for log in self._logs_from(self._copy)[-1:]:
            for part, data in [each for each in archive.parts(log) if each[0].last.index > self._copy.point.index][:1]:
                archive.entries(log, part, data)

    def _bytes_from(self, *copies: Copy) -> int:
        """Return the stored size of copies, and of the log from the first to the target."""
        history, logs = self._history, self._logs_from(copies[0])
        pieces = [history.pieces[name] for copy in copies for name in history.pieces_of(copy)]
        return sum(piece.size for piece in pieces) + sum(log.size for log in logs)

    def print_plan(self) -> None:
        if self.checks_revisions:
            passed = [log.last for log in self._logs_from(self._copy) if self._target.distance_from(log.last) > 0]
            self._history.check_undisputed(self._copy, passed[-1].index if passed else 0)
        if self._future:
            typer.echo(f"warning: {self._future}, and --to is refused", err=True)
        elif self._history.may_be_of_0_3(self._target):
            typer.echo("warning: --to is refused if that is a time of cluster version 0.3", err=True)
        elif problem := clock_error_text(self._history, self._target):
            typer.echo(f"warning: {problem}, so --to is refused if that changes its entry", err=True)
        if self._target.unix_ms is not None and may_be_unsure(self._history, self._target.unix_ms):
            near = "that time is in or near a gap or a doubtful time, and only the log has their bounds"
            typer.echo(f"warning: {near}; --to is refused if it is within them", err=True)
        typer.echo(
            f"From {self._title}.\n"
            f"The restore reads {size_text(self._bytes_from(self._copy))}: the copy of "
            f"{point_text(start_of(self._copy))}, and the log up to "
            f"{'that end' if self._target.is_end else 'the moment of --to'}."
        )

    @contextmanager
    def _replaying(self, directory: Path, total_bytes: int) -> Iterator[Replay]:
        from rich.console import Console  # every node imports this module, and does without rich
        from rich.progress import DownloadColumn, Progress

        console = Console(stderr=True)
        columns = (*Progress.get_default_columns(), DownloadColumn())
        with (
            Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as progress,
            replaying(self._archive, directory, self._history) as replay,
        ):
            task = progress.add_task("reading the backup", total=total_bytes)
            replay.on_progress = lambda size: progress.advance(task, size)
            yield replay

    def replay(self, directory: Path) -> MvccStore:
        """Return the store of the moment in `directory/store`. The caller closes its engine."""
        with self._replaying(directory, self._bytes_from(self._copy)) as replay:
            replay.checks_revisions = self.checks_revisions
            store = replay.restore(STORE_DIR, self._history.generation, self._target)
            with ExitStack() as on_failure:
                on_failure.callback(store.engine.close)
                found = Point.of(store.state())
                check_clock(replay, self._history, self._target, found, is_for_keys=False, future=self._future)
                on_failure.pop_all()
        for name, reason in self._archive.damaged.items():
            typer.echo(f"warning: {name}: {reason}; the restore did not need it", err=True)
        typer.echo(f"Restored {point_text(Point.of(store.state()))}.")
        whole = replay.before_partial or Point.of(store.state())
        self.last_whole = LogPosition(store.term, Index(whole.index))
        self.last_whole_ms = 0 if whole.is_doubtful else whole.unix_ms
        return store

    def restore(self, directory: Path, bump: int | None) -> RestoredStore:
        """Write the store of a new cluster to `directory/store`.

        Its revision is `bump` above all in the backup, or else follows the clock, and its history is compacted. With a
        `bump` of 0, both stay as they were.
        """
        store = self.replay(directory)
        with closing(store.engine):
            require_readable(store.version, NEWEST)
            if store.follows:
                if self._is_unattended:
                    raise ArchiveError("this backup is of a read-only copy; make that again, or use `actd restore`")
                position = Position.of(store.source.state(store.revision, store.compacted))
                if position.has_wrong_keys:
                    raise ArchiveError(
                        f"this backup is of a copy that differs from its source ({position.mismatch}); give a revision "
                        f"as --to. The last one with an equal hash: {position.equal[0] if position.equal else 'none'}"
                    )
                typer.echo("warning: this backup is of a read-only copy, but the new cluster takes writes", err=True)
                if position.mismatch:
                    typer.echo(f"warning: that copy differs from its source: {position.mismatch}", err=True)
            self.has_authentication = store.auth.enabled
            self._ends.append(Point.of(store.state()))  # a running cluster can have gone on since the listing
            self.highest_revision = highest = max(end.revision for end in self._ends)
            revision = highest + bump if bump else revision_by_clock(highest, self._began_ms)
            term, now_ms = max(end.term for end in self._ends) + 1, time.time_ns() // 1_000_000
            if bump != 0 and revision >= BEGIN_MAX:
                raise ConfigError(f"revision {revision} is too high for a backup; give a smaller --bump-revision, or 0")
            if bump == 0 and store.version >= V0_4:
                _keep_doubts(store, self._history)
            state = begin_new_cluster(store, term, None if bump == 0 else revision, now_ms)
            users = sum(1 for _ in store.engine.scan_keys(USER, USER_END))
            leases = sum(1 for _ in store.engine.scan_keys(LEASE, LEASE_END))
            return RestoredStore(state.revision, state.compacted, store.keys.total, leases, users)

    def verify(self, directory: Path, written: Point = NOWHERE, *, every_copy: bool) -> Point:
        """Return the end of the log. If a file fails, ask the cluster for a new copy, which is an alarm there."""
        generation, history = self._history.generation, self._history
        end = self._verify_copies(directory, every_copy=False)
        if every_copy and history.copies != history.last_copies():  # second: the older ones can need another key
            end = self._verify_copies(directory, every_copy=True)
        catalog = self._archive.catalog(generation.cluster)
        history = catalog.histories.get(generation, history)
        for earlier in catalog.ancestors(history) if every_copy else ():
            typer.echo(f"warning: this has not read --generation {earlier.generation.began_ms}", err=True)
        for name, reason in history.damaged.items():
            if history.misses(name):
                error = ArchiveError(f"{name}: {reason}; `actd backup list` shows what is restorable")
                raise _with_alarm(error, self._archive, generation)
            typer.echo(f"warning: {name}: {reason}; nothing needs it, so you can delete it", err=True)
        if history.has_lost_files():
            raise ArchiveError("files that the cluster has written are gone; `actd backup list` shows what is left")
        if every_copy and history.about and (cut := cut_generations(catalog, history.about, history.end.unix_ms)):
            raise ArchiveError(f"files of generation {cut[0]} are gone; `actd backup list` shows what is left")
        self._archive.check_written(self._history, written)
        for after, before, cause in _gaps(catalog, history):
            if before and cause == "files":
                typer.echo(f"warning: there is a gap from {point_text(after)} to {point_text(before)}", err=True)
        return end

    def _verify_copies(self, directory: Path, *, every_copy: bool) -> Point:
        generation, history = self._history.generation, self._history
        copies = history.copies if every_copy else history.last_copies()
        with self._replaying(directory, self._bytes_from(*copies)) as replay:
            try:
                return replay.verify(generation, every_copy=every_copy)
            except KeyMissing:
                raise
            except ArchiveError as error:
                now = self._archive.catalog(generation.cluster).histories.get(generation, history)
                if history.copies and now.copies and now.copies[0].point > history.copies[-1].point:
                    raise ArchiveError("later copies have replaced those that this was reading; repeat it") from None
                raise _with_alarm(error, self._archive, generation) from None


def _keep_doubts(store: MvccStore, history: History) -> None:
    """Give a store that keeps its past what only later entries have shown of its times."""
    known = errors_of(measurements(history) + unmeasured(history) + without_note(history))
    if (latest_ms := history.latest_ms(Point.of(store.state()))) < store.unix_ms:
        sure = [at for at in history.points if at.index < store.applied and not at.is_doubtful]
        after = max((at.revision for at in sure if at.unix_ms <= latest_ms), default=0)
        known.append(ClockError(after, store.revision, 0))
    kept = [each for each in known if each.after < store.revision] + unpack_errors(store.clock_errors)
    errors = [each._replace(last=min(each.last, store.revision)) for each in ended(kept, store.revision)]
    store.write_between_entries({CLOCK_ERRORS_KEY: pack_errors(errors)})


def _with_alarm(error: ArchiveError, archive: Archive, generation: Generation) -> ArchiveError:
    """Leave the note that asks the cluster for a new copy; return the error with what follows.

    The same failure asks only once if the end is restorable, because such copies are not thinned out.
    """
    try:
        catalog = archive.catalog(generation.cluster)
        history, number = catalog.histories.get(generation), time.time_ns()
        if history and history.damaged and history.spans and history.spans[-1].last.index == history.end.index:
            number = crc32(" ".join([str(error), *sorted(history.damaged)]).encode())
            if history.about and number in history.about.served:
                return ArchiveError(f"{error}. The cluster has made a new copy since")
        heirs = [
            each.generation
            for each in catalog.tips()
            if generation in [at.generation for at in catalog.ancestors(each)]
        ]
        for each in (generation, *heirs):  # a leader reads only those of its own generation
            archive.write_note(each, "damaged", number, may_be_old=True)
    except BucketFailed:
        return ArchiveError(f"{error}. Have the cluster make a new copy: `actd backup copy`")
    return ArchiveError(f"{error}. The cluster is asked for a new copy")


def revision_by_clock(highest: int, began_ms: int) -> int:
    """Return a revision above all that an earlier restore has served, which can have left no trace in the backup.

    `highest` is the highest in the backup, and `began_ms` its latest generation. The result rises with the time, also
    if the backup is of a cluster that was restored a moment ago, and so is ahead.
    """
    now_s, began_s = time.time(), max(began_ms / 1000, INCARNATION_EPOCH_S)
    after_backup = highest + REVISION_MARGIN + max(now_s - began_s, 0) * REVISIONS_PER_S
    return int(max(after_backup, (now_s - INCARNATION_EPOCH_S) * REVISIONS_PER_S))


def _gaps(catalog: Catalog, history: History) -> list[Gap]:
    return [*filter(None, [gap_before(catalog, history)]), *gaps_of(history)]


def _as_json(catalog: Catalog, history: History) -> dict[str, object]:
    about, (parent, child) = history.about, catalog.parent(history)
    return {
        "cluster": f"{history.generation.cluster:x}",
        "generation": history.generation.began_ms,
        "timeline": timeline_text(about.lineage[-1].id) if about and about.lineage else None,
        "parent": parent and parent.generation.began_ms,
        "branch_index": child and child.last_inherited,
        "keep_ms": about and about.keep_ms,
        "bytes": sum(file.size for file in history.listed),
        "copies": [copy.point._asdict() for copy in history.copies],
        "restorable": [{"from": span.first._asdict(), "to": span.last._asdict()} for span in history.spans],
        "gaps": [
            {"after": gap.after._asdict(), "before": gap.before and gap.before._asdict(), "cause": gap.cause}
            for gap in _gaps(catalog, history)
        ],
        "lacks": list(about.lacks if about else ()),
        "end": history.end._asdict(),
        "recipients": history.recipients,
        "damaged": history.damaged,
        "disputed_index": (dispute := history.dispute()) and dispute.number,
    }


def _lines(catalog: Catalog, history: History) -> Iterator[str]:
    size = size_text(sum(file.size for file in history.listed))
    yield f"files {len(history.listed)}, full copies {len(history.copies)}, {size}"
    for span in history.spans:
        yield f"restorable from {point_text(span.first)} to {point_text(span.last)}"
    yield from (gap.text for gap in _gaps(catalog, history))
    for began_ms in history.about.lacks if history.about else ():
        yield f"it lacks the last entries of generation {began_ms}, as after a rollback of the disks"
    for began_ms in cut_generations(catalog, history.about, history.end.unix_ms) if history.about else ():
        yield f"files of the earlier generation {began_ms} are gone"
    if history.recipients:
        yield f"encrypted for {', '.join(history.recipients)}"
    if history.end == NOWHERE and history.pieces and not (history.is_lost or history.damaged):
        yield f"an unfinished first copy, which has keys and values; if it stays so, delete {history.generation.folder}"
    elif not history.spans or history.spans[-1].last.index < history.end.index:
        yield f"NOT restorable up to its end, {point_text(history.end)}: a copy or a log file is missing"
    for name, reason in history.damaged.items():
        yield f"{name}: {reason}"
    if dispute := history.dispute():
        yield f"DISPUTED from entry {dispute.number} on: two copies differ; `actd restore --dry-run` shows the choice"


@app.command("list")
def list_generations(url: Url, as_json: Annotated[bool, typer.Option("--json", help="for programs")] = False) -> None:
    """Show the generations of a backup as a tree, and from when to when each is restorable. It needs no key.

    It names the gaps, for which writes may be missing. The time between two generations is one too.
    """
    catalog = open_archive(url, ()).catalog()
    rows = catalog.tree()
    unusable = [each for each in catalog.histories.values() if each.end == NOWHERE]
    rows += [(0, each) for each in unusable if each.damaged or each.is_lost or each.pieces]
    if as_json:
        return typer.echo(json.dumps([_as_json(catalog, history) for _, history in rows], indent=2))
    if not rows:
        raise ArchiveError(f"{url}: has no backup")
    for depth, history in rows:
        for line in (catalog.title(history), *(f"  {each}" for each in _lines(catalog, history))):
            typer.echo("    " * depth + line)
    return None


@app.command()
def copy(
    url: Url,
    generation: Chosen = None,
    wait_s: Annotated[float, typer.Option(min=0, help="give up waiting after so long")] = 3600,
) -> None:
    """Have the cluster make a full copy, and wait for it. Its leader looks for the request once a minute."""
    archive = open_archive(url, ())
    history, until = archive.catalog().choose(Target(), generation), time.monotonic() + wait_s
    chosen, before = history.generation, set(history.copies)
    request = archive.write_note(chosen, "wanted", number := time.time_ns())
    typer.echo(f"Waiting for the cluster of generation {chosen.began_ms}...", err=True)
    while True:
        is_served = request not in history.stored_ms or (history.about and number in history.about.served)
        if (made := set(history.copies) - before) and is_served:  # another copy can have been under way
            break
        if time.monotonic() >= until:
            raise ArchiveError("there is no new copy yet, and the request stays; see `actdctl doctor`")
        time.sleep(COPY_POLL_S)
        history = archive.catalog(chosen.cluster).histories.get(chosen, history)
    typer.echo(f"copied: {point_text(start_of(max(made)))}")


@app.command()
def verify(
    url: Url,
    identity: Identities = None,
    generation: Chosen = None,
    every_copy: Annotated[bool, typer.Option("--all", help="check all full copies, not only the last two")] = False,
    directory: Annotated[Path | None, typer.Option(help="has room for the store; by default TMPDIR")] = None,
    reaches: Annotated[int, typer.Option(help="fail if the backup ends before this revision")] = 0,
) -> None:
    """Restore into a temporary directory, and compare the hashes with those that the cluster has recorded.

    Exit status: 0 verified, 2 damaged or failed.
    """
    verify_written(url, identity, generation, directory, reaches, every_copy=every_copy)


def verify_written(
    url: str,
    identity: list[Path] | None,
    generation: int | None,
    directory: Path | None,
    reaches: int,
    written: Sequence[int] = NOWHERE,
    *,
    every_copy: bool,
) -> None:
    """Do as `verify`. `written` is the `Point` of the running cluster's last upload."""
    try:
        source = Source(url, END, identity, generation, may_be_drill=True)
    except ArchiveError as error:  # the listing alone can show the damage
        archive = open_archive(url, ())
        histories = archive.catalog().histories
        last = max(
            (each for each in histories if generation in (None, each.began_ms)),
            key=lambda each: each.began_ms,
            default=None,
        )
        raise (_with_alarm(error, archive, last) if last and histories[last].damaged else error) from None
    with scratch_directory("actd-backup-", directory) as work:
        end = source.verify(Path(work), Point(*written), every_copy=every_copy)
    if end.revision < reaches:
        raise ArchiveError(f"the files here end with {point_text(end)}, and lack revision {reaches}; make a new copy")
    typer.echo(f"verified: the hashes are those of the cluster, and the log leads to {point_text(end)}")


if __name__ == "__main__":
    app()

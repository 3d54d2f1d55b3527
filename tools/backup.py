"""Shows what a continuous backup can restore, and proves it: `actd backup list URL`, `actd backup verify URL`.

Both only read the bucket, with the credentials of the cloud's environment variables ([backup.md](../backup.md)).
"""

import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Annotated, Final

import typer

from actd.moments import parse_moment
from actd.units import size_text
from backup.catalog import ArchiveError, Target, point_text, start_of
from backup.names import Copy, Point
from backup.reading import open_archive, replaying
from backup.replay import Replay, begin_new_cluster
from protocol.errors import ConfigError
from protocol.versions import NEWEST, require_readable
from storage.mvcc.records import LEASE, LEASE_END, USER, USER_END
from storage.snapshot_dirs import STORE_DIR
from storage.snapshot_file import RestoredStore
from tools.command import Command

REVISION_MARGIN: Final = 1_000_000_000
"""For the revisions that clients have seen and the backup lacks. Kubernetes advises this number for etcd."""

Url = Annotated[str, typer.Argument(envvar="ACTD_BACKUP_URL", help="s3://BUCKET/PREFIX, gs://, az:// or file:///DIR")]
To = Annotated[str, typer.Option(help='a revision or a time, such as "10 minutes ago"; by default the latest')]
Identities = Annotated[list[Path] | None, typer.Option(help="file with the private key of an encrypted backup")]
Chosen = Annotated[int | None, typer.Option(help="one of `actd backup list`, if the choice is not clear")]

app = Command("backup", __doc__)


class Source:
    """A moment in a backup, which its listing shows as restorable."""

    def __init__(self, url: str, to: str, identities: list[Path] | None, generation: int | None) -> None:
        try:
            self._target = Target.of(parse_moment(to) if to else None)
        except ValueError as error:
            raise ConfigError(f"--to: {error}") from None
        self._archive = open_archive(url, identities or ())
        catalog = self._archive.catalog()
        self._history = catalog.choose(self._target, generation)
        self._copy = self._history.base(self._target)
        self._ends = [each.end for each in catalog.histories.values()]
        self.has_authentication = False
        """After `restore`: whether it is enabled in the store."""

    def _bytes_from(self, *copies: Copy) -> int:
        """Return the stored size of copies, and of the log from the first to the target."""
        history = self._history
        logs = history.logs_after(copies[0].point.index)
        logs = logs[: 1 + sum(self._target.distance_from(log.last) > 0 for log in logs)]
        pieces = [history.pieces[name] for copy in copies for name in history.pieces_of(copy)]
        return sum(piece.size for piece in pieces) + sum(log.size for log in logs)

    def print_plan(self) -> None:
        generation, end = self._history.generation, self._history.end
        typer.echo(
            f"Generation {generation.began_ms} of cluster {generation.cluster:x} ends with {point_text(end)}.\n"
            f"The restore reads {size_text(self._bytes_from(self._copy))}: the copy of "
            f"{point_text(start_of(self._copy))}, and the log up to "
            f"{'that end' if self._target.distance_from(end) > 0 else 'the moment of --to'}."
        )

    @contextmanager
    def _replaying(self, directory: Path, total_bytes: int) -> Iterator[Replay]:
        from rich.console import Console  # every node imports this module, and does without rich
        from rich.progress import DownloadColumn, Progress

        console = Console(stderr=True)
        columns = (*Progress.get_default_columns(), DownloadColumn())
        with (
            Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as progress,
            replaying(self._archive, directory) as replay,
        ):
            task = progress.add_task("reading the backup", total=total_bytes)
            replay.on_progress = lambda size: progress.advance(task, size)
            yield replay

    def restore(self, directory: Path, bump: int | None) -> RestoredStore:
        """Write the store of a new cluster to `directory/store`.

        Its revision is `bump` above all in the backup, and its history is compacted; with 0, both stay as they were.
        """
        with self._replaying(directory, self._bytes_from(self._copy)) as replay:
            store = replay.restore(STORE_DIR, self._history.generation, self._target)
        with closing(store.engine):
            require_readable(store.version, NEWEST)
            for name, reason in self._archive.damaged.items():
                typer.echo(f"warning: {name}: {reason}; the restore did not need it", err=True)
            typer.echo(f"Restored {point_text(Point.of(store.state()))}.")
            self.has_authentication = store.auth.enabled
            highest = max(end.revision for end in self._ends)
            revision = None if bump == 0 else highest + (bump or REVISION_MARGIN)
            state = begin_new_cluster(store, max(end.term for end in self._ends) + 1, revision)
            users = sum(1 for _ in store.engine.scan_keys(USER, USER_END))
            leases = sum(1 for _ in store.engine.scan_keys(LEASE, LEASE_END))
            return RestoredStore(state.revision, state.compacted, store.keys.total, leases, users)

    def verify(self, directory: Path, *, every_copy: bool) -> Point:
        copies = self._history.copies if every_copy else self._history.last_copies()
        with self._replaying(directory, self._bytes_from(*copies)) as replay:
            return replay.verify(self._history.generation, every_copy=every_copy)


@app.command("list")
def list_generations(url: Url) -> None:
    """Show the generations of a backup, and from when to when each is restorable. It needs no key."""
    histories = open_archive(url, ()).catalog().histories
    if not histories:
        raise ArchiveError(f"{url}: has no backup")
    for generation, history in histories.items():
        typer.echo(
            f"generation {generation.began_ms} of cluster {generation.cluster:x}: files {len(history.files)}, "
            f"full copies {len(history.copies)}, {size_text(sum(file.size for file in history.files))}"
        )
        for span in history.spans:
            typer.echo(f"  restorable from {point_text(span.first)} to {point_text(span.last)}")
        if history.recipients:
            typer.echo(f"  encrypted for {', '.join(history.recipients)}")
        if not history.spans or history.spans[-1].last.index < history.end.index:
            typer.echo(f"  NOT restorable up to its end, {point_text(history.end)}: a copy or a log file is missing")
        for name, reason in history.damaged.items():
            typer.echo(f"  {name}: {reason}")


@app.command()
def verify(
    url: Url,
    identity: Identities = None,
    generation: Chosen = None,
    every_copy: Annotated[bool, typer.Option("--all", help="check all full copies, not only the last two")] = False,
    directory: Annotated[Path | None, typer.Option(help="has room for the store; by default TMPDIR")] = None,
) -> None:
    """Restore into a temporary directory, and compare the hashes with those that the cluster has recorded.

    Exit status: 0 verified, 2 damaged or failed.
    """
    source = Source(url, "", identity, generation)
    with tempfile.TemporaryDirectory(prefix="actd-backup-", dir=directory) as work:
        end = source.verify(Path(work), every_copy=every_copy)
    typer.echo(f"verified: the hashes are those of the cluster, and the log leads to {point_text(end)}")


if __name__ == "__main__":
    app()

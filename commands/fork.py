"""Makes the copy of a member's directory a cluster of its own, for a drill or for staging: `actd fork FLAGS`.

FLAGS are those with which the fork is to run, such as `--config-file FILE`, with its own URLs. It then has a new
timeline, never contacts the original members, and leaves their backup alone. The copy of a node of `actd init` also
gets CAs of its own. The command does not start the node, and does not belong in its unit.
"""

import shlex
from contextlib import closing
from pathlib import Path
from typing import Annotated

import typer

from actors.supervisor.data_dir import FEEDER_SETTINGS, has_identity, read_timeline
from actors.supervisor.force_new_cluster import fork
from commands.command import Command
from commands.node import directory_of, resolve, settings_of
from commands.pki.console import login_line
from commands.pki.directory import NodeDirectory
from commands.takeover.new_directory import node_directory
from config.cluster import StorageConfig
from config.flags.sources import CommandLineError, HelpRequested
from config.flags.translation import plan
from config.flags.values import data_dir_of
from protocol.errors import ConfigError
from protocol.files import exists
from protocol.timeline import timeline_text
from storage.engine.rocksdb import RocksEngine
from storage.snapshot_dirs import STORE_DIR
from storage.source import SourceStore

app = Command("fork", __doc__)


def _leave_source(path: Path, config: StorageConfig) -> None:
    """Refuse a store that follows a source: towards that, the fork would pass for its original."""
    if exists(path / STORE_DIR / "CURRENT"):
        with closing(RocksEngine(path, STORE_DIR, config, read_only=True)) as engine:
            if SourceStore(engine).is_following:
                raise ConfigError(f"{path}: follows etcd or a backup; restore a file of `actd snapshot` instead")
    (path / FEEDER_SETTINGS).unlink(missing_ok=True)


@app.command(context_settings={"allow_extra_args": True, "ignore_unknown_options": True})
def main(
    context: typer.Context,
    node_dir: Annotated[
        Path | None, typer.Option("--dir", help="the copy of a node of `actd init`, instead of FLAGS")
    ] = None,
) -> None:
    """Fork the directory that a node's flags name."""
    flags = context.args if node_dir is None else [*context.args, "--config-file", str(NodeDirectory(node_dir).config)]
    try:
        settings = settings_of(flags)
    except (CommandLineError, HelpRequested) as error:
        raise ConfigError(f"{str(error) or 'it takes the flags of a node'}; see `actd --help-flags`") from error
    path = node_directory(data_dir_of(settings))
    if not has_identity(path):
        raise ConfigError(f"{path}: has no data of actd; name the copy of a member's directory with --data-dir")
    settings.given["data-dir"] = str(path)
    node, keys = plan(settings, resolve, has_data=True), directory_of(settings, path.absolute().parent)
    if keys is not None:
        keys.check_fork(settings)

    def prepare() -> None:
        _leave_source(path, node.config.storage)
        if keys is not None:
            keys.fork()

    fork(node.data_dir, node.config, node.node.name, node.founding, prepare)
    if keys is not None:
        typer.echo(f"It has new authorities and certificates. To use it as root: {login_line(keys, keys.root)}")
    typer.echo(f"{path} is a cluster of its own, on timeline {timeline_text(read_timeline(path))}. Start it:\n")
    typer.echo(f"    {shlex.join(['actd', *flags])}")


if __name__ == "__main__":
    app()

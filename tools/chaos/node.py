"""Starts a node with injectable faults of disk and clock, for `python -m tools.chaos`.

Only for tests. `tools.launch` does not support these faults.
"""

import sys

from testing import small_limits
from tools.compile import import_compiled

if __name__ == "__main__" and not small_limits.use(sys.argv):
    import_compiled.use()

from pathlib import Path
from typing import Annotated

import typer

from actors.runtime.logs import configure_logs
from actors.supervisor.ports import check_ports
from commands.command import Command
from commands.launch import Launcher, preload
from config.loader import load_config
from testing.chaos.cluster.actors_with_faults import faulty_roles

app = Command("chaos.node", __doc__)


@app.command()
def run(
    cluster: Annotated[Path, typer.Argument(help="cluster file")],
    node: Annotated[str, typer.Option(help="node to start")],
    data_dir: Annotated[Path, typer.Option(help="parent of the data directories")],
    switches: Annotated[
        Path, typer.Option(help="file with the node's fault switches, see testing/chaos/cluster/fault_switches.py")
    ],
    _scale: Annotated[small_limits.Scale | None, typer.Option("--small-limits", help=small_limits.HELP)] = None,
) -> None:
    """Start one node and keep it running."""
    config = load_config(cluster)
    mine = config.node(node)
    check_ports([mine])
    configure_logs("console", "info")
    preload()
    raise typer.Exit(Launcher(config, [mine], data_dir, faulty_roles(switches)).run())


if __name__ == "__main__":
    app()

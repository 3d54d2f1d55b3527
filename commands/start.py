"""Runs the node that `actd init` or `actd join` has made on this machine: `actd start`.

It is short for `actd --config-file DIR/actd.yaml`. Certificates that have ended meanwhile are renewed first.
"""

import os

import typer

from commands.command import Command
from commands.node import start_node
from commands.pki import console
from commands.pki.directory import FOUNDING_FILE
from protocol.errors import ConfigError
from protocol.files import exists

app = Command("start", __doc__)


@app.command()
def main(node_dir: console.Directory = None, systemd: console.Systemd = False) -> None:
    """Run this machine's node."""
    node = console.open_directory(node_dir)
    if not exists(node.authorities_file):  # a damaged one stops only the renewal of the certificates
        node.authorities()  # says what is wrong
    is_unfinished = exists(node.path / FOUNDING_FILE) and not node.has_data
    if is_unfinished and "," not in node.settings().text("initial-cluster"):  # other members would repair it
        raise ConfigError(f"{node.path}: `actd init` has not finished; repeat it, with --restore if it had that")
    if systemd or len(set(os.getresuid())) > 1:  # a node must not keep root as its saved user
        console.run_node(node, systemd=systemd)
    else:
        raise typer.Exit(start_node(["--config-file", str(node.config)]))


if __name__ == "__main__":
    app()

"""Starts a cluster, puts and gets a key when it has a leader, and keeps it running until Ctrl-C.

`python -m tools.demo`. Uses `tools.demo.controlled_launcher`, the client library, and etcdctl if it is installed.
"""

import os
import select
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Annotated

import typer

from actd import ActdError, Client
from commands.command import Command
from config.cluster import ClusterConfig
from config.loader import load_config
from tools.compile import import_compiled

TIMEOUT_S = 30.0

app = Command("demo")


@app.command()
def main(file: Annotated[Path, typer.Argument(help="cluster file")] = Path("cluster.toml")) -> None:
    """Start a cluster with a dashboard, put and get a key, and keep it running until Ctrl-C."""
    config = load_config(file)
    print(f"Starting {', '.join(node.name for node in config.nodes)} ...", flush=True)
    leader_found, launchers_end = os.pipe()
    launcher = subprocess.Popen(
        [sys.executable, "-m", "tools.demo.controlled_launcher", str(file), str(launchers_end)],
        pass_fds=(launchers_end,),
    )
    os.close(launchers_end)
    signal.signal(signal.SIGTERM, lambda _number, _frame: launcher.terminate())
    try:
        # Without a leader, the launcher has printed the reason, and ends. Another cluster may listen on the addresses.
        if dashboard_line := os.read(leader_found, select.PIPE_BUF).decode():
            put_and_get(config)
            if not import_compiled.place().is_dir():
                print("\nFor requests that are a fifth to a third faster, run bin/compile once, and start again.")
            print(f"\nThe cluster keeps running; Ctrl-C stops it.\n{dashboard_line}".rstrip(), flush=True)
        launcher.wait()
    except KeyboardInterrupt:
        launcher.send_signal(signal.SIGINT)
    raise typer.Exit(launcher.wait())


def put_and_get(config: ClusterConfig) -> None:
    """Put a key, and get it with the Python client and with etcdctl."""
    try:
        with Client([f"tcp://{node.zmq}" for node in config.nodes], timeout_s=TIMEOUT_S) as client:
            put = client.put("greeting", "Hello from actd")
            pair = client.get("greeting")
            assert pair is not None, "the key was written before"
            print(f"\nput greeting -> revision {put.revision}")
            print(f"get greeting -> {pair.text!r}, revision {pair.mod_revision}")
    except ActdError as error:
        print(f"\nput greeting -> {error}", file=sys.stderr)
        return
    if shutil.which("etcdctl"):
        command = ["etcdctl", "--endpoints", config.nodes[-1].client, "get", "greeting"]
        print(f"$ {' '.join(command)}", flush=True)
        subprocess.run(command, check=False)


if __name__ == "__main__":
    app()

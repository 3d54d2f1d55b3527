"""Shows the data on a node's disk: `actd inspect wal|db DIRECTORY`. Never writes."""

import typer

from tools.inspect.show_store import db
from tools.inspect.show_wal import wal

app = typer.Typer(add_completion=False, help=__doc__)
app.command("wal")(wal)
app.command("db")(db)

if __name__ == "__main__":
    app()

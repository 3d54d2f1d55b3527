"""Shows the data on a node's disk: `actd inspect wal|db DIRECTORY`. Never writes."""

from commands.command import Command
from commands.inspect.show_store import db
from commands.inspect.show_wal import wal

app = Command("inspect", __doc__)
app.command("wal")(wal)
app.command("db")(db)

if __name__ == "__main__":
    app()

"""Database connections: a PostgreSQL password changes while programs use their connections.

You need a running PostgreSQL server, and a user that can create roles: here `postgres`, with its password in
`PGPASSWORD`. The first command creates the role and the database; run it once.

    psql -h 127.0.0.1 -U postgres -c "CREATE ROLE orders" -c "CREATE DATABASE shop OWNER orders"
    python examples/database_connections.py rotate orders "host=127.0.0.1 dbname=shop user=postgres"
    python examples/database_connections.py query orders "SELECT current_user"

`rotate` sets a new password and stores the connection settings as `databases/orders`. `query` repeats a query with a
pool that follows these settings.

There are two database users, `orders_a` and `orders_b`. `rotate` changes the password of the one that is not in use, so
the stored settings are valid at any time. Both users are members of the role `orders`, which owns the tables.
"""

import argparse
import contextlib
import secrets
import signal
import sys
import threading
import time
from collections.abc import Iterator

import psycopg
from psycopg import sql
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg_pool import ConnectionPool

from actd import Client, Put
from actd.recipes import Lock


def settings_key(name: str) -> str:
    """Return the key of the connection settings. Only programs that use the database should be able to read it."""
    return f"databases/{name}"


def rotate(client: Client, name: str, administrator: str) -> str:
    """Change the password of the user that is not in use, and let all programs use it. Return the user.

    Args:
        client: the client of the cluster with the settings.
        name: the name of the settings, and of the role that owns the tables.
        administrator: a connection string of a user that can change roles. Host and database are taken from it.
    """
    key = settings_key(name)
    with Lock(client, f"locks/{key}", ttl_s=30) as lock, psycopg.connect(administrator, autocommit=True) as database:
        current = client.get(key)
        in_use = conninfo_to_dict(current.text)["user"] if current else None
        user = f"{name}_b" if in_use == f"{name}_a" else f"{name}_a"
        if database.execute("SELECT 1 FROM pg_roles WHERE rolname = %s", [user]).fetchone() is None:
            create = sql.SQL("CREATE ROLE {} LOGIN IN ROLE {}")
            database.execute(create.format(sql.Identifier(user), sql.Identifier(name)))
        password = secrets.token_urlsafe()
        # The server gets only a hash, so that its log does not contain the password.
        hashed = database.pgconn.encrypt_password(password.encode(), user.encode(), b"scram-sha-256").decode()
        change = sql.SQL("ALTER ROLE {} PASSWORD {}")
        database.execute(change.format(sql.Identifier(user), sql.Literal(hashed)))
        settings = make_conninfo(administrator, user=user, password=password)
        if not client.txn().if_(lock.held()).then(Put(key, settings)).commit().succeeded:
            sys.exit("the lock was lost: another rotation may have begun; try again")
        return user


@contextlib.contextmanager
def connections(client: Client, name: str) -> Iterator[ConnectionPool[psycopg.Connection]]:
    """Return a context with a connection pool that always uses the current settings."""
    key = settings_key(name)
    with client.cache(key) as settings:
        if settings.get(key) is None:
            sys.exit(f"there are no settings for {name}: run `rotate` first")
        with ConnectionPool(lambda: settings[key].text, min_size=1, max_size=4) as pool:
            threading.Thread(target=replace_connections, args=(settings.snapshots(), pool), daemon=True).start()
            yield pool


def replace_connections(changes: Iterator[object], pool: ConnectionPool[psycopg.Connection]) -> None:
    """Replace all connections after each change; those in use are replaced when they are returned to the pool."""
    for _ in changes:
        pool.drain()


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="action", required=True)
    changer = commands.add_parser("rotate", help="change the password")
    changer.add_argument("name")
    changer.add_argument("administrator", help="connection string of a user that can change roles")
    reader = commands.add_parser("query", help="repeat a query until Ctrl-C")
    reader.add_argument("name")
    reader.add_argument("query")
    reader.add_argument("--interval", type=float, default=1.0, help="seconds between two queries")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with Client() as client, contextlib.suppress(KeyboardInterrupt):
        if arguments.action == "rotate":
            try:
                print("new password for", rotate(client, arguments.name, arguments.administrator))
            except psycopg.Error as error:
                reason = str(error).partition("\n")[0]
                sys.exit(f"PostgreSQL: {reason} (--help shows how to prepare the server)")
            return
        with connections(client, arguments.name) as pool:
            while True:
                with pool.connection() as connection:
                    for row in connection.execute(arguments.query):
                        print(*row, flush=True)
                time.sleep(arguments.interval)


if __name__ == "__main__":
    main()

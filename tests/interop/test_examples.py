"""The programs in `examples/`, with real nginx and PostgreSQL, while the member that they use fails."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from http.client import IncompleteRead
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import psycopg
import pytest
from clusters import ROOT, Cluster, free_ports, put_until_acknowledged, running, wait_until
from programs import program
from zmq_node import SingleNode

from actd import Client, Put

pytestmark = [pytest.mark.processes, pytest.mark.slow]
START_S = 60.0


@dataclass(frozen=True)
class Store:
    """What the examples connect to."""

    endpoints: Sequence[str]
    fail: Callable[[], object]
    """Kills the member that the examples are connected to. One node alone starts again."""


@pytest.fixture(params=["one node", pytest.param("three members", marks=pytest.mark.long)])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    """One node in a thread of the test, or a cluster."""
    if request.param == "one node":
        node = SingleNode().start()
        yield Store([node.endpoint], lambda: (node.kill(), node.start()))
        node.close()
        return
    with running(Cluster(tmp_path / "cluster")) as cluster:
        cluster.start_separately()
        # The worst case: the failure of n1 also causes an election.
        with cluster.client("n1") as first, cluster.client(cluster.await_leader()) as leader:
            leader.move_leader(first.status().member_id)
        yield Store([cluster.zmq(name) for name in cluster.names], lambda: cluster.kill_node("n1"))


@pytest.fixture
def client(store: Store) -> Iterator[Client]:
    with Client(store.endpoints, timeout_s=START_S) as made:
        yield made


StartExample = Callable[..., "subprocess.Popen[str]"]


@pytest.fixture
def start(store: Store) -> Iterator[StartExample]:
    """Starts an example with its arguments. It is stopped after the test."""
    with contextlib.ExitStack() as stack:

        def start(name: str, *arguments: object) -> subprocess.Popen[str]:
            command = [sys.executable, str(ROOT / "examples" / name), *map(str, arguments)]
            process = subprocess.Popen(
                command,
                stdout=subprocess.PIPE,
                text=True,
                env=os.environ | {"ACTD_ENDPOINTS": ",".join(store.endpoints)},
            )
            stack.enter_context(process)
            stack.callback(process.terminate)
            return process

        yield start


def get(port: int, path: str = "/") -> tuple[int, str]:
    """Return the status and the body of a page; 0 if nothing listens on the port, or the server ends in between."""
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=START_S) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, ""
    except OSError, IncompleteRead:
        return 0, ""


def test_nginx_serves_registered_instances(start: StartExample, store: Store, tmp_path: Path) -> None:
    """An instance that has ended gets no requests. Without instances, the status is 503."""
    program("nginx")
    port, *ports = free_ports(3)
    start("service_discovery.py", "balance", "web", "--listen", f"127.0.0.1:{port}")
    wait_until(lambda: get(port)[0] == 503, START_S, "nginx runs")

    def register(number: int) -> subprocess.Popen[str]:
        folder = tmp_path / str(number)
        folder.mkdir()
        (folder / "index.html").write_text(str(number))
        server = [sys.executable, "-m", "http.server", ports[number], "--bind", "127.0.0.1", "--directory", folder]
        return start("service_discovery.py", "register", "web", f"127.0.0.1:{ports[number]}", "--", *server)

    first = register(0)
    wait_until(lambda: get(port) == (200, "0"), START_S, "the first instance is used")
    store.fail()
    register(1)
    wait_until(lambda: {get(port)[1] for _ in range(4)} == {"0", "1"}, START_S, "both instances are used")
    first.terminate()
    wait_until(lambda: {get(port)[1] for _ in range(4)} == {"1"}, START_S, "only the second instance is used")


def test_cached_pages_are_fetched_again_after_settings_change(
    start: StartExample, store: Store, client: Client
) -> None:
    fetched: list[str] = []

    class Server(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            fetched.append(self.path)
            self.send_response(200)
            self.end_headers()
            self.wfile.write(str(len(fetched)).encode())

        def log_message(self, *_: object) -> None:
            """Write nothing."""

    server = ThreadingHTTPServer(("127.0.0.1", 0), Server)
    Thread(target=server.serve_forever, daemon=True).start()
    (port,) = free_ports(1)
    client.put("cache/ttl_s", "3600")
    start("cache_settings.py", f"http://127.0.0.1:{server.server_port}", "--port", port)
    wait_until(lambda: get(port) == (200, "1"), START_S, "the proxy answers")
    store.fail()
    put_until_acknowledged(client, "cache/ttl_s", "long")
    assert [get(port), get(port, "/other"), get(port)] == [(200, "1"), (200, "2"), (200, "1")]
    client.txn().then(Put("cache/ttl_s", "3600"), Put("cache/max_pages", "1")).commit()
    wait_until(lambda: get(port) == (200, "3"), START_S, "the cache is empty")
    assert [get(port)[1], get(port, "/other")[1], get(port)[1]] == ["3", "4", "5"]
    server.shutdown()
    server.server_close()


def test_feature_is_enabled_for_percentage_of_users(start: StartExample, store: Store, client: Client) -> None:
    (port,) = free_ports(1)
    start("feature_flags.py", "--port", port)
    wait_until(lambda: get(port) == (200, "{}"), START_S, "the application answers")

    def users_with_feature(percent: int) -> set[int]:
        put_until_acknowledged(client, "flags/new-checkout", json.dumps({"percent": percent, "users": ["1000"]}))
        client.put(f"flags/{percent}", "{}")
        wait_until(lambda: f'"{percent}"' in get(port)[1], START_S, "the application has the new flags")
        pages = {user: json.loads(get(port, f"/?user={user}")[1]) for user in range(100)}
        assert json.loads(get(port, "/?user=1000")[1])["new-checkout"]
        return {user for user, page in pages.items() if page["new-checkout"]}

    few = users_with_feature(25)
    store.fail()
    more = users_with_feature(50)
    assert 10 < len(few) < 40 < len(more) < 70
    assert few < more
    assert users_with_feature(0) == set()


@pytest.fixture
def administrator() -> Iterator[str]:
    """The connection string of the administrator of a new PostgreSQL server."""
    programs = Path(program("initdb")).parent
    # PostgreSQL refuses to run as root. The kernel stops it if the test run is killed.
    user = ["--reuid=postgres", "--regid=postgres", "--clear-groups"] if os.geteuid() == 0 else []
    follow = ["setpriv", "--pdeathsig=TERM", *user]
    (port,) = free_ports(1)
    # The user postgres cannot read the directories of pytest.
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        password = Path(directory, "password")
        password.write_text("secret")
        if user:
            for path in (directory, password):
                shutil.chown(path, "postgres")
        words = [
            "--no-sync",
            "--locale=C",
            "--encoding=UTF8",
            "--auth=scram-sha-256",
            "--username=admin",
            f"--pwfile={password}",
        ]
        create = [*follow, programs / "initdb", *words, f"{directory}/data"]
        subprocess.run(create, check=True, stdout=subprocess.DEVNULL, cwd=directory)
        options = [
            "-D",
            f"{directory}/data",
            "-p",
            str(port),
            "-k",
            directory,
            "-F",
            "-c",
            "listen_addresses=127.0.0.1",
        ]
        server = subprocess.Popen([*follow, programs / "postgres", *options], cwd=directory)
        login = f"host=127.0.0.1 port={port} dbname=postgres user=admin password=secret"
        wait_until(lambda: accepts(login), START_S, "PostgreSQL accepts connections")
        yield login
        server.send_signal(signal.SIGINT)  # it does not wait for its clients
        server.wait(START_S)


def accepts(login: str) -> bool:
    """Return whether PostgreSQL accepts a connection string."""
    with contextlib.suppress(psycopg.OperationalError), psycopg.connect(login):
        return True
    return False


def test_queries_continue_while_password_is_rotated(
    start: StartExample, store: Store, client: Client, administrator: str
) -> None:
    """Each rotation switches to the other user. The password before the last one is no longer accepted."""
    with psycopg.connect(administrator) as database:
        database.execute("CREATE ROLE orders")
    assert start("database_connections.py", "rotate", "orders", administrator).wait(START_S) == 0
    first = client.get("databases/orders")
    assert first is not None
    queries = start("database_connections.py", "query", "orders", "SELECT current_user", "--interval", "0.01")
    assert queries.stdout is not None
    assert next(queries.stdout) == "orders_a\n"
    store.fail()
    for user in ("orders_b", "orders_a"):
        assert accepts(first.text)
        assert start("database_connections.py", "rotate", "orders", administrator).wait(START_S) == 0
        assert user in map(str.strip, queries.stdout)
    assert not accepts(first.text)


def test_advised_file_servers_listen_only_on_loopback() -> None:
    """`http.server` serves the current directory, which is a checkout with private keys."""
    files = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/*.*")]
    advised = [line for file in files for line in file.read_text().splitlines() if "-m http.server" in line]
    assert advised
    assert [line for line in advised if "--bind 127.0.0.1" not in line] == []


@pytest.mark.parametrize("store", ["one node"], indirect=True)
def test_rotation_without_role_database_or_server_prints_one_line(store: Store, administrator: str) -> None:
    command = [sys.executable, str(ROOT / "examples" / "database_connections.py"), "rotate", "absent"]
    environment = os.environ | {"ACTD_ENDPOINTS": ",".join(store.endpoints)}
    for change, reason in (("", 'role "absent"'), ("dbname=shop", 'database "shop"'), ("port=1", "refused")):
        done = subprocess.run([*command, f"{administrator} {change}"], env=environment, capture_output=True, text=True)
        (line,) = done.stderr.splitlines()
        assert done.returncode == 1
        assert reason in line
        assert "--help" in line

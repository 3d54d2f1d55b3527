"""Programs that people run with etcd do their job while each of three members is killed in turn.

Their files are those of docs/integrations.md, with free ports.
"""

import contextlib
import json
import os
import re
import signal
import socket
import struct
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest
from built_programs import PROGRAMS, built, conda_program, go, python_packages
from clusters import ROOT, Cluster, free_ports, put_until_acknowledged, running, wait_until
from namespaces import NO_NAMESPACES
from programs import program

from actd import Client

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(900)]
PAGE = ROOT / "docs" / "integrations.md"
MEMBER_PORTS = (2379, 22379, 32379)
WAIT_S = 120
OWN_MACHINE = (
    *("unshare", "--user", "--map-user=nobody", "--map-group=nogroup"),
    *("--pid", "--ipc", "--mount-proc", "--fork", "--kill-child"),
)
"""Runs a program and its children so that they die together, and not as root, which PostgreSQL refuses."""


class Site:
    """A directory with the files of the page, and the programs that run in it."""

    def __init__(self, directory: Path, cluster: Cluster) -> None:
        self.directory = directory
        self.ports = dict(zip(MEMBER_PORTS, (cluster.ports[name][0] for name in cluster.names), strict=True))
        """The port of this test for each port of the page."""
        self._endpoints = cluster.etcdctl_endpoints
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        for name, text in re.findall(r"^```\w+ (\S+)\n(.*?)^```", PAGE.read_text(), re.MULTILINE | re.DOTALL):
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            (directory / name).write_text(re.sub(r"(?<=:)\d{4,5}\b", self._own_port, text))

    def _own_port(self, found: re.Match[str]) -> str:
        port = int(found[0])
        if port not in self.ports:
            (self.ports[port],) = free_ports(1)
        return str(self.ports[port])

    def read(self, name: str) -> str:
        """Return the text of a file; "" if it does not exist."""
        path = self.directory / name
        return path.read_text(errors="replace") if path.exists() else ""

    def change(self, name: str, changes: dict[str, str], copy: str = "") -> None:
        """Replace texts in a file, or in a copy of it."""
        text = self.read(name)
        for old, new in changes.items():
            assert old in text, f"{name} has no {old}"
            text = text.replace(old, new)
        (self.directory / (copy or name)).write_text(text)

    def run_script(self, name: str) -> None:
        environment = os.environ | {"ETCDCTL_API": "3", "ETCDCTL_ENDPOINTS": self._endpoints}
        subprocess.run(["sh", "-e", name], cwd=self.directory, env=environment, check=True, timeout=WAIT_S)

    def start(self, name: str, *command: str | Path, **variables: str) -> None:
        """Start a program. It writes to the files `NAME.out` and `NAME.err`."""
        with (self.directory / f"{name}.out").open("wb") as out, (self.directory / f"{name}.err").open("wb") as err:
            self._processes[name] = subprocess.Popen(
                ["setpriv", "--pdeathsig=TERM", *command],
                cwd=self.directory,
                env=os.environ | variables,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=err,
                start_new_session=True,
            )

    def kill(self, name: str) -> None:
        """Send SIGKILL to a program and its children."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._processes[name].pid, signal.SIGKILL)
        self._processes[name].wait(WAIT_S)

    def close(self) -> None:
        """Kill all programs, and print their output for the report of a failed test."""
        for name in self._processes:
            self.kill(name)
            print(f"--- {name}\n{self.read(f'{name}.out')[-5000:]}{self.read(f'{name}.err')[-10_000:]}")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Three nodes that can be killed separately."""
    with running(Cluster(tmp_path / "cluster")) as made:
        made.start_separately()
        yield made


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    """A client of all nodes."""
    with cluster.client(timeout_s=WAIT_S) as made:
        yield made


@pytest.fixture
def site(tmp_path: Path, cluster: Cluster) -> Iterator[Site]:
    with contextlib.closing(Site(tmp_path / "site", cluster)) as made:
        yield made


def request(port: int, path: str, method: str = "GET", body: object = None) -> tuple[int, str]:
    """Return the status and the body of an HTTP response; 0 if there is none."""
    data = None if body is None else json.dumps(body).encode()
    try:
        prepared = urllib.request.Request(f"http://127.0.0.1:{port}{path}", data, method=method)
        with urllib.request.urlopen(prepared, timeout=WAIT_S) as response:  # noqa: S310
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, ""
    except OSError:
        return 0, ""


def resolve(port: int, name: str) -> str:
    """Return the only IPv4 address that a DNS server has for a name, "NXDOMAIN", or "" after a failure."""
    labels = b"".join(bytes([len(label)]) + label.encode() for label in (*name.split("."), ""))
    with socket.socket(type=socket.SOCK_DGRAM) as connection, contextlib.suppress(OSError):
        connection.settimeout(2)
        connection.connect(("127.0.0.1", port))
        connection.send(struct.pack(">6H", 1, 0, 1, 0, 0, 0) + labels + struct.pack(">2H", 1, 1))
        response = connection.recv(512)
        _, flags, _, *counts = struct.unpack(">6H", response[:12])
        if flags & 0xF == 3:
            return "NXDOMAIN"
        if counts == [1, 0, 0]:
            return socket.inet_ntoa(response[-4:])
    return ""


def test_coredns_answers_with_current_addresses(site: Site, cluster: Cluster, client: Client) -> None:
    """A name whose lease has ended no longer exists."""
    site.start("coredns", conda_program("coredns"), "-conf", "Corefile")
    site.run_script("add-name.sh")

    def await_answer(name: str, answer: str) -> None:
        wait_until(lambda: resolve(site.ports[1053], f"{name}.example.test") == answer, WAIT_S, f"{name}: {answer}")

    await_answer("web", "10.0.0.1")
    for number, _ in enumerate(cluster.each_node_down(), 2):
        put_until_acknowledged(client, "/skydns/test/example/web", json.dumps({"host": f"10.0.0.{number}"}))
        await_answer("web", f"10.0.0.{number}")
    lease = client.lease_grant(600).lease
    client.put("/skydns/test/example/job", '{"host": "10.0.1.1"}', lease=lease)
    await_answer("job", "10.0.1.1")
    client.lease_revoke(lease)
    await_answer("job", "NXDOMAIN")


def test_traefik_follows_routes(site: Site, cluster: Cluster, client: Client) -> None:
    """The route that does not change is served at each attempt, also during an election."""
    port = site.ports[8000]
    for name in ("shop", *cluster.names):
        (site.directory / name).write_text(name)
    site.start("server", sys.executable, "-m", "http.server", "--bind", "127.0.0.1", str(site.ports[8080]))
    site.start("traefik", conda_program("traefik"), "--configFile", "traefik.yml")
    site.run_script("add-route.sh")
    wait_until(lambda: request(port, "/shop") == (200, "shop"), WAIT_S, "the first route is served")

    def served() -> list[str]:
        assert request(port, "/shop") == (200, "shop")
        return [name for name in cluster.names if request(port, f"/{name}") == (200, name)]

    for down in cluster.each_node_down():
        served()
        put_until_acknowledged(client, "traefik/http/routers/new/service", "shop")
        put_until_acknowledged(client, "traefik/http/routers/new/rule", f"Path(`/{down}`)")
        wait_until(lambda: served() == [down], WAIT_S, f"/{down} is served")  # noqa: B023
    client.delete_prefix("traefik/http/routers/new/")
    wait_until(lambda: not served(), WAIT_S, "the deleted route is not served")


@pytest.mark.parametrize("backend", ["etcd", "etcdv3"])
def test_confd_writes_changes_to_its_file(site: Site, cluster: Cluster, client: Client, backend: str) -> None:
    """The keys are written by v3 clients, also for the backend that uses the v2 API."""
    build = [go(), "build", "-mod=readonly", "-o"]
    made = built("confd", ["go.mod", "go.sum"], lambda target: [*build, str(target), "tool"])
    site.change("confd.toml", {"etcdv3": backend})
    site.run_script("add-upstream.sh")
    site.start("confd", made / "confd", "-config-file", "confd.toml")
    expected = "server 10.0.0.1:80;\n"

    def is_written() -> bool:
        if backend == "etcd":
            # This backend misses changes between two of its watches, and reads all keys after the next change.
            put_until_acknowledged(client, "/upstreams/a", "10.0.0.1:80")
        return site.read("upstreams.conf") == expected + "\n"

    wait_until(is_written, WAIT_S, "the file is written")
    for number, _ in enumerate(cluster.each_node_down(), 2):
        put_until_acknowledged(client, f"/upstreams/{number}", f"10.0.0.{number}:80")
        expected += f"server 10.0.0.{number}:80;\n"
        wait_until(is_written, WAIT_S, lambda: site.read("upstreams.conf"))


def test_python_etcd_writes_and_follows_numbers(site: Site, cluster: Cluster, client: Client) -> None:
    """Its watch misses no number. Neither does `etcdctl exec-watch`, which runs a program for each."""
    addresses = [cluster.client_address(name) for name in cluster.names]
    packages = str(python_packages("python"))
    site.start(
        "python-etcd", sys.executable, PROGRAMS / "python" / "with_python_etcd.py", *addresses, PYTHONPATH=packages
    )
    endpoints = ",".join(f"http://{address}" for address in addresses)
    command = ["exec-watch", "--recursive", "/numbers", "--", "sh", "-c", 'echo "$ETCD_WATCH_VALUE"']
    site.start("etcdctl", "etcdctl", "--endpoints", endpoints, *command, ETCDCTL_API="2")

    def seen(name: str) -> set[int]:
        return set(map(int, site.read(f"{name}.out").split("\n")[:-1]))

    def await_number(number: int) -> None:
        wait_until(lambda: number in seen("python-etcd") & seen("etcdctl"), WAIT_S, f"both have {number}")

    wait_until(lambda: seen("etcdctl"), WAIT_S, "etcdctl watches")
    for _ in cluster.each_node_down():
        last = int(client.get("/numbers/last").text) + 10
        await_number(last)
    assert seen("python-etcd") >= set(range(last))
    assert seen("etcdctl") >= set(range(min(seen("etcdctl")), last))


def await_renewal(cluster: Cluster, client: Client, lease: int) -> None:
    """Return when the remaining time of a lease has increased under the current leader."""
    cluster.await_leader()  # a new leader renews all leases
    remaining = [client.lease_time_to_live(lease).ttl_s]

    def is_renewed() -> bool:
        remaining.append(client.lease_time_to_live(lease).ttl_s)
        assert remaining[-1] >= 0, "the lease has expired"
        return remaining[-1] > remaining[-2]

    wait_until(is_renewed, WAIT_S, "the lease is renewed")


def test_tooz_keeps_its_lock_until_the_holder_dies(site: Site, cluster: Cluster, client: Client) -> None:
    packages = str(python_packages("tooz"))
    site.start("nginx", program("nginx"), "-p", ".", "-c", "nginx.conf")
    wait_until(lambda: request(site.ports[2479], "/version")[0] == 200, WAIT_S, "nginx runs")

    def members() -> list[bytes]:
        return [pair.key.rpartition(b"/")[2] for pair in client.get_prefix("tooz/groups/workers/") if pair.lease]

    site.start("first", sys.executable, "worker.py", "first", PYTHONPATH=packages)
    wait_until(lambda: site.read("first.out") == "first has the lock\n", WAIT_S, "the first worker has the lock")
    site.start("second", sys.executable, "worker.py", "second", PYTHONPATH=packages)
    wait_until(lambda: members() == [b"first", b"second"], WAIT_S, "both workers are in the group")
    lock = client.get("/tooz/locks/report")
    for _ in cluster.each_node_down():
        await_renewal(cluster, client, lock.lease)
        assert client.get("/tooz/locks/report") == lock
        assert members() == [b"first", b"second"]
    assert site.read("second.out") == ""
    site.kill("first")
    wait_until(lambda: site.read("second.out") == "second has the lock\n", WAIT_S, "the second worker has the lock")
    wait_until(lambda: members() == [b"second"], WAIT_S, "the first worker has left the group")


def query(port: int, statement: str) -> list[Any] | None:
    """Return the first column of the result; None if PostgreSQL refuses the connection or the statement."""
    login = f"host=127.0.0.1 port={port} user=postgres password=change-me"
    with contextlib.suppress(psycopg.Error), psycopg.connect(login, autocommit=True) as database:
        result = database.execute(statement)
        return [row[0] for row in result] if result.description else []
    return None


@pytest.mark.parametrize("section", ["etcd3", "etcd"])
def test_patroni_promotes_the_replica_only_when_the_primary_dies(site: Site, cluster: Cluster, section: str) -> None:
    """Settings that one server stores reach the other one. The promoted replica has all rows."""
    if subprocess.run([*OWN_MACHINE, "true"], check=False).returncode:
        pytest.skip(NO_NAMESPACES)
    programs = Path(program("initdb")).resolve().parent
    variables = {"PYTHONPATH": str(python_packages("patroni")), "PATH": f"{programs}:{os.environ['PATH']}"}
    primary, primary_api = site.ports[5432], site.ports[8008]
    replica, replica_api = free_ports(2)
    # Killed servers would leave their files in /dev/shm.
    site.change(
        "patroni.yml", {"etcd3:": f"{section}:", "parameters: {": "parameters: {dynamic_shared_memory_type: sysv, "}
    )
    second = {"pg1": "pg2", f":{primary}": f":{replica}", f":{primary_api}": f":{replica_api}"}
    site.change("patroni.yml", second, copy="second.yml")
    site.start("pg1", *OWN_MACHINE, sys.executable, "-m", "patroni", "patroni.yml", **variables)
    wait_until(lambda: request(primary_api, "/primary")[0] == 200, WAIT_S, "the first server is the primary")
    site.start("pg2", *OWN_MACHINE, sys.executable, "-m", "patroni", "second.yml", **variables)
    assert query(primary, "CREATE TABLE killed (name text)") == []
    wait_until(lambda: query(replica, "TABLE killed") == [], WAIT_S, "the replica has the table")
    # Patroni does not apply a setting that comes during its bootstrap.
    wait_until(lambda: "no action" in (site.directory / "pg2.err").read_text(), WAIT_S, "the bootstrap has ended")
    started = query(primary, "SELECT pg_postmaster_start_time()")

    def spread(work_mem: str) -> None:
        change = {"postgresql": {"parameters": {"work_mem": work_mem}}}
        wait_until(lambda: request(primary_api, "/config", "PATCH", change)[0] == 200, WAIT_S, "the setting is stored")
        for port in (primary, replica):
            wait_until(lambda: query(port, "SHOW work_mem") == [work_mem], WAIT_S, "it is used")  # noqa: B023

    for number, down in enumerate(cluster.each_node_down(), 10):
        assert query(primary, f"INSERT INTO killed VALUES ('{down}')") == []  # noqa: S608
        spread(f"{number}MB")
    assert query(primary, "SELECT pg_postmaster_start_time()") == started
    assert query(replica, "SELECT pg_is_in_recovery()") == [True]
    wait_until(
        lambda: sorted(query(replica, "TABLE killed") or []) == cluster.names, WAIT_S, "the replica has all rows"
    )
    site.kill("pg1")
    wait_until(lambda: query(replica, "INSERT INTO killed VALUES ('pg1')") == [], WAIT_S, "the replica is promoted")
    assert len(query(replica, "TABLE killed") or []) == 4

"""`actd init` and `actd join` with real processes: refusals, users, renewal, rotation and removal.

The tests share one cluster. The workshop's chapter 17 has three hosts in namespaces, and a lost quorum.
"""

import random
import re
import shlex
import shutil
import socket
import ssl
import subprocess
import sysconfig
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import patch

import pytest
from clusters import free_ports, readable, wait_until
from cryptography.x509 import load_pem_x509_certificate
from typer.testing import CliRunner

import actd
from actors.gateway.main import METRICS_CONNECTIONS_MAX
from actors.supervisor.data_dir import ENDED_FILE, IDENTITY_FILE
from actors.supervisor.systemd import READY_EVENT
from actors.tls.expiry import DAY_S
from actors.tls.x509 import issue, make_key, signing_request
from commands import init, join, join_token, renew, restore, rotate, snapshot, start, user
from commands.command import Command
from commands.pki import console, keeper, port
from commands.pki.authorities import SIDES, Authorities
from commands.pki.directory import FOUNDING_FILE, Credentials, NodeDirectory, new_member
from commands.pki.ended import ENDED_ROLE, read_ended
from protocol.errors import ConfigError
from protocol.files import replace_file
from testing.launcher.machine import cluster_slot
from testing.launcher.process import Process

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

ACTD = Path(sysconfig.get_path("scripts"), "actd")
WAIT_S = 120


class Machines:
    """Nodes at loopback addresses of their own."""

    def __init__(self, directory: Path) -> None:
        network = f"127.{random.SystemRandom().randrange(1, 255)}.{random.SystemRandom().randrange(255)}"
        self.hosts = [f"{network}.{number}" for number in range(1, 5)]
        (self.port,) = free_ports(1)
        self.nodes = [NodeDirectory(directory / f"m{number}") for number in range(3)]
        self.processes: dict[int, Process] = {}
        self.token = ""
        self.keeper = join.keeper_of(f"{self.hosts[0]}:{self.port}")

    def run(self, number: int, *arguments: str) -> Process:
        path = self.nodes[number].path
        self.processes[number] = Process([ACTD, *arguments, "--dir", path], path.with_suffix(".log"))
        return self.processes[number]

    def address(self, number: int) -> list[str]:
        return [f"--host={self.hosts[number]}", f"--port={self.port}"]

    def wait_until_ready(self) -> None:
        for process in self.processes.values():
            wait_until(lambda each=process: READY_EVENT in each.log or each.poll() is not None, WAIT_S)
            assert process.poll() is None, process.log

    def kill(self) -> None:
        for process in self.processes.values():
            process.kill_tree()

    def members(self) -> tuple[actd.Member, ...]:
        with self.nodes[0].client(WAIT_S) as client:
            return client.members()

    def recipients(self) -> str:
        """Return the option of `actd rotate` that names the voters."""
        return f"--to={','.join(rotate.address_of(each) for each in self.members() if not each.is_learner)}"

    def copy_of_user(self, name: str, target: Path) -> Credentials:
        command(user.app, name, f"--prefix=/{name}/", f"--dir={self.nodes[0].path}")
        return Credentials(Path(shutil.copytree(self.nodes[0].credentials(name).path, target)))


def join_line(node: NodeDirectory) -> list[str]:
    """Return the arguments of `actd` with which a machine joins, with the token among them."""
    words = shlex.split(command(join_token.app, f"--dir={node.path}"))
    return [*words[1:3], words[-1]]


@contextmanager
def founded(directory: Path, lifetime: str) -> Iterator[Machines]:
    """Two machines join at the same time, with one token."""
    machines, backup = Machines(directory), f"--backup-url={(directory / 'bucket').as_uri()}"
    (directory / "bucket").mkdir()
    with cluster_slot():
        try:
            first = machines.run(0, "init", *machines.address(0), f"--lifetime={lifetime}", backup)
            wait_until(lambda: "users/root/env" in first.log, WAIT_S, lambda: first.log)
            line = shlex.split(console.join_command(machines.nodes[0], 3600))
            machines.token = line[-1]
            for number in (1, 2):
                machines.run(number, *line[1:3], machines.token, *machines.address(number))
            machines.wait_until_ready()
            wait_until(lambda: all(len(node.root.endpoints()) == 3 for node in machines.nodes), WAIT_S)
            yield machines
        finally:
            machines.kill()


@pytest.fixture(scope="module")
def machines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machines]:
    with founded(tmp_path_factory.mktemp("machines"), "365d") as cluster:
        yield cluster


def test_nodes_that_join_take_over_the_backup(machines: Machines) -> None:
    first, *others = (node.settings().text("backup-url") for node in machines.nodes)
    assert first.startswith("file:///")
    assert others == [first, first]
    wait_until(lambda: list(machines.nodes[0].path.parent.glob("bucket/**/copies/*.json")), WAIT_S)
    node, own = NodeDirectory(machines.nodes[0].path.with_name("lost")), new_member(machines.hosts[3], machines.port)
    again = (*machines.address(3), f"--dir={node.path}", f"--backup-url={first}")
    assert "has the backup of a cluster" in command(init.app, *again, status=2)
    assert "mount its volume" in command(init.app, *again[:-1], f"{again[-1]}-unmounted", status=2)
    node.create(own, [own], Authorities.make(3600), {"backup-url": first})  # as a restore that has failed
    (node.path / FOUNDING_FILE).touch()
    assert "has the backup of a cluster" in command(init.app, *again, status=2)
    with patch.object(init.console, "run_node"):
        command(init.app, *again[:-1])
    assert "backup-url" not in node.shared_flags()


def test_nodes_compact_and_serve_metrics_without_a_certificate(machines: Machines) -> None:
    assert "`actdctl undo` reaches that far" in machines.nodes[0].path.with_suffix(".log").read_text()
    for node in machines.nodes:
        assert node.settings().text("auto-compaction-retention") == "24h"
        url = node.settings().text("listen-metrics-urls")
        assert b"etcd_server_has_leader" in subprocess.check_output(["curl", "-sf", f"{url}/metrics"])
        assert subprocess.run(["curl", "-sf", f"{url}/v3/kv/range", "-d", '{"key":"YQ=="}']).returncode


def test_stranger_holds_few_connections_at_the_port_for_metrics(machines: Machines) -> None:
    with ExitStack() as stack:
        address = machines.hosts[0], machines.port + 2
        held = [stack.enter_context(socket.create_connection(address)) for _ in range(300)]
        wait_until(lambda: readable(held) >= 300 - METRICS_CONNECTIONS_MAX, 30)
        subprocess.run(["curl", "-sf", "--interface", machines.hosts[3], "{}:{}/livez".format(*address)], check=True)


def test_full_store_takes_writes_again_without_an_operator(tmp_path: Path) -> None:
    machines = Machines(tmp_path)
    node = machines.nodes[0]
    with patch.object(init.console, "run_node"):
        command(init.app, *machines.address(0), f"--dir={node.path}", "--history=5s")
    node.config.write_text(node.config.read_text() + "quota-backend-bytes: 1000000\n")
    try:
        process = machines.run(0, "start")
        machines.wait_until_ready()
        with node.client(WAIT_S) as client:
            with pytest.raises(actd.NoSpace):
                [client.put("k", bytes(100_000)) for _ in range(1000)]
            wait_until(lambda: "alarm_ended" in process.log and not client.alarms(), WAIT_S)
            client.put("k", "v")
    finally:
        machines.kill()


def command(app: Command, *arguments: str, status: int = 0) -> str:
    done = CliRunner().invoke(app, arguments)
    assert done.exit_code == status, done.output
    return done.output


def doctor(node: NodeDirectory) -> str:
    script = f". {node.root.variables}; {ACTD.with_name('actdctl')} doctor"
    return subprocess.run(["sh", "-c", script], capture_output=True, text=True).stdout


def client_of(credentials: Credentials, endpoint: str = "") -> actd.Client:
    pem, url = credentials.certificate, endpoint or credentials.endpoints()[0]
    return actd.Client(url, ca=credentials.ca, cert=pem, key=pem, timeout_s=WAIT_S, discover=False)


def handshake(credentials: Credentials, endpoint: str) -> bytes:
    """Return the certificate of a server that answers a request. Unlike a client, this retries nothing."""
    host, _, number = endpoint.removeprefix("https://").partition(":")
    context = port.tls_context(ssl.PROTOCOL_TLS_CLIENT, credentials.ca.read_bytes(), credentials.certificate)
    context.check_hostname = True
    with context.wrap_socket(socket.create_connection((host, int(number)), WAIT_S), server_hostname=host) as secured:
        secured.sendall(b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n")
        if not secured.recv(100).startswith(b"HTTP/1.1 200"):
            raise ConnectionError("refused")
        return secured.getpeercert(binary_form=True)


@contextmanager
def load(*users: Credentials) -> Iterator[dict[str, set[bytes]]]:
    """Let each user put keys at all members over new connections, without a failure. Yield their certificates."""
    seen: dict[str, set[bytes]] = {endpoint: set() for endpoint in users[0].endpoints()}
    stop, failures, puts = threading.Event(), [], []

    def work() -> None:
        while not stop.is_set():
            for credentials, endpoint in ((each, endpoint) for each in users for endpoint in seen):
                try:
                    seen[endpoint].add(handshake(credentials, endpoint))
                    with client_of(credentials, endpoint) as client:
                        puts.append(client.put("/load/key", "value"))
                except (OSError, actd.ActdError) as error:
                    failures.append(f"{credentials.path} at {endpoint}: {error}")
                stop.wait(0.1)

    worker = threading.Thread(target=work)
    worker.start()
    try:
        wait_until(lambda: failures or all(seen.values()), WAIT_S)
        yield seen
        before = len(puts)
        wait_until(lambda: failures or len(puts) > before + len(users) * len(seen), WAIT_S)
    finally:
        stop.set()
        worker.join()
    print(f"{len(puts)} puts")
    assert not failures


def plant_certificates(node: NodeDirectory, begin_s: float, end_s: float) -> None:
    """Give a node and its root certificates whose life begins and ends so many seconds from now."""
    signers, days = {side: node.authorities().signer(side).pair for side in SIDES}, (end_s - begin_s) / DAY_S
    host = node.member().name.partition(":")[0]
    with patch("actors.tls.x509.datetime") as clock:
        clock.now.return_value = datetime.now(UTC) + timedelta(seconds=begin_s)
        pairs = {node.root.certificate: issue(signers["clients"], "root", [], days, client=True)}
        for side, signer in signers.items():
            pairs[node.certificate(side)] = issue(signer, "node", [host], days, server=True, client=side == "members")
    for path, pair in pairs.items():
        replace_file(path.with_suffix(".planted"), pair.certificate_pem + pair.key_pem, 0o600)
        path.with_suffix(".planted").rename(path)


def days_left(certificate: Path) -> int:
    return (load_pem_x509_certificate(certificate.read_bytes()).not_valid_after_utc - datetime.now(UTC)).days


@pytest.mark.needs("etcdctl")
def test_root_and_a_restricted_user_work_with_etcdctl_and_their_variables(machines: Machines) -> None:
    def etcdctl(credentials: Credentials, line: str) -> str:
        script = f". {credentials.variables}; etcdctl --dial-timeout=60s --command-timeout=60s {line} 2>&1"
        lines = subprocess.run(["sh", "-c", script], capture_output=True, text=True).stdout.splitlines(keepends=True)
        # A member that has not applied the last change of users yet makes etcdctl try again, as with etcd.
        return "".join(line for line in lines if "revision of auth store is old" not in line)

    node = machines.nodes[1]
    command(user.app, "alice", "--prefix=/alice/", f"--dir={node.path}")
    command(user.app, "alice", "--prefix=/all/", "--read-only", f"--dir={node.path}")
    alice = node.credentials("alice")
    assert etcdctl(node.root, "put /all/a 1") == etcdctl(alice, "put /alice/a 1") == "OK\n"
    assert etcdctl(alice, "get /all/a") == "/all/a\n1\n"
    for line in ("put /all/a 2", "get /other", "user list"):
        assert "permission denied" in etcdctl(alice, line)
    assert [member.is_learner for member in machines.members()] == [False] * 3
    secret = machines.token.rpartition(".")[2]
    assert not [each for each in machines.processes[1].tree() if secret in " ".join(each.cmdline())]
    assert secret not in machines.processes[1].log


def test_user_with_the_name_of_a_deleted_one_inherits_nothing(machines: Machines) -> None:
    node, role = machines.nodes[0], "user:again"
    first = ["again", "--prefix=/old/", f"--dir={node.path}"]
    second = ["again", "--prefix=/new/", "--read-only", f"--dir={node.path}"]
    command(user.app, *first)
    old_key = node.credentials("again").certificate.read_bytes()
    with node.client(WAIT_S) as client:
        client.auth.user_delete("again")
        assert "choose another name" in command(user.app, *second, status=2)
        assert "again" not in client.auth.users()
        client.auth.user_add("again", no_password=True)
        assert "deleted and made again" in command(user.app, *second, status=2)
        client.auth.role_delete(role)
        for arguments in (second, ["again", second[-1]]):
            assert "deleted and made again" in command(user.app, *arguments, status=2)
        wait_until(lambda: not any(node.unnoted.glob("*")), WAIT_S)
        client.auth.role_revoke("actd:users", "again")
        command(user.app, *second)
        assert [(each.kind, each.key) for each in client.auth.role_permissions(role)] == [("read", b"/new/")]
        client.auth.user_delete("again")
        client.auth.role_delete(role)
        assert "choose another name" in command(user.app, *second, status=2)
        # The keeper notes the name once more when it retires the folder, which would undo an earlier revocation.
        wait_until(lambda: not node.credentials("again").path.exists() and not any(node.unnoted.glob("*")), WAIT_S)
        client.auth.role_revoke("actd:users", "again")
    assert "An earlier user had this name" in command(user.app, *second)
    assert node.credentials("again").certificate.read_bytes() != old_key


def test_refused_join_changes_nothing(machines: Machines, tmp_path: Path) -> None:
    authorities, now, before = machines.nodes[0].authorities(), int(time.time()), machines.members()
    valid = authorities.token(now + 600)
    for token, reason in (
        (authorities.token(now - 1), "has expired"),
        (valid._replace(secret="0" * 32), "is wrong"),
        (Authorities.make(60).token(now + 600), "the secret was not sent"),
    ):
        arguments = [f"{machines.hosts[0]}:{machines.port}", token.text, *machines.address(3), f"--dir={tmp_path}"]
        assert reason in command(join.app, *arguments, status=2)
    request = port.Join(token=valid.text, peer_url=f"https://{machines.hosts[3]}:1")
    with pytest.raises(ConfigError, match="cannot reach the new node"):
        join.ask_patiently(machines.keeper, authorities.bundle("members"), request)
    with pytest.raises(ConfigError, match="not a member of this cluster"):
        join.ask_patiently(machines.keeper, Authorities.make(60).bundle("members"), request)
    assert (machines.members(), list(tmp_path.iterdir())) == (before, [])


def test_interrupted_join_adds_one_member_that_does_not_vote(
    machines: Machines, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(join.console, "run_node", lambda _node, systemd: None)  # noqa: ARG005
    line = join_line(machines.nodes[2])[1:]
    for _ in range(2):
        command(join.app, *line, *machines.address(3), f"--dir={tmp_path}")
    (unstarted,) = [member for member in machines.members() if not member.name]
    before = machines.nodes[0].authorities()
    arguments = [f"{machines.recipients()},{rotate.address_of(unstarted)}", f"--dir={machines.nodes[0].path}"]
    assert f"member remove {unstarted.id:x}" in command(rotate.app, *arguments, status=2)
    assert machines.nodes[0].authorities() == before
    machines.processes[2].pause()  # two of four would be no quorum
    try:
        with machines.nodes[0].client(10) as client:
            wait_until(lambda: succeeds(lambda: client.put("/quorum", "1")), WAIT_S)
    finally:
        machines.processes[2].resume()
    with machines.nodes[0].client(10) as client:
        wait_until(lambda: succeeds(lambda: client.member_remove(unstarted.id)) or len(client.members()) == 3, WAIT_S)


def succeeds(call: Callable[[], object]) -> bool:
    with suppress(OSError, actd.ActdError):
        call()
        return True
    return False


def test_keeper_takes_authorities_only_from_members_and_bounds_strangers(machines: Machines) -> None:
    node, foreign = machines.nodes[0], port.Merge(authorities=Authorities.make(60))
    before, renewal = node.authorities(), port.Renew(signing_request=signing_request(make_key()))
    for certificate, request in (
        (None, foreign),
        (node.root.certificate, foreign),
        (None, renewal),
        (node.certificate("members"), renewal),
    ):
        cas = node.ca("members").read_bytes() + node.ca("clients").read_bytes()
        with pytest.raises((ConfigError, ConnectionError)):
            port.ask(machines.keeper, port.tls_context(ssl.PROTOCOL_TLS_CLIENT, cas, certificate), request)
    place = (machines.keeper.host, machines.keeper.port)
    as_user = port.tls_context(ssl.PROTOCOL_TLS_CLIENT, b"", node.root.certificate)
    with as_user.wrap_socket(socket.create_connection(place, WAIT_S)) as connection:
        port.send(connection, foreign)
        assert b"needs another certificate" in port.receive(connection, 1000, WAIT_S)
    assert node.authorities() == before
    with ExitStack() as stack:
        count, source = 2 * keeper.CONNECTIONS_MAX, (machines.hosts[3], 0)
        silent = [stack.enter_context(socket.create_connection(place, WAIT_S, source)) for _ in range(count)]
        assert port.ask(machines.keeper, port.tls_context(ssl.PROTOCOL_TLS_CLIENT, b""), port.Hello()).certificates
        assert silent[-1].recv(1) == b""


def test_renewal_and_rotation_fail_no_request(machines: Machines, tmp_path: Path) -> None:
    """The fast variant of the long test. One user never renews its copy, and works until `--grace 0s`."""
    directory = f"--dir={machines.nodes[1].path}"
    stale, renewing = (machines.copy_of_user("load", tmp_path / name) for name in ("stale", "renewing"))
    with load(machines.nodes[0].root, stale) as seen:
        for node in machines.nodes:
            plant_certificates(node, -4 * DAY_S, DAY_S)
        wait_until(lambda: all(days_left(node.certificate("clients")) > 300 for node in machines.nodes), WAIT_S)
        wait_until(lambda: all(len(each) > 1 for each in seen.values()), WAIT_S)
        command(rotate.app, machines.recipients(), directory)
    old_key = renewing.certificate.read_bytes().partition(b"BEGIN PRIVATE")[2]
    command(renew.app, str(renewing.path))
    assert old_key not in renewing.certificate.read_bytes()
    assert str(renewing.certificate) in renewing.variables.read_text()
    with client_of(renewing) as client:
        client.put("/load/renewed", "1")
    with machines.nodes[0].client(WAIT_S) as client:
        client.auth.user_delete("load")
    assert "the user load was deleted" in command(renew.app, str(renewing.path), status=2)
    with machines.nodes[0].client(WAIT_S) as client:
        client.auth.user_add("load", no_password=True)
    assert "deleted and made again" in command(renew.app, str(renewing.path), status=2)
    command(rotate.app, "clients", "--grace=0s", machines.recipients(), directory)
    assert all(len(set(node.authorities().generations.values())) == 1 for node in machines.nodes), "both are replaced"
    shutil.copy(machines.nodes[0].root.ca, stale.ca)
    assert not any(succeeds(lambda url=url: handshake(stale, url)) for url in seen)
    assert all(handshake(machines.nodes[2].root, url) for url in seen)


def test_members_that_were_all_off_beyond_the_end_of_their_certificates_return(machines: Machines) -> None:
    with machines.nodes[0].client(WAIT_S) as client:
        client.put("/kept", "1")
    machines.kill()
    for number, node in enumerate(machines.nodes):
        plant_certificates(node, -400 * DAY_S, -35 * DAY_S)
        machines.run(number, "start")
    machines.wait_until_ready()
    with client_of(machines.nodes[2].root) as client:
        assert client.get("/kept").value == b"1"
        metrics = client.metrics()
    assert metrics.value("actd_tls_certificate_renewal_overdue") == 0
    ends = metrics["actd_tls_certificate_expiry_timestamp_seconds"]
    assert sorted(each.labels["renews"] for each in ends if each.value > time.time()) == ["false"] * 2 + ["true"] * 2


def test_removed_member_cannot_renew_and_returns_only_with_a_token(machines: Machines) -> None:
    node, directory = machines.nodes[2], f"--dir={machines.nodes[2].path}"
    (member,) = [each for each in machines.members() if each.name == node.member().name]
    with machines.nodes[0].client(WAIT_S) as client:
        wait_until(lambda: succeeds(lambda: client.member_remove(member.id)) or len(client.members()) == 2, WAIT_S)
    machines.processes[2].wait(WAIT_S)
    keys = [each.key.split(b"\n")[1] for side in machines.nodes[0].authorities().sides.values() for each in side]
    assert not [
        path for path in node.path.rglob("*") if path.is_file() and any(map(path.read_bytes().__contains__, keys))
    ]
    assert "was removed from its cluster" in command(start.app, directory, status=2)
    line = join_line(machines.nodes[1])
    assert "move it away" in command(join.app, *line[1:], directory, status=2)
    shutil.rmtree(node.data)
    machines.run(2, *line)
    machines.wait_until_ready()
    wait_until(lambda: [each.is_learner for each in machines.members()] == [False] * 3, WAIT_S)


def test_machine_that_has_lost_its_whole_directory_joins_in_its_old_place(machines: Machines) -> None:
    before = {member.id for member in machines.members()}
    machines.processes[1].kill_tree()
    shutil.rmtree(machines.nodes[1].path)
    line = join_line(machines.nodes[0])
    machines.run(1, *line, *machines.address(1))
    machines.wait_until_ready()
    after = {member.id for member in machines.members()}
    assert (len(after), len(after - before)) == (3, 1)


def test_member_that_has_missed_a_rotation_returns_with_a_new_token(machines: Machines, tmp_path: Path) -> None:
    node, directory, before = machines.nodes[1], f"--dir={machines.nodes[0].path}", machines.members()
    shutil.copytree(node.pki, tmp_path / "pki")
    command(rotate.app, "members", machines.recipients(), directory)
    machines.processes[1].kill_tree()
    shutil.copytree(tmp_path / "pki", node.pki, dirs_exist_ok=True)
    machines.run(1, *join_line(machines.nodes[0]))
    machines.wait_until_ready()
    assert node.authorities() == machines.nodes[0].authorities()
    assert {member.id for member in machines.members()} == {member.id for member in before}


def test_restored_data_refuses_the_keys_from_before_its_rotation(machines: Machines, tmp_path: Path) -> None:
    node, image = machines.nodes[0], NodeDirectory(tmp_path / "image")
    shutil.copytree(node.pki, image.pki)
    command(rotate.app, "members", machines.recipients(), f"--dir={node.path}")
    with node.client(WAIT_S) as client:
        client.auth.role_delete(ENDED_ROLE)  # the command has made it, and a keeper makes it again
        wait_until(lambda: ENDED_ROLE in client.auth.roles(), WAIT_S)
        wait_until(lambda: len(client.auth.role_permissions(ENDED_ROLE)) == len(read_ended(node.data)), WAIT_S)
    script = f". {node.root.variables}; {ACTD.with_name('actdctl')} snapshot {tmp_path}/saved"
    subprocess.run(["sh", "-c", script], check=True, capture_output=True)
    subprocess.run([ACTD, "restore", tmp_path / "saved", f"--data-dir={image.data}"], check=True, capture_output=True)
    with pytest.raises(ConfigError, match="older than this node's data"):
        image.check_not_rolled_back()


@pytest.mark.long
@pytest.mark.needs("etcdctl")
def test_start_refuses_keys_that_are_older_than_the_data_of_its_takeover(tmp_path: Path) -> None:
    machines = Machines(tmp_path)
    node = machines.nodes[0]
    try:
        machines.run(0, "init", *machines.address(0))
        machines.wait_until_ready()
        shutil.copytree(node.pki, tmp_path / "pki")
        command(rotate.app, "--grace=0s", machines.recipients(), f"--dir={node.path}")
        subprocess.run(["sh", "-ec", f". {node.root.variables}; etcdctl snapshot save {tmp_path}/saved"], check=True)
        machines.kill()
        shutil.rmtree(node.data)
        shutil.copytree(tmp_path / "pki", node.pki, dirs_exist_ok=True)
        name, url = node.member().name, node.member().peer_urls[0]
        flags = f"--name={name}", f"--initial-cluster={name}={url}", f"--initial-advertise-peer-urls={url}"
        restoring = ["etcdctl", "snapshot", "restore", f"{tmp_path}/saved", f"--data-dir={node.data}", *flags]
        subprocess.run(restoring, check=True)
        started = machines.run(0, "start")
        wait_until(lambda: started.poll() is not None, WAIT_S, lambda: started.log)
        # The keeper can notice it first, while the takeover still runs.
        assert "older than this node's data" in started.log or "keys that a rotation has ended" in started.log
        assert "ready to serve" not in started.log
    finally:
        machines.kill()


@pytest.mark.long
def test_member_that_has_stopped_for_a_missed_rotation_votes_once_it_has_joined(tmp_path: Path) -> None:
    with founded(tmp_path, "365d") as machines:
        first, node, _ = machines.nodes
        shutil.copytree(node.pki, tmp_path / "pki")
        command(rotate.app, "members", "--grace=0s", machines.recipients(), f"--dir={first.path}")
        machines.processes[1].kill_tree()
        shutil.copytree(tmp_path / "pki", node.pki, dirs_exist_ok=True)
        (node.data / ENDED_FILE).unlink()  # as if it had been down
        returned = machines.run(1, "start")
        wait_until(lambda: "voting_stopped" in returned.log, WAIT_S)
        wait_until(lambda: '"superseded_by": []' not in (node.data / IDENTITY_FILE).read_text(), WAIT_S)
        returned.kill_tree()
        machines.processes.pop(2).kill_tree()
        with first.client(WAIT_S) as client:
            wait_until(lambda: not client.status().leader, WAIT_S)
            machines.run(1, *join_line(first))
            wait_until(lambda: succeeds(lambda: client.put("a", "1")), WAIT_S)


@pytest.mark.long
def test_thief_of_a_token_is_logged_gets_no_new_key_and_loses_its_connections(tmp_path: Path) -> None:
    """It adds a learner before the rotation. After the confirmation it moves a voter to its own address."""
    with founded(tmp_path, "365d") as machines, ExitStack() as stack:
        node, directory = machines.nodes[0], f"--dir={machines.nodes[0].path}"
        request = port.Join(token=machines.token, peer_url=None)
        stolen = join.ask_patiently(machines.keeper, b"", request)
        wait_until(lambda: machines.processes[0].log.count("authorities_sent") == 3, WAIT_S)
        thief, places = NodeDirectory(tmp_path / "thief"), [new_member(machines.hosts[3], machines.port + 8)]
        places.append(new_member(machines.hosts[3], machines.port))
        thief.create(places[0], stolen.members, stolen.authorities)
        listeners = [stack.enter_context(keeper.listen(port.keeper_address(each.peer_urls[0]))) for each in places]
        root = stack.enter_context(client_of(thief.root, node.member().client_urls[0]))
        wait_until(lambda: succeeds(lambda: root.member_add(places[0].peer_urls, learner=True)), WAIT_S)
        voter = next(each for each in root.members() if each.name == machines.nodes[2].member().name)
        context = port.tls_context(ssl.PROTOCOL_TLS_CLIENT, b"", thief.root.certificate)
        held = stack.enter_context(context.wrap_socket(socket.create_connection((machines.hosts[1], machines.port))))
        held.sendall(b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n")

        assert "learner, never started" in command(rotate.app, "--grace=0s", directory, status=1)
        assert node.authorities() == stolen.authorities
        check = rotate.Rotation.check

        def move_and_check(rotation: rotate.Rotation, *, has_grace: bool) -> None:
            root.member_update(voter.id, places[1].peer_urls)
            check(rotation, has_grace=has_grace)

        with patch.object(rotate.Rotation, "check", move_and_check):
            said = command(rotate.app, "--grace=0s", machines.recipients(), directory, status=2)
        assert all(rotate.address_of(each) in said.partition("no longer")[2] for each in places), said
        assert not readable(listeners)
        assert {each.authorities().signer("clients").generation for each in machines.nodes} == {2}
        held.settimeout(30)  # an idle connection is closed after 75 s anyway
        with suppress(ConnectionResetError):
            while held.recv(4096):
                pass
        with pytest.raises(ConfigError, match="older than a rotation"):
            join.ask_patiently(machines.keeper, b"", request)
        wait_until(lambda: "join_token_refused" in machines.processes[0].log, WAIT_S)
        for process in machines.processes.values():
            assert process.log.count("rotation_recipient") == 3
        # Of a connection between members, only the side that is first closes it.
        wait_until(lambda: re.search(r"tls_connections_closed.*listener=tls", machines.processes[1].log), WAIT_S)
        closed = r"tls_connections_closed.*listener=peers"
        wait_until(lambda: any(re.search(closed, each.log) for each in machines.processes.values()), WAIT_S)


@pytest.mark.long
def test_interrupted_rotation_is_a_finding_until_it_is_run_again_on_any_member(tmp_path: Path) -> None:
    with founded(tmp_path, "365d") as machines:
        first, _, last = machines.nodes
        rotate.Rotation(first, [first.member()], SIDES).begin()
        wait_until(lambda: "A rotation has not finished" in doctor(last), WAIT_S)
        command(rotate.app, "--grace=24h", machines.recipients(), f"--dir={last.path}")
        wait_until(lambda: "Nothing is wrong" in doctor(last), WAIT_S, lambda: doctor(last))


@pytest.mark.long
def test_cluster_that_was_founded_again_while_its_members_were_off_is_a_finding(tmp_path: Path) -> None:
    with founded(tmp_path, "365d") as machines:
        machines.kill()
        machines.processes.clear()
        shutil.rmtree(machines.nodes[0].path)
        machines.run(0, "init", *machines.address(0))
        machines.wait_until_ready()
        with suppress(ssl.SSLError), socket.create_connection((machines.hosts[0], machines.port + 1)) as check:
            ssl.create_default_context().wrap_socket(check, server_hostname=machines.hosts[0])
        assert "Nothing is wrong" in (healthy := doctor(machines.nodes[0]))
        assert "$ actd token" in healthy
        machines.run(1, "start")
        wait_until(lambda: "Another cluster has" in doctor(machines.nodes[0]), WAIT_S)
        assert "a cluster with other CAs" in machines.processes[0].log


@pytest.mark.long
def test_member_that_hears_of_its_removal_during_a_repair_erases_the_keys(tmp_path: Path) -> None:
    with founded(tmp_path, "365d") as machines:
        node = machines.nodes[2]
        wait_until(lambda: not any(each.is_learner for each in machines.members()), WAIT_S)
        (member,) = [each for each in machines.members() if each.name == node.member().name]
        machines.processes[2].kill_tree()
        shutil.rmtree(node.data / "wal")
        with machines.nodes[0].client(WAIT_S) as client:
            wait_until(lambda: succeeds(lambda: client.member_remove(member.id)) or len(client.members()) == 2, WAIT_S)
        machines.run(2, "start").wait(WAIT_S)
        assert "It is not repaired" in machines.processes[2].log
        assert not node.authorities_file.exists()


@pytest.mark.long
def test_lost_majority_elects_nobody_after_a_recovery_and_a_rotation(tmp_path: Path) -> None:
    with founded(tmp_path, "365d") as machines:
        survivor, lost, _ = machines.nodes
        gone = [member.id for member in machines.members() if machines.hosts[0] not in member.name]
        for number in (1, 2):
            machines.processes.pop(number).kill_tree()
        recovery = [ACTD, "recover", "--yes", "--wait-s=1"]
        wait_until(lambda: subprocess.run([*recovery, survivor.path], check=False).returncode == 0, WAIT_S)
        with survivor.client(WAIT_S) as client:
            for member in gone:
                client.member_remove(member)
            wait_until(lambda: not client.metrics().get("actd_repair_awaited_info"), WAIT_S)
        command(rotate.app, machines.recipients(), f"--dir={survivor.path}")
        returned = [machines.run(number, "start") for number in (1, 2)]
        wait_until(lambda: all("voting_stopped" in each.log for each in returned), WAIT_S)
        machines.processes.pop(0).kill_tree()
        with lost.client(5) as client, pytest.raises(actd.ActdError):
            client.put("side", "old")
        assert (
            "has stopped" in subprocess.run([*recovery, lost.path], capture_output=True, text=True, check=False).stderr
        )


@pytest.mark.long
def test_recovery_with_a_return_at_a_new_address_then_a_rotation_then_a_restore(tmp_path: Path) -> None:
    """The first node returns. It was founded alone, so neither its flags nor its initial members name the survivor."""
    with founded(tmp_path, "365d") as machines:
        moved, _, survivor = machines.nodes
        gone = next(member for member in machines.members() if machines.hosts[1] in member.name)
        with moved.client(WAIT_S) as client:
            client.put("kept", "yes")
        for number in (0, 1):
            machines.processes.pop(number).kill_tree()
        recovery = [ACTD, "recover", survivor.path, "--yes", "--wait-s=1"]
        wait_until(lambda: subprocess.run(recovery, check=False).returncode == 0, WAIT_S)
        old, new = (f"//{machines.hosts[number]}:" for number in (0, 3))
        moved.config.write_text(moved.config.read_text().replace(old, new))
        machines.run(0, "start")
        machines.wait_until_ready()
        wait_until(lambda: any(new in url for member in machines.members() for url in member.client_urls), WAIT_S)

        assert f"member remove {gone.id:x}" in command(rotate.app, f"--dir={survivor.path}", status=2)
        with survivor.client(WAIT_S) as client:
            client.member_remove(gone.id)
            wait_until(lambda: not client.metrics().get("actd_repair_awaited_info"), WAIT_S)
        command(rotate.app, machines.recipients(), f"--dir={survivor.path}")
        assert moved.authorities() == survivor.authorities()

        machines.kill()
        machines.processes.clear()
        backup, own = str(tmp_path / "backup.db"), moved.member()
        command(snapshot.app, str(moved.data / "damaged.1"), backup)
        shutil.rmtree(moved.data)
        alone = f"--initial-cluster={own.name}={own.peer_urls[0]}"
        command(restore.app, backup, f"--config-file={moved.config}", alone, "--initial-cluster-token=new")
        machines.run(0, "start")
        machines.wait_until_ready()
        with moved.client(WAIT_S) as client:
            assert (len(client.members()), client.get("kept") is not None) == (1, True)


@pytest.mark.long
def test_certificates_of_a_minute_are_renewed_five_times_and_both_authorities_rotated(tmp_path: Path) -> None:
    with founded(tmp_path, "60s") as machines:
        copy, node = machines.copy_of_user("load", tmp_path / "copy"), machines.nodes[0]
        members_certificates = set()
        with load(node.root, copy) as seen:
            for count in range(2, 7):
                command(renew.app, str(copy.path))
                wait_until(lambda count=count: all(len(each) >= count for each in seen.values()), WAIT_S)
                members_certificates.add(node.certificate("members").read_bytes())
            command(renew.app, str(copy.path))
            before = node.authorities()
            command(rotate.app, machines.recipients(), f"--dir={node.path}")
            command(renew.app, str(copy.path))
            wait_until(lambda: all(len(each) >= 8 for each in seen.values()), WAIT_S)
            command(renew.app, str(copy.path))
            old = before.signer("clients").certificate
            wait_until(lambda: not any(old in each.ca("clients").read_bytes() for each in machines.nodes), WAIT_S)
        assert len(members_certificates) >= 4
        for each in machines.nodes:
            assert before.signer("members").certificate not in each.ca("members").read_bytes()
        machines.processes[1].kill_tree()  # members connect anew only now
        machines.run(1, "start")
        machines.wait_until_ready()
        # The rotation has shown each member one ended certificate.
        assert not [each.log for each in machines.processes.values() if each.log.count("bad_certificate") > 1]


@pytest.mark.long
@pytest.mark.parametrize(("grace", "fault"), [("0s", "STILL ACCEPTS THE OLD"), ("1h", "refuses the new")])
def test_rotation_fails_if_a_port_does_not_follow_its_files(tmp_path: Path, grace: str, fault: str) -> None:
    """The link leads to the right file only while the keeper is asked."""
    with founded(tmp_path, "365d") as machines:
        node, link, stale = machines.nodes[2], tmp_path / "link.pem", tmp_path / "stale.pem"
        stale.write_bytes(node.ca("clients").read_bytes())
        link.symlink_to(node.ca("clients"))
        machines.processes[2].kill_tree()
        node.config.write_text(node.config.read_text().replace(str(node.ca("clients")), str(link)))
        machines.run(2, "start")
        machines.wait_until_ready()
        begin = rotate.Rotation.begin

        def replace_and_begin(rotation: rotate.Rotation, users: list[str] | None) -> None:
            stale.rename(link)
            begin(rotation, users)

        with patch.object(rotate.Rotation, "begin", replace_and_begin), patch.object(rotate, "CALL_S_MAX", 5):
            said = command(
                rotate.app, f"--grace={grace}", machines.recipients(), f"--dir={machines.nodes[0].path}", status=2
            )
        assert f"{node.member().client_urls[0]} {fault}" in said
        assert "are accepted" not in said


@pytest.mark.long
def test_fork_of_a_node_has_its_data_and_other_keys(tmp_path: Path) -> None:
    with founded(tmp_path, "365d") as machines:
        node = machines.nodes[2]
        with client_of(node.root, node.member().client_urls[0]) as client:
            client.put("key", "of production")
        machines.processes.pop(2).kill_tree()
        copy = NodeDirectory(shutil.copytree(node.path, tmp_path / "copy"))

        def fork() -> str:
            return subprocess.run([ACTD, "fork", "--dir", copy.path], capture_output=True, text=True).stderr

        assert "would replace the keys" in fork()
        text = copy.config.read_text().replace(f"{node.path}/", f"{copy.path}/")
        copy.config.write_text(text.replace(machines.hosts[2], machines.hosts[3]))
        assert fork() == ""
        machines.nodes[2] = copy
        machines.run(2, "start")
        machines.wait_until_ready()
        with client_of(copy.root) as client:
            assert (client.get("key").value, len(client.members())) == (b"of production", 1)
        with pytest.raises(ssl.SSLError):
            handshake(copy.root, machines.nodes[0].member().client_urls[0])

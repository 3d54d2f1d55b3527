"""Data directories that real etcd has left, taken over by actd and by etcd itself."""

import contextlib
import os
import random
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import bcrypt
import pytest
from auth_endpoint import AuthGrpcEndpoint, permission
from clusters import START_S, free_ports, wait_until
from etcd_server import running_etcd, serves
from etcd_versions import INSTALLED, VERSIONS, etcd_version
from flag_nodes import ACTD, FlagNode, etcdctl, single_node
from programs import need

from commands.snapshot import whole_log
from commands.takeover.new_directory import needs_takeover, take_over
from config.flags.sources import read_settings
from config.flags.translation import plan
from protocol.protobuf import rpc_pb2 as rpc
from protocol.protobuf.auth_pb2 import User
from protocol.types import Index, Term
from raft.configuration import Configuration
from storage.bbolt import BoltFile
from storage.engine.engine import Engine
from storage.engine.rocksdb import RocksEngine
from storage.hash import hash_slices
from storage.mvcc.records import STATE_KEY, unpack_state
from storage.snapshot_dirs import STORE_DIR
from storage.snapshot_file import StoreBuilder, etcd_buckets
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk

pytestmark = [pytest.mark.processes, pytest.mark.slow]
CONFIG = plan(read_settings((), {}, str), lambda _: frozenset(), has_data=True).config
WRITERS = 4
OPTIONS = ("--snapshot-count=150", "--backend-batch-interval=1h", "--backend-batch-limit=1000000")
"""etcd writes its database only with snapshots, so that most entries have to be applied again."""
WRITES = 200
"""etcd is killed after this number of responses."""


TAKE_OVER = """
import sys
from pathlib import Path
from config.flags.translation import plan
from config.flags.sources import read_settings
from commands.takeover.new_directory import take_over
config = plan(read_settings((), {}, str), lambda _: frozenset(), has_data=True).config
print(flush=True)
take_over(Path(sys.argv[1]), config)
"""


def kill_takeovers(data: Path, kills: int) -> None:
    """Begin the takeover in other processes, and kill each at a random moment."""
    rng = random.Random()
    for _ in range(kills):
        if not needs_takeover(data):
            return
        with subprocess.Popen([sys.executable, "-c", TAKE_OVER, data], stdout=subprocess.PIPE) as process:
            assert process.stdout is not None, "it is a pipe"
            process.stdout.readline()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(rng.uniform(0, 2))
            process.kill()


class Writer:
    """Sends random writes until etcd is killed."""

    def __init__(self, address: str, seed: int, enough: threading.Event) -> None:
        self._endpoint = AuthGrpcEndpoint(address)
        self._rng = random.Random(seed)
        self._enough = enough
        self._user = "root" if seed % 2 else "limited"
        self.thread = threading.Thread(target=self._run, daemon=True)

    def _run(self) -> None:
        endpoint = self._endpoint
        endpoint.log_in(self._user, "secret")
        endpoint.waits_for_server = False
        for number in range(10 * WRITES):
            status, _ = endpoint.answer_as(self._user, self._request())
            if status == "UNAVAILABLE":
                return
            if number == WRITES // WRITERS:
                self._enough.set()

    def _request(self) -> object:
        rng = self._rng
        key, lease = b"%c%d" % (rng.choice(b"abc"), rng.randrange(40)), rng.randrange(1, 9)
        put = rpc.PutRequest(key=key, value=rng.randbytes(rng.randrange(300)), lease=rng.choice((0, 0, lease)))
        delete = rpc.DeleteRangeRequest(key=key, range_end=key + b"5")
        kinds: tuple[object, ...] = (
            *(put,) * 8,
            rpc.PutRequest(key=key, ignore_value=True),
            delete,
            rpc.TxnRequest(
                compare=[rpc.Compare(key=key, target=rpc.Compare.VERSION, result=rpc.Compare.LESS, version=3)],
                success=[rpc.RequestOp(request_put=put), rpc.RequestOp(request_delete_range=delete)],
                failure=[rpc.RequestOp(request_put=rpc.PutRequest(key=b"a", value=b"other"))],
            ),
            rpc.LeaseGrantRequest(ID=lease, TTL=rng.choice((1000, 5000))),
            rpc.LeaseRevokeRequest(ID=lease),
            rpc.CompactionRequest(revision=rng.randrange(1, WRITES)),
            rpc.AuthUserAddRequest(name=f"user{rng.randrange(50)}", password="secret"),
            rpc.AuthRoleAddRequest(name=f"role{rng.randrange(50)}"),
        )
        return rng.choice(kinds)


def prepare(endpoint: AuthGrpcEndpoint) -> None:
    """Enable authentication with the users that the writers need."""
    writes = rpc.AuthRoleGrantPermissionRequest(name="some", perm=permission(2, b"a", b"b"))
    for request in (
        rpc.AuthUserAddRequest(name="root", password="secret"),
        rpc.AuthUserAddRequest(name="limited", password="secret"),
        rpc.AuthRoleAddRequest(name="root"),
        rpc.AuthRoleAddRequest(name="some"),
        writes,
        rpc.AuthUserGrantRoleRequest(user="root", role="root"),
        rpc.AuthUserGrantRoleRequest(user="limited", role="some"),
        rpc.AuthEnableRequest(),
    ):
        assert endpoint.answer(request)[0] == "OK", request


Buckets = dict[bytes, dict[bytes, bytes]]


class Contents(NamedTuple):
    """All that a store contains, in etcd's form. Passwords are separate, because etcd hashes them again."""

    buckets: Buckets
    passwords: dict[str, bytes]
    hashed: tuple[int, int, int]
    """Revision, compacted revision and HashKV."""


def contents(engine: Engine) -> Contents:
    buckets = {name: dict(pairs) for name, pairs in etcd_buckets(engine)}
    users = {key: User.FromString(value) for key, value in buckets[b"authUsers"].items()}
    passwords = {user.name.decode(): user.password for user in users.values()}
    for key, user in users.items():
        user.password = b""
        buckets[b"authUsers"][key] = user.SerializeToString()
    del buckets[b"meta"]
    state = unpack_state(engine.get(STATE_KEY))
    # etcd 3.4 deletes tombstones at the compacted revision; later versions and actd keep them for watches.
    compacted = state.compacted.to_bytes(8, "big", signed=True)
    buckets[b"key"] = {key: pair for key, pair in buckets[b"key"].items() if key[:8] + key[17:] != compacted + b"t"}
    return Contents(buckets, passwords, (state.revision, state.compacted, hash_of(engine)))


def hash_of(engine: Engine) -> int:
    state = unpack_state(engine.get(STATE_KEY))
    slices = hash_slices(engine, state.revision, state.compacted, 1 << 30)
    while True:
        try:
            next(slices)
        except StopIteration as stop:
            return int(stop.value)


def differences(found: Buckets, wanted: Buckets) -> list[object]:
    """Return the first differences. pytest needs minutes to compare the stores itself."""
    assert found.keys() == wanted.keys()
    return [
        (name, key, found[name].get(key), pairs.get(key))
        for name, pairs in wanted.items()
        for key in sorted({*pairs, *found[name]})
        if found[name].get(key) != pairs.get(key)
    ][:5]


@pytest.mark.parametrize("version", VERSIONS)
def test_store_equals_that_of_restarted_etcd_after_kill(version: str, tmp_path: Path) -> None:
    """The kill comes under load. Then etcd continues with one copy of its directory, and actd takes over the other.

    This takeover is killed too.
    """
    binary = etcd_version(version).server
    data = tmp_path / "data"
    enough = threading.Event()
    with running_etcd(tmp_path, *OPTIONS, binary=binary) as address:
        prepare(AuthGrpcEndpoint(address))
        writers = [Writer(address, seed, enough) for seed in range(WRITERS)]
        for writer in writers:
            writer.thread.start()
        assert enough.wait(60), "etcd does not answer"
    for writer in writers:
        writer.thread.join(60)
    subprocess.run(["cp", "-r", "--sparse=always", data, tmp_path / "copy"], check=True)
    unchanged = {path: path.stat().st_mtime_ns for path in (data / "member").rglob("*")}

    with running_etcd(tmp_path, f"--data-dir={tmp_path}/copy", binary=binary, last_signal=signal.SIGTERM) as address:
        endpoint = AuthGrpcEndpoint(address)
        assert endpoint.log_in("root", "secret")[0] == "OK"
        status, hashed = endpoint.answer_as("root", rpc.HashKVRequest())
        assert status == "OK", hashed
    wanted_engine = SimEngine(SimDisk(random.Random(0)), "store")
    database = BoltFile(memoryview((tmp_path / "copy" / "member" / "snap" / "db").read_bytes()))
    StoreBuilder(wanted_engine, Term(1), Index(1)).build(database, keep_alarms=True)

    kill_takeovers(data, 1 if version == INSTALLED else 5)
    if needs_takeover(data):
        take_over(data, CONFIG)
    engine = RocksEngine(data, STORE_DIR, CONFIG.storage, read_only=True)
    found, wanted = contents(engine), contents(wanted_engine)
    engine.close()
    first_differences = differences(found.buckets, wanted.buckets)
    assert first_differences == []
    assert found.hashed == wanted.hashed == (hashed.header.revision, hashed.compact_revision, hashed.hash)
    assert found.passwords.keys() == wanted.passwords.keys()
    assert all(bcrypt.checkpw(b"secret", hashed) for hashed in found.passwords.values())
    assert not needs_takeover(data)
    assert {path: path.stat().st_mtime_ns for path in (data / "member").rglob("*")} == unchanged


def test_unit_file_of_etcd_continues_with_its_data(tmp_path: Path) -> None:
    """The node has the ids and pairs of etcd. etcd can return, without what was written since.

    The unit file places etcd's log where actd has its own.
    """
    need("etcd", "etcdctl")
    node = single_node(tmp_path)
    data = tmp_path / "s1"
    places = f"--data-dir={data}", f"--wal-dir={data}/wal"
    node.arguments.append(places[1])
    with running_etcd(tmp_path, *places) as address:
        etcdctl(address, "put", "greeting", "hello")
        listed = etcdctl(address, "member", "list").split(", ")
    member, peer_url = listed[0], listed[3]
    try:
        node.start()
        node.await_ready()
        (client,) = [text.partition("//")[2] for text in node.arguments if text.startswith("--listen-client-urls=")]
        assert "took_over_etcd_data" in node.log
        assert etcdctl(client, "get", "greeting") == "greeting\nhello\n"
        listed = etcdctl(client, "member", "list").split(", ")
        assert listed[:4] == [member, "started", "s1", peer_url]
        etcdctl(client, "put", "greeting", "later")
        assert node.stop() == 0
        node.start()
        node.await_ready()
        assert "took_over_etcd_data" not in node.log
        assert etcdctl(client, "get", "greeting") == "greeting\nlater\n"
        assert node.stop() == 0
        with running_etcd(tmp_path, *places) as address:
            assert etcdctl(address, "get", "greeting") == "greeting\nhello\n"
        node.start()
        assert node.await_end() == 1
        assert "data of etcd that has changed since actd took it over" in node.log
    finally:
        node.close()


@contextlib.contextmanager
def three_nodes(directory: Path, data: Path, ports: list[int], command: str | Path) -> Iterator[list[str]]:
    """Start three nodes of actd or etcd with the same flags; return a context with their client addresses."""
    clients, peers = ports[:3], [f"http://127.0.0.1:{port}" for port in ports[3:]]
    initial = ",".join(f"s{at}={url}" for at, url in enumerate(peers))
    nodes = [
        FlagNode(
            directory,
            f"s{at}",
            [
                f"--name=s{at}", f"--data-dir={data}/s{at}", f"--initial-cluster={initial}", "--logger=zap",
                f"--listen-client-urls=http://127.0.0.1:{clients[at]}", "--election-timeout=3000",
                f"--advertise-client-urls=http://127.0.0.1:{clients[at]}",
                f"--listen-peer-urls={peers[at]}", f"--initial-advertise-peer-urls={peers[at]}",
            ],
            command=(command,),
        )
        for at in range(3)
    ]  # fmt: skip
    try:
        for node in nodes:
            node.start()
        addresses = [f"127.0.0.1:{port}" for port in clients]
        wait_until(lambda: all(map(serves, addresses)), START_S, lambda: "healthy: " + nodes[0].log[-3000:])
        yield addresses
    finally:
        for node in nodes:
            node.close()


@pytest.mark.long
def test_cluster_of_three_members_continues(tmp_path: Path) -> None:
    """From two of the three directories of etcd, and from three directories that `snapshot restore` has made."""
    need("etcd", "etcdctl")
    ports = free_ports(6)
    with three_nodes(tmp_path, tmp_path, ports, etcd_version(INSTALLED).server) as clients:
        etcdctl(clients[0], "put", "greeting", "hello")
        etcdctl(clients[0], "snapshot", "save", f"{tmp_path}/backup")
        listed = etcdctl(clients[0], "member", "list")
    taken, restored = tmp_path / "taken", tmp_path / "restored"
    command = [ACTD, "takeover", taken, tmp_path / "s0", tmp_path / "s2"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    for at, port in enumerate(ports[3:]):
        etcdctl(
            "", "snapshot", "restore", f"{tmp_path}/backup", f"--data-dir={restored}/s{at}", f"--name=s{at}",
            "--initial-cluster", ",".join(f"s{other}=http://127.0.0.1:{ports[3 + other]}" for other in range(3)),
            f"--initial-advertise-peer-urls=http://127.0.0.1:{port}",
        )  # fmt: skip
    for data in (taken, restored):
        with three_nodes(tmp_path, data, ports, ACTD) as clients:
            assert {etcdctl(client, "get", "greeting") for client in clients} == {"greeting\nhello\n"}
            assert etcdctl(clients[1], "put", "greeting", "later") == "OK\n"
            assert {etcdctl(client, "get", "greeting") for client in clients} == {"greeting\nlater\n"}
            assert etcdctl(clients[0], "member", "list") == listed


def test_members_that_etcd_has_restored_from_different_files_get_different_timelines(tmp_path: Path) -> None:
    need("etcd", "etcdctl")
    with running_etcd(tmp_path, binary=etcd_version(INSTALLED).server) as address:
        for name in ("old", "new"):
            etcdctl(address, "put", "greeting", name)
            etcdctl(address, "snapshot", "save", f"{tmp_path}/{name}")
    found = []
    for at, name in enumerate(("old", "old", "new")):
        etcdctl("", "snapshot", "restore", f"{tmp_path}/{name}", f"--data-dir={tmp_path}/s{at}")
        take_over(tmp_path / f"s{at}", CONFIG)
        found.append(Configuration.decode(whole_log(tmp_path / f"s{at}").mark.configuration).lineage)
    assert found[0] == found[1] != found[2]


@pytest.mark.long
@pytest.mark.parametrize("version", VERSIONS)
def test_etcd_continues_with_snapshot_of_actd(version: str, tmp_path: Path) -> None:
    """The way back, with all that was written since the takeover. The hashes are equal."""
    etcd = etcd_version(version)
    node = single_node(tmp_path)
    with running_etcd(tmp_path, f"--data-dir={tmp_path}/s1", binary=etcd.server) as address:
        etcdctl(address, "put", "greeting", "hello")
    (client,) = [text.partition("//")[2] for text in node.arguments if text.startswith("--listen-client-urls=")]
    try:
        node.start()
        node.await_ready()
        etcdctl(client, "put", "greeting", "later")
        etcdctl(client, "lease", "grant", "1000")
        etcdctl(client, "snapshot", "save", f"{tmp_path}/backup")
        hashed = AuthGrpcEndpoint(client).answer(rpc.HashKVRequest())[1]
        assert node.stop() == 0
    finally:
        node.close()
    command = [etcd.restores, "snapshot", "restore", tmp_path / "backup", f"--data-dir={tmp_path}/back"]
    subprocess.run(command, check=True, capture_output=True, env={**os.environ, "ETCDCTL_API": "3"})
    with running_etcd(tmp_path, f"--data-dir={tmp_path}/back", binary=etcd.server) as address:
        assert etcdctl(address, "get", "greeting") == "greeting\nlater\n"
        assert "found 1 leases" in etcdctl(address, "lease", "list")
        found = AuthGrpcEndpoint(address).answer(rpc.HashKVRequest())[1]
        assert (found.header.revision, found.hash) == (hashed.header.revision, hashed.hash)

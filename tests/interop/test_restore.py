"""Backup and restore with `etcdctl snapshot save`, real etcd, and `commands.restore`."""

import contextlib
import hashlib
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
from clusters import ROOT, STABLE_LEADER, Cluster, accessible_to_others, running, wait_until
from etcd_server import CTL_ENVIRONMENT, running_etcd
from etcd_versions import VERSIONS, etcd_version
from flag_nodes import ACTD, single_node
from grpc_endpoint import GrpcEndpoint
from programs import need

from actd import Client
from actors.supervisor.data_dir import IDENTITY_FILE, RESTORING_DIR
from commands.restore import BEGUN_FILE, check_empty, restoring
from protocol.errors import StartRefused
from protocol.protobuf import rpc_pb2 as rpc
from storage.bbolt import BRANCH_CHILDREN, LEAF_PAGES, PAGE_BYTES

ETCDCTL = shutil.which("etcdctl")
pytestmark = [pytest.mark.processes, pytest.mark.slow]
EVERYTHING = rpc.RangeRequest(key=b"\x00", range_end=b"\x00")
KEYS = 3000
LARGE_VALUES = BRANCH_CHILDREN + 2


def etcdctl(*arguments: str) -> str:
    assert ETCDCTL is not None, "the fixture checks it"
    environment = CTL_ENVIRONMENT
    done = subprocess.run(
        [ETCDCTL, *arguments], capture_output=True, text=True, timeout=60, check=False, env=environment
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def restore(snapshot: Path, cluster: Cluster, *options: str) -> str:
    """Run `commands.restore`; return its output, or the error after "refused: "."""
    command = [
        sys.executable,
        "-m",
        "commands.restore",
        str(snapshot),
        str(cluster.file),
        f"--data-dir={cluster.data}",
        *options,
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    return done.stdout if done.returncode == 0 else f"refused: {done.stderr}"


def fill(endpoint: GrpcEndpoint) -> None:
    """Write many keys, and overwrite, delete and compact some; create leases with keys."""
    for lease in (7, 8):
        assert endpoint.answer(rpc.LeaseGrantRequest(ID=lease, TTL=3600))[0] == "OK"
    for number in range(0, KEYS, 100):
        puts = [rpc.PutRequest(key=b"k%06d" % each, value=b"v" * (each % 300)) for each in range(number, number + 100)]
        assert endpoint.answer(rpc.TxnRequest(success=[rpc.RequestOp(request_put=put) for put in puts]))[0] == "OK"
    for number in range(20):
        endpoint.answer(rpc.PutRequest(key=b"k%06d" % number, value=b"again"))
        endpoint.answer(rpc.PutRequest(key=b"leased%d" % number, lease=7))
    endpoint.answer(rpc.DeleteRangeRequest(key=b"k0001", range_end=b"k0002"))
    endpoint.answer(rpc.CompactionRequest(revision=40))
    endpoint.answer(rpc.PutRequest(key=b"large", value=b"x" * 100_000))


def read(endpoint: GrpcEndpoint) -> tuple[list[object], list[int], list[int]]:
    """Return every pair with its revisions, the hash, and the leases."""
    pairs: list[object] = list(endpoint.answer(EVERYTHING)[1].kvs)
    hashed = endpoint.answer(rpc.HashKVRequest())[1]
    leases = sorted(status.ID for status in endpoint.answer(rpc.LeaseLeasesRequest())[1].leases)
    return pairs, [hashed.hash, hashed.compact_revision], leases


class Saved(NamedTuple):
    """A snapshot, the contents of its member, and the member's addresses."""

    snapshot: Path
    wanted: tuple[list[object], list[int], list[int]]
    address: str
    endpoint: str


@pytest.fixture(scope="module")
def saved(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Saved]:
    """A snapshot of a member with many keys."""
    need("etcd", "etcdctl")
    directory = tmp_path_factory.mktemp("saved")
    with running(Cluster(directory / "actd", nodes=1)) as cluster:
        cluster.start()
        address = cluster.client_address("n1")
        endpoint = GrpcEndpoint(address)
        fill(endpoint)
        snapshot = directory / "snapshot.db"
        etcdctl(f"--endpoints={address}", "snapshot", "save", str(snapshot))
        yield Saved(snapshot, read(endpoint), address, cluster.zmq("n1"))
        endpoint.channel.close()


def test_etcdctl_accepts_the_saved_snapshot(saved: Saved) -> None:
    """Its SHA-256 is correct, and the file is a bbolt database with all revisions."""
    snapshot = saved.snapshot
    data = snapshot.read_bytes()
    assert len(data) % 512 == 32
    assert hashlib.sha256(data[:-32]).digest() == data[-32:]
    _, revision, keys, _ = etcdctl("snapshot", "status", str(snapshot)).split(", ")
    assert int(revision) > 60
    assert int(keys) > KEYS


def test_client_saves_the_same_file_as_etcdctl(saved: Saved, tmp_path: Path) -> None:
    path = tmp_path / "ours.db"
    with Client(saved.endpoint) as client:
        result = client.snapshot(path)
    assert path.read_bytes() == saved.snapshot.read_bytes()
    assert result.sha256 == path.read_bytes()[-32:]


def test_new_cluster_starts_with_the_snapshot(saved: Saved, tmp_path: Path) -> None:
    """Three members with new ids have the same pairs, hash and leases; they accept writes and can restart."""
    snapshot, wanted, _, _ = saved
    with running(Cluster(tmp_path / "restored", raft=STABLE_LEADER)) as cluster:
        printed = restore(snapshot, cluster)
        assert printed.count("leases 2") == 3, printed
        assert [accessible_to_others(cluster.data / name) for name in cluster.names] == [[], [], []]
        assert "is not empty" in restore(snapshot, cluster)
        cluster.start()
        for name in cluster.names:
            endpoint = GrpcEndpoint(cluster.client_address(name))
            assert read(endpoint) == wanted
            endpoint.channel.close()
        endpoint = GrpcEndpoint(cluster.client_address("n2"))
        assert endpoint.answer(rpc.LeaseRevokeRequest(ID=7))[0] == "OK"
        assert endpoint.answer(rpc.RangeRequest(key=b"leased", range_end=b"leasee"))[1].count == 0
        revision = endpoint.answer(rpc.PutRequest(key=b"new"))[1].header.revision
        assert cluster.stop() == [0]
        cluster.start()
        assert endpoint.answer(rpc.RangeRequest(key=b"new"))[1].kvs[0].mod_revision == revision
        endpoint.channel.close()


def test_node_with_flags_starts_with_the_snapshot(saved: Saved, tmp_path: Path) -> None:
    """The flags are those of `etcdutl snapshot restore`. Without any, or beside a cluster file, nothing is written."""
    node = single_node(tmp_path)
    flags = [flag for flag in node.arguments if flag.startswith(("--name", "--data-dir", "--initial-cluster"))]
    for options, status in (([], 2), ([str(ROOT / "cluster.toml"), *flags], 2), (flags, 0)):
        done = subprocess.run(
            [ACTD, "restore", saved.snapshot, *options], cwd=tmp_path, capture_output=True, check=False
        )
        assert (done.returncode, bool(list(tmp_path.iterdir()))) == (status, not status), done.stderr
    with contextlib.closing(node), Client(node.zmq, timeout_s=60) as client:
        node.start()
        assert client.range("k", "l", count_only=True).count == KEYS - 100


def test_real_etcd_starts_with_the_snapshot(saved: Saved, tmp_path: Path) -> None:
    """`etcdctl snapshot restore` accepts the file, so users can return to etcd."""
    snapshot, wanted, _, _ = saved
    data = tmp_path / "etcd"
    etcdctl("snapshot", "restore", str(snapshot), f"--data-dir={data}")
    with running_etcd(tmp_path, f"--data-dir={data}", "--force-new-cluster") as address:
        endpoint = GrpcEndpoint(address)
        pairs, _, leases = read(endpoint)
        assert (pairs, leases) == (wanted[0], wanted[2])
        endpoint.channel.close()


@pytest.fixture(scope="module")
def large(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A snapshot whose bucket `key` has `LARGE_VALUES` leaves, and so two levels of branches."""
    need("etcd", "etcdctl")
    directory = tmp_path_factory.mktemp("large")
    with running(Cluster(directory / "actd", nodes=1)) as cluster:
        cluster.start()
        with Client(cluster.zmq("n1")) as client:
            for number in range(LARGE_VALUES):
                client.put(f"k{number:03}", bytes([number]) * LEAF_PAGES * PAGE_BYTES)
        etcdctl(f"--endpoints={cluster.client_address('n1')}", "snapshot", "save", str(directory / "snapshot.db"))
        checkpoints = cluster.data / "n1" / "snapshots"
        wait_until(lambda: not list(checkpoints.iterdir()), 60, "the checkpoint is deleted")
    return directory / "snapshot.db"


@pytest.mark.parametrize("name", VERSIONS)
def test_real_etcd_checks_reads_and_compacts_a_large_snapshot(large: Path, name: str, tmp_path: Path) -> None:
    """`snapshot status` runs bbolt's consistency check, and the compaction rebalances the whole tree."""
    version, data = etcd_version(name), tmp_path / "etcd"
    for command in (("status", str(large)), ("restore", str(large), f"--data-dir={data}")):
        subprocess.run([version.restores, "snapshot", *command], timeout=60, check=True, env=CTL_ENVIRONMENT)
    with running_etcd(tmp_path, f"--data-dir={data}", "--force-new-cluster", binary=version.server) as address:
        endpoint = GrpcEndpoint(address)
        for number in range(LARGE_VALUES):
            (pair,) = endpoint.answer(rpc.RangeRequest(key=b"k%03d" % number))[1].kvs
            assert pair.value == bytes([number]) * LEAF_PAGES * PAGE_BYTES
        endpoint.answer(rpc.DeleteRangeRequest(key=b"k001", range_end=b"l"))
        revision = endpoint.answer(rpc.PutRequest(key=b"new"))[1].header.revision
        assert endpoint.answer(rpc.CompactionRequest(revision=revision, physical=True))[0] == "OK"
        assert [pair.key for pair in endpoint.answer(EVERYTHING)[1].kvs] == [b"k000", b"new"]
        endpoint.channel.close()


def test_cluster_starts_with_a_snapshot_of_real_etcd(tmp_path: Path) -> None:
    """This is the migration from etcd."""
    need("etcd", "etcdctl")
    snapshot = tmp_path / "snapshot.db"
    with running_etcd(tmp_path) as address:
        endpoint = GrpcEndpoint(address)
        fill(endpoint)
        wanted = read(endpoint)
        etcdctl(f"--endpoints={address}", "snapshot", "save", str(snapshot))
        endpoint.channel.close()
    with running(Cluster(tmp_path / "restored", nodes=1)) as cluster:
        printed = restore(snapshot, cluster, "--bump-revision=1000")
        assert "leases 2" in printed, printed
        cluster.start()
        endpoint = GrpcEndpoint(cluster.client_address("n1"))
        pairs, (_, compacted), leases = read(endpoint)
        assert (pairs, leases) == (wanted[0], wanted[2])
        assert compacted == endpoint.answer(EVERYTHING)[1].header.revision > 1000
        endpoint.channel.close()


def test_members_that_are_restored_apart_get_one_number_for_their_revision(saved: Saved, tmp_path: Path) -> None:
    cluster = Cluster(tmp_path / "restored", nodes=3)
    refusal = restore(saved.snapshot, cluster, "--node=n1", "--mark-compacted")
    assert "give each of them --bump-revision" in refusal
    assert int(bump := refusal.split()[-1]) > 10**11
    assert "hash" in restore(saved.snapshot, cluster, "--node=n1", "--mark-compacted", f"--bump-revision={bump}")


@pytest.mark.long
def test_damaged_or_invalid_snapshot_is_refused(saved: Saved, tmp_path: Path) -> None:
    """One byte is wrong, the end is missing, or the format is another one: there is an error and no data directory."""
    data = bytearray(saved.snapshot.read_bytes())
    data[len(data) // 2] ^= 1
    cluster = Cluster(tmp_path / "restored", nodes=1)
    for name, content, words in (
        ("wrong", bytes(data), "does not match"),
        ("short", bytes(data[:-100]), "no SHA-256"),
        ("foreign", b"x" * 5000, "no SHA-256"),
        ("empty", b"", "restore:"),
    ):
        path = tmp_path / name
        path.write_bytes(content)
        assert words in restore(path, cluster)
        assert "refused" in restore(path, cluster, "--skip-hash-check") or name in ("wrong", "short")
        shutil.rmtree(tmp_path / "restored" / "data", ignore_errors=True)
    assert "there is no node" in restore(saved.snapshot, cluster, "--node=nobody")


def test_cancelled_snapshot_streams_do_not_affect_the_next_one(saved: Saved) -> None:
    endpoint = GrpcEndpoint(saved.address)
    call = endpoint.channel.unary_stream(
        "/etcdserverpb.Maintenance/Snapshot",
        request_serializer=rpc.SnapshotRequest.SerializeToString,
        response_deserializer=rpc.SnapshotResponse.FromString,
    )
    for _ in range(8):
        stream = call(rpc.SnapshotRequest(), timeout=30)
        next(iter(stream))
        stream.cancel()
    responses = list(call(rpc.SnapshotRequest(), timeout=30))
    blob = b"".join(response.blob for response in responses)
    assert hashlib.sha256(blob[:-32]).digest() == blob[-32:]
    assert responses[0].remaining_bytes == len(blob) - 32 - len(responses[0].blob)
    endpoint.channel.close()


@pytest.mark.parametrize("fails", [False, True])
def test_restore_leaves_a_directory_alone_that_takes_the_place_of_its_own(tmp_path: Path, *, fails: bool) -> None:
    """As a volume that is mounted late."""
    target = tmp_path / "data"
    with pytest.raises(StartRefused), restoring(target) as held:  # noqa: PT012 - its end raises
        target.rename(tmp_path / "hidden")
        (target / "store").mkdir(parents=True)
        (held / RESTORING_DIR / BEGUN_FILE).touch()
        (held / IDENTITY_FILE).write_text('{"incarnation": 0}')
        (held / "store").mkdir()
        if fails:
            raise StartRefused("the bucket is gone")
    assert [each.name for each in target.iterdir()] == ["store"]
    assert not list((tmp_path / "hidden").iterdir())


def test_node_restores_beside_its_own_certificates_but_not_beside_data(tmp_path: Path) -> None:
    for name in ("fixtures", "timeline", "actd.log"):
        (tmp_path / name).touch()
    check_empty(tmp_path, is_own=True)
    (tmp_path / "snapshots").mkdir()
    with pytest.raises(StartRefused, match="not empty"):
        check_empty(tmp_path, is_own=True)

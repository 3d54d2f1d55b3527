"""Snapshots saved by both clients, with failures of the server."""

import asyncio
import hashlib
from collections.abc import Iterator
from pathlib import Path

import pytest
from clusters import wait_until
from zmq_node import TIMEOUT_S, SingleNode

from actd import ActdError, AsyncClient, CallTimedOut, Client, SavedSnapshot, Unavailable, protobuf
from actd.snapshot import DIGEST_BYTES, SNAPSHOT_ATTEMPTS_MAX, SnapshotFile, SnapshotQueue
from actors.snapshot_export import PIECE_BYTES

STORE = b"".join(number.to_bytes(8, "big") for number in range(1_000_000))
"""Larger than the flow-control window of a stream, and the pieces that the gateway requests ahead."""
DIGEST = hashlib.sha256(STORE).digest()


@pytest.fixture
def node() -> Iterator[SingleNode]:
    """A node whose snapshot is `STORE`."""
    made = SingleNode().start()
    made.core.snapshot = STORE
    yield made
    made.close()


@pytest.fixture
def client(node: SingleNode) -> Iterator[Client]:
    with Client(node.endpoint, timeout_s=TIMEOUT_S) as made:
        yield made


def save(node: SingleNode, path: Path, *, aio: bool) -> SavedSnapshot:
    async def saved() -> SavedSnapshot:
        async with AsyncClient(node.endpoint, timeout_s=TIMEOUT_S) as client:
            return await client.snapshot(path, timeout_s=TIMEOUT_S)

    if aio:
        return asyncio.run(saved())
    with Client(node.endpoint, timeout_s=TIMEOUT_S) as client:
        return client.snapshot(path, timeout_s=TIMEOUT_S)


@pytest.mark.parametrize("aio", [False, True])
def test_snapshot_file_contains_store_and_digest(node: SingleNode, tmp_path: Path, aio: bool) -> None:
    """Only the owner can read the file. It replaces an older one, and no temporary file remains."""
    path = tmp_path / "backup.db"
    path.write_text("of yesterday")

    saved = save(node, path, aio=aio)

    assert path.read_bytes() == STORE + DIGEST
    assert saved == SavedSnapshot(
        path=path, size_bytes=len(STORE) + DIGEST_BYTES, sha256=DIGEST, storage_version="3.7.0"
    )
    assert path.stat().st_mode & 0o777 == 0o600
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize("aio", [False, True])
def test_failing_snapshot_is_tried_a_limited_number_of_times(node: SingleNode, tmp_path: Path, aio: bool) -> None:
    """Each attempt makes the member make a checkpoint."""
    node.core.snapshot = b""

    with pytest.raises(Unavailable, match="failed after 0 bytes"):
        save(node, tmp_path / "backup.db", aio=aio)

    assert node.core.exports == SNAPSHOT_ATTEMPTS_MAX
    assert list(tmp_path.iterdir()) == []


def test_interrupted_snapshot_keeps_old_file(node: SingleNode, client: Client, tmp_path: Path) -> None:
    """Each member's file is different, so the transfer cannot be resumed."""
    path = tmp_path / "backup.db"
    path.write_text("of yesterday")
    saving = []
    write = SnapshotFile.write

    def write_and_kill(file: SnapshotFile, blobs: list[bytes]) -> None:
        write(file, blobs)
        if not saving:
            saving.append(len(list(tmp_path.iterdir())))
            node.kill()
            node.start().core.snapshot = STORE

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SnapshotFile, "write", write_and_kill)
        with pytest.raises(Unavailable, match=r"failed after \d+ bytes: the connection was lost") as raised:
            client.snapshot(path, timeout_s=TIMEOUT_S)

    assert raised.value.retryable
    assert saving == [2], "the temporary file is next to the old one"
    assert [each.read_text() for each in tmp_path.iterdir()] == ["of yesterday"]
    wait_until(lambda: node.core.exports == 0, TIMEOUT_S, "the client does not retry")
    assert client.snapshot(path, timeout_s=TIMEOUT_S).sha256 == DIGEST


def test_snapshot_without_data_times_out(node: SingleNode, client: Client, tmp_path: Path) -> None:
    node.core.snapshot = STORE[:PIECE_BYTES]
    client.status()

    def never(*_anything: object) -> None:
        """Do not create the file."""

    node.on_loop(lambda: setattr(node.core, "_export", never))
    with pytest.raises(CallTimedOut, match="no more of the response"):
        client.snapshot(tmp_path / "backup.db", timeout_s=0.1)
    assert list(tmp_path.iterdir()) == []


def test_snapshot_of_unreachable_cluster_fails_early(node: SingleNode, tmp_path: Path) -> None:
    """Before the first response, the client's own timeout applies."""
    node.kill()
    with Client(node.endpoint, timeout_s=0.2) as client, pytest.raises(CallTimedOut):
        client.snapshot(tmp_path / "backup.db")


@pytest.mark.parametrize("data", [b"", DIGEST, STORE[:1000], STORE + DIGEST[:-1] + b"x", STORE + DIGEST + b"\0"])
@pytest.mark.parametrize("step", [7, 100_000])
def test_snapshot_with_wrong_digest_is_refused(tmp_path: Path, data: bytes, step: int) -> None:
    """The data is too short, truncated, changed or too long. No file is created."""
    data = data[-50_000:]
    with SnapshotFile(tmp_path / "backup.db") as file:
        for at in range(0, len(data), step):
            file.write([data[at : at + step]])
        with pytest.raises(ActdError, match="the digest of a snapshot"):
            file.finish("3.7.0")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("step", [1, 31, 32, 33, 512])
def test_digest_is_found_in_parts_of_any_size(tmp_path: Path, step: int) -> None:
    """A part can contain the end of the store and the start of the digest."""
    whole = STORE[:777] + hashlib.sha256(STORE[:777]).digest()
    with SnapshotFile(tmp_path / "backup.db") as file:
        for at in range(0, len(whole), step):
            file.write([whole[at : at + step], b""])
        assert file.finish("3.7.0").size_bytes == len(whole)
    assert (tmp_path / "backup.db").read_bytes() == whole


def test_unreadable_message_ends_snapshot() -> None:
    queue = SnapshotQueue()
    queue.opening()
    queue.on_messages([protobuf.blob(3, b"some"), b"\xff", protobuf.blob(3, b"more")])

    assert queue.size_bytes == 4
    assert str(queue.error) == "unreadable message on stream 160: unfinished or overlong varint"
    assert not queue.on_end(Unavailable("gone", retryable=True))

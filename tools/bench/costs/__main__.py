"""Compares what common requests cost with the record in `costs.toml`: `python -m tools.bench.costs`.

Times on a shared machine cannot show a tenth, but counts can. Real nodes get one gRPC request at a time, and count the
calls of functions and the turns of all their actors. It fails if a count has risen by more than 5 %.
"""

import socket
import statistics
import sys
import tempfile
import time
import tomllib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Annotated, Any, Final

import psutil
import typer
from google.protobuf.message import Message
from hpack import Encoder

from commands.command import Command
from protocol.protobuf import rpc_pb2 as rpc
from testing.launcher.cluster import ROOT, ActdCluster, Sections
from testing.launcher.process import WAIT_S
from tools.bench.clients import grpc_load as http2
from tools.bench.clients.grpc_load import BenchFailed
from tools.bench.costs import node

RECORD: Final = ROOT / "costs.toml"
HEADER: Final = "# What one request costs all actors. `python -m tools.bench.costs --write` records a change.\n"
RISE_MAX: Final = 1.05
FALL_MAX: Final = 0.85
"""A gain must be recorded too, or it could be lost again unnoticed."""
SAMPLES: Final = 31
POLL_S: Final = 0.002
SETTINGS: Final[Sections] = {
    "links": {"sockets": "direct"},
    "raft": {"heartbeat_interval_ms": 1000, "election_timeout_ms": 5000, "lazy_replication_delay_ms": 0},
}
"""Timers are rare, and no work of a request waits for one."""

Costs = dict[str, dict[str, int]]
"""By request, its calls and turns."""

app = Command("bench.costs", __doc__)


class Connection:
    """Sends each request in one packet, and nothing else. The other frames of a library would cause turns at random."""

    def __init__(self, connected: socket.socket) -> None:
        self._socket, self._received, self._stream = connected, bytearray(), -1
        self._encoder = Encoder()
        connected.sendall(http2.opening())

    def call(self, method: str, request: Message, flags: int = http2.END_STREAM) -> bytes:
        """Begin a stream, and return its first response."""
        self._stream += 2
        block = bytes(self._encoder.encode(http2.header_fields(f"/etcdserverpb.{method}")))
        return self.exchange(request, http2.frame(http2.HEADERS, http2.END_HEADERS, self._stream, block), flags)

    def exchange(self, request: Message, head: bytes = b"", flags: int = 0) -> bytes:
        """Return the response to a message on the last stream. Raise `BenchFailed` if there is none."""
        body, response = request.SerializeToString(), b""
        self._socket.sendall(head + http2.frame(http2.DATA, flags, self._stream, len(body).to_bytes(5) + body))
        while chunk := self._socket.recv(1 << 20):
            self._received += chunk
            for kind, frame_flags, stream, payload in http2.frames_in(self._received):
                response += payload if (kind, stream) == (http2.DATA, self._stream) else b""
                if len(response) == 5 + int.from_bytes(response[:5]):
                    return response[5:]
                if stream == self._stream and frame_flags & http2.END_STREAM:
                    raise BenchFailed(http2.error_in(payload))
        raise BenchFailed("the connection ended early")


def requests(connection: Connection) -> Iterator[tuple[str, Callable[[int], object]]]:
    """Yield each name with the function that makes the request of a sample. Later ones use the keys of earlier ones."""
    call, renewal = connection.call, rpc.LeaseKeepAliveRequest(ID=1)

    def put_many(number: int) -> bytes:
        puts = [rpc.PutRequest(key=b"small/%d/%d" % (number, at), value=bytes(100)) for at in range(100)]
        return call("KV/Txn", rpc.TxnRequest(success=[rpc.RequestOp(request_put=put) for put in puts]))

    def under(prefix: bytes) -> dict[str, Any]:
        return {"key": prefix + b"/", "range_end": prefix + b"0"}

    pod = rpc.RequestOp(request_put=rpc.PutRequest(key=b"pod", value=bytes(6000)))
    unchanged = rpc.Compare(key=b"pod", target=rpc.Compare.MOD, mod_revision=0)

    def update(_number: int) -> None:
        response = rpc.TxnResponse.FromString(call("KV/Txn", rpc.TxnRequest(compare=[unchanged], success=[pod])))
        assert response.succeeded, "nobody else writes"
        unchanged.mod_revision = response.header.revision

    yield "put", lambda _: call("KV/Put", rpc.PutRequest(key=b"key", value=bytes(256)))
    yield "get", lambda _: call("KV/Range", rpc.RangeRequest(key=b"key"))
    yield "serializable get", lambda _: call("KV/Range", rpc.RangeRequest(key=b"key", serializable=True))
    yield "guarded update", update
    yield "lease grant", lambda number: call("Lease/LeaseGrant", rpc.LeaseGrantRequest(ID=1 + number, TTL=3600))
    call("Lease/LeaseKeepAlive", renewal, 0)
    yield "keep-alive", lambda _: connection.exchange(renewal)
    for number in range(100):
        call("KV/Put", rpc.PutRequest(key=b"pods/%d" % number, value=bytes(6000)))
    yield "list of 100 pods", lambda _: call("KV/Range", rpc.RangeRequest(**under(b"pods")))
    yield "list of their keys", lambda _: call("KV/Range", rpc.RangeRequest(**under(b"pods"), keys_only=True))
    yield "HashKV of them", lambda _: call("Maintenance/HashKV", rpc.HashKVRequest())
    yield "txn of 100 puts", put_many
    yield "deletion of 100 keys", lambda at: call("KV/DeleteRange", rpc.DeleteRangeRequest(**under(b"small/%d" % at)))
    call("Watch/Watch", rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"pod", prev_kv=True)), 0)
    yield "guarded update with a watch", update


def counts_at_rest(directory: Path, processes: list[psutil.Process]) -> list[int]:
    """Return the calls and the turns so far, as soon as all processes sleep. Raise `BenchFailed` if they do not."""
    before: list[int] = []
    give_up_at = time.monotonic() + WAIT_S
    while time.monotonic() < give_up_at:
        is_idle = all(each.status() == psutil.STATUS_SLEEPING for each in processes)
        counters = [node.COUNTERS.unpack(file.read_bytes()) for file in directory.glob("[0-9]*")]
        counts = [sum(column) for column in zip(*counters, strict=True)]
        if is_idle and counts == before:
            return counts
        before = counts
        time.sleep(POLL_S)
    raise BenchFailed(f"an actor is still busy {WAIT_S:.0f} s after a request")


def measure(members: int, directory: Path) -> Costs:
    """Return the costs at the leader of a new cluster: the lower quartiles, because timers add to some samples."""
    command, costs = [sys.executable, "-c", f"from {node.__name__} import main; main()", str(directory)], {}
    with ExitStack() as stack:
        cluster = stack.enter_context(closing(ActdCluster(directory / "cluster", members, SETTINGS, command=command)))
        cluster.launch()
        address = ("127.0.0.1", cluster.ports[cluster.await_leader()].client)
        for name, request in requests(Connection(stack.enter_context(socket.create_connection(address, 60)))):
            processes = cluster.all_processes()
            totals = [counts_at_rest(directory, processes)]
            for number in range(SAMPLES):
                request(number)
                totals.append(counts_at_rest(directory, processes))
            samples = [list(map(int.__sub__, column[1:], column, strict=False)) for column in zip(*totals, strict=True)]
            calls, turns = (round(statistics.quantiles(each)[0]) for each in samples)
            row = f"{name}, cluster of {members}"
            # The messages of several members share turns by chance. The simulator counts those (docs/turns.md).
            costs[row] = {"calls": calls, "turns": turns} if members == 1 else {"calls": calls}
            typer.echo(line_of(row, costs[row]), nl=False)
    return costs


def line_of(name: str, counts: dict[str, int]) -> str:
    fields = ", ".join(f"{unit} = {count}" for unit, count in counts.items())
    return f'"{name}" = {{ {fields} }}\n'


def deviations(recorded: Costs, found: Costs) -> list[str]:
    """Return a line for each count that is too far from its record, or has none."""
    return [
        f"{name}: {count:,} {unit} instead of {before:,}"
        for name, counts in found.items()
        for unit, count in counts.items()
        if not FALL_MAX * (before := recorded.get(name, {}).get(unit, 0)) <= count <= RISE_MAX * before
    ]


@app.command()
def main(write: Annotated[bool, typer.Option("--write", help="replace the record")] = False) -> None:
    """Measure the costs with one member and with three, which takes about a minute."""
    found: Costs = {}
    for members in (1, 3):
        with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
            found |= measure(members, Path(directory))
    if write:
        RECORD.write_text(HEADER + "".join(map(line_of, found, found.values(), strict=True)))
    elif lines := deviations(tomllib.loads(RECORD.read_text()), found):
        raise BenchFailed(
            "\n".join([*lines, "if the machine was idle and the change is meant, record it with --write"])
        )


if __name__ == "__main__":
    app()

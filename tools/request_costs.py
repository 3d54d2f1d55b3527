"""Measures the most expensive requests, and searches for more: `python -m tools.request_costs`.

Starts a node with authentication and a prepared store, and sends it the requests of `testing.fuzz.expensive_requests`
without a token. Prints the CPU time and the memory that each takes, and the longest delay of another client.

`--search-minutes` lets a fuzzer maximize these costs for each byte, on all ports, as a stranger and as a user with one
prefix. The exit status is 1 if a request ends a process, meets a bug, blocks the gateway or raft, or takes 512 MB.
"""

import contextlib
import http.client
import json
import re
import shutil
import socket
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random
from typing import Annotated, Any, Final, NamedTuple

import grpc
import psutil
import typer

from actd import Client
from actors.gateway.transports.http2 import frames as wire
from actors.links.zmtp import PING_FRAME, frame_head, handshake
from actors.runtime.internal_errors import INTERNAL_ERRORS
from commands.command import Command
from protocol.protobuf import rpc_pb2 as rpc
from testing.fuzz.cost_search import LEASE, PREFIX, Builder, CostSearch, Request, prepared_store
from testing.fuzz.expensive_requests import EXPENSIVE_REQUESTS, REQUEST_BYTES
from testing.launcher.cluster import ActdCluster

START_S: Final = 60.0
IDLE_CHECK_S: Final = 0.1
"""A node that used almost no CPU time for this long has finished."""
QUIET_SHARE: Final = 0.2
REQUEST_TIMEOUT_S: Final = 120.0
SEARCH_TIMEOUT_S: Final = 3.0
"""The search's client disconnects after this time."""
AFTERMATH_S: Final = 15.0
"""How long a node is observed after that; longer than the watchdog waits."""
PING_S: Final = 0.02
WAIT_MS_MAX: Final = 1000
"""An election timeout."""
MEMORY_MB_MAX: Final = 512
"""`limits.max_pending_bytes` for the open requests, and again for the buffers."""
ACTORS: Final = ("gateway", "applier", "raft")
UNFINISHED: Final = "still busy"
"""No failure: a txn may read the store thousands of times, as in etcd."""


class Node:
    """One node with the prepared store, authentication, and the user `app`."""

    def __init__(self, cluster: ActdCluster) -> None:
        self._cluster = cluster
        self._prepared = cluster.directory / "prepared"
        self.ports = cluster.ports["n1"]
        cluster.launch()
        with Client(cluster.zmq("n1"), timeout_s=START_S) as client, self._channel() as call:
            client.put("a", "b")
            call("Lease/LeaseGrant", rpc.LeaseGrantRequest(ID=LEASE, TTL=1_000_000))
            for txn in prepared_store():
                call("KV/Txn", txn)
            client.auth.role_add("app")
            client.auth.role_grant_prefix("app", "readwrite", PREFIX)
            for user in ("root", "app"):
                client.auth.user_add(user, user)
                client.auth.user_grant_role(user, user)
            client.auth.enable()
        cluster.stop()
        shutil.copytree(cluster.data, self._prepared)
        self.reset()

    @contextlib.contextmanager
    def _channel(self) -> Iterator[Callable[[str, Any], bytes]]:
        with grpc.insecure_channel(self._cluster.client_address("n1")) as channel:
            yield lambda method, request: channel.unary_unary(f"/etcdserverpb.{method}")(
                request.SerializeToString(), timeout=START_S, wait_for_ready=True
            )

    def reset(self) -> None:
        """Start again with the prepared store."""
        self._cluster.kill_everything()
        shutil.rmtree(self._cluster.data)
        shutil.copytree(self._prepared, self._cluster.data)
        self._cluster.launch()
        with Client(self._cluster.zmq("n1"), user="app", password="app", timeout_s=START_S) as client:  # noqa: S106
            client.get(PREFIX)
        with self._channel() as call:
            login = rpc.AuthenticateRequest(name="app", password="app")  # noqa: S106
            self.token = rpc.AuthenticateResponse.FromString(call("Auth/Authenticate", login)).token
        processes = self._cluster.processes_of("n1")
        self.pids = [processes[actor].pid for actor in ACTORS]
        self._prepared_revisions = self._revisions()

    def metric(self, pattern: str) -> list[float]:
        connection = http.client.HTTPConnection(self._cluster.client_address("n1"), timeout=START_S)
        with contextlib.closing(connection):
            connection.request("GET", "/metrics")
            text = connection.getresponse().read().decode()
        return [float(value) for value in re.findall(rf"^{pattern}\S* (\S+)$", text, re.MULTILINE)]

    def _revisions(self) -> list[float]:
        current, compacted = self.metric("etcd_debugging_mvcc_(?:current|compact)_revision")
        return [current, compacted]

    def tidy(self, cost: Cost) -> None:
        """Reset the node if a request has changed it, so that each request can be replayed alone."""
        if cost.outcome or self._revisions() != self._prepared_revisions:
            self.reset()


def peak_mb(pid: int) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) / 1024


def schedstat(pid: int) -> tuple[float, float]:
    """Return for how long the threads of a process have run and have waited for a CPU, in ms."""
    ran = waited = 0
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(OSError):
            numbers = (thread / "schedstat").read_text().split()
            ran, waited = ran + int(numbers[0]), waited + int(numbers[1])
    return ran / 1e6, waited / 1e6


class LatencyProbe:
    """Measures the longest delay of pings of HTTP/2 or ZeroMQ, without the time spent waiting for a CPU."""

    def __init__(self, port: int, pid: int, greeting: bytes, ping: bytes, answer: bytes) -> None:
        self.slowest_ms = 0.0
        self._port = port
        self._pid = pid
        self._greeting, self._ping, self._answer = greeting, ping, answer
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def close(self) -> float:
        """Stop and return the longest delay in ms."""
        self._stop.set()
        self._thread.join()
        return self.slowest_ms

    def _clock_ms(self) -> float:
        queued = [Path(f"/proc/{pid}/schedstat").read_text().split()[1] for pid in (self._pid, "thread-self")]
        return time.monotonic() * 1000 - sum(map(int, queued)) / 1e6

    def _run(self) -> None:
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self._port), 30) as connection:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.sendall(self._greeting)
            while not self._stop.is_set():
                began, held = self._clock_ms(), b""
                connection.sendall(self._ping)
                with contextlib.suppress(TimeoutError):
                    while self._answer not in held and (data := connection.recv(65_536)):
                        held += data
                self.slowest_ms = max(self.slowest_ms, self._clock_ms() - began)
                self._stop.wait(PING_S)


class Cost(NamedTuple):
    """The measured cost of one request."""

    sent_bytes: int
    measures: dict[str, float]
    """By `MEASURES`; empty if a process has ended."""
    outcome: str

    @property
    def is_failure(self) -> bool:
        return self.outcome not in ("", UNFINISHED)

    def row(self, name: str) -> str:
        cells = [f"{self.measures.get(measure, 0):,.0f}" for measure in MEASURES]
        return f"| {name} | {self.sent_bytes / 1000:,.1f} | {' | '.join(cells)} | {self.outcome} |"


MEASURES: Final = (*(f"{actor} ms" for actor in ACTORS), "MB", "others waited ms")
GREETINGS: Final = {
    "http2": wire.PREFACE + wire.settings(()),
    "zmq": handshake("DEALER"),
    "zmtp": handshake("DEALER"),
    "peer": handshake("PUSH"),
}


@contextlib.contextmanager
def sending(node: Node, request: Request) -> Iterator[None]:
    """Send the pieces on one connection, and read the responses, until the end of the block."""
    port = {"zmq": node.ports.zmq, "zmtp": node.ports.zmq, "peer": node.ports.peer}.get(request.port, node.ports.client)
    pieces = [frame_head(len(piece)) + piece if request.port == "zmq" else piece for piece in request.pieces]
    with socket.create_connection(("127.0.0.1", port)) as connection:
        if request.port == "websocket":
            connection.sendall(pieces.pop(0))
            connection.recv(1)

        def read() -> None:
            with contextlib.suppress(OSError):
                while connection.recv(1 << 20):
                    pass

        def write() -> None:
            with contextlib.suppress(OSError):
                connection.sendall(GREETINGS.get(request.port, b"") + b"".join(pieces))

        threads = [threading.Thread(target=target, daemon=True) for target in (read, write)]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
            for thread in threads:
                thread.join()


def observe(node: Node, seconds: float, peaks_before: list[float]) -> str:
    """Wait until the node is idle, and return ""; or return why it has not become so."""
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        ran = sum(schedstat(pid)[0] for pid in node.pids)
        time.sleep(IDLE_CHECK_S)
        for actor, pid, before in zip(ACTORS, node.pids, peaks_before, strict=True):
            if peak_mb(pid) - before > MEMORY_MB_MAX:
                return f"{actor} takes too much memory"
        # On a busy machine, a process with work may not have run at all.
        is_runnable = any(psutil.Process(pid).status() != psutil.STATUS_SLEEPING for pid in node.pids)
        if not is_runnable and sum(schedstat(pid)[0] for pid in node.pids) - ran < QUIET_SHARE * IDLE_CHECK_S * 1000:
            return ""
    return UNFINISHED


def cost_of(node: Node, request: Request, timeout_s: float) -> Cost:
    sent_bytes = request.connections * sum(map(len, request.pieces))
    for pid in node.pids:
        Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets the peak
    ran, peaks = [schedstat(pid)[0] for pid in node.pids], [peak_mb(pid) for pid in node.pids]
    ping, answer = (wire.ping(bytes(8), ack=ack) for ack in (False, True))
    probes = {
        "gateway": LatencyProbe(node.ports.client, node.pids[0], GREETINGS["http2"], ping, answer),
        "raft": LatencyProbe(node.ports.peer, node.pids[2], GREETINGS["peer"], PING_FRAME, b"PONG"),
    }
    try:
        with contextlib.ExitStack() as connections:
            for _ in range(request.connections):
                connections.enter_context(sending(node, request))
            observe(node, timeout_s, peaks)
        outcome = observe(node, AFTERMATH_S, peaks)
        spent = [schedstat(pid)[0] - before for pid, before in zip(node.pids, ran, strict=True)]
        grown = sum(map(peak_mb, node.pids)) - sum(peaks)
        if not outcome and any(node.metric(INTERNAL_ERRORS)):
            outcome = "internal error"
    except OSError, IndexError, psutil.NoSuchProcess:  # the status of a zombie has no memory
        return Cost(sent_bytes, {}, "a process has ended")
    finally:
        waited_ms, slowest = max((probe.close(), actor) for actor, probe in probes.items())
    if waited_ms > WAIT_MS_MAX:
        outcome = f"{slowest} is blocked"
    return Cost(sent_bytes, dict(zip(MEASURES, [*spent, grown, waited_ms], strict=True)), outcome)


def search(node: Node, minutes: float, seed: int) -> list[Cost]:
    """Print the requests with an outcome when they are found, and the records at the end."""
    fuzzer, costs = CostSearch(Random(seed)), dict[Builder, Cost]()
    until = time.monotonic() + 60 * minutes
    while time.monotonic() < until:
        builder, request = fuzzer.propose(node.token)
        cost = costs[builder] = cost_of(node, request, SEARCH_TIMEOUT_S)
        if cost.outcome:  # no parent, because its variations would take all the time to show the same
            print(cost.row(json.dumps(builder.recipe)), flush=True)
        else:
            fuzzer.note(builder, cost.sent_bytes, cost.measures)
        node.tidy(cost)
    best = {measure: builder for (_, measure), (_, builder) in sorted(fuzzer.records.items(), key=lambda it: it[1][0])}
    for measure, builder in sorted(best.items()):
        print(costs[builder].row(f"most {measure}: {json.dumps(builder.recipe)}"))
    print(f"\nSeed {seed}: {len(costs)} requests. To send one again: python -m tools.request_costs --replay '{{...}}'")
    return list(costs.values())


app = Command("request_costs", __doc__)


@app.command()
def main(
    only: Annotated[str, typer.Option(help="measure only requests whose names contain this")] = "",
    skip: Annotated[str, typer.Option(help="omit requests whose names contain this")] = "nothing",
    size: Annotated[int, typer.Option(help="size of each request in bytes")] = REQUEST_BYTES,
    search_minutes: Annotated[float, typer.Option(help="search for expensive requests for this time")] = 0,
    seed: Annotated[int | None, typer.Option(help="the seed of the search; default: a random one")] = None,
    replay: Annotated[list[str] | None, typer.Option(help="measure a request that the search has printed")] = None,
) -> None:
    """Print the table."""
    print(f"| direct sockets; request | KB | {' | '.join(MEASURES)} | outcome |\n{'|---' * (len(MEASURES) + 3)}|")
    costs: list[Cost] = []
    with (
        tempfile.TemporaryDirectory(prefix="actd-costs-") as directory,
        contextlib.closing(ActdCluster(Path(directory), 1)) as cluster,
    ):
        node = Node(cluster)

        def measure(name: str, request: Request, timeout_s: float) -> None:
            costs.append(cost_of(node, request, timeout_s))
            print(costs[-1].row(name), flush=True)
            node.tidy(costs[-1])

        if search_minutes:
            costs += search(node, search_minutes, Random().randrange(1 << 32) if seed is None else seed)
        elif replay:
            for recipe in replay:
                measure(recipe, Builder(json.loads(recipe), node.token).build(), SEARCH_TIMEOUT_S)
        else:
            for kind in EXPENSIVE_REQUESTS:
                if only in kind.name and skip not in kind.name:
                    measure(kind.name, Request(kind.port, list(kind.make(size))), REQUEST_TIMEOUT_S)
    if any(cost.is_failure for cost in costs):
        raise typer.Exit(1)


if __name__ == "__main__":
    app()

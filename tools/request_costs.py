"""Measures the most expensive requests that a client can send without a token: `python -m tools.request_costs`.

Starts a node with authentication and sends it the requests of `testing.fuzz.expensive_requests`. Prints the CPU time of
gateway and applier for each request, and the longest delay of another client.
"""

import contextlib
import socket
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Final, NamedTuple

import psutil
import typer
import zmq

from actd import Client
from actors.gateway.transports.http2 import frames as wire
from testing.fuzz.expensive_requests import EXPENSIVE_REQUESTS, REQUEST_BYTES, ExpensiveRequest
from testing.launcher.cluster import ActdCluster
from tools.command import Command

START_S: Final = 60.0
IDLE_CHECK_S: Final = 0.25
"""A node that used almost no CPU time for this long has finished."""
QUIET_SHARE: Final = 0.1
REQUEST_TIMEOUT_S: Final = 120.0
PING_S: Final = 0.005


class Node:
    """One node with authentication enabled."""

    def __init__(self) -> None:
        self._directory = tempfile.TemporaryDirectory(prefix="actd-costs-")
        self._cluster = ActdCluster(Path(self._directory.name), 1)
        self.client, _, self.zmq = self._cluster.ports["n1"]
        self._cluster.launch()
        with Client(self._cluster.zmq("n1"), timeout_s=START_S) as client:
            client.put("a", "b")
            client.auth.user_add("root", "secret")
            client.auth.user_grant_role("root", "root")
            client.auth.enable()

    def pid(self, actor: str) -> int:
        """Return the process id of an actor, or 0 if it does not run."""
        process = self._cluster.processes_of("n1").get(actor)
        return process.pid if process else 0

    def stop(self) -> None:
        self._cluster.close()
        self._directory.cleanup()


def schedstat(pid: int) -> tuple[float, float]:
    """Return for how long the threads of a process have run and have waited for a CPU, in ms."""
    ran = waited = 0
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(OSError):
            numbers = (thread / "schedstat").read_text().split()
            ran, waited = ran + int(numbers[0]), waited + int(numbers[1])
    return ran / 1e6, waited / 1e6


class LatencyProbe:
    """Measures the longest delay of pings on the client port, without the time spent waiting for a CPU."""

    def __init__(self, port: int, gateway: int) -> None:
        self.slowest_ms = 0.0
        self._port = port
        self._gateway = gateway
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def close(self) -> float:
        """Stop and return the longest delay in ms."""
        self._stop.set()
        self._thread.join()
        return self.slowest_ms

    def _clock_ms(self) -> float:
        queued = [Path(f"/proc/{pid}/schedstat").read_text().split()[1] for pid in (self._gateway, "thread-self")]
        return time.monotonic() * 1000 - sum(map(int, queued)) / 1e6

    def _run(self) -> None:
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self._port), 30) as connection:
            connection.sendall(wire.PREFACE + wire.settings(()))
            held = b""
            number = 0
            while not self._stop.wait(PING_S):
                number += 1
                began = self._clock_ms()
                connection.sendall(wire.ping(number.to_bytes(8, "big"), ack=False))
                answer = wire.ping(number.to_bytes(8, "big"), ack=True)
                while answer not in held:
                    held = held[-64:] + connection.recv(65_536)
                self.slowest_ms = max(self.slowest_ms, self._clock_ms() - began)


class Cost(NamedTuple):
    """The measured cost of one request."""

    sent_bytes: int
    gateway_ms: float
    applier_ms: float
    waited_ms: float
    outcome: str


@contextlib.contextmanager
def unauthenticated_client(node: Node, kind: ExpensiveRequest, pieces: list[bytes]) -> Iterator[None]:
    """Send the parts, and read the responses until the end of the block."""
    if kind.port == "zmq":
        context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        dealer = context.socket(zmq.DEALER)
        dealer.connect(f"tcp://127.0.0.1:{node.zmq}")
        for piece in pieces:
            dealer.send(piece)
        yield
        context.destroy(linger=0)
        return
    with socket.create_connection(("127.0.0.1", node.client), 30) as connection:
        answered = threading.Event()

        def read() -> None:
            with contextlib.suppress(OSError):
                while connection.recv(1 << 20):
                    answered.set()

        reader = threading.Thread(target=read, daemon=True)
        reader.start()
        with contextlib.suppress(OSError):
            if kind.port == "websocket":
                connection.sendall(pieces.pop(0))
                answered.wait(REQUEST_TIMEOUT_S)
            connection.sendall(b"".join(pieces))
        yield
        with contextlib.suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)
        reader.join()


def cost_of(node: Node, kind: ExpensiveRequest, size: int) -> Cost:
    greeting = [wire.PREFACE + wire.settings(())] if kind.port == "http2" else []
    pieces = [*greeting, *kind.make(size)]
    gateway, applier = node.pid("gateway"), node.pid("applier")
    before, applier_before = schedstat(gateway)[0], schedstat(applier)[0]
    other = LatencyProbe(node.client, gateway)
    until = time.monotonic() + REQUEST_TIMEOUT_S
    outcome = ""
    with unauthenticated_client(node, kind, pieces):
        while True:
            busy = schedstat(gateway)[0] + schedstat(applier)[0]
            time.sleep(IDLE_CHECK_S)
            if not psutil.pid_exists(gateway) or not psutil.pid_exists(applier):
                outcome = "gateway killed" if psutil.pid_exists(applier) else "applier killed"
                break
            if schedstat(gateway)[0] + schedstat(applier)[0] - busy < QUIET_SHARE * IDLE_CHECK_S * 1000:
                break
            if time.monotonic() > until:
                outcome = "not finished"
                break
    if "killed" in outcome:
        return Cost(sum(map(len, pieces)), 0, 0, 0, outcome)
    spent, applier_spent = schedstat(gateway)[0] - before, schedstat(applier)[0] - applier_before
    return Cost(sum(map(len, pieces)), spent, applier_spent, other.close(), outcome)


app = Command("request_costs", __doc__)


@app.command()
def main(
    only: Annotated[str, typer.Option(help="measure only requests whose names contain this")] = "",
    skip: Annotated[str, typer.Option(help="omit requests whose names contain this")] = "nothing",
    size: Annotated[int, typer.Option(help="size of each request in bytes")] = REQUEST_BYTES,
) -> None:
    """Print the table."""
    print("| direct sockets; request | KB | gateway ms | applier ms | others waited ms |\n|---|---|---|---|---|")
    node: Node | None = None
    try:
        for kind in EXPENSIVE_REQUESTS:
            if only not in kind.name or skip in kind.name:
                continue
            node = node or Node()
            cost = cost_of(node, kind, size)
            values = [cost.sent_bytes / 1000, cost.gateway_ms, cost.applier_ms, cost.waited_ms]
            cells = [f"{value:,.0f}" for value in values] if "killed" not in cost.outcome else [cost.outcome]
            print(f"| {kind.name} | {' | '.join(cells)} |", flush=True)
            if cost.outcome:
                node.stop()
                node = None
    finally:
        if node is not None:
            node.stop()


if __name__ == "__main__":
    app()

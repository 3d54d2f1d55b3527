"""Open-loop load: writes arrive at a given rate, whatever becomes of the earlier ones, with a deadline and a retry.

Invariant: every attempt has a number of its own, which is at the start of its values, so its events identify it.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from actors.runtime.actor import Source
from protocol.commands import BATCH_BYTES_MAX
from protocol.errors import ErrorCode
from protocol.protobuf import rpc_pb2 as rpc
from testing.simulator.clients.history import Call
from testing.simulator.clients.kv_workload import PREFIX, Request
from testing.simulator.cluster.actor_process import MailboxItem
from testing.simulator.cluster.cluster import SimCluster
from testing.simulator.cluster.node import SimNode

DEADLINE_MS: Final = 1000
BACKOFF_US_MAX: Final = 100_000
CONNECTIONS: Final = 6
KEYS: Final = 40
PUTS_PER_TXN: Final = 5
NUMBER_BYTES: Final = 3
TRAVEL_US: Final = 100

OnEnd = Callable[[int], None]
"""Gets the error code of a call."""


def large_put(rng: random.Random, number: bytes) -> Request:
    """Return a put of which two fill a batch, so that a few calls reach every limit of bytes."""
    put = rpc.PutRequest(key=_key(rng.randrange(KEYS)), value=number.ljust(BATCH_BYTES_MAX * 9 // 20, b"."))
    return Request("put", put, put.SerializeToString(), writes=True)


def small_put(rng: random.Random, number: bytes) -> Request:
    put = rpc.PutRequest(key=_key(rng.randrange(KEYS)), value=number)
    return Request("put", put, put.SerializeToString(), writes=True)


def costly_txn(rng: random.Random, number: bytes) -> Request:
    """Return a txn of small puts, which is much work for few bytes."""
    puts = [rpc.PutRequest(key=_key(key), value=number) for key in rng.sample(range(KEYS), PUTS_PER_TXN)]
    txn = rpc.TxnRequest(success=[rpc.RequestOp(request_put=put) for put in puts])
    return Request("txn", txn, txn.SerializeToString(), writes=True)


def slow_txn(rng: random.Random, number: bytes) -> Request:
    """Return a txn that takes a third of its deadline, because it looks up many keys."""
    absent = [rpc.Compare(key=bytes([key + 1])) for key in range(120)]
    put = rpc.PutRequest(key=_key(rng.randrange(KEYS)), value=number)
    txn = rpc.TxnRequest(compare=absent, success=[rpc.RequestOp(request_put=put)])
    return Request("txn", txn, txn.SerializeToString(), writes=True)


def _key(number: int) -> bytes:
    return PREFIX + b"%d" % number


@dataclass(slots=True)
class Attempt:
    """One call of the load. It has no `code` while it is open."""

    begin_us: int
    end_us: int = 0
    code: int | None = None

    @property
    def is_good(self) -> bool:
        """Whether its client has got a success before the deadline."""
        return self.code == ErrorCode.OK and self.end_us - self.begin_us <= DEADLINE_MS * 1000


class Callers:
    """Clients with any number of open calls each. They are spread evenly over `nodes`, and stay with theirs."""

    def __init__(self, world: SimCluster, nodes: list[SimNode]) -> None:
        self.open: dict[int, tuple[str, OnEnd]] = {}
        """By call: the name of its node, and its callback."""
        self._world = world
        self._nodes = nodes
        self._last_id = 0

    def call(self, client: int, request: Request, timeout_ms: int, on_end: OnEnd, node: SimNode | None = None) -> None:
        """Send a request on the connection of `client`; `on_end` runs in a later event."""
        world, node = self._world, node or self._nodes[client % len(self._nodes)]
        gateway = node.processes.get("gateway")
        if gateway is None or not gateway.alive:
            world.at(world.now_us + TRAVEL_US, on_end, ErrorCode.NO_LEADER)
            return
        self._last_id += 1
        self.open[self._last_id] = (node.name, on_end)
        world.calls_open[self._last_id] = self
        world.counts["load_calls"] += 1
        gateway.deliver(MailboxItem(Source("client"), b"", Call(self._last_id, client, request, 0, timeout_ms)))

    def on_answer_sent(self, call_id: int, code: int, body: bytes) -> None:
        world = self._world
        del world.calls_open[call_id]
        world.trace.note(world.now_us, "-", "load", "answer", b"%d %d " % (call_id, code) + body)
        world.at(world.now_us + TRAVEL_US, self.open.pop(call_id)[1], code)

    def on_gateway_lost(self, node: str) -> None:
        for call_id, (name, _) in list(self.open.items()):
            if name == node:
                self.on_answer_sent(call_id, ErrorCode.TIMEOUT_CONNECTION_LOST, b"")


class Load:
    """The writes of a run, and the record of all their attempts."""

    def __init__(self, world: SimCluster, callers: Callers, write: Callable[[random.Random, bytes], Request]) -> None:
        self.attempts: list[Attempt] = []
        """By their number."""
        self._world = world
        self._callers = callers
        self._write = write
        self.retries = 1
        self._rng = world.rng("open loop")

    def saturate(self, calls: int, until_us: int) -> None:
        """Keep so many calls open: a closed loop, which loads the member fully but cannot overload it."""

        def send_next(_attempt: Attempt | None = None) -> None:
            if self._world.now_us < until_us:
                self._send(send_next)

        for _ in range(calls):
            send_next()

    def offer(self, per_s: float, until_us: int) -> None:
        """Let writes arrive at random times with this mean rate. Retries come in addition."""
        at_us = self._world.now_us + 1 + int(self._rng.expovariate(per_s) * 1e6)
        if at_us < until_us:
            self._world.at(at_us, self._arrive, per_s, until_us)

    def _arrive(self, per_s: float, until_us: int) -> None:
        self._try(1 + self.retries)
        self.offer(per_s, until_us)

    def _try(self, attempts_left: int) -> None:
        def retry(attempt: Attempt) -> None:
            if not attempt.is_good and attempts_left > 1:
                self._world.at(attempt.end_us + self._rng.randrange(BACKOFF_US_MAX), self._try, attempts_left - 1)

        self._send(retry)

    def _send(self, then: Callable[[Attempt], None]) -> None:
        attempt = Attempt(self._world.now_us)
        request = self._write(self._rng, len(self.attempts).to_bytes(NUMBER_BYTES, "big"))
        self.attempts.append(attempt)

        def on_end(code: int) -> None:
            attempt.end_us, attempt.code = self._world.now_us, code
            then(attempt)

        self._callers.call(self._rng.randrange(CONNECTIONS), request, DEADLINE_MS, on_end)

"""A simulated client, which has at most one open call.

Rule: a running gateway answers every call until shortly after its deadline.
"""

import random
from typing import Any, Final

from actors.runtime.actor import Source
from protocol.errors import ErrorCode
from protocol.protobuf.rpc_pb2 import RangeResponse
from testing.simulator.clients.history import Call
from testing.simulator.clients.kv_workload import READ_BACK_SHARE, ObservedState, Request, Workload, read_back_request
from testing.simulator.clients.method_table import METHODS_WITHOUT_REVISION, RESPONSES
from testing.simulator.cluster.actor_process import MailboxItem, Process
from testing.simulator.cluster.cluster import SimCluster
from testing.simulator.cluster.node import SimNode
from testing.simulator.runs.failures import SimulationFailed

PROBES: Final = 3
"""A node that has answered this many probes (a put and each kind of read) serves clients."""
ANSWER_GRACE_US: Final = 300_000
"""Maximum time between a call's deadline and its response, with clock drift and a busy gateway."""


class SimClient:
    """A client that sends one request after the other, with pauses. After an error it mostly changes the node."""

    def __init__(self, world: SimCluster, number: int, rng: random.Random) -> None:
        self.world = world
        self.history = world.history
        self.number = number
        self.stopped = False
        self.probing = False
        self.probe_answers = 0
        self._rng = rng
        self._workload = self.make_workload(rng)
        self._seen = ObservedState(mod_revisions={})
        self._node: SimNode = rng.choice(world.endpoints)
        self._open: Call | None = None
        election_timeout_us = world.config.raft.election_timeout_ms * 1000
        self._think_us = int(world.think_us * rng.uniform(0.5, 1.5))
        self._burst = rng.choice((1, 1, 3, 8))
        """Calls that it makes without a pause. The next pause is longer by this factor."""
        self._calls_in_burst = 0
        self._reads_back = world.rng(f"habit:{number}").random() < READ_BACK_SHARE
        """Whether it reads a value back from the same member immediately after a put."""
        self._unverified_put: Request | None = None
        self._timeout_ms = max(50, int(election_timeout_us * rng.choice((0.5, 2, 5)) / 1000))

    def make_workload(self, rng: random.Random) -> Workload:
        return Workload(rng, self.number, guarded_puts=self.world.fault_plan.skipped_fast_paths > 0)

    @property
    def waiting(self) -> bool:
        return self._open is not None

    def begin(self) -> None:
        self._ask_after(self._rng.randrange(1 + self._think_us))

    def probe(self, node: SimNode) -> None:
        """Send only probes to `node` from now on, until it has answered `PROBES` of them."""
        self.probing = True
        self._node = node
        self._think_us = min(self._think_us, 20_000)
        self._burst = 1
        self._timeout_ms = 200 + 2 * self.world.config.raft.election_timeout_ms

    def _on_answer(self, call: Call, code: int, body: bytes) -> None:
        if call is not self._open:
            return
        self._note("answer", b"%d %d " % (call.id, code) + body)
        call.end_us = self.world.now_us
        self.history.end(call, code, body)
        self._close()
        if code == ErrorCode.OK:
            if call.request.method not in METHODS_WITHOUT_REVISION:
                where = f"to call {call.id} ({call.request.method})"
                self.world.shown.on_shown(call.node, self.revision_in(call, body), call.revision_min, where)
            self._remember_answer(call, body)
            self.probe_answers += self.probing
            self.stopped = self.stopped or self.probe_answers >= PROBES
            if self._reads_back and call.request.method == "put" and not self.probing:
                self._unverified_put = call.request
                self._ask_after(0)
            else:
                self._ask_after(self._pause_us())
        else:
            self.world.counts[f"answer_{ErrorCode(code).name.lower()}"] += 1
            self._try_another_node()

    def on_gateway_lost(self, node: str) -> None:
        """Abandon the open call: its gateway died and the connection is reset."""
        if self._open is not None and self._open.gateway[0] == node:
            self._give_up(self._open)

    def on_answer_sent(self, call_id: int, code: int, body: bytes) -> None:
        """Handle a response that leaves the gateway; it reaches the client a little later."""
        assert self._open is not None, "an answer is looked up by the open call"
        assert self._open.id == call_id, "an answer is looked up by the open call"
        self.world.calls_open.pop(call_id)
        self.world.at(self.world.now_us + self._travel_us(), self._on_answer, self._open, code, body)

    # --- calls -----------------------------------------------------------------------------------

    def _ask_after(self, delay_us: int) -> None:
        self.world.at(self.world.now_us + 50 + delay_us, self._ask)

    def _ask(self) -> None:
        if self.stopped or self._open is not None:
            return
        unverified_put, self._unverified_put = self._unverified_put, None
        if unverified_put is not None:
            self._send(read_back_request(unverified_put))
        else:
            self._send(self._workload.probe(self.probe_answers) if self.probing else self._workload.next(self._seen))

    def _send(self, request: Request) -> None:
        call = self.history.begin(self.number, request, self._timeout_ms)
        self._open = call
        call.node = self._node.name
        call.begin_us = self.world.now_us
        self.world.at(self.world.now_us + self._travel_us(), self._arrive, call, self._node)

    def _arrive(self, call: Call, node: SimNode) -> None:
        process = node.processes.get("gateway")
        if process is None or not process.alive:
            self._note("refused", b"%d" % call.id)
            self.world.counts["call_refused"] += 1
            self.history.end(call, int(ErrorCode.NO_LEADER), b"")
            self._close()
            self._try_another_node()
            return
        call.revision_min = self.world.shown.least(node.name)
        call.gateway = (node.name, process.incarnation)
        self._note("call", b"%d " % call.id + call.request.body)
        process.deliver(MailboxItem(Source("client"), b"", call))
        self.world.calls_open[call.id] = self
        give_up_us = self.world.now_us + call.timeout_ms * 1000 + ANSWER_GRACE_US
        self.world.at(give_up_us, self._expect_answer, call, process)

    def _expect_answer(self, call: Call, process: Process) -> None:
        if call is not self._open:
            return
        if process.alive and not process.was_unreliable_within(call.timeout_ms * 1000 + ANSWER_GRACE_US):
            text = f"call {call.id} ({call.request.method}) to {process!r} got no answer within {call.timeout_ms} ms"
            raise SimulationFailed("every call is answered", text)
        self._give_up(call)

    def _give_up(self, call: Call) -> None:
        self._note("gave_up", b"%d" % call.id)
        self.world.counts["outcome_unknown"] += 1
        self.history.end(call, None, b"")
        self._close()
        self._try_another_node()

    def _close(self) -> None:
        if self._open is not None:
            self.world.calls_open.pop(self._open.id, None)
        self._open = None

    def _try_another_node(self) -> None:
        """Try again after a pause, mostly at another node."""
        if not self.probing and self._rng.random() < 0.7:
            self._node = self._rng.choice(self.world.endpoints)
        self._ask_after(self._pause_us() + self._rng.randrange(1000, 30_000))

    def _pause_us(self) -> int:
        """Return the pause before the next call: 0 within a burst."""
        self._calls_in_burst += 1
        if self._calls_in_burst < self._burst:
            return 0
        self._calls_in_burst = 0
        return int(self._rng.expovariate(1.0) * self._think_us * self._burst)

    def revision_in(self, call: Call, body: bytes) -> int:
        response: Any = RESPONSES[call.request.method].FromString(body)
        return int(response.header.revision)

    def _remember_answer(self, call: Call, body: bytes) -> None:
        response = RESPONSES[call.request.method].FromString(body)
        self._seen.revision = max(self._seen.revision, response.header.revision)  # type: ignore[attr-defined]
        if isinstance(response, RangeResponse) and self._seen.mod_revisions is not None:
            for pair in response.kvs:
                self._seen.mod_revisions[pair.key] = pair.mod_revision

    def _travel_us(self) -> int:
        return 20 + int(self._rng.expovariate(1.0) * 100)

    def _note(self, what: str, detail: bytes) -> None:
        self.world.trace.note(self.world.now_us, "-", f"client{self.number}", what, detail)
        if self.world.status is not None:
            self.world.status.event(self.world, "-", f"client{self.number}", f"{what} {detail[:60]!r}")

"""A simulated client for tests that choose each request."""

from typing import Any

from google.protobuf.message import Message

from testing.simulator.clients.client import SimClient
from testing.simulator.clients.history import Call
from testing.simulator.clients.kv_workload import Request
from testing.simulator.clients.method_table import RESPONSES
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.world import World


class Asker(SimClient):
    """A client that sends a test's requests to a given node."""

    def __init__(self, world: World, number: int) -> None:
        super().__init__(world, number, world.rng(f"asker:{number}"))
        self._timeout_ms = 5_000
        self._reads_back = False
        self._answers: list[Any] = []

    def ask(self, node: SimNode, method: str, message: Message) -> Any:
        """Send a request until it succeeds; return the response."""
        response = self.try_to_ask(node, method, message, 30_000_000)
        assert response is not None, f"{method}: no answer"
        return response

    def try_to_ask(self, node: SimNode, method: str, message: Message, within_us: int) -> Any:
        """As `ask`, but return None after `within_us`."""
        self._workload.next = lambda _seen: Request(method, message, message.SerializeToString(), writes=True)  # type: ignore[method-assign]
        self._answers, self._node, self.stopped = [], node, False
        self._ask_after(0)
        self.world.run_until(self.world.now_us + within_us, lambda: bool(self._answers))
        self.stopped = True
        return self._answers[0] if self._answers else None

    def _remember_answer(self, call: Call, body: bytes) -> None:
        self._answers.append(RESPONSES[call.request.method].FromString(body))

    def _try_another_node(self) -> None:
        self._ask_after(50_000)

    def _pause_us(self) -> int:
        return 1_000_000_000

"""The history of the simulated clients' calls.

Invariant: every call ends exactly once: answered, refused before it was sent, or abandoned with an unknown outcome.
"""

from dataclasses import dataclass

from testing.simulator.clients.kv_workload import Request


@dataclass
class Call:
    """One call: request, node, times and outcome. `begin` and `end` order all events of the history."""

    id: int
    client: int
    request: Request
    begin: int
    timeout_ms: int
    begin_us: int = 0
    end_us: int = 0
    node: str = ""
    gateway: tuple[str, int] = ("", 0)
    revision_min: int = 0
    """The minimum revision that the node is allowed to show."""
    end: int | None = None
    code: int | None = None
    body: bytes = b""
    unanswered: bool = False
    """The client has stopped waiting: the outcome is unknown."""


class History:
    """All calls of a run, in the order in which they began."""

    def __init__(self, first_id: int = 0) -> None:
        self.calls: list[Call] = []
        self._first_id = first_id
        self._clock = 0

    def begin(self, client: int, request: Request, timeout_ms: int) -> Call:
        call = Call(self._first_id + len(self.calls), client, request, self._tick(), timeout_ms)
        self.calls.append(call)
        return call

    def end(self, call: Call, code: int | None, body: bytes) -> None:
        """Record the end of a call. `code` None: the outcome is unknown."""
        assert call.end is None, f"call {call.id} ends twice"
        call.end = self._tick()
        call.code = code
        call.body = body
        call.unanswered = code is None

    def _tick(self) -> int:
        self._clock += 1
        return self._clock
